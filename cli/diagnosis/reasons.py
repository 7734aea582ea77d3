"""Explanations of why a message has or has not been consumed. No I/O.

Used by `dledger consumer why`, `dledger message explain` and the web console. An explanation states
only what there is evidence for. Otherwise it is "unknown", with the reason.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from broker.filters.tags import is_sql
from cli.diagnosis.causes import (
    At,
    Cause,
    Reason,
    State,
    because,
    moment,
    of_hold,
    plural,
    times,
    unknown,
)
from cli.diagnosis.passed_messages import expiry_ms, explain_finished, explain_passed, matches
from cli.diagnosis.pending_messages import BROADCASTING, Assignee, PendingMessages
from dledger.client.admin.dead_letters import dead_letter
from dledger.findings import Kind
from dledger.message import Property
from dledger.offset_history import EventKind

if TYPE_CHECKING:
    from dledger.client.admin.backlogs import GroupStanding
    from dledger.client.admin.inspector import GroupView
    from dledger.message import ReceivedMessage
    from dledger.remoting.bodies.backlogs import Backlog, LiteMessage, QueueBacklog, TimerInfo

__all__ = ["At", "Loss", "Reason", "Reasons", "State", "moment"]


class Loss(NamedTuple):
    """Messages of a topic that a consumer group passed without consuming them.

    Attributes:
        kind: `STARTED`, `RESET`, `SKIPPED` or `DELETED`.
        messages: Their number, summed over the queues and events.
        at_ms: The time of the latest event, or 0 if it is unknown.
        is_bound: Whether `messages` may include consumed ones, as with lite topics.
    """

    topic: str
    kind: str
    messages: int
    at_ms: int
    is_bound: bool = False

    @property
    def reason(self) -> Reason:
        """The loss in words."""
        text = {
            EventKind.DELETED: "retention deleted {count} of {{topic}} unconsumed",
            EventKind.STARTED: "the group started after {count} of {{topic}}",
            EventKind.RESET: "offset resets skipped {count} of {{topic}}",
            EventKind.DISCARDED: "an operator cancelled or purged {count} of {{topic}}",
            EventKind.SKIPPED: "an operator skipped {count} of {{topic}}",
        }[EventKind(self.kind)]
        text = text.format(count="up to " * self.is_bound + plural(self.messages, "message"))
        fields = {"topic": self.topic, "at": At(self.at_ms)}
        return Reason(State.PASSED, text + ", last at {at}" * bool(self.at_ms), fields)


def losses_in(backlogs: Iterable[Backlog]) -> list[Loss]:
    """Return the recorded ranges that a group passed without consuming them, newest first."""
    found: dict[tuple[str, str], Loss] = {}

    def add(queue: QueueBacklog, kind: str, count: int, at_ms: int) -> None:
        topic, is_bound = queue.topic, queue.lite is not None
        known = found.get((topic, kind), Loss(topic, kind, 0, 0))
        if count > 0:
            found[topic, kind] = Loss(
                topic, kind, known.messages + count, max(known.at_ms, at_ms), is_bound
            )

    for backlog in backlogs:
        for queue in backlog.queues:
            recorded = queue.offset
            for event in queue.history:
                if not event.is_period and event.kind != EventKind.TRIMMED:
                    count = event.end - event.start - event.acked
                    add(queue, event.kind, count, event.at_ms)
                if event.kind == EventKind.DELETED:
                    recorded = max(recorded, event.end)
            if queue.offset >= 0:
                unrecorded = queue.offset_min - max(recorded, queue.offset_origin)
                add(queue, EventKind.DELETED, unrecorded, 0)
    return sorted(found.values(), key=lambda loss: -loss.at_ms)


class Reasons:
    """An explainer of the state of one consumer group's queues and messages."""

    def __init__(self, status: GroupStanding) -> None:
        self._status = status
        self._pending = PendingMessages(status)

    @property
    def now_ms(self) -> int:
        """The cluster's wall clock time."""
        return self._pending.now_ms

    @property
    def is_broadcasting(self) -> bool:
        """Whether the online consumers keep their own offsets, so that the lag is unknown."""
        return self._pending.is_broadcasting

    def lagging_queues(self) -> Iterator[tuple[str, QueueBacklog]]:
        """Yield each queue in which the group is known to lag, with its broker group's name."""
        if self.is_broadcasting:
            return
        for broker_name, backlog in self._status.backlogs.found.items():
            yield from ((broker_name, queue) for queue in backlog.queues if queue.lag)

    def owner(self, broker_name: str, queue: QueueBacklog) -> str:
        """Return the id of the client that consumes a queue, or "" if it is unknown."""
        assignee = self._pending.assignee(broker_name, queue)
        if assignee is not None:
            return assignee.client_id
        return queue.out[0].client_id if queue.out and queue.lite is None else ""

    def head(self, broker_name: str, queue: QueueBacklog) -> int:
        """Return the offset of a queue's first unfinished message. Commits lag behind it."""
        assignee = self._pending.assignee(broker_name, queue)
        if assignee is None or queue.is_moving:
            return queue.head
        info = assignee.queue
        reported = info.commit_offset if info.report is not None else info.cached_min
        return max(queue.head, reported)

    def of_queue(self, broker_name: str, queue: QueueBacklog) -> Reason:
        """Explain why a queue's next message has not been consumed."""
        if self._pending.is_broadcasting:
            return BROADCASTING
        if not queue.lag:
            return because(Cause.NO_LAG, State.DONE, "no lag")
        found = self._of_head(broker_name, queue)
        hold = next((hold for hold in queue.holds if hold.is_stuck), None)
        if hold is None or hold.kind == found.kind:
            return found
        if found.cause is Cause.UNKNOWN:
            return of_hold(hold)
        return of_hold(hold).after(found.text + "; ", **found.fields)

    def of_message(self, message: ReceivedMessage, view: GroupView) -> Reason:
        """Explain the state of a message in this consumer group.

        `view` must have been read after the group's status.
        """
        if self._pending.is_broadcasting:
            return BROADCASTING
        origin = message.properties.get(Property.ORIGIN_MESSAGE_ID)
        own = {"", origin, message.offset_message_id, message.unique_key}
        copies = [*view.retries, *view.dead_letters]
        origins = [copy.properties.get(Property.ORIGIN_MESSAGE_ID, "") for copy in copies]
        timers = [timer for timer in view.scheduled if timer.origin_id in own]
        if timers:
            return self.of_retry(timers[-1])
        mine = [copy for copy, its in zip(copies, origins, strict=True) if its in own]
        if mine:
            return self._of_copy(max(mine, key=lambda copy: copy.physical_offset), view)
        found = self._without_copies(message, view.unreadable)
        if found.cause is Cause.ACKNOWLEDGED and (copies or view.scheduled):
            return unknown("several messages have its unique key, and one of them has failed")
        return found

    def of_retry(self, timer: TimerInfo) -> Reason:
        """Explain why a failed message has not been redelivered yet."""
        text = f"failed {times(timer.reconsume_times)}" + " with {error}" * bool(timer.reason)
        text += "; next attempt at {due}"
        return because(
            Cause.RETRY, State.WAITING, text, error=timer.reason, due=At(timer.deliver_ms)
        )

    def _of_head(self, broker_name: str, queue: QueueBacklog) -> Reason:
        head = self.head(broker_name, queue)
        if queue.lite is not None:
            return self._of_parent(broker_name, queue)
        if head >= queue.offset_max:
            text = "{client} is past the last message and has yet to commit its offset"
            return because(Cause.NO_LAG, State.MOVING, text, client=self.owner(broker_name, queue))
        found = self._pending.explain(broker_name, queue, head)
        wanted = self._pending.subscription(queue.topic)
        if wanted is None or found.cause is not Cause.QUEUED:
            return found
        text = found.text + "; the lag may include messages that the filter {filter} rejects"
        return replace(found, text=text, fields={**found.fields, "filter": wanted.expression})

    def _of_parent(self, broker_name: str, queue: QueueBacklog) -> Reason:
        """Explain a stuck lite topic, or else the oldest message, which is located periodically."""
        found = [
            self._in_lite_topic(broker_name, queue, message)
            for message in queue.lite or ()
            if not (message.is_passed or message.is_expired)
        ]
        text = "the oldest unconsumed message is not located yet; see `dledger topic lite`"
        return min(found, key=lambda each: each.state is not State.STUCK, default=unknown(text))

    def _in_lite_topic(self, broker_name: str, queue: QueueBacklog, head: LiteMessage) -> Reason:
        found = self._pending.explain(broker_name, queue, head.offset)
        if "name" in found.fields:
            return found
        return found.after("in lite topic {name}: ", name=head.lite_topic)

    def _of_copy(self, copy: ReceivedMessage, view: GroupView) -> Reason:
        """Explain a message by its newest retry or dead letter."""
        error = dead_letter(view.group, copy).reason
        if not any(copy is letter for letter in view.dead_letters):
            found = self._without_copies(copy, view.unreadable)
            if not copy.reconsume_times:  # the dead letter itself may be deleted by now
                text = "replayed from the dead letters at {replayed}; "
                return found.after(text, replayed=At(copy.store_timestamp_ms))
            text = f"retry {copy.reconsume_times:,}" + " after {failure}" * bool(error)
            return found.after(text + "; ", failure=error)
        resent = [each for each in view.resent if each.physical_offset > copy.physical_offset]
        if resent:
            # A producer that repeats a send after its deduplication window leaves the same trace.
            text = "replayed from the dead letters or sent again at {at}, as the new message {id}"
            at, new_id = At(resent[-1].store_timestamp_ms), resent[-1].offset_message_id
            return because(Cause.REPLAYED, State.PASSED, text, at=at, id=new_id)
        text = "moved to the dead letters at {at}"
        text += ": {error}" if error else "; no error was recorded"
        at = At(copy.store_timestamp_ms)
        return because(Cause.DEAD_LETTER, State.STUCK, text, at=at, error=error)

    def _without_copies(self, message: ReceivedMessage, unreadable: str) -> Reason:
        """Explain a message of which no later retry or dead letter was found."""
        name, backlogs = message.broker_name, self._status.backlogs
        backlog = backlogs.found.get(name)
        if backlog is None:
            why = backlogs.missing.get(name, "it is unavailable")
            return unknown("broker group {name} was not asked: {why}", name=name, why=why)
        queue = backlog.queue(message.topic, message.queue_id)
        if queue is None:
            return unknown("the broker reports no progress of the group in its queue")
        found = self._in_queue(message, queue)
        if found.cause is not Cause.ACKNOWLEDGED:
            return found
        # Consumers also go past a message after sending it back for a retry.
        if unreadable:
            return unknown("it was acknowledged or sent back; cannot check: {why}", why=unreadable)
        if missing := sorted({*backlogs.missing, *self._status.retries.missing}):
            text = "it was acknowledged or sent back; {names} did not respond"
            return unknown(text, names=", ".join(missing))
        stored_ms, deleted_ms = message.store_timestamp_ms, backlog.copies_deleted_ms
        # A time in the future is from a wrong clock, so a copy can have an earlier one.
        if stored_ms <= deleted_ms or (deleted_ms and stored_ms > self.now_ms):
            return unknown("it was acknowledged, or its retry or dead letter has been deleted")
        return found

    def _in_queue(self, message: ReceivedMessage, queue: QueueBacklog) -> Reason:
        name, offset = message.broker_name, message.queue_offset
        if offset >= queue.offset_max:
            return because(Cause.QUEUED, State.MOVING, "it has only just arrived in its queue")
        if queue.lite is not None:
            return self._pending.explain(name, queue, offset)
        is_leased = any(run.holds(offset) for run in queue.out)
        if offset < queue.offset or (queue.is_popped and offset < queue.given and not is_leased):
            if queue.is_routed:
                text = "the broker has routed it to the group's own topic, if a binding matched"
                return because(Cause.ROUTED, State.PASSED, text)
            if offset >= queue.head and not queue.is_out_whole and queue.checked != offset:
                return unknown("it was delivered, but the broker did not list all leases")
            return explain_passed(message, queue.history, self.now_ms)
        assignee = self._pending.assignee(name, queue)
        if assignee is not None and not queue.is_moving and assignee.has_finished(offset):
            return self._finished(message, queue, assignee)
        head = self.head(name, queue)
        if offset <= head or self._pending.is_delivered(name, queue, offset):
            found = self._pending.explain(name, queue, offset)
        else:
            found = self._behind(name, queue, offset, head)
        wanted = self._pending.subscription(queue.topic)
        is_owed = any(matches(message, text, is_sql=is_sql(type_)) for type_, text in queue.filters)
        if wanted is not None and found.cause is Cause.QUEUED and not is_owed:
            # A waiting request skips rejected messages without moving the offset.
            filtered = explain_finished(
                message,
                wanted.expression,
                is_sql=is_sql(wanted.expression_type),
                ttl_ms=0,
                now_ms=0,
            )
            if filtered.cause is Cause.FILTERED:
                return filtered.after("will be ")
        expired_ms = expiry_ms(message, queue.ttl_ms, self.now_ms)
        if expired_ms and offset >= queue.given and found.cause is not Cause.IN_FLIGHT:
            text = "its time to live ended at {expiry}, so it expires instead of being delivered; "
            return found.after(text, expiry=At(expired_ms))
        if any(e.kind == EventKind.RESET and e.end <= offset < e.start for e in queue.history):
            return found.after("due again after an offset reset; ")
        return found

    def _behind(self, broker_name: str, queue: QueueBacklog, offset: int, head: int) -> Reason:
        """Explain a message that no consumer has, by the first unfinished message of its queue."""
        own = self._pending.explain(broker_name, queue, offset)
        if own.kind not in (Kind.CONSUMER_LAG, Kind.ORDER):
            return own
        first = self._pending.explain(broker_name, queue, head)
        text = (
            f"not delivered yet; the oldest unfinished message of its queue is at offset {head:,}: "
        )
        if own.kind == Kind.ORDER:
            text = "consumption is ordered, so it is " + text
        return replace(first.after(text), cause=Cause.QUEUED)

    def _finished(
        self, message: ReceivedMessage, queue: QueueBacklog, assignee: Assignee
    ) -> Reason:
        """Explain a message that its consumer is done with, while the committed offset is not."""
        wanted = next((s for s in assignee.consumer.subscriptions if s.topic == queue.topic), None)
        if wanted is None:
            return unknown("{client} is past it, but reports no filter", client=assignee.client_id)
        by_sql = is_sql(wanted.expression_type)
        found = explain_finished(
            message, wanted.expression, is_sql=by_sql, ttl_ms=queue.ttl_ms, now_ms=self.now_ms
        )
        return Reason(
            found.state, found.text + "; the offset is not committed yet", found.fields, found.cause
        )
