"""Tests of broker responses when the leader dies mid-request and while there is no leader."""

import asyncio
import runpy
from dataclasses import replace
from pathlib import Path

import pytest

from broker.handler_registry import HandledBy
from dledger.codes import (
    EXT_OUTCOME,
    FRAME_BYTES_MAX,
    OUTCOME_REFUSED,
    OUTCOME_UNKNOWN,
    ResponseCode,
)
from dledger.codes import RequestCode as Request
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import Code
from dledger.remoting.bodies.pop import BatchAckEntry, encode_batch_ack
from dledger.remoting.commands import FrameDecoder, decode_command, encode_request
from dledger.remoting.server import RemotingServer
from tests.support.brokers import TestClient, serving_leader
from tests.support.foreign_client import call_as
from tests.support.grpc_clients import (
    address_of,
    connected,
    crash,
    followers,
    grpc_group,
    message,
)
from tests.support.handler_permissions import every_answer, every_call
from tests.support.isolation import body_of, call_of, fields_of
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

ROOT = Path(__file__).parents[3]
ROWS = runpy.run_path(str(ROOT / "docs" / "between_leaders.py"))["ROWS"]
NAMES = {"topic": "t", "group": "g", "user": "ann"}
# These requests change state that other requests or later tests depend on.
LEFT_OUT = {
    Request.ADD_REPLICA,
    Request.REMOVE_REPLICA,
    Request.TRANSFER_LEADER,
    Request.UPDATE_BROKER_CONFIG,
}
SENT = "UNIQ_KEY\x017F00000100002A9F0000000000000001\x02"
# If the leader dies with these requests in flight, they are retried at the next leader.
RETRIED = {
    Request.SEND_MESSAGE,
    Request.SEND_MESSAGE_V2,
    Request.ACK_MESSAGE,
    Request.BATCH_ACK_MESSAGE,
}
RETRIED_CALLS = {"SendMessage", "GetOffset", "QueryOffset", "AckMessage"}

# A receive returns no message, and an invalid recall handle is rejected immediately.
NOT_NOW = (Code.HA_NOT_AVAILABLE, Code.MESSAGE_NOT_FOUND, Code.BAD_REQUEST)


async def popped_message_fields(leader):
    """Pop a message without acknowledging it; return the header fields that identify it."""
    client = TestClient(leader.address)
    await client.create_topic("t", queues=1)
    await client.heartbeat("c", "g", {"t": "*"})
    sent = await client.send("t", b"x")
    fields = {"consumerGroup": "g", "topic": "t", "queueId": 0, "maxMsgNums": 1}
    popped = await client.call(Request.POP_MESSAGE, {**fields, "invisibleTime": 600_000})
    assert popped.code == 0, popped.remark
    await client.close()
    return {
        "offset": 0,
        "commitLogOffset": 0,
        "tranStateTableOffset": 0,
        "msgId": sent.ext["msgId"],
        "originMsgId": sent.ext["msgId"],
        "extraInfo": f"0 {popped.ext['popTime']} 600000 0 0 broker-a 0 0",
        "recallHandle": "x",
    }


async def send_request(broker, code, places):
    """Send a request as a Java client and return the response."""
    fields = fields_of(code, NAMES, places)
    if code == Request.SEND_MESSAGE_V2:
        fields |= {"i": SENT, "b": "t", "m": "false"}
    if code == Request.SEND_MESSAGE:
        fields |= {"properties": SENT.replace("0001", "0002"), "batch": "false"}
    body = body_of(code, NAMES, places) or b"x"
    if code == Request.BATCH_ACK_MESSAGE:  # use the real handle: this can precede ACK_MESSAGE
        pop_ms = int(places["extraInfo"].split()[1])
        ack = BatchAckEntry(group="g", topic="t", start=0, queue_id=0, pop_ms=pop_ms, bits="AQ==")
        body = encode_batch_ack("broker-a", [ack])
    return await call_as(broker.address, code, fields, body, language="JAVA")


async def call(client, method, places):
    """Make a gRPC call and return the status code of its first response."""
    request = call_of(method, NAMES, places)
    if method == "SendMessage":
        request = pb.SendMessageRequest(messages=[message()])
    given = {field.name: value for field, value in request.ListFields()}
    return (await client.answers(method, 60.0, **given))[0].status.code


async def gather(function, keys):
    """Call the function concurrently for all keys; return the results by key."""
    return dict(zip(keys, await asyncio.gather(*map(function, keys)), strict=True))


async def test_responses_during_failover_match_the_documented_table(tmp_path):
    answers = every_answer()
    led = [c for c, m in answers.items() if m.handled_by is HandledBy.LEADER and c not in LEFT_OUT]
    calls = sorted(every_call())
    timing = {"forward_wait_s": 30.0}
    async with grpc_group(tmp_path, 3, timing=timing) as (brokers, leader):
        places = await popped_message_fields(leader)
        here, other = followers(brokers, leader)
        await until(lambda: here.raft.applied_index >= leader.raft.commit_index, "applied")
        async with connected(address_of(here)) as client:
            taken = []
            leader.handle = lambda _connection, command: taken.append(command.code)
            asked = asyncio.gather(
                gather(lambda code: send_request(here, code, places), led),
                gather(lambda method: call(client, method, places), sorted(RETRIED_CALLS)),
            )
            wanted = len(led) + len(RETRIED_CALLS)
            await until(lambda: len(taken) >= wanted, "the leader has all")
            await crash(brokers, leader)
            found, statuses = await asked
            assert {code for code, answer in found.items() if answer.code == 0} == RETRIED
            for code in set(found) - RETRIED:
                answer = found[code].code, found[code].ext.get(EXT_OUTCOME)
                assert answer == (ResponseCode.SYSTEM_ERROR, OUTCOME_UNKNOWN), code.name
            assert set(statuses.values()) == {Code.OK}, statuses

            await serving_leader(brokers)
            await crash(brokers, other)
            await until(lambda: not here.raft.is_serving, "nobody leads")
            forwarder = here._dispatcher._forwarder
            forwarder._limits = replace(forwarder._limits, wait_s=0.3)
            rest = sorted({*answers} - LEFT_OUT)
            found = await gather(lambda code: send_request(here, code, places), rest)
            refused = {code.name for code, answer in found.items() if is_rejected(answer)}
            assert {code.name for code in led} <= refused
            assert all(answers[Request[name]].handled_by is not HandledBy.HERE for name in refused)
            statuses = await gather(lambda method: call(client, method, places), calls)
    for row in ROWS:
        is_served = row is ROWS[0]
        assert all((name in refused) != is_served for name in row.requests), row
        for method in row.calls:
            wanted = (Code.OK,) if is_served else NOT_NOW
            # A replica that has not yet detected the loss of its leader still returns the route.
            wanted += (Code.OK,) if method in ("QueryRoute", "QueryAssignment") else ()
            assert statuses[method] in wanted, (method, statuses)


def is_rejected(answer):
    outcome = answer.ext.get(EXT_OUTCOME)
    return answer.code == ResponseCode.SERVICE_NOT_AVAILABLE and outcome == OUTCOME_REFUSED


class RejectingHandler:
    """A handler that rejects every request except HEART_BEAT."""

    def __init__(self, code, outcome):
        self.code, self.outcome = code, outcome

    def handle(self, connection, command):
        if command.code == Request.HEART_BEAT:
            connection.reply(command)
        else:
            connection.reply(command, self.code, {EXT_OUTCOME: self.outcome}, "no")

    def connection_lost(self, connection):
        pass


@pytest.mark.parametrize(
    ("language", "request_code", "code", "outcome", "is_answered"),
    [
        ("GO", Request.CONSUMER_SEND_MESSAGE_BACK, 14, OUTCOME_REFUSED, False),
        ("GO", Request.CONSUMER_SEND_MESSAGE_BACK, 1, OUTCOME_UNKNOWN, False),
        ("GO", Request.CONSUMER_SEND_MESSAGE_BACK, 1, OUTCOME_REFUSED, True),
        ("GO", Request.GET_CONSUMER_LIST_BY_GROUP, 14, OUTCOME_REFUSED, False),
        ("GO", Request.QUERY_CONSUMER_OFFSET, 14, OUTCOME_REFUSED, True),
        ("JAVA", Request.CONSUMER_SEND_MESSAGE_BACK, 14, OUTCOME_REFUSED, True),
    ],
)
async def test_errors_that_the_go_client_misreads_as_success_are_suppressed(
    language, request_code, code, outcome, is_answered
):
    server = RemotingServer(RejectingHandler(code, outcome))
    await server.start("127.0.0.1", 0)
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    for opaque, each in enumerate((request_code, Request.HEART_BEAT), 1):
        writer.write(encode_request(each, opaque, None, b"", language=language))
    decoder = FrameDecoder(FRAME_BYTES_MAX)
    answered = []
    async with asyncio.timeout(20):
        while 2 not in answered:
            decoder.receive_data(await reader.read(65_536))
            while (frame := decoder.next_frame()) is not None:
                answered.append(decode_command(frame).opaque)
    assert answered == ([1, 2] if is_answered else [2])
    assert server.inflight == 0
    writer.close()
    await writer.wait_closed()
    await server.stop(0)
