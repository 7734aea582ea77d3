"""The gRPC service: request decoding, error statuses and client tracking."""

import asyncio
import math

import pytest

from broker.grpc.client_adapters import CLIENTS_PER_CONNECTION_MAX, ClientTable
from broker.grpc.service import GrpcService, rpc
from broker.grpc.statuses import CallRefusedError
from broker.scheduling.scheduler import Scheduler
from broker.tasks import Tasks
from dledger.codes import RequestCode
from dledger.errors import FlowControlError, InvariantError, LeadershipLostError
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import Code
from dledger.remoting.headers import GetMaxOffsetHeader
from dledger.teams import TeamDirectory
from tests.support.clocks import ManualClock

OK = pb.Status(code=Code.OK)


class FakeCall:
    """A fake gRPC call that records its responses."""

    peer = "10.0.0.1:5"
    is_private = is_over = False
    deadline = math.inf
    unwritten_bytes = 0

    def __init__(self, method="Heartbeat", client="c", connection="wire"):
        self.method = method
        self.metadata = {"x-mq-client-id": client, "x-mq-language": "JAVA"} if client else {}
        self.connection = connection
        self.on_closed = None
        self.answers = []
        self.ended = None

    def reply(self, message):
        self.answers.append(message)
        self.end()

    def write(self, message):
        self.answers.append(message)

    def end(self, status=0, text=""):
        self.ended = (status, text)


class FakeHandlers:
    """Handlers that raise the error selected by the resource name in the request."""

    def __init__(self):
        self.seen = []

    @rpc("Heartbeat", pb.HeartbeatRequest, pb.HeartbeatResponse, requires=[])
    def at_once(self, call, request):
        self.seen.append((call.client, request.group.name))
        raise_named_error(request.group.name)
        call.reply(pb.HeartbeatResponse(status=OK))

    @rpc("QueryRoute", pb.QueryRouteRequest, pb.QueryRouteResponse, requires=[])
    async def later(self, call, request):
        await asyncio.sleep(0)
        raise_named_error(request.topic.name)
        answer = await call.request(
            RequestCode.GET_MAX_OFFSET, GetMaxOffsetHeader(topic="t", queue_id=3)
        )
        text = f"{answer.ext['offset']} of {answer.ext['asked']}"
        call.reply(pb.QueryRouteResponse(status=pb.Status(code=Code.OK, message=text)))


def raise_named_error(name):
    if name == "refused":
        raise CallRefusedError(Code.ILLEGAL_TOPIC, "no")
    if name == "busy":
        raise FlowControlError("full")
    if name == "unknown":
        raise LeadershipLostError("gone")
    if name == "bug":
        raise KeyError("x")
    if name == "broken":
        raise InvariantError("y")


def handler(connection, command):
    """Respond in place of the remoting dispatcher."""
    ext = {"offset": 7, "asked": f"{command.ext['topic']}-{command.ext['queueId']}"}
    connection.reply(command, 0, ext)


def service():
    fatal, lost = [], []
    family = FakeHandlers()
    table = ClientTable(lost.append, lambda connection: None)
    made = GrpcService(
        (family,),
        None,
        table,
        None,
        others={},
        handle=handler,
        apply_deferred=lambda: None,
        tasks=Tasks(fatal.append),
        scheduler=Scheduler(ManualClock(), TeamDirectory()),
        on_fatal=fatal.append,
    )
    made.fatal, made.lost, made.family = fatal, lost, family
    return made


async def answered(made, call, message):
    made.unary(call, message)
    for _ in range(10):
        await asyncio.sleep(0)
    return call


@pytest.mark.parametrize(
    ("name", "code"),
    [
        ("", Code.OK),
        ("refused", Code.ILLEGAL_TOPIC),
        ("busy", Code.TOO_MANY_REQUESTS),
        ("unknown", Code.PROXY_TIMEOUT),
        ("bug", Code.INTERNAL_SERVER_ERROR),
        ("broken", Code.PROXY_TIMEOUT),
    ],
)
async def test_errors_become_statuses_and_invariant_errors_are_fatal(name, code):
    made = service()
    group = pb.HeartbeatRequest(group=pb.Resource(name=name)).SerializeToString()
    call = await answered(made, FakeCall(), group)
    assert call.ended == (0, "")
    assert pb.HeartbeatResponse.FromString(call.answers[0]).status.code == code
    topic = pb.QueryRouteRequest(topic=pb.Resource(name=name)).SerializeToString()
    call = await answered(made, FakeCall("QueryRoute"), topic)
    status = pb.QueryRouteResponse.FromString(call.answers[0]).status
    assert status.code == code
    assert name or status.message == "7 of t-3"
    assert len(made.fatal) == (2 if name == "broken" else 0)


async def test_malformed_requests_and_unknown_methods_are_rejected():
    made = service()
    call = await answered(made, FakeCall(), b"\xff\xff")
    status = pb.HeartbeatResponse.FromString(call.answers[0]).status
    assert (status.code, "malformed" in status.message) == (Code.BAD_REQUEST, True)
    call = await answered(made, FakeCall("Nothing"), b"")
    assert call.ended == (12, "unknown method Nothing")
    assert not made.family.seen


async def test_clients_are_tracked_per_connection_until_it_is_lost():
    made = service()
    for client, connection in [("a", 1), ("b", 1), ("a", 1), ("a", 2), ("", 2)]:
        await answered(made, FakeCall(client=client, connection=connection), b"")
    a, b, again, other, nobody = [client for client, _ in made.family.seen]
    assert a is again
    assert len({a.id, b.id, other.id, nobody.id}) == 4
    assert (a.client_id, a.peer_host, a.peer_port) == ("a", "10.0.0.1", 5)
    made.connection_lost(1)
    assert made.lost == [a, b]
    assert (a.is_closing, other.is_closing) == (True, False)


async def test_clients_per_connection_are_limited():
    made = service()
    for number in range(CLIENTS_PER_CONNECTION_MAX + 1):
        call = await answered(made, FakeCall(client=f"c{number}"), b"")
    status = pb.HeartbeatResponse.FromString(call.answers[0]).status
    assert status.code == Code.TOO_MANY_REQUESTS
