"""The queues that one member of a group holds: taken over, read, committed, given up."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from dledger.client.cluster.session import ClientSession
from dledger.client.config import PushConsumerConfig
from dledger.client.consumer.delivery_queue import Deliveries
from dledger.client.consumer.filters import Subscription
from dledger.client.consumer.initial_offsets import Beginnings
from dledger.client.consumer.offsets import Offsets
from dledger.client.consumer.ordering import OrderedLine, QueueLocks
from dledger.client.consumer.process_queue import UNKNOWN, ProcessQueue
from dledger.client.consumer.pull_requests import Puller
from dledger.client.retry import backoff_s
from dledger.client.tasks import log_failure, side_by_side
from dledger.codes import ONLY_HIGHER
from dledger.errors import DLedgerError
from dledger.message import Property, ReceivedMessage
from dledger.model import MessageQueue, PullStatus
from dledger.runtime.lifecycle import start_task

logger = logging.getLogger(__name__)

_FLOW_PAUSE_S = 0.02
_PULL_FAILURE_MIN_S = 0.05
_PULL_FAILURE_MAX_S = 3.0
_CLOSE_COMMIT_S = 5.0
_HAND_PAUSE_S = 0.01
_RESET_CHECK_INTERVAL_S = 1.0  # while a window is full
_RESET_CHECK_TIMEOUT_S = 2.0
_UNUSED_TAG = "dledger-reset-check"


class HeldQueues:
    """Reads the queues a member holds into their windows. One loop."""

    def __init__(
        self,
        session: ClientSession,
        group: str,
        subscriptions: Mapping[str, Subscription],
        beginnings: Beginnings,
        config: PushConsumerConfig,
        deliveries: Deliveries,
        *,
        retry_topic: str,
        locks: QueueLocks | None,
        line: OrderedLine[Any] | None,
        changed: Callable[[], None],
    ) -> None:
        """Holds nothing yet.

        Args:
            session: Speaks with the brokers.
            group: The consumer group.
            subscriptions: By topic.
            beginnings: Knows where to begin in a queue without a committed offset.
            config: Intervals and limits.
            deliveries: Hands out what is read.
            retry_topic: The group's; empty if it reads none.
            locks: If ordered: without its lock a queue is neither read nor committed.
            line: If ordered: what is in hand of each queue.
            changed: Called when a queue was lost that should be taken anew.
        """
        self._session = session
        self._group = group
        self._subscriptions = subscriptions
        self._beginnings = beginnings
        self._config = config
        self._deliveries = deliveries
        self._retry_topic = retry_topic
        self._locks = locks
        self._line = line
        self._changed = changed
        self._messages_max = config.queue_messages_max
        self._puller = Puller(session, group)
        self._readers: dict[MessageQueue, asyncio.Task[None]] = {}
        # One commit of a queue at a time: an older value must never follow a newer one.
        self._committing: WeakKeyDictionary[ProcessQueue, asyncio.Lock] = WeakKeyDictionary()
        self.windows: dict[MessageQueue, ProcessQueue] = {}
        self.offsets = Offsets(session)

    def allow(self, messages_max: int) -> None:
        """Lets more messages of each queue be read before any is finished. Any thread."""
        self._messages_max = max(self._messages_max, messages_max)
        for window in list(self.windows.values()):
            window.allow(messages_max)

    async def stop_reading(self) -> None:
        """Ends the readers; the windows stay."""
        tasks = list(self._readers.values())
        self._readers.clear()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def close(self, *, is_idle: bool) -> None:
        """Commits what is finished and lets go of everything. Nothing is read any more.

        Args:
            is_idle: No handler runs any more: locks on queues with a message in hand can be given
                back too.
        """
        try:
            await self.commit(timeout_s=_CLOSE_COMMIT_S)
        except DLedgerError as error:
            logger.warning("last commit failed group=%s error=%s", self._group, error)
        for window in self.windows.values():
            window.dropped = True
        if self._locks is not None:  # also on queues that were lost with a message in hand
            await self._unlock(self._locks.queues, in_hand_too=is_idle)
        self.windows.clear()
        self.offsets.close()

    async def commit(self, *, timeout_s: float | None = None) -> None:
        """Commits what is finished in all queues held; errors as `GroupReader.commit`."""
        await self._commit(list(self.windows.values()), timeout_s)

    async def commit_forever(self) -> None:
        """Commits at its interval until cancelled; a silent broker group holds up only itself."""
        commits: dict[str, asyncio.Task[None]] = {}
        try:
            while True:
                await asyncio.sleep(self._config.commit_interval_s)
                for name in {queue.broker_name for queue in self.windows}:
                    if name not in commits or commits[name].done():
                        commits[name] = start_task(self._commit_group(name))
        finally:
            for commit in commits.values():
                commit.cancel()

    async def _commit_group(self, broker_name: str) -> None:
        windows = [w for w in self.windows.values() if w.queue.broker_name == broker_name]
        try:
            await self._commit(windows)
        except DLedgerError as error:
            logger.warning("commit failed group=%s error=%s", self._group, error)

    async def _commit(self, windows: list[ProcessQueue], timeout_s: float | None = None) -> None:
        self._deliveries.apply_finished()
        due = [window for window in windows if window.commit_offset != window.committed_offset]
        results = await asyncio.gather(
            *(start_task(self._commit_window(window, timeout_s)) for window in due),
            return_exceptions=True,
        )
        await self.offsets.flush()
        for result in results:
            if result is not None:
                raise result

    async def _commit_window(self, window: ProcessQueue, timeout_s: float | None) -> None:
        async with self._turn(window):
            offset = window.commit_offset
            if window.moved or offset == window.committed_offset:
                return
            # Without its lock, another member may have come further already.
            if self._locks is None or self._locks.is_held(window.queue):
                # Until it is answered, and after an error, the broker may hold either: no pull may
                # say the old one then, for that would undo this commit.
                window.committed_offset = UNKNOWN
                await self.offsets.commit(
                    self._group, window.queue, offset, timeout_s=timeout_s, only=ONLY_HIGHER
                )
                window.committed_offset = offset

    def _known_commit(self, window: ProcessQueue) -> int | None:
        """Returns what the broker was told last, if that is certain and the queue is ours."""
        is_ours = self._locks is None or self._locks.is_held(window.queue)
        is_certain = window.committed_offset != UNKNOWN and not window.moved
        return (
            window.committed_offset if self.offsets.are_shared and is_ours and is_certain else None
        )

    def _turn(self, window: ProcessQueue) -> asyncio.Lock:
        return self._committing.setdefault(window, asyncio.Lock())

    async def lockable(self, queues: list[MessageQueue]) -> list[MessageQueue]:
        """Returns those of some queues that may be read: all, or if ordered the locked ones."""
        if self._locks is None or self._line is None:
            return queues
        # What is in hand from an earlier time with a queue must be finished first.
        line = self._line
        free = [queue for queue in queues if not line.is_in_hand(queue)]
        granted = await self._locks.lock(free) if free else set()
        return [queue for queue in free if queue in granted]

    async def give_up(self, queues: list[MessageQueue]) -> None:
        """Stops reading some queues and commits what is finished in them."""
        windows: list[ProcessQueue] = []
        tasks: list[asyncio.Task[None]] = []
        self._deliveries.apply_finished()
        for queue in queues:
            window = self.windows.pop(queue)
            window.dropped = True
            windows.append(window)
            task = self._readers.pop(queue, None)
            if task is not None:
                task.cancel()
                tasks.append(task)
        if not windows:
            return
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._wait_hands(windows)
        await asyncio.gather(*(start_task(self._commit_last(window)) for window in windows))
        await self.offsets.flush()
        await self._unlock(window.queue for window in windows)

    async def _commit_last(self, window: ProcessQueue) -> None:
        """Commits a window that was given up, unless its new owner has come further already."""
        try:
            known = await self.offsets.committed(self._group, window.queue)
            if known is None or known < window.commit_offset:
                window.committed_offset = UNKNOWN if known is None else known
                await self._commit_window(window, _CLOSE_COMMIT_S)
        except DLedgerError as error:
            logger.warning(
                "commit of a given up queue failed queue=%s error=%s", window.queue, error
            )

    async def _wait_hands(self, windows: list[ProcessQueue]) -> None:
        """If ordered, waits for the messages in hand: a new owner may begin only behind them."""
        line = self._line
        if line is None:
            return
        for window in windows:
            line.forget(window)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._config.drain_timeout_s
        while any(line.is_in_hand(window.queue) for window in windows):
            if loop.time() > deadline:
                logger.warning(
                    "queues given up while a message is being processed group=%s", self._group
                )
                break
            await asyncio.sleep(_HAND_PAUSE_S)
        self._deliveries.apply_finished()

    async def _unlock(self, queues: Iterable[MessageQueue], *, in_hand_too: bool = False) -> None:
        """If ordered, gives back the locks of queues with no message in hand, or of all."""
        if self._locks is not None and self._line is not None:
            line = self._line
            await self._locks.unlock(
                [queue for queue in queues if in_hand_too or not line.is_in_hand(queue)]
            )

    async def take_over(self, queue: MessageQueue) -> None:
        """Begins to read a queue where the group has come to.

        Raises:
            DLedgerError: It is not known where to begin.
        """
        # A retry topic holds what the group has begun already.
        start = await self._beginnings.begin(
            self.offsets, queue, is_whole=queue.topic == self._retry_topic
        )
        window = ProcessQueue(
            queue,
            start,
            messages_max=self._messages_max,
            bytes_max=self._config.queue_bytes_max,
        )
        window.committed_offset = start
        self.windows[queue] = window
        task = start_task(self._read(window), f"pull {queue}")
        task.add_done_callback(lambda done: self._reader_ended(window, done))
        self._readers[queue] = task

    async def _read(self, window: ProcessQueue) -> None:
        config = self._config
        subscription = self._subscriptions[window.queue.topic]
        failures = 0
        while not window.dropped:
            self._deliveries.apply_finished()
            if window.is_full:
                await self._wait_for_capacity(window)
                continue
            try:
                result = await self._puller.pull(
                    window.queue,
                    window.next_offset,
                    subscription,
                    count_max=config.pull_count_max,
                    bytes_max=config.pull_bytes_max,
                    suspend_s=config.suspend_s,
                    has_unfinished=window.unfinished_count > 0,
                    committed=partial(self._known_commit, window),
                )
            except DLedgerError as error:
                self._session.refusals.note(error)
                failures += 1
                level = logging.WARNING if failures % 20 == 5 else logging.DEBUG
                logger.log(level, "pull failed queue=%s error=%s", window.queue, error)
                await asyncio.sleep(backoff_s(failures, _PULL_FAILURE_MIN_S, _PULL_FAILURE_MAX_S))
                continue
            failures = 0
            self._session.refusals.last = None
            if result.status is PullStatus.OFFSET_ILLEGAL:
                await self.restart_at(window, result.next_offset)
                return
            before = window.next_offset
            fresh = window.add(result.messages, result.next_offset)
            if window.queue.topic == self._retry_topic:
                fresh = self._retried(window, fresh)
            if fresh:
                self._deliveries.offer(window, fresh)
            elif window.next_offset == before and result.status is not PullStatus.NO_NEW_MESSAGE:
                await asyncio.sleep(_FLOW_PAUSE_S)  # told to ask again at once, to no avail

    async def _wait_for_capacity(self, window: ProcessQueue) -> None:
        """Waits while a window is full, and checks for an offset reset at intervals."""
        loop = asyncio.get_running_loop()
        check_at = loop.time() + _RESET_CHECK_INTERVAL_S
        while window.is_full and not window.dropped:
            if loop.time() >= check_at:
                await self._follow_reset(window)
                check_at = loop.time() + _RESET_CHECK_INTERVAL_S
            await asyncio.sleep(_FLOW_PAUSE_S)
            self._deliveries.apply_finished()

    async def follow_resets(self) -> None:
        """Drops the prefetched messages of all queues whose offset was reset.

        The messages of a broker that does not respond in time are kept.
        """
        self._deliveries.apply_finished()
        windows = [window for window in self.windows.values() if window.unfinished_count]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_RESET_CHECK_TIMEOUT_S):
                await side_by_side([partial(self._follow_reset, window) for window in windows])

    async def _follow_reset(self, window: ProcessQueue) -> None:
        """Restarts a queue at its new offset if the group's offset was reset.

        Brokers report a reset in the response to a pull. This pull filters by an unused tag, so
        that it transfers no messages, and does not advance the window.
        """
        if not self.offsets.are_shared:
            return
        queue = window.queue
        version = self._subscriptions[queue.topic].version
        try:
            result = await self._puller.pull(
                queue,
                window.next_offset,
                Subscription(queue.topic, _UNUSED_TAG, (_UNUSED_TAG,), version),
                count_max=1,
                bytes_max=1,
                suspend_s=0,
                has_unfinished=True,
            )
        except DLedgerError as error:
            logger.debug("reset check failed queue=%s error=%s", queue, error)
            return
        if result.status is PullStatus.OFFSET_ILLEGAL and not window.dropped:
            await self.restart_at(window, result.next_offset)

    def _retried(
        self, window: ProcessQueue, messages: list[ReceivedMessage]
    ) -> list[ReceivedMessage]:
        """Gives messages of the retry topic their own again; returns those that we subscribe to."""
        ours: list[ReceivedMessage] = []
        for message in messages:
            message.topic = message.properties.get(Property.RETRY_TOPIC, message.topic)
            if message.topic in self._subscriptions:
                ours.append(message)
            else:
                self._deliveries.refuse(window, message, f"a member does not read {message.topic}")
        return ours

    async def restart_at(self, window: ProcessQueue, offset: int) -> None:
        """The broker does not have our offset (any more): go on where it says."""
        logger.warning(
            "offset out of range queue=%s offset=%s continued_at=%s",
            window.queue,
            window.next_offset,
            offset,
        )
        window.dropped = True
        try:
            async with self._turn(window):
                window.moved = True
                # Deleted messages are passed over, never gone back to. The queue may be a new one.
                only = ONLY_HIGHER if offset > window.next_offset else ""
                await self.offsets.commit(self._group, window.queue, offset, only=only)
        except DLedgerError as error:
            # Whoever reads the queue next begins at the old offset and comes here again.
            logger.warning("commit of the new offset failed error=%s", error)
        self.forget(window)

    def _reader_ended(self, window: ProcessQueue, task: asyncio.Task[None]) -> None:
        log_failure(task)
        if not task.cancelled() and not self._deliveries.is_stopping:
            self.forget(window)

    def forget(self, window: ProcessQueue) -> None:
        """Gives a queue up so that the next share-out takes it anew."""
        window.dropped = True
        if self._line is not None:
            self._line.forget(window)
        if self.windows.get(window.queue) is window:
            del self.windows[window.queue]
            reader = self._readers.pop(window.queue, None)
            if reader is not None and reader is not asyncio.current_task():
                reader.cancel()
            self._changed()
