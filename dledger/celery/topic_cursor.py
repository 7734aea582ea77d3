"""The progress of a mailbox in one topic. No I/O.

A topic can gain queues, and a retired broker group copies its old messages into them. A mailbox
skips the copies of what it has read, and of what preceded its binding. Hosts' clocks differ, so it
keeps the time of the binding by the clock of each broker group.

A broker that does not know the generation of an offset takes its reader back to the oldest message.
A mailbox for commands, such as a shutdown, must not repeat those. Any other looks for unread ones,
because results that an earlier forced switch has lost can be among them.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from typing import Final

from dledger.celery.routing import Binding, is_for_control
from dledger.message import Property, ReceivedMessage
from dledger.model import MessageQueue

RECENT_MAX: Final = 1000
_SLACK_MS: Final = 300_000  # for a retried send and clock skew
_GENERATION_STEP_MIN: Final = 500_000  # offsets jump by more when a generation begins


class TopicCursor:
    """The bindings and next offsets of a process-private queue in one topic.

    Args:
        now_s: The time of the binding, by this process's monotonic clock.
    """

    __slots__ = (
        "_added",
        "_bound_ms",
        "_bound_s",
        "_latest",
        "_read_ms",
        "_recent",
        "bindings",
        "positions",
    )

    def __init__(self, positions: dict[MessageQueue, int], now_s: float) -> None:
        self.bindings: list[Binding] = []
        self.positions = positions
        self._bound_s = now_s
        self._bound_ms: dict[str, int] = {}  # by broker group
        # The offset and, once one was read, the store time of each queue's latest message.
        self._latest: dict[MessageQueue, tuple[int, int | None]] = {
            queue: (offset - 1, None) for queue, offset in positions.items()
        }
        self._added: set[MessageQueue] = set()  # since the binding
        self._recent = OrderedDict[tuple[str, int], str]()  # the broker group by ID and due time
        self._read_ms: dict[str, int] = {}  # by broker group: its older messages have been read

    def add_queues(self, routed: Sequence[MessageQueue]) -> None:
        """Start at the beginning of those queues of the topic's route that are new."""
        for queue in routed:
            if queue not in self.positions:
                self.positions[queue] = 0
                self._added.add(queue)

    def has_clock(self, broker_name: str) -> bool:
        """Return whether `set_clock` was called for a broker group, as `admit` requires."""
        return broker_name in self._bound_ms

    def set_clock(self, broker_name: str, wall_ms: int, now_s: float) -> None:
        """Record the time that a broker group has just reported."""
        self._bound_ms[broker_name] = wall_ms - int((now_s - self._bound_s) * 1000)

    def advance(self, queue: MessageQueue, message: ReceivedMessage) -> bool:
        """Move to a message, unless it was read or precedes the binding. Return whether it did.

        Within a generation, the offsets decide. A lower offset with a later time is a new message
        of a cluster that was created again.
        """
        name = queue.broker_name
        offset, read_ms = self._latest.get(queue, (-1, None))
        if not 0 < (step := message.queue_offset - offset) < _GENERATION_STEP_MIN:
            is_control = any(is_for_control(binding.rule.exchange) for binding in self.bindings)
            if read_ms is None or (step > 0 and not is_control):
                read_ms = max(self._bound_ms[name], self._read_ms.get(name, 0)) - 1
            key = message.message_id, _due_ms(message)
            if message.store_timestamp_ms <= read_ms or key in self._recent:
                return False
        self._latest[queue] = message.queue_offset, message.store_timestamp_ms
        return True

    def admit(self, queue: MessageQueue, message: ReceivedMessage) -> bool:
        """Record that a message was read, and return whether to deliver it."""
        due_ms, bound_ms = _due_ms(message), self._bound_ms[queue.broker_name]
        key = message.message_id, due_ms
        if message.prepared_transaction_offset < 0:  # moved; see `stored_earlier_age_ms`
            sources = {each.broker_name for each in self.positions} - {queue.broker_name}
            read_ms = min((self._read_ms.get(name, 0) for name in sources), default=0)
            if due_ms < max(bound_ms, read_ms):
                return False
            if len(self._recent) == RECENT_MAX:  # keep the IDs of the copies that follow
                return key not in self._recent
        elif queue in self._added and message.store_timestamp_ms < bound_ms:
            return False  # its broker group was down at the binding
        first_source = self._recent.setdefault(key, queue.broker_name)
        if len(self._recent) > RECENT_MAX:
            (_, oldest_ms), source = self._recent.popitem(last=False)
            self._read_ms[source] = min(oldest_ms + 1, message.store_timestamp_ms - _SLACK_MS)
        return first_source == queue.broker_name


def _due_ms(message: ReceivedMessage) -> int:
    """Return when a message was sent or, if it was delayed, when it became due."""
    due = message.properties.get(Property.TIMER_OUT_MS, "")
    return max(message.born_timestamp_ms, int(due) if due.isdecimal() and len(due) < 20 else 0)
