"""The asyncio simple consumer, which leases and acknowledges individual messages."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from random import Random
from typing import Final

from dledger.arguments import checked_methods
from dledger.client.cluster.heartbeats import Member
from dledger.client.config import SimpleConsumerConfig, one_of
from dledger.client.consumer.filters import MATCH_ALL, Sql, Subscription, subscribe, subscribe_all
from dledger.client.consumer.initial_offsets import InitialOffsets
from dledger.client.consumer.leasing_consumer import LeasingConsumer
from dledger.client.consumer.offset_requests import Offsets
from dledger.client.consumer.subscription_check import (
    check_consistent_filters,
    check_subscription,
    prefetch_route,
)
from dledger.client.hooks import HandleHook
from dledger.client.leasing.acks import error_of
from dledger.client.leasing.pop_requests import (
    FOR_CALLERS,
    Popper,
    PopRequest,
    PopSource,
    Terms,
    consumer_data,
)
from dledger.client.leasing.receiver import Accept, Receiver
from dledger.client.leasing.receives import Receives
from dledger.client.tasks import TaskSet
from dledger.clock import Clock
from dledger.errors import (
    ClientClosedError,
    ConfigError,
    DLedgerError,
)
from dledger.message import ReceivedMessage
from dledger.message.dead_letter_ids import restore_dead_letter_topic
from dledger.model import ConsumeFrom
from dledger.remoting.bodies.clients import ConsumerData
from dledger.tls.config import TlsConfig

logger = logging.getLogger(__name__)

# Both ranges keep one member from taking the retry of another member's topic again and again.
_OTHER_RETRY_MS: Final = (5_000, 10_000)  # until it is delivered again; varies to break a rhythm
_HEAD_START_S: Final = (0.05, 0.3)  # of the other members, when all of them are waiting


class _FilteringReceiver(Receiver):
    """A receiver that starts at `consume_from`, and returns only what this member subscribes to."""

    def __init__(
        self,
        popper: Popper,
        subscriptions: Mapping[str, Subscription],
        accept: Accept,
        consume_from: ConsumeFrom,
    ) -> None:
        super().__init__(popper, subscriptions, accept)
        self.offsets = Offsets(popper.session)
        self.initial_offsets = InitialOffsets(
            popper.session, popper.group, consume_from, 0, is_shared=True
        )
        self._from_newest = consume_from is ConsumeFrom.LATEST
        self._skips = TaskSet()
        self._other_topics: set[str] = set()  # about whose retries it has warned
        self._random = Random(popper.session.client_id)

    async def wait(self, source: PopSource, wait_s: float) -> bool:
        is_available = await super().wait(source, wait_s)
        if is_available and wait_s > 0 and self._other_topics and source.topic == self.retry_topic:
            await asyncio.sleep(self._random.uniform(*_HEAD_START_S))
        return is_available

    async def lease(self, request: PopRequest) -> list[ReceivedMessage]:
        source = request.source
        is_retry = source.topic == self.retry_topic
        if self._from_newest and not is_retry:
            route = self.popper.session.routes.route(source.topic)
            queues = () if route is None else route.subscribe_queues
            own = [queue for queue in queues if queue.broker_name == source.broker_name]
            await self.initial_offsets.ensure_committed(self.offsets, own, request.timeout_s)
        if (subscription := self._subscription(source)) is None:
            return []
        popped = await self.popper.pop(request, subscription, from_newest=self._from_newest)
        if is_retry:
            return self._own_retries(popped)
        if subscription.expression == MATCH_ALL:
            return popped
        return [message for message in popped if self._is_wanted(message, subscription)]

    def _own_retries(self, messages: list[ReceivedMessage]) -> list[ReceivedMessage]:
        """Return the retries of subscribed topics. The others keep their attempts, and return."""
        for message in messages:
            restore_dead_letter_topic(message, self.subscriptions)
        if self.retry_topic in self.subscriptions:
            return messages
        topics = set(self.topics)
        if others := [message for message in messages if message.topic not in topics]:
            if others[0].topic not in self._other_topics:
                self._other_topics.add(others[0].topic)
                text = "a retry waits for a member that subscribes to its topic: group=%s topic=%s"
                logger.warning(text, self.popper.group, others[0].topic)
            delay_ms = self._random.randint(*_OTHER_RETRY_MS)
            self._skips.spawn(self.popper.release_unused(others, delay_ms), "return retries")
        return [message for message in messages if message.topic in topics]

    def _is_wanted(self, message: ReceivedMessage, subscription: Subscription) -> bool:
        """Return whether the tag matches; acknowledge a message that matched only by hash."""
        if subscription.matches(message.tags):
            return True
        self._skips.spawn(self._skip(message), "skip message")
        return False

    async def _skip(self, message: ReceivedMessage) -> None:
        if error := await error_of(self.popper.ack(message)):
            text = "cannot acknowledge a message that the subscription filtered out: id=%s error=%s"
            logger.debug(text, message.message_id, error)


@checked_methods
class AsyncSimpleConsumer(LeasingConsumer):
    """A consumer that leases individual messages from any queue and acknowledges each one.

    There is no rebalancing and there are no offsets to commit. Use it as `async with
    AsyncSimpleConsumer(...) as consumer`, or call `start` and `close`.

    `run(handler)` and `async for` lease, renew, acknowledge and retry messages for you.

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
        manual_ack: bool = False,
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
            manual_ack: Require `with message:` or `ack` for each message of a handler or loop,
                in any thread or task. Its lease is renewed until then. At most
                `config.unacknowledged_max` messages can be waiting.
            hooks: Run around each handler call, and on the messages that an iterator or `receive`
                returns; see `dledger.client.hooks`. `receive` logs and leaves out a message for
                which a hook raises, and it is redelivered after `invisible_s`.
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
            manual_ack=manual_ack,
            hooks=hooks,
            config=config,
            clock=clock,
        )
        consume_from = one_of(ConsumeFrom, consume_from, "consume_from")
        if consume_from is ConsumeFrom.TIMESTAMP:
            raise ConfigError("consume_from", consume_from, "must be EARLIEST or LATEST")
        self._subscriptions = subscribe_all(subscriptions, self._clock.wall_ms())
        self._consume_from = consume_from
        receiver = _FilteringReceiver(self._popper, self._subscriptions, self._accept, consume_from)
        self._offsets, self._initial_offsets = receiver.offsets, receiver.initial_offsets
        self._receives = Receives(receiver, self.config)
        self._member: Member | None = None

    def __repr__(self) -> str:
        return f"<AsyncSimpleConsumer {self.group} topics={sorted(self._subscriptions)}>"

    # --- lifecycle ----------------------------------------------------------------------------

    async def start(self) -> None:
        """Join the consumer group. The brokers need not be running yet.

        If this fails, the consumer is closed.

        Raises:
            BrokerResponseError: A broker refuses an SQL filter, or a filter would narrow the
                group's.
            NotAdmittedError, PermissionDeniedError: Authentication failed, or the user lacks a
                permission.
            ClientClosedError: The consumer has been closed.
        """
        if self._closed:
            raise ClientClosedError("a closed consumer cannot be started again; make a new one")
        await self._session.start(self._loop_ends)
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

    # --- subscriptions --------------------------------------------------------------------------

    async def subscribe(self, topic: str, expression: str | Sql = "*") -> None:
        """Subscribe to another topic, or replace the filter of a subscribed topic.

        Args:
            topic: The topic to receive from.
            expression: The filter: `*`, tags joined by `||`, or an `Sql` object.

        Raises:
            ConfigError, InvalidParameterError: The topic name or the filter is invalid.
            BrokerResponseError: A broker refuses the SQL filter, or it would narrow the group's.
        """
        self._session.check_loop()
        subscription = subscribe(topic, expression, self._clock.wall_ms())
        await self._validate(subscription)
        if topic not in self._subscriptions:
            await self._initial_offsets.subscribed(self._offsets, topic)
        self._subscriptions[topic] = subscription
        self._receives.subscriptions_changed(topic)
        await self._send_subscriptions()

    async def unsubscribe(self, topic: str) -> None:
        """Stop receiving from a topic. Messages already received can still be acknowledged."""
        self._session.check_loop()
        self._subscriptions.pop(topic, None)
        self._receives.subscriptions_changed(topic)
        self._initial_offsets.unsubscribed(topic)
        await self._send_subscriptions()

    # --- receiving ------------------------------------------------------------------------------

    async def receive(
        self, max_messages: int = 16, *, invisible_s: float = 30.0, wait_s: float = 20.0
    ) -> list[ReceivedMessage]:
        """Wait for messages and lease them for `invisible_s` seconds.

        A waiting call can be given a message even while its process is frozen or cut off. That
        message is redelivered after `invisible_s`. A cancelled call releases its messages.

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
            BrokerResponseError: A broker refused the request.
            ConnectFailedError, ConnectionLostError, RequestTimeoutError: No broker group responded
                in time. Any messages that were leased are redelivered when their leases expire.
        """
        self._check_receive(max_messages, invisible_s, wait_s)
        return await self._receive(max_messages, Terms(invisible_s, FOR_CALLERS), wait_s)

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
            return await self._receives.wait(wait_s)
        except DLedgerError:
            if self._closed:
                return False
            raise

    # --- internals ------------------------------------------------------------------------------

    async def _validate(self, subscription: Subscription) -> None:
        await prefetch_route(self._session, subscription.topic)
        await check_subscription(self._session, self.group, subscription)
        await check_consistent_filters(self._session, self.group, [subscription])

    def _data(self) -> ConsumerData:
        return consumer_data(self.group, self._subscriptions.values(), self._consume_from)

    async def _send_subscriptions(self) -> None:
        if self._member is not None:
            self._member.data, self._member.topics = self._data(), list(self._subscriptions)
            await self._session.heartbeat_now()
