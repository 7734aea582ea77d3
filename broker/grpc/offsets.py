"""Handlers for PullMessage, UpdateOffset, GetOffset and QueryOffset."""

from __future__ import annotations

import asyncio
from typing import Final

from broker.context import BrokerContext
from broker.grpc.authorization import as_request
from broker.grpc.message_conversion import INFLATED_BYTES_MAX, encode_message, milliseconds
from broker.grpc.receive import filter_language, poll_time_s
from broker.grpc.service import ServiceCall, rpc
from broker.grpc.statuses import CallRefusedError
from dledger.codes import PullFlag, RequestCode, ResponseCode
from dledger.errors import BrokerResponseError
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import Code, QueryOffsetPolicy
from dledger.message import iter_stored
from dledger.remoting.headers import (
    GetMaxOffsetHeader,
    GetMinOffsetHeader,
    PullMessageHeader,
    QueryConsumerOffsetHeader,
    SearchOffsetHeader,
    UpdateConsumerOffsetHeader,
)

PULL_COUNT_MAX: Final = 256
_NOTHING: Final = (ResponseCode.PULL_NOT_FOUND, ResponseCode.PULL_RETRY_IMMEDIATELY)


class GrpcOffsetHandlers:
    """Handlers that read queues by offset and manage consumer offsets."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context

    @rpc(
        "PullMessage",
        pb.PullMessageRequest,
        pb.PullMessageResponse,
        requires=[as_request(RequestCode.PULL_MESSAGE)],
    )
    async def pull(self, call: ServiceCall, request: pb.PullMessageRequest) -> None:
        """Stream a queue's messages from an offset, followed by the next offset to pull.

        Unlike ReceiveMessage, this does not make the messages invisible to other consumers.
        """
        loop = asyncio.get_running_loop()
        wait_s = poll_time_s(request.long_polling_timeout, call.call.deadline - loop.time())
        queue = request.message_queue
        header = PullMessageHeader(
            consumer_group=request.group.name,
            topic=queue.topic.name,
            queue_id=queue.id,
            queue_offset=request.offset,
            message_count_max=max(1, min(request.batch_size, PULL_COUNT_MAX)),
            sys_flag=PullFlag.SUBSCRIPTION | (PullFlag.SUSPEND if wait_s else 0),
            suspend_timeout_ms=int(wait_s * 1000),
            subscription=request.filter_expression.expression or "*",
            expression_type=filter_language(request.filter_expression),
            has_own_start=True,
        )
        response = await call.exchange(RequestCode.PULL_MESSAGE, header)
        next_offset = int(response.ext.get("nextBeginOffset", request.offset))
        if response.code == ResponseCode.SUCCESS:
            call.write(pb.PullMessageResponse(status=pb.Status(code=Code.OK)))
            size_bytes = 0
            for message in iter_stored(b"".join(response.pieces), decompress=False):
                if size_bytes > INFLATED_BYTES_MAX:
                    next_offset = message.queue_offset
                    break
                call.write(pb.PullMessageResponse(message=encode_message(message, queue.topic)))
                size_bytes += len(message.body)
        elif response.code in _NOTHING:
            status = pb.Status(code=Code.MESSAGE_NOT_FOUND, message=response.remark)
            call.write(pb.PullMessageResponse(status=status))
        elif response.code == ResponseCode.PULL_OFFSET_MOVED:
            status = pb.Status(code=Code.ILLEGAL_OFFSET, message=response.remark)
            call.write(pb.PullMessageResponse(status=status))
        else:
            raise response.error
        call.write(pb.PullMessageResponse(next_offset=next_offset))
        call.end()

    @rpc(
        "UpdateOffset",
        pb.UpdateOffsetRequest,
        pb.UpdateOffsetResponse,
        requires=[as_request(RequestCode.UPDATE_CONSUMER_OFFSET)],
    )
    async def update(self, call: ServiceCall, request: pb.UpdateOffsetRequest) -> None:
        """Commit a consumer group's offset for a queue."""
        if request.offset < 0:
            raise CallRefusedError(
                Code.ILLEGAL_OFFSET, (f"invalid offset {request.offset}: expected 0 or more")
            )
        queue = request.message_queue
        header = UpdateConsumerOffsetHeader(
            consumer_group=request.group.name,
            topic=queue.topic.name,
            queue_id=queue.id,
            commit_offset=request.offset,
            has_own_start=True,
        )
        await call.request(RequestCode.UPDATE_CONSUMER_OFFSET, header)
        call.reply(pb.UpdateOffsetResponse(status=pb.Status(code=Code.OK)))

    @rpc(
        "GetOffset",
        pb.GetOffsetRequest,
        pb.GetOffsetResponse,
        requires=[as_request(RequestCode.QUERY_CONSUMER_OFFSET)],
    )
    async def get(self, call: ServiceCall, request: pb.GetOffsetRequest) -> None:
        """Respond with a consumer group's committed offset for a queue."""
        queue = request.message_queue
        header = QueryConsumerOffsetHeader(
            consumer_group=request.group.name, topic=queue.topic.name, queue_id=queue.id
        )
        try:
            response = await call.request(RequestCode.QUERY_CONSUMER_OFFSET, header)
        except BrokerResponseError as error:
            if error.code != ResponseCode.QUERY_NOT_FOUND:
                raise
            raise CallRefusedError(Code.OFFSET_NOT_FOUND, error.remark) from error
        offset = int(response.ext["offset"])
        call.reply(pb.GetOffsetResponse(status=pb.Status(code=Code.OK), offset=offset))

    @rpc(
        "QueryOffset",
        pb.QueryOffsetRequest,
        pb.QueryOffsetResponse,
        requires=[as_request(RequestCode.GET_MAX_OFFSET)],
    )
    async def query(self, call: ServiceCall, request: pb.QueryOffsetRequest) -> None:
        """Respond with a queue's first offset, end offset, or offset at a timestamp."""
        topic, queue_id = request.message_queue.topic.name, request.message_queue.id
        code: RequestCode
        header: GetMinOffsetHeader | GetMaxOffsetHeader | SearchOffsetHeader
        match request.query_offset_policy:
            case QueryOffsetPolicy.BEGINNING:
                code = RequestCode.GET_MIN_OFFSET
                header = GetMinOffsetHeader(topic=topic, queue_id=queue_id)
            case QueryOffsetPolicy.END:
                code = RequestCode.GET_MAX_OFFSET
                header = GetMaxOffsetHeader(topic=topic, queue_id=queue_id)
            case QueryOffsetPolicy.TIMESTAMP:
                code = RequestCode.SEARCH_OFFSET_BY_TIMESTAMP
                time_ms = milliseconds(request.timestamp)
                header = SearchOffsetHeader(topic=topic, queue_id=queue_id, timestamp_ms=time_ms)
            case unknown:
                text = (
                    f"unknown query_offset_policy {unknown}: expected BEGINNING, END or TIMESTAMP"
                )
                raise CallRefusedError(Code.BAD_REQUEST, text)
        response = await call.request(code, header)
        offset = int(response.ext["offset"])
        call.reply(pb.QueryOffsetResponse(status=pb.Status(code=Code.OK), offset=offset))
