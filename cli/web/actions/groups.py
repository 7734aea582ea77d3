"""Console actions that reset offsets, delete a consumer group and replay dead letters."""

from __future__ import annotations

import asyncio
import json
from typing import TYPE_CHECKING, Final

from cli.diagnosis.causes import plural
from cli.operations import losses
from cli.operations.replay import ReplayJob, replay_letters
from cli.operations.reset import Move, check_group, describe_undo, plan_reset, undo_limits
from cli.runner import check_retry_topic, unseen_consumers_notice
from cli.shell_quoting import command_line
from cli.web.actions.base import Action, Field, Preview, Values, to_group
from cli.web.formatting import link, moment_ms
from dledger.errors import InvalidParameterError
from dledger.model import ConsumeFrom, MessageQueue

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin

REPLAYED_A_SECOND: Final = 100.0
REPLAYED_MAX: Final = 1000

_TARGETS: Final = (
    ("", "Choose…"),
    ("earliest", "Earliest: deliver all retained messages again"),
    ("time", "A time: the first message stored since then"),
    ("latest", "Latest: skip all unconsumed messages"),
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
    moves, effects = await plan_reset(admin, group, topic, target)
    effects = [*await check_group(admin, group, [topic]), *effects, *undo_limits(moves)]
    effects.append("Messages that arrive after this preview are not skipped.")
    to_text = f"{target}ms" if isinstance(target, int) else values["to"]
    return Preview(
        effects=effects,
        command=command_line("consumer reset", group=group, topic=topic, to=to_text),
        basis=[f"{move.broker_name} {move.queue_id}" for move in moves],
        pinned={"moves": json.dumps(moves)},
    )


async def _reset(admin: AsyncAdmin, values: Values) -> str:
    """Move the group to the previewed offsets.

    Raises:
        InvalidParameterError: That would now skip more than the preview said.
    """
    group, topic = values["group"], values["topic"]
    lowest = {each.queue: each.offset_min for each in await admin.bounds(topic)}
    targets, made = {}, []
    for move in map(Move._make, json.loads(values["moves"])):
        queue = MessageQueue(topic, move.broker_name, move.queue_id)
        at, low = await admin.committed(group, queue), lowest.get(queue, 0)
        if move.at is not None and max(at or 0, low) < min(move.at, move.to):
            raise InvalidParameterError(
                f"nothing was done: {group} was moved back since the preview; check the new preview"
            )
        has_passed = move.at is not None and at is not None and move.at < move.to <= at
        if not has_passed:  # moving it back would deliver messages again
            targets[queue] = max(move.to, low)
            made.append(move._replace(at=None if at is None else max(at, low)))
    await asyncio.gather(*(admin.move_offset(group, *target) for target in targets.items()))
    done = f"The offsets of {group} were reset in {plural(len(targets), 'queue')} of {topic}."
    return " ".join([done, *describe_undo(group, topic, made)])


RESET: Final = Action(
    title="Reset the offsets of {group} in {topic}",
    verb="Reset offsets",
    given=("group", "topic"),
    inputs=(
        Field(name="to", label="Reset to", choices=_TARGETS),
        Field(name="at", label="Time", kind="datetime-local", is_optional=True),
    ),
    preview=_preview_reset,
    apply=_reset,
    back=to_group,
)


async def _preview_delete(admin: AsyncAdmin, values: Values) -> Preview:
    group = values["group"]
    loss, online = await losses.of_group(admin, group), await admin.consumer_connections(group)
    command = command_line("consumer delete", group=group, yes=True)
    return Preview(effects=loss.lines, command=command, confirm=group, basis=[str(bool(online))])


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
        count=int(values.get("count", REPLAYED_MAX)),
        message_id=values.get("id") or None,
        everything=False,
        dry_run=is_dry,
        error_id=values["error"],
    )


async def _preview_replay(admin: AsyncAdmin, values: Values) -> Preview:
    group, to = values["group"], values["to"]
    letters = (await replay_letters(admin, _job(values, is_dry=True))).replayed
    remedy = "replay to the original topic instead"
    is_unsure = to == "group" and not await check_retry_topic(admin, group, remedy)
    topics = sorted({letter.original_topic for letter in letters})
    who = f"{group} gets" if to == "group" else f"All groups that consume {', '.join(topics)} get"
    one, error = values.get("id", ""), values["error"]
    command = command_line(
        "dlq replay", group, to=to, id=one, error=error, count="" if one else str(len(letters))
    )
    if not letters:
        raise InvalidParameterError(f"{group} has no dead letter that was not replayed yet")
    effects = [f"{who} {plural(len(letters), 'message')} again."]
    if error:
        effects.append(f"Their error: {letters[0].reason or 'none recorded'}")
        effects.append("The other dead letters keep waiting; earlier ones move to the queue's end.")
    if len(letters) == REPLAYED_MAX:
        effects.append("There may be more: the oldest go first.")
    if is_unsure:
        may_be_lite = any(each.message.lite_topic for each in letters)
        effects.append(unseen_consumers_notice(group, may_be_lite=may_be_lite))
    effects.append("Replayed messages also stay in the dead-letter topic.")
    # Dead letters that arrive after the preview are not replayed.
    basis, pinned = [letters[0].message.offset_message_id], {"count": str(len(letters))}
    return Preview(effects=effects, command=command, basis=basis, pinned=pinned)


async def _replay(admin: AsyncAdmin, values: Values) -> str:
    result = await replay_letters(admin, _job(values, is_dry=False))
    text = f"Replayed {plural(len(result.replayed), 'dead letter')} of {values['group']}"
    if result.refused:
        text += f"; {len(result.refused):,} refused: {result.refused[0][1]}"
    return text


REPLAY: Final = Action(
    title="Replay dead letters of {group}",
    verb="Replay",
    given=("group", "id", "error"),
    inputs=(
        Field(
            name="to",
            label="Who gets them",
            choices=(("group", "Only this group"), ("topic", "All groups of the original topic")),
        ),
    ),
    preview=_preview_replay,
    apply=_replay,
    back=lambda it: link("/jobs", group=it["group"], state="dead") if it["error"] else to_group(it),
)
