"""Handlers for AckMessage, ChangeInvisibleDuration and ForwardMessageToDeadLetterQueue.

The queue and offset come from the receipt handle; the topic and consumer group come from the
request. A handle issued for another topic or group therefore matches nothing. Clients retry these
calls until they succeed or the handle is reported as invalid.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from broker import system_topics
from broker.context import BrokerContext
from broker.grpc.authorization import as_request
from broker.grpc.heartbeats import OK
from broker.grpc.lease_renewal import LeaseReporter
from broker.grpc.message_conversion import milliseconds
from broker.grpc.remoting_requests import RemotingResponse
from broker.grpc.service import ServiceCall, rpc
from broker.grpc.statuses import CallRefusedError, status_of
from broker.pop.acks import DeadLetterHeader
from broker.pop.handler import INVISIBLE_MAX_MS
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import InvalidParameterError
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import Code
from dledger.message import NORMAL_MARK, ReceiptHandle, decode_receipt
from dledger.remoting.pop_headers import AckMessageHeader, ChangeInvisibleTimeHeader

ENTRIES_MAX: Final = 4096


class GrpcAckHandlers:
    """Handlers that complete or extend the delivery of received messages."""

    def __init__(self, context: BrokerContext, renewal: LeaseReporter) -> None:
        self._context = context
        self._renewal = renewal

    @rpc(
        "AckMessage",
        pb.AckMessageRequest,
        pb.AckMessageResponse,
        requires=[as_request(RequestCode.ACK_MESSAGE)],
    )
    def acknowledge(self, call: ServiceCall, request: pb.AckMessageRequest) -> None:
        """Acknowledge messages. Each entry of the response has its own status."""
        self._record_activity(call)
        entries = request.entries
        if not 0 < len(entries) <= ENTRIES_MAX:
            text = f"invalid entry count {len(entries)}: expected 1 to {ENTRIES_MAX}"
            raise CallRefusedError(Code.BAD_REQUEST, text)
        response = pb.AckMessageResponse()
        left = len(entries)

        def done(result: pb.AckMessageResultEntry, code: Code, text: str) -> None:
            nonlocal left
            result.status.code = code
            result.status.message = text
            left -= 1
            if not left:
                response.status.CopyFrom(_combined_status(response.entries))
                call.reply(response)

        # Add all entries first, because a callback may run synchronously.
        results = [
            response.entries.add(message_id=entry.message_id, receipt_handle=entry.receipt_handle)
            for entry in entries
        ]
        for result in results:
            self._acknowledge(call, request, result, done)

    def _acknowledge(
        self,
        call: ServiceCall,
        request: pb.AckMessageRequest,
        result: pb.AckMessageResultEntry,
        done: Callable[[pb.AckMessageResultEntry, Code, str], None],
    ) -> None:
        text = result.receipt_handle
        try:
            handle, topic = self._handle(request.group, request.topic, text)
        except CallRefusedError as error:
            done(result, *status_of(error))
            return
        header = AckMessageHeader(
            consumer_group=request.group.name,
            topic=topic,
            queue_id=handle.queue_id,
            handle=text,
            queue_offset=handle.offset,
        )
        call.submit(
            RequestCode.ACK_MESSAGE,
            header,
            done=lambda outcome: done(result, *_status_of_response(outcome)),
        )

    @rpc(
        "ChangeInvisibleDuration",
        pb.ChangeInvisibleDurationRequest,
        pb.ChangeInvisibleDurationResponse,
        requires=[as_request(RequestCode.CHANGE_MESSAGE_INVISIBLETIME)],
    )
    def change(self, call: ServiceCall, request: pb.ChangeInvisibleDurationRequest) -> None:
        """Change how long a received message stays invisible, and return a new receipt handle.

        With `suspend`, the current delivery does not count toward the retry limit.
        """
        self._record_activity(call)
        old = request.receipt_handle

        def refuse(code: Code, text: str) -> None:
            status = pb.Status(code=code, message=text)
            call.reply(pb.ChangeInvisibleDurationResponse(status=status, receipt_handle=old))

        invisible_ms = milliseconds(request.invisible_duration)
        if not 0 <= invisible_ms <= INVISIBLE_MAX_MS:
            text = (
                f"invalid invisible_duration {invisible_ms} ms: expected 0 to {INVISIBLE_MAX_MS} ms"
            )
            refuse(Code.ILLEGAL_INVISIBLE_TIME, text)
            return
        try:
            handle, topic = self._handle(request.group, request.topic, old)
        except CallRefusedError as error:
            refuse(*status_of(error))
            return
        header = ChangeInvisibleTimeHeader(
            consumer_group=request.group.name,
            topic=topic,
            queue_id=handle.queue_id,
            handle=old,
            queue_offset=handle.offset,
            invisible_ms=invisible_ms,
        )

        def done(outcome: RemotingResponse) -> None:
            if outcome.code != ResponseCode.SUCCESS:
                refuse(*_status_of_response(outcome))
                return
            new = handle._replace(
                start=handle.offset, pop_ms=int(outcome.ext["popTime"]), invisible_ms=invisible_ms
            )
            call.reply(pb.ChangeInvisibleDurationResponse(status=OK, receipt_handle=new.encode()))

        code = (
            RequestCode.RELEASE_POPPED
            if request.suspend
            else RequestCode.CHANGE_MESSAGE_INVISIBLETIME
        )
        call.submit(code, header, done=done)

    @rpc(
        "ForwardMessageToDeadLetterQueue",
        pb.ForwardMessageToDeadLetterQueueRequest,
        pb.ForwardMessageToDeadLetterQueueResponse,
        requires=[as_request(RequestCode.BURY_POPPED)],
    )
    def dead_letter(
        self, call: ServiceCall, request: pb.ForwardMessageToDeadLetterQueueRequest
    ) -> None:
        """Dead-letter a message whose consumer has exhausted its attempts.

        Clients retry this call until it succeeds and block the queue meanwhile. It therefore also
        succeeds if the lease has expired; the message is then left to its current consumer.
        """
        self._record_activity(call)
        handle, topic = self._handle(request.group, request.topic, request.receipt_handle)
        header = DeadLetterHeader(
            consumer_group=request.group.name,
            topic=topic,
            queue_id=handle.queue_id,
            handle=request.receipt_handle,
            queue_offset=handle.offset,
            attempts=max(0, request.delivery_attempt),
        )

        def done(outcome: RemotingResponse) -> None:
            code, text = _status_of_response(outcome)
            status = OK
            if code not in (Code.OK, Code.INVALID_RECEIPT_HANDLE):
                status = pb.Status(code=code, message=text)
            call.reply(pb.ForwardMessageToDeadLetterQueueResponse(status=status))

        call.submit(RequestCode.BURY_POPPED, header, done=done)

    # --- internals ------------------------------------------------------------------------------

    def _record_activity(self, call: ServiceCall) -> None:
        self._renewal.seen(call.client.client_id, call.call.connection)

    def _handle(
        self, group: pb.Resource, topic: pb.Resource, text: str
    ) -> tuple[ReceiptHandle, str]:
        """Decode a receipt handle and return it with the topic that stores its message.

        Raises:
            CallRefusedError: The handle is malformed or belongs to another broker group.
        """
        try:
            handle = decode_receipt(text)
        except InvalidParameterError as error:
            raise CallRefusedError(Code.INVALID_RECEIPT_HANDLE, str(error)) from error
        if handle.broker_name != self._context.config.broker_name:
            text = f"the receipt handle belongs to another broker group: {handle.broker_name[:128]}"
            raise CallRefusedError(Code.INVALID_RECEIPT_HANDLE, text)
        name = (
            topic.name
            if handle.retry_mark == NORMAL_MARK
            else system_topics.retry_topic(group.name)
        )
        return handle, name


def _status_of_response(outcome: RemotingResponse) -> tuple[Code, str]:
    """Return the 5.x status code and text for a remoting response."""
    if outcome.code == ResponseCode.SUCCESS:
        return Code.OK, ""
    return status_of(outcome.error)


def _combined_status(results: Sequence[pb.AckMessageResultEntry]) -> pb.Status:
    """Return the status that all entries share, or MULTIPLE_RESULTS if they differ."""
    first = results[0].status
    if all(result.status.code == first.code for result in results):
        return first
    return pb.Status(code=Code.MULTIPLE_RESULTS, message="see the status of each entry")
