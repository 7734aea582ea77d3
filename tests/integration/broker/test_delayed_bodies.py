"""Delayed messages in the log: compaction, catch-up, backups, and the timers of older releases."""

import asyncio
import contextlib

import pytest

from broker.delays import delivery, upkeep
from broker.replicated.commands import encode_raise_level, encode_trim_log
from broker.replicated.feature_levels import NEWEST
from dledger.clock import SystemClock
from dledger.codes import RequestCode
from dledger.remoting.admin_headers import ListTimersHeader
from dledger.remoting.bodies.backlogs import decode_timers
from store.state.timer_table import TIMERS
from tests.integration.broker.test_backup import back_up, restored_group
from tests.integration.broker.test_delays import PARKING, crash, pulled, recall, wait_for
from tests.support.brokers import (
    InspectableBroker,
    TestClient,
    broker_group,
    make_leader,
    serving_leader,
)
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

DAY_S = 86_400
SEGMENT = 64 * 1024
SETTINGS = {
    "store": {"segment_bytes": SEGMENT, "disk_free_min_bytes": 1, "snapshot_interval_s": 0.2},
    "timing": {"retention_check_s": 0.05, "drain_s": 0.1},
}
PAYMENT = b"pay 100 to alice"


class SkippingClock(SystemClock):
    skipped_ms = 0

    def wall_ms(self):
        return super().wall_ms() + self.skipped_ms


class Group:
    """A broker group with a client at its leader."""

    def __init__(self, brokers, clock):
        self.brokers, self.clock, self.client = brokers, clock, None

    async def connect(self):
        if self.client is not None:
            await self.client.close()
        self.leader = await serving_leader(self.brokers)
        self.client = TestClient(self.leader.address)

    async def delay(self, body, days):
        properties = {"TIMER_DELAY_SEC": str(days * DAY_S), "UNIQ_KEY": body[:16].hex()}
        answer = await self.client.send("t", body, properties=properties)
        assert answer.code == 0, answer.remark
        return answer.ext["recallHandle"]

    async def skip(self, days):
        skipper = self.leader.time_skipper
        now_ms = await skipper.mark()
        self.clock.skipped_ms += days * DAY_S * 1000
        await skipper.skip_to(now_ms + days * DAY_S * 1000)

    async def turn_log_over(self):
        """Wait until every replica has deleted all that its log holds now."""
        end = self.leader.log.offset_end
        for _ in range(20):
            assert (await self.client.send("busy", bytes(20_000))).code == 0
        await self.skip(4)
        await self.everywhere(lambda broker: broker.log.offset_min >= end, "the old log is gone")

    async def everywhere(self, condition, what):
        await until(lambda: all(map(condition, self.brokers.values())), what)

    async def delivered(self, count):
        return [message.body for message in await wait_for(self.client, "t", count)]


@contextlib.asynccontextmanager
async def running(directory, level=NEWEST, count=3):
    clock = SkippingClock()
    async with broker_group(directory, count, clock=clock, **SETTINGS) as brokers:
        group = Group(brokers, clock)
        await group.connect()
        store = group.leader.store
        await until(lambda: store.level == level and store.topic(PARKING), "the group is ready")
        for topic in ("t", "busy"):
            await group.client.create_topic(topic, 1)
        try:
            yield group
            assert [broker.failure for broker in brokers.values()] == [None] * len(brokers)
        finally:
            await group.client.close()


def damage(broker, change=(b"pay 100", b"pay 900")):
    """Change the payment in a replica's state, as a release without checksums would have it."""
    environment = broker.store._environment
    timers = broker.store.timers.after(b"", count_max=1000, bytes_max=1 << 30)
    [timer] = [timer for timer in timers if PAYMENT in timer.row]
    row = timer.row.replace(*change)
    database = environment.databases[TIMERS]
    environment.write(lambda txn: txn.put(timer.key, row, db=database), bytes_estimate=4096)


async def test_pending_messages_are_moved_and_do_not_pin_the_log(tmp_path):
    async with running(tmp_path) as group:
        await group.delay(PAYMENT, 40)
        handle = await group.delay(b"recalled after a move", 40)
        for number in range(20):
            await group.delay(b"soon %02d" % number + bytes(10_000), 1)
        await group.turn_log_over()
        await group.turn_log_over()
        timers = group.leader.store.timers
        assert (timers.count(), timers.inline_count()) == (2, 0)
        assert timers.log_bytes_before(group.leader.log.offset_end) < 1000
        await group.everywhere(lambda broker: broker.log.size_bytes < 2 * SEGMENT, "a small log")

        header = ListTimersHeader(unique_key=PAYMENT.hex(), with_message=True, count=10)
        answer = await group.client.call(RequestCode.LIST_TIMERS, header)
        [listed] = decode_timers(answer.body).timers
        assert PAYMENT in listed.stored
        assert (await recall(group.client, "t", handle)).code == 0

        await crash(group.brokers, group.leader)
        await group.connect()
        await group.skip(33)
        last = await group.client.pull("t", 20)
        assert PAYMENT in last.body
        assert group.leader.store.queue_bounds(group.leader.store.topic("t").topic_id, 0)[1] == 21


async def test_no_command_releases_the_segment_of_a_pending_message(tmp_path):
    async with running(tmp_path) as group:
        await group.delay(PAYMENT, 2)
        position = group.leader.store.timers.first_position()
        for _ in range(20):
            await group.client.send("busy", bytes(20_000))
        await group.leader.raft.submit(encode_trim_log(group.leader.log.offset_end))
        await group.everywhere(lambda broker: broker.store.retained_offset == position, "stops")
        await group.skip(2)
        assert await group.delivered(1) == [PAYMENT]


async def test_a_replica_that_caught_up_by_snapshot_delivers_moved_messages(tmp_path):
    async with running(tmp_path) as group:
        await group.delay(PAYMENT, 10)
        absent = next(broker for broker in group.brokers.values() if broker is not group.leader)
        await crash(group.brokers, absent)
        await group.turn_log_over()
        back = InspectableBroker(absent.config, clock=group.clock)
        group.brokers[back.config.replica_id] = back
        await back.start()
        await until(lambda: back.store.digest() == group.leader.store.digest(), "it has caught up")
        await make_leader(group.brokers, back.config.replica_id)
        await group.connect()
        await group.skip(7)
        assert await group.delivered(1) == [PAYMENT]


@pytest.mark.parametrize("is_point_in_time", [False, True])
async def test_a_restored_group_has_the_moved_messages(tmp_path, is_point_in_time):
    async with running(tmp_path / "old", count=1) as group:
        await group.delay(PAYMENT, 40)
        await group.turn_log_over()
        await group.client.send("busy", b"before")
        await back_up(group.leader, group.client, tmp_path / "backup")
        until_ms = group.clock.wall_ms() if is_point_in_time else None
        group.clock.skipped_ms += 1000
        await group.delay(b"later", 44)
        await back_up(group.leader, group.client, tmp_path / "backup")
    restoring = restored_group(tmp_path / "new", tmp_path / "backup", count=1, until_ms=until_ms)
    async with restoring as (_, client):
        header = ListTimersHeader(with_message=True, count=10)
        answer = await client.call(RequestCode.LIST_TIMERS, header)
        assert answer.code == 0, answer.remark
        listed = decode_timers(answer.body).timers
        assert len(listed) == (1 if is_point_in_time else 2)
        assert PAYMENT in listed[0].stored


async def test_older_timers_move_into_the_log_across_a_leader_change(
    tmp_path, older_release, monkeypatch
):
    monkeypatch.setattr(upkeep, "TIMERS_PER_COMMAND", 1)
    async with running(tmp_path, older_release) as group:
        bodies = [b"message %03d" % number for number in range(100)]
        for body in bodies:
            await group.delay(body, 10)
        await group.turn_log_over()
        timers, first = group.leader.store.timers, group.leader
        assert timers.inline_count() == 100

        submit, held = first.raft.submit, asyncio.Event()

        async def hold_halfway(command):
            if timers.inline_count() <= 50:
                held.set()
                await asyncio.Future()
            return await submit(command)

        monkeypatch.setattr(first.raft, "submit", hold_halfway)
        await submit(encode_raise_level(NEWEST))
        await until(held.is_set, "half of the timers are migrated")
        await crash(group.brokers, first)
        await group.connect()
        await group.everywhere(lambda broker: not broker.store.timers.inline_count(), "migrated")
        await group.turn_log_over()
        await group.skip(3)
        assert await group.delivered(100) == bodies


async def test_a_damaged_older_timer_is_read_from_the_log_while_that_has_it(
    tmp_path, older_release
):
    async with running(tmp_path, older_release, count=1) as group:
        await group.delay(PAYMENT, 1)
        damage(group.leader)
        await group.skip(1)
        assert await group.delivered(1) == [PAYMENT]


async def test_a_damaged_older_timer_is_kept_and_reported(tmp_path, older_release, monkeypatch):
    monkeypatch.setattr(delivery, "CLOCK_CHECK_S", 0.05)
    async with running(tmp_path, older_release, count=1) as group:
        handle = await group.delay(PAYMENT, 5)
        await group.delay(b"intact", 5)
        await group.turn_log_over()
        damage(group.leader)
        await group.skip(2)
        health = group.leader._services.context.tasks.health
        await until(lambda: delivery.TASK in health.failing(), "the damage is reported")
        assert [message.body for message in await pulled(group.client, "t")] == [b"intact"]
        answer = await group.client.call(RequestCode.LIST_TIMERS, ListTimersHeader(count=10))
        listing = decode_timers(answer.body)
        assert (listing.timers, listing.total, listing.is_whole) == ([], 1, False)

        await group.leader.raft.submit(encode_raise_level(NEWEST))
        await until(lambda: health.failure_counts[upkeep.MIGRATION_TASK], "it is not migrated")
        assert group.leader.store.timers.inline_count() == 1
        assert (await recall(group.client, "t", handle)).code == 0
        await until(lambda: not health.failing(), "the report ends")


@pytest.mark.parametrize("is_upgraded", [False, True])
async def test_another_replica_takes_over_a_damaged_older_timer(
    tmp_path, older_release, is_upgraded
):
    async with running(tmp_path, older_release) as group:
        await group.delay(PAYMENT, 5)
        await group.turn_log_over()
        damaged = group.leader
        damage(damaged)
        if is_upgraded:
            await damaged.raft.submit(encode_raise_level(NEWEST))
            await group.everywhere(lambda broker: not broker.store.timers.inline_count(), "moved")
            await make_leader(group.brokers, damaged.config.replica_id)  # which is repaired now
            await group.skip(2)
        else:
            group.clock.skipped_ms += 2 * DAY_S * 1000
            await group.everywhere(lambda broker: not broker.store.timers.count(), "delivered")
        await group.connect()
        assert await group.delivered(1) == [PAYMENT]


@pytest.mark.parametrize("is_leader", [True, False], ids=["leader", "follower"])
async def test_a_damaged_property_of_an_older_timer_replaces_no_intact_copy(
    tmp_path, older_release, is_leader
):
    async with running(tmp_path, older_release) as group:
        await group.delay(PAYMENT, 5)
        await group.turn_log_over()
        damaged = next(b for b in group.brokers.values() if (b is group.leader) == is_leader)
        damage(damaged, (b"TIMER_DELAY_SEC", b"TIMER_DELAY_SEB"))
        await group.leader.raft.submit(encode_raise_level(NEWEST))
        await group.everywhere(lambda broker: not broker.store.timers.inline_count(), "moved")
        for broker in group.brokers.values():
            [timer] = broker.store.timers.after(b"", count_max=2, bytes_max=1 << 20)
            assert b"TIMER_DELAY_SEC" in broker._services.context.timer_bodies.read(timer)
