"""The state of a pop in progress: the request and the result of scanning its queues."""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, auto
from itertools import compress, repeat
from typing import Final, NamedTuple

from broker.activity.consumer_activity import GroupQueue
from broker.activity.job_statistics import worker_name
from broker.context import BrokerContext
from broker.pop.selection import Choice, PopCriteria, SelectedMessage
from broker.replicated.pop_table import RunKey
from broker.scheduling.waiting_requests import WaitingRequest
from dledger.model import TopicConfig
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

ANY_QUEUE: Final = -1
# A selection without messages gets its own log entry if it skips at least this many. Each new pop
# stores even one skip, which would otherwise count as backlog until further messages arrive.
SKIPPED_PER_ENTRY_MIN: Final = 512


class Sharing(Enum):
    """What a pop can have in common with the other pops of its consumer group."""

    NONE = auto()
    SELECTION = auto()
    STOCK = auto()


class Run(NamedTuple):
    """Some or all messages of a run, which are for one response."""

    queue_id: int
    start: int
    messages: list[SelectedMessage]

    @property
    def bits(self) -> int:
        """The messages, as a bitmap relative to `start`."""
        bits, start = 0, self.start
        for message in self.messages:
            bits |= 1 << message.offset - start
        return bits


class PopRequest(WaitingRequest):
    """A validated POP_MESSAGE request, or a NOTIFICATION request if `is_notification`."""

    __slots__ = (
        "count_max",
        "criteria",
        "ends",
        "filter",
        "from_newest",
        "invisible_ms",
        "is_notification",
        "is_stocked",
        "queue_id",
        "rest",
        "rotation",
        "sharing",
        "since_ms",
        "skipped_min",
        "withheld",
    )

    def __init__(
        self, connection: Connection, command: Command, group: str, topic: TopicConfig
    ) -> None:
        super().__init__(connection, command, group, topic)
        self.queue_id = ANY_QUEUE
        self.criteria = PopCriteria(group)
        self.filter = ("", "")  # the type and text of the filter expression
        self.count_max = 1
        self.invisible_ms = 0
        self.from_newest = False
        self.since_ms: int | None = None  # with `from_newest`: when the group subscribed
        # Once `since_ms` is looked up: where the queues ended, in case it is still unknown.
        self.ends: dict[int, int] | None = None
        self.rotation = 0  # determines the first queue to scan
        self.is_notification = False
        self.sharing = Sharing.NONE
        self.is_stocked = False  # its messages are for a stock, or from one
        self.rest = 0  # the number of messages behind its last scan
        self.skipped_min = SKIPPED_PER_ENTRY_MIN  # for `is_worth_proposing`
        self.withheld = ""  # why its last scan left a message for another consumer


class QueueScan:
    """The result of scanning a request's queues."""

    def __init__(self) -> None:
        self.found: list[tuple[int, Choice]] = []  # queue ID, and a choice that has a `part`
        # Physical offset and size of the expired messages to dead-letter before proposing.
        self.expired_letters: list[tuple[int, int]] = []
        self.count = 0
        self.size_bytes = 0
        self.rest = 0
        self.is_incomplete = False  # it has passed over a queue that will be free soon
        self.needs_subscription_time = False  # to find the first offset of a queue
        self.visible_ms: int | None = None
        self.is_unfinished = False  # the scan stopped early without finding a message
        # It has skipped filtered messages, which count toward a backlog limit until a pop has run.
        self.frees_backlog = False
        self._held: list[tuple[int, Choice]] = []  # skips that are not worth an entry of their own

    @property
    def finds_work(self) -> bool:
        """Whether a pop would get messages, or would make progress toward them."""
        return bool(self.count or self.is_unfinished or self.frees_backlog)

    def add(self, queue_id: int, choice: Choice, skipped_min: int, *, is_limited: bool) -> None:
        """Add the choice from one queue. `is_limited` is whether the topic has a backlog limit.

        If there is an entry, it includes all skips. Otherwise each later scan would spend its read
        budget on the same messages.
        """
        self.rest += choice.rest
        self.count += len(choice.messages)
        self.size_bytes += sum([message.size_bytes for message in choice.messages])
        if choice.visible_ms is not None:
            self.visible_ms = min(self.visible_ms or choice.visible_ms, choice.visible_ms)
        if choice.part is None:
            return
        self.frees_backlog |= is_limited and choice.skipped > 0
        self.is_unfinished |= choice.is_unfinished
        self._held.append((queue_id, choice))
        if (
            self.found
            or self.count
            or self.frees_backlog
            or is_worth_proposing(choice, skipped_min)
        ):
            self.found += self._held
            self._held.clear()

    def runs(self, accepted: Iterable[bool] | None = None) -> list[Run]:
        """Return the selected messages of the queues that the replicas have accepted, or of all."""
        return [
            Run(queue_id, choice.messages[0].offset, choice.messages)
            for queue_id, choice in compress(self.found, accepted or repeat(True))
            if choice.messages
        ]


def is_worth_proposing(choice: Choice, skipped_min: int) -> bool:
    """Return whether a scan that selected no messages should still be written to the log.

    The next scan starts at the consumer group's replicated position in the queue. If no log entry
    advanced that position, a scan that stops early would never make progress.
    """
    part = choice.part
    return part is not None and (
        part.seen_cursor < 0
        or bool(part.dropped)
        or choice.is_unfinished
        or choice.expired > 0
        or choice.skipped >= skipped_min
    )


def record_receiver(
    context: BrokerContext, request: PopRequest, runs: Iterable[Run], pop_ms: int
) -> None:
    """Record which consumer received the messages, for diagnostics."""
    group = request.group
    taker = worker_name(context.clients, group, request.connection)
    for run in runs:
        queue = GroupQueue(group, request.topic.name, run.queue_id)
        context.activity.popped(queue, RunKey(run.start, pop_ms), run.bits, taker)
