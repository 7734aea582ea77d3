"""Explicit settlement of a consumer's messages by `with message:`.

A delivery is *pending* until something claims it. A block claims it on entry, and its exit decides
the outcome. A handler that returns, or a loop that moves on, claims it for an implicit
acknowledgement. Only one claim succeeds, because each is a single `pop` from a dictionary. A block
within a handler call succeeds only together with that call, which may yet commit a transaction.

An implicit acknowledgement is wrong if the application has passed the message on. This module
reports the evidence for that: a block, a `nack` or a first read that comes too late.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from contextvars import ContextVar, Token
from threading import get_ident
from typing import Any, Final, NamedTuple

from dledger.client.consumer.delivery_source import Delivered, DeliverySource
from dledger.client.consumer.fatal_errors import is_shutdown
from dledger.client.handler_validation import FailureLog
from dledger.errors import ClientClosedError, LocalProtocolError, ReceiptHandleError
from dledger.message import ReceivedMessage
from dledger.message.delivery_state import DeliveryState, Phase, register_settler
from dledger.message.read_tracking import is_unread, peek, watch

logger = logging.getLogger(__name__)

CANCELLATION_S: Final = 1.0  # for the consumer to close, after a block was cancelled
_PROBES: Final = 1000  # the first implicit acknowledgements, after which late reads are reported
_REMEDY: Final = (
    "to process messages later or elsewhere, pass manual_ack=True to the consumer and use "
    "`with message:`"
)
_NOT_RETRIED: Final = "so a failure would not cause a retry"
_REDELIVERED: Final = "so it will be delivered again"
_CURRENT_BLOCK: Final = ContextVar("delivery number of the current block", default=0)


class _Block(NamedTuple):
    delivery: Delivered
    token: Token[int]


class Settlements:
    """The pending deliveries and the open blocks of one consumer. Thread-safe.

    Args:
        pending: The deliveries without a claim or an outcome, by number. The source adds and
            removes them.

    Attributes:
        id: The value of `DeliveryState.settler_id` for the consumer's messages.
        misuse: The error with which handlers and loops end, after delivery has been stopped.
        refusal: Why this consumer's messages cannot have blocks; empty if they can.
        has_seen_block: A message of a handler or loop has had a block.
        waits_for_blocks: Closing waits for the messages that were passed on.
        has_late_block: The implicit acknowledgements were wrong, so they must not be committed.
    """

    def __init__(self, source: DeliverySource, pending: dict[int, Any], group: str) -> None:
        self.id = register_settler(self)
        self.misuse: LocalProtocolError | None = None
        self.refusal = ""
        self.has_late_block = self.has_seen_block = False
        self._source = source
        self._pending = pending
        self._group = group
        self._failures = FailureLog(group)
        self._blocks: dict[int, _Block] = {}
        self._cancelled: dict[Delivered, None] = {}  # an ordered set
        self._blocks_ended = asyncio.Event()
        self._has_block_ended = False  # outside its loop, since `holds_up_delivery`
        self._probes = _PROBES
        self._warned: set[str] = set()
        self.waits_for_blocks = True
        self._is_closed = False

    # --- implicit outcomes --------------------------------------------------------------------

    def claim(self, message: ReceivedMessage, state: DeliveryState, was_unread: bool) -> bool:
        """Record that a handler or loop has moved on; return whether to complete the delivery."""
        state.has_moved_on = True  # first, so that a concurrent `nack` or block sees it or is seen
        if state.records and not state.reading_thread and self._ends_with_handler(state):
            state.abandon_records()  # only a loop may commit several messages later
        if state.number not in self._pending:
            return state.phase is Phase.BLOCK_SUCCEEDED
        if self._source.is_manual:
            return state.rejection is not None
        is_success = state.rejection is None and state.outputs is None
        state.is_acked_implicitly = is_success  # first, so that a block that loses knows why
        if self._pending.pop(state.number, None) is None:
            state.is_acked_implicitly = False
            return False
        if is_success and was_unread:
            self._warn("acknowledged a message that the application has not read", message)
        elif is_success and self._probes:
            self._probe(message, state)
        return True

    def release_unprocessed(self, delivery: Delivered) -> bool:
        """Give back the last message of a loop if it was not processed; return whether it was not.

        That holds if the application has not read it, or uses blocks and began none for it.
        """
        message = delivery.message
        state = peek(message, "delivery_state")
        if state is None or state.rejection is not None or state.outputs is not None:
            return False
        if self._source.is_manual:  # another thread may still begin its block
            is_unprocessed = self.has_seen_block and is_unread(message)
        else:
            is_unprocessed = self.has_seen_block or is_unread(message)
        if not is_unprocessed or self._pending.pop(state.number, None) is None:
            return False
        self._release(delivery)
        state.phase = Phase.RELEASED
        watch(message)
        return True

    def holds_up_delivery(self) -> bool:
        """Return whether an idle loop may have waited for its own blocks, to keep the order."""
        has_ended, self._has_block_ended = self._has_block_ended, False
        is_busy = has_ended or (self.has_blocks and _CURRENT_BLOCK.get() not in self._blocks)
        return is_busy and self._source.is_ordered and not self._source.is_stopping

    def stop(self, error: LocalProtocolError) -> None:
        """Stop delivery, and have the handlers and loops raise an error."""
        self.misuse = self.misuse or error
        self._source.request_stop()
        self._source.call_soon(self._source.stop)

    def check(self) -> None:
        """Raise the error that was passed to `stop`, if any."""
        if self.misuse is not None:
            raise self.misuse

    # --- the `Settler` protocol ---------------------------------------------------------------

    def enter(self, message: ReceivedMessage, state: DeliveryState) -> None:
        """Claim a delivery for a block. See `ReceivedMessage.__enter__`."""
        if self.refusal:
            self.stop(error := LocalProtocolError(self.refusal))
            raise error
        if state.phase is Phase.IN_BLOCK or state.phase.is_after_block:
            raise LocalProtocolError(
                f"message {message.message_id} already had a `with` block, which decides its "
                "outcome: use one block for each delivery"
            )
        if self._is_closed and not state.is_acked_implicitly:
            raise ClientClosedError(f"the consumer of message {message.message_id} is closed")
        if state.phase is Phase.RECEIVED:
            delivery, state.has_moved_on = self._source.adopt(message, state), True
        else:
            self.has_seen_block = True
            delivery = self._pending.pop(state.number, None)
        if delivery is not None:
            state.phase = Phase.IN_BLOCK
            self._blocks[state.number] = _Block(delivery, _CURRENT_BLOCK.set(state.number))
        elif state.is_acked_implicitly:
            self._on_late_block(message)  # the block must run, since the message will not return
        else:
            raise ReceiptHandleError(
                f"message {message.message_id} has already been acknowledged or given back, so its "
                "`with` block cannot begin"
            )

    def exit(
        self, message: ReceivedMessage, state: DeliveryState, error: BaseException | None
    ) -> None:
        """Report the outcome of a block."""
        if (block := self._blocks.get(state.number)) is None:
            if error is not None:
                self._report_loss(message, error)
            return
        if self._is_closed:
            self._warn("a `with` block has outlived its consumer", message, _REDELIVERED)
            state.phase = Phase.BLOCK_INTERRUPTED
        elif error is None:
            state.phase = Phase.BLOCK_SUCCEEDED
            if not state.is_in_handler:
                self._source.complete(block.delivery)
        elif is_shutdown(error):  # or a timeout, which looks the same
            state.phase, state.has_failed = Phase.BLOCK_INTERRUPTED, True
            self._cancelled[block.delivery] = None
            self._source.call_soon(self._fail_later, block.delivery, error)
        else:
            self._failures.record(message, error)  # a pool or a task would hide it
            state.phase = Phase.BLOCK_FAILED
            self._source.fail(block.delivery, error)
        self._has_block_ended |= state.has_moved_on
        del self._blocks[state.number]
        with suppress(ValueError):  # a generator can end its block in another context
            _CURRENT_BLOCK.reset(block.token)
        if self._source.is_stopping:
            self._source.call_soon(self._blocks_ended.set)

    def on_nack(self, message: ReceivedMessage, state: DeliveryState) -> None:
        """Act on a `nack` for which no handler, loop or block is left."""
        if state.is_acked_by_client:
            self._report_loss(message, None)
        elif state.phase is Phase.BLOCK_FAILED:
            text = "nack() after a failed `with` block may have no effect: call it inside: id=%s"
            logger.warning(text, message.message_id)
        elif state.has_moved_on and (delivery := self._pending.get(state.number)) is not None:
            self._source.finish(delivery)

    def on_late_read(self, message: ReceivedMessage, state: DeliveryState) -> None:
        """Warn that the application reads a message after its loop or handler has moved on."""
        if state.phase is Phase.RELEASED:
            self._warn("a message was read after its loop had released it", message, _REDELIVERED)
        else:
            self._warn("a message was read after it had been acknowledged", message)

    # --- closing ------------------------------------------------------------------------------

    def begin_close(self) -> None:
        """Record that the calling thread or task closes the consumer."""
        if _CURRENT_BLOCK.get() in self._blocks:  # it would wait for itself
            self.abort_wait()

    def abort_wait(self) -> None:
        """Make `wait_for_blocks` return."""
        self.waits_for_blocks = False
        self._source.call_soon(self._blocks_ended.set)

    async def wait_for_blocks(self) -> None:
        """Wait until no block is open. Stop delivery first."""
        while self._blocks and self.waits_for_blocks:
            await self._blocks_ended.wait()
            self._blocks_ended.clear()

    def is_in_block(self, number: int) -> bool:
        """Return whether the block of a delivery is open."""
        return number in self._blocks

    @property
    def has_blocks(self) -> bool:
        """Whether a block is open."""
        return bool(self._blocks)

    def close(self) -> None:
        """Refuse new blocks, and give back the messages of those that a shutdown has cancelled."""
        self._is_closed = True
        while self._cancelled:
            self._release(self._cancelled.popitem()[0])

    # --- internals ----------------------------------------------------------------------------

    def _ends_with_handler(self, state: DeliveryState) -> bool:
        is_implicit = state.number in self._pending and not self._source.is_manual
        return is_implicit or state.phase is Phase.BLOCK_SUCCEEDED

    def _probe(self, message: ReceivedMessage, state: DeliveryState) -> None:
        """Look for signs that an acknowledged message is processed elsewhere."""
        self._probes -= 1
        if state.reading_thread not in (0, get_ident()) and not _is_on_event_loop():
            self._warn("acknowledged a message that another thread has read", message)
        watch(message)

    def _release(self, delivery: Delivered) -> None:
        self._source.uncount(delivery)
        self._source.requeue(delivery)

    def _fail_later(self, delivery: Delivered, error: BaseException) -> None:
        """Fail the message of a cancelled block, as after a timeout, unless the consumer stops."""

        def fail() -> None:
            if self._cancelled.pop(delivery, False) is None:
                if self._source.is_stopping:
                    self._release(delivery)
                else:
                    self._source.fail(delivery, error)

        asyncio.get_running_loop().call_later(CANCELLATION_S, fail)

    def _on_late_block(self, message: ReceivedMessage) -> None:
        text = (
            f"the `with` block of message {message.message_id} began after its loop or handler had "
            f"acknowledged it: {_REMEDY}"
        )
        if self.misuse is None:
            logger.error("stopping the consumer: group=%s error=%s", self._group, text)
        self.has_late_block = True
        self.stop(LocalProtocolError(text))

    def _report_loss(self, message: ReceivedMessage, error: BaseException | None) -> None:
        logger.error(
            "a message has failed after it was acknowledged, and may be lost: group=%s "
            "topic=%s id=%s remedy=%s",
            self._group,
            message.topic,
            message.message_id,
            _REMEDY,
            exc_info=error,
        )

    def _warn(self, event: str, message: ReceivedMessage, effect: str = _NOT_RETRIED) -> None:
        """Log a warning, once for each kind of event."""
        if event not in self._warned:
            self._warned.add(event)
            text = "%s, %s: group=%s topic=%s remedy=%s"
            logger.warning(text, event, effect, self._group, message.topic, _REMEDY)


def _is_on_event_loop() -> bool:
    """Return whether an event loop runs in this thread, whose tasks may await other threads."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
