"""Tests of message priorities for remoting, gRPC and Python clients that pop."""

import asyncio
import json

import pytest

from broker.messages.priorities import round_robin_turn
from cli.main import run
from dledger import (
    Admin,
    AsyncSimpleConsumer,
    ConsumeFrom,
    GroupConfig,
    Message,
    Producer,
    SimpleConsumer,
)
from dledger.codes import RequestCode
from dledger.errors import InvalidParameterError
from dledger.grpc.codes import Code, MessageType
from dledger.message import encode_batch_element
from dledger.testing import LocalCluster
from tests.support.brokers import TestClient, single_broker
from tests.support.grpc_clients import address_of, connected, grpc_group, message
from tests.support.grpc_consumer import grpc_consumer
from tests.support.pop_client import Popper

PRIORITY = "_SYS_MSG_PRIORITY_"


async def make_topic(client, name="t", queues=4):
    fields = {"topic": name, "readQueueNums": queues, "writeQueueNums": queues, "perm": 6}
    fields |= {"topicFilterType": "SINGLE_TAG", "attributes": "+message.type=PRIORITY"}
    answer = await client.call(RequestCode.UPDATE_AND_CREATE_TOPIC, fields)
    assert answer.code == 0, answer.remark


def with_broker(tmp_path, scenario):
    async def main():
        async with single_broker(tmp_path) as (_, client):
            await make_topic(client)
            await scenario(client)

    asyncio.run(main())


async def send(client, *priorities, **fields):
    for priority in priorities:
        properties = {} if priority is None else {PRIORITY: str(priority)}
        # The priority overrides the queue that the client selected.
        answer = await client.send("t", str(priority).encode(), properties=properties, **fields)
        assert answer.ext["queueId"] == str(min(priority or 0, 3))


async def next_one(popper, **more):
    [(found, _)] = await popper.pop(count=1, **more)
    return found.body.decode()


def test_higher_priorities_are_delivered_and_redelivered_first(tmp_path):
    async def scenario(client):
        await send(client, 0, 2, 1, None, 9, queue_id=1)  # 9 exceeds the highest priority
        popper = Popper(client, "t")
        assert await next_one(popper, invisible_ms=100) == "9"
        assert await popper.has_messages(queue_id=3, poll_ms=20_000)
        assert [await next_one(popper) for _ in range(5)] == ["9", "2", "1", "0", "None"]

    with_broker(tmp_path, scenario)


@pytest.mark.parametrize("limit", ["RUNS_SEEN_MAX", "SPAN_MAX"])
@pytest.mark.parametrize("pops", [1, 2])
def test_lower_priorities_wait_for_redeliveries_that_need_several_pops(
    tmp_path, monkeypatch, limit, pops
):
    async def scenario(client):
        await send(client, *[3] * 8)
        popper = Popper(client, "t")
        for _, handle in await popper.pop(count=8):
            assert await popper.change(handle, 0)
        await send(client, 0)
        monkeypatch.setattr(f"broker.pop.selection.{limit}", 2)
        monkeypatch.setattr("broker.pop.handler.RUNS_SEEN_MAX", 2)
        for found in await asyncio.gather(*(popper.pop(poll_ms=20_000) for _ in range(pops))):
            assert {each.body for each, _ in found} == {b"3"}

    with_broker(tmp_path, scenario)


def test_the_priority_factor_lets_lower_priorities_through(tmp_path):
    async def scenario(client):
        await send(client, *[0, 1, 2, 3] * 8)
        code = RequestCode.UPDATE_AND_CREATE_SUBSCRIPTION_GROUP

        async def put(factor):
            body = {"groupName": "fair", "attributes": {"priority.factor": factor}}
            return await client.call(code, {}, json.dumps(body).encode())

        assert "from 0 to 100" in (await put("101")).remark
        assert (await put("0")).code == 0
        strict, fair = Popper(client, "t"), Popper(client, "t", group="fair")
        assert {await next_one(strict) for _ in range(8)} == {"3"}
        assert {await next_one(fair) for _ in range(8)} == {"0", "1", "2", "3"}

    with_broker(tmp_path, scenario)


@pytest.mark.parametrize("factor", [0, 80, 95, 99, 100])
def test_every_priority_gets_its_turn_whatever_the_factor(factor):
    group = GroupConfig(name="g", attributes={"priority.factor": str(factor)})
    turns = [round_robin_turn(group, count) for count in range(1000)]
    assert [turn for turn in turns if turn is not None] == [*range(10 * (100 - factor))]


def test_a_batch_has_one_priority(tmp_path):
    async def scenario(client):
        async def answer(*priorities):
            elements = [
                encode_batch_element(b"x", f"{PRIORITY}\x01{each}\x02".encode())
                for each in priorities
            ]
            return await client.send("t", b"".join(elements), batch=True)

        assert (await answer(2, 2)).ext["queueId"] == "2"
        assert "same priority" in (await answer(1, 2)).remark
        assert "invalid priority" in (await answer("high")).remark

    with_broker(tmp_path, scenario)


def test_priorities_work_with_the_python_client_and_the_cli():
    with LocalCluster(replicas=1) as cluster, pytest.MonkeyPatch.context() as patch:
        patch.setenv("DLEDGER_NAMESERVER", cluster.nameserver)
        assert run(["topic", "create", "t", "--priorities", "4"]) == 0
        assert run(["topic", "create", "t", "--priorities", "4", "--queues", "8"]) == 2
        with Producer("p", nameserver=cluster.nameserver) as producer:
            for priority in (0, 2, 9, 1):
                producer.send(Message("t", b"%d" % priority), priority=priority)
            for wrong in ({"priority": -1}, {"priority": 1, "queue": 2}, {"priority": "1"}):
                with pytest.raises(InvalidParameterError):
                    producer.send(Message("t", b"x"), **wrong)

        async def read():
            found = []
            async with AsyncSimpleConsumer(
                "g",
                subscriptions={"t": "*"},
                consume_from=ConsumeFrom.EARLIEST,
                nameserver=cluster.nameserver,
            ) as consumer:
                while len(found) < 4:
                    found += [one.body for one in await consumer.receive(1, wait_s=10)]
            return found

        assert asyncio.run(read()) == [b"9", b"2", b"1", b"0"]


@pytest.mark.parametrize("path", ["send", "ack_and_send"])
def test_plain_messages_have_priority_0_in_a_topic_that_a_priority_has_just_created(path):
    bulk = [Message("new", b"bulk") for _ in range(8)]
    with (
        LocalCluster(replicas=1) as cluster,
        Producer(nameserver=cluster.nameserver) as producer,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        if path == "send":
            producer.send(Message("new", b"urgent"), priority=3)
            for each in bulk:
                producer.send(each)
        else:
            producer.send(Message("inputs", b"input"))
            with SimpleConsumer(
                "stage",
                subscriptions={"inputs": "*"},
                consume_from=ConsumeFrom.EARLIEST,
                nameserver=cluster.nameserver,
            ) as consumer:
                [received] = consumer.receive(1, wait_s=20)
                consumer.ack_and_send(received, [Message("new", b"urgent").with_priority(3), *bulk])
        assert [bounds.offset_max for bounds in admin.bounds("new")] == [8, 0, 0, 1]


def test_a_delayed_message_above_a_reduced_range_gets_the_highest_priority():
    with (
        LocalCluster(replicas=1) as cluster,
        Producer(nameserver=cluster.nameserver) as producer,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        admin.create_topic("t", priorities=9)
        producer.send(Message("t", b"urgent"), priority=8, delay=3600)
        admin.create_topic("t", priorities=4)
        cluster.advance(hours=2)
        assert [bounds.offset_max for bounds in admin.bounds("t")][:4] == [0, 0, 0, 1]


def test_priorities_work_with_grpc_clients(tmp_path):
    async def main():
        async with grpc_group(tmp_path, 1) as (_, leader):
            client = TestClient(leader.address)
            await make_topic(client)
            await client.create_topic("plain")
            async with connected(address_of(leader)) as sender:

                async def code(unique_key, **fields):
                    [entry] = await sender.send(message(unique_key=unique_key, **fields))
                    return entry.status.code

                urgent = {"priority": 3, "message_type": MessageType.PRIORITY}
                assert await code("A", body=b"normal") == Code.OK
                assert await code("B", body=b"urgent", **urgent) == Code.OK
                conflict = Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE
                assert await code("C", topic="plain", **urgent) == conflict
                assert await code("D", priority=1, message_group="g") == conflict
                assert await code("E", priority=-1) == Code.BAD_REQUEST
            async with grpc_consumer(leader.grpc_port) as consumer:
                first, second = await consumer.receive()
                system = first.system_properties
                assert (first.body, system.priority) == (b"urgent", 3)
                assert system.message_type == MessageType.PRIORITY
                assert (second.body, second.system_properties.HasField("priority")) == (
                    b"normal",
                    False,
                )
            await client.close()

    asyncio.run(main())
