"""The queues assigned to a push consumer: pull loops, offset commits and revocation."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from random import Random
from typing import Any
from weakref import WeakKeyDictionary

from dledger.client.cluster.session import ClientSession
from dledger.client.config import PushConsumerConfig
from dledger.client.consumer.delivery_queue import DeliveryQueue
from dledger.client.consumer.filters import Subscription
from dledger.client.consumer.initial_offsets import InitialOffsets
from dledger.client.consumer.isolation import Isolation
from dledger.client.consumer.offset_requests import Offsets
from dledger.client.consumer.ordering import OrderedBuffer, QueueLocks
from dledger.client.consumer.process_queue import UNKNOWN, ProcessQueue
from dledger.client.consumer.pull_requests import Puller, ResetResult, SkipResult
from dledger.client.results import PullResult
from dledger.client.retry import backoff_s
from dledger.client.tasks import log_failure, run_concurrently
from dledger.codes import ONLY_HIGHER, ResponseCode
from dledger.errors import BrokerResponseError, DLedgerError, InvalidParameterError
from dledger.message import Property, ReceivedMessage
from dledger.message.dead_letter_ids import restore_dead_letter_topic
from dledger.model import MessageQueue, PullStatus
from dledger.runtime.lifecycle import start_task

logger = logging.getLogger(__name__)

_FLOW_PAUSE_S = 0.02
_MESSAGE_MIN_S = 4e-6  # the first pause ends before a fast handler has run out of messages
_PULL_FAILURE_MIN_S = 0.05
_PULL_FAILURE_MAX_S = 3.0
_QUOTA_PAUSE_S = 0.3  # at most, for each refused queue of a broker group
_QUOTA_BUCKET_S = 1.0  # a broker saves up unused quota for this long
_QUOTA_SHORT_PAUSES = 2
_CLOSE_COMMIT_S = 5.0
_UNACKED_POLL_S = 0.01
_RESET_CHECK_INTERVAL_S = 1.0  # while a window is full
_RESET_CHECK_TIMEOUT_S = 2.0
_UNUSED_TAG = "dledger-reset-check"


class AssignedQueues:
    """The queues assigned to a push consumer. Not thread-safe.

    Each queue has a pull task and a `ProcessQueue` ("window"), which tracks the messages that are
    pulled but not yet committed.

    Args:
        subscriptions: The subscriptions by topic.
        deliveries: Receives the pulled messages.
        retry_topic: The group's retry topic, or an empty string if it is not consumed.
        locks: The queue locks of an ordered consumer. A queue is pulled and committed only while
            it is locked.
        ordered_buffer: The buffer of an ordered consumer.
        isolation: Takes over delivery after repeated crashes, unless this consumer does without.
        changed: Called when a queue was dropped and a rebalance should assign it again.
    """

    def __init__(
        self,
        session: ClientSession,
        group: str,
        subscriptions: Mapping[str, Subscription],
        initial_offsets: InitialOffsets,
        config: PushConsumerConfig,
        deliveries: DeliveryQueue,
        *,
        retry_topic: str,
        locks: QueueLocks | None,
        ordered_buffer: OrderedBuffer[Any] | None,
        isolation: Isolation | None,
        changed: Callable[[], None],
    ) -> None:
        self._session = session
        self._group = group
        self._subscriptions = subscriptions
        self._initial_offsets = initial_offsets
        self._config = config
        self._deliveries = deliveries
        self._retry_topic = retry_topic
        self._locks = locks
        self._ordered_buffer = ordered_buffer
        self._isolation = isolation
        self._changed = changed
        self._messages_max = config.queue_messages_max
        self._puller = Puller(session, group)
        self._readers: dict[MessageQueue, asyncio.Task[None]] = {}
        self._is_reading = True
        self._throttled = Counter[str]()  # the queues that wait for a quota, by broker group
        self._random = Random(f"{session.client_id}/{group}")
        # Commits of a queue are serialized, so that an older offset never follows a newer one.
        self._committing: WeakKeyDictionary[ProcessQueue, asyncio.Lock] = WeakKeyDictionary()
        self.windows: dict[MessageQueue, ProcessQueue] = {}
        self.offsets = Offsets(session)

    def raise_prefetch_limit(self, messages_max: int) -> None:
        """Raise the prefetch limit of each queue to at least `messages_max`. Thread-safe."""
        self._messages_max = max(self._messages_max, messages_max)
        for window in list(self.windows.values()):
            window.raise_prefetch_limit(messages_max)

    async def stop_reading(self) -> None:
        """Cancel the pull tasks, but keep tracking the messages that were already pulled."""
        self._is_reading = False
        tasks = list(self._readers.values())
        self._readers.clear()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def close(self, *, is_idle: bool) -> None:
        """Commit the processed messages and release all queues. Call `stop_reading` first.

        Args:
            is_idle: Whether all handlers have returned. If so, queues with an unacknowledged
                message are unlocked too.
        """
        for window in self.windows.values():
            window.released = True
        try:
            await self.commit(timeout_s=_CLOSE_COMMIT_S)
        except DLedgerError as error:
            logger.warning("final offset commit failed: group=%s error=%s", self._group, error)
        for window in self.windows.values():
            window.dropped = True
        if self._locks is not None:  # includes queues dropped with an unacked message
            await self._unlock(self._locks.queues, include_unacked=is_idle)
        self.windows.clear()
        self.offsets.close()

    async def commit(self, *, timeout_s: float | None = None) -> None:
        """Commit the offsets of all assigned queues. See `ConsumerCoordinator.commit`."""
        await self._commit(list(self.windows.values()), timeout_s)

    async def commit_forever(self) -> None:
        """Commit periodically until cancelled, independently for each broker group."""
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
            logger.warning("periodic offset commit failed: group=%s error=%s", self._group, error)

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
        async with self._commit_lock(window):
            offset = window.commit_offset
            if window.moved or offset == window.committed_offset:
                return
            if self._deliveries.settlements.has_late_block:
                return
            # Without the lock, another member may already be further ahead.
            if self._locks is None or self._locks.is_held(window.queue):
                # While the commit is in flight, and after an error, the broker may have either
                # offset. A pull must not carry the old one then, since that would undo this commit.
                window.committed_offset = UNKNOWN
                await self._send_commit(window, offset, timeout_s=timeout_s)
                window.committed_offset = offset

    async def _send_commit(
        self,
        window: ProcessQueue,
        offset: int,
        *,
        timeout_s: float | None = None,
        only: str = ONLY_HIGHER,
    ) -> None:
        """Commit an offset, unless the group's offset was reset after the window started."""
        await self.offsets.commit(
            self._group,
            window.queue,
            offset,
            timeout_s=timeout_s,
            only=only,
            epoch=window.offset_epoch,
        )

    def source_of(self, message: ReceivedMessage) -> tuple[MessageQueue, ProcessQueue | None]:
        """Return the queue of a delivered message, and its window unless the queue is lost.

        Raises:
            InvalidParameterError: The message names no source, and no window has it.
        """
        self._deliveries.apply_finished()
        topic = message.source_topic or self._topic_holding(message)
        queue = MessageQueue(topic, message.broker_name, message.queue_id)
        window = self.windows.get(queue)
        return queue, window if window is not None and self.owns(window) else None

    def _topic_holding(self, message: ReceivedMessage) -> str:
        """Return the source topic of a message that the application has rebuilt from its fields."""
        for queue, window in self.windows.items():
            if queue.broker_name == message.broker_name and window.is_unfinished(message):
                return queue.topic
        raise InvalidParameterError(
            f"message {message.message_id} is not an unacknowledged message of this consumer: pass "
            "the object that the consumer delivered"
        )

    def ordered_window(self, queue: MessageQueue) -> ProcessQueue | None:
        """Return an ordered consumer's window of a queue, even while the queue is handed over."""
        if self._ordered_buffer is None:
            return None
        return self._ordered_buffer.unacked_window(queue) or self.windows.get(queue)

    def owns(self, window: ProcessQueue) -> bool:
        """Return whether a window's queue is still assigned and, if necessary, locked."""
        return not window.dropped and (self._locks is None or self._locks.is_held(window.queue))

    def owner_name(self, queue: MessageQueue) -> str:
        """Return the name under which the broker knows this consumer as a queue's owner."""
        return self._session.client_id if self._locks is None else self._locks.owner(queue)

    @asynccontextmanager
    async def acknowledging(
        self, window: ProcessQueue | None, message: ReceivedMessage
    ) -> AsyncIterator[int]:
        """Finish a message if the block succeeds.

        Yields:
            The offset that the block may commit, or 0 if earlier messages are unfinished or the
            queue is lost.
        """
        if window is None:
            yield 0
            return
        offset = message.queue_offset
        is_first = window.commit_offset == offset and window.is_unfinished(message)
        async with self._commit_lock(window) if is_first else nullcontext():
            yield window.commit_offset_after(offset) if is_first and not window.moved else 0
            if window.is_unfinished(message):
                window.finish(offset)

    async def commit_at(self, window: ProcessQueue | None, offset: int) -> None:
        """Commit the offset that `acknowledging` has yielded, unless it is 0."""
        if offset and window is not None and not window.moved:
            await self._send_commit(window, offset)

    def _known_commit(self, window: ProcessQueue) -> int | None:
        """Return a queue's last committed offset, or `None` if it may be out of date.

        The result is also `None` if the queue's lock has expired or the offsets are stored locally.
        """
        is_ours = self._locks is None or self._locks.is_held(window.queue)
        is_certain = window.committed_offset != UNKNOWN and not window.moved
        return (
            window.committed_offset if self.offsets.are_shared and is_ours and is_certain else None
        )

    def _commit_lock(self, window: ProcessQueue) -> asyncio.Lock:
        return self._committing.setdefault(window, asyncio.Lock())

    async def lockable(self, queues: list[MessageQueue]) -> list[MessageQueue]:
        """Return the queues that may be pulled; an ordered consumer locks them first."""
        if self._locks is None or self._ordered_buffer is None:
            return queues
        # An unacked message from an earlier assignment of a queue must finish first.
        ordered_buffer = self._ordered_buffer
        free = [queue for queue in queues if not ordered_buffer.has_unacked(queue)]
        granted = await self._locks.lock(free) if free else set()
        return [queue for queue in free if queue in granted]

    async def revoke(self, queues: list[MessageQueue]) -> None:
        """Stop pulling `queues`, commit their offsets and unlock them."""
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
        try:
            await self._wait_unacked(windows)
        finally:
            for window in windows:
                window.released = True
        self._deliveries.apply_finished()
        await asyncio.gather(*(start_task(self._commit_last(window)) for window in windows))
        await self.offsets.flush()
        await self._unlock(window.queue for window in windows)

    async def unlock_unwanted(self, topic: str, wanted: Iterable[MessageQueue]) -> bool:
        """Unlock a topic's other queues, which a reset or a slow handler has left locked.

        Returns:
            Whether none is locked any more. One with an unacknowledged message stays locked.
        """
        if (locks := self._locks) is None:
            return True
        kept = {*wanted, *self.windows}
        unwanted = [queue for queue in locks.queues if queue.topic == topic and queue not in kept]
        await self._unlock(filter(locks.is_held, unwanted))
        return not any(map(locks.is_held, unwanted))

    async def _commit_last(self, window: ProcessQueue) -> None:
        """Commit the offset of a revoked queue, unless its new owner has committed a higher one."""
        try:
            known = await self.offsets.committed(self._group, window.queue)
            if known is None or known < window.commit_offset:
                window.committed_offset = UNKNOWN if known is None else known
                await self._commit_window(window, _CLOSE_COMMIT_S)
        except DLedgerError as error:
            logger.warning(
                "cannot commit the offset of a queue that is no longer assigned to this "
                "consumer: queue=%s error=%s",
                window.queue,
                error,
            )

    async def _wait_unacked(self, windows: list[ProcessQueue]) -> None:
        """In an ordered consumer, wait for the messages being processed in revoked queues.

        The new owner of each queue then starts after these messages.
        """
        ordered_buffer = self._ordered_buffer
        if ordered_buffer is None:
            return
        for window in windows:
            ordered_buffer.forget(window)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._config.drain_timeout_s
        while any(ordered_buffer.has_unacked(window.queue) for window in windows):
            if loop.time() > deadline:
                logger.warning(
                    "drain_timeout_s expired, releasing queues while a message is still "
                    "being processed: group=%s",
                    self._group,
                )
                break
            await asyncio.sleep(_UNACKED_POLL_S)

    async def _unlock(
        self, queues: Iterable[MessageQueue], *, include_unacked: bool = False
    ) -> None:
        """Unlock an ordered consumer's queues; by default only those without an unacked message."""
        if self._locks is not None and self._ordered_buffer is not None:
            ordered_buffer = self._ordered_buffer
            await self._locks.unlock(
                [
                    queue
                    for queue in queues
                    if include_unacked or not ordered_buffer.has_unacked(queue)
                ]
            )

    async def assign(self, queue: MessageQueue) -> None:
        """Start pulling a queue at the group's committed or initial offset.

        Raises:
            DLedgerError: The start offset could not be determined.
        """
        start, epoch, crashes = await self._initial_offsets.begin(
            self.offsets, queue, claims=self._isolation is not None
        )
        if not self._is_reading:  # the consumer was closed meanwhile
            return
        window = ProcessQueue(
            queue, start, messages_max=self._messages_max, bytes_max=self._config.queue_bytes_max
        )
        window.committed_offset, window.offset_epoch = start, epoch
        self.windows[queue] = window
        if crashes is not None and self._isolation is not None:
            self._isolation.begin(window, crashes)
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
                    epoch=window.offset_epoch,
                    committed=partial(self._known_commit, window),
                )
            except DLedgerError as error:
                self._session.denials.record(error)
                window.pull_error = getattr(error, "remark", "") or str(error)
                failures += 1
                level = logging.WARNING if failures % 20 == 5 else logging.DEBUG
                text = "cannot pull messages from a queue: queue=%s error=%s"
                logger.log(level, text, window.queue, error)
                await self._pause_after(error, window.queue.broker_name, failures)
                continue
            failures = 0
            self._session.denials.last = None
            window.pull_error = ""
            if result.status is PullStatus.OFFSET_ILLEGAL:
                if await self._follow_skip(window, result):
                    continue
                await self.restart_at(window, result.next_offset)
                return
            before = window.next_offset
            fresh = window.add(result.messages, result.next_offset)
            if window.queue.topic == self._retry_topic:
                fresh = self._retried(window, fresh)
            if fresh:
                self._deliveries.offer(window, fresh)
            elif window.next_offset == before and result.status is not PullStatus.NO_NEW_MESSAGE:
                await asyncio.sleep(_FLOW_PAUSE_S)  # no progress: avoid a busy loop

    async def _pause_after(self, error: DLedgerError, broker_name: str, failures: int) -> None:
        """Wait before a failed pull is repeated.

        Queues that share a quota pause alike, and for random times. With a backoff, the queue that
        was served last would always retry first, and take the whole quota.
        """
        if not (isinstance(error, BrokerResponseError) and error.code == ResponseCode.FLOW_CONTROL):
            await asyncio.sleep(backoff_s(failures, _PULL_FAILURE_MIN_S, _PULL_FAILURE_MAX_S))
            return
        self._throttled[broker_name] += 1
        try:
            most_s = min(_PULL_FAILURE_MAX_S, _QUOTA_PAUSE_S * self._throttled[broker_name])
            if failures <= _QUOTA_SHORT_PAUSES:  # the other refused queues may all be empty
                most_s = min(most_s, _QUOTA_BUCKET_S)
            await asyncio.sleep(self._random.uniform(most_s / 3, most_s))
        finally:
            self._throttled[broker_name] -= 1

    async def _wait_for_capacity(self, window: ProcessQueue) -> None:
        """Wait while a queue is at its prefetch limit; check regularly for an offset reset."""
        loop = asyncio.get_running_loop()
        check_at = loop.time() + _RESET_CHECK_INTERVAL_S
        pause_s = _MESSAGE_MIN_S * self._deliveries.ready_count
        while window.is_full and not window.dropped:
            if loop.time() >= check_at:
                await self._follow_reset(window)
                check_at = loop.time() + _RESET_CHECK_INTERVAL_S
            await asyncio.sleep(min(pause_s, _FLOW_PAUSE_S))
            pause_s = min(2 * pause_s + 0.001, _FLOW_PAUSE_S)
            self._deliveries.apply_finished()

    async def follow_resets(self) -> None:
        """Drop the prefetched messages of all queues whose offset was reset.

        The messages of a broker that does not respond in time are kept.
        """
        self._deliveries.apply_finished()
        windows = [window for window in self.windows.values() if window.unfinished_count]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_RESET_CHECK_TIMEOUT_S):
                await run_concurrently([partial(self._follow_reset, window) for window in windows])

    async def _follow_reset(self, window: ProcessQueue) -> None:
        """Restart a queue at its new offset if the group's offset was reset.

        Brokers report a reset in the response to a pull. This pull filters by an unused tag, so
        that it transfers no messages, and does not advance the pull offset.
        """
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
                epoch=window.offset_epoch,
            )
        except DLedgerError as error:
            logger.debug(
                "cannot check whether the queue's offset was reset: queue=%s error=%s", queue, error
            )
            return
        if not (self.offsets.are_shared or isinstance(result, ResetResult)):
            return
        is_moved = result.status is PullStatus.OFFSET_ILLEGAL and not window.dropped
        if is_moved and not await self._follow_skip(window, result):
            await self.restart_at(window, result.next_offset)

    async def _follow_skip(self, window: ProcessQueue, result: PullResult) -> bool:
        """Pass a message that an operator has skipped, without repeating the later ones.

        Returns:
            Whether that was done. It is not for any other reset, nor in an ordered consumer, which
            has processed no later message.
        """
        if not isinstance(result, SkipResult) or self._ordered_buffer is not None:
            return False
        offset = result.next_offset
        window.skip_to(offset)
        self._deliveries.discard_skipped()
        try:
            async with self._commit_lock(window):
                # The broker ignores all other commits until it gets this offset.
                window.committed_offset = UNKNOWN
                await self._send_commit(window, offset)
        except DLedgerError as error:
            logger.info("cannot confirm a skip, will retry: queue=%s error=%s", window.queue, error)
        await asyncio.sleep(_FLOW_PAUSE_S)  # a follower may report the skip for a little longer
        return True

    def _retried(
        self, window: ProcessQueue, messages: list[ReceivedMessage]
    ) -> list[ReceivedMessage]:
        """Restore the original topic of retried messages; return those of subscribed topics."""
        ours: list[ReceivedMessage] = []
        for message in messages:
            message.topic = message.properties.get(Property.RETRY_TOPIC, message.topic)
            restore_dead_letter_topic(message, self._subscriptions)
            if message.topic in self._subscriptions:
                ours.append(message)
            else:
                reason = f"the consumer is not subscribed to {message.topic}"
                self._deliveries.fail_undelivered(window, message, reason)
        return ours

    async def restart_at(self, window: ProcessQueue, offset: int) -> None:
        """Discard a queue's prefetched messages and commit `offset` as its new start.

        This is used when the consumer group's offset was reset or is out of range. If another
        member has followed the reset already, the commit has no effect.
        """
        if not self.offsets.are_shared and offset <= window.next_offset:
            # The broker does not know what this member has yet to process.
            offset = min(offset, window.commit_offset)
        logger.warning(
            "offset was reset or is out of range, continuing at the broker's offset: "
            "queue=%s offset=%s continued_at=%s",
            window.queue,
            window.next_offset,
            offset,
        )
        window.dropped = window.released = True
        try:
            async with self._commit_lock(window):
                window.moved = True
                # Skipping deleted messages must never lower the offset. A lower offset is
                # legitimate after a reset, or in a re-created queue.
                only = ONLY_HIGHER if offset > window.next_offset else ""
                await self._send_commit(window, offset, only=only)
        except DLedgerError as error:
            # The next pull starts at the old offset and is corrected again.
            logger.warning(
                "cannot commit a queue's new offset after a reset or an out-of-range "
                "pull; the next pull corrects it again: error=%s",
                error,
            )
        self.forget(window)

    def _reader_ended(self, window: ProcessQueue, task: asyncio.Task[None]) -> None:
        log_failure(task)
        if not task.cancelled() and not self._deliveries.is_stopping:
            self.forget(window)

    def forget(self, window: ProcessQueue) -> None:
        """Discard the state of an assigned queue, so that the next rebalance assigns it again."""
        window.dropped = window.released = True
        if self._ordered_buffer is not None:
            self._ordered_buffer.forget(window)
        if self.windows.get(window.queue) is window:
            del self.windows[window.queue]
            reader = self._readers.pop(window.queue, None)
            if reader is not None and reader is not asyncio.current_task():
                reader.cancel()
            self._changed()
