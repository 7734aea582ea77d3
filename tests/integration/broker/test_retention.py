"""Tests of the broker's log retention and of recovery after segments were deleted."""

import asyncio
import time

import pytest

from dledger.codes import EXT_NO_FORWARD, RequestCode, ResponseCode
from dledger.message import iter_stored
from dledger.model import MessageQueue
from dledger.remoting.bodies.queue_stats import decode_consume_stats
from store.state.clean_shutdown import CleanMark, write_mark
from tests.support.brokers import (
    InspectableBroker,
    TestClient,
    broker_group,
    serving_leader,
    single_broker,
)
from tests.support.metrics import scrape
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

SMALL = {
    "store": {
        "segment_bytes": 64 * 1024,
        "retention_bytes": 300_000,
        "disk_free_min_bytes": 1,
        "snapshot_interval_s": 1000.0,
    },
    "timing": {"retention_check_s": 0.05, "drain_s": 0.5},
}


async def fill(client, count, topic="t"):
    for number in range(count):
        answer = await client.send(topic, b"%06d" % number + bytes(10_000))
        assert answer.code == 0, answer.remark


def test_every_replica_deletes_old_messages_and_reports_offset_moved(tmp_path):
    async def run():
        async with broker_group(tmp_path, **SMALL) as brokers:
            leader = await serving_leader(brokers)
            client = TestClient(leader.address)
            await fill(client, 150)
            await until(
                lambda: all(
                    broker.log.offset_min > 500_000 and broker.log.first_index > 1
                    for broker in brokers.values()
                ),
                "every replica has dropped old segments",
            )
            await until(
                lambda: len({broker.store.applied_index for broker in brokers.values()}) == 1,
                "all have applied the same",
            )
            assert len({broker.store.digest() for broker in brokers.values()}) == 1
            topic = leader.store.topic("t")
            low, high = leader.store.queue_bounds(topic.topic_id, 0)
            assert 0 < low < high == 150
            for broker in brokers.values():
                reader = TestClient(broker.address)
                answer = await reader.pull("t", 0)
                assert answer.code == ResponseCode.PULL_OFFSET_MOVED
                now_low = int(answer.ext["nextBeginOffset"])
                assert low <= now_low == int(answer.ext["minOffset"])
                found = await reader.pull("t", now_low)
                while found.code == ResponseCode.PULL_OFFSET_MOVED:  # retention is still running
                    now_low = int(found.ext["nextBeginOffset"])
                    found = await reader.pull("t", now_low)
                assert found.code == 0, (found.code, found.remark)
                first = next(iter(iter_stored(found.body)))
                assert (first.queue_offset, first.body[:6]) == (now_low, b"%06d" % now_low)
                await reader.close()
            ext = {"topic": "t", "queueId": 0}
            answer = await client.call(RequestCode.GET_MIN_OFFSET, ext)
            assert int(answer.ext["offset"]) >= low
            await client.close()

    asyncio.run(run())


def test_unread_deleted_messages_are_logged_counted_and_not_lag(tmp_path, caplog):
    async def run():
        async with single_broker(tmp_path, metrics_port=0, **SMALL) as (broker, client):
            await client.send("t", b"first")
            for group, offset in (("slow", 1), ("done", 150)):
                place = {"consumerGroup": group, "topic": "t", "queueId": 0, "commitOffset": offset}
                assert (await client.call(RequestCode.UPDATE_CONSUMER_OFFSET, place)).code == 0
            await fill(client, 149)
            topic = broker.store.topic("t")
            await until(
                lambda: broker.log.size_bytes <= SMALL["store"]["retention_bytes"],
                "all old segments are dropped",
            )
            stats = await client.call(RequestCode.GET_CONSUME_STATS, {"consumerGroup": "slow"})
            low, high = broker.store.queue_bounds(topic.topic_id, 0)
            queue = decode_consume_stats(stats.body).offsets[MessageQueue("t", "broker-a", 0)]
            assert (queue.consumer_offset, queue.broker_offset) == (low, high)
            assert 0 < queue.waiting_since_ms <= time.time() * 1000
            found = await scrape(broker.metrics_port)
            slow, done = ((("group", group), ("topic", "t")) for group in ("slow", "done"))
            assert found["dledger_consumer_lag_messages", slow] == high - low
            assert found["dledger_consumer_oldest_unconsumed_seconds", slow] > 0
            assert found["dledger_consumer_oldest_unconsumed_seconds", done] == 0
            assert found["dledger_unread_deleted_total", slow] == low - 1
            assert found["dledger_unread_deleted_total", done] == 0
            assert "topic=t group=slow reason=retention" in caplog.text

    asyncio.run(run())


def test_a_stuck_follower_delays_retention_for_a_limited_time(tmp_path, monkeypatch):
    async def run():
        timing = {**SMALL["timing"], "retention_wait_s": 1.0}
        async with broker_group(tmp_path, **{**SMALL, "timing": timing}) as brokers:
            leader = await serving_leader(brokers)
            stuck = {"match_index": 1, "connected": 1, "snapshot_bytes": 0, "blocked": 0}
            monkeypatch.setattr(leader.raft, "peer_progress", lambda: {"stuck": stuck})
            client = TestClient(leader.address)
            begin = asyncio.get_running_loop().time()
            await fill(client, 100)
            await until(lambda: leader.log.first_index > 1, "old segments are gone")
            assert asyncio.get_running_loop().time() - begin >= 1.0
            await client.close()

    asyncio.run(run())


def test_a_truncated_log_survives_a_restart_and_a_power_loss(tmp_path):
    async def run():
        async with single_broker(tmp_path, **SMALL) as (broker, client):
            await fill(client, 150)
            await until(lambda: broker.log.offset_min > 500_000, "old segments are gone")
            config = broker.config
            applied = broker.store.applied_index
        # After a clean shutdown, the state is kept.
        broker = InspectableBroker(config)
        await broker.start()
        assert broker.store.applied_index >= applied
        low = broker.log.first_index
        assert low > 1
        await until(lambda: broker.raft.is_serving, "it serves again")
        await broker.stop()
        # After a power loss, the state is discarded and restored from the snapshot.
        mark = config.data_directory / "state" / "state.mark"
        write_mark(mark, CleanMark("another boot", clean=False))
        broker = InspectableBroker(config)
        await broker.start()
        assert broker.store.applied_index > 0
        await until(lambda: broker.raft.is_serving, "it serves after the replay")
        topic = broker.store.topic("t")
        _, high = broker.store.queue_bounds(topic.topic_id, 0)
        assert high == 150
        client = TestClient(broker.address)
        answer = await client.pull("t", 149)
        assert next(iter(iter_stored(answer.body))).body[:6] == b"000149"
        await client.close()
        await broker.stop()

    asyncio.run(run())


def test_a_replica_whose_log_lags_its_state_forwards_pulls(tmp_path, monkeypatch):
    """After a snapshot, the state lists messages that are not yet in the log."""

    async def run():
        async with broker_group(tmp_path) as brokers:
            leader = await serving_leader(brokers)
            client = TestClient(leader.address)
            await fill(client, 3)
            follower = next(broker for broker in brokers.values() if broker is not leader)
            await until(
                lambda: follower.store.applied_index == leader.store.applied_index, "caught up"
            )
            reader = TestClient(follower.address)
            refuse = {EXT_NO_FORWARD: "1"}
            assert (await reader.pull("t", 1, ext=refuse)).code == ResponseCode.SUCCESS
            parked = asyncio.ensure_future(reader.pull("t", 3, wait_ms=60_000, ext=refuse))
            await until(lambda: len(follower._services.pulls.polls.table) == 1, "it waits")
            pulls = follower._services.pulls
            monkeypatch.setattr(pulls, "_lacks_log", lambda: True)
            answer = await reader.pull("t", 1, ext=refuse)
            assert answer.code == ResponseCode.SERVICE_NOT_AVAILABLE, answer.remark
            forwarded = await reader.pull("t", 1)
            assert forwarded.code == ResponseCode.SUCCESS
            # A parked pull keeps waiting and never reports messages missing from the local log.
            await fill(client, 1)
            await until(
                lambda: follower.store.applied_index == leader.store.applied_index, "applied"
            )
            assert not parked.done()
            pulls.polls.close()
            answer = await parked
            assert (answer.code, answer.ext["maxOffset"]) == (ResponseCode.PULL_NOT_FOUND, "3")
            await reader.close()
            await client.close()

    asyncio.run(run())
