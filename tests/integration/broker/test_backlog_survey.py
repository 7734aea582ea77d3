"""The work on a topic with many queues and consumer groups is done in steps."""

import asyncio

import pytest
from msgspec.structs import replace

from broker.replicated.commands import encode_put_topic
from broker.scheduling import time_slices
from broker.send import unacknowledged
from broker.send.unacknowledged import Survey, Unacknowledged
from dledger.attributes import BACKLOG_MESSAGES_MAX
from dledger.codes import RequestCode
from tests.support.brokers import single_broker
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


async def test_a_survey_counts_the_messages_that_arrive_between_its_steps(tmp_path, monkeypatch):
    monkeypatch.setattr(unacknowledged, "POSITIONS_PER_STEP", 20)
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t", queues=3)
        for queue_id in range(3):
            await client.send("t", b"x", queue_id=queue_id)
        ext = {"consumerGroup": "fast", "topic": "t", "queueId": 0, "commitOffset": 1}
        assert (await client.call(RequestCode.UPDATE_CONSUMER_OFFSET, ext)).code == 0
        survey = Survey(broker.store, broker.store.topic("t"), ["fast", "slow"], has_size=True)
        assert not survey.advance()
        await client.send("t", b"x", queue_id=0)
        broker.raft.apply_deferred()
        assert survey.advance()
        [unit] = broker.store.read_units(broker.store.topic("t").topic_id, 0, 0, 1)
        assert survey.totals() == (4, 4 * unit.size_bytes)
        assert survey.slowest_group == "slow"


@pytest.mark.parametrize("reads", [1, 2])
async def test_the_size_of_scattered_messages_in_flight_is_estimated(tmp_path, monkeypatch, reads):
    monkeypatch.setattr(unacknowledged, "_IN_FLIGHT_READS", reads)
    monkeypatch.setattr(unacknowledged, "of_group", lambda *_: Unacknowledged(4, 0, [3, 0, 1]))
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t", queues=1)
        for size in (10, 10, 5000, 1000):
            await client.send("t", b"x" * size, queue_id=0)
        broker.raft.apply_deferred()
        topic = broker.store.topic("t")
        small, _, _, large = (
            u.size_bytes for u in broker.store.read_units(topic.topic_id, 0, 0, 4)
        )
        survey = Survey(broker.store, topic, ["g"], has_size=True)
        assert survey.advance()
        assert survey.totals() == (3, 2 * small + (small if reads == 1 else large))


async def test_a_limit_holds_before_the_first_measurement_is_complete(tmp_path, monkeypatch):
    monkeypatch.setattr(unacknowledged, "POSITIONS_PER_STEP", 1)
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t", queues=16)
        for _ in range(2):
            await client.send("t", b"x", queue_id=15)
        ext = {"consumerGroup": "g", "topic": "t", "queueId": 15, "commitOffset": 1}
        assert (await client.call(RequestCode.UPDATE_CONSUMER_OFFSET, ext)).code == 0
        limited = replace(broker.store.topic("t"), attributes={BACKLOG_MESSAGES_MAX: "2"})
        await broker.raft.submit(encode_put_topic(limited))
        assert "has yet to measure" in (await client.send("t", b"x")).remark

        async def is_accepted():
            return (await client.send("t", b"x")).code == 0

        await until(is_accepted)
        assert "would exceed" in (await client.send("t", b"x")).remark


async def test_the_event_loop_runs_after_each_queue_that_takes_long(monkeypatch):
    monkeypatch.setattr(time_slices, "SHARED_SLICE_S", -1.0)
    events = []
    async for queue in time_slices.paced(range(2)):
        events.append(queue)
        asyncio.get_running_loop().call_soon(events.append, "other work")
    assert events == [0, "other work", 1, "other work"]
