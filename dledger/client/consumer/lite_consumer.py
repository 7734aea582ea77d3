"""The asyncio consumer of lite topics."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from dledger.arguments import checked_methods
from dledger.client.config import SimpleConsumerConfig
from dledger.client.consumer.filters import subscribe
from dledger.client.consumer.give_backs import gives_back
from dledger.client.consumer.leasing_consumer import LeasingConsumer, lease_ms
from dledger.client.consumer.lite_subscriptions import LiteSubscriptions, Start
from dledger.client.hooks import HandleHook
from dledger.client.leasing.pop_requests import Popper, PopRequest, PopSource, Terms, consumer_data
from dledger.client.leasing.receiver import Accept, Receiver
from dledger.client.leasing.receives import Receives
from dledger.clock import Clock
from dledger.codes import ResponseCode
from dledger.errors import (
    BrokerResponseError,
    ClientClosedError,
    InvalidParameterError,
)
from dledger.jobs import Ending
from dledger.message import ReceivedMessage, validate_topic
from dledger.model import ConsumeFrom
from dledger.remoting.bodies.pop import Outcome
from dledger.tls.config import TlsConfig

_CLOSE_TIMEOUT_S: Final = 2.0
_REJECT_LEASE_MS: Final = 30_000


class _LiteReceiver(Receiver):
    """The receiver of the lite topics below a parent, which is in one broker group."""

    is_lite = True

    def __init__(self, popper: Popper, subscriptions: LiteSubscriptions, accept: Accept) -> None:
        super().__init__(popper, {}, accept)
        self._lite = subscriptions

    async def discover(self) -> list[PopSource]:
        return [await self._lite.source()]

    def can_wait(self, source: PopSource) -> bool:
        return True

    async def lease(self, request: PopRequest) -> list[ReceivedMessage]:
        version = self._lite.version
        try:
            found, evicted = await self.popper.pop_lite(request)
        except BrokerResponseError as error:
            if error.code == ResponseCode.SUBSCRIPTION_NOT_LATEST:
                await self._lite.renew(version)
            elif error.code == ResponseCode.TOPIC_NOT_EXIST:  # it may be in another broker group
                await self.popper.session.route(request.source.topic, refresh=True)
            raise  # the caller retries
        self._lite.note_evicted(evicted, version)
        return found


@checked_methods
class AsyncLiteConsumer(LeasingConsumer):
    """A consumer of the lite topics below one parent topic.

    Use it as `async with AsyncLiteConsumer(...) as consumer`, or call `start` and `close`.

    A consumer group receives the messages of each lite topic in order: the next message is
    delivered when the previous one is acknowledged or dead-lettered. Lite topics do not wait for
    each other, and those with messages take turns. Leases, acknowledgements and retries work as for
    `AsyncSimpleConsumer`. Positions and subscriptions survive a failover.

    Concurrency:
        Call all methods on the event loop that ran `start`. Concurrent `receive` calls are allowed.
    """

    _is_lite = True

    def __init__(
        self,
        group: str,
        topic: str,
        *,
        lite_topics: Iterable[str] | str = (),
        on_takeover: Callable[[str], object] | None = None,
        nameserver: str | Sequence[str] | None = None,
        tls: TlsConfig | bool | None = None,
        access_key: str | None = None,
        secret_key: str | None = None,
        manual_ack: bool = False,
        hooks: Sequence[HandleHook] = (),
        config: SimpleConsumerConfig | None = None,
        clock: Clock | None = None,
    ) -> None:
        """Validate the arguments. No connection is made before `start`.

        Args:
            group: The consumer group.
            topic: The parent topic.
            lite_topics: The lite topics to subscribe to at the start, or `"*"` for all.
            on_takeover: Called with the name of each lite topic that another client of an exclusive
                group takes over: at once while a `receive` waits, otherwise within 30 s. Calls run
                one at a time and may use the consumer. An awaitable result is awaited, and an
                exception is logged. `LiteConsumer` makes the calls in a separate thread.
            nameserver, tls, access_key, secret_key: The connection settings; see `AsyncProducer`.
            manual_ack, hooks, config, clock: As for `AsyncSimpleConsumer`.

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
        validate_topic(topic)
        self.topic = topic
        self._subscriptions = LiteSubscriptions(
            self._session, group, topic, lite_topics, on_takeover
        )
        receiver = _LiteReceiver(self._popper, self._subscriptions, self._accept)
        self._receives = Receives(receiver, self.config)

    def __repr__(self) -> str:
        count = len(self.lite_topics)
        return f"<AsyncLiteConsumer {self.group} topic={self.topic} lite_topics={count}>"

    @property
    def lite_topics(self) -> frozenset[str]:
        """The subscriptions. One that is taken over drops out; see `on_takeover`."""
        return self._subscriptions.names

    async def start(self) -> None:
        """Join the consumer group and subscribe. The brokers need not be running yet.

        If this fails, the consumer is closed.

        Raises:
            ClientClosedError: The consumer has been closed.
            RouteNotFoundError, BrokerResponseError: As for `subscribe`.
        """
        if self._closed:
            raise ClientClosedError("a closed consumer cannot be started again; make a new one")
        await self._session.start(self._loop_ends)
        try:
            await self._subscriptions.start(self._clock)
            data = consumer_data(self.group, [subscribe(self.topic, "*", 0)], ConsumeFrom.LATEST)
            self._session.join(data, [self.topic], lambda: None)
            await self._session.heartbeat_now()
        except BaseException:
            await self.close()
            raise

    async def _disconnect(self, caller: asyncio.Task[object] | None) -> None:
        await self._subscriptions.close(_CLOSE_TIMEOUT_S, caller)
        await super()._disconnect(caller)

    # --- subscriptions --------------------------------------------------------------------------

    async def subscribe(
        self,
        lite_topic: Iterable[str] | str,
        *,
        start: Start | None = None,
        last: int | None = None,
    ) -> None:
        """Subscribe to lite topics, which need not exist yet, or with `"*"` to all.

        By default the consumer group continues where it stopped, or starts at the oldest message.
        In an exclusive group, this takes the lite topic over from its current subscriber. During a
        failover the request is retried, and from feature level 4 on it takes effect only once.

        Args:
            lite_topic: One name or many. The broker accepts all of them or none.
            start: Move the whole group to `EARLIEST`, `LATEST`, the `queue_offset` of a message, or
                a timezone-aware time.
            last: Move the whole group to this many messages before the end. Dead letters that were
                replayed to other groups do not count, within the call's newest 20,000 messages.

        Raises:
            InvalidParameterError: An argument is invalid. Nothing took effect.
            RouteNotFoundError: The parent topic does not exist. Nothing took effect.
            BrokerResponseError: The topic is not a parent, or a subscription limit is reached.
            ConnectFailedError, ConnectionLostError, RequestTimeoutError: The outcome is unknown.
        """
        await self._subscriptions.add(lite_topic, start, last)

    async def unsubscribe(self, lite_topic: Iterable[str] | str) -> None:
        """Stop receiving from one lite topic or many. The consumer group keeps its positions.

        Messages already received can still be acknowledged. Raises like `subscribe`.
        """
        await self._subscriptions.remove(lite_topic)

    # --- receiving ------------------------------------------------------------------------------

    async def receive(
        self,
        max_messages: int = 16,
        *,
        invisible_s: float = 30.0,
        wait_s: float = 20.0,
        per_topic: int = 1,
    ) -> list[ReceivedMessage]:
        """Wait for messages and lease them for `invisible_s` seconds.

        A cancelled call releases its messages.

        Args:
            max_messages, invisible_s, wait_s: As for `AsyncSimpleConsumer.receive`.
            per_topic: The most messages from one lite topic. With 1, the messages of a call can be
                processed concurrently. More is faster for a busy lite topic, but the caller must
                then process its messages in order, and stop at the first that fails. Give the later
                ones back too, or the lite topic waits for their leases. A consumer with hooks
                always gets one.

        Returns:
            The messages; `lite_topic` names the origin of each. The list is empty on timeout, or if
            the consumer is closed during the call.

        Raises:
            DLedgerError: As for `AsyncSimpleConsumer.receive`.
        """
        self._check_receive(max_messages, invisible_s, wait_s)
        if per_topic < 1:
            raise InvalidParameterError(f"invalid per_topic {per_topic}: expected at least 1")
        if per_topic > 1 and self._hooks:
            # A hook that fails for one message must not let its successors through.
            per_topic = 1
        return await self._receive(max_messages, Terms(invisible_s, per_topic=per_topic), wait_s)

    @gives_back
    async def reject(self, message: ReceivedMessage, reason: object = "") -> None:
        """Move a message to the group's dead-letter queue, so that its lite topic continues.

        Raises:
            ReceiptHandleError: This consumer no longer holds the message. Nothing took effect.
            DLedgerError: As for `AsyncSimpleConsumer.reject`.
        """
        self._give_back(message)
        # Renewing the lease proves that no other member has processed the message meanwhile.
        await self._popper.change(message, _REJECT_LEASE_MS)
        await super().reject(message, reason)

    @gives_back
    async def suspend(self, message: ReceivedMessage, seconds: float) -> None:
        """Return a message, and pause its lite topic for the consumer group for `seconds`.

        The delivery does not count toward the retry limit, so this suits rate limits. With
        `per_topic` above 1, also suspend the later messages received from that lite topic. The
        errors are those of `ack`.
        """
        pause_ms, outcome = lease_ms(seconds), Outcome(Ending.SNOOZED)
        self._give_back(message)
        if message.delivery_state is not None and message.delivery_state.receipt_change:
            await self._popper.change(message, pause_ms, outcome=outcome)  # it is uncounted already
        else:
            await self._popper.release(message, pause_ms, outcome)
