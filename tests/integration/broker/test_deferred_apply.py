"""Tests that acknowledged sends are visible to reads even if the leader defers applying them."""

import asyncio

import pytest

from dledger.codes import RequestCode
from dledger.message import iter_stored
from tests.support.brokers import (
    FAST_RAFT,
    GROUP_RAFT,
    TestClient,
    broker_group,
    ready_leader,
    single_broker,
)
from tests.support.grpc_consumer import grpc_consumer
from tests.support.metrics import scrape
from tests.support.pop_client import Popper
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

DEFERRED_APPLY = {**FAST_RAFT, "apply_delay_ms": 3_600_000}
NUMBERED = {"producer_id": "00000000000000aa", "sequence": 0}
SEND_PATHS = pytest.mark.parametrize("fields", [{}, NUMBERED], ids=["short way", "long way"])


def run(tmp_path, scenario):
    async def main():
        ports = {"metrics_port": 0, "grpc_port": 0}
        async with single_broker(tmp_path, raft=DEFERRED_APPLY, **ports) as (broker, asker):
            await asker.create_topic("t", queues=2)
            await asker.pull("t")  # create the group now, so that no later entry does
            await scenario(broker, asker)

    asyncio.run(main())


async def send_unapplied(broker, client, topic="t", **fields):
    """Send until a message is acknowledged but not applied; return the number sent."""
    for count in range(1, 20):  # an internal entry forces all earlier entries to be applied
        numbered = {**fields, "sequence": count} if fields else {}
        assert (await client.send(topic, b"x", **numbered)).code == 0
        store = broker._services.store  # direct access, which applies nothing
        if store.queue_bounds(store.topic(topic).topic_id, 0)[1] < count:
            return count
    raise AssertionError("every send was applied at once")


@SEND_PATHS
def test_the_next_pull_sees_an_unapplied_send(tmp_path, fields):
    async def scenario(broker, client):
        count = await send_unapplied(broker, client, **fields)
        assert len(list(iter_stored((await client.pull("t")).body))) == count

    run(tmp_path, scenario)


@pytest.mark.parametrize(
    ("path", "name"),
    [
        ("/metrics", "dledger_consumer_lag_messages"),
        ("/metrics/rocketmq", "rocketmq_consumer_lag_messages"),
    ],
)
def test_metrics_count_an_unapplied_send(tmp_path, path, name):
    async def scenario(broker, client):
        place = {"consumerGroup": "g", "topic": "t", "queueId": 0, "commitOffset": 0}
        assert (await client.call(RequestCode.UPDATE_CONSUMER_OFFSET, place)).code == 0
        count = await send_unapplied(broker, client)
        found = await scrape(broker.metrics_port, path)
        assert sum(value for (each, _), value in found.items() if each == name) == count

    run(tmp_path, scenario)


@SEND_PATHS
@pytest.mark.parametrize("kind", ["pull", "pop", "pop of any queue"])
def test_a_long_poll_gets_the_message_without_the_apply_delay(tmp_path, fields, kind):
    async def scenario(broker, client):
        parts, queue = broker._services, (broker.store.topic("t").topic_id, 0)
        if kind == "pull":
            asking, polls = client.pull("t", wait_ms=20_000), parts.pulls.polls.table
        else:
            asking = Popper(client, "t").ask(queue_id=0 if kind == "pop" else -1, poll_ms=20_000)
            polls = parts.pops
        waiting = asyncio.create_task(asking)
        await until(lambda: polls.has_waiting(*queue), "the consumer waits")
        assert (await client.send("t", b"awaited", **fields)).code == 0
        assert parts.store.queue_bounds(*queue)[1] == 1
        assert [message.body for message in iter_stored((await waiting).body)] == [b"awaited"]

    run(tmp_path, scenario)


@pytest.mark.parametrize("topic", ["t", "%RETRY%g"])
def test_a_grpc_receive_sees_an_unapplied_send(tmp_path, topic):
    async def scenario(broker, client):
        await client.create_topic("%RETRY%g", queues=1)
        async with grpc_consumer(broker.grpc_port) as consumer:
            assert await consumer.receive() == []
            count = await send_unapplied(broker, client, topic)
            assert len(await consumer.receive()) == count

    run(tmp_path, scenario)


@pytest.mark.parametrize("topic", ["t", "%RETRY%g"])
def test_a_grpc_receive_at_a_lagging_follower_sees_the_send(tmp_path, topic):
    async def main():
        async with broker_group(tmp_path, raft=GROUP_RAFT, grpc_port=0) as brokers:
            leader = await ready_leader(brokers)
            follower = next(broker for broker in brokers.values() if broker is not leader)
            client = TestClient(leader.config.replica.address)
            try:
                await client.create_topic("t", queues=1)
                await client.pull("t")
                await client.create_topic("%RETRY%g", queues=1)
                await until(lambda: follower.store.topic("%RETRY%g"), "the follower has the topic")
                async with grpc_consumer(follower.grpc_port) as consumer:
                    assert await consumer.receive() == []
                    follower.raft.apply = lambda _entries: False  # replicate, but never apply
                    assert (await client.send(topic, b"x")).code == 0
                    assert [message.body for message in await consumer.receive()] == [b"x"]
            finally:
                await client.close()

    asyncio.run(main())
