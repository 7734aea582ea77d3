"""The work on a topic with many queues and consumer groups is done in steps."""

import asyncio

from broker.disk import queue_walk
from broker.send import unacknowledged
from broker.send.unacknowledged import Survey
from dledger.codes import RequestCode
from tests.support.brokers import single_broker


async def test_a_survey_counts_the_messages_that_arrive_between_its_steps(tmp_path, monkeypatch):
    monkeypatch.setattr(unacknowledged, "POSITIONS_PER_STEP", 4)
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t", queues=3)
        for queue_id in range(3):
            await client.send("t", b"x", queue_id=queue_id)
        ext = {"consumerGroup": "fast", "topic": "t", "queueId": 0, "commitOffset": 1}
        assert (await client.call(RequestCode.UPDATE_CONSUMER_OFFSET, ext)).code == 0
        survey = Survey(broker.store, broker.store.topic("t"), ["fast", "slow"])
        assert not survey.advance()
        await client.send("t", b"x", queue_id=0)
        broker.raft.apply_deferred()
        assert survey.advance()
        assert [each.total for each in survey.queues()] == [2, 1, 1]
        assert survey.slowest_group == "slow"


async def test_the_event_loop_runs_after_each_queue_that_takes_long(monkeypatch):
    monkeypatch.setattr(queue_walk, "ITERATION_S", -1.0)
    events = []
    async for queue in queue_walk.paced(range(2)):
        events.append(queue)
        asyncio.get_running_loop().call_soon(events.append, "other work")
    assert events == [0, "other work", 1, "other work"]
