"""Minimal RocketMQ 5.x gRPC client, with a Telemetry stream."""

import asyncio
import contextlib

from broker.grpc.listener import SERVICE_NAME
from broker.replicated.feature_levels import NEWEST
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import Code
from dledger.net.addresses import split_address
from jepsen_tests import grpc_client
from tests.support.brokers import broker_group, serving_leader
from tests.support.waiting import until

METADATA = {"x-mq-client-id": "c", "x-mq-language": "JAVA"}


def message(topic="t", unique_key="01", body=b"x", users=None, **system):
    """Return a message in the form that the official clients send."""
    return pb.Message(
        topic=pb.Resource(name=topic),
        user_properties=users or {},
        system_properties=pb.SystemProperties(message_id=unique_key, **system),
        body=body,
    )


class GrpcClient:
    """gRPC client for one replica."""

    def __init__(self, connection, metadata):
        self._connection = connection
        self.metadata = metadata

    async def answers(self, method, timeout_s=30.0, **fields):
        """Call a method and return all response messages."""
        request = getattr(pb, f"{method}Request")(**fields)
        answers = await self._connection.call(
            f"/{SERVICE_NAME}/{method}", request.SerializeToString(), self.metadata, timeout_s
        )
        return [getattr(pb, f"{method}Response").FromString(answer) for answer in answers]

    async def call(self, method, timeout_s=30.0, **fields):
        """Call a unary method and return its response."""
        [answer] = await self.answers(method, timeout_s, **fields)
        return answer

    async def done(self, method, **fields):
        """Call a unary method and assert that it succeeds."""
        answer = await self.call(method, **fields)
        assert answer.status.code == Code.OK, answer.status
        return answer

    async def send(self, *messages):
        """Send messages and return the result entry of each."""
        return (await self.call("SendMessage", messages=messages)).entries

    @contextlib.asynccontextmanager
    async def telemetry(self, settings=None):
        """Open a Telemetry stream. If `settings` is given, send it and consume the response."""
        call = self._connection.begin(f"/{SERVICE_NAME}/Telemetry", self.metadata)
        stream = TelemetryStream(call)
        if settings is not None:
            stream.say(settings=settings)
            answer = await stream.hear()
            assert answer.status.code == Code.OK, answer
            stream.settings = answer.settings
        try:
            yield stream
        finally:
            call.cancel()

    async def close(self):
        """Close the connection."""
        self._connection.close()
        await self._connection.wait_closed()


class TelemetryStream:
    """Bidirectional stream of Telemetry commands between client and broker."""

    def __init__(self, call):
        self._call = call
        self.settings = None

    def say(self, **command):
        """Send a command."""
        self._call.write(pb.TelemetryCommand(**command).SerializeToString())

    async def hear(self, timeout_s=30.0):
        """Return the next command."""
        async with asyncio.timeout(timeout_s):
            return pb.TelemetryCommand.FromString(await anext(self._call))


@contextlib.asynccontextmanager
async def connected(address, client_id="c", language="JAVA", context=None):
    """Yield a client connected to a gRPC address."""
    metadata = {"x-mq-client-id": client_id, "x-mq-language": language}
    made = GrpcClient(await grpc_client.connect(*split_address(address), context=context), metadata)
    try:
        yield made
    finally:
        await made.close()


@contextlib.asynccontextmanager
async def grpc_group(directory, count=3, **changes):
    """Start a broker group with gRPC enabled and yield (brokers, leader)."""
    async with broker_group(directory, count, grpc_port=0, **changes) as brokers:
        leader = await serving_leader(brokers)
        await until(lambda: leader.store.topic("rmq_sys_wheel_timer"), "system topics exist")
        await until(lambda: leader.store.level == NEWEST, "the level is raised")
        yield brokers, leader


def address_of(broker):
    """Return the gRPC address of a broker."""
    return f"127.0.0.1:{broker.grpc_port}"


def followers(brokers, leader):
    """Return all brokers except the leader."""
    return [broker for broker in brokers.values() if broker is not leader]


async def crash(brokers, broker):
    """Crash a broker and remove it from `brokers`."""
    brokers.pop(broker.config.replica_id)
    await broker.crash()
