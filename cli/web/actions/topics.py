"""Actions that create and delete topics, and set their retention and the quotas."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from broker.messages.retention_policy import policy_of
from cli.diagnosis.causes import plural
from cli.operations import losses
from cli.operations.retention_change import losses_by_attributes
from cli.shell_quoting import command_line
from cli.topic_options import parse_options, typed_value
from cli.web.actions.base import Action, Field, Preview, Values, parse_count, to_group
from cli.web.formatting import link
from dledger.attribute_types import Switch
from dledger.attributes import (
    QUOTA_BYTES,
    QUOTA_MESSAGES,
    TOPIC_OPTIONS,
    Owner,
    TopicOptions,
    changes_for,
)

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin


async def _preview_create_topic(admin: AsyncAdmin, values: Values) -> Preview:
    name, queues = values["name"], parse_count(values["queues"], "queues")
    brokers = sorted((await admin.cluster()).brokers)
    effects = [f"{name} gets {plural(queues, 'queue')} in each of {', '.join(brokers)}."]
    if name in await admin.topics():
        effects = [
            f"{name} exists. It has {plural(queues, 'queue')} in each broker group afterwards."
        ]
    return Preview(effects=effects, command=command_line("topic create", name, queues=str(queues)))


async def _create_topic(admin: AsyncAdmin, values: Values) -> str:
    await admin.create_topic(values["name"], queue_count=parse_count(values["queues"], "queues"))
    return f"Topic {values['name']} was created"


_PERMISSIONS: Final = {
    "6": "Read and write",
    "4": "Read only: sends are refused",
    "2": "Write only: consumers are refused",
}


async def _current_settings(admin: AsyncAdmin, values: Values) -> Values:
    config = next(iter((await admin.topic(values["topic"])).values()))
    return {"queues": str(config.write_queue_count), "permission": str(config.permission & 6)}


async def _preview_settings(admin: AsyncAdmin, values: Values) -> Preview:
    name, queues = values["topic"], parse_count(values["queues"], "queues")
    configs, effects = await admin.topic(name), []
    for broker_name, config in sorted(configs.items()):
        if config.write_queue_count != queues:
            effects.append(f"Queues in {broker_name}: {config.write_queue_count} → {queues}.")
    if effects:
        effects.append("Keys move to other queues, so their order is not kept across the change.")
    if any(config.write_queue_count > queues for config in configs.values()):
        effects.append("Removed queues stay readable until all groups have consumed them.")
    wanted = _PERMISSIONS[values["permission"]]
    for broker_name, config in sorted(configs.items()):
        if (current := _PERMISSIONS.get(str(config.permission & 6), "None")) != wanted:
            effects.append(f"Permission in {broker_name}: {current} → {wanted}.")
    effects = effects or ["Nothing changes."]
    permission = {"6": "rw", "4": "r", "2": "w"}[values["permission"]]
    command = command_line("topic update", name, queues=str(queues), permission=permission)
    return Preview(effects=effects, command=command)


async def _set_settings(admin: AsyncAdmin, values: Values) -> str:
    name = values["topic"]
    await admin.create_topic(
        name,
        queue_count=parse_count(values["queues"], "queues"),
        permission=int(values["permission"]),
        broker_names=sorted(await admin.topic(name)),
    )
    return f"The settings of {name} were changed"


async def _preview_delete_topic(admin: AsyncAdmin, values: Values) -> Preview:
    name = values["name"]
    loss = await losses.of_topic(admin, name)
    return Preview(
        effects=loss.lines,
        command=command_line("topic delete", name, yes=True),
        confirm=name,
        basis=[*await admin.topic_consumers(name), "empty" if loss.is_empty else "not empty"],
    )


async def _delete_topic(admin: AsyncAdmin, values: Values) -> str:
    await admin.delete_topic(values["name"])
    return f"Topic {values['name']} was deleted"


# The attributes that have a text field, by the field's name.
_TYPED: Final = {
    each.option.replace("-", "_"): each
    for each in TOPIC_OPTIONS.values()
    if Owner.ORDINARY_TOPIC in each.owner and not isinstance(each.type, Switch)
}


async def _current_retention(admin: AsyncAdmin, values: Values) -> Values:
    """Return the topic's retention policy and limits as form values."""
    topic = next(iter((await admin.topic(values["topic"])).values()))
    policy = policy_of(topic)
    return {
        **{field: typed_value(topic, attribute) for field, attribute in _TYPED.items()},
        "retention": _TYPED["retention"].type.show(policy.retention_ms)
        if policy.retention_ms
        else "",
        "keep": "yes" if policy.keep_until_consumed else "unchanged",
        "expired": "dead-letter" if policy.dead_letter_expired else "skip",
    }


def _retention_texts(values: Values, current: Values) -> dict[str, str]:
    """Return the times and limits to set. A field that the user has emptied restores its default.

    The form shows one broker group's values, so a field that stays empty must not change others.
    """
    return {
        field: values.get(field) or "default"
        for field in _TYPED
        if values.get(field) or current[field]
    }


def _retention_changes(values: Values, current: Values) -> TopicOptions:
    """Return the options to set. "No" also keeps a task queue from being marked later."""
    texts = _retention_texts(values, current)
    typed = {_TYPED[field].argument: text for field, text in texts.items()}
    switches = {}
    if values["keep"] != "unchanged":
        switches["keep_until_consumed"] = values["keep"] == "yes"
    if "dead-letter" in (values["expired"], current["expired"]):
        switches["dead_letter_expired"] = values["expired"] == "dead-letter"
    return parse_options({**typed, **switches})


async def _preview_retention(admin: AsyncAdmin, values: Values) -> Preview:
    current = await _current_retention(admin, values)
    texts = _retention_texts(values, current)
    changes = _retention_changes(values, current)
    keeps, dead_letters = changes.get("keep_until_consumed"), changes.get("dead_letter_expired")
    is_kept = current["keep"] == "yes" if keeps is None else keeps
    age = texts["retention"] if changes.get("retention_s") else "the cluster's retention"
    effects = [
        f"Messages older than {age} are deleted, including those stored now, "
        + ("once all groups have consumed them." if is_kept else "whether consumed or not.")
    ]
    if changes.get("backlog_messages_max") or changes.get("backlog_bytes_max"):
        effects.append("Sends are refused while the backlog is at its limit.")
    if changes.get("ttl_s"):
        fate = "dead-lettered" if dead_letters else "skipped"
        effects.append(f"Messages that are not delivered within {texts['ttl']} are {fate}.")
    effects += [
        f"{_TYPED[field].label}: {current[field] or 'default'} → {text}."
        for field, text in texts.items()
        if text != current[field]
    ]
    loss = await losses_by_attributes(admin, values["topic"], changes_for(changes))
    command = command_line(
        "topic update",
        values["topic"],
        stdin=None,
        keep_until_consumed=keeps is True,
        no_keep_until_consumed=keeps is False,
        dead_letter_expired=dead_letters is True,
        no_dead_letter_expired=dead_letters is False,
        yes=not loss.is_empty,
        **texts,
    )
    return Preview(
        effects=[*effects, *loss.lines],
        command=command,
        confirm="" if loss.is_empty else values["topic"],
        basis=[*effects, "no losses" if loss.is_empty else "losses"],
    )


async def _set_retention(admin: AsyncAdmin, values: Values) -> str:
    changes = _retention_changes(values, await _current_retention(admin, values))
    await admin.retention().set_options(values["topic"], changes)
    return f"The retention of {values['topic']} was changed"


def _quotas(values: Values) -> Mapping[str, str | None]:
    """Return the quota attributes to set. An empty field removes its quota."""
    fields = ((QUOTA_MESSAGES, "messages"), (QUOTA_BYTES, "bytes"))
    texts = {name: values.get(field, "") for name, field in fields}
    return {name: str(parse_count(text, name)) if text else None for name, text in texts.items()}


async def _current_quotas(admin: AsyncAdmin, values: Values) -> Values:
    """Return the current quotas as form values."""
    if values.get("topic"):
        held = [config.attributes for config in (await admin.topic(values["topic"])).values()]
    else:
        held = [(await admin.inspector().group(values["group"])).attributes]
    fields = (("messages", QUOTA_MESSAGES), ("bytes", QUOTA_BYTES))
    return {field: next((a[name] for a in held if name in a), "") for field, name in fields}


async def _preview_quota(_admin: AsyncAdmin, values: Values) -> Preview:
    shown = {name.rpartition(".")[2].replace("_", " "): v for name, v in _quotas(values).items()}
    effects = [f"{v or 'any number of'} {name}" for name, v in shown.items()]
    messages, size = values.get("messages") or "off", values.get("bytes") or "off"
    if values.get("topic"):
        effects.insert(0, f"Each broker group takes for {values['topic']} at most:")
        return Preview(
            effects=effects,
            command=command_line("topic quota", values["topic"], messages=messages, bytes=size),
        )
    group = values["group"]
    effects.insert(0, f"Each replica gives {group} at most:")
    return Preview(
        effects=effects,
        command=command_line("consumer quota", group=group, messages=messages, bytes=size),
    )


async def _set_quota(admin: AsyncAdmin, values: Values) -> str:
    if values.get("topic"):
        await admin.inspector().change_topic(values["topic"], _quotas(values))
    else:
        await admin.inspector().change_group(values["group"], _quotas(values))
    return "The quota holds from now on"


CREATE_TOPIC: Final = Action(
    title="Create a topic",
    verb="Create",
    given=(),
    inputs=(Field(name="name", label="Name"), Field(name="queues", label="Queues", kind="number")),
    preview=_preview_create_topic,
    apply=_create_topic,
    back=lambda values: link("/topic", name=values["name"]),
)
SETTINGS: Final = Action(
    title="Settings of {topic}",
    verb="Save the settings",
    given=("topic",),
    inputs=(
        Field(name="queues", label="Queues in each broker group", kind="number"),
        Field(name="permission", label="Permission", choices=tuple(_PERMISSIONS.items())),
    ),
    defaults=_current_settings,
    preview=_preview_settings,
    apply=_set_settings,
    back=lambda values: link("/topic", name=values["topic"]),
)
DELETE_TOPIC: Final = Action(
    title="Delete topic {name}",
    verb="Delete for good",
    given=("name",),
    preview=_preview_delete_topic,
    apply=_delete_topic,
    back=lambda _values: "/topics",
)
RETENTION: Final = Action(
    title="Retention of {topic}",
    verb="Set the retention",
    given=("topic",),
    inputs=(
        *(
            Field(name=field, label=each.label, is_optional=True, hint=each.type.example)
            for field, each in _TYPED.items()
        ),
        Field(
            name="keep",
            label="Keep until consumed",
            choices=(("unchanged", "Unchanged"), ("no", "No"), ("yes", "Yes")),
        ),
        Field(
            name="expired",
            label="Expired messages",
            choices=(("skip", "Skip them"), ("dead-letter", "Dead-letter them")),
        ),
    ),
    defaults=_current_retention,
    preview=_preview_retention,
    apply=_set_retention,
    back=lambda values: link("/topic", name=values["topic"]),
)
QUOTA: Final = Action(
    title="Quota of {topic}{group}",
    verb="Set the quota",
    given=("topic", "group"),
    inputs=(
        Field(name="messages", label="Messages a second", kind="number", is_optional=True),
        Field(name="bytes", label="Bytes a second", kind="number", is_optional=True),
    ),
    defaults=_current_quotas,
    preview=_preview_quota,
    apply=_set_quota,
    back=lambda v: link("/topic", name=v["topic"]) if v.get("topic") else to_group(v),
)
