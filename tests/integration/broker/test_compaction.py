"""Retention per topic in a shared log: expiry, compaction, fail-over, snapshots and backups."""

import asyncio
import contextlib

import pytest

from broker.disk.compaction import Compactor
from broker.replicated.commands import encode_delete_topic, encode_put_topic
from dledger.attributes import KEEP_UNTIL_CONSUMED, RETENTION_MS
from dledger.codes import RequestCode, ResponseCode
from dledger.message import Message, decode_stored_batch, encode_batch
from dledger.model import TopicConfig
from dledger.remoting.bodies.backlogs import decode_retention_risks
from store.state import index_buffer
from tests.integration.broker.test_backup import back_up, restored_group
from tests.support.brokers import (
    InspectableBroker,
    TestClient,
    broker_group,
    make_leader,
    ready_leader,
)
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

HOUR = 3_600_000
DAY = 24 * HOUR
SEGMENT = 64 * 1024
SETTINGS = {
    "store": {"segment_bytes": SEGMENT, "disk_free_min_bytes": 1, "snapshot_interval_s": 0.2},
    "timing": {"retention_check_s": 0.05, "drain_s": 0.1},
}
TOPICS = {
    "busy": {RETENTION_MS: str(HOUR)},
    "quiet": {RETENTION_MS: str(30 * DAY)},
    "work": {KEEP_UNTIL_CONSUMED: "true"},
    "ordinary": {},
}


class Group:
    """A broker group with the four topics, and the messages that were sent to each."""

    def __init__(self, brokers):
        self.brokers = brokers
        self.sent = {name: [] for name in TOPICS}
        self.client = None

    async def connect(self):
        if self.client is not None:
            await self.client.close()
        self.leader = await ready_leader(self.brokers)
        self.client = TestClient(self.leader.address)

    async def send(self, topic, count, size=100):
        for _ in range(count):
            body = b"%s-%d" % (topic.encode(), len(self.sent[topic]))
            properties = {"KEYS": body.decode(), "UNIQ_KEY": "id-" + body.decode()}
            answer = await self.client.send(topic, body.ljust(size), properties=properties)
            assert answer.code == 0, answer.remark
            self.sent[topic].append(body)

    async def skip(self, duration_ms):
        skipper = self.leader.time_skipper
        await skipper.skip_to(await skipper.mark() + duration_ms)

    async def commit(self, offset):
        assert (await self.client.pull("work", offset, group="workers")).code != 26
        fields = {"consumerGroup": "workers", "topic": "work", "queueId": 0, "commitOffset": offset}
        assert (await self.client.call(RequestCode.UPDATE_CONSUMER_OFFSET, fields)).code == 0

    async def pass_days(self, count):
        for _ in range(count):
            await self.send("busy", 15, 10_000)
            for topic in ("quiet", "work", "ordinary"):
                await self.send(topic, 5, 1000)
            await self.skip(DAY)


def stored(broker, name):
    """Return the messages of a topic's queue 0 as this replica has them."""
    store, topic_id = broker.store, broker.store.topic(name).topic_id
    low, high = store.queue_bounds(topic_id, 0)
    units = store.read_units(topic_id, 0, low, high - low)
    data = b"".join(broker.log.read(unit.physical_offset, unit.size_bytes) for unit in units)
    messages = decode_stored_batch(data, broker_name="")
    assert [message.queue_offset for message in messages] == list(range(low, high))
    return messages


def bodies(broker, name):
    return [message.body.rstrip() for message in stored(broker, name)]


@contextlib.asynccontextmanager
async def running(directory, **store):
    settings = {**SETTINGS, "store": {**SETTINGS["store"], **store}}
    async with broker_group(directory, **settings) as brokers:
        group = Group(brokers)
        await group.connect()
        for name, attributes in TOPICS.items():
            topic = TopicConfig(name=name, attributes=attributes)
            await group.leader.raft.submit(encode_put_topic(topic))
        try:
            yield group
        finally:
            await group.client.close()


@pytest.fixture(autouse=True)
def small_index_files(monkeypatch):
    monkeypatch.setattr(index_buffer, "ENTRIES_MAX", 40)


async def test_each_topic_keeps_its_messages_and_none_pins_the_log(tmp_path):
    async with running(tmp_path) as group:
        await group.send("quiet", 1)
        [first] = stored(group.leader, "quiet")
        await group.send("work", 3)
        await group.commit(2)
        await group.pass_days(4)
        # The leader dies, and returns so late that it needs a snapshot.
        old = group.brokers.pop(group.leader.config.replica_id)
        last_index = old.log.last_index
        await old.crash()
        await group.connect()
        await group.pass_days(6)
        assert group.leader.log.first_index > last_index
        back = group.brokers[old.config.replica_id] = InspectableBroker(old.config)
        await back.start()
        applied = group.leader.store.applied_index
        await until(lambda: min(back.log.last_index, back.store.index.last_index) >= applied)

        sent = group.sent
        expected = {
            "busy": [],
            "quiet": sent["quiet"],
            "work": sent["work"][2:],
            "ordinary": sent["ordinary"][-10:],
        }
        for broker in group.brokers.values():
            await until(lambda broker=broker: broker.store.applied_index >= applied)
            assert {name: bodies(broker, name) for name in TOPICS} == expected
            live = sum(len(m.body) + 200 for name in TOPICS for m in stored(broker, name))
            limit = 2 * live + 2 * SEGMENT
            await until(lambda broker=broker, limit=limit: broker.log.size_bytes <= limit)

        # A moved message keeps its ID and is found by it, by its key and by its unique key.
        assert first.physical_offset < group.leader.log.offset_min
        times = {"beginTimestamp": 0, "endTimestamp": 1 << 60, "maxNum": 8, "topic": "quiet"}
        unique = {"_UNIQUE_KEY_QUERY": "true"}
        for code, fields in [
            (RequestCode.VIEW_MESSAGE_BY_ID, {"offset": first.physical_offset}),
            (RequestCode.QUERY_MESSAGE, {"key": "quiet-0", **times}),
            (
                RequestCode.QUERY_MESSAGE,
                {"key": "id-quiet-0", **unique, **times},
            ),
        ]:
            answer = await group.client.call(code, fields)
            assert answer.code == ResponseCode.SUCCESS, answer.remark
            assert decode_stored_batch(answer.body, broker_name="") == [first]

        # Moving does not make messages younger, and consumed work expires.
        await group.commit(20)
        await group.skip(21 * DAY + DAY // 2)
        assert bodies(group.leader, "quiet") == sent["quiet"][11:]
        assert bodies(group.leader, "work") == sent["work"][20:]
        assert bodies(group.leader, "ordinary") == []


async def test_a_key_lookup_returns_the_newest_messages_after_older_ones_were_moved(tmp_path):
    async with running(tmp_path) as group:
        for body in (b"old", b"new"):
            await group.send("ordinary", 15, 10_000)
            assert (await group.client.send("work", body, properties={"KEYS": "k"})).code == 0
            await group.send("ordinary", 15, 10_000)
            await group.skip(2 * DAY)
        old, new = stored(group.leader, "work")
        await until(lambda: old.physical_offset < group.leader.log.offset_min)
        assert group.leader.log.offset_min <= new.physical_offset
        fields = {"topic": "work", "key": "k", "beginTimestamp": 0, "endTimestamp": 1 << 60}
        for count in (1, 2):
            answer = await group.client.call(RequestCode.QUERY_MESSAGE, {**fields, "maxNum": count})
            assert decode_stored_batch(answer.body, broker_name="") == [new, old][:count]


async def test_a_quiet_topic_is_moved_without_the_unexpired_messages_of_a_busy_one(tmp_path):
    async with running(tmp_path) as group:
        await group.send("quiet", 1)
        await group.send("busy", 15, 10_000)
        await group.skip(HOUR * 2 // 3)
        await group.send("busy", 30, 10_000)
        log = group.leader.log
        before = log.offset_end
        await group.skip(HOUR * 2 // 3)
        await until(lambda: log.offset_min >= 15 * 10_000)
        assert bodies(group.leader, "quiet") == group.sent["quiet"]
        assert bodies(group.leader, "busy") == group.sent["busy"][15:]
        assert log.offset_end - before < 10_000


async def test_messages_that_are_consumed_during_a_long_compaction_are_not_moved(
    tmp_path, monkeypatch
):
    async with running(tmp_path) as group:
        await group.commit(0)
        for _ in range(10):
            await group.send("work", 1, 20_000)
            await group.send("ordinary", 4, 10_000)
        move, moves = Compactor._move_before, []

        async def move_slowly(compactor, queues, end):
            await move(compactor, queues, end)
            moves.append(end)
            if len(moves) == 1:
                await group.commit(10)
            await asyncio.sleep(SETTINGS["timing"]["retention_check_s"])

        monkeypatch.setattr(Compactor, "_move_before", move_slowly)
        log = group.leader.log
        before = log.offset_end
        await group.skip(4 * DAY)
        await until(lambda: log.offset_min >= before - SEGMENT)
        assert len(moves) > 5
        assert bodies(group.leader, "work") == []
        assert log.offset_end - before < 3 * 20_000


async def test_a_pass_that_outlives_its_term_deletes_nothing(tmp_path, monkeypatch):
    async with running(tmp_path) as group:
        first, *others = sorted(group.brokers.values(), key=lambda each: each is not group.leader)
        retention = first._retention._retention
        find_minimums, passes = retention._minimums, []

        async def deposed_at_first(*arguments):
            passes.append(first.raft.term)
            if len(passes) > 1:
                return await find_minimums(*arguments)
            await make_leader(group.brokers, others[0].config.replica_id)
            await group.connect()
            for topic in ("work", "ordinary"):
                await group.send(topic, 3)
            await until(lambda: first.store.applied_index >= group.leader.store.applied_index)
            with monkeypatch.context() as lagging:  # as after the installation of a snapshot
                lagging.setattr(first.store.index, "extents", lambda *_: iter(()))
                minimums = await find_minimums(*arguments)
            await make_leader(group.brokers, first.config.replica_id)
            assert minimums
            return minimums

        monkeypatch.setattr(retention, "_minimums", deposed_at_first)
        await until(lambda: len(passes) > 2)
        assert passes[0] < passes[1]
        for topic in ("work", "ordinary"):
            assert bodies(first, topic) == group.sent[topic]


async def test_kept_messages_that_arrive_during_a_pass_do_not_count_toward_the_size_limit(
    tmp_path, monkeypatch
):
    async with running(tmp_path, retention_bytes=8 * SEGMENT) as group:
        await group.send("quiet", 20, 10_000)
        retention = group.leader._retention._retention
        expire, passes = retention._expire, []

        async def slow_at_first(facts):
            passes.append(facts)
            if len(passes) == 1:
                await group.send("work", 100, 10_000)
            return await expire(facts)

        monkeypatch.setattr(retention, "_expire", slow_at_first)
        await until(lambda: len(passes) > 2)
        assert bodies(group.leader, "quiet") == group.sent["quiet"]


async def test_the_entries_of_kept_messages_do_not_count_toward_the_size_limit(tmp_path):
    async with running(tmp_path, retention_bytes=2 * SEGMENT) as group:
        await group.send("quiet", 10, 10_000)
        await group.send("work", 600, 1000)
        await group.leader._retention.run_once()
        assert bodies(group.leader, "quiet") == group.sent["quiet"]


async def test_a_kept_topic_that_is_deleted_during_a_pass_does_not_lower_the_size_limit(
    tmp_path, monkeypatch
):
    async with running(tmp_path) as group:
        await group.send("quiet", 20, 10_000)
        batch = encode_batch([Message("work", b"x")] * 400)
        for _ in range(10):
            assert (await group.client.send("work", batch, batch=True)).code == 0
        await group.commit(3999)
        await group.skip(4 * DAY)
        await until(lambda: group.leader.log.size_bytes < 8 * SEGMENT)
        retention = group.leader._retention._retention
        object.__setattr__(retention._context.config.store, "retention_bytes", 16 * SEGMENT)
        sizes, passes = retention._sizes, []

        async def deleting_first(first_kept):
            if 3999 in first_kept.values() and not passes:
                await group.leader.raft.submit(encode_delete_topic("work"))
            if not group.leader.store.topic("work"):
                passes.append(first_kept)
            return await sizes(first_kept)

        monkeypatch.setattr(retention, "_sizes", deleting_first)
        await until(lambda: len(passes) > 4)
        assert bodies(group.leader, "quiet") == group.sent["quiet"]


async def test_kept_messages_raise_no_warning_about_the_size_limit(tmp_path):
    async with running(tmp_path, retention_bytes=4 * SEGMENT) as group:

        async def losses():
            await group.leader._retention.run_once()
            answer = await group.client.call(RequestCode.GET_RETENTION_RISKS)
            return [loss.topic for loss in decode_retention_risks(answer.body).losses]

        await group.send("quiet", 1)
        fields = {"consumerGroup": "audit", "topic": "quiet", "queueId": 0, "commitOffset": 0}
        assert (await group.client.call(RequestCode.UPDATE_CONSUMER_OFFSET, fields)).code == 0
        await group.send("work", 40, 10_000)
        assert await losses() == []
        await group.send("ordinary", 20, 10_000)
        assert await losses() == ["quiet"]


async def test_a_log_that_is_mostly_backlog_is_not_rewritten(tmp_path):
    async with running(tmp_path) as group:
        await group.send("work", 40, 10_000)
        before = group.leader.log.offset_end
        for _ in range(5):
            await group.skip(4 * DAY)
        assert bodies(group.leader, "work") == group.sent["work"]
        assert group.leader.log.offset_end - before < 10_000


async def test_a_restore_to_a_point_in_time_has_the_messages_that_were_moved_later(tmp_path):
    backup = tmp_path / "backup"
    async with running(tmp_path / "old") as group:
        await group.leader.raft.submit(encode_delete_topic("busy"))  # so that the rest stays
        await group.send("work", 3)
        await group.send("ordinary", 30, 10_000)
        await group.skip(2 * DAY)
        await group.send("ordinary", 14, 10_000)
        snapshots = group.leader._services.stores.snapshots
        applied = group.leader.store.applied_index
        await until(lambda: snapshots.newest and snapshots.newest.applied_index >= applied)
        await back_up(group.leader, group.client, backup)
        await group.send("work", 2)
        until_ms = stored(group.leader, "work")[-1].store_timestamp_ms
        await until(lambda: group.leader._clock.wall_ms() > until_ms)
        await group.send("work", 1)
        await group.skip(2 * DAY)
        assert stored(group.leader, "work")[0].physical_offset < group.leader.log.offset_min
        await back_up(group.leader, group.client, backup)
    for name, count, more in [("all", 6, {}), ("earlier", 5, {"until_ms": until_ms})]:
        async with restored_group(tmp_path / name, backup, count=1, **more) as (brokers, _):
            [broker] = brokers.values()
            assert bodies(broker, "work") == group.sent["work"][:count]
