"""Explanations of why a message has not been consumed. No I/O.

Used by `dledger consumer why`, `dledger message explain` and the web console.
"""

from __future__ import annotations

import datetime
import string
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Final

from dledger.client.admin.dead_letters import dead_letter
from dledger.codes import RETRY_PREFIX
from dledger.message import trim
from dledger.model import MessageQueue

if TYPE_CHECKING:
    from dledger.client.admin.backlogs import GroupStanding
    from dledger.client.admin.inspector import GroupView
    from dledger.message import ReceivedMessage
    from dledger.remoting.bodies.admin import ProcessQueueInfo
    from dledger.remoting.bodies.backlogs import QueueBacklog, TimerInfo, UnackedRange

# A message that waits or is processed for longer than this counts as stuck.
LONG_MS: Final = 60_000
SILENT_MS: Final = 45_000  # heartbeats come every 30 s


class State(Enum):
    """The consumption state of a message."""

    DONE = "done"
    MOVING = "moving"  # a consumer is processing it
    WAITING = "waiting"  # until a known time
    STUCK = "stuck"  # needs intervention


class At(int):
    """A timestamp in ms since the epoch, which the caller formats for display."""


@dataclass(frozen=True)
class Reason:
    """An explanation of the state of a message, or of a queue's next message.

    Attributes:
        state: The consumption state.
        text: A format string with placeholders for `fields`.
        fields: The values to insert: user-supplied strings, numbers and timestamps (`At`).
    """

    state: State
    text: str
    fields: Mapping[str, object] = field(default_factory=dict)

    def pieces(self) -> Iterator[tuple[str, object]]:
        """Yield (literal text, following value or None) pairs in order."""
        for words, name, _, _ in string.Formatter().parse(self.text):
            yield words, None if name is None else self.fields[name]

    def to_text(self, moment: Callable[[int], str]) -> str:
        """Return the explanation as plain text, formatting timestamps with `moment`."""
        parts = []
        for words, value in self.pieces():
            parts.append(words)
            if value is not None:
                parts.append(moment(value) if isinstance(value, At) else str(value))
        return "".join(parts)


@dataclass(frozen=True)
class _Assignee:
    """The consumer assigned to a queue, and its reported state of that queue."""

    client_id: str
    info: ProcessQueueInfo


class Reasons:
    """An explainer of why one consumer group has not consumed a queue or a message."""

    def __init__(self, status: GroupStanding) -> None:
        self._status = status
        self._now_ms = max((b.now_ms for b in status.backlogs.found.values()), default=0)
        self._seen: dict[str, int] = {}
        for backlog in status.backlogs.found.values():
            for member in backlog.members:
                known = self._seen.get(member.client_id, 0)
                self._seen[member.client_id] = max(known, member.last_seen_ms)
        self._silent = sorted(name for name, info in status.held.items() if info is None)
        self._assignees = {
            queue: _Assignee(client_id, held)
            for client_id, info in status.held.items()
            if info is not None
            for queue, held in info.queues.items()
            if not held.dropped
        }

    @property
    def now_ms(self) -> int:
        """The cluster's wall clock time."""
        return self._now_ms

    def owner(self, broker_name: str, queue: QueueBacklog) -> str:
        """Return the id of the client that consumes a queue, or "" if it is unknown."""
        holder = self._assignees.get(MessageQueue(queue.topic, broker_name, queue.queue_id))
        if holder is not None:
            return holder.client_id
        return queue.out[0].client_id if queue.out else ""

    def of_queue(self, broker_name: str, queue: QueueBacklog) -> Reason:
        """Explain why a queue's next message has not been consumed."""
        at = max(queue.offset, queue.offset_min)
        if at >= queue.offset_max:
            return Reason(State.DONE, "nothing waits")
        run = next((run for run in queue.out if run.holds(at)), None)
        if run is not None:
            return self._popped(run)
        config = self._status.config
        if config is not None and not config.consume_enable:
            return Reason(State.STUCK, "this group is not allowed to consume")
        holder = self._assignees.get(MessageQueue(queue.topic, broker_name, queue.queue_id))
        if holder is not None:
            return self._assigned(holder, queue)
        return self._unowned(queue)

    def of_message(self, message: ReceivedMessage, view: GroupView) -> Reason:
        """Explain the state of a message in this consumer group."""
        if view.dead_letters:
            letter = view.dead_letters[-1]
            reason = dead_letter(view.group, letter).reason
            text = "among the dead letters since {at}; "
            text += (
                "its consumer said: {reason}" if reason else "it failed too often, or was given up"
            )
            return Reason(
                State.STUCK, text, {"at": At(letter.store_timestamp_ms), "reason": reason}
            )
        for parts in self._status.retries.found.values():
            for timer in parts.timers:
                if timer.unique_key and timer.unique_key == message.unique_key:
                    return self.of_retry(timer)
        if view.retries:
            return self._retried(view.retries[-1])
        if view.is_passed:
            return self._passed(message)
        queue = self._queue(message.broker_name, message.topic, message.queue_id)
        if queue is None:
            return Reason(State.WAITING, "not consumed yet")
        run = next((run for run in queue.out if run.holds(message.queue_offset)), None)
        if run is not None:
            return self._popped(run)
        if queue.is_popped and message.queue_offset < queue.given:
            return Reason(State.DONE, "consumed; earlier messages of its queue are not done yet")
        before = message.queue_offset - max(queue.offset, queue.offset_min)
        cause = self.of_queue(message.broker_name, queue)
        if before <= 0:
            return cause
        text = "{before} messages are before it in its queue, and the first of them: " + cause.text
        return Reason(cause.state, text, {**cause.fields, "before": f"{before:,}"})

    def of_retry(self, timer: TimerInfo) -> Reason:
        """Explain why a failed message has not been redelivered yet."""
        text = f"failed {_times(timer.reconsume_times)}, and comes again at {{due}}"
        return Reason(State.WAITING, text, {"due": At(timer.deliver_ms)})

    # --- private ------------------------------------------------------------------------------

    def _popped(self, run: UnackedRange) -> Reason:
        is_long = self._now_ms - run.since_ms > LONG_MS
        text = "being processed since {since}"
        fields: dict[str, object] = {"since": At(run.since_ms), "until": At(run.until_ms)}
        if run.client_id:
            text += " by {client}"
            fields["client"] = run.client_id
        if run.deliveries > 1:
            text += f", for the {_ordinal(run.deliveries)} time"
        text += "; given to somebody else at {until} unless it is done by then"
        return Reason(State.STUCK if is_long else State.MOVING, text, fields)

    def _assigned(self, holder: _Assignee, queue: QueueBacklog) -> Reason:
        fields: dict[str, object] = {"client": holder.client_id}
        info = holder.info
        if not info.cached_count:
            is_long = self._now_ms - queue.next_ms > LONG_MS
            text = "{client} has this queue but has not fetched the message"
            return Reason(State.STUCK if is_long else State.MOVING, text, fields)
        since_ms = max(info.last_consume_ms, queue.next_ms)
        fields["since"] = At(since_ms)
        is_long = self._now_ms - since_ms > LONG_MS
        return Reason(
            State.STUCK if is_long else State.MOVING,
            "being processed since {since} by {client}",
            fields,
        )

    def _unowned(self, queue: QueueBacklog) -> Reason:
        if not self._seen:
            return Reason(State.STUCK, "no member of the group is online")
        connections = self._status.connections
        topics = connections.subscriptions if connections is not None else {}
        if topics and queue.topic not in topics:
            return Reason(State.STUCK, "no member that is online subscribes to this topic")
        if self._silent:
            client = min(self._silent, key=lambda name: self._seen.get(name, 0))
            seen_ms = self._seen.get(client, 0)
            if self._now_ms - seen_ms > SILENT_MS:
                text = "no member reads this queue; {client} is silent since {seen}"
                return Reason(State.STUCK, text, {"client": client, "seen": At(seen_ms)})
            if queue.is_popped or self._now_ms - queue.next_ms <= LONG_MS:
                return Reason(State.MOVING, "waits for a member to take it")
            text = "no consumer has received it; {client} is online but does not report its queues"
            return Reason(State.STUCK, text, {"client": client})
        text = f"no member owns this queue, though {_members(len(self._seen))} online"
        return Reason(State.STUCK, text)

    def _retried(self, copy: ReceivedMessage) -> Reason:
        times = copy.reconsume_times
        queue = self._queue(copy.broker_name, RETRY_PREFIX + self._status.name, copy.queue_id)
        if queue is None or copy.queue_offset < queue.offset:
            return Reason(State.DONE, f"consumed, after it had failed {_times(times)}")
        cause = self.of_queue(copy.broker_name, queue)
        return Reason(cause.state, f"failed {_times(times)}; now {cause.text}", cause.fields)

    def _passed(self, message: ReceivedMessage) -> Reason:
        connections = self._status.connections
        wanted = connections.subscriptions.get(message.topic) if connections is not None else None
        if wanted is not None and wanted.expression_type in ("", "TAG"):
            tags = {trim(part) for part in wanted.expression.split("||")}
            if "*" not in tags and trim(message.tags) not in tags:
                text = "left out: the group wants {wanted} only, and its tag is {tag}"
                fields = {"wanted": wanted.expression, "tag": message.tags or "none"}
                return Reason(State.DONE, text, fields)
        if wanted is None:
            return Reason(State.DONE, "passed: consumed, or left out by its tag")
        return Reason(State.DONE, "consumed")

    def _queue(self, broker_name: str, topic: str, queue_id: int) -> QueueBacklog | None:
        backlog = self._status.backlogs.found.get(broker_name)
        for queue in backlog.queues if backlog is not None else ():
            if (queue.topic, queue.queue_id) == (topic, queue_id):
                return queue
        return None


def moment(timestamp_ms: int) -> str:
    """Format a timestamp in the local time zone."""
    at = datetime.datetime.fromtimestamp(timestamp_ms / 1000, datetime.UTC).astimezone()
    return at.isoformat(sep=" ", timespec="seconds")


def _times(count: int) -> str:
    return "once" if count == 1 else "twice" if count == 2 else f"{count} times"


def _ordinal(number: int) -> str:
    ending = {1: "st", 2: "nd", 3: "rd"}.get(number % 10, "th")
    return f"{number}{'th' if number % 100 in (11, 12, 13) else ending}"


def _members(count: int) -> str:
    return "one is" if count == 1 else f"{count} are"
