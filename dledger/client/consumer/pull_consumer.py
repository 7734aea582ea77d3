"""The asyncio pull consumer, which reads the queues and offsets that the caller chooses."""

from __future__ import annotations

import asyncio
import datetime
from collections.abc import Sequence
from functools import partial
from typing import Final

from dledger.arguments import checked_methods
from dledger.client.cluster.heartbeats import Member
from dledger.client.cluster.session import ClientSession
from dledger.client.config import PullConsumerConfig, nameserver_addresses, one_of
from dledger.client.consumer.decompression import decompress_body
from dledger.client.consumer.filters import Sql, Subscription, subscribe
from dledger.client.consumer.initial_offsets import InitialOffsets
from dledger.client.consumer.offset_requests import Offsets, epoch_ms
from dledger.client.consumer.pull_requests import Puller, ResetResult
from dledger.client.consumer.uncommitted_reads import warn_if_awaited
from dledger.client.credentials import client_credentials
from dledger.client.hooks import HandleHook, handle_hooks, run_receive_hooks
from dledger.client.ignored_options import IgnoredOptions, NackWatch
from dledger.client.results import PullResult
from dledger.client.retry import Step, backoff_s, classify_error
from dledger.client.tasks import run_concurrently
from dledger.clock import Clock, SystemClock
from dledger.errors import (
    ClientClosedError,
    DLedgerError,
    LocalProtocolError,
    OffsetOutOfRangeError,
    RequestTimeoutError,
)
from dledger.message import ReceivedMessage, validate_group
from dledger.model import ConsumeFrom, MessageQueue, PullStatus
from dledger.remoting.bodies.clients import ConsumerData, SubscriptionData
from dledger.runtime.lifecycle import AsyncLifetime
from dledger.tls.config import TlsConfig, client_tls

_NO_GROUP: Final = "TOOLS_CONSUMER"  # built in: no topic waits for it


@checked_methods
class AsyncPullConsumer(AsyncLifetime):
    """A consumer that reads any queue from any offset.

    The consumer keeps a position for each queue. `pull` advances it, `seek` sets it, and `commit`
    stores it as the consumer group's offset. Nothing is committed automatically.

    Use it as `async with AsyncPullConsumer(...) as consumer`, or call `start` and `close`.

    Queues are not assigned, so two pull consumers of a group can read the same queue. Do not share
    a group with running push consumers: their rebalance would assign queues to this member.

    Methods that contact a broker raise `BrokerResponseError` if it refuses the request. They raise
    `ConnectFailedError`, `ConnectionLostError` or `RequestTimeoutError` if no response arrives in
    time.

    Concurrency:
        Call all methods on the event loop that ran `start`. Run at most one `pull` per queue at a
        time.
    """

    def __init__(
        self,
        group: str | None = None,
        *,
        nameserver: str | Sequence[str] | None = None,
        tls: TlsConfig | bool | None = None,
        access_key: str | None = None,
        secret_key: str | None = None,
        consume_from: ConsumeFrom | str | None = ConsumeFrom.EARLIEST,
        consume_timestamp_ms: int = 0,
        hooks: Sequence[HandleHook] = (),
        config: PullConsumerConfig | None = None,
        clock: Clock | None = None,
    ) -> None:
        """Validate the arguments. No connection is made before `start`.

        Args:
            group: The consumer group whose committed offsets are used. Without one, the consumer
                only looks at messages: it cannot commit, and no topic keeps messages for it.
            nameserver, tls, access_key, secret_key: The connection settings; see `AsyncProducer`.
            consume_from: The initial position in a queue without a committed offset. `None` selects
                the default of `AsyncPushConsumer`.
            consume_timestamp_ms: The time for `ConsumeFrom.TIMESTAMP`, in milliseconds since the
                epoch.
            hooks: Run on the messages that `pull` returns; see `dledger.client.hooks`. If a hook
                raises for a message, `pull` returns the messages before it. The next `pull` raises
                the exception and leaves the position at that message; `seek` skips it.
            config: Timeouts and limits.
            clock: A replacement for the system clock, for tests.

        Raises:
            ConfigError, InvalidParameterError: An argument is invalid.
        """
        self._has_group = group is not None
        group = _NO_GROUP if group is None else group
        validate_group(group)
        if consume_from is not None:
            consume_from = one_of(ConsumeFrom, consume_from, "consume_from")
        self.group = group
        self.config = config or PullConsumerConfig()
        self._clock = clock or SystemClock()
        self._session = ClientSession(
            self.config.session,
            nameserver_addresses(nameserver),
            self._clock,
            tls=client_tls(tls),
            credentials=client_credentials(access_key, secret_key),
        )
        self._hooks = handle_hooks(hooks)
        self._ignored = IgnoredOptions(group)
        self._ignored.check_timestamp(consume_from, consume_timestamp_ms)
        self._nacks = NackWatch(self._ignored, "call seek() to read a message again")
        self._consume_from = consume_from or ConsumeFrom.LATEST
        self._initial_offsets = InitialOffsets(
            self._session,
            group,
            consume_from,
            consume_timestamp_ms,
            is_shared=False,
            is_pulling=True,
        )
        self._puller = Puller(self._session, group)
        self._offsets = Offsets(self._session)
        self._positions: dict[MessageQueue, int] = {}
        self._waiting: dict[MessageQueue, asyncio.Timeout] = {}  # pulls that a seek interrupts
        self._committed: dict[MessageQueue, int] = {}  # our last successful commits
        self._subscriptions: dict[tuple[str, str | Sql], Subscription] = {}
        self._member: Member | None = None
        self._commit_lock = asyncio.Lock()
        self._has_committed = False
        self._read: set[MessageQueue] = set()  # the queues that have returned messages
        self._closed = False

    def __repr__(self) -> str:
        return f"<AsyncPullConsumer {self.group} positions={len(self._positions)}>"

    # --- lifecycle ----------------------------------------------------------------------------

    async def start(self) -> None:
        """Start the consumer. The brokers need not be running yet.

        Raises:
            ClientClosedError: The consumer has been closed.
        """
        if self._closed:
            raise ClientClosedError("a closed consumer cannot be started again; make a new one")
        await self._session.start()
        self._initial_offsets.started()

    async def close(self) -> None:
        """Disconnect without committing; call `commit` first. Further calls do nothing."""
        self._session.check_loop()
        has_only_looked = self._has_group and not (self._has_committed or self._closed)
        self._closed = True
        self._nacks.watch()
        try:
            if has_only_looked and self._read:
                await warn_if_awaited(self._session, self.group, self._read)
        finally:
            await self._session.close()

    # --- queues and offsets -------------------------------------------------------------------

    async def queues(self, topic: str) -> list[MessageQueue]:
        """Return the readable queues of a topic, sorted.

        Raises:
            RouteNotFoundError: No nameserver knows the topic. Nothing took effect.
        """
        return list((await self._session.route(topic)).subscribe_queues)

    async def offset_min(self, queue: MessageQueue) -> int:
        """Return the offset of the oldest retained message in a queue."""
        return await self._offsets.minimum(queue)

    async def offset_max(self, queue: MessageQueue) -> int:
        """Return the end offset of a queue, which its next message will get."""
        return await self._offsets.maximum(queue)

    async def offset_at(self, queue: MessageQueue, timestamp_ms: int) -> int:
        """Return the offset of the first message stored at or after a time.

        `timestamp_ms` is in milliseconds since the epoch. If there is no such message, the result
        is the end offset.
        """
        return await self._offsets.at_time(queue, timestamp_ms)

    def seek(self, queue: MessageQueue, offset: int) -> None:
        """Set the position of a queue. A `pull` that is waiting continues from the new position.

        The offset is not validated until the next `pull`.
        """
        self._session.check_loop()
        self._positions[queue] = offset
        waiting = self._waiting.pop(queue, None)
        if waiting is not None:
            waiting.reschedule(asyncio.get_running_loop().time())

    async def seek_to_time(self, queue: MessageQueue, time: int | datetime.datetime) -> int:
        """Set the position of a queue to the first message stored at or after a time.

        If the lookup fails, the position is unchanged.

        Args:
            queue: The queue to reposition.
            time: Milliseconds since the epoch, or a datetime with a time zone. A time after the
                newest message selects the end of the queue.

        Returns:
            The new position.

        Raises:
            InvalidParameterError: The datetime has no time zone, or the time is before the epoch.
                Nothing took effect.
        """
        offset = await self._offsets.at_time(queue, epoch_ms(time))
        self.seek(queue, offset)
        return offset

    async def seek_to_begin(self, queue: MessageQueue) -> int:
        """Set the position of a queue to its oldest retained message, and return it."""
        offset = await self._offsets.minimum(queue)
        self.seek(queue, offset)
        return offset

    async def seek_to_end(self, queue: MessageQueue) -> int:
        """Set the position of a queue to its end offset, and return it."""
        offset = await self._offsets.maximum(queue)
        self.seek(queue, offset)
        return offset

    async def position(self, queue: MessageQueue) -> int:
        """Return the offset at which the next `pull` of a queue starts.

        Initially this is the committed offset or, if there is none, the offset that `consume_from`
        selects.
        """
        position = self._positions.get(queue)
        if position is None:
            position = await self._offsets.committed(self.group, queue)
            if position is None:
                position = await self._initial_offsets.first(self._offsets, queue)
            position = self._positions.setdefault(queue, position)
        return position

    async def committed(self, queue: MessageQueue) -> int | None:
        """Return the group's committed offset in a queue, or `None` if there is none."""
        return await self._offsets.committed(self.group, queue)

    async def commit(
        self, queue: MessageQueue | None = None, offset: int | None = None
    ) -> dict[MessageQueue, int]:
        """Commit the current positions, marking all messages pulled so far as processed.

        Args:
            queue: Commit only this queue. By default, commit every queue that has a position.
            offset: Commit this offset instead of the position. It needs `queue`.

        Returns:
            The committed offset of each queue.

        Raises:
            BrokerResponseError, ConnectFailedError, ConnectionLostError, RequestTimeoutError:
                A commit failed or has an unknown outcome. It is safe to retry.
            LocalProtocolError: The consumer has no group.

        Durability:
            On return, a majority of replicas has the offsets.
        """
        if not self._has_group:
            raise LocalProtocolError("commit() needs a consumer group: pass one to the consumer")
        if queue is None and offset is not None:
            self._ignored.warn("offset", "commit() needs the queue that the offset belongs to")
        self._has_committed = True
        async with self._commit_lock:
            if queue is None:
                due = dict(self._positions)
            else:
                due = {queue: await self.position(queue) if offset is None else offset}
            for name in dict.fromkeys(entry.topic for entry in due):
                await self._join(name)
            if queue is None:
                # Skip unchanged offsets: each costs a request.
                moved = [item for item in due.items() if self._committed.get(item[0]) != item[1]]
            else:
                moved = list(due.items())
            await self._commit_together(moved)
            return due

    async def _commit_together(self, offsets: list[tuple[MessageQueue, int]]) -> None:
        """Commit offsets concurrently, so that a broker can combine them in one log entry."""
        for queue, _ in offsets:
            self._committed.pop(queue, None)  # unknown if the commit fails
        results = await run_concurrently(
            [partial(self._offsets.commit, self.group, queue, value) for queue, value in offsets]
        )
        for (queue, value), result in zip(offsets, results, strict=True):
            if result is None:
                self._committed[queue] = value
        for result in results:
            if result is not None:
                raise result

    # --- reading ------------------------------------------------------------------------------

    async def pull(
        self,
        queue: MessageQueue,
        *,
        count_max: int | None = None,
        timeout_s: float | None = None,
        expression: str | Sql = "*",
    ) -> list[ReceivedMessage]:
        """Return the next messages of a queue and advance its position past them.

        If the group's offset was reset, the position follows the reset. A body that cannot be
        decompressed is returned as stored, with the compressed flag still set in `sys_flag`.

        Args:
            queue: The queue to read.
            count_max: The maximum number of messages. Defaults to `config.pull_count_max`.
            timeout_s: How long to wait for a message; 0 does not wait. Defaults to
                `config.pull_timeout_s`.
            expression: The filter: `*`, tags joined by `||`, or an `Sql` object. The pull stops at
                a message that only the group's filter accepts.

        Returns:
            The messages in queue order. The list is empty on timeout, or if the consumer is closed
            during the call.

        Raises:
            OffsetOutOfRangeError: The position is outside the queue. The error carries the queue's
                bounds; call `seek` to continue. Nothing took effect.
            BrokerResponseError: The broker refused the request.
            ConnectFailedError, ConnectionLostError, RequestTimeoutError: No replica responded in
                time.
        """
        self._session.check_open()
        wanted = self.config.pull_count_max if count_max is None else count_max
        limit = self.config.pull_timeout_s if timeout_s is None else timeout_s
        try:
            subscription = await self._subscription(queue.topic, expression)
            found = await self._pull(queue, subscription, wanted, limit)
        except DLedgerError:
            if self._closed:
                return []
            raise
        self._nacks.watch(found)
        if found:
            self._read.add(queue)
        return self._apply_hooks(queue, found) if self._hooks and found else found

    # --- internals ----------------------------------------------------------------------------

    def _apply_hooks(
        self, queue: MessageQueue, messages: list[ReceivedMessage]
    ) -> list[ReceivedMessage]:
        """Run the hooks and return the messages before the first one for which a hook raises.

        The queue's position moves back to that message.
        """
        results = run_receive_hooks(self._hooks, messages, self.group, self._session.client_id)
        try:
            for count, (message, error) in enumerate(results):
                if error is not None:
                    if count == 0:
                        raise error
                    self._positions[queue] = message.queue_offset
                    return messages[:count]
        except BaseException:
            self._positions[queue] = messages[0].queue_offset
            raise
        return messages

    async def _pull(
        self, queue: MessageQueue, subscription: Subscription, count_max: int, limit_s: float
    ) -> list[ReceivedMessage]:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + limit_s
        # Even a non-blocking pull needs time for the request and its retries.
        retry_deadline = loop.time() + max(limit_s, self.config.session.operation_timeout_s)
        failures = 0
        while True:
            position = await self.position(queue)
            wait_s = max(0.0, deadline - loop.time())
            try:
                result = await self._request(queue, position, subscription, count_max, wait_s)
            except DLedgerError as error:
                failures += 1
                retry = classify_error(error).step in (Step.FIND_LEADER, Step.WAIT)
                if not retry or loop.time() >= retry_deadline:
                    raise
                await asyncio.sleep(backoff_s(failures, 0.02, 0.5))
                continue
            if result is None or self._positions[queue] != position:
                continue  # a concurrent `seek` made the result stale
            if result.status is PullStatus.OFFSET_ILLEGAL:
                self._positions[queue] = _moved_to(position, result)
                self._committed.pop(queue, None)  # the broker may no longer have it
                continue
            if result.status is PullStatus.NO_NEW_MESSAGE and result.offset_max < position:
                # This replica is behind, for example while it rebuilds its state. Had the position
                # been past the end of the queue, the leader would have reported an illegal offset.
                failures += 1
                if loop.time() >= retry_deadline:
                    raise RequestTimeoutError(
                        f"no reachable replica has {queue} up to offset {position}"
                    )
                await asyncio.sleep(backoff_s(failures, 0.02, 0.5))
                continue
            messages = result.messages
            self._positions[queue] = max(position, result.next_offset)
            if result.has_packed:
                messages = self._inflate(messages)
                if len(messages) < len(result.messages):
                    self._positions[queue] = messages[-1].queue_offset + 1
            if messages:
                return messages
            if result.status is PullStatus.NO_NEW_MESSAGE and loop.time() >= deadline:
                return []
            if result.next_offset <= position and result.status is not PullStatus.NO_NEW_MESSAGE:
                await asyncio.sleep(0.02)  # no progress: avoid a busy loop
                if loop.time() >= deadline:
                    return []

    async def _request(
        self,
        queue: MessageQueue,
        position: int,
        subscription: Subscription,
        count_max: int,
        wait_s: float,
    ) -> PullResult | None:
        """Send one pull request; return `None` if `seek` interrupts it."""
        pull = self._puller.pull(
            queue,
            position,
            subscription,
            count_max=count_max,
            bytes_max=self.config.pull_bytes_max,
            suspend_s=wait_s,
        )
        if not wait_s:
            return await pull
        try:
            async with asyncio.timeout(None) as waiting:
                self._waiting[queue] = waiting
                return await pull
        except TimeoutError:
            return None
        finally:
            self._waiting.pop(queue, None)

    def _inflate(self, messages: list[ReceivedMessage]) -> list[ReceivedMessage]:
        """Decompress and return as many messages as fit in `pull_bytes_max`, at least one."""
        size = 0
        for number, message in enumerate(messages):
            decompress_body(message)
            size += len(message.body)
            if number and size > self.config.pull_bytes_max:
                return messages[:number]
        return messages

    async def _subscription(self, topic: str, expression: str | Sql) -> Subscription:
        known = self._subscriptions.get((topic, expression))
        if known is None:
            known = subscribe(topic, expression, self._clock.wall_ms())
            self._ignored.check_pulled(await self._session.route(topic))
            self._subscriptions[topic, expression] = known
            await self._join(topic)
        return known

    async def _join(self, topic: str) -> None:
        """Name the consumer group in a heartbeat, so that brokers create it before a commit."""
        member = self._member
        if member is not None and topic in member.topics:
            return
        topics = [topic] if member is None else [*member.topics, topic]
        await self._session.route(topic)
        data = ConsumerData(
            group=self.group,
            consume_type="CONSUME_ACTIVELY",
            consume_from=self._consume_from.value,
            subscriptions=self._announced(topics),
        )
        if member is None:
            self._member = self._session.join(data, topics, lambda: None)
        else:
            member.data, member.topics = data, topics
        await self._session.heartbeat_now()

    def _announced(self, topics: list[str]) -> list[SubscriptionData]:
        """Return the subscriptions for heartbeats. Each pull carries its own filter."""
        return [SubscriptionData(topic=name, version=self._clock.wall_ms()) for name in topics]


def _moved_to(position: int, result: PullResult) -> int:
    """Return the offset to which the group was reset.

    Raises:
        OffsetOutOfRangeError: There was no reset; the position is outside the queue.
    """
    nearest = min(max(position, result.offset_min), result.offset_max)
    if position != nearest == result.next_offset and not isinstance(result, ResetResult):
        raise OffsetOutOfRangeError(position, result.offset_min, result.offset_max)
    return result.next_offset
