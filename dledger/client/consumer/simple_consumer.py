"""The asyncio simple consumer, which leases and acknowledges individual messages."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence

from dledger.client.cluster.heartbeats import Member
from dledger.client.config import SimpleConsumerConfig, one_of
from dledger.client.consumer.filters import Sql, Subscription, subscribe, subscribe_all
from dledger.client.consumer.initial_offsets import InitialOffsets
from dledger.client.consumer.leasing_consumer import LeasingConsumer
from dledger.client.consumer.offset_requests import Offsets
from dledger.client.consumer.pop_requests import (
    PopSource,
    is_permanent,
    subscribe_unfiltered,
)
from dledger.client.consumer.subscription_check import (
    check_consistent_filters,
    check_subscription,
    prefetch_route,
    to_subscription_data,
)
from dledger.client.hooks import HandleHook
from dledger.client.retry import backoff_s
from dledger.clock import Clock
from dledger.codes import RETRY_PREFIX
from dledger.errors import (
    ClientClosedError,
    ConfigError,
    DLedgerError,
    PermissionDeniedError,
    RouteNotFoundError,
)
from dledger.message import ReceivedMessage
from dledger.message.dead_letter_ids import restore_dead_letter_topic
from dledger.model import ConsumeFrom, MessageQueue
from dledger.remoting.bodies import ConsumerData
from dledger.runtime.lifecycle import start_task
from dledger.tls.config import TlsConfig

logger = logging.getLogger(__name__)

COUNT_MAX = 32
_RETRY_TOPIC_CHECK_S = 2.0


class AsyncSimpleConsumer(LeasingConsumer):
    """A consumer that leases individual messages from any queue and acknowledges each one.

    There is no rebalancing and there are no offsets to commit. Use it as `async with
    AsyncSimpleConsumer(...) as consumer`, or call `start` and `close`.

    `receive` leases each message: it is invisible to the rest of the group for `invisible_s`
    seconds. Unless `ack` succeeds within that time, the message is redelivered, so delivery is at
    least once. After the group's `retry_max` redeliveries it moves to the dead-letter queue. Leases
    and acknowledgements are replicated, so they and their receipt handles survive a failover.

    A group can switch between simple consumers and pull or push consumers without losing its
    offsets. Do not run both kinds at once: push consumers would assign queues to this member.

    Concurrency:
        Call all methods on the event loop that ran `start`. Concurrent `receive` calls are allowed.
    """

    def __init__(
        self,
        group: str,
        *,
        subscriptions: Mapping[str, str | Sql],
        nameserver: str | Sequence[str] | None = None,
        tls: TlsConfig | bool | None = None,
        access_key: str | None = None,
        secret_key: str | None = None,
        consume_from: ConsumeFrom | str = ConsumeFrom.EARLIEST,
        hooks: Sequence[HandleHook] = (),
        config: SimpleConsumerConfig | None = None,
        clock: Clock | None = None,
    ) -> None:
        """Validate the arguments. No connection is made before `start`.

        Args:
            group: The consumer group.
            subscriptions: A filter for each topic: `*`, tags joined by `||`, or an `Sql` object.
            nameserver, tls, access_key, secret_key: The connection settings; see `AsyncProducer`.
            consume_from: The initial offset in a queue that the group has never consumed:
                `EARLIEST` or `LATEST`.
            hooks: Run on the messages that `receive` returns; see `dledger.client.hooks`. A message
                for which a hook raises is logged, left out, and redelivered after `invisible_s`.
            config: Timeouts and limits.
            clock: A replacement for the system clock, for tests.

        Raises:
            ConfigError, InvalidParameterError: An argument is invalid.
        """
        super().__init__(
            group,
            nameserver=nameserver,
            tls=tls,
            access_key=access_key,
            secret_key=secret_key,
            hooks=hooks,
            config=config,
            clock=clock,
        )
        consume_from = one_of(ConsumeFrom, consume_from, "consume_from")
        if consume_from is ConsumeFrom.TIMESTAMP:
            raise ConfigError("consume_from", consume_from, "must be EARLIEST or LATEST")
        self._subscriptions = subscribe_all(subscriptions, self._clock.wall_ms())
        self._leaderless: set[str] = set()  # broker groups that have had their `leader_wait_s`
        self._consume_from = consume_from
        self._offsets = Offsets(self._session)
        self._initial_offsets = InitialOffsets(self._session, group, consume_from, 0)
        self._retry = subscribe_unfiltered(RETRY_PREFIX + group, self._clock.wall_ms())
        self._retry_checked_s: float | None = None
        self._member: Member | None = None
        # Long polls in flight, at most one per source. They outlive the call that started them.
        self._long_polls: dict[PopSource, asyncio.Task[bool]] = {}
        self._round_robin = 0

    def __repr__(self) -> str:
        return f"<AsyncSimpleConsumer {self.group} topics={sorted(self._subscriptions)}>"

    # --- lifecycle ----------------------------------------------------------------------------

    async def start(self) -> None:
        """Join the consumer group. The brokers need not be running yet.

        If this fails, the consumer is closed.

        Raises:
            BrokerResponseError: A broker rejects an SQL filter, or other members of the group use a
                different filter for a topic.
            NotAdmittedError, PermissionDeniedError: Authentication failed, or the user lacks a
                permission.
            ClientClosedError: The consumer has been closed.
        """
        if self._closed:
            raise ClientClosedError("a closed consumer cannot be started again; make a new one")
        await self._session.start(self.close)
        self._initial_offsets.started()
        try:
            for subscription in self._subscriptions.values():
                await self._validate(subscription)
            self._member = self._session.join(self._data(), list(self._subscriptions), lambda: None)
            await self._session.heartbeat_now()
            await check_consistent_filters(self._session, self.group, self._subscriptions.values())
            await self._initial_offsets.record_all(self._offsets, self._subscriptions)
        except BaseException:
            await self.close()
            raise

    async def close(self) -> None:
        """Disconnect. Further calls do nothing.

        Unacknowledged messages are redelivered when their leases expire.
        """
        self._closed = True
        self._nacks.watch()
        long_polls = list(self._long_polls.values())
        for long_poll in long_polls:
            long_poll.cancel()
        await asyncio.gather(*long_polls, return_exceptions=True)
        await self._session.close()

    # --- subscriptions --------------------------------------------------------------------------

    async def subscribe(self, topic: str, expression: str | Sql = "*") -> None:
        """Subscribe to another topic, or replace the filter of a subscribed topic.

        Args:
            topic: The topic to receive from.
            expression: The filter: `*`, tags joined by `||`, or an `Sql` object.

        Raises:
            ConfigError, InvalidParameterError: The topic name or the filter is invalid.
            BrokerResponseError: A broker rejects the SQL filter.
        """
        subscription = subscribe(topic, expression, self._clock.wall_ms())
        await self._validate(subscription)
        if topic not in self._subscriptions:
            await self._initial_offsets.subscribed(self._offsets, topic)
        self._subscriptions[topic] = subscription
        await self._send_subscriptions()

    async def unsubscribe(self, topic: str) -> None:
        """Stop receiving from a topic. Messages already received can still be acknowledged."""
        self._subscriptions.pop(topic, None)
        self._initial_offsets.unsubscribed(topic)
        await self._send_subscriptions()

    # --- receiving ------------------------------------------------------------------------------

    async def receive(
        self, max_messages: int = 16, *, invisible_s: float = 30.0, wait_s: float = 20.0
    ) -> list[ReceivedMessage]:
        """Wait for messages and lease them for `invisible_s` seconds.

        Args:
            max_messages: The maximum number of messages, from 1 to `config.receive_max` (32 by
                default). The messages of one call usually come from one topic and broker group.
            invisible_s: The lease duration, at most 3 days. `change_invisible_duration` extends it.
            wait_s: How long to wait for a message; 0 does not wait.

        Returns:
            The messages, in queue order for each queue. Their `reconsume_times` counts earlier
            deliveries. The list is empty on timeout, or if the consumer is closed during the call.

        Raises:
            InvalidParameterError: An argument is out of range. Nothing took effect.
            RouteNotFoundError: None of the subscribed topics exists. Nothing took effect.
            BrokerResponseError: A broker rejected the request.
            ConnectFailedError, ConnectionLostError, RequestTimeoutError: No broker group responded
                in time. Any messages that were leased are redelivered when their leases expire.
        """
        self._check_receive(max_messages, invisible_s, wait_s)
        try:
            return await self._receive(max_messages, invisible_s, wait_s)
        except DLedgerError:
            if self._closed:
                return []
            raise

    async def wait_messages(self, wait_s: float = 20.0) -> bool:
        """Wait up to `wait_s` seconds until messages are available, without leasing any.

        This lets the caller decide how many messages to receive at the moment they arrive.

        Returns:
            `True` if messages were available, although another member may receive them first.
            `False` on timeout, or if a broker did not respond.

        Raises:
            RouteNotFoundError: None of the subscribed topics exists. Nothing took effect.
            ConnectFailedError, ConnectionLostError, RequestTimeoutError: No nameserver responds.
        """
        self._check_receive(1, 1.0, wait_s)
        try:
            return await self._wait(wait_s) is not None
        except DLedgerError:
            if self._closed:
                return False
            raise

    async def _receive(
        self, max_messages: int, invisible_s: float, wait_s: float
    ) -> list[ReceivedMessage]:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + wait_s
        # Even a non-blocking receive needs time for the request and its retries.
        retry_deadline = loop.time() + max(wait_s, self.config.session.operation_timeout_s)
        failures = 0
        hint: PopSource | None = None
        while True:
            found, error = await self._pop_once(max_messages, invisible_s, hint, retry_deadline)
            self._delivered(found)
            if found and self._hooks:
                found = self._apply_hooks(found)
            if found:
                return found
            if error is None:
                failures = 0
                left = deadline - loop.time()
                if left <= 0:
                    return []
                hint = await self._wait(left)
                continue
            failures += 1
            limit = deadline if isinstance(error, RouteNotFoundError) else retry_deadline
            if is_permanent(error) or loop.time() >= limit:
                raise error
            await asyncio.sleep(backoff_s(failures, 0.02, 0.5))

    # --- internals ------------------------------------------------------------------------------

    async def _pop_once(
        self, count: int, invisible_s: float, hint: PopSource | None, retry_deadline: float
    ) -> tuple[list[ReceivedMessage], DLedgerError | None]:
        """Pop from each subscribed topic and broker group in turn until one returns messages.

        If there are no messages, return an error if a broker denied permission or none responded.
        """
        loop = asyncio.get_running_loop()
        try:
            sources = await self._sources()
        except DLedgerError as error:
            return [], error
        sources = self._available(sources)
        if hint in sources:
            sources.remove(hint)
            sources.insert(0, hint)
        responded = False
        last: DLedgerError | None = None
        forbidden: DLedgerError | None = None
        for source in sources:
            subscription = self._subscription(source)
            if subscription is None:
                continue
            limit_s = min(self.config.leader_wait_s, retry_deadline - loop.time())
            try:
                if source.topic != self._retry.topic:
                    queues = self._queues(source)
                    await self._initial_offsets.ensure_committed(self._offsets, queues, limit_s)
                popped = await self._popper.pop(
                    source,
                    subscription,
                    count_max=count,
                    invisible_ms=max(1, round(invisible_s * 1000)),
                    from_newest=self._consume_from is ConsumeFrom.LATEST,
                    wait_s=0,
                    timeout_s=limit_s,
                )
            except DLedgerError as error:
                logger.debug(
                    "cannot receive messages from a broker group: source=%s error=%s", source, error
                )
                self._session.denials.record(error)
                if not self._session.has_leader(source.broker_name):
                    self._leaderless.add(source.broker_name)
                last = error
                if isinstance(error, PermissionDeniedError):
                    forbidden = error
                continue
            responded = True
            if source.topic == self._retry.topic:
                popped = self._own_retries(popped)
            self._leaderless.discard(source.broker_name)
            found = [message for message in popped if self._is_wanted(message, subscription)]
            if found:
                return found, None
        return [], forbidden or (None if responded else last)

    def _available(self, sources: list[PopSource]) -> list[PopSource]:
        """Drop the sources whose broker group is still without a leader, unless all are.

        The search for these leaders continues in the background.
        """
        down = {
            name
            for name in self._leaderless.intersection(source.broker_name for source in sources)
            if not self._session.has_leader(name)
        }
        for name in down:
            self._session.seek_leader(name)
        return [source for source in sources if source.broker_name not in down] or sources

    def _own_retries(self, messages: list[ReceivedMessage]) -> list[ReceivedMessage]:
        """Return the retries of subscribed topics. The others reappear for another member."""
        for message in messages:
            restore_dead_letter_topic(message, self._subscriptions)
        if self._retry.topic in self._subscriptions:
            return messages
        topics = {*self._subscriptions, self._retry.topic}
        return [message for message in messages if message.topic in topics]

    def _is_wanted(self, message: ReceivedMessage, subscription: Subscription) -> bool:
        """Return whether the tag matches; acknowledge a message that matched only by hash."""
        if subscription.matches(message.tags):
            return True
        task = start_task(self._skip(message))
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
        return False

    async def _skip(self, message: ReceivedMessage) -> None:
        try:
            await self._popper.ack(message)
        except DLedgerError as error:
            logger.debug(
                "cannot acknowledge a message that the subscription filtered out: id=%s error=%s",
                message.message_id,
                error,
            )

    async def _wait(self, left_s: float) -> PopSource | None:
        """Long-poll every topic and broker group; return a pair that has messages, or `None`."""
        wait_s = min(left_s, self.config.poll_s)
        for source in await self._sources():
            subscription = self._subscription(source)
            if source not in self._long_polls and subscription is not None:
                self._long_polls[source] = start_task(
                    self._popper.wait(source, subscription, wait_s), f"wait {source}"
                )
        long_polls = dict(self._long_polls)
        if not long_polls:  # no subscriptions
            await asyncio.sleep(wait_s)
            return None
        done, _ = await asyncio.wait(
            long_polls.values(), timeout=wait_s, return_when=asyncio.FIRST_COMPLETED
        )
        hint: PopSource | None = None
        has_failed = False
        for source, long_poll in long_polls.items():
            if long_poll not in done:
                continue
            self._long_polls.pop(source, None)
            if long_poll.cancelled() or long_poll.exception() is not None:
                has_failed = True
            elif long_poll.result():
                hint = source
        if has_failed and hint is None:
            await asyncio.sleep(min(left_s, 0.05))  # the next pop finds the leader
        return hint

    async def _sources(self) -> list[PopSource]:
        """Return the pairs of topic and broker group to pop from, rotated round robin."""
        sources: list[PopSource] = []
        missing: RouteNotFoundError | None = None
        for topic in self._subscriptions:
            try:
                sources.extend(await self._topic_sources(topic))
            except RouteNotFoundError as error:
                missing = error
        if not sources and missing is not None:
            raise missing
        self._round_robin += 1
        at = self._round_robin % max(1, len(sources))
        # Messages that failed in the group's push consumers wait in the retry topic.
        return sources[at:] + sources[:at] + await self._retry_sources()

    async def _topic_sources(self, topic: str) -> list[PopSource]:
        route = await self._session.route(topic)
        return [
            PopSource(topic, name)
            for name in sorted({q.broker_name for q in route.subscribe_queues})
        ]

    def _queues(self, source: PopSource) -> list[MessageQueue]:
        route = self._session.routes.route(source.topic)
        queues = () if route is None else route.subscribe_queues
        return [queue for queue in queues if queue.broker_name == source.broker_name]

    async def _retry_sources(self) -> list[PopSource]:
        """Return a `PopSource` for each broker group that has the retry topic, if it exists."""
        topic = self._retry.topic
        now = asyncio.get_running_loop().time()
        if self._session.routes.route(topic) is None:
            looked = self._retry_checked_s
            if looked is not None and now - looked < _RETRY_TOPIC_CHECK_S:
                return []
            self._retry_checked_s = now
        try:
            return await self._topic_sources(topic)
        except DLedgerError:
            return []

    def _subscription(self, source: PopSource) -> Subscription | None:
        if source.topic == self._retry.topic:
            return self._retry
        return self._subscriptions.get(source.topic)

    async def _validate(self, subscription: Subscription) -> None:
        await prefetch_route(self._session, subscription.topic)
        await check_subscription(self._session, self.group, subscription)

    def _data(self) -> ConsumerData:
        return ConsumerData(
            group=self.group,
            consume_type="CONSUME_POP",
            consume_from=self._consume_from.value,
            subscriptions=[to_subscription_data(entry) for entry in self._subscriptions.values()],
        )

    async def _send_subscriptions(self) -> None:
        if self._member is not None:
            self._member.data, self._member.topics = self._data(), list(self._subscriptions)
            await self._session.heartbeat_now()
