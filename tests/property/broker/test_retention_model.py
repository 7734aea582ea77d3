"""Retention, backlog limits and TTL against a model, through fail-over, backup and restore."""

import asyncio
import contextlib
from dataclasses import dataclass, field
from random import Random

import pytest

from broker.backup import restore
from broker.disk.retention import Retention
from broker.messages.expiry import ExpiryFilter
from broker.replicated.commands import encode_put_topic
from broker.send.backlog_limits import Backlog
from broker.topics.consumption import Consumption, Unconsumed
from dledger.attributes import BACKLOG_MESSAGES_MAX, KEEP_UNTIL_CONSUMED, RETENTION_MS, TTL_MS
from dledger.clock import SystemClock
from dledger.codes import RequestCode, ResponseCode
from dledger.message import decode_stored_batch
from dledger.model import TopicConfig
from store.state import index_buffer
from tests.integration.broker.test_backup import back_up
from tests.integration.broker.test_compaction import DAY, SETTINGS, bodies
from tests.support.brokers import (
    InspectableBroker,
    TestClient,
    config_for,
    ready_leader,
    replica_entries,
)
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

# Time passes in whole days, so no message is ever close to one of these ages.
CLUSTER_DAYS, TTL_DAYS, BACKLOG_MAX = 2.5, 1.5, 7
RETENTION_DAYS = {"short": 0.5, "long": 6.5, "work": CLUSTER_DAYS, "fresh": 6.5}
ATTRIBUTES = {
    "short": {RETENTION_MS: str(DAY // 2)},
    "long": {RETENTION_MS: str(13 * DAY // 2)},
    "work": {KEEP_UNTIL_CONSUMED: "true", BACKLOG_MESSAGES_MAX: "7"},
    "fresh": {RETENTION_MS: str(13 * DAY // 2), TTL_MS: str(3 * DAY // 2)},
}
STEPS = ["send"] * 8 + ["pass_a_day"] * 8 + ["consume"] * 2 + ["fail_over", "restore"] * 2


class DayClock(SystemClock):
    day = 0

    def wall_ms(self):
        return super().wall_ms() + self.day * DAY


@dataclass
class Model:
    """The day on which each message was sent, and the offset of the consumer of `work`."""

    sent: dict = field(default_factory=lambda: {topic: [] for topic in ATTRIBUTES})
    committed: int = 0

    def accepts(self, topic):
        return topic != "work" or len(self.sent[topic]) - self.committed < BACKLOG_MAX

    def younger(self, topic, day, days):
        return [n for n, sent in enumerate(self.sent[topic]) if day - sent < days]

    def stored(self, topic, day):
        unconsumed = range(self.committed, len(self.sent[topic])) if topic == "work" else ()
        return sorted({*self.younger(topic, day, RETENTION_DAYS[topic]), *unconsumed})


class Run:
    """A broker group and the model, to which random steps are applied."""

    def __init__(self, directory, seed):
        self.directory, self.random = directory, Random(seed)
        self.model, self.clock = Model(), DayClock()
        self.brokers, self.client, self.generation = {}, None, 0

    async def start(self, backup=None):
        self.generation += 1
        entries, directory = replica_entries(3), self.directory / str(self.generation)
        store = {
            **SETTINGS["store"],
            "retention_hours": CLUSTER_DAYS * 24,
            "snapshot_interval_s": 3600,
        }
        for entry in entries:
            config = config_for(directory, entry["id"], entries, **{**SETTINGS, "store": store})
            if backup is not None:
                await asyncio.to_thread(restore.restore_replica, backup, config)
            await self.start_replica(config)
        await self.connect()

    async def start_replica(self, config):
        self.brokers[config.replica_id] = InspectableBroker(config, clock=self.clock)
        await self.brokers[config.replica_id].start()

    async def connect(self):
        self.leader = await ready_leader(self.brokers)
        self.client = TestClient(self.leader.address)

    async def stop(self):
        await self.client.close()
        await asyncio.gather(*(broker.crash() for broker in self.brokers.values()))
        self.brokers = {}

    async def send(self):
        for topic, days in self.model.sent.items():
            for _ in range(self.random.randint(1, 8 if topic == "short" else 4)):
                body = str(len(days)).encode().ljust(20_000 if topic == "short" else 300)
                if self.model.accepts(topic):
                    await until(
                        lambda topic=topic, body=body: self.is_stored(topic, body), within_s=10
                    )
                    days.append(self.clock.day)
                else:
                    assert not await self.is_stored(topic, body), "sent beyond the backlog limit"

    async def is_stored(self, topic, body):
        answer = await self.client.send(topic, body)
        assert answer.code == ResponseCode.SUCCESS or "[BACKLOG]" in answer.remark, answer.remark
        return answer.code == ResponseCode.SUCCESS

    async def offset_of(self, topic, number):
        """Return the offset of a message. Each restore raises all offsets."""
        answer = await self.client.call(RequestCode.GET_MAX_OFFSET, {"topic": topic, "queueId": 0})
        return int(answer.ext["offset"]) - len(self.model.sent[topic]) + number

    async def consume(self):
        model = self.model
        model.committed = self.random.randint(model.committed, len(model.sent["work"]))
        offset = await self.offset_of("work", model.committed)
        await self.client.pull("work", offset, group="workers")
        fields = {"consumerGroup": "workers", "topic": "work", "queueId": 0}
        fields["commitOffset"] = offset
        assert (await self.client.call(RequestCode.UPDATE_CONSUMER_OFFSET, fields)).code == 0

    async def pass_a_day(self):
        skipper = self.leader.time_skipper
        now_ms = await skipper.mark()
        self.clock.day += 1
        await skipper.skip_to(now_ms + DAY)

    async def fail_over(self):
        await self.client.close()
        old = self.brokers.pop(self.leader.config.replica_id)
        await old.crash()
        await self.connect()
        await self.start_replica(old.config)

    async def restore(self):
        backup = self.directory / f"backup-{self.generation}"
        await back_up(self.leader, self.client, backup)
        await self.stop()
        await self.start(backup)

    async def compare(self):
        model, day = self.model, self.clock.day
        await self.leader.time_skipper.skip_to(0)  # a retention pass
        for topic in ATTRIBUTES:
            found = list(map(int, bodies(self.leader, topic)))
            assert found == model.stored(topic, day), f"stored in {topic}"
        first = len(model.sent["fresh"]) - len(model.stored("fresh", day))
        first, delivered = await self.offset_of("fresh", first), []
        while (answer := await self.client.pull("fresh", first)).code == ResponseCode.SUCCESS:
            delivered += [int(m.body) for m in decode_stored_batch(answer.body, broker_name="")]
            first = int(answer.ext["nextBeginOffset"])
        assert delivered == model.younger("fresh", day, TTL_DAYS), "delivered from fresh"


async def walk(directory, seed, steps=STEPS):
    run = Run(directory, seed)
    async with contextlib.AsyncExitStack() as stack:
        await run.start()
        stack.push_async_callback(run.stop)
        for name, attributes in ATTRIBUTES.items():
            config = TopicConfig(name=name, attributes=attributes)
            await run.leader.raft.submit(encode_put_topic(config))
        for step in ["send", *run.random.sample(steps, len(steps)), "send", "restore"]:
            print(f"seed {seed}, day {run.clock.day}: {step}")
            await getattr(run, step)()
            await run.compare()


@pytest.fixture(autouse=True)
def small_index_files(monkeypatch):
    monkeypatch.setattr(index_buffer, "ENTRIES_MAX", 40)


@pytest.mark.parametrize("seed", range(3))
async def test_a_broker_group_agrees_with_the_model(tmp_path, seed):
    await walk(tmp_path, seed)


def all_consumed(self, topic, queue_id, *_):
    return Unconsumed(self._store.queue_bounds(topic.topic_id, queue_id)[1], None)


@pytest.mark.parametrize(
    ("owner", "name", "fault", "finding"),
    [
        (Retention, "_policies", lambda _self: {}, "stored in"),
        (Consumption, "first_unconsumed", all_consumed, "stored in work|backlog limit"),
        (Backlog, "exceeded", lambda *_: None, "backlog limit"),
        (ExpiryFilter, "passes", lambda *_: True, "delivered from fresh"),
    ],
    ids=["retention", "keep", "backlog", "ttl"],
)
async def test_the_model_finds_a_planted_fault(tmp_path, monkeypatch, owner, name, fault, finding):
    monkeypatch.setattr(owner, name, fault)
    with pytest.raises(AssertionError, match=finding):
        await walk(tmp_path, 0)


async def test_the_model_finds_a_restore_that_loses_the_end_of_the_log(tmp_path, monkeypatch):
    def cut_the_log(snapshots, log):
        snapshots.keep_only(lambda _info: False)
        log.truncate_from(log.last_index - 4)

    monkeypatch.setattr(restore, "_keep_newest_usable", cut_the_log)
    with pytest.raises(AssertionError, match="stored in"):
        await walk(tmp_path, 0, steps=[])
