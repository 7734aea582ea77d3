"""Actions on single messages: retry, skip, dead-letter and send."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from cli.diagnosis.causes import moment, plural
from cli.diagnosis.pending_messages import PendingMessages
from cli.runner import check_retry
from cli.shell_quoting import command_line
from cli.web.actions.base import Action, Field, Preview, Values, to_group
from cli.web.formatting import link
from dledger.codes import RETRY_PREFIX
from dledger.errors import InvalidParameterError
from dledger.message import RESERVED_PROPERTIES, Message, Property, ReceivedMessage
from dledger.model import MessageQueue
from dledger.remoting.bodies.admin import PROP_ORDERED

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin


async def _preview(
    admin: AsyncAdmin, values: Values, verb: str, *effects: str
) -> tuple[ReceivedMessage, Preview]:
    message = await admin.message(values["id"])
    shown = " ".join(message.keys) or message.message_id
    texts = [text.format(group=values["group"], message=shown) for text in effects]
    command = command_line(f"message {verb}", message.offset_message_id, group=values["group"])
    return message, Preview(effects=texts, command=command)


async def _preview_retry(admin: AsyncAdmin, values: Values) -> Preview:
    message, preview = await _preview(
        admin,
        values,
        "retry",
        "{group} gets {message} now, and a scheduled retry of it is cancelled.",
        "Other groups and other messages are not affected.",
    )
    await check_retry(admin, values["group"])
    timers = await admin.waiting().timers(
        RETRY_PREFIX + values["group"], unique_key=message.unique_key
    )
    if any(each.timers for each in timers.found.values()):
        return preview
    return replace(
        preview, effects=["No retry is scheduled: this delivers another copy.", *preview.effects]
    )


async def _preview_passing(admin: AsyncAdmin, values: Values, verb: str, *effects: str) -> Preview:
    """Preview an action that moves the group past a message, with its effect on later messages.

    Raises:
        InvalidParameterError: The group cannot skip the message, or is past it.
    """
    group = values["group"]
    message, preview = await _preview(admin, values, verb, *effects)
    if not await admin.interventions().is_skippable(group, message):
        raise InvalidParameterError(f"{group} is already past this message")
    status = await admin.waiting().standing(group, message)
    backlog = status.backlogs.found.get(message.broker_name)
    queue = None if backlog is None else backlog.queue(message.topic, message.queue_id)
    assignee = (
        None if queue is None else PendingMessages(status).assignee(message.broker_name, queue)
    )
    later = "Later messages whose offset is not committed may be delivered again."
    if backlog is not None and queue is not None and backlog.keeps_history:
        if assignee is not None and assignee.consumer.properties.get(PROP_ORDERED) == "true":
            later = "Consumption is ordered: the queue continues once a running handler returns."
        elif queue.is_popped or (assignee is not None and assignee.queue.report is not None):
            later = "Later messages that are finished are not delivered again."
    return replace(preview, effects=[*preview.effects, later])


async def _preview_skip(admin: AsyncAdmin, values: Values) -> Preview:
    return await _preview_passing(
        admin,
        values,
        "skip",
        "{group} continues after {message} and does not get it again.",
        "A handler that is processing it is not interrupted.",
        "The message stays in its topic, and other groups are not affected.",
    )


async def _preview_give_up(admin: AsyncAdmin, values: Values) -> Preview:
    return await _preview_passing(
        admin,
        values,
        "give-up",
        "A copy of {message} goes to the dead letters of {group}, to be replayed later.",
        "{group} continues with the next message.",
    )


async def _retry(admin: AsyncAdmin, values: Values) -> str:
    message = await admin.message(values["id"])
    await admin.interventions().retry(values["group"], message)
    return f"{values['group']} gets the message again now"


async def _skip(admin: AsyncAdmin, values: Values) -> str:
    await admin.interventions().skip(values["group"], await admin.message(values["id"]))
    return f"{values['group']} continues after the message"


async def _give_up(admin: AsyncAdmin, values: Values) -> str:
    await admin.interventions().give_up(values["group"], await admin.message(values["id"]))
    return f"The message is among the dead letters of {values['group']}"


RETRY: Final = Action(
    title="Retry a message now",
    verb="Retry now",
    given=("group", "id"),
    concerns_one_message=True,
    preview=_preview_retry,
    apply=_retry,
    back=to_group,
)
SKIP: Final = Action(
    title="Skip a message",
    verb="Skip it",
    given=("group", "id"),
    concerns_one_message=True,
    preview=_preview_skip,
    apply=_skip,
    back=to_group,
)
GIVE_UP: Final = Action(
    title="Move a message to the dead letters",
    verb="Move it",
    given=("group", "id"),
    concerns_one_message=True,
    preview=_preview_give_up,
    apply=_give_up,
    back=to_group,
)


async def _preview_cancel(admin: AsyncAdmin, values: Values) -> Preview:
    topic = values["topic"]
    if topic.startswith(RETRY_PREFIX):
        raise InvalidParameterError("a retry cannot be cancelled, since its message would be lost")
    timer, _ = await admin.waiting().delayed(topic, values["id"])
    effects = [
        f"{timer.keys or timer.unique_key} is not delivered to {topic}.",
        f"It was due at {moment(timer.deliver_ms)}.",
        "It is deleted, and cannot be restored.",
    ]
    return Preview(effects=effects, command="")


async def _cancel(admin: AsyncAdmin, values: Values) -> str:
    await admin.interventions().cancel(values["topic"], values["id"])
    return "The delayed message was cancelled"


CANCEL: Final = Action(
    title="Cancel a delayed message",
    verb="Cancel the message",
    given=("topic", "id"),
    concerns_one_message=True,
    preview=_preview_cancel,
    apply=_cancel,
    back=lambda _values: "/waiting",
)


# --- sending --------------------------------------------------------------------------------------


async def _resend_defaults(admin: AsyncAdmin, values: Values) -> Values:
    """Return the form values for resending an existing message.

    Raises:
        InvalidParameterError: The body is not UTF-8, so a form would corrupt it.
    """
    if not values.get("id"):
        return {}
    message = await admin.message(values["id"])
    try:
        body = message.body.decode()
    except UnicodeDecodeError:
        text = "the body is not UTF-8 text and cannot be edited here; use dledger produce --whole"
        raise InvalidParameterError(text) from None
    keys = " ".join(message.keys)
    return {"topic": message.topic, "body": body, "tag": message.tags, "key": keys}


async def _message(admin: AsyncAdmin, values: Values) -> Message:
    """Build the message from the form. A resent message keeps its user properties and shard key.

    It also keeps its lite topic, unless it goes to an ordinary topic.
    """
    # Browsers submit line breaks as CRLF.
    body = values["body"].replace("\r\n", "\n").encode()
    kept: dict[str, str] = {}
    if values.get("id"):
        found = await admin.message(values["id"])
        kept = {k: text for k, text in found.properties.items() if k not in RESERVED_PROPERTIES}
        if shard_key := found.properties.get(Property.SHARDING_KEY):
            kept[Property.SHARDING_KEY] = shard_key
        if found.lite_topic and any(
            c.is_lite for c in (await admin.topic(values["topic"])).values()
        ):
            kept[Property.LITE_TOPIC] = found.lite_topic
        if body == found.body.replace(b"\r\n", b"\n").replace(b"\r", b"\n"):
            body = found.body  # not edited, so keep its own line breaks
    keys, tag = values.get("key", "").split(), values.get("tag", "")
    return Message(values["topic"], body, tags=tag, keys=keys, properties=kept)


async def _preview_send(admin: AsyncAdmin, values: Values) -> Preview:
    message = await _message(admin, values)
    groups = await admin.topic_consumers(message.topic)
    effects = [
        f"A new message of {plural(len(message.body), 'byte')} goes to {message.topic}.",
        f"Groups of the topic: {', '.join(groups)}." if groups else "No group consumes the topic.",
    ]
    properties = dict(message.properties)
    lite_topic = properties.pop(Property.LITE_TOPIC, "")
    if lite_topic:
        effects.insert(1, f"It goes to the end of the lite topic {lite_topic}.")
    command = command_line(
        "produce",
        message.topic,
        stdin=message.body.decode(),
        whole=True,
        key=message.keys,
        tag=message.tags,
        lite_topic=lite_topic,
        property=[f"{name}={value}" for name, value in properties.items()],
    )
    return Preview(effects=effects, command=command)


async def _send(admin: AsyncAdmin, values: Values) -> str:
    message = await _message(admin, values)
    original_id, queue = values.get("id", ""), None
    if original_id:  # its queue stands for its shard key or priority
        original = await admin.message(original_id)
        queue = MessageQueue(original.topic, original.broker_name, original.queue_id)
    await admin.interventions().send(message, original_id=original_id, queue=queue)
    return f"The message was sent to {values['topic']}"


SEND: Final = Action(
    title="Send a message",
    verb="Send",
    given=("id",),
    concerns_one_message=True,
    inputs=(
        Field(name="topic", label="Topic"),
        Field(name="key", label="Keys, separated by spaces", is_optional=True),
        Field(name="tag", label="Tag", is_optional=True),
        Field(name="body", label="Body", kind="area"),
    ),
    defaults=_resend_defaults,
    preview=_preview_send,
    apply=_send,
    back=lambda values: link("/topic", name=values["topic"]),
)
