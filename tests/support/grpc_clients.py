"""A bare 5.x client: one call a method, and a Telemetry stream."""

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
    """A message as official clients send it."""
    return pb.Message(
        topic=pb.Resource(name=topic),
        user_properties=users or {},
        system_properties=pb.SystemProperties(message_id=unique_key, **system),
        body=body,
    )


class GrpcClient:
    """Calls one replica. Everything is asked as `await client.query_route(...)` answers."""

    def __init__(self, connection, metadata):
        self._connection = connection
        self.metadata = metadata

    async def answers(self, method, timeout_s=30.0, **fields):
        """Makes a call and returns all messages of its answer."""
        request = getattr(pb, f"{method}Request")(**fields)
        answers = await self._connection.call(
            f"/{SERVICE_NAME}/{method}", request.SerializeToString(), self.metadata, timeout_s
        )
        return [getattr(pb, f"{method}Response").FromString(answer) for answer in answers]

    async def call(self, method, timeout_s=30.0, **fields):
        """Makes a call of one answer and returns it."""
        [answer] = await self.answers(method, timeout_s, **fields)
        return answer

    async def done(self, method, **fields):
        """Makes a call that must succeed."""
        answer = await self.call(method, **fields)
        assert answer.status.code == Code.OK, answer.status
        return answer

    async def send(self, *messages):
        """Sends messages and returns what became of each."""
        return (await self.call("SendMessage", messages=messages)).entries

    @contextlib.asynccontextmanager
    async def telemetry(self, settings=None):
        """A Telemetry stream; settings are sent, and their answer is taken off it."""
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
        """Closes the connection."""
        self._connection.close()
        await self._connection.wait_closed()


class TelemetryStream:
    """What client and broker say to each other."""

    def __init__(self, call):
        self._call = call
        self.settings = None

    def say(self, **command):
        """Sends a command."""
        self._call.write(pb.TelemetryCommand(**command).SerializeToString())

    async def hear(self, timeout_s=30.0):
        """Returns the next command."""
        async with asyncio.timeout(timeout_s):
            return pb.TelemetryCommand.FromString(await anext(self._call))


@contextlib.asynccontextmanager
async def connected(address, client_id="c", language="JAVA", context=None):
    """A client of the replica that serves gRPC at an address."""
    metadata = {"x-mq-client-id": client_id, "x-mq-language": language}
    made = GrpcClient(await grpc_client.connect(*split_address(address), context=context), metadata)
    try:
        yield made
    finally:
        await made.close()


@contextlib.asynccontextmanager
async def grpc_group(directory, count=3, **changes):
    """A broker group that serves gRPC; yields its brokers, the leader first."""
    async with broker_group(directory, count, grpc_port=0, **changes) as brokers:
        leader = await serving_leader(brokers)
        await until(lambda: leader.store.topic("rmq_sys_wheel_timer"), "system topics exist")
        await until(lambda: leader.store.level == NEWEST, "the level is raised")
        yield brokers, leader


def address_of(broker):
    """Where a broker serves gRPC."""
    return f"127.0.0.1:{broker.grpc_port}"


def followers(brokers, leader):
    """The brokers that do not lead."""
    return [broker for broker in brokers.values() if broker is not leader]


async def crash(brokers, broker):
    """Ends a broker as a killed process does."""
    brokers.pop(broker.config.replica_id)
    await broker.crash()
