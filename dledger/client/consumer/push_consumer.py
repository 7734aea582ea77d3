"""The asyncio push consumer."""

from __future__ import annotations

import asyncio
import dataclasses
import datetime
import functools
import inspect
import logging
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from types import TracebackType
from typing import Any

from dledger.arguments import checked, checked_methods
from dledger.client.cluster.session import ClientSession
from dledger.client.config import PushConsumerConfig, nameserver_addresses, one_of
from dledger.client.consumer.ack_and_send import (
    Call,
    Delay,
    Outputs,
    OutputSender,
)
from dledger.client.consumer.auto_ack import AsyncMessageIterator, TaskAcks
from dledger.client.consumer.batch_collector import BatchCollector, OrderedBatchCollector
from dledger.client.consumer.coordinator import ConsumerCoordinator
from dledger.client.consumer.delivery_source import WorkSource
from dledger.client.consumer.filters import Sql, subscribe_all
from dledger.client.consumer.handler_runner import AsyncHandler, HandlerRunner, HookRunner
from dledger.client.consumer.loop_exit import loop_site
from dledger.client.consumer.manual_ack import ManualAckQueue
from dledger.client.consumer.pulled_inputs import PulledInputs
from dledger.client.consumer.time_limits import refuse_time_limit
from dledger.client.credentials import client_credentials
from dledger.client.handler_validation import FailureLog, check_handler
from dledger.client.hooks import HandleHook
from dledger.client.results import SendResult
from dledger.client.tasks import finish_closing
from dledger.client.typed_handlers import ListHandler, with_decoding, with_list_decoding
from dledger.clock import Clock, SystemClock
from dledger.errors import ClientClosedError, ConfigError, LocalProtocolError
from dledger.message import ReceivedMessage, validate_group
from dledger.message.payload_types import Payload
from dledger.model import ConsumeFrom, MessageModel, MessageQueue
from dledger.runtime import forks
from dledger.runtime.lifecycle import AsyncLifetime, start_task
from dledger.tls.config import TlsConfig, client_tls

logger = logging.getLogger(__name__)

type AsyncBatchHandler[P: Payload = Any] = ListHandler[P, Awaitable[object] | None]


@checked_methods
class AsyncPushConsumer(AsyncLifetime):
    """A consumer that prefetches messages from its share of the consumer group's queues.

    Use it as `async with AsyncPushConsumer(...) as consumer`, or call `start` and `close`. The
    queues are rebalanced when members join or leave. There are three ways to receive messages:

    * `await consumer.run(handler)` acknowledges a message when the handler returns.
    * `async for message in consumer` acknowledges it when the loop requests the next one.
    * `await consumer.poll(timeout_s)` acknowledges it when the same task polls again.

    Every message is delivered at least once, because its offset is committed only after it is
    acknowledged. Messages arrive in queue order, except for redeliveries after a failure; `ordered`
    keeps the order for those too. A broker failover skips no message and redelivers none whose
    offset was committed.

    Concurrency:
        Call methods on the event loop that ran `start`, unless they are marked as thread-safe.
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
        consume_from: ConsumeFrom | str | None = None,
        message_model: MessageModel | str = MessageModel.CLUSTERING,
        ordered: bool = False,
        manual_ack: bool = False,
        reconsume_max: int | None = None,
        hooks: Sequence[HandleHook] = (),
        config: PushConsumerConfig | None = None,
        clock: Clock | None = None,
    ) -> None:
        """Validate the arguments. No connection is made before `start`.

        Args:
            group: The consumer group. Its members share the messages and the committed offsets.
            subscriptions: A filter for each topic: `*`, tags joined by `||`, or a condition on
                properties such as `Sql("a > 5")`. A member stops at a message that only its group's
                wider filter accepts. A topic's queues are divided among its subscribers.
            nameserver: A `host:port` address, several joined by `;`, or a sequence of addresses.
                Defaults to the environment variable `DLEDGER_NAMESERVER`.
            tls: `True`, or a `TlsConfig` that names a CA. Defaults to the environment variables
                `DLEDGER_TLS`, `DLEDGER_TLS_CA` and so on, and to plain text if they are unset.
            access_key, secret_key: The user name and secret, if the cluster requires them. Default
                to `DLEDGER_ACCESS_KEY` and `DLEDGER_SECRET_KEY`, or to the file that
                `DLEDGER_CREDENTIALS` names.
            consume_from: The initial offset in a queue for which the group has no committed offset.
                By default, the first group of a topic that is kept until consumed starts at the
                oldest message, and any other group at the latest.
            message_model: With `CLUSTERING`, each message goes to one member. With `BROADCASTING`,
                every member receives every message and keeps its offsets in a local file.
            ordered: Process one message of each queue at a time, across all members. A failed
                message blocks its queue until it succeeds or is dead-lettered. All members must use
                the same value. Not available with `BROADCASTING`.
            manual_ack: Require `with message:`, `ack` or `nack` for each message, in any thread or
                task and in any order. After `close`, an unacknowledged message is redelivered, as
                are all later messages of its queue. At most `config.queue_messages_max` messages
                per queue can be unacknowledged.
            reconsume_max: The retry limit, in place of `config.reconsume_max`.
            hooks: Run around each handler call, and for each message that an iterator or `poll`
                returns; see `dledger.client.hooks`.
            config: Intervals and limits.
            clock: A replacement for the system clock, for tests.

        Raises:
            ConfigError, InvalidParameterError: An argument is invalid.
        """
        validate_group(group)
        if consume_from is not None:
            consume_from = one_of(ConsumeFrom, consume_from, "consume_from")
        message_model = one_of(MessageModel, message_model, "message_model")
        if ordered and message_model is MessageModel.BROADCASTING:
            raise ConfigError("ordered", True, "is not available with broadcasting")
        clock = clock or SystemClock()
        wanted = subscribe_all(subscriptions, clock.wall_ms())
        self.group = group
        self.config = config or PushConsumerConfig()
        if reconsume_max is not None:
            self.config = dataclasses.replace(self.config, reconsume_max=reconsume_max)
        self._session = ClientSession(
            self.config.session,
            nameserver_addresses(nameserver),
            clock,
            tls=client_tls(tls),
            credentials=client_credentials(access_key, secret_key),
        )
        self._reader = ConsumerCoordinator(
            self._session,
            group,
            wanted,
            consume_from,
            self.config,
            message_model,
            ordered=ordered,
            manual_ack=manual_ack,
        )
        self._ordered = ordered
        self._clock = clock
        self._deliveries = self._reader.deliveries
        self._inputs = PulledInputs(self._session, self._reader, ordered=ordered)
        self.failures = FailureLog(group)
        self.hooked = HookRunner(hooks, self._deliveries, self.failures, self._session, group)
        self._acks = TaskAcks(self._deliveries, self.hooked)
        self._handling = HandlerRunner(
            self._deliveries, self.failures, self.hooked, self.config.handler_timeout_s
        )
        self._started = False
        self._closed = False
        self._closing: asyncio.Task[None] | None = None
        self._closes_after_run = False
        self.handlers_outside = 0  # handlers running in threads of the blocking client

    def __repr__(self) -> str:
        return f"<AsyncPushConsumer {self.group} {self._reader!r}>"

    # --- lifecycle ----------------------------------------------------------------------------

    async def start(self) -> None:
        """Join the consumer group and start prefetching. The brokers need not be running yet.

        If this fails, the consumer is closed. A permission that is revoked later raises no error:
        the consumer logs it and resumes when the permission is restored.

        Raises:
            BrokerResponseError: A broker rejects an SQL filter, or a filter would narrow the
                group's.
            NotAdmittedError, PermissionDeniedError: Authentication failed, or the user lacks a
                permission.
            ConfigError: The offset file of a broadcasting consumer cannot be used.
            ClientClosedError: The consumer has been closed.
        """
        if self._closed:
            raise ClientClosedError("a closed consumer cannot be started again; make a new one")
        if not self._started:
            self._started = True
            forks.register_fork_handler(self)
            await self._session.start(self._loop_ends)
            try:
                await self._reader.start()
            except BaseException:
                self._closed = True
                self._deliveries.stop()
                self._reader.abandon()
                await self._session.close()
                raise

    def forked(self) -> None:
        """Mark the consumer as closed in a forked child. Called automatically."""
        self._closed = True

    def stop(self) -> None:
        """End iteration and `run` after the current message. You must still call `close`.

        Any thread may call this method.
        """
        if self._session.is_elsewhere:
            self._deliveries.request_stop()
            self._deliveries.call_soon(self.stop)
        else:
            self._deliveries.stop()

    async def close(self) -> None:
        """Stop delivery, wait for running handlers, commit offsets and leave the consumer group.

        Handlers have `config.drain_timeout_s` to finish. Messages that are still unacknowledged
        then are redelivered, including the current message of an iterator.

        A second call waits for the first. A call from a handler returns immediately, and `run`
        closes the consumer after all handlers have returned. If the call is cancelled, closing
        continues in the background.
        """
        self._session.check_loop()
        self._acks.on_closing()
        if self._handling.in_handler:
            self._closes_after_run = True
            self._deliveries.stop()
            return
        if not self._closed:
            self._closed = True
            self._deliveries.settlements.begin_close()
            if (error := sys.exception()) is not None:
                self._deliveries.exit_error = error
                if isinstance(error, Exception):
                    self._acks.on_consumer_error()
            if self._started:
                self._closing = start_task(self._close(), f"close {self.group}")
        if self._closing is not None:
            await asyncio.shield(self._closing)

    async def _close(self) -> None:
        settlements = self._deliveries.settlements
        self._deliveries.stop()
        try:
            async with asyncio.timeout(self.config.drain_timeout_s):
                await self._handling.wait_idle()
                await self._deliveries.wait_acknowledged()
                await settlements.wait_for_blocks()
        except TimeoutError:
            pass
        settlements.close()
        left = self._deliveries.unacknowledged
        if left:
            logger.warning(
                "messages that were not acknowledged will be delivered again: group=%s count=%d",
                self.group,
                left,
            )
        is_idle = self._handling.is_idle and not (
            self.handlers_outside or left or settlements.has_blocks
        )
        await self._reader.close(is_idle=is_idle)
        self._deliveries.forget_open()
        await self._session.close(unregisters=not self._deliveries.is_crashing)
        self._acks.close()

    async def _loop_ends(self) -> None:
        self._deliveries.abort_drain()  # no task is left to acknowledge anything
        self._deliveries.settlements.abort_wait()
        if self._closing is None:
            await self.close()
        else:
            await finish_closing(self._closing, self._session.close)

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Close the consumer.

        If the block raised no exception, first acknowledge the last message from `poll` or from a
        loop that ended with `break`.
        """
        if kind is None:
            self._acks.on_consumer_exit()
        await super().__aexit__(kind, error, trace)

    # --- delivery -----------------------------------------------------------------------------

    def __aiter__(self) -> AsyncIterator[ReceivedMessage]:
        """Iterate over messages until `stop` or `close`; see `messages`."""
        self._check_started()
        refuse_time_limit(self.config.handler_timeout_s)
        return AsyncMessageIterator(self._acks, None, loop_site(sys._getframe(1)))

    def messages(self, *, idle_timeout_s: float | None = None) -> AsyncIterator[ReceivedMessage]:
        """Return an iterator over incoming messages.

        A message is acknowledged when the same iterator is asked for the next one, or when its task
        calls `commit`. After `break` or `return`, it is also acknowledged when the task requests
        another message or leaves `async with` without an exception. If the loop has not read
        it, it is released instead. `break` and `return` are recognized only on CPython 3.15.

        In every other case the message is redelivered: first to this consumer after
        `redelivery_min_s`, then like a message whose handler failed. This includes the last message
        from `next`, `islice` or `zip`; call `commit` to acknowledge it.

        Args:
            idle_timeout_s: End the iteration after this many seconds without a message. By default,
                only `stop` or `close` ends it.

        Raises:
            ClientClosedError: The consumer is closed or was not started.
        """
        self._check_started()
        refuse_time_limit(self.config.handler_timeout_s)
        return AsyncMessageIterator(self._acks, idle_timeout_s)

    @inspect.markcoroutinefunction
    @checked
    def poll(self, timeout_s: float | None) -> Coroutine[Any, Any, ReceivedMessage | None]:
        """Wait for the next message; return `None` on timeout or after `stop`.

        The call acknowledges the calling task's previous message. To have that message redelivered,
        call its `nack` first. If the task fails or is cancelled, its unacknowledged message is
        redelivered immediately.

        Raises:
            ClientClosedError: The consumer is closed or was not started.
        """
        self._check_started()
        refuse_time_limit(self.config.handler_timeout_s)
        return self._acks.poll(timeout_s)

    def ack(self, message: ReceivedMessage) -> bool:
        """Acknowledge a message. Requires `manual_ack`. Thread-safe.

        Messages can be acknowledged in any order. The group's offset advances past a message once
        all earlier messages of its queue are acknowledged too.

        Returns:
            `True` if this call acknowledged the message. `False` if it was already acknowledged or
            rejected, if its `ack_and_send` has not succeeded, or if the consumer has lost the queue
            or is closed. In the last three cases the message is redelivered.

        Raises:
            LocalProtocolError: The consumer was created without `manual_ack`. Nothing took effect.
        """
        return self._acknowledged().acknowledge(message)

    def nack(
        self,
        message: ReceivedMessage,
        delay: float | datetime.timedelta | None = None,
        *,
        reason: object = "",
        dead_letter: bool = False,
    ) -> bool:
        """Reject a message, so that it is redelivered. Requires `manual_ack`. Thread-safe.

        Without `manual_ack`, use `ReceivedMessage.nack`.

        Args:
            message: The message that could not be processed.
            delay: The time until redelivery, in seconds or as a `timedelta`. By default it grows
                with each failure.
            reason: A description of the failure.
            dead_letter: Move the message to the dead-letter queue instead of redelivering it.

        Returns:
            Whether this call rejected the message; see `ack`.

        Raises:
            LocalProtocolError: The consumer was created without `manual_ack`. Nothing took effect.
        """
        deliveries = self._acknowledged()
        return deliveries.reject(message, delay, reason=reason, dead_letter=dead_letter)

    @inspect.markcoroutinefunction
    def ack_and_send(
        self,
        message: ReceivedMessage,
        outputs: Outputs,
        *,
        shard_key: str | None = None,
        delay: Delay = None,
        priority: int | None = None,
    ) -> Coroutine[Any, Any, list[SendResult]]:
        """Acknowledge a message and send its outputs, so that both take effect or neither does.

        An input has only one set of outputs per consumer group, within the deduplication window of
        its topic. If it is delivered again, a call for that delivery stores nothing. Outputs for
        other broker groups are recorded with the acknowledgement, and the broker forwards them.

        Unless the call succeeds, nothing else acknowledges the message, even if you catch the
        error. It is redelivered, or you can repeat the call.

        Args:
            message: A message that this consumer delivered.
            outputs: A message, or up to 256, for any topics. Each can have its own options; see
                `Message.with_shard_key`, `with_delay` and `with_priority`.
            shard_key, delay, priority: As for `AsyncProducer.send`, for all outputs.

        Returns:
            The results of the outputs, in order. If the input already has outputs, these are their
            results, with `deduplicated` set; an output that it lacks is left out. The list is
            empty if a rebalance has left the input to another member.

        Raises:
            QueueLostError: The broker does not know this consumer as the owner of the message's
                queue. After a rebalance, only a consumer with `manual_ack` gets this error. Nothing
                took effect if the error is `definite`.
            LocalProtocolError: The consumer is broadcasting, or another call for this delivery is
                running or has stored other outputs. Nothing took effect.
            DLedgerError: As for `AsyncProducer.send`.

        Durability:
            On return, a majority of replicas has the outputs and knows that the input is done.
        """
        call = Call(message, outputs, shard_key, delay, priority)
        return self._inputs.complete(call, self._outputs)

    @functools.cached_property
    def _outputs(self) -> OutputSender:
        return OutputSender(self._session, self.group, self._clock)

    def pause(self) -> None:
        """Suspend delivery until `resume`. Thread-safe, and allowed in a handler.

        Running handlers continue, while iterators and `poll` wait. The consumer stays in the group
        and keeps its queues, so no other member receives their messages. To release the queues,
        call `close`.
        """
        self._deliveries.pause()

    def resume(self) -> None:
        """Resume delivery after `pause`. Thread-safe."""
        self._deliveries.resume()

    @property
    def is_paused(self) -> bool:
        """Whether delivery is paused."""
        return self._deliveries.is_paused

    @inspect.markcoroutinefunction
    def commit(self) -> Coroutine[Any, Any, bool]:
        """Acknowledge the calling task's messages and commit the offsets now.

        Offsets are also committed every `config.commit_interval_s` and on `close`.

        Returns:
            `False` if one of these messages is redelivered nevertheless, because the consumer has
            lost its queue or its `ack_and_send` has not succeeded.

        Raises:
            DLedgerError: The offset of a queue could not be committed. The next commit retries it.

        Durability:
            On return, a majority of replicas has the offsets.
        """
        self._check_started()
        return self._commit(is_complete=self._acks.on_commit(self._deliveries.counts))

    async def _commit(self, *, is_complete: bool) -> bool:
        await self._reader.commit()
        return is_complete

    # --- handlers -----------------------------------------------------------------------------

    async def run[P: Payload](self, handler: AsyncHandler[P], *, concurrency: int = 1) -> None:
        """Call `handler` for each message until `stop` or `close`.

        A message is acknowledged when the handler returns. If the handler raises or calls the
        message's `nack`, the message is sent back to the broker and redelivered later, while other
        messages continue. Exceptions are logged. A `CancelledError` counts as a failure too, unless
        `run` was cancelled. If the handler returns a future, `run` waits for it and takes its
        outcome for the handler's. Each call has its own task and its own context variables.

        An exception that ends the program, such as `SystemExit`, propagates, and its message is
        redelivered. If `run` is cancelled, the messages being processed are redelivered, and `run`
        can be called again.

        Args:
            handler: A function or coroutine function that takes a message. A plain function blocks
                the event loop, so it must be fast. If its parameter is annotated with a dataclass,
                a `msgspec.Struct` or a pydantic model, it gets the body decoded from JSON, and the
                message in a second parameter. An invalid body becomes a dead letter at once.
            concurrency: The number of concurrent handler calls. Above 1, queue order is kept only
                if the consumer is `ordered`.

        Raises:
            LocalProtocolError: Calling the handler does not run its body, as with a generator
                function. The message is not acknowledged.
            ConfigError: `concurrency` is less than 1.
            ClientClosedError: The consumer is closed or was not started.
        """
        self._check_started()
        check_handler(handler, "the handler", awaits=True)
        handler = with_decoding(handler, is_manual=self._deliveries.is_manual)
        await self._run(handler, lambda: self._deliveries, concurrency)

    async def run_batches[P: Payload](
        self,
        handler: AsyncBatchHandler[P],
        *,
        count_max: int = 100,
        wait_s: float = 1.0,
        concurrency: int = 1,
    ) -> None:
        """Call `handler` with lists of messages until `stop` or `close`, as for bulk inserts.

        When the handler returns, all messages are acknowledged except those whose `nack` was
        called. If it raises, the messages are redelivered immediately, each in a list of its own.
        Only the failure of a single-message list counts towards that message's retry limit. In
        other respects this works like `run`.

        An `ordered` consumer passes the available messages of one queue without waiting for more.
        After an exception or a `nack`, the later messages of the queue wait for the failed one.

        Args:
            handler: A function or coroutine function that takes a list of messages or values.
            count_max: The maximum number of messages in a list, from 1 to 100,000.
            wait_s: How long the first message of a list waits for more.
            concurrency: The number of concurrent handler calls.

        Raises:
            ConfigError: An argument is out of range, or the consumer has both `ordered` and
                `manual_ack`.
            LocalProtocolError, ClientClosedError: See `run`.
        """
        self._check_started()
        check_handler(handler, "the handler", awaits=True)
        handler = with_list_decoding(handler, is_manual=self._deliveries.is_manual)
        self.batches(count_max, wait_s)  # validates the arguments
        self._reader.raise_prefetch_limit(count_max * (concurrency + 1))
        await self._run(handler, lambda: self.batches(count_max, wait_s), concurrency)

    def batches(self, count_max: int, wait_s: float) -> BatchCollector | OrderedBatchCollector:
        """Return a batch collector for one worker. For internal use; see `run_batches`."""
        if not self._ordered:
            return BatchCollector(self._deliveries, count_max, wait_s, self._clock.monotonic)
        if isinstance(self._deliveries, ManualAckQueue):
            raise ConfigError(
                "manual_ack", True, ("cannot be combined with `ordered` in run_batches")
            )
        return OrderedBatchCollector(self._deliveries, count_max, wait_s)

    async def _run(
        self,
        handler: Callable[[Any], object],
        source: Callable[[], WorkSource[Any]],
        concurrency: int,
    ) -> None:
        await self._handling.run(handler, source, concurrency, self.group)
        if self._closes_after_run:
            await self.close()
        self._deliveries.settlements.check()

    # --- assignment ---------------------------------------------------------------------------

    @property
    def assignment(self) -> list[MessageQueue]:
        """The queues currently assigned to this consumer, sorted."""
        return self._reader.assignment

    async def wait_assigned(self, timeout_s: float | None = 10.0) -> bool:
        """Wait for the first rebalance to complete; return `False` on timeout."""
        self._check_started()
        return await self._reader.wait_assigned(timeout_s)

    # --- internals ----------------------------------------------------------------------------

    @property
    def reader(self) -> ConsumerCoordinator:
        """The consumer's coordinator. For internal use."""
        return self._reader

    def _acknowledged(self) -> ManualAckQueue:
        if not isinstance(self._deliveries, ManualAckQueue):
            text = "ack() and nack() require a consumer created with manual_ack=True"
            raise LocalProtocolError(text)
        return self._deliveries

    def _check_started(self) -> None:
        self._session.check_open()
        if not self._started or self._closed:
            raise ClientClosedError("the consumer is closed or was not started")
