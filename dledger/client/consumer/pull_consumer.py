"""Reads queues explicitly: where from and when is the caller's business."""

from __future__ import annotations

import asyncio
import datetime
from collections.abc import Sequence
from functools import partial

from dledger.client.cluster.heartbeats import Member
from dledger.client.cluster.session import ClientSession
from dledger.client.config import PullConsumerConfig, nameserver_addresses, one_of
from dledger.client.consumer.decompression import open_body
from dledger.client.consumer.filters import Sql, Subscription, subscribe
from dledger.client.consumer.initial_offsets import Beginnings
from dledger.client.consumer.offsets import Offsets, epoch_ms
from dledger.client.consumer.pull_requests import Puller
from dledger.client.credentials import client_credentials
from dledger.client.hooks import EVERYWHERE, HandleHook, run_receive_hooks
from dledger.client.results import PullResult
from dledger.client.retry import Step, backoff_s, judge
from dledger.client.tasks import side_by_side
from dledger.clock import Clock, SystemClock
from dledger.errors import (
    ClientClosedError,
    DLedgerError,
    OffsetOutOfRangeError,
    RequestTimeoutError,
)
from dledger.message import ReceivedMessage, validate_group
from dledger.model import ConsumeFrom, MessageQueue, PullStatus
from dledger.remoting.bodies import ConsumerData, SubscriptionData
from dledger.runtime.lifecycle import AsyncLifetime
from dledger.tls.config import TlsConfig, client_tls


class AsyncPullConsumer(AsyncLifetime):
    """Reads any queue from any offset, and keeps positions and committed offsets per queue.

    Nothing is shared out: two pull consumers of a group may read the same queue. Do not use a
    group that push consumers use at the same time; they would reckon with this member.

    Concurrency:
        Methods belong to the loop that `start` ran on. One pull per queue at a time.
    """

    def __init__(
        self,
        group: str,
        *,
        nameserver: str | Sequence[str] | None = None,
        tls: TlsConfig | bool | None = None,
        access_key: str | None = None,
        secret_key: str | None = None,
        consume_from: ConsumeFrom | str = ConsumeFrom.EARLIEST,
        consume_timestamp_ms: int = 0,
        hooks: Sequence[HandleHook] = (),
        config: PullConsumerConfig | None = None,
        clock: Clock | None = None,
    ) -> None:
        """Checks the arguments; connects to nothing.

        Args:
            group: Consumer group whose committed offsets are used.
            nameserver, tls, access_key, secret_key: As for `AsyncProducer`.
            consume_from: Position in a queue of which the group never committed an offset.
            consume_timestamp_ms: For `ConsumeFrom.TIMESTAMP`, in ms since the epoch.
            hooks: Run on the messages that `pull` returns; see `dledger.client.hooks`. If a hook
                raises for a message, `pull` returns the messages before it. The next `pull` raises
                the exception and leaves the position at that message; `seek` skips it.
            config: Limits.
            clock: For tests.

        Raises:
            ConfigError, InvalidParameterError: An argument is wrong.
        """
        validate_group(group)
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
        self._hooks = (*EVERYWHERE.handle, *hooks)
        self._consume_from = consume_from
        self._beginnings = Beginnings(self._session, group, consume_from, consume_timestamp_ms)
        self._puller = Puller(self._session, group)
        self._offsets = Offsets(self._session)
        self._positions: dict[MessageQueue, int] = {}
        self._waiting: dict[MessageQueue, asyncio.Timeout] = {}  # pulls that a seek interrupts
        self._committed: dict[MessageQueue, int] = {}  # by us, the last time
        self._subscriptions: dict[tuple[str, str | Sql], Subscription] = {}
        self._member: Member | None = None
        self._commit_lock = asyncio.Lock()
        self._closed = False

    def __repr__(self) -> str:
        return f"<AsyncPullConsumer {self.group} positions={len(self._positions)}>"

    # --- life ---------------------------------------------------------------------------------

    async def start(self) -> None:
        """Makes the consumer ready. Needs no broker to be up yet."""
        if self._closed:
            raise ClientClosedError("a closed consumer cannot be started again; make a new one")
        await self._session.start()
        self._beginnings.started()

    async def close(self) -> None:
        """Disconnects. Commits nothing: call `commit` first. A second call does nothing."""
        self._closed = True
        await self._session.close()

    # --- queues and offsets -------------------------------------------------------------------

    async def queues(self, topic: str) -> list[MessageQueue]:
        """Returns the topic's readable queues, sorted.

        Raises:
            RouteNotFoundError: (definite) No nameserver knows the topic.
        """
        return list((await self._session.route(topic)).subscribe_queues)

    async def offset_min(self, queue: MessageQueue) -> int:
        """Returns the offset of the oldest message held. Raises as `Offsets`."""
        return await self._offsets.minimum(queue)

    async def offset_max(self, queue: MessageQueue) -> int:
        """Returns the offset of the next message to come. Raises as `Offsets`."""
        return await self._offsets.maximum(queue)

    async def offset_at(self, queue: MessageQueue, timestamp_ms: int) -> int:
        """Returns the offset of the first message stored at or after a time."""
        return await self._offsets.at_time(queue, timestamp_ms)

    def seek(self, queue: MessageQueue, offset: int) -> None:
        """Sets where the next pull of a queue begins; one that waits there goes on from it.

        Checked by the broker, at the pull.
        """
        self._positions[queue] = offset
        waiting = self._waiting.pop(queue, None)
        if waiting is not None:
            waiting.reschedule(asyncio.get_running_loop().time())

    async def seek_to_time(self, queue: MessageQueue, time: int | datetime.datetime) -> int:
        """Has the next pull of a queue begin with the first message stored at or after a time.

        Args:
            queue: The queue.
            time: Milliseconds since the epoch, or a datetime with a zone. A time later than the
                newest message means the end of the queue.

        Returns:
            The offset found, which is also the new position.

        Raises:
            InvalidParameterError: (definite) A datetime without a zone.
            Otherwise as `Offsets`; then the position is unchanged.
        """
        offset = await self._offsets.at_time(queue, epoch_ms(time))
        self.seek(queue, offset)
        return offset

    async def seek_to_begin(self, queue: MessageQueue) -> int:
        """Has the next pull begin with the oldest message held; returns its offset."""
        offset = await self._offsets.minimum(queue)
        self.seek(queue, offset)
        return offset

    async def seek_to_end(self, queue: MessageQueue) -> int:
        """Has the next pull begin with the next message to come; returns its offset."""
        offset = await self._offsets.maximum(queue)
        self.seek(queue, offset)
        return offset

    async def position(self, queue: MessageQueue) -> int:
        """Returns where the next pull of a queue begins.

        At first that is the committed offset, or what `consume_from` says.
        """
        position = self._positions.get(queue)
        if position is None:
            position = await self._offsets.committed(self.group, queue)
            if position is None:
                position = await self._beginnings.first(self._offsets, queue)
            position = self._positions.setdefault(queue, position)
        return position

    async def committed(self, queue: MessageQueue) -> int | None:
        """Returns the group's committed offset of a queue; `None` if there is none."""
        return await self._offsets.committed(self.group, queue)

    async def commit(
        self, queue: MessageQueue | None = None, offset: int | None = None
    ) -> dict[MessageQueue, int]:
        """Commits positions: all messages pulled so far count as processed.

        Args:
            queue: Only this queue; by default all that were pulled from or sought in.
            offset: Another value than the position; only together with `queue`.

        Returns:
            What was committed.

        Raises:
            BrokerResponseError, ConnectFailedError, ConnectionLostError, RequestTimeoutError:
                Not, or not certainly, committed; trying again is harmless.

        Durability:
            On return the offsets are committed by a majority.
        """
        async with self._commit_lock:
            if queue is None:
                due = dict(self._positions)
            else:
                due = {queue: await self.position(queue) if offset is None else offset}
            for name in dict.fromkeys(entry.topic for entry in due):
                await self._join(name)
            if queue is None:
                # What has not moved since would cost as much as what has.
                moved = [item for item in due.items() if self._committed.get(item[0]) != item[1]]
            else:
                moved = list(due.items())
            await self._commit_together(moved)
            return due

    async def _commit_together(self, offsets: list[tuple[MessageQueue, int]]) -> None:
        """Commits offsets side by side: brokers gather them into one entry of their log."""
        for queue, _ in offsets:
            self._committed.pop(queue, None)  # after an error it may be either
        results = await side_by_side(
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
        """Returns the next messages of a queue and moves its position behind them.

        If the group was moved by a reset, the position follows. A body that cannot be inflated
        comes as it is stored, and `sys_flag` says so.

        Args:
            queue: The queue to read.
            count_max: At most so many; by default `pull_count_max`.
            timeout_s: How long to wait if there is none; 0 does not wait.
            expression: Tags wanted: `*`, or some joined by `||`; or a condition, see `Sql`.

        Returns:
            Messages in queue order; none if the time is over, or the consumer is closed meanwhile.

        Raises:
            OffsetOutOfRangeError: (definite) The position lies outside the queue; the error
                carries the bounds. `seek` and go on.
            BrokerResponseError: The broker refused.
            ConnectFailedError, ConnectionLostError, RequestTimeoutError: No replica answered in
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
        return self._apply_hooks(queue, found) if self._hooks and found else found

    # --- inside -------------------------------------------------------------------------------

    def _apply_hooks(
        self, queue: MessageQueue, messages: list[ReceivedMessage]
    ) -> list[ReceivedMessage]:
        """Returns the messages before the first that fails in a hook, and seeks to that one."""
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
        # Even a pull that shall not wait gets the time that asking takes.
        give_up = loop.time() + max(limit_s, self.config.session.operation_timeout_s)
        failures = 0
        while True:
            position = await self.position(queue)
            wait_s = max(0.0, deadline - loop.time())
            try:
                result = await self._ask(queue, position, subscription, count_max, wait_s)
            except DLedgerError as error:
                failures += 1
                retry = judge(error).step in (Step.FIND_LEADER, Step.WAIT)
                if not retry or loop.time() >= give_up:
                    raise
                await asyncio.sleep(backoff_s(failures, 0.02, 0.5))
                continue
            if result is None or self._positions[queue] != position:
                continue  # somebody has sought meanwhile and does not want this
            if result.status is PullStatus.OFFSET_ILLEGAL:
                self._positions[queue] = _moved_to(position, result)
                continue
            if result.status is PullStatus.NO_NEW_MESSAGE and result.offset_max < position:
                # A replica that is behind, such as one that rebuilds its state: no answer at all.
                # Beyond the end of the queue the leader would have said so.
                failures += 1
                if loop.time() >= give_up:
                    raise RequestTimeoutError(f"no replica asked holds {queue} up to {position}")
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
                await asyncio.sleep(0.02)  # told to ask again at once, to no avail
                if loop.time() >= deadline:
                    return []

    async def _ask(
        self,
        queue: MessageQueue,
        position: int,
        subscription: Subscription,
        count_max: int,
        wait_s: float,
    ) -> PullResult | None:
        """Pulls once; returns `None` if a seek has ended the waiting."""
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
        """Inflates bodies; returns no more messages than `pull_bytes_max` allows, but one."""
        size = 0
        for number, message in enumerate(messages):
            open_body(message)
            size += len(message.body)
            if number and size > self.config.pull_bytes_max:
                return messages[:number]
        return messages

    async def _subscription(self, topic: str, expression: str | Sql) -> Subscription:
        known = self._subscriptions.get((topic, expression))
        if known is None:
            known = subscribe(topic, expression, self._clock.wall_ms())
            await self._session.route(topic)
            self._subscriptions[topic, expression] = known
            await self._join(topic)
        return known

    async def _join(self, topic: str) -> None:
        """Tells brokers of the group, which makes them create it: commits need it to exist."""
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
        """Returns the subscriptions that heartbeats name. Each pull carries its own filter."""
        return [SubscriptionData(topic=name, version=self._clock.wall_ms()) for name in topics]


def _moved_to(position: int, result: PullResult) -> int:
    """Returns where to go on: the broker has other plans than the position.

    Raises:
        OffsetOutOfRangeError: It has none, the position just lies outside the queue.
    """
    nearest = min(max(position, result.offset_min), result.offset_max)
    if position != nearest == result.next_offset:
        raise OffsetOutOfRangeError(position, result.offset_min, result.offset_max)
    return result.next_offset
