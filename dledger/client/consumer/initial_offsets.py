"""Where a group begins in queues of which it never committed an offset.

"Latest" means: with what is sent after `start` has returned. So a member that starts notes where
the queues end, for the whole group, before it reads any. Of queues that it cannot ask about then
(the topic does not exist yet, nobody leads their brokers) it finds the place later, by the time at
which it started. That is reckoned from what the leader's clock says when it is asked, so that the
clocks of clients do not matter.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterable
from functools import partial
from typing import Final, NamedTuple

from dledger.client.cluster.session import ClientSession
from dledger.client.consumer.offsets import Offsets
from dledger.client.tasks import side_by_side
from dledger.codes import ONLY_FIRST
from dledger.errors import DLedgerError, RequestTimeoutError
from dledger.model import ConsumeFrom, MessageQueue

logger = logging.getLogger(__name__)

_NOTE_S: Final = 3.0
# How far our clock may be ahead of a broker's that does not say what time it is.
_SKEW_MS: Final = 2000


class _Moment(NamedTuple):
    """A time on the loop's clock, and on our own wall clock."""

    loop_s: float
    wall_ms: int


class Beginnings:
    """The beginnings of one group, as one member sees them. One loop."""

    def __init__(
        self, session: ClientSession, group: str, consume_from: ConsumeFrom, timestamp_ms: int
    ) -> None:
        """Knows none yet.

        Args:
            session: For questions to brokers.
            group: The consumer group.
            consume_from: Where it begins.
            timestamp_ms: For `ConsumeFrom.TIMESTAMP`, in ms since the epoch.
        """
        self._session = session
        self._group = group
        self._consume_from = consume_from
        self._timestamp_ms = timestamp_ms
        self._started: _Moment | None = None
        self._subscribed: dict[str, _Moment] = {}  # by topic, if later than the start
        self._ends: dict[MessageQueue, int] = {}
        self._begun: set[MessageQueue] = set()  # where the group is known to have an offset

    def started(self) -> None:
        """Notes that the member starts now; only the first time counts."""
        self._started = self._started or self._now()

    async def subscribed(self, offsets: Offsets, topic: str) -> None:
        """Notes that the member wants one more topic from now on."""
        self._subscribed[topic] = self._now()
        await self.note(offsets, [topic])

    def _now(self) -> _Moment:
        return _Moment(asyncio.get_running_loop().time(), self._session.wall_ms())

    async def note(self, offsets: Offsets, topics: Iterable[str]) -> None:
        """Commits the present ends of queues without an offset, if that is where the group begins.

        Also of those that other members will read, who may start later. What cannot be asked now is
        left out.
        """
        self.started()
        if self._consume_from is not ConsumeFrom.LATEST:
            return
        routes = [self._session.routes.route(topic) for topic in topics]
        queues = [
            queue
            for route in routes
            if route is not None
            for queue in route.subscribe_queues
            if self._session.has_leader(queue.broker_name)
        ]
        try:
            async with asyncio.timeout(_NOTE_S):
                results = await side_by_side(
                    [partial(self._note, offsets, queue) for queue in queues]
                )
                await offsets.flush()
        except TimeoutError:
            logger.info("the ends of some queues are unknown group=%s", self._group)
            return
        for queue, error in zip(queues, results, strict=True):
            if error is not None:
                logger.info("end of a queue not noted queue=%s error=%s", queue, error)

    async def _note(self, offsets: Offsets, queue: MessageQueue) -> None:
        if await offsets.committed(self._group, queue) is None:
            end = self._ends[queue] = await offsets.maximum(queue)
            await offsets.commit(self._group, queue, end, only=ONLY_FIRST)

    async def begin(self, offsets: Offsets, queue: MessageQueue, *, is_whole: bool = False) -> int:
        """Returns where the group is in a queue; if it was never there, commits where it begins.

        Or a member that begins at the end, and dies before it has read anything, would begin at a
        later end next time and skip what came between.

        Args:
            offsets: Where the group's are kept.
            queue: The queue.
            is_whole: All of it is for the group, wherever that begins elsewhere.

        Raises:
            DLedgerError: It is not known, or not certainly committed.
        """
        known = await offsets.committed(self._group, queue)
        if known is not None:
            return known
        first = await (offsets.minimum(queue) if is_whole else self.first(offsets, queue))
        await offsets.commit(self._group, queue, first, only=ONLY_FIRST)
        await offsets.flush()
        known = await offsets.committed(self._group, queue)  # another member may have been first
        return first if known is None else known

    async def begin_all(
        self, offsets: Offsets, queues: Iterable[MessageQueue], timeout_s: float
    ) -> None:
        """Sees to it that the group has an offset in queues where it begins at the end.

        For who pops: there the broker decides for groups without one, and lets them have all of a
        queue that is young.

        Raises:
            DLedgerError: Somewhere it has not, or not certainly, or nobody answers in time.
        """
        if self._consume_from is not ConsumeFrom.LATEST:
            return
        fresh = [queue for queue in queues if queue not in self._begun]
        try:
            async with asyncio.timeout(timeout_s):
                results = await side_by_side(
                    [partial(self.begin, offsets, queue) for queue in fresh]
                )
        except TimeoutError as error:
            raise RequestTimeoutError(f"cannot find out where {self._group} begins") from error
        for queue, result in zip(fresh, results, strict=True):
            if isinstance(result, DLedgerError):
                raise result
            self._begun.add(queue)

    async def first(self, offsets: Offsets, queue: MessageQueue) -> int:
        """Returns where a group begins that never committed anything. Errors as `Offsets`."""
        if self._consume_from is not ConsumeFrom.LATEST:
            return await offsets.first(queue, self._consume_from, self._timestamp_ms)
        end = self._ends.get(queue)
        return await self._end_at_start(offsets, queue) if end is None else end

    async def _end_at_start(self, offsets: Offsets, queue: MessageQueue) -> int:
        """Returns where a queue ended when this member started; 0 if there was none."""
        end, leader_ms = await offsets.end(queue)
        start = self._subscribed.get(queue.topic, self._started)
        if start is None or not end:
            return end
        if leader_ms is None:
            return await offsets.at_time(queue, start.wall_ms - _SKEW_MS)
        since_s = asyncio.get_running_loop().time() - start.loop_s
        return await offsets.at_time(queue, max(0, math.floor(leader_ms - since_s * 1000)))
