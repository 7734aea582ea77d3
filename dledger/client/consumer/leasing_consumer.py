"""The base of the consumers that lease individual messages and acknowledge each one."""

from __future__ import annotations

import asyncio
import functools
import inspect
import logging
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from types import TracebackType
from typing import Any, Self

from dledger.arguments import checked_methods
from dledger.client.cluster.session import ClientSession
from dledger.client.config import INVISIBLE_MAX_S, SimpleConsumerConfig, nameserver_addresses
from dledger.client.consumer.ack_and_send import (
    UNSENT_REASON,
    Call,
    Delay,
    Input,
    Outputs,
    OutputSender,
    input_id,
    is_transient,
)
from dledger.client.consumer.auto_ack import AsyncMessageIterator, TaskAcks, Unacked
from dledger.client.consumer.give_backs import gives_back
from dledger.client.consumer.handler_runner import AsyncHandler, HandlerRunner, HookRunner
from dledger.client.consumer.inbox_records import may_acknowledge
from dledger.client.consumer.lease_outcomes import LeaseOutcomes
from dledger.client.consumer.leased_deliveries import LeasedDeliveries
from dledger.client.consumer.loop_bodies import DEFERRAL_S, LoopBodies, TrackedIterator
from dledger.client.consumer.loop_exit import LoopExit, LoopSite, loop_site
from dledger.client.consumer.time_limits import refuse_time_limit
from dledger.client.consumer.unsent_inputs import UnsentInputs
from dledger.client.credentials import client_credentials
from dledger.client.handler_validation import FailureLog, check_handler
from dledger.client.hooks import AsyncHookError, HandleHook, handle_hooks
from dledger.client.ignored_options import IgnoredOptions, NackWatch
from dledger.client.leasing.pop_requests import FOR_HANDLERS, Popper, Terms, receipt_of
from dledger.client.leasing.receiver import HookFilter
from dledger.client.leasing.receives import Receives
from dledger.client.results import SendResult
from dledger.client.tasks import TaskSet, finish_closing
from dledger.client.typed_handlers import with_decoding
from dledger.clock import Clock, SystemClock
from dledger.errors import (
    DLedgerError,
    InvalidParameterError,
    ReceiptHandleError,
)
from dledger.jobs import Ending
from dledger.message import Message, ReceivedMessage, validate_group
from dledger.message.delivery_state import DeliveryState, Phase, next_delivery_number
from dledger.message.payload_types import Payload
from dledger.remoting.bodies.dedup import AckAndSend
from dledger.remoting.bodies.pop import Outcome
from dledger.runtime.lifecycle import AsyncLifetime, shielded, start_task
from dledger.tls.config import TlsConfig, client_tls

logger = logging.getLogger(__name__)

_EXTENDED = Outcome(is_isolated=False)
_POSTPONED = Outcome(Ending.POSTPONED)


def lease_ms(seconds: float) -> int:
    """Convert a lease's remaining time to milliseconds, or raise `InvalidParameterError`."""
    if not 0 <= seconds <= INVISIBLE_MAX_S:
        raise InvalidParameterError(f"invalid seconds {seconds}: expected 0 to {INVISIBLE_MAX_S}")
    return round(seconds * 1000)


def _rollback_error(message: ReceivedMessage) -> ReceiptHandleError | None:
    state = message.delivery_state
    if (
        state is None
        or not state.records
        or state.is_dead_letter
        or may_acknowledge(message, state)
    ):
        return None
    return ReceiptHandleError(
        f"message {message.message_id} cannot be acknowledged, because the inbox rolled its work "
        "back: let it be redelivered; to extend a lease, pass extend=True"
    )


def _unsent_error(message: ReceivedMessage) -> ReceiptHandleError:
    return ReceiptHandleError(
        f"message {message.message_id} cannot be acknowledged, because {UNSENT_REASON}: repeat "
        "that call, reject the message, or let it be redelivered"
    )


@checked_methods
class LeasingConsumer(AsyncLifetime):
    """The connection of a simple or lite consumer, and its operations on received messages."""

    _is_lite = False
    _receives: Receives

    def __init__(
        self,
        group: str,
        *,
        nameserver: str | Sequence[str] | None,
        tls: TlsConfig | bool | None,
        access_key: str | None,
        secret_key: str | None,
        manual_ack: bool,
        hooks: Sequence[HandleHook],
        config: SimpleConsumerConfig | None,
        clock: Clock | None,
    ) -> None:
        validate_group(group)
        self._clock = clock or SystemClock()
        self.group = group
        self.config = config or SimpleConsumerConfig()
        self._session = ClientSession(
            self.config.session,
            nameserver_addresses(nameserver),
            self._clock,
            tls=client_tls(tls),
            credentials=client_credentials(access_key, secret_key),
        )
        self._hooks = handle_hooks(hooks)
        self._nacks = NackWatch(
            IgnoredOptions(group), "call change_invisible_duration() or reject()"
        )
        self._popper = Popper(self._session, group, has_handlers=True)
        self._handler_terms = Terms(self.config.lease_s, FOR_HANDLERS)
        self._hook_filter = HookFilter(self._popper, self._hooks)
        self._unsent = UnsentInputs(group)
        self._closed = False
        self._outcomes = LeaseOutcomes(
            self._popper, self._unsent, self.config, is_lite=self._is_lite
        )
        self.deliveries = LeasedDeliveries(
            self._lease_for_handlers, self._outcomes, self.config, is_manual=manual_ack
        )
        self._settlements = self.deliveries.settlements
        self.failures = FailureLog(group)
        self.hooked = HookRunner(hooks, self.deliveries, self.failures, self._session, group)
        self._acks = TaskAcks(self.deliveries, self.hooked, self.deliveries.left_task)
        self._handling = HandlerRunner(
            self.deliveries, self.failures, self.hooked, self.config.handler_timeout_s
        )
        self._closes_after_run = False
        self._bodies = LoopBodies()
        self._deferred_closes = TaskSet()
        self._closing: asyncio.Task[None] | None = None

    # --- lifecycle ----------------------------------------------------------------------------

    def stop(self) -> None:
        """End iteration and `run` after the current message. You must still call `close`.

        Any thread may call this method.
        """
        if self._session.is_elsewhere:
            self.deliveries.request_stop()
            self.deliveries.call_soon(self.stop)
        else:
            self.deliveries.stop()

    async def close(self) -> None:
        """Stop delivery, wait for running handlers and `with message:` blocks, and disconnect.

        Messages of handlers and iterators that the application has not read are released at once.
        Other unacknowledged messages are redelivered when their leases expire. To limit the wait,
        set `config.drain_timeout_s` or cancel the call, after which closing continues by itself.
        Further calls do nothing.

        A call from a running handler, or from a task that it has started, returns immediately.
        `run` then closes the consumer after all handlers have returned. Likewise, any call during
        the body of a `for` loop returns immediately. The consumer then closes when the loop ends,
        and at the latest with its `with` block or after `drain_timeout_s` (5 minutes if unset).
        """
        self._session.check_loop()
        self.stop()
        if self._bodies.defer_close():
            self._limit_deferral(self.close)
            return
        if self._handling.below_handler:  # the wait for it might never end
            self._closes_after_run = True
            return
        self._settlements.begin_close()
        try:
            await self._acks.wait_for_cancelled()
            await self._wait_for_handlers()
        except asyncio.CancelledError:  # ends only that wait
            await self._close_once()
            raise
        await self._close_once()

    def _close_once(self) -> asyncio.Future[None]:
        if self._closing is None:
            self._acks.on_closing()
            self._closed = True
            self._nacks.watch()
            self._receives.stop()
            self._closing = start_task(self._close(asyncio.current_task()), f"close {self.group}")
        return shielded(self._closing)

    async def _close(self, caller: asyncio.Task[object] | None) -> None:
        self._deferred_closes.cancel()
        await self.deliveries.close()
        self._acks.close()
        await self._disconnect(caller)

    async def _disconnect(self, caller: asyncio.Task[object] | None) -> None:
        """End the connections, and all background tasks but `caller`."""
        await self._receives.close()
        await self._session.close()

    def _limit_deferral(self, close: Callable[[], Awaitable[None]]) -> None:
        """Close after a timeout: a saved iterator can make a loop look as if it had not ended."""
        if self._closing is None:
            self._deferred_closes.spawn(self._close_after_timeout(close), "close consumer")

    async def _close_after_timeout(self, close: Callable[[], Awaitable[None]]) -> None:
        timeout_s = self.config.drain_timeout_s
        await asyncio.sleep(DEFERRAL_S if timeout_s is None else timeout_s)
        if self._bodies.running:
            logger.warning("closing a consumer whose loop has not ended: group=%s", self.group)
            self._bodies.abandon()
            await close()

    async def _loop_ends(self) -> None:
        self._bodies.abandon()
        self._settlements.abort_wait()
        if self._closing is None:
            await self.close()
        else:
            await finish_closing(self._closing, self._session.close)

    async def _wait_for_handlers(self) -> None:
        if self._closed:
            return
        if self._settlements.has_blocks or not self._handling.is_idle:
            logger.info("waiting for running handlers: group=%s", self.group)
        with suppress(TimeoutError):
            async with asyncio.timeout(self.config.drain_timeout_s):
                await self._handling.wait_idle()
                await self.deliveries.wait_passed_on()

    async def __aenter__(self) -> Self:
        """Start the consumer and return it."""
        self._bodies.is_in_with_block = True
        return await super().__aenter__()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Close the consumer. Without an exception, first acknowledge a message left by `break`."""
        if kind is None:
            self._acks.on_consumer_exit()
        self._bodies.abandon()
        await super().__aexit__(kind, error, trace)

    # --- handlers and iteration ---------------------------------------------------------------

    async def run[P: Payload](self, handler: AsyncHandler[P], *, concurrency: int = 1) -> None:
        """Call `handler` for each message until `stop` or `close`.

        A message is leased when a handler is free, and the lease is renewed while the handler runs.
        It is acknowledged when the handler returns. If the handler raises or calls the message's
        `nack`, the message is redelivered after a growing delay, and dead-lettered after the
        group's `retry_max` retries. Exceptions and errors of brokers are logged. If the handler
        returns a future, `run` waits for it and takes its outcome for the handler's.

        The handler may end the lease itself, for example with `ack_and_send` or `reject`. If `run`
        is cancelled, the running messages are redelivered at once, without using up a retry.

        Args:
            handler: A function or coroutine function that takes a message. A plain function blocks
                the event loop, so it must be fast. If its parameter is annotated with a dataclass,
                a `msgspec.Struct` or a pydantic model, it gets the body decoded from JSON, and the
                message in a second parameter. An invalid body becomes a dead letter at once.
            concurrency: The number of concurrent handler calls. Each lite topic stays in order.

        Raises:
            LocalProtocolError: Calling the handler does not run its body, as with a generator
                function. The message is not acknowledged.
            ConfigError: `concurrency` is less than 1.
            ClientClosedError: The consumer is closed or was not started.
        """
        self._session.check_open()
        check_handler(handler, "the handler", awaits=True)
        handler = with_decoding(handler, is_manual=self.deliveries.is_manual)
        self._acks.on_other_request()
        await self._handling.run(handler, lambda: self.deliveries, concurrency, self.group)
        if self._closes_after_run:
            await self.close()
        self._settlements.check()

    def __aiter__(self) -> AsyncIterator[ReceivedMessage]:
        """Iterate over messages until `stop` or `close`; see `messages`."""
        self._session.check_open()
        return _Messages(self, None, loop_site(sys._getframe(1)))

    def messages(self, *, idle_timeout_s: float | None = None) -> AsyncIterator[ReceivedMessage]:
        """Return an iterator that leases one message at a time, and renews its lease.

        A message is acknowledged when the same iterator is asked for the next one. After `break` or
        `return`, it is acknowledged when the task asks for more messages, or leaves `async with`
        without an exception. In every other case it is redelivered, like a message whose handler
        failed. This includes the last message from `next`, `islice` or `zip`, unless you `ack` it.
        A message that the loop has not read before its `break` is released instead.

        If the task returns first, or 5 minutes pass, another task may be processing the message.
        Its lease is no longer renewed, and it needs an `ack`, like a message from `receive`.

        Args:
            idle_timeout_s: End the iteration after this many seconds without a message, and at
                least 0.5. By default, only `stop` or `close` ends it.

        Raises:
            ClientClosedError: The consumer is closed or was not started.
        """
        self._session.check_open()
        return _Messages(self, idle_timeout_s)

    def _lease_for_handlers(self, count: int) -> Awaitable[list[ReceivedMessage]]:
        return self._receives.receive(count, self._handler_terms, self.config.poll_s)

    # --- received messages --------------------------------------------------------------------

    async def ack(self, message: ReceivedMessage) -> None:
        """Acknowledge a message, so that it is not redelivered. Repeating the call is harmless.

        Raises:
            ReceiptHandleError: The receipt handle is stale: the message has been redelivered, or
                its lease was changed through another copy of the message. Also raised if the
                message's `ack_and_send` has not succeeded, or if `inbox.atomic` has rolled it
                back. Nothing took effect if the error is `definite`.
            InvalidParameterError: The message was not received by a simple consumer. Nothing took
                effect.
            BrokerResponseError: The broker refused the request.
            ConnectFailedError, ConnectionLostError, RequestTimeoutError: The acknowledgement failed
                or has an unknown outcome. It is safe to retry.

        Durability:
            On return, a majority of replicas has the acknowledgement.
        """
        self._session.check_loop()
        if refusal := self._refusal(message):
            raise refusal
        await self._popper.ack(message)
        self._outcomes.forget(message)

    async def ack_all(
        self, messages: Sequence[ReceivedMessage], *, patience_s: float = 0.0
    ) -> list[DLedgerError | None]:
        """Acknowledge several messages in as few requests as possible.

        Args:
            messages: Messages returned by `receive`.
            patience_s: How long the broker may delay the acknowledgements, at most 0.2 seconds.
                Acknowledgements that arrive in that time share one log entry, which reduces the
                load on the replicas.

        Returns:
            For each message, `None` if it was acknowledged, or the error that `ack` would raise.

        Raises:
            InvalidParameterError: A message was not received by a simple consumer. Nothing is
                acknowledged.
        """
        self._session.check_loop()
        refusals = [self._refusal(each) for each in messages]
        allowed = [each for each, refusal in zip(messages, refusals, strict=True) if not refusal]
        outcomes = iter(await self._popper.ack_all(allowed, patience_s))
        errors = [refusal or next(outcomes) for refusal in refusals]
        for message, error in zip(messages, errors, strict=True):
            if error is None:
                self._outcomes.forget(message)
        return errors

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

        See `AsyncPushConsumer.ack_and_send` for the arguments, the result and the other errors.
        After an error, `ack` refuses the message, which is redelivered when its lease ends. Until
        then you can repeat the call, shorten the lease, or `reject` the message.

        A transient error, such as that of a full topic, uses up no retry while the input's broker
        group responds. The lease then starts again, and is longer if the topic has long been full.

        Raises:
            ReceiptHandleError: The message's lease has ended. Nothing took effect if the error is
                `definite`.
        """
        call = Call(message, outputs, shard_key, delay, priority)
        self._unsent.add(message, call.state)
        return call.run(functools.partial(self._send, call))

    def _refusal(self, message: ReceivedMessage) -> ReceiptHandleError | None:
        """Return the reason why a message, or a copy, must not be acknowledged."""
        if self._unsent.awaits_outputs(message):
            return _unsent_error(message)
        return _rollback_error(message)

    async def _send(self, call: Call, outputs: list[Message]) -> list[SendResult]:
        self._session.check_open()
        message = call.message
        if refusal := _rollback_error(message):
            raise refusal
        receipt = receipt_of(message)
        try:
            results = await self._store_following_lease(call, outputs)
        except DLedgerError as error:
            if is_transient(error):
                delay_s = self._outputs.redelivery_delay_s(outputs)
                if delivery := self._outcomes.find(message):
                    delivery.delay_min_s = delay_s
                with suppress(DLedgerError):
                    await self._popper.uncount(message, call.state, round(1000 * delay_s))
            raise
        self._unsent.record_success(message, call.state)
        self._outcomes.outputs_stored(message, receipt)
        return results

    async def _store_following_lease(self, call: Call, outputs: list[Message]) -> list[SendResult]:
        """Store the outputs. If the lease is extended meanwhile, go on with the new handle."""
        now_s = asyncio.get_running_loop().time
        deadline_s, left_s = now_s() + self.config.session.operation_timeout_s, 0.0
        await self._popper.yield_to_change(call.message)
        while True:
            receipt = receipt_of(call.message)
            try:
                return await self._store(call, outputs, left_s)
            except ReceiptHandleError as error:
                left_s = deadline_s - now_s()
                if not error.definite or receipt_of(call.message) == receipt or left_s <= 0:
                    raise

    async def _store(self, call: Call, outputs: list[Message], left_s: float) -> list[SendResult]:
        message = call.message
        queue = self._popper.source_of(message)
        request = AckAndSend(
            queue_id=queue.queue_id,
            queue_offset=message.queue_offset,
            input_id=input_id(message),
            input_topic=(message.original or message).topic,
            receipt=receipt_of(message),
        )
        source = Input(queue, request, ReceiptHandleError, call.is_repeated, left_s)
        acknowledge = functools.partial(self._popper.ack, message)
        return await self._outputs.send(source, outputs, call.shard_key, acknowledge)

    @functools.cached_property
    def _outputs(self) -> OutputSender:
        return OutputSender(self._session, self.group, self._clock)

    @gives_back
    async def change_invisible_duration(
        self, message: ReceivedMessage, seconds: float, *, extend: bool = False
    ) -> None:
        """Make a message's lease expire `seconds` from now; 0 releases it immediately.

        `seconds` may be at most 3 days. The message object gets a new receipt handle, so earlier
        copies of the object become stale.

        The call gives the message back: `run` and iterators no longer renew or acknowledge it, and
        an inbox does not commit its record.
        Pass `extend=True` and a duration above 0 if the handler keeps working on the message.

        The errors are those of `ack`. After an error with an unknown outcome, the handle may be
        stale.
        """
        self._session.check_loop()
        duration_ms = lease_ms(seconds)
        if not (is_extension := extend and duration_ms):
            self._give_back(message)
        if is_running := self._outcomes.find(message) is not None:  # last until the next renewal
            duration_ms = max(duration_ms, lease_ms(self.config.lease_s))
        outcome = None if is_running else _EXTENDED if is_extension else _POSTPONED
        await self._popper.change(message, duration_ms, is_renewal=is_running, outcome=outcome)

    @gives_back
    async def reject(self, message: ReceivedMessage, reason: object = "") -> None:
        """Move a message to the group's dead-letter queue and acknowledge it.

        Args:
            message: A message returned by `receive`.
            reason: A description of the failure, stored with the dead letter.

        Raises:
            ConnectionLostError: Storing the dead letter failed or has an unknown outcome. The
                message is redelivered.
            DLedgerError: The dead letter was stored, but the acknowledgement failed; see `ack`. The
                message may also be redelivered.
        """
        self._give_back(message)
        await self._popper.dead_letter(message, reason)

    def _give_back(self, message: ReceivedMessage) -> None:
        """Keep `run` and an inbox from completing a message. Call it before the request."""
        self._session.check_loop()
        if message.delivery_state is not None:
            message.delivery_state.give_backs += 1
        self._outcomes.forget(message)

    # --- receiving ----------------------------------------------------------------------------

    async def _receive(self, count: int, terms: Terms, wait_s: float) -> list[ReceivedMessage]:
        """Lease messages until some pass the hooks, or `wait_s` is over."""
        self._acks.on_other_request()
        now = asyncio.get_running_loop().time
        deadline = now() + wait_s
        while True:
            leased = await self._receives.receive(count, terms, wait_s)
            self._nacks.watch(leased)
            self._leave_to_application(leased)
            try:
                passed, wait_s = self._hook_filter.passing(leased), deadline - now()
            except AsyncHookError:
                await self._popper.release_unused(leased)
                raise
            if passed or not leased or wait_s <= 0:
                return passed

    def _leave_to_application(self, messages: list[ReceivedMessage]) -> None:
        self.deliveries.bind()
        for message in messages:
            if message.delivery_state is not None:
                message.delivery_state.phase = Phase.RECEIVED

    def _accept(self, messages: list[ReceivedMessage]) -> list[ReceivedMessage]:
        """Start to follow the messages of a pop, and return them."""
        self._unsent.discard(messages)
        for message in messages:
            state = message.delivery_state = message.delivery_state or DeliveryState()
            state.number, state.group = next_delivery_number(), self.group
            state.settler_id = self._settlements.id
        return messages

    def _check_receive(self, max_messages: int, invisible_s: float, wait_s: float) -> None:
        if not 1 <= max_messages <= self.config.receive_max:
            raise InvalidParameterError(
                f"invalid max_messages {max_messages}: expected 1 to {self.config.receive_max}"
            )
        if not 0 < invisible_s <= INVISIBLE_MAX_S:
            raise InvalidParameterError(
                f"invalid invisible_s {invisible_s}: expected more than 0, up to {INVISIBLE_MAX_S}"
            )
        if not 0 <= wait_s < 1 << 31:
            raise InvalidParameterError("wait_s must not be negative")
        self._session.check_open()


class _Messages(TrackedIterator, AsyncMessageIterator):
    """The iterator of a leasing consumer."""

    def __init__(
        self, consumer: LeasingConsumer, idle_timeout_s: float | None, site: LoopSite = ()
    ) -> None:
        super().__init__(consumer._acks, idle_timeout_s, site)
        self._consumer, self._bodies = consumer, consumer._bodies
        self._deliveries = consumer.deliveries
        refuse_time_limit(consumer.config.handler_timeout_s)

    def __aiter__(self) -> _Messages:
        self._end(LoopExit.BREAK)
        return _Messages(self._consumer, self._idle_timeout_s, loop_site(sys._getframe(1)))

    async def _next(self, unacked: Unacked) -> ReceivedMessage:
        if self._bodies.is_close_due:
            # In its own task, or a timeout of the loop would end the wait for handlers.
            await asyncio.wait([self._spawn_close()])
            await self._consumer.close()
        return await super()._next(unacked)

    def _caller(self) -> Unacked:
        return self._acks.on_next_request()

    def _close(self) -> None:
        with suppress(RuntimeError):  # the event loop has ended
            asyncio.get_running_loop()
            self._spawn_close()

    def _spawn_close(self) -> asyncio.Task[None]:
        return self._consumer._deferred_closes.spawn(self._consumer.close(), "close consumer")
