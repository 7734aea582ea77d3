"""The queue of pulled messages that wait for the application, and their outcomes.

Each delivery has exactly one outcome: the message is processed (`finish`), processing fails
(`fail`), or its owner goes away (`requeue`). Only `finish` lets the group's offset advance past the
message, and not even that if the message's `ack_and_send` was called and has not succeeded.

Methods are thread-safe unless they say otherwise: ready and finished deliveries are kept in two
deques, whose single operations are atomic.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Callable, Iterator
from itertools import groupby
from operator import itemgetter

import msgspec

from dledger.client.consumer.ack_and_send import UNSENT_REASON
from dledger.client.consumer.admin_handlers import OutcomeCallback
from dledger.client.consumer.decompression import decompress_body
from dledger.client.consumer.fatal_errors import is_shutdown
from dledger.client.consumer.inbox_records import may_acknowledge
from dledger.client.consumer.ordering import OrderedBuffer
from dledger.client.consumer.process_gate import PROCESS_GATE
from dledger.client.consumer.process_queue import LocalFailure, ProcessQueue
from dledger.client.consumer.redelivery import BrokerRedelivery, LocalRedelivery
from dledger.client.consumer.settlements import Settlements
from dledger.client.consumer.unsent_inputs import UnsentInputs
from dledger.client.handler_validation import FailureReports, mark_failed
from dledger.client.tracing import DeliveryTrace, Tracer
from dledger.codes import MessageFlag
from dledger.message import ReceivedMessage, Rejection
from dledger.message.delivery_state import (
    UNDONE,
    DeliveryState,
    OutputPhase,
    RecordState,
    list_for_forks,
    next_delivery_number,
)
from dledger.message.read_tracking import is_unread
from dledger.message.records import Content

logger = logging.getLogger(__name__)


class Delivery(msgspec.Struct, eq=False):
    """One delivery of a message to one thread or task.

    Attributes:
        window: The `ProcessQueue` that tracks the message's offset.
        ended: A callback that receives the outcome instead of `window`. Set only for a delivery
            that an admin tool requested (CONSUME_MESSAGE_DIRECTLY).
        handed: The trace record of an unacknowledged delivery, if tracing is on.
        waits: How often the message came again because of a passing obstacle to its outputs.
        is_sent_back: It has failed, and has been passed to `BrokerRedelivery`.
    """

    window: ProcessQueue
    message: ReceivedMessage
    ended: OutcomeCallback | None = None
    handed: DeliveryTrace | None = None
    is_open: bool = False  # delivered, and without an outcome yet
    stored: Content | None = None
    waits: int = 0
    is_isolated: bool = False
    is_sent_back: bool = False
    number: int = 0  # that of its `DeliveryState`

    @property
    def is_retry(self) -> bool:
        """Whether the message may have failed before. It is then not batched with others."""
        message = self.message
        has_failed = message.reconsume_times > 0 or self.waits > 0 or self.is_isolated
        return has_failed or message.queue_offset < self.window.singles_end

    @property
    def is_skipped(self) -> bool:
        """Whether an operator has skipped the message, so that it must not be delivered again."""
        return self.message.queue_offset < self.window.skipped_end

    @property
    def rejection(self) -> Rejection | None:
        """The instructions given to `nack`, for the message or a copy of it."""
        state = self.message.delivery_state
        return (state and state.rejection) or self.message.rejection

    def has_record(self, *records: RecordState) -> bool:
        """Return whether an inbox record of the message is in one of the given states."""
        state = self.message.delivery_state
        return state is not None and bool(state.records) and any(map(state.has_record, records))

    def as_sent(self) -> ReceivedMessage:
        """Return the message with the content that the producer sent."""
        message = self._restored()
        if message.sys_flag & _COMPRESSED:
            decompress_body(message)
        return message

    def again(self) -> Delivery:
        """Return a new `Delivery`, with a copy of the message that has no outcome yet."""
        return Delivery(self.window, self._restored(), self.ended, waits=self.waits)

    def _restored(self) -> ReceivedMessage:
        message = msgspec.structs.replace(self.message, rejection=None, delivery_state=None)
        if self.stored is not None:
            self.stored.restore(message)
        return message


_COMPRESSED = int(MessageFlag.COMPRESSED)
_RETURN_AGAIN_S = 5.0  # after a broker has not taken back a message of another member


class DeliveryQueue:
    """The messages that a push consumer has pulled and not yet delivered.

    Args:
        ordered_buffer: The buffer of an ordered consumer.
        lost: Called on the event loop with the `ProcessQueue` of a queue whose lock has expired.
        check_resets: Called on the event loop after `resume`. Drops the prefetched messages of
            queues whose offsets were reset, then calls its argument.
        local: The backoff for failed messages that stay in this consumer.
        broker: Sends failed messages back to the broker, or decides that they stay.
    """

    # Rarely set. Method calls are slower on an object with 30 or more attributes of its own.
    is_manual = is_crashing = is_closed = False
    exit_error: BaseException | None = None  # the exception that closes the consumer
    _failed_loop: Delivery | None = None  # the latest one that has ended a loop
    _after_commit: Callable[[Callable[[], None]], None] | None = None

    def __init__(
        self,
        *,
        ordered_buffer: OrderedBuffer[Delivery] | None,
        lost: Callable[[ProcessQueue], None],
        check_resets: Callable[[Callable[[], None]], None],
        wall_ms: Callable[[], int],
        local: LocalRedelivery,
        broker: BrokerRedelivery,
        tracer: Tracer | None,
    ) -> None:
        self._pending: dict[int, Delivery] = {}
        self.settlements = Settlements(self, self._pending, broker.group)
        self.is_ordered = ordered_buffer is not None
        self._ordered_buffer = ordered_buffer
        self._lost = lost
        self._check_resets = check_resets
        self._wall_ms = wall_ms
        self._local = local
        self._broker = broker
        self._tracer = tracer
        self._ready: deque[Delivery] = deque()
        self._finished: deque[tuple[ProcessQueue, int]] = deque()  # with a queue offset
        self._something_ready = asyncio.Event()
        self._timers: set[asyncio.TimerHandle] = set()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stopping = False
        self._paused = False
        self._is_blocked = False  # stopping or paused: one flag for the hot path
        self._reset_checks: deque[None] = deque()  # one per pending check; delivery waits for all
        self._in_progress: set[Delivery] = set()  # taken or admitted, and without an outcome
        list_for_forks(self._in_progress)
        self._admitted: deque[Delivery] = deque()  # the isolated delivery, until it is taken
        self._is_isolating = False
        self._waiters = 0
        self._was_asked = False  # for a message, since the last admission
        self._reports = FailureReports()
        self.gate = PROCESS_GATE.get()
        self.unsent = UnsentInputs(broker.group)
        self.last_error = ""  # the reason for the latest failure of any message

    def __repr__(self) -> str:
        return f"<DeliveryQueue ready={len(self._ready)} stopping={self._stopping}>"

    # --- lifecycle ----------------------------------------------------------------------------

    def start(self) -> None:
        """Bind the queue to the running event loop."""
        self._loop = asyncio.get_running_loop()
        self.gate.join(self)

    def request_stop(self) -> None:
        """Stop delivery without waking the waiters; `stop` also wakes them."""
        self._stopping = self._is_blocked = True

    def stop(self) -> None:
        """Stop delivery and wake all waiters. Call on the event loop."""
        self._stopping = self._is_blocked = True
        self._something_ready.set()

    def pause(self) -> None:
        """Suspend delivery until `resume`."""
        self._paused = self._is_blocked = True

    def resume(self) -> None:
        """Resume delivery, after discarding prefetched messages that an offset reset skipped."""
        if self._paused and self._loop is not None:
            self._reset_checks.append(None)
            self.call_soon(self._check_resets, self._reset_check_done)
        self._paused = False
        self._is_blocked = False
        if self._stopping:  # another thread may have just set it
            self._is_blocked = True
        self.wake()

    def _reset_check_done(self) -> None:
        self._reset_checks.pop()
        self._something_ready.set()

    def close(self) -> None:
        """Stop delivery and cancel the scheduled redeliveries. Call on the event loop."""
        self.stop()
        self._count_failed_loop()
        self.is_closed = True
        self.gate.leave(self)
        for timer in self._timers:
            timer.cancel()

    @property
    def is_stopping(self) -> bool:
        """Whether delivery has been stopped."""
        return self._stopping

    @property
    def is_paused(self) -> bool:
        """Whether delivery is paused."""
        return self._paused

    @property
    def is_delivering(self) -> bool:
        """Whether delivery is active: not stopping, paused or checking for a reset."""
        return not (self._is_blocked or self._reset_checks)

    @property
    def unacknowledged(self) -> int:
        """The number of messages that await a manual `ack` or `nack`; 0 without `manual_ack`."""
        return 0

    def forget_open(self) -> None:
        """Ignore later calls of `ack` and `nack`, since their offsets cannot be committed."""

    async def wait_acknowledged(self) -> None:
        """Wait until `unacknowledged` is 0 or `abort_drain` is called."""

    def abort_drain(self) -> None:
        """Make `wait_acknowledged` return. Call on the event loop."""

    # --- delivery -----------------------------------------------------------------------------

    def offer(self, window: ProcessQueue, messages: list[ReceivedMessage]) -> None:
        """Enqueue pulled messages. Call on the event loop."""
        topic = window.queue.topic
        for message in messages:
            message.source_topic = topic
        deliveries = [Delivery(window, message) for message in messages]
        if self._ordered_buffer is not None:
            first = self._ordered_buffer.offer(window, deliveries)
            deliveries = [] if first is None else [first]
        if deliveries:
            self._ready.extend(deliveries)
            self._something_ready.set()

    def offer_first(
        self, window: ProcessQueue, message: ReceivedMessage, ended: OutcomeCallback
    ) -> None:
        """Enqueue a message at the front and report its outcome to `ended`.

        Call on the event loop.
        """
        message.source_topic = window.queue.topic
        self._ready.appendleft(Delivery(window, message, ended))
        self._something_ready.set()

    def fail_undelivered(self, window: ProcessQueue, message: ReceivedMessage, reason: str) -> None:
        """Return a pulled message to its broker, and never deliver it. Call on the event loop."""
        if window.dropped or self._stopping or not window.is_unfinished(message):
            return
        self.last_error = reason
        self._broker.spawn(
            message,
            window.queue.broker_name,
            Rejection(reason=reason),
            taken=lambda: self._finished.append((window, message.queue_offset)),
            kept=lambda: self._call_later(
                _RETURN_AGAIN_S, self.fail_undelivered, window, message, reason
            ),
            may_stay=False,
        )

    @property
    def ready_count(self) -> int:
        """The number of deliveries that the application can take."""
        return len(self._ready)

    @property
    def unwanted(self) -> Delivery | None:
        """The next delivery, unless the application is waiting for one or has paused delivery."""
        return None if self._waiters or self._paused else next(self.ready(), None)

    def waiting(self) -> list[Delivery]:
        """Return the deliveries that the application has not taken yet."""
        buffered = [] if self._ordered_buffer is None else self._ordered_buffer.waiting()
        return [*buffered, *self._admitted.copy(), *self._ready.copy()]

    def discard_skipped(self) -> None:
        """Remove the messages that an operator has skipped. Call on the event loop."""
        self.withdraw()
        for delivery in self._ready.copy():
            if delivery.is_skipped:
                self._remove_ready(delivery)

    def take_nowait(self) -> Delivery | None:
        """Return the next delivery, or `None` if there is none."""
        claims = self.gate.claims
        while not (self._is_blocked or self._reset_checks):
            source = self._admitted if self._is_isolating or claims else self._ready
            try:
                delivery = source.popleft()
            except IndexError:
                return None
            self._in_progress.add(delivery)
            if (self._is_isolating or claims) and source is self._ready:
                # Another thread may have just found the consumer idle.
                source.appendleft(delivery.again())
                self.wake()
            elif not delivery.window.dropped:
                if self._ordered_buffer is None or self._ordered_buffer.take(delivery):
                    self._hand_out(delivery)
                    return delivery
                self.call_soon(self._lost, delivery.window)
            self._in_progress.discard(delivery)
        return None

    def take_following(self, delivery: Delivery, count_max: int) -> list[Delivery]:
        """Take up to `count_max` messages that follow `delivery` in an ordered queue."""
        buffer = self._ordered_buffer
        found = [] if buffer is None else buffer.take_following(delivery, count_max)
        for other in found:
            self._in_progress.add(other)
            self._hand_out(other)
        if delivery.window.calls is not None:
            delivery.window.calls.begin_batch([other.message for other in found])
        return found

    def requeue_following(self, deliveries: list[Delivery]) -> None:
        """Requeue, in order, deliveries that came from `take_following`."""
        for delivery in deliveries:
            delivery.is_open = False
            self._record_outcome(delivery, success=False)
        if self._ordered_buffer is not None:
            self._ordered_buffer.requeue_following([delivery.again() for delivery in deliveries])

    async def wait_ready(self, timeout_s: float | None = None) -> bool:
        """Wait until a message may be available; return `False` on timeout or when stopping."""
        self._waiters += 1
        self._was_asked = True
        try:
            async with asyncio.timeout(timeout_s):
                while not (self.is_delivering and self._available()) and not self._stopping:
                    self._something_ready.clear()
                    await self._something_ready.wait()
        except TimeoutError:
            return False
        finally:
            self._waiters -= 1
        return not self._stopping

    async def take(self, timeout_s: float | None = None) -> Delivery | None:
        """Wait for the next delivery; return `None` on timeout or when stopping.

        Cancelling the call loses no message.
        """
        loop = asyncio.get_running_loop()
        deadline = None if timeout_s is None else loop.time() + timeout_s
        while True:
            if (delivery := self.take_nowait()) is not None:
                return delivery
            left = None if deadline is None else max(0.0, deadline - loop.time())
            if not await self.wait_ready(left):
                return None

    def wake(self) -> None:
        """Make the waiting threads and tasks look for messages."""
        self.call_soon(self._something_ready.set)

    @property
    def is_idle(self) -> bool:
        """Whether every delivery has had its outcome."""
        return not self._in_progress

    # --- isolation; call on the event loop ----------------------------------------------------

    def begin_isolation(self, after_commit: Callable[[Callable[[], None]], None]) -> None:
        """Deliver only what `admit` selects.

        Retries can outlast the isolation, and a crash must not undo them. From now on, an ordered
        queue therefore continues after a retried message only `after_commit`.
        """
        self._after_commit = after_commit
        self._is_isolating, self._was_asked = True, False

    def end_isolation(self) -> None:
        """Return to ordinary delivery."""
        self.withdraw()
        self._is_isolating = False
        self._something_ready.set()

    @property
    def is_wanted(self) -> bool:
        """Whether the application is asking for a message, and may have one."""
        return self.is_delivering and (self._was_asked or self._waiters > 0)

    def ready(self) -> Iterator[Delivery]:
        """Return the ready deliveries of the assigned queues, in order."""
        return (each for each in self._ready.copy() if not each.window.dropped)

    def admit(self, delivery: Delivery) -> None:
        """Let the application take a delivery, if it is still ready."""
        if self._remove_ready(delivery):
            delivery.is_isolated, self._was_asked = True, False
            self._in_progress.add(delivery)
            self._admitted.append(delivery)
            self._something_ready.set()

    def withdraw(self) -> None:
        """Undo `admit`, unless the application has taken the delivery."""
        with contextlib.suppress(IndexError):
            delivery = self._admitted.popleft()
            self._in_progress.discard(delivery)
            self._ready.appendleft(delivery)

    def finish_undelivered(self, delivery: Delivery) -> None:
        """Acknowledge a ready delivery without delivering it."""
        if self._remove_ready(delivery):
            self._settle(delivery)

    # --- outcomes -----------------------------------------------------------------------------

    def finish(self, delivery: Delivery) -> None:
        """Complete a message whose handler or loop has moved on, unless a block has claimed it."""
        message = delivery.message
        was_unread = is_unread(message)
        state = message.delivery_state
        if state is None or self.settlements.claim(message, state, was_unread):
            self.complete(delivery)

    def adopt(self, message: ReceivedMessage, state: DeliveryState) -> None:
        """Return `None`: a push consumer has no leases."""

    def complete(self, delivery: Delivery) -> None:
        """Acknowledge a message, or reject it if its `nack` was called."""
        if not delivery.is_open:
            return
        delivery.is_open = False
        message = delivery.message
        state = message.delivery_state
        rejection = (state and state.rejection) or message.rejection  # inlined for speed
        if rejection is not None or (
            state and state.records and not may_acknowledge(message, state)
        ):
            self.call_soon(self._reject, delivery, rejection or UNDONE)
            return
        has_call = self.unsent.is_used or (state is not None and state.outputs is not None)
        if has_call and self.unsent.awaits_outputs(message):
            self.call_soon(self._retry_unsent, delivery)
        elif delivery.ended is None and delivery.handed is None and not self.is_ordered:
            self._in_progress.discard(delivery)  # the next branch, inlined for the common case
            self._pending.pop(delivery.number, None)
            self._finished.append((delivery.window, message.queue_offset))
        elif delivery.ended is None:
            self._record_outcome(delivery, success=True)
            self._settle(delivery)
        else:
            self._record_outcome(delivery, success=True)
            self.call_soon(delivery.ended, None)

    def counts(self, delivery: Delivery) -> bool:
        """Return whether the `finish` that was just called will advance the group's offset.

        A queue is released before its finished messages are collected for the last commit, so the
        answer is never wrongly `True`.
        """
        window, buffer = delivery.window, self._ordered_buffer
        if delivery.ended is not None:
            return True
        if delivery.is_open and self.settlements.is_in_block(delivery.number):
            return False
        is_lost = window.released or (buffer is not None and not buffer.is_held(window.queue))
        return not (is_lost or self.unsent.awaits_outputs(delivery.message))

    def outputs_stored(self, message: ReceivedMessage) -> None:
        """Record that `ack_and_send` has acknowledged a message. Call on the event loop."""

    def outputs_failed(self, message: ReceivedMessage) -> None:
        """Record that a message's `ack_and_send` has failed. Call on the event loop."""

    def finish_before(self, delivery: Delivery, following: Delivery) -> None:
        """Acknowledge a message of an ordered batch without releasing its queue.

        `following`, the next message of the batch, becomes the queue's unacknowledged message.
        """
        delivery.is_open = False
        self._record_outcome(delivery, success=True)
        if self._ordered_buffer is not None:
            self._ordered_buffer.pass_on(delivery, following)
        self._finished.append((delivery.window, delivery.message.queue_offset))

    def fail(self, delivery: Delivery, error: BaseException) -> None:
        """Fail a delivery, so that the message is redelivered later."""
        if self._refusal(delivery):
            self._retry(delivery, UNSENT_REASON)
        elif delivery.is_open:
            delivery.is_open = False
            self.call_soon(
                self._reject, delivery, delivery.rejection or self._reports.rejection_for(error)
            )

    def fail_silently(self, delivery: Delivery) -> None:
        """Fail a delivery whose `for` loop ended with an exception that the client cannot see.

        The first such failure causes a local redelivery. A further one is treated like the failure
        of a handler. If the consumer closes first, it has the broker count the failure.
        """
        self._failed_loop = delivery
        mark_failed(delivery.message)
        self._retry(delivery, "its loop ended without `break`, probably by an exception")

    def abandon(self, delivery: Delivery) -> None:
        """Redeliver a message whose iterator ended without showing whether it was processed.

        The first redelivery is local. Further ones are treated like the failure of a handler.
        """
        if self._pending.pop(delivery.number, None) is not None:  # else a block has claimed it
            self._retry(
                delivery, "its iterator ended without `break`; commit() would acknowledge it"
            )

    def record_crash(self) -> None:
        """Have the brokers count the consumer's end as a crash."""
        self.is_crashing = True

    def uncount(self, work: object) -> None:
        """Do nothing: `requeue` never uses up a retry."""

    def requeue(self, delivery: Delivery) -> None:
        """Redeliver a message immediately, or reject it if its `nack` was called."""
        if not delivery.is_open:
            return
        delivery.is_open = False
        rejection = delivery.rejection
        if rejection is not None:
            self.call_soon(self._reject, delivery, rejection)
        else:
            self._offer_now(delivery)

    def apply_finished(self) -> None:
        """Record the acknowledged messages in their `ProcessQueue`s. Call on the event loop."""
        finished, now_ms = self._finished, self._wall_ms()
        pairs = [finished.popleft() for _ in range(len(finished))]
        for window, run in groupby(pairs, itemgetter(0)):
            window.finished_ms = now_ms
            window.finish(*[offset for _, offset in run])

    def call_soon(self, callback: Callable[..., object], *args: object) -> None:
        """Schedule a callback on the event loop."""
        try:
            if self._loop is not None:
                self._loop.call_soon_threadsafe(callback, *args)
        except RuntimeError:  # the loop is closed
            return

    # --- internals ----------------------------------------------------------------------------

    def _available(self) -> deque[Delivery]:
        return self._admitted if self._is_isolating or self.gate.claims else self._ready

    def _remove_ready(self, delivery: Delivery) -> bool:
        try:
            self._ready.remove(delivery)
        except ValueError, IndexError:  # a thread has just taken it
            return False
        return True

    def _hand_out(self, delivery: Delivery) -> None:
        """Mark a message as delivered, and decompress it. Changes do not reach a redelivery."""
        message = delivery.message
        if self._tracer is not None:
            delivery.handed = self._tracer.handed(message)
        delivery.is_open = True
        delivery.stored = Content(
            message.topic, message.body, message.properties.copy(), message.flag, message.sys_flag
        )
        number = delivery.number = next_delivery_number()
        settler_id = self.settlements.id
        message.delivery_state = DeliveryState(number, self._broker.group, settler_id=settler_id)
        if message.sys_flag & _COMPRESSED:
            decompress_body(message)
        self._pending[number] = delivery
        if self.unsent.is_used:
            self.unsent.discard((message,))

    def _count_failed_loop(self) -> None:
        """Make the failure that has ended a loop count, or each restart would begin with it.

        The consumer's end counts as a crash, so the message keeps its place at first. Repeated
        crashes cause an isolated delivery. A known exception in that is a handler's failure.
        """
        delivery, error = self._failed_loop, self.exit_error
        self._failed_loop = self.exit_error = None
        self.apply_finished()
        if delivery is None or is_shutdown(error) or delivery.window.dropped:
            return
        if not delivery.window.is_unfinished(delivery.message):
            return
        may_leave_queue = delivery.is_isolated and not self._broker.dead_letters_only
        if not (may_leave_queue and isinstance(error, Exception)):
            self.record_crash()
        elif not delivery.is_sent_back:
            self._broker.spawn(
                delivery.as_sent(),
                delivery.window.queue.broker_name,
                self._reports.rejection_for(error),
                taken=lambda: self._settle(delivery),
                kept=self.record_crash,
            )

    def _refusal(self, delivery: Delivery) -> str:
        """Return the transient, definite error of `ack_and_send`, if `nack` was not called."""
        if delivery.rejection is not None or delivery.ended is not None:
            return ""
        state = self.unsent.state_of(delivery.message)
        return state.outputs.refusal if state and state.outputs else ""

    def _record_outcome(self, delivery: Delivery, *, success: bool) -> None:
        self._in_progress.discard(delivery)
        self._pending.pop(delivery.number, None)
        if self._tracer is not None and delivery.handed is not None:
            self._tracer.finished(delivery.handed, delivery.message, success=success)
            delivery.handed = None

    def _settle(self, delivery: Delivery) -> None:
        """Let the group's offset advance past a message."""
        self._finished.append((delivery.window, delivery.message.queue_offset))
        if self._ordered_buffer is not None:
            following = self._ordered_buffer.finish(delivery)
            if following is None:
                return
            if self._after_commit and (delivery.message.reconsume_times or delivery.waits):
                self.call_soon(self._after_commit, lambda: self._offer_again(following))
            else:
                self._ready.append(following)
                self.wake()

    def _retry(self, delivery: Delivery, cause: str) -> None:
        if not delivery.is_open:
            return
        delivery.is_open = False
        if self._refusal(delivery):
            self.call_soon(self._retry_unsent, delivery)
        else:
            self.call_soon(self._schedule_retry, delivery, cause)

    def _retry_unsent(self, delivery: Delivery) -> None:
        """Redeliver a message whose `ack_and_send` did not succeed.

        A passing obstacle, such as a full topic, is no fault of the message. The message then stays
        in this consumer and uses up no retry.
        """
        state = self.unsent.state_of(delivery.message)
        outputs = state and state.outputs
        if delivery.ended is None and delivery.window.has_finished(delivery.message.queue_offset):
            self._record_outcome(delivery, success=True)
            self._settle(delivery)  # the call has succeeded meanwhile
        elif delivery.ended is not None or (outputs and outputs.phase is OutputPhase.REJECTED):
            self._schedule_retry(delivery, UNSENT_REASON)
        else:
            self._record_outcome(delivery, success=False)
            self.last_error = self._refusal(delivery) or UNSENT_REASON
            self._offer_later(delivery, Rejection(reason=self.last_error), is_failure=False)

    def _schedule_retry(self, delivery: Delivery, cause: str) -> None:
        rejection = delivery.rejection
        reason = Rejection(reason=cause)
        if rejection is None and delivery.ended is None and not delivery.message.reconsume_times:
            self._record_outcome(delivery, success=False)
            self._offer_later(delivery, reason)
        else:
            self._reject(delivery, rejection or reason)

    def _reject(self, delivery: Delivery, rejection: Rejection) -> None:
        self._record_outcome(delivery, success=False)
        if delivery.ended is not None:
            delivery.ended(rejection.reason or "rejected")
            return
        if delivery.message.queue_offset not in delivery.window.unfinished:
            self._settle(delivery)  # `ack_and_send` has acknowledged it, or it was skipped
            return
        self.last_error = rejection.reason
        if delivery.is_skipped:
            return
        if delivery.rejection is None and self.gate.is_suspending:
            # Its handler may have waited in vain for a suspended consumer.
            self._offer_later(delivery, rejection, is_failure=False)
            return
        delivery.is_sent_back = True
        self._broker.spawn(
            delivery.as_sent(),
            delivery.window.queue.broker_name,
            rejection,
            taken=lambda: self._settle(delivery),
            kept=lambda: self._offer_later(delivery, rejection),
        )

    def _offer_now(self, delivery: Delivery) -> None:
        delivery.is_open = False
        self._record_outcome(delivery, success=False)
        if self._ordered_buffer is not None:
            self._ordered_buffer.fail(delivery)
        if not delivery.is_skipped:
            self._ready.appendleft(delivery.again())
            self.wake()

    def _offer_later(
        self, delivery: Delivery, rejection: Rejection, *, is_failure: bool = True
    ) -> None:
        if self._ordered_buffer is not None:
            self._ordered_buffer.fail(delivery)
        if is_failure:
            delay_s = self._local.failed(delivery.message, rejection)
        else:
            delivery.waits += 1
            delay_s = self._local.delay_s(delivery.waits)
        logger.log(
            logging.WARNING if is_failure or delivery.waits == 1 else logging.DEBUG,
            "message will be delivered again: topic=%s queue=%s offset=%s delay_s=%.1f reason=%s",
            delivery.message.topic,
            delivery.message.queue_id,
            delivery.message.queue_offset,
            delay_s,
            rejection.reason,
        )
        if not self._stopping:
            loop, message = asyncio.get_running_loop(), delivery.message
            times = message.reconsume_times + delivery.waits
            failure = LocalFailure(times, rejection.reason, loop.time() + delay_s)
            delivery.window.failed(message.queue_offset, failure)
            self._call_later(delay_s, self._offer_again, delivery.again())

    def _offer_again(self, delivery: Delivery) -> None:
        if delivery.is_skipped:
            return
        if delivery.message.queue_offset in delivery.window.unfinished:
            self._ready.append(delivery)
            self._something_ready.set()
        else:
            self._settle(delivery)  # `ack_and_send` has acknowledged it meanwhile

    def _call_later(self, delay_s: float, callback: Callable[..., object], *args: object) -> None:
        """Schedule a callback that `close` cancels. Call on the event loop."""

        def fire() -> None:
            self._timers.discard(timer)
            callback(*args)

        timer = asyncio.get_running_loop().call_later(delay_s, fire)
        self._timers.add(timer)
