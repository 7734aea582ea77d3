"""Console actions that reset offsets, delete a consumer group and replay dead letters."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from cli.commands.dlq import ReplayJob, replay_letters
from cli.shell_quoting import command_line
from cli.web.actions.base import Action, Field, Preview, Values, to_group
from cli.web.formatting import moment_ms
from dledger.errors import InvalidParameterError
from dledger.model import ConsumeFrom

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin

REPLAYED_A_SECOND: Final = 100.0
REPLAYED_MAX: Final = 1000

_TARGETS: Final = (
    ("latest", "After the newest message: skip everything"),
    ("earliest", "To the oldest message: everything again"),
    ("time", "To the first message stored since a time"),
)


def _target(values: Values) -> ConsumeFrom | int:
    if values["to"] == "time":
        at_ms = moment_ms(values.get("at", ""))
        if at_ms is None:
            raise InvalidParameterError("enter the time to reset to")
        return at_ms
    return ConsumeFrom.EARLIEST if values["to"] == "earliest" else ConsumeFrom.LATEST


async def _preview_reset(admin: AsyncAdmin, values: Values) -> Preview:
    group, topic, target = values["group"], values["topic"], _target(values)
    progress = {each.queue: each for each in await admin.consumer_progress(group, topic)}
    skipped = repeated = 0
    for bounds in await admin.bounds(topic):
        ends = {ConsumeFrom.EARLIEST: bounds.offset_min, ConsumeFrom.LATEST: bounds.offset_max}
        if isinstance(target, ConsumeFrom):
            to = ends[target]
        else:
            to = await admin.offset_at(bounds.queue, target)
        known = progress.get(bounds.queue)
        at = bounds.offset_min if known is None else max(known.consumer_offset, bounds.offset_min)
        skipped += max(0, to - at)
        repeated += max(0, at - to)
    effects = [
        f"{group} never gets {skipped:,} messages of {topic} that it has not consumed."
        if skipped
        else f"No message of {topic} is skipped.",
        f"It gets {repeated:,} messages again that it has consumed."
        if repeated
        else "No message comes again.",
        "Members that are online follow at once.",
    ]
    to_text = f"{target}ms" if isinstance(target, int) else values["to"]
    command = command_line("consumer reset", group=group, topic=topic, to=to_text)
    return Preview(effects=effects, command=command)


async def _reset(admin: AsyncAdmin, values: Values) -> str:
    moved = await admin.reset_offsets(values["group"], values["topic"], _target(values))
    return f"{values['group']} was moved in {len(moved)} queues of {values['topic']}"


RESET: Final = Action(
    title="Move {group} in {topic}",
    verb="Move the group",
    given=("group", "topic"),
    inputs=(
        Field(name="to", label="Where to", choices=_TARGETS),
        Field(name="at", label="Since", kind="datetime-local", is_optional=True),
    ),
    preview=_preview_reset,
    apply=_reset,
    back=to_group,
)


async def _preview_delete(admin: AsyncAdmin, values: Values) -> Preview:
    group = values["group"]
    await admin.inspector().group(group)
    progress, online = await asyncio.gather(
        admin.consumer_progress(group), admin.consumer_connections(group)
    )
    behind = sum(each.lag for each in progress)
    effects = [
        "Its offsets are deleted: a new group with this name starts from scratch.",
        f"Its retries are deleted. Other messages stay; not consumed yet: {behind:,}.",
        "Its dead letters stay, too.",
    ]
    if online and online.connections:
        count = len(online.connections)
        who = "One member is" if count == 1 else f"{count} members are"
        effects.insert(0, f"{who} online, and will recreate the group: stop them first.")
    command = command_line("consumer delete", group=group, yes=True)
    return Preview(effects=effects, command=command, confirm=group)


async def _delete(admin: AsyncAdmin, values: Values) -> str:
    await admin.delete_group(values["group"])
    return f"Consumer group {values['group']} was deleted"


DELETE_GROUP: Final = Action(
    title="Delete consumer group {group}",
    verb="Delete for good",
    given=("group",),
    preview=_preview_delete,
    apply=_delete,
    back=lambda _values: "/groups",
)


# --- dead letters ---------------------------------------------------------------------------------


def _job(values: Values, *, is_dry: bool) -> ReplayJob:
    return ReplayJob(
        group=values["group"],
        target=values["to"],
        rate=REPLAYED_A_SECOND,
        count=REPLAYED_MAX,
        message_id=values.get("id") or None,
        everything=False,
        dry_run=is_dry,
    )


async def _preview_replay(admin: AsyncAdmin, values: Values) -> Preview:
    group, to = values["group"], values["to"]
    letters = (await replay_letters(admin, _job(values, is_dry=True))).replayed
    topics = sorted({letter.original_topic for letter in letters})
    who = f"{group} gets" if to == "group" else f"All groups that consume {', '.join(topics)} get"
    one = values.get("id", "")
    command = command_line(
        "dlq replay", group, to=to, id=one, count="" if one else str(REPLAYED_MAX)
    )
    effects = [f"{who} {len(letters):,} messages again." if letters else "There is none to replay."]
    if len(letters) == REPLAYED_MAX:
        effects.append("There are more: the oldest go first.")
    effects.append("They also stay among the dead letters.")
    return Preview(effects=effects, command=command)


async def _replay(admin: AsyncAdmin, values: Values) -> str:
    result = await replay_letters(admin, _job(values, is_dry=False))
    text = f"{len(result.replayed):,} dead letters of {values['group']} were sent again"
    if result.refused:
        text += f"; {len(result.refused):,} were refused and stay: {result.refused[0][1]}"
    return text


REPLAY: Final = Action(
    title="Replay dead letters of {group}",
    verb="Replay",
    given=("group", "id"),
    inputs=(
        Field(
            name="to",
            label="Who gets them",
            choices=(("group", "Only this group"), ("topic", "All groups of the original topic")),
        ),
    ),
    preview=_preview_replay,
    apply=_replay,
    back=to_group,
)
