"""Ack-and-send for a push consumer, whose queues can move to other members at any time.

The broker keeps one set of outputs per input, so two members may safely race for it. It refuses a
member for one of three reasons, which need different reactions:

==========================================  =======================================================
The group has committed the input           It is done, here too.
The member's lock is gone                   The queue's new owner gets the input.
The member is unknown, after a reconnect    Nobody takes over. The member registers and tries again.
==========================================  =======================================================
"""

from __future__ import annotations

import asyncio
import functools
import logging
from collections.abc import Coroutine
from typing import Any, Final, NamedTuple

from dledger.client.cluster.session import ClientSession
from dledger.client.consumer.ack_and_send import (
    AlreadyAcknowledgedError,
    Call,
    Input,
    OutputSender,
    input_id,
)
from dledger.client.consumer.call_order import CallOrder
from dledger.client.consumer.coordinator import ConsumerCoordinator
from dledger.client.consumer.manual_ack import ManualAckQueue
from dledger.client.consumer.process_queue import ProcessQueue
from dledger.client.results import SendResult
from dledger.client.retry import backoff_s
from dledger.errors import DLedgerError, InvalidParameterError, LocalProtocolError, QueueLostError
from dledger.message import Message, ReceivedMessage
from dledger.model import MessageQueue
from dledger.remoting.bodies.dedup import AckAndSend

logger = logging.getLogger(__name__)

REGISTRATIONS_MAX: Final = 5


class _TakenOverError(QueueLostError):
    """Another member of the group has processed the input, or will."""


class _Work(NamedTuple):
    """A call, the sender of its outputs, and its input's queue. A lost queue has no window."""

    call: Call
    sender: OutputSender
    queue: MessageQueue
    window: ProcessQueue | None


class PulledInputs:
    """The `ack_and_send` calls of one push consumer. Not thread-safe."""

    def __init__(
        self, session: ClientSession, member: ConsumerCoordinator, *, ordered: bool
    ) -> None:
        self._session = session
        self._group = member.group
        self._queues = member.queues
        self._deliveries = member.deliveries
        self._is_ordered = ordered
        self._is_manual = isinstance(member.deliveries, ManualAckQueue)

    def complete(self, call: Call, sender: OutputSender) -> Coroutine[Any, Any, list[SendResult]]:
        """Store an input's outputs and acknowledge it. See `AsyncPushConsumer.ack_and_send`.

        Any thread may call this method, but the result must run on the consumer's event loop.
        """
        self._deliveries.unsent.add(call.message, call.state)
        self._deliveries.call_soon(self._announce, call)
        return self._complete(call, sender)

    def _announce(self, call: Call) -> None:
        """Treat a call as failed until it starts, since its task may be cancelled before that."""
        message = call.message
        if not call.has_started and call.state.awaits_outputs and not call.state.is_sending:
            try:
                queue, _ = self._queues.source_of(message)
            except InvalidParameterError:
                return  # the call raises it
            if ordered := self._queues.ordered_window(queue):
                self._order_of(ordered).add(message.queue_offset)
            self._deliveries.outputs_failed(message)

    async def _complete(self, call: Call, sender: OutputSender) -> list[SendResult]:
        message = call.message
        queue, window = self._queues.source_of(message)
        work = _Work(call, sender, queue, window)
        try:
            return await call.run(functools.partial(self._in_turn, work))
        except _TakenOverError as error:
            if self._is_manual:
                raise
            logger.warning(
                "outputs not stored, the input is left to another member: id=%s reason=%s",
                message.message_id,
                error,
            )
            return []
        finally:
            if not call.state.awaits_outputs:
                self._deliveries.unsent.record_success(message, call.state)
                self._deliveries.outputs_stored(message)
            elif not call.state.is_sending:
                self._deliveries.outputs_failed(message)

    async def _in_turn(self, work: _Work, outputs: list[Message]) -> list[SendResult]:
        """Send the outputs; in an ordered queue, only after those of the earlier messages."""
        message = work.call.message
        ordered, offset = self._queues.ordered_window(work.queue), message.queue_offset
        if ordered is None:
            return await self._send(work, outputs)
        order = self._order_of(ordered)
        order.add(offset)
        async with order.turn:
            if (blocker := order.blocker(offset, message)) is not None:
                kind = LocalProtocolError if self._queues.owns(ordered) else _TakenOverError
                raise kind(
                    f"ack_and_send has failed for offset {blocker} of this ordered queue: "
                    f"offset {offset} is delivered again after it"
                )
            results = await self._send(work, outputs)
            if ordered.is_unfinished(message):  # the queue is being handed over
                ordered.finish(offset)
            return results

    def _order_of(self, window: ProcessQueue) -> CallOrder:
        if window.calls is None:
            window.calls = CallOrder(window.unfinished)
        return window.calls

    async def _send(self, work: _Work, outputs: list[Message]) -> list[SendResult]:
        call, _, queue, window = work
        self._check(call.message, window)
        refusals: list[QueueLostError] = []
        try:
            while True:
                try:
                    return await self._attempt(work, outputs)
                except QueueLostError as error:
                    refusals.append(error)
                    if await self._is_taken_over(call.message, queue, window):
                        raise _TakenOverError(str(error)) from error
                    if self._is_ordered or len(refusals) > REGISTRATIONS_MAX:
                        raise
                await self._session.register_with_leader(queue.broker_name)
                await asyncio.sleep(backoff_s(len(refusals)))
        except DLedgerError as error:
            error.definite = all(each.definite for each in (*refusals, error))  # type: ignore[misc]
            raise

    def _check(self, message: ReceivedMessage, window: ProcessQueue | None) -> None:
        self._session.check_open()
        if not self._queues.offsets.are_shared:
            raise LocalProtocolError(
                "a broadcasting consumer has no acknowledgement in the broker: send with dedup_id"
            )
        if window is None and self._is_manual:
            raise _TakenOverError(
                f"queue {message.queue_id} of {message.topic} in {message.broker_name} is no "
                "longer assigned to this consumer"
            )

    async def _attempt(self, work: _Work, outputs: list[Message]) -> list[SendResult]:
        call, sender, queue, window = work
        message = call.message
        async with self._queues.acknowledging(window, message) as commit_offset:
            request = AckAndSend(
                queue_id=message.queue_id,
                queue_offset=message.queue_offset,
                input_id=input_id(message),
                input_topic=(message.original or message).topic,
                client_id=self._queues.owner_name(queue),
                is_ordered=self._is_ordered,
                commit_offset=commit_offset,
                offset_epoch=None if window is None else window.offset_epoch,
            )
            commit = functools.partial(self._queues.commit_at, window, commit_offset)
            source = Input(queue, request, QueueLostError, is_repeated=call.is_repeated)
            return await sender.send(source, outputs, call.shard_key, commit)

    async def _is_taken_over(
        self, message: ReceivedMessage, queue: MessageQueue, window: ProcessQueue | None
    ) -> bool:
        """Return whether an input that the broker refused is another member's business.

        Raises:
            QueueLostError: This consumer itself has acknowledged the input without outputs.
        """
        offset = message.queue_offset
        if window is None or not self._queues.owns(window):
            return True
        if (await self._queues.offsets.committed(self._group, queue) or 0) <= offset:
            return False
        if window.has_finished(offset):
            raise AlreadyAcknowledgedError(
                f"message {message.message_id} is already acknowledged: call ack_and_send before "
                "the handler returns or the loop continues, or use manual_ack"
            )
        window.finish(offset)  # a former owner's last commit came after this one had started
        return True
