"""Consumer group membership of a push consumer: joining, rebalancing, pulling and committing.

The coordinator runs on one event loop. It puts the pulled messages into a `DeliveryQueue`, from
which any thread can take them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping

from dledger.client.cluster.heartbeats import Member
from dledger.client.cluster.session import ClientSession
from dledger.client.config import PushConsumerConfig
from dledger.client.consumer.admin_handlers import BrokerRequestHandlers, MemberState
from dledger.client.consumer.assigned_queues import AssignedQueues
from dledger.client.consumer.delivery_queue import Delivery, DeliveryQueue
from dledger.client.consumer.filters import Subscription, subscribe
from dledger.client.consumer.initial_offsets import InitialOffsets
from dledger.client.consumer.isolation import Isolation
from dledger.client.consumer.local_offsets import open_local_offsets
from dledger.client.consumer.manual_ack import ManualAckQueue
from dledger.client.consumer.ordering import LockRenewer, OrderedBuffer, QueueLocks
from dledger.client.consumer.process_queue import ProcessQueue
from dledger.client.consumer.progress_reporter import ProgressReporter
from dledger.client.consumer.rebalance import Rebalancer
from dledger.client.consumer.redelivery import UNLIMITED, BrokerRedelivery, LocalRedelivery
from dledger.client.consumer.subscription_check import (
    check_access,
    check_consistent_filters,
    check_subscription,
    prefetch_route,
    to_subscription_data,
)
from dledger.client.ignored_options import IgnoredOptions
from dledger.client.tasks import TaskSet
from dledger.client.tracing import Tracer
from dledger.codes import RETRY_PREFIX, RequestCode
from dledger.errors import DLedgerError, NotPermittedError
from dledger.model import ConsumeFrom, MessageModel, MessageQueue
from dledger.remoting.bodies.clients import ConsumerData
from dledger.remoting.bodies.queue_stats import decode_offset_table
from dledger.remoting.client import ClientConnection
from dledger.remoting.commands import Command

logger = logging.getLogger(__name__)

_CLOSE_DRAIN_S = 5.0


class ConsumerCoordinator:
    """One member of a consumer group, with its background tasks."""

    def __init__(
        self,
        session: ClientSession,
        group: str,
        subscriptions: Mapping[str, Subscription],
        consume_from: ConsumeFrom | None,
        config: PushConsumerConfig,
        message_model: MessageModel = MessageModel.CLUSTERING,
        *,
        ordered: bool = False,
        manual_ack: bool = False,
    ) -> None:
        self.group = group
        self._session = session
        self._subscriptions = dict(subscriptions)
        self._message_model = message_model
        self._retry_topic = ""
        self._ignored = IgnoredOptions(group)
        _warn_unused(self._ignored, config, consume_from, message_model)
        is_local = message_model is MessageModel.BROADCASTING or config.failed_messages == "local"
        # Consumers that retry locally read it too: replayed dead letters arrive there.
        if message_model is MessageModel.CLUSTERING:
            self._retry_topic = RETRY_PREFIX + group
            version = max(entry.version for entry in subscriptions.values())
            self._subscriptions[self._retry_topic] = subscribe(self._retry_topic, "*", version)
        is_unlimited = is_local and config.reconsume_max is None
        self._broker_redelivery = BrokerRedelivery(
            session,
            group,
            reconsume_max=UNLIMITED if is_unlimited else config.reconsume_max,
            timeout_s=config.session.operation_timeout_s,
            dead_letters_only=is_local or ordered,
        )
        self._consume_from = consume_from or ConsumeFrom.LATEST
        self._initial_offsets = InitialOffsets(
            session,
            group,
            consume_from,
            config.consume_timestamp_ms,
            is_shared=message_model is MessageModel.CLUSTERING,
        )
        self._config = config
        self._tracer = Tracer(session, group) if config.trace else None
        self._tasks = TaskSet()
        self._member: Member | None = None
        self._locks: QueueLocks | None = None
        self._ordered_buffer: OrderedBuffer[Delivery] | None = None
        if ordered:
            self._locks = _queue_locks(session, group, config)
            self._ordered_buffer = OrderedBuffer(self._locks.is_held)
        self._unbalanced = asyncio.Event()
        make = ManualAckQueue if manual_ack else DeliveryQueue
        self.deliveries = make(
            ordered_buffer=self._ordered_buffer,
            lost=self._lost,
            check_resets=self._check_resets,
            wall_ms=session.wall_ms,
            local=LocalRedelivery(config.redelivery_min_s, config.redelivery_max_s),
            broker=self._broker_redelivery,
            tracer=self._tracer,
        )
        self._isolation = Isolation(
            session,
            self.deliveries,
            self._broker_redelivery,
            lambda timeout_s: self.commit(timeout_s=timeout_s),
        )
        self._queues = AssignedQueues(
            session,
            group,
            self._subscriptions,
            self._initial_offsets,
            config,
            self.deliveries,
            retry_topic=self._retry_topic,
            locks=self._locks,
            ordered_buffer=self._ordered_buffer,
            isolation=None if is_unlimited else self._isolation,
            changed=self._unbalanced.set,
        )
        self._rebalance = Rebalancer(
            session,
            group,
            self._subscriptions,
            config,
            message_model,
            self._queues,
            retry_topic=self._retry_topic,
            unbalanced=self._unbalanced,
        )
        self._reporter = ProgressReporter(
            group, self.deliveries, self._current_windows, lambda: self.last_error
        )

    def __repr__(self) -> str:
        return (
            f"<ConsumerCoordinator {self.group} queues={len(self._queues.windows)} "
            f"{self.deliveries!r}>"
        )

    # --- lifecycle ----------------------------------------------------------------------------

    async def start(self) -> None:
        """Join the consumer group and start pulling. The brokers need not be running yet.

        Raises:
            BrokerResponseError: A broker rejects an SQL filter, or a filter would narrow the
                group's.
            NotAdmittedError, NotPermittedError: Authentication failed, or the user lacks a
                permission.
            ConfigError: The offset file of a broadcasting consumer cannot be used.
        """
        self._initial_offsets.started()
        self.deliveries.start()
        if self._message_model is MessageModel.BROADCASTING:
            self._queues.offsets = open_local_offsets(self._session, self.group, self._config)
        for topic, subscription in self._subscriptions.items():
            await prefetch_route(self._session, topic)
            self._ignored.check_pulled(self._session.routes.route(topic))
            await check_subscription(self._session, self.group, subscription)
        is_shared = self._message_model is MessageModel.CLUSTERING
        check = check_consistent_filters if is_shared else check_access
        await check(self._session, self.group, self._subscriptions.values())
        data = ConsumerData(
            group=self.group,
            consume_type="CONSUME_PASSIVELY",
            message_model=self._message_model.value,
            consume_from=self._consume_from.value,
            subscriptions=[to_subscription_data(entry) for entry in self._subscriptions.values()],
        )
        self._member = self._session.join(data, list(self._subscriptions), self._unbalanced.set)
        self._session.on_route_change(self._rebalance.route_changed)
        self._session.request_handlers[RequestCode.RESET_CONSUMER_CLIENT_OFFSET] = (
            self._on_offset_reset
        )
        self._register_request_handlers(data)
        await self._session.heartbeat_now()
        if is_shared:
            await check_consistent_filters(self._session, self.group, self._subscriptions.values())
        topics = [topic for topic in self._subscriptions if topic != self._retry_topic]
        await self._initial_offsets.record_all(self._queues.offsets, topics)
        if self._tracer is not None:
            self._tracer.start()
        self._tasks.spawn(self._rebalance.run(), f"rebalance {self.group}")
        self._tasks.spawn(self._queues.commit_forever(), f"commit {self.group}")
        self._tasks.spawn(self._reporter.run(), f"progress {self.group}")
        if self._locks is not None:
            keeper = LockRenewer(
                self._locks,
                lambda: list(self._queues.windows.values()),
                self._queues.forget,
                renew_s=self._config.lock_renew_s,
            )
            self._tasks.spawn(keeper.run(), f"locks {self.group}")

    def _register_request_handlers(self, data: ConsumerData) -> None:
        view = MemberState(
            group=self.group,
            ordered=self._ordered_buffer is not None,
            started_ms=self._session.wall_ms(),
            subscriptions=data.subscriptions,
            windows=self._current_windows,
            reports=self._reporter.reports,
            properties=self._reporter.properties,
            consume_directly=self.deliveries.offer_first if self._ordered_buffer is None else None,
        )
        BrokerRequestHandlers(self._session, view).register()

    def _current_windows(self) -> Mapping[MessageQueue, ProcessQueue]:
        self.deliveries.apply_finished()
        return self._queues.windows

    def abandon(self) -> None:
        """Unlock a broadcasting consumer's local offset file after `start` has failed."""
        self._queues.offsets.close()

    async def close(self, *, is_idle: bool = True) -> None:
        """Stop pulling and commit the offsets. Membership ends when the session closes.

        Args:
            is_idle: Whether all handlers have returned. If so, queues with an unacknowledged
                message are unlocked too.
        """
        self.deliveries.close()
        tasks = self._tasks.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)  # a rebalance may still add a queue
        await self._queues.stop_reading()
        await self._isolation.close()
        await self._broker_redelivery.drain(_CLOSE_DRAIN_S)
        await self._queues.close(is_idle=is_idle)
        if self._tracer is not None:
            await self._tracer.close()

    # --- queues and offsets -------------------------------------------------------------------

    @property
    def assignment(self) -> list[MessageQueue]:
        """The assigned queues, sorted, excluding those of the retry topic."""
        return sorted(queue for queue in self._queues.windows if queue.topic != self._retry_topic)

    @property
    def queues(self) -> AssignedQueues:
        """The assigned queues with their offsets."""
        return self._queues

    @property
    def last_denial(self) -> NotPermittedError | None:
        """The error that blocks pulling, if the user has lost a permission since the start."""
        return self._session.denials.last

    @property
    def last_error(self) -> DLedgerError | None:
        """The last error that prevented a rebalance, if any."""
        return self._rebalance.last_error

    def raise_prefetch_limit(self, messages_max: int) -> None:
        """Raise the prefetch limit of each queue to at least `messages_max`. Thread-safe."""
        self._queues.raise_prefetch_limit(messages_max)

    async def wait_assigned(self, timeout_s: float | None) -> bool:
        """Wait for the first rebalance; return `False` on timeout."""
        return await self._rebalance.wait_balanced(timeout_s)

    async def commit(self, *, timeout_s: float | None = None) -> None:
        """Commit the offsets of all assigned queues.

        Raises:
            BrokerResponseError, ConnectFailedError, ConnectionLostError, RequestTimeoutError: The
                commit of a queue failed. The other queues were still attempted.
        """
        await self._queues.commit(timeout_s=timeout_s)

    # --- internals ----------------------------------------------------------------------------

    def _lost(self, window: ProcessQueue) -> None:
        self._queues.forget(window)

    def _check_resets(self, done: Callable[[], None]) -> None:
        async def check() -> None:
            try:
                await self._queues.follow_resets()
            finally:
                done()

        self._tasks.spawn(check(), f"check resets {self.group}")

    def _on_offset_reset(self, _connection: ClientConnection, command: Command) -> None:
        """Handle RESET_CONSUMER_CLIENT_OFFSET: restart the listed queues at their new offsets."""
        if command.ext.get("group") != self.group:
            return
        for queue, offset in decode_offset_table(command.body).items():
            window = self._queues.windows.get(queue)
            if window is not None:
                self._tasks.spawn(self._queues.restart_at(window, offset), f"move {self.group}")


def _queue_locks(session: ClientSession, group: str, config: PushConsumerConfig) -> QueueLocks:
    return QueueLocks(
        session, group, valid_s=config.lock_valid_s, now_s=lambda: session.now_ms() / 1000
    )


def _warn_unused(
    ignored: IgnoredOptions,
    config: PushConsumerConfig,
    consume_from: ConsumeFrom | None,
    message_model: MessageModel,
) -> None:
    """Warn about the settings that do not apply to this kind of consumer."""
    ignored.check_timestamp(consume_from, config.consume_timestamp_ms)
    if message_model is MessageModel.CLUSTERING:
        if config.offset_directory:
            ignored.warn("offset_directory", "only broadcasting consumers keep offsets in a file")
    elif config.strategy != PushConsumerConfig.strategy:
        ignored.warn("strategy", "a broadcasting consumer reads all queues")
