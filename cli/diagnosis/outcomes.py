"""Collection of the evidence on one message, for `dledger message explain` and the console."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from broker.system_topics import CARRIER_TOPICS
from cli.diagnosis.causes import At, Cause, Reason, State, because, moment, times, unknown
from cli.diagnosis.duplicates import not_found
from cli.diagnosis.reasons import Reasons
from dledger.client.admin.inspector import Explanation, GroupView
from dledger.errors import BrokerResponseError, NotFoundError
from dledger.findings import LONG_MS

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.message import ReceivedMessage

GROUPS_AT_ONCE: Final = 20


class Outcome(NamedTuple):
    """The state of a message in one consumer group.

    Attributes:
        can_skip: Whether the message is the next of its queue, or is leased.
    """

    view: GroupView
    why: Reason
    can_skip: bool = False


class MessageReport(NamedTuple):
    """What is known about a message.

    Attributes:
        waiting: Why it has not entered its topic, if it is delayed or transactional.
    """

    explanation: Explanation
    outcomes: list[Outcome]
    waiting: Reason | None


async def find_message(admin: AsyncAdmin, message_id: str, topic: str | None) -> ReceivedMessage:
    """Return a message by its offset id or unique key.

    Raises:
        NotFoundError: It is in no queue. The error says so if it is delayed or uncommitted, or if
            a broker group that may have it did not respond.
    """
    try:
        return await admin.message(message_id, topic)
    except NotFoundError as error:
        if (why := await _why_waiting(admin, message_id, topic or "")) is None:
            raise await not_found(admin, topic or "", message_id, str(error)) from error
        raise NotFoundError(f"message {message_id} is {why.to_text(moment)}") from error


async def explain_message(
    admin: AsyncAdmin, message: ReceivedMessage, groups: Sequence[str]
) -> MessageReport:
    """Explain where a message is stored, and its state in some consumer groups."""
    stored = await admin.inspector().explain_message(message, groups=())
    outcomes: list[Outcome] = []
    for start in range(0, len(groups), GROUPS_AT_ONCE):
        part = groups[start : start + GROUPS_AT_ONCE]
        outcomes += await asyncio.gather(*(outcome_of(admin, message, name) for name in part))
    is_carried = message.topic in CARRIER_TOPICS
    return MessageReport(
        msgspec.structs.replace(stored, groups=[each.view for each in outcomes]),
        outcomes,
        await _why_waiting(admin, message.unique_key, "") if is_carried else None,
    )


async def outcome_of(admin: AsyncAdmin, message: ReceivedMessage, group: str) -> Outcome:
    """Explain a message in a consumer group. The result is "unknown" if a broker refuses."""
    offset = message.queue_offset
    try:
        status = await admin.waiting().standing(group, message)
    except BrokerResponseError as error:
        view = GroupView(group=group, consumer_offset=-1, is_passed=False)
        return Outcome(view, unknown("the broker refused: {why}", why=error.remark))
    backlog = status.backlogs.found.get(message.broker_name)
    queue = None if backlog is None else backlog.queue(message.topic, message.queue_id)
    at = -1 if queue is None else max(queue.offset, queue.offset_min)
    view = await admin.inspector().view(group, message, at)
    can_skip = queue is not None and (
        (queue.lite is None and queue.offset >= 0 and queue.head == offset)
        or any(run.holds(offset) for run in queue.out)
    )
    return Outcome(view, Reasons(status).of_message(message, view), can_skip)


async def _why_waiting(admin: AsyncAdmin, unique_key: str, topic: str) -> Reason | None:
    """Explain a message that has not entered its topic, or return None if none is waiting."""
    if not unique_key:
        return None
    timers = await admin.waiting().timers(topic, unique_key=unique_key)
    for timer in (timer for part in timers.found.values() for timer in part.timers):
        text = "delayed: it enters topic {topic} at {due}"
        if timer.deliver_ms < time.time() * 1000 - LONG_MS:
            text = "overdue: it should have entered topic {topic} at {due}"
        return because(
            Cause.DELAYED, State.WAITING, text, topic=timer.topic, due=At(timer.deliver_ms)
        )
    halves = await admin.waiting().halves()
    for half in (half for part in halves.found.values() for half in part.halves):
        if half.unique_key == unique_key and topic in ("", half.topic):
            text = "in an open transaction: it enters topic {topic} when {producers} commits; "
            text += f"the broker has checked {times(half.checks)}, and " * bool(half.checks)
            text += "the next check is at {due}"
            fields = {"topic": half.topic, "producers": half.producer_group, "due": At(half.due_ms)}
            return because(Cause.UNCOMMITTED, State.WAITING, text, **fields)
    if missing := sorted({*timers.missing, *halves.missing}):
        return unknown("it may be in {names}, which did not respond", names=", ".join(missing))
    if not all(part.is_whole for part in halves.found.values()):
        return unknown("it may be in one of the open transactions, which are too many to list")
    return None
