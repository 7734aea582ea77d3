"""What was read and waits to be handed out, and how each message ends.

A delivery is a message that was given to somebody, and it has exactly one end: it is processed
(`finish`), it could not be processed (`fail`), or it is given back untouched by an owner that
went away. Only the first lets the group's offset move past it. All methods may be called from any
thread: what was read lies in one deque, what is finished in another, and their single operations
are atomic.

One message that is given to somebody.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

import msgspec

from dledger.client.consumer.broker_requests import Ended
from dledger.client.consumer.decompression import open_body
from dledger.client.consumer.ordering import OrderedLine
from dledger.client.consumer.process_queue import ProcessQueue
from dledger.client.consumer.redelivery import BrokerRedelivery, LocalRedelivery
from dledger.client.tracing import Handed, Tracer
from dledger.codes import MessageFlag
from dledger.message import ReceivedMessage, Rejection

logger = logging.getLogger(__name__)


@dataclass(eq=False, slots=True)
class Delivery:
    """One message on its way to one owner, with the window that must hear of its end.

    One that was handed over out of turn has `ended`, and only that is told. One that is traced has
    `handed` while it is in hand.
    """

    window: ProcessQueue
    message: ReceivedMessage
    ended: Ended | None = None
    handed: Handed | None = None
    is_open: bool = False  # in somebody's hands: it still has its end before it
    packed: tuple[bytes, int] | None = None  # body and flags as they lay in the line, if changed

    @property
    def is_retry(self) -> bool:
        """Whether the message has failed before, alone or in a batch. It then joins no batch."""
        message = self.message
        return message.reconsume_times > 0 or message.queue_offset < self.window.singles_end

    def unpack(self) -> None:
        """Inflates the body, which lay in the line as it is stored."""
        self.keep_body()
        open_body(self.message)

    def keep_body(self) -> None:
        """Has the next delivery begin with the body as it is now, whatever becomes of it."""
        if self.packed is None:
            self.packed = self.message.body, self.message.sys_flag

    def as_sent(self) -> ReceivedMessage:
        """Returns the message with the body that its producer gave it."""
        if self.packed is None:
            return self.message
        message = self.again().message
        open_body(message)
        return message

    def again(self) -> Delivery:
        """Returns the next delivery of the same message; nobody who had this one can end it."""
        message = self.message
        if self.packed is not None:
            body, sys_flag = self.packed
            message = msgspec.structs.replace(message, body=body, sys_flag=sys_flag)
        return Delivery(self.window, message, self.ended)


_COMPRESSED = int(MessageFlag.COMPRESSED)


class Deliveries:
    """Hands out the messages of one member."""

    def __init__(
        self,
        *,
        line: OrderedLine[Delivery] | None,
        lost: Callable[[ProcessQueue], None],
        check_resets: Callable[[Callable[[], None]], None],
        wall_ms: Callable[[], int],
        local: LocalRedelivery,
        broker: BrokerRedelivery | None,
        tracer: Tracer | None,
    ) -> None:
        """Has nothing to hand out yet.

        Args:
            line: If ordered: what waits behind the message in hand.
            lost: Told on the loop of a window that lost its lock.
            check_resets: Called on the loop after `resume`. Drops the windows whose offsets were
                reset, then calls its argument.
            wall_ms: Tells the time.
            local: How long a message waits that failed and stays here.
            broker: Hands failed messages back; None if they stay here.
            tracer: Writes down who had what, if wanted.
        """
        self._line = line
        self._lost = lost
        self._check_resets = check_resets
        self._wall_ms = wall_ms
        self._local = local
        self._broker = broker
        self._tracer = tracer
        self._ready: deque[Delivery] = deque()
        self._finished: deque[Delivery] = deque()
        self._something_ready = asyncio.Event()
        self._timers: set[asyncio.TimerHandle] = set()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stopping = False
        self._paused = False
        self._shut = False  # one of these: what handing out looks at
        self._reset_checks: deque[None] = deque()  # one per pending check; delivery waits for all

    def __repr__(self) -> str:
        return f"<Deliveries ready={len(self._ready)} stopping={self._stopping}>"

    # --- life ---------------------------------------------------------------------------------

    def start(self) -> None:
        """Belongs to the running loop from now on."""
        self._loop = asyncio.get_running_loop()

    def request_stop(self) -> None:
        """Hands out no more messages from now on; wakes nobody, as `stop` does."""
        self._stopping = self._shut = True

    def stop(self) -> None:
        """Hands out no more: whoever waits is told that there is none. Loop only."""
        self._stopping = self._shut = True
        self._something_ready.set()

    def pause(self) -> None:
        """Hands out nothing until `resume`; whoever asks waits."""
        self._paused = self._shut = True

    def resume(self) -> None:
        """Resumes delivery, after discarding prefetched messages that an offset reset skipped."""
        if self._paused and self._loop is not None:
            self._reset_checks.append(None)
            self._call_soon(self._check_resets, self._reset_check_done)
        self._paused = False
        self._shut = False
        if self._stopping:  # since when, another thread knows
            self._shut = True
        self._call_soon(self._something_ready.set)

    def _reset_check_done(self) -> None:
        self._reset_checks.pop()
        self._something_ready.set()

    def close(self) -> None:
        """Offers nothing again. Loop only."""
        self.stop()
        for timer in self._timers:
            timer.cancel()

    @property
    def is_stopping(self) -> bool:
        """Whether no more messages are handed out."""
        return self._stopping

    @property
    def is_paused(self) -> bool:
        """Whether messages wait for `resume`."""
        return self._paused

    @property
    def is_delivering(self) -> bool:
        """Whether messages are handed out: not stopping, paused or checking for a reset."""
        return not (self._shut or self._reset_checks)

    @property
    def unacknowledged(self) -> int:
        """How many messages the program has let go of, and will still say what became of them."""
        return 0

    def forget_open(self) -> None:
        """Takes no more acknowledgements: nobody would commit them."""

    async def wait_acknowledged(self) -> None:
        """Waits until that is none, or `hurry` is called."""

    def hurry(self) -> None:
        """Ends that waiting: nobody is left to say anything. Loop only."""

    # --- handing out --------------------------------------------------------------------------

    def offer(self, window: ProcessQueue, messages: list[ReceivedMessage]) -> None:
        """Puts what was read in line. Loop only."""
        deliveries = [Delivery(window, message) for message in messages]
        if self._line is not None:
            first = self._line.offer(window, deliveries)
            deliveries = [] if first is None else [first]
        if deliveries:
            self._ready.extend(deliveries)
            self._something_ready.set()

    def offer_first(self, window: ProcessQueue, message: ReceivedMessage, ended: Ended) -> None:
        """Puts a message before all others, out of turn; `ended` is told of its end. Loop only."""
        self._ready.appendleft(Delivery(window, message, ended))
        self._something_ready.set()

    def refuse(self, window: ProcessQueue, message: ReceivedMessage, reason: str) -> None:
        """Has a message that was read fail without handing it out. Loop only."""
        self._reject(Delivery(window, message), Rejection(reason=reason))

    def take_nowait(self) -> Delivery | None:
        """Takes the next message, if one is there."""
        while not (self._shut or self._reset_checks):
            try:
                delivery = self._ready.popleft()
            except IndexError:
                return None
            if delivery.window.dropped:
                continue
            if self._line is None or self._line.take(delivery):
                if self._tracer is not None:
                    delivery.handed = self._tracer.handed(delivery.message)
                delivery.is_open = True
                if delivery.message.sys_flag & _COMPRESSED:
                    delivery.unpack()
                return delivery
            self._call_soon(self._lost, delivery.window)
        return None

    def take_behind(self, delivery: Delivery, count_max: int) -> list[Delivery]:
        """Takes what waits in order behind a message in hand, to be processed with it."""
        found = [] if self._line is None else self._line.take_behind(delivery, count_max)
        for other in found:
            if self._tracer is not None:
                other.handed = self._tracer.handed(other.message)
            other.is_open = True
            if other.message.sys_flag & _COMPRESSED:
                other.unpack()
        return found

    def put_behind(self, deliveries: list[Delivery]) -> None:
        """Ends deliveries that were taken so: they come again in their order."""
        for delivery in deliveries:
            delivery.is_open = False
            self._note_end(delivery, success=False)
        if self._line is not None:
            self._line.put_behind([delivery.again() for delivery in deliveries])

    async def wait_ready(self, timeout_s: float | None = None) -> bool:
        """Waits until a message may be there; `False` after the timeout or when stopping."""
        try:
            async with asyncio.timeout(timeout_s):
                while not (self.is_delivering and self._ready) and not self._stopping:
                    self._something_ready.clear()
                    await self._something_ready.wait()
        except TimeoutError:
            return False
        return not self._stopping

    async def take(self, timeout_s: float | None = None) -> Delivery | None:
        """Takes the next message, waiting for it; `None` after the timeout or when stopping.

        Concurrency: safe to cancel: nothing is taken then.
        """
        loop = asyncio.get_running_loop()
        deadline = None if timeout_s is None else loop.time() + timeout_s
        while True:
            delivery = self.take_nowait()
            if delivery is not None:
                return delivery
            left = None if deadline is None else max(0.0, deadline - loop.time())
            if not await self.wait_ready(left):
                return None

    # --- ends ---------------------------------------------------------------------------------

    def finish(self, delivery: Delivery) -> None:
        """Ends a delivery: the message is processed, or was rejected by `nack`."""
        if not delivery.is_open:
            return
        delivery.is_open = False
        rejection = delivery.message.rejection
        if rejection is not None:
            self._call_soon(self._reject, delivery, rejection)
            return
        self._note_end(delivery, success=True)
        if delivery.ended is not None:
            self._call_soon(delivery.ended, None)
        else:
            self._settle(delivery)

    def finish_before(self, delivery: Delivery, following: Delivery) -> None:
        """Ends a delivery: it is processed, and the one behind it is in the same hands."""
        delivery.is_open = False
        self._note_end(delivery, success=True)
        if self._line is not None:
            self._line.pass_on(delivery, following)
        self._finished.append(delivery)

    def fail(self, delivery: Delivery, error: BaseException) -> None:
        """Ends a delivery: processing failed, and the message comes again later."""
        if delivery.is_open:
            delivery.is_open = False
            reason = Rejection(reason=_text(error))
            self._call_soon(self._reject, delivery, delivery.message.rejection or reason)

    def fail_silently(self, delivery: Delivery) -> None:
        """Ends a delivery: an exception, of which no more is known, left the message behind.

        It comes again here, soon. If that ends in the same way, it has failed as in a handler.
        """
        self._retry(delivery, "its loop ended without `break`, probably by an exception")

    def abandon(self, delivery: Delivery) -> None:
        """End a delivery without evidence of success or failure; retry as `fail_silently` does."""
        self._retry(delivery, "its iterator ended without `break`; commit() would acknowledge it")

    def give_back(self, delivery: Delivery) -> None:
        """Ends a delivery: its owner has gone, and the message comes again at once."""
        if not delivery.is_open:
            return
        delivery.is_open = False
        rejection = delivery.message.rejection
        if rejection is not None:
            self._call_soon(self._reject, delivery, rejection)
            return
        self._note_end(delivery, success=False)
        if self._line is not None:
            self._line.fail(delivery)
        self._ready.appendleft(delivery.again())
        self._call_soon(self._something_ready.set)

    def apply_finished(self) -> None:
        """Tells the windows which of their messages are finished. Loop only."""
        finished = self._finished
        now_ms = self._wall_ms()
        while finished:
            delivery = finished.popleft()
            delivery.window.finished_ms = now_ms
            delivery.window.finish(delivery.message.queue_offset)

    # --- inside -------------------------------------------------------------------------------

    def _note_end(self, delivery: Delivery, *, success: bool) -> None:
        if self._tracer is not None and delivery.handed is not None:
            self._tracer.finished(delivery.handed, delivery.message, success=success)
            delivery.handed = None

    def _settle(self, delivery: Delivery) -> None:
        """Lets the group's offset move past a message."""
        self._finished.append(delivery)
        if self._line is not None:
            following = self._line.finish(delivery)
            if following is not None:
                self._ready.append(following)
                self._call_soon(self._something_ready.set)

    def _retry(self, delivery: Delivery, cause: str) -> None:
        if delivery.is_open:
            delivery.is_open = False
            self._call_soon(self._schedule_retry, delivery, cause)

    def _schedule_retry(self, delivery: Delivery, cause: str) -> None:
        rejection = delivery.message.rejection
        reason = Rejection(reason=cause)
        if rejection is None and delivery.ended is None and not delivery.message.reconsume_times:
            self._note_end(delivery, success=False)
            self._offer_later(delivery, reason)
        else:
            self._reject(delivery, rejection or reason)

    def _reject(self, delivery: Delivery, rejection: Rejection) -> None:
        delivery.message.rejection = None
        self._note_end(delivery, success=False)
        if delivery.ended is not None:
            delivery.ended(rejection.reason or "rejected")
            return
        if self._broker is not None:
            self._broker.spawn(
                delivery.as_sent(),
                delivery.window.queue.broker_name,
                rejection,
                taken=lambda: self._settle(delivery),
                kept=lambda: self._offer_later(delivery, rejection),
            )
        elif rejection.dead_letter:
            self._settle(delivery)  # nobody keeps dead letters for us
        else:
            self._offer_later(delivery, rejection)

    def _offer_later(self, delivery: Delivery, rejection: Rejection) -> None:
        if self._line is not None:
            self._line.fail(delivery)
        delay_s = self._local.failed(delivery.message)
        logger.warning(
            "message will be delivered again topic=%s queue=%s offset=%s in_s=%.1f reason=%s",
            delivery.message.topic,
            delivery.message.queue_id,
            delivery.message.queue_offset,
            delay_s,
            rejection.reason,
        )
        if not self._stopping:
            loop = asyncio.get_running_loop()
            self._timers = {timer for timer in self._timers if timer.when() > loop.time()}
            self._timers.add(loop.call_later(delay_s, self._offer_again, delivery.again()))

    def _offer_again(self, delivery: Delivery) -> None:
        self._ready.append(delivery)
        self._something_ready.set()

    def _call_soon(self, callback: Callable[..., object], *args: object) -> None:
        """Has a function called on the loop."""
        try:
            if self._loop is not None:
                self._loop.call_soon_threadsafe(callback, *args)
        except RuntimeError:  # the loop has been closed: nobody waits
            return


def _text(error: BaseException) -> str:
    """Returns what an exception says, even if it cannot say it."""
    try:
        return f"{type(error).__name__}: {error}"
    except Exception:
        return type(error).__name__
