"""The initial offset of a consumer group in a queue without a committed offset.

`ConsumeFrom.LATEST` covers every message sent after `start` has returned. A starting member
therefore commits the end offsets of all queues, for the whole group, before it pulls any. With
the other policies it does the same, so that the broker knows the group's lag from the start.

A queue may be unavailable at that point, because its topic does not exist yet or its broker group
has no leader. The member then looks the offset up later by its own start time. It derives that time
from the leader's clock, so that client clock skew has no effect. If the member stops first, the
next one uses the time of the group's first subscription, which the brokers record.

Without a policy, a group starts like `LATEST`. Only the first group of a topic that is kept until
consumed starts at the oldest message, because the topic has kept the messages for it.

In a dead-letter topic, a group that shares its offsets starts at the oldest message instead. Each
broker group creates its queue for its first dead letter, without asking the others for the topic's
consumer groups. A missing offset therefore does not show that the group is new.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterable
from functools import partial
from typing import Final, NamedTuple

from dledger.client.cluster.session import ClientSession
from dledger.client.consumer.offset_requests import CommittedOffset, Offsets
from dledger.client.ignored_options import IgnoredOptions
from dledger.client.tasks import run_concurrently
from dledger.codes import DEAD_LETTER_PREFIX, ONLY_FIRST, RETRY_PREFIX
from dledger.errors import DLedgerError, RequestTimeoutError
from dledger.model import ConsumeFrom, MessageQueue
from dledger.remoting.bodies.topic_groups import SubscriptionTime

logger = logging.getLogger(__name__)

_RECORD_TIMEOUT_S: Final = 3.0
# The assumed lead of our clock over that of a broker that does not report its time.
_SKEW_MS: Final = 2000
_ROUNDING_MS: Final = 3  # a broker reports a subscription up to this much too early
_NOT_FIRST: Final = (
    "only the first group of a kept topic starts at its oldest message; choose a start with "
    "consume_from, or run `dledger consumer reset --to earliest`"
)
_NEW_GROUP: Final = (
    "a new group starts at the end; pass consume_from='latest' to confirm that, or run `dledger "
    "consumer reset --to earliest`"
)
_NOT_COMMITTED: Final = (
    "an earlier pull consumer of the group has committed no position; call commit() to continue "
    "where it stopped"
)


class _Moment(NamedTuple):
    """A point in time on both the event loop's clock and the wall clock."""

    loop_s: float
    wall_ms: int


def _is_since(subscription: SubscriptionTime, moment: _Moment) -> bool:
    """Return whether a subscription that was just looked up is no older than a moment."""
    since_ms = (asyncio.get_running_loop().time() - moment.loop_s) * 1000
    return subscription.now_ms - subscription.subscribed_ms <= since_ms + _ROUNDING_MS


class InitialOffsets:
    """The initial offsets of a consumer group, as one member determines them. Not thread-safe.

    Args:
        consume_from: The policy, or None if the application has chosen none.
        timestamp_ms: The time for `ConsumeFrom.TIMESTAMP`, in milliseconds since the epoch.
        is_shared: Whether the members divide the messages, so that topics wait for the group.
        is_pulling: A pull consumer goes back to the first subscription only in a kept topic.
    """

    def __init__(
        self,
        session: ClientSession,
        group: str,
        consume_from: ConsumeFrom | None,
        timestamp_ms: int,
        *,
        is_shared: bool,
        is_pulling: bool = False,
    ) -> None:
        self._session = session
        self._group = group
        self._consume_from = consume_from or ConsumeFrom.LATEST
        self._is_default = consume_from is None
        self._timestamp_ms = timestamp_ms
        self._is_shared = is_shared
        self._is_pulling = is_pulling
        self._ignored = IgnoredOptions(group)
        self._started: _Moment | None = None
        self._subscribed: dict[str, _Moment] = {}  # topics subscribed after the start
        self._ends: dict[MessageQueue, int] = {}
        self._begun: set[MessageQueue] = set()  # queues known to have a committed offset
        self._warned: set[str] = set()  # topics

    def started(self) -> None:
        """Record when this consumer started. Only the first call has an effect."""
        self._started = self._started or self._now()

    async def subscribed(self, offsets: Offsets, topic: str) -> None:
        """Record the time at which this consumer subscribes to an additional topic."""
        self._subscribed[topic] = self._now()
        await self.record_all(offsets, [topic])

    def unsubscribed(self, topic: str) -> None:
        """Forget a topic. A later subscription starts like a first one."""
        self._subscribed.pop(topic, None)
        self._ends = {queue: end for queue, end in self._ends.items() if queue.topic != topic}
        self._begun = {queue for queue in self._begun if queue.topic != topic}

    def _now(self) -> _Moment:
        return _Moment(asyncio.get_running_loop().time(), self._session.wall_ms())

    async def record_all(self, offsets: Offsets, topics: Iterable[str]) -> None:
        """Commit the initial offset of each queue that has no committed offset.

        This includes the queues of other members, which may start later. Unreachable queues are
        skipped.
        """
        self.started()
        routes = [self._session.routes.route(topic) for topic in topics]
        queues = [
            queue
            for route in routes
            if route is not None
            for queue in route.subscribe_queues
            if self._session.has_leader(queue.broker_name)
        ]
        try:
            async with asyncio.timeout(_RECORD_TIMEOUT_S):
                results = await run_concurrently(
                    [partial(self._record, offsets, queue) for queue in queues]
                )
                await offsets.flush()
        except TimeoutError:
            logger.info(
                (
                    "timed out committing the initial offsets of some queues; they are "
                    "looked up later: group=%s"
                ),
                self._group,
            )
            return
        for queue, error in zip(queues, results, strict=True):
            if error is not None:
                logger.info(
                    (
                        "cannot commit the initial offset of a queue; it is looked up "
                        "later: queue=%s error=%s"
                    ),
                    queue,
                    error,
                )

    async def _record(self, offsets: Offsets, queue: MessageQueue) -> None:
        if await offsets.committed(self._group, queue) is None:
            policy = self._policy(queue.topic)
            first = await offsets.first(queue, policy, self._timestamp_ms)
            if policy is ConsumeFrom.LATEST:
                self._ends[queue] = first
                first = await self._end_at_first_subscription(offsets, queue, first)
            await offsets.commit(self._group, queue, first, only=ONLY_FIRST)
            if self._is_default and first and first > await offsets.minimum(queue):
                self._warn_of_skip(queue.topic, _NEW_GROUP)

    async def begin(
        self, offsets: Offsets, queue: MessageQueue, *, claims: bool = False
    ) -> CommittedOffset:
        """Return the group's offset in a queue, first committing the initial offset if it has none.

        Without that commit, a member that starts at the end and crashes before consuming anything
        would restart at a later end and skip the messages in between. For `claims`, see
        `Offsets.lookup`.

        Raises:
            DLedgerError: The offset could not be read, or the commit failed or has an unknown
                outcome.
        """
        known = await offsets.lookup(self._group, queue, claims=claims)
        if known is not None:
            return known
        first = await self.first(offsets, queue)
        await offsets.commit(self._group, queue, first, only=ONLY_FIRST)
        await offsets.flush()
        known = await offsets.lookup(self._group, queue, claims=claims)  # another may have won
        return CommittedOffset(first) if known is None else known

    async def ensure_committed(
        self, offsets: Offsets, queues: Iterable[MessageQueue], timeout_s: float
    ) -> None:
        """For `LATEST`, ensure that the group has a committed offset in each of `queues`.

        Call this before a pop. Otherwise the broker chooses the initial offset, and it starts at
        the first message of a queue that was created recently.

        Raises:
            DLedgerError: A commit failed, has an unknown outcome or timed out.
        """
        if self._consume_from is not ConsumeFrom.LATEST:
            return
        fresh = [queue for queue in queues if queue not in self._begun]
        try:
            async with asyncio.timeout(timeout_s):
                results = await run_concurrently(
                    [partial(self.begin, offsets, queue) for queue in fresh]
                )
        except TimeoutError as error:
            raise RequestTimeoutError(
                f"timed out determining the initial offsets of group {self._group}"
            ) from error
        for queue, result in zip(fresh, results, strict=True):
            if isinstance(result, DLedgerError):
                raise result
            self._begun.add(queue)

    async def first(self, offsets: Offsets, queue: MessageQueue) -> int:
        """Return the initial offset of a queue. See `Offsets` for the errors."""
        if (policy := self._policy(queue.topic)) is not ConsumeFrom.LATEST:
            return await offsets.first(queue, policy, self._timestamp_ms)
        end = self._ends.get(queue)
        if end is None:
            end = await self._end_at_start(offsets, queue)
        return await self._end_at_first_subscription(offsets, queue, end)

    async def _end_at_first_subscription(
        self, offsets: Offsets, queue: MessageQueue, end: int
    ) -> int:
        """Lower `end` to the oldest message that the group is owed.

        An earlier member may have subscribed, but committed no offset in the queue.
        """
        start = self._subscribed.get(queue.topic, self._started)
        if not ((self._is_shared or self._is_pulling) and start and end):
            return end
        first = await offsets.subscription_time(self._group, queue)
        if first is None:
            return end
        if self._is_default and first.is_kept and first.has_earlier_group is not None:
            oldest = await offsets.minimum(queue)
            if not first.has_earlier_group:
                return oldest
            if oldest < end:
                self._warn_of_skip(queue.topic, _NOT_FIRST)
        end = end if first.kept_end is None else min(end, first.kept_end)
        owed = end if first.end_offset is None else min(end, first.end_offset)
        if not _is_since(first, start):
            owed = min(owed, await offsets.at_time(queue, first.subscribed_ms))
        if self._is_pulling and not first.is_kept:
            if owed < end:
                self._warn_of_skip(queue.topic, _NOT_COMMITTED)
            return end
        return owed

    def _warn_of_skip(self, topic: str, reason: str) -> None:
        if topic not in self._warned:
            self._warned.add(topic)
            logger.warning(
                "consumer group skips the stored messages: group=%s topic=%s reason=%s",
                *(self._group, topic, reason),
            )

    def _policy(self, topic: str) -> ConsumeFrom:
        if self._is_shared and topic == RETRY_PREFIX + self._group:
            return ConsumeFrom.EARLIEST  # every message in it is meant for the group
        is_latest = self._consume_from is ConsumeFrom.LATEST
        if not (is_latest and self._is_shared and topic.startswith(DEAD_LETTER_PREFIX)):
            return self._consume_from
        reason = "a dead-letter topic starts at its oldest message; see `dledger consumer reset`"
        if not self._is_default:
            self._ignored.warn("consume_from", reason, topic)
        return ConsumeFrom.EARLIEST

    async def _end_at_start(self, offsets: Offsets, queue: MessageQueue) -> int:
        """Return the end offset of a queue at the time this member started or subscribed."""
        end, leader_ms = await offsets.end(queue)
        start = self._subscribed.get(queue.topic, self._started)
        if start is None or not end:
            return end
        if leader_ms is None:
            return await offsets.at_time(queue, start.wall_ms - _SKEW_MS)
        since_s = asyncio.get_running_loop().time() - start.loop_s
        return await offsets.at_time(queue, max(0, math.floor(leader_ms - since_s * 1000)))
