"""Minimal RocketMQ 5.x consumer that makes raw gRPC calls."""

import contextlib

from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import ClientType, Code
from tests.support.grpc_peers import connect

SERVICE = "/apache.rocketmq.v2.MessagingService/"


class GrpcPeer:
    """gRPC client with its own connection."""

    def __init__(self, connection, client_id):
        self.connection = connection
        self.client_id = client_id
        self.metadata = {"x-mq-client-id": client_id, "x-mq-language": "PYTHON"}

    async def call(self, request, timeout_s=30.0):
        """Return all response messages for a request."""
        method = type(request).__name__.removesuffix("Request")
        response = getattr(pb, f"{method}Response")
        answers = await self.connection.call(
            SERVICE + method, request.SerializeToString(), self.metadata, timeout_s
        )
        return [response.FromString(answer) for answer in answers]

    async def one(self, request):
        (answer,) = await self.call(request)
        return answer


class GrpcConsumer(GrpcPeer):
    """Consumer group member that receives from one topic."""

    topic, group = "t", "g"

    def receive_request(self, *, count=32, invisible_s=60, poll_s=0.0, expression="", **more):
        request = pb.ReceiveMessageRequest(
            group=pb.Resource(name=self.group),
            message_queue=pb.MessageQueue(topic=pb.Resource(name=self.topic)),
            filter_expression=pb.FilterExpression(type=1, expression=expression),
            batch_size=count,
            **more,
        )
        request.long_polling_timeout.nanos = int(poll_s % 1 * 1e9)
        request.long_polling_timeout.seconds = int(poll_s)
        if not request.auto_renew:
            request.invisible_duration.seconds = int(invisible_s)
            request.invisible_duration.nanos = int(invisible_s % 1 * 1e9)
        return request

    async def receive(self, **more):
        """Receive messages and check the structure of the response stream."""
        first, *rest = await self.call(self.receive_request(**more))
        if first.status.code == Code.MESSAGE_NOT_FOUND:
            assert not rest
            return []
        assert first.status.code == Code.OK, first.status
        assert rest.pop().WhichOneof("content") == "delivery_timestamp"
        return [answer.message for answer in rest]

    async def ack(self, *messages, **changes):
        """Acknowledge messages and return the overall status and the status of each entry."""
        common = {"group": pb.Resource(name=self.group), "topic": pb.Resource(name=self.topic)}
        entries = [
            pb.AckMessageEntry(
                message_id=message.system_properties.message_id,
                receipt_handle=message.system_properties.receipt_handle,
            )
            for message in messages
        ]
        answer = await self.one(pb.AckMessageRequest(**{**common, **changes}, entries=entries))
        return answer.status.code, [entry.status.code for entry in answer.entries]

    async def change(self, message, seconds):
        """Change a message's invisible duration and update its receipt handle."""
        properties = message.system_properties
        answer = await self.one(
            pb.ChangeInvisibleDurationRequest(
                group=pb.Resource(name=self.group),
                topic=message.topic,
                receipt_handle=properties.receipt_handle,
                invisible_duration=pb.Duration(seconds=seconds),
            )
        )
        assert answer.receipt_handle, "clients keep what is answered, also with an error"
        properties.receipt_handle = answer.receipt_handle
        return answer.status.code

    async def beat(self, client_type=ClientType.PUSH_CONSUMER):
        request = pb.HeartbeatRequest(group=pb.Resource(name=self.group), client_type=client_type)
        assert (await self.one(request)).status.code == Code.OK


@contextlib.asynccontextmanager
async def grpc_consumer(port, client_id="consumer-1", kind=GrpcConsumer):
    """Yield a client connected to a local gRPC port."""
    connection = await connect("127.0.0.1", port)
    try:
        yield kind(connection, client_id)
    finally:
        connection.close()
