"""Brokers at their size limit or on small volumes: what they delete, refuse and still accept."""

import contextlib
import errno
import itertools
import json
import os
from dataclasses import replace

import pytest

from broker.append.kept_share import DELAYED, FAILED, KeptShare
from broker.catalog.rounds import Round, Rounds
from broker.cluster.peer_status import PeerStatusClient
from broker.delays import upkeep
from broker.disk.queue_positions import QueuePositions
from broker.replicated.command_types import CommandType
from broker.replicated.commands import encode_put_topic, encode_raise_level
from broker.replicated.feature_levels import NEWEST
from dledger.attributes import (
    BACKLOG_MESSAGES_MAX,
    DEAD_LETTER_EXPIRED,
    KEEP_UNTIL_CONSUMED,
    RETENTION_MS,
    TTL_MS,
)
from dledger.codes import RequestCode
from dledger.errors import DiskFullError, StoreError
from dledger.model import TopicConfig
from dledger.remoting.bodies.dedup import (
    AckAndSend,
    Action,
    ForwardOutputs,
    ForwardResult,
    Output,
    OutputSet,
)
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.client import RemotingClient
from dledger.resources import Resource
from store.filesystem import OsFileSystem
from tests.integration.broker.test_compaction import DAY, HOUR, bodies
from tests.integration.broker.test_delays import PARKING, send_back
from tests.integration.broker.test_transactions import end, half, messages
from tests.support.brokers import TestClient, broker_group, ready_leader
from tests.support.pop_client import Popper
from tests.support.rounds import confirm_all
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

KIB, MIB = 1 << 10, 1 << 20
SEGMENT, BODY, WANTED = 64 * KIB, 10_000, 4 * MIB
STORE = {"segment_bytes": SEGMENT, "disk_free_min_bytes": 512 * KIB, "retention_free_bytes": WANTED}
TIMING = {"retention_check_s": 3600, "disk_check_s": 0.05, "drain_s": 0.1}
TOPICS = {
    "history": {RETENTION_MS: "-1"},
    "clicks": {},
    "ticks": {RETENTION_MS: str(HOUR)},
    "jobs": {KEEP_UNTIL_CONSUMED: "true"},
}


class Group:
    """A broker group whose replicas each have a volume that only their log fills."""

    def __init__(self, brokers, level):
        self.brokers, self.level, self.volumes, self.client = brokers, level, {}, None

    async def connect(self):
        if self.client is not None:
            await self.client.close()
        self.leader = await ready_leader(self.brokers, self.level)
        self.client = TestClient(self.leader.address)
        self.context = self.leader._services.context

    def free_bytes(self, path):
        for name, size_bytes in self.volumes.items():
            if name in path.parts[-2:] and name in self.brokers:
                log = self.brokers[name].log
                return max(0, size_bytes - log.size_bytes - log.preallocated_bytes)
        return 1 << 40

    def leave_free(self, free_bytes, *names):
        for name in names or self.brokers:
            log = self.brokers[name].log
            self.volumes[name] = log.size_bytes + log.preallocated_bytes + free_bytes

    def assume_kept(self, kept):
        """Set the kept share, which no retention pass in the background then replaces."""
        self.context.gate.kept, self.context.gate.observe_kept = kept, lambda _: None

    def reserves(self):
        return self.leader._retention._retention._budget.measure().reserves

    def followers(self):
        return [name for name, broker in self.brokers.items() if broker is not self.leader]

    async def send(self, topic, count):
        for _ in range(count):
            answer = await self.client.send(topic, os.urandom(BODY))
            assert answer.code == 0, answer.remark

    async def fill(self, topic, size_bytes, **more):
        """Send until the broker refuses, and return the number of stored messages."""
        for count in range(1000):
            answer = await self.client.send(topic, bytes(size_bytes), **more)
            if answer.code:
                assert "disk" in answer.remark
                return count
        raise AssertionError("the volume never fills")

    async def skip(self, duration_ms):
        skipper = self.leader.time_skipper
        await skipper.skip_to(await skipper.mark() + duration_ms)

    async def run_retention(self, passes=3):
        for _ in range(passes):
            await self.leader.raft.apply_barrier()
            for broker in self.brokers.values():
                await broker._retention.run_once()

    async def log_leases(self, size_bytes):
        """Append an entry without messages, which stands for lease renewals, and run retention."""
        self.context.gate.check()
        noise = TopicConfig(name="noise", attributes={"text": "x" * size_bytes})
        await self.leader.raft.submit(encode_put_topic(noise))
        await self.run_retention(1)

    async def commit(self, topic, offset):
        fields = {"consumerGroup": "g", "topic": topic, "queueId": 0, "commitOffset": offset}
        answer = await self.client.call(RequestCode.UPDATE_CONSUMER_OFFSET, fields)
        assert answer.code == 0, answer.remark

    def bounds(self, topic):
        store = self.leader.store
        return store.queue_bounds(store.topic(topic).topic_id, 0)

    def lost(self, *topics):
        return [self.bounds(topic)[0] for topic in topics]

    def limit_log(self, size_bytes):
        object.__setattr__(self.context.config.store, "retention_bytes", size_bytes)


@pytest.fixture
def running(tmp_path, monkeypatch):
    @contextlib.asynccontextmanager
    async def run(count=1, *, level=NEWEST, store=None, timing=None, **more):
        store, timing = STORE | (store or {}), TIMING | (timing or {})
        async with broker_group(tmp_path, count, store=store, timing=timing, **more) as brokers:
            group = Group(brokers, level)
            monkeypatch.setattr(OsFileSystem, "free_bytes", lambda _, path: group.free_bytes(path))
            if preferred := more.get("preferred_leader"):
                await until(lambda: brokers[preferred].raft.is_serving, "leadership has settled")
            await group.connect()
            for name, attributes in TOPICS.items():
                topic = TopicConfig(name=name, attributes=attributes)
                await group.leader.raft.submit(encode_put_topic(topic))
            try:
                yield group
            finally:
                await group.client.close()

    return run


async def test_a_short_leader_hands_over_for_good_and_nothing_is_deleted(running):
    preferred, timing = "broker-a-0", {"preferred_leader_stable_s": 0.05}
    async with running(3, preferred_leader=preferred, timing=timing) as group:
        await group.send("history", 30)
        group.leave_free(WANTED - MIB, preferred)
        await group.leader._retention.run_once()
        await until(lambda: not group.brokers[preferred].raft.is_serving)
        await group.connect()
        budget = group.leader._retention._retention._budget
        assert not await budget.may_lead(preferred)
        await group.run_retention()
        assert group.lost("history") == [0]
        group.volumes.clear()
        await until(lambda: group.brokers[preferred].raft.is_serving, "it has space again")


def report_lag(group, monkeypatch, name, match_index):
    """Make the leader's retention see a follower at the index that `match_index` returns."""
    progress = group.leader.raft.peer_progress

    def lagging():
        return {
            peer: {**theirs, "match_index": match_index()} if peer == name else theirs
            for peer, theirs in progress().items()
        }

    monkeypatch.setattr(group.leader.raft, "peer_progress", lagging)


async def report_space(group):
    for broker in group.brokers.values():
        broker._services.context.gate.measure()
    await group.leader._retention._retention._budget.poll_peers()
    group.context.gate.measure()


async def leave_free_and_report(group, free_bytes, *names):
    await until(lambda: len({each.log.offset_end for each in group.brokers.values()}) == 1)
    group.leave_free(free_bytes, *names)
    await report_space(group)


@pytest.mark.parametrize("short", ["all", "followers"])
@pytest.mark.parametrize("lag", ["unknown position", "behind kept messages", "progressing"])
async def test_a_lagging_follower_does_not_stop_sends(running, monkeypatch, short, lag):
    async with running(3, timing={"disk_check_s": 3600}) as group:
        await group.commit("jobs", 0)
        await group.send("jobs", 14)
        position = group.leader.log.segments()[0].last_index + 1
        await group.send("clicks", 100)
        kept = bodies(group.leader, "jobs")
        await group.run_retention(1)
        match_index = {
            "unknown position": lambda: 0,  # a full follower acknowledges nothing to a new leader
            "behind kept messages": lambda: position,
            "progressing": itertools.count().__next__,
        }[lag]
        names = group.followers() if short == "followers" else list(group.brokers)
        await leave_free_and_report(group, group.reserves().for_new_data - SEGMENT, *names)
        assert not await is_stored(group, "clicks")
        report_lag(group, monkeypatch, group.followers()[0], match_index)
        await group.run_retention(2)
        await report_space(group)
        assert await is_stored(group, "clicks")
        assert bodies(group.leader, "jobs") == kept


async def test_short_disks_with_room_for_sends_wait_for_a_follower_unless_it_is_full(
    running, monkeypatch
):
    async with running(3, timing={"disk_check_s": 3600}) as group:
        await group.send("clicks", 40)
        await group.run_retention(1)
        lagging = group.followers()[0]
        report_lag(group, monkeypatch, lagging, lambda: 1)
        await leave_free_and_report(group, group.reserves().wanted - SEGMENT, *group.brokers)
        await group.run_retention(1)
        assert group.lost("clicks") == [0]
        await leave_free_and_report(group, group.reserves().for_log, lagging)
        await group.run_retention(1)
        assert group.leader.log.offset_min > 0


async def test_a_stalled_follower_is_timed_although_it_has_the_oldest_segment(running, monkeypatch):
    async with running(3, timing={"retention_wait_s": 0.1}) as group:
        await group.commit("jobs", 0)
        await group.send("jobs", 14)
        position = group.leader.log.segments()[0].last_index + 1
        await group.send("ticks", 60)
        report_lag(group, monkeypatch, group.followers()[0], lambda: position)
        await group.skip(2 * HOUR)

        async def has_shrunk():
            await group.run_retention(1)
            return group.leader.log.offset_min > 50 * BODY

        await until(has_shrunk)
        assert group.lost("jobs") == [0]


@pytest.mark.parametrize("is_removed", [False, True])
async def test_a_short_follower_deletes_nothing_without_the_third_replica(running, is_removed):
    async with running(3, timing={"retention_wait_s": 1.5}) as group:
        await group.send("history", 60)
        short, away = group.followers()
        await group.brokers.pop(away).crash()
        if is_removed:  # as by a rebuild
            await group.leader.raft.changes.remove(away)
        await group.leader._retention.run_once()
        wanted = group.reserves().wanted
        group.leave_free(wanted - KIB, short)
        await until(lambda: group.leader._retention._retention._budget.measure().bytes_short())
        await group.run_retention()
        assert group.lost("history") == [0]
        group.leave_free(wanted - KIB, *group.brokers)
        await until(lambda: group.lost("history")[0])
        await group.run_retention()
        assert group.lost("history")[0] <= 30


async def test_a_slightly_smaller_disk_stops_no_sends_without_the_third_replica(running):
    store = {"retention_free_bytes": 2 * MIB}
    async with running(3, store=store, timing={"retention_wait_s": 0.1}) as group:
        await group.send("history", 200)
        await group.run_retention(1)
        smaller, away = group.followers()
        await group.brokers.pop(away).crash()
        await leave_free_and_report(group, group.reserves().wanted + SEGMENT)
        await leave_free_and_report(group, group.reserves().for_new_data - SEGMENT, smaller)
        await until(lambda: group.context.gate.is_disk_full or group.lost("history")[0])
        await group.run_retention()
        await report_space(group)
        assert await is_stored(group, "clicks")
        assert 0 < group.lost("history")[0] < 80


async def test_a_follower_at_its_connection_limit_reports_its_disk(running):
    async with (
        running(3, limits={"connections_max": 8}) as group,
        contextlib.AsyncExitStack() as stack,
    ):
        name = group.followers()[0]

        async def is_admitted():
            client = TestClient(group.brokers[name].address)
            stack.push_async_callback(client.close)
            return (await client.call(RequestCode.GET_BROKER_RUNTIME_INFO, {})).code == 0

        assert [await is_admitted() for _ in range(9)][-1] is False
        new_leader = RemotingClient()
        stack.push_async_callback(new_leader.close)
        assert await PeerStatusClient(new_leader, group.context.address_of).disk_report(name)
        assert not await is_admitted()


async def test_a_disk_quota_shows_in_the_runtime_information_until_the_log_grows(
    running, monkeypatch
):
    def refuse(*_):
        raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    async def is_reported():
        info = json.loads((await group.client.call(RequestCode.GET_BROKER_RUNTIME_INFO, {})).body)
        return json.loads(info["table"]["diskOverQuota"])

    async with running() as group:
        with monkeypatch.context() as patches:
            patches.setattr(OsFileSystem, "create", refuse)
            assert (await group.client.send("clicks", bytes(SEGMENT))).code
            assert await is_reported()
        await group.send("clicks", 10)
        assert not await is_reported()


@pytest.mark.parametrize("pressure", ["size limit", "disk"])
@pytest.mark.parametrize("newer_before", [0, 60])
async def test_a_little_pressure_deletes_a_few_of_the_oldest_messages(
    running, pressure, newer_before
):
    """The oldest messages have been moved, and lie behind `newer_before` newer ones."""
    async with running() as group:
        for _ in range(8):
            await group.send("history", 5)
            await group.send("clicks", 8)
        await group.skip(2 * DAY)
        await group.send("clicks", newer_before)
        await group.skip(2 * DAY)
        await group.send("clicks", 90 - newer_before)
        await group.run_retention()
        assert group.lost("history", "clicks") == [0, 64]
        log, sent = group.leader.log, bodies(group.leader, "history")
        limit = log.size_bytes - 20 * KIB
        if pressure == "disk":
            group.leave_free(group.reserves().wanted - 20 * KIB)
        else:
            group.limit_log(limit)
        await group.run_retention(5)
        history, clicks = group.lost("history", "clicks")
        assert 0 < history <= 18 and clicks == 64
        assert bodies(group.leader, "history") == sent[history:]
        assert log.size_bytes <= limit
        info = json.loads((await group.client.call(RequestCode.GET_BROKER_RUNTIME_INFO, {})).body)
        assert json.loads(info["table"]["deletedEarlyLastHour"]) == (pressure == "disk")


@pytest.mark.parametrize(
    ("pressure", "window", "count"),
    [("size limit", 256, 40), ("size limit", 1, 70), ("disk", 256, 40)],
)
async def test_dead_bytes_that_wait_for_a_follower_cost_no_live_message(
    running, monkeypatch, pressure, window, count
):
    monkeypatch.setattr("broker.disk.space_reclaimer.WINDOW_SEGMENTS_MAX", window)
    async with running(3, timing={"retention_wait_s": 3600}) as group:
        await group.send("history", 14)
        position = group.leader.log.segments()[-1].last_index + 1
        report_lag(group, monkeypatch, group.followers()[0], lambda: position)
        await group.send("ticks", 60)
        await group.skip(2 * HOUR)
        if pressure == "disk":
            await leave_free_and_report(
                group, group.reserves().wanted - count * BODY, *group.followers()
            )
        else:
            group.limit_log(count * BODY)
        await group.run_retention()
        assert (group.lost("ticks"), group.lost("history")) == ([60], [0])


async def test_a_few_moved_messages_do_not_shield_their_queue(running, monkeypatch):
    monkeypatch.setattr("broker.disk.space_reclaimer.WINDOW_SEGMENTS_MAX", 4)
    async with running() as group:
        await group.send("clicks", 1)
        await group.send("ticks", 12)
        for _ in range(20):
            await group.send("clicks", 9)
            await group.send("history", 1)
        await group.skip(2 * HOUR)
        group.limit_log(group.leader.log.size_bytes - BODY)
        await group.run_retention()
        assert group.leader.store.retained_offset > 0 and group.lost("clicks") == [0]
        group.limit_log(200 * BODY)
        await group.run_retention()
        history, clicks = group.lost("history", "clicks")
        assert history <= 3 and 0 < clicks <= 30


async def test_one_voter_that_forbids_early_deletion_prevents_it(running):
    async with running(3) as group:
        await group.send("history", 30)
        settings = group.brokers[group.followers()[0]]._services.context
        allowing = settings.config
        settings.config = replace(allowing, store=replace(allowing.store, retention_free_bytes=0))
        await report_space(group)
        await group.run_retention()
        await leave_free_and_report(
            group, group.reserves().wanted - 3 * SEGMENT, *group.followers()
        )
        await group.run_retention()
        assert group.lost("history") == [0]
        settings.config = allowing
        await report_space(group)
        await group.run_retention()
        assert group.lost("history") > [0]


async def test_a_connected_voter_that_has_not_reported_prevents_early_deletion(running):
    async with running(3, timing={"disk_check_s": 3600}) as group:
        await group.send("history", 30)
        budget, silent = group.leader._retention._retention._budget, group.followers()[0]
        fetch = budget._fetch_report

        async def fetch_others(name):
            return None if name == silent else await fetch(name)

        budget._fetch_report = fetch_others
        await group.run_retention()
        budget._reports.clear()  # as in a new leader
        await leave_free_and_report(group, group.reserves().wanted - 3 * SEGMENT)
        assert budget.measure().bytes_short()
        assert budget.measure().bytes_to_delete() == 0
        await group.run_retention()
        assert group.lost("history") == [0]
        budget._fetch_report = fetch
        await report_space(group)
        await group.run_retention()
        assert group.lost("history") > [0]


async def test_moves_that_wait_for_a_follower_spend_no_credit(running, monkeypatch):
    async with running(3, timing={"retention_wait_s": 3600}) as group:
        await group.send("history", 14)
        position = group.leader.log.segments()[-1].last_index + 1
        report_lag(group, monkeypatch, group.followers()[0], lambda: position)
        await group.send("clicks", 60)
        reclaimer = group.leader._retention._retention._reclaimer
        credit_bytes = reclaimer._credit_bytes
        await group.run_retention()
        await leave_free_and_report(group, group.reserves().wanted - 40 * BODY, *group.followers())
        await group.run_retention()
        assert group.leader.store.retained_offset > 0
        assert reclaimer._credit_bytes == credit_bytes


async def test_dead_bytes_go_before_live_messages(running):
    async with running() as group:
        for _ in range(20):
            await group.send("history", 4)
            await group.send("ticks", 2)
        await group.skip(2 * HOUR)
        log = group.leader.log
        assert (group.lost("ticks"), log.offset_min) == ([40], 0)
        group.limit_log(limit := log.size_bytes - 2 * SEGMENT)
        await group.run_retention()
        assert group.lost("history") == [0]
        assert log.size_bytes <= limit


async def test_a_log_that_stays_at_its_limit_is_not_rewritten_over_and_over(running):
    async with running() as group:
        group.limit_log(limit := 16 * SEGMENT)
        for _ in range(60):
            await group.send("history", 5)
            await group.send("ticks", 1)
            await group.skip(2 * HOUR)
            assert group.leader.log.size_bytes <= limit + SEGMENT
        assert group.bounds("history")[0] <= 300 - 65
        assert group.leader.log.offset_end <= 5 * 360 * BODY


@pytest.mark.parametrize("pressure", ["size limit", "disk"])
async def test_messages_that_the_guard_holds_are_not_moved_in_place_of_their_deletion(
    running, monkeypatch, pressure
):
    async with running() as group:
        await group.send("clicks", 20)
        await group.send("history", 150)
        await group.send("clicks", 20)
        retention, log = group.leader._retention._retention, group.leader.log
        held = group.leader.store.topic("history").topic_id

        async def review(minimums, _first_stored):
            return [(queue, at) for queue, at in minimums if queue[0] != held]

        monkeypatch.setattr(retention, "_review", review)
        await group.run_retention(1)
        if pressure == "disk":
            group.leave_free(group.reserves().wanted - MIB)
        else:
            group.limit_log(4 * SEGMENT)
        await group.run_retention()
        offset_end = log.offset_end
        await group.run_retention()
        assert log.offset_end - offset_end < BODY
        assert group.lost("history") == [0] and group.lost("clicks")[0] >= 13
        await group.commit("clicks", 40)


async def test_a_filling_disk_reclaims_dead_bytes_behind_full_segments_of_live_messages(running):
    store = {"segment_bytes": 2 * MIB, "disk_free_min_bytes": 256 * KIB, "retention_free_bytes": 0}
    async with running(store=store) as group:
        group.leave_free(14 * MIB)
        await group.send("history", 700)
        for _ in range(24):
            await group.send("ticks", 40)
            await group.skip(2 * HOUR)
        assert group.lost("history") == [0]


async def test_short_disks_pass_a_kept_backlog_although_their_segments_end_apart(running):
    store = {
        "segment_bytes": 2 * MIB,
        "disk_free_min_bytes": 256 * KIB,
        "retention_free_bytes": MIB,
    }
    async with running(3, store=store) as group:
        await group.commit("jobs", 0)
        await group.client.send("jobs", bytes(200_000))
        for name in group.followers():
            log = group.brokers[name].log
            await until(lambda log=log: log.offset_end > 200_000)
            log.roll()
        group.leave_free(20 * MIB)
        for _ in range(70):
            assert (await group.client.send("jobs", bytes(100_000))).code == 0
        await group.run_retention(1)

        async def send_or_make_room():
            return await is_stored(group, "clicks", 100_000) or await group.run_retention(1)

        for _ in range(150):
            await until(send_or_make_room, "a send is accepted")
        assert group.lost("jobs") == [0] and group.leader.log.offset_min > 7_000_000


async def test_the_leader_reserves_room_to_empty_the_larger_segments_of_a_follower(running):
    async with running(3, store={"segment_bytes": 2 * MIB}) as group:
        follower = group.brokers[group.followers()[0]]
        for _ in range(8):
            await group.send("jobs", 10)
            group.leader.log.roll()
        await until(lambda: follower.log.offset_end == group.leader.log.offset_end)
        await group.run_retention(1)
        before = group.reserves().move_bytes
        follower.log.roll()
        await until(lambda: group.reserves().move_bytes > before + 100 * BODY, "it has grown")


async def test_a_new_leader_has_its_reserves_before_its_first_pass(running):
    async with running(3) as group:
        await group.send("jobs", 20)
        await group.run_retention(2)
        follower = group.brokers[group.followers()[0]]
        budget = follower._retention._retention._budget
        await until(lambda: follower.store.topic("jobs") and len(follower.log.segments()) > 1)
        await follower._retention.run_once()
        assert budget.measure().reserves.move_bytes > SEGMENT


@pytest.mark.parametrize("small", ["all", "followers"])
async def test_consumers_drain_a_volume_that_delayed_jobs_have_filled(running, small):
    async with running(3, store={"segment_bytes": 512 * KIB}) as group:
        await group.commit("jobs", 0)
        group.leave_free(12 * MIB, *(group.followers() if small == "followers" else ()))
        await until(lambda: group.context.gate.limits.copies.offset < 20 * MIB)
        due_ms = group.context.clock.wall_ms() + HOUR
        count = await group.fill("jobs", 100_000, properties={"TIMER_DELIVER_MS": str(due_ms)})
        assert count > 20
        group.context.clock.wall_ms, wall_ms = (
            lambda: wall_ms() + 2 * HOUR,
            group.context.clock.wall_ms,
        )
        try:
            await until(lambda: group.bounds("jobs") == (0, count), "all are delivered")
            await group.commit("jobs", count)
            await until(lambda: is_stored(group, "jobs"), "there is space again")
        finally:
            del group.context.clock.wall_ms


async def test_a_kept_backlog_leaves_room_for_the_next_stage(running):
    async with running() as group:
        topic = TopicConfig(name="next", attributes=TOPICS["jobs"])
        await group.leader.raft.submit(encode_put_topic(topic))
        group.leave_free(WANTED + 3 * MIB)
        async with group.leader._retention._running:  # a pass would stop the sends earlier
            await group.fill("jobs", 5 * BODY)
        group.leave_free(group.reserves().wanted + 900 * KIB)
        await group.run_retention(1)
        assert group.context.gate.kept.is_full
        assert not await is_stored(group, "jobs")
        assert (await group.client.send("next", b"x", properties={"DELAY": "3"})).code == 0
        for _ in range(3):  # only the last exceeds the allowance, whenever retention measures it
            assert (await group.client.send("next", bytes(5 * BODY))).code == 0
        await group.run_retention(1)
        assert not await is_stored(group, "next")
        await group.commit("next", 3)
        await group.run_retention(1)
        assert await is_stored(group, "next")


async def test_outputs_are_accepted_for_longer_than_sends(running):
    async with running() as group:
        await group.run_retention(1)
        group.leave_free(group.reserves().for_new_data - group.leader.log.preallocated_bytes - KIB)
        group.context.gate.measure()
        assert not await is_stored(group, "clicks")
        group.context.gate.check_later_copies(BODY)
        output = Output("clicks", 0, "id", 0, 0, "", bytes(BODY))
        request = ForwardOutputs(Action.STORE, [OutputSet("g", bytes(16), 0, [output])])
        fields, body = {"brokerName": "broker-a"}, encode_body(request)
        answer = await group.client.call(RequestCode.FORWARD_OUTPUTS, fields, body=body)
        assert answer.code == 0, answer.remark
        assert decode_body(answer.body, ForwardResult).code == 0
        await until(lambda: group.bounds("clicks") == (0, 1))


async def test_an_exempt_set_does_not_exempt_the_others_of_its_check(running):
    async def check(*input_topics):
        sets = [
            OutputSet("g", bytes(16), 0, [Output("urls", 0, topic, 0, 0, "", b"x")], topic)
            for topic in input_topics
        ]
        fields, body = {"brokerName": "broker-a"}, encode_body(ForwardOutputs(Action.CHECK, sets))
        answer = await group.client.call(RequestCode.FORWARD_OUTPUTS, fields, body=body)
        return decode_body(answer.body, ForwardResult) if answer.code == 0 else answer.remark

    async with running() as group:
        topic = TopicConfig(name="urls", attributes={BACKLOG_MESSAGES_MAX: "1"})
        await group.leader.raft.submit(encode_put_topic(topic))
        await group.send("urls", 1)
        assert (await check("urls")).code == 0
        assert "BACKLOG" in str(await check("urls", "seeds"))


@pytest.mark.parametrize("limit", ["count", "share"])
async def test_an_accepted_output_passes_the_limits_on_delayed_messages(running, limit):
    async def is_taken(action):
        output = Output("clicks", 0, "id", 0, 0, "DELAY\x0118\x02", b"x")
        body = encode_body(ForwardOutputs(action, [OutputSet("g", bytes(16), 0, [output])]))
        fields = {"brokerName": "broker-a"}
        answer = await group.client.call(RequestCode.FORWARD_OUTPUTS, fields, body=body)
        return answer.code == 0 and decode_body(answer.body, ForwardResult).code == 0

    async with running() as group:
        assert (await group.client.send("clicks", b"x", properties={"DELAY": "18"})).code == 0
        if limit == "count":
            object.__setattr__(group.context.config.timers, "pending_max", 1)
        else:
            group.assume_kept(KeptShare(100 * MIB, 90 * MIB, {DELAYED: 90 * MIB}))
        assert not await is_taken(Action.CHECK)
        assert await is_taken(Action.STORE)


async def test_forwarded_outputs_leave_room_for_local_ones_and_the_oldest_copy(running):
    async with running() as group:
        await group.run_retention(1)
        reserves, gate = group.reserves(), group.context.gate
        left_bytes = reserves.for_copies + reserves.unit_bytes * 13 // 16
        group.leave_free(left_bytes - group.leader.log.preallocated_bytes)
        gate.measure()
        with pytest.raises(DiskFullError):
            gate.check_later_copies(0, is_forwarded=True)
        gate.check_later_copies(0)
        with pytest.raises(DiskFullError):
            gate.check_later_copies(reserves.unit_bytes // 16)
        gate.check_messages(reserves.unit_bytes // 3)  # more than 4 MiB with the default unit


async def test_retries_leave_room_for_the_delivery_of_delayed_messages(running):
    async with running(store={"segment_bytes": 512 * KIB}) as group:
        await group.commit("jobs", 0)
        await group.client.send("jobs", bytes(100_000))
        [failing] = messages(await group.client.pull("jobs"))
        for _ in range(10):
            delay = {"TIMER_DELAY_SEC": "3600"}
            assert (await group.client.send("history", bytes(100_000), properties=delay)).code == 0
        group.leave_free(8 * MIB)
        await group.run_retention(1)
        for _ in range(100):
            if (answer := await send_back(group.client, "g", failing, delay_ms=DAY)).code:
                break
        assert "disk" in answer.remark
        clock, wall_ms = group.context.clock, group.context.clock.wall_ms
        clock.wall_ms = lambda: wall_ms() + 2 * HOUR
        try:
            await until(lambda: group.bounds("history")[1] == 10, "all are delivered")
        finally:
            del clock.wall_ms


async def test_the_oldest_message_can_be_sent_back_when_later_ones_have_filled_the_disk(running):
    async with running() as group:
        await group.commit("jobs", 0)
        await group.send("jobs", 2)
        oldest, later = messages(await group.client.pull("jobs"))
        group.leave_free(3 * MIB)
        await group.run_retention(1)
        for _ in range(1000):
            if (answer := await send_back(group.client, "g", later, delay_ms=0)).code:
                break
        assert "disk" in answer.remark
        assert (await send_back(group.client, "g", oldest, delay_ms=0)).code == 0


async def test_dead_letters_leave_room_to_reclaim_what_running_consumers_log(running):
    store = {"disk_free_min_bytes": 128 * KIB, "retention_free_bytes": 0}
    async with running(store=store) as group:
        await group.commit("jobs", 0)
        await group.send("jobs", 2)
        later = messages(await group.client.pull("jobs"))[1]
        group.leave_free(8 * MIB)
        await group.run_retention(1)
        for number in range(1000):
            if (answer := await send_back(group.client, "g", later, delay_level=-1)).code:
                break
            if number == 200:  # a fast machine would see no pass that reserves space for moves
                await group.run_retention(1)
        assert "delete dead letters" in answer.remark
        await group.run_retention(1)
        kept = group.context.gate.kept
        assert 0.9 < kept.total_bytes / kept.usable_bytes < 0.95
        for _ in range(150):
            await group.log_leases(20_000)
        assert group.context.gate.move_room_bytes >= SEGMENT
        assert group.lost("jobs", "%DLQ%g") == [0, 0]


async def test_leases_do_not_use_up_the_room_for_moves_on_a_disk_full_of_kept_messages(running):
    store = {"disk_free_min_bytes": 128 * KIB, "retention_free_bytes": 0}
    async with running(store=store) as group:
        await group.commit("jobs", 0)
        await group.send("jobs", 500)
        await group.run_retention(1)
        group.leave_free(group.reserves().for_copies)
        await until(lambda: group.context.gate.is_disk_full, "sends are refused")
        for _ in range(30):
            await group.log_leases(10_000)
            assert group.context.gate.move_room_bytes >= SEGMENT
        assert group.lost("jobs") == [0]


@pytest.mark.parametrize("holder", [FAILED, DELAYED])
@pytest.mark.parametrize("topic", ["jobs", "clicks"])
async def test_failed_messages_that_have_filled_their_share_stop_no_progress(
    running, topic, holder
):
    async with running() as group:
        await group.commit(topic, 0)
        await group.send(topic, 2)
        oldest, later = messages(await group.client.pull(topic))
        group.assume_kept(KeptShare(100 * MIB, 95 * MIB, {holder: 95 * MIB}))
        assert "delete dead letters" in (await send_back(group.client, "g", later)).remark
        assert (await send_back(group.client, "g", oldest)).code == 0
        assert await is_stored(group, "jobs")  # as a replay, or the send of a handler


async def test_only_the_slowest_consumer_group_gets_the_last_room(running):
    async with running() as group:
        await group.commit("jobs", 0)
        await group.send("jobs", 2)
        oldest, later = messages(await group.client.pull("jobs"))
        place = {"consumerGroup": "ahead", "topic": "jobs", "queueId": 0, "commitOffset": 1}
        assert (await group.client.call(RequestCode.UPDATE_CONSUMER_OFFSET, place)).code == 0
        group.leave_free(3 * MIB)
        await group.run_retention(1)
        for _ in range(1000):
            if (answer := await send_back(group.client, "ahead", later, delay_ms=0)).code:
                break
        assert "disk" in answer.remark
        assert (await send_back(group.client, "g", oldest, delay_ms=0)).code == 0


async def test_the_oldest_popped_message_can_be_rejected_when_later_ones_have_filled_the_disk(
    running,
):
    async def reject(handle):
        place = {"consumerGroup": "g", "topic": "jobs", "queueId": 0, "offset": handle.offset}
        fields = {**place, "extraInfo": handle.encode()}
        return await group.client.call(RequestCode.BURY_POPPED, fields)

    async with running() as group:
        await group.commit("jobs", 0)
        await group.send("jobs", 250)
        popper, handles = Popper(group.client, "jobs"), []
        while len(handles) < 250:
            handles += [handle for _, handle in await popper.pop()]
        group.leave_free(3 * MIB)
        await group.run_retention(1)
        for handle in handles[1:]:
            if (answer := await reject(handle)).code:
                break
        assert "disk" in answer.remark
        assert (await reject(handles[0])).code == 0


async def dead_letter_expired_jobs(group):
    attributes = {**TOPICS["jobs"], TTL_MS: "1000", DEAD_LETTER_EXPIRED: "true"}
    topic = TopicConfig(name="jobs", attributes=attributes)
    await group.leader.raft.submit(encode_put_topic(topic))


async def test_expired_messages_are_not_dead_lettered_twice_on_a_full_disk(running):
    async with running() as group:
        await dead_letter_expired_jobs(group)
        await group.commit("jobs", 0)
        await group.send("jobs", 90)
        await group.skip(HOUR)
        group.leave_free(1 << 30)
        group.leave_free(group.reserves().for_copies + 472 * KIB)  # room for a part of one scan
        await group.run_retention(1)
        for _ in range(3):
            assert "disk" in (await group.client.pull("jobs")).remark
        assert "expired-dead-letters" in group.context.tasks.health.failing()
        group.leave_free(1 << 30)
        await group.run_retention(1)
        offset = 0
        while offset < 90:
            offset = int((await group.client.pull("jobs", offset)).ext["nextBeginOffset"])
        assert group.bounds("%DLQ%g") == (0, 90)


async def test_only_the_slowest_group_dead_letters_expired_messages_beyond_the_share(running):
    async with running() as group:
        await dead_letter_expired_jobs(group)
        await group.commit("jobs", 0)
        await group.send("jobs", 3)
        place = {"consumerGroup": "ahead", "topic": "jobs", "queueId": 0, "commitOffset": 1}
        assert (await group.client.call(RequestCode.UPDATE_CONSUMER_OFFSET, place)).code == 0
        await group.skip(HOUR)
        group.assume_kept(KeptShare(100 * MIB, 95 * MIB, {FAILED: 50 * MIB}))
        assert "delete dead letters" in (await group.client.pull("jobs", 1, group="ahead")).remark
        await group.client.pull("jobs")
        assert group.bounds("%DLQ%g") == (0, 3)


async def test_expired_messages_pass_a_small_limit_on_pending_bytes(running):
    async with running(limits={"pending_bytes_max": 2 * BODY}) as group:
        await dead_letter_expired_jobs(group)
        for _ in range(5):
            await group.send("jobs", 1)
            await group.leader.raft.apply_barrier()
        await group.skip(HOUR)
        assert (await group.client.pull("jobs")).ext.get("nextBeginOffset") == "5"
        assert group.bounds("%DLQ%g") == (0, 5)


async def is_stored(group, topic, size_bytes=BODY):
    return (await group.client.send(topic, bytes(size_bytes))).code == 0


async def test_a_disk_that_another_program_has_filled_takes_what_frees_space(running):
    async with running(store={"segment_bytes": MIB}) as group:
        await group.client.create_topic("t", queues=2)
        transaction = await half(group.client, b"x")
        await group.send("jobs", 3)
        group.leave_free(0)
        await until(lambda: group.context.gate.is_disk_full)
        assert not await is_stored(group, "clicks")
        assert len(messages(await group.client.pull("jobs", group="new"))) == 3
        await group.commit("jobs", 3)
        assert (await end(group.client, transaction, 12)).code == 0
        answer = await group.client.call(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "jobs"})
        assert answer.code == 0, answer.remark


async def test_an_open_transaction_that_cannot_be_copied_keeps_its_segment(running, monkeypatch):
    async with running(transactions={"age_max_s": 10 * DAY / 1000}) as group:
        await group.client.create_topic("t", queues=2)
        await group.send("clicks", 14)
        transaction = await half(group.client, b"pay 100")
        await group.send("clicks", 20)
        raft, submit = group.leader.raft, group.leader.raft.submit

        async def without_room(command):
            if isinstance(command, bytes) and command[0] == CommandType.PRESERVE_HALF_MESSAGES:
                raise DiskFullError("no room (test)")
            return await submit(command)

        monkeypatch.setattr(raft, "submit", without_room)
        await group.skip(4 * DAY)
        await group.run_retention()
        assert 0 < group.leader.log.offset_min <= transaction["commitLogOffset"]
        assert "until a transaction ends" in group.context.tasks.health.failing()["retention"]
        assert (await end(group.client, transaction, 8)).code == 0
        assert [each.body for each in messages(await group.client.pull("t", queue_id=1))] == [
            b"pay 100"
        ]


async def test_a_short_disk_does_not_copy_many_open_transactions_into_the_state(running):
    async with running() as group:
        await group.client.create_topic("t", queues=2)
        transactions = [await half(group.client, os.urandom(BODY)) for _ in range(60)]
        await group.send("clicks", 20)
        state_bytes = group.leader.store.snapshot_bytes()
        group.leave_free(WANTED)
        await group.run_retention()
        assert group.leader.store.snapshot_bytes() - state_bytes < 30 * BODY
        assert group.lost("clicks") == [0]
        for transaction in transactions:
            assert (await end(group.client, transaction, 8)).code == 0
        # The disk is still short, so retention may delete the oldest committed messages.
        assert group.leader.store.queue_bounds(group.leader.store.topic("t").topic_id, 1)[1] == 60


async def test_open_transactions_count_toward_the_kept_share_between_two_passes(running):
    async with running() as group:
        await group.client.create_topic("t", queues=2)
        group.assume_kept(KeptShare(usable_bytes=60 * BODY))  # 6 take 24, and leave 36
        for _ in range(20):
            assert (await end(group.client, await half(group.client, bytes(BODY)), 12)).code == 0
        properties = {"TRAN_MSG": "true", "PGROUP": "p"}
        assert await group.fill("t", BODY, properties=properties, sys_flag=4) == 6


async def test_the_size_limit_does_not_copy_many_open_transactions_into_the_state(running):
    async with running() as group:
        await group.client.create_topic("t", queues=2)
        for _ in range(60):
            await half(group.client, os.urandom(BODY))
        state_bytes = group.leader.store.snapshot_bytes()
        group.limit_log(2 * SEGMENT)
        await group.run_retention()
        assert group.leader.store.snapshot_bytes() - state_bytes < 30 * BODY


async def test_open_transactions_do_not_keep_a_much_larger_expired_log(running):
    async with running() as group:
        await group.client.create_topic("t", queues=2)
        transactions = [await half(group.client, os.urandom(BODY)) for _ in range(20)]
        await group.send("ticks", 100)
        await group.skip(2 * HOUR)
        await group.run_retention()
        assert group.leader.log.offset_min > 100 * BODY
        for transaction in transactions:
            assert (await end(group.client, transaction, 8)).code == 0
        assert group.leader.store.queue_bounds(group.leader.store.topic("t").topic_id, 1) == (0, 20)


async def test_consumed_messages_that_wait_for_another_broker_group_count_as_kept(
    running, monkeypatch
):
    async def unreachable(self, **_options):
        self.latest = Round(silent={"broker-b": "no response (test)"})
        return self.latest

    async with running() as group:
        await group.send("jobs", 100)
        await group.commit("jobs", 100)
        await group.run_retention(1)
        group.leave_free(group.reserves().wanted + 10 * BODY)
        await group.run_retention(1)
        assert not group.context.gate.kept.is_full
        monkeypatch.setattr(Rounds, "run", unreachable)
        await confirm_all(group.leader)
        await group.run_retention(1)
        refusal = await group.client.send("jobs", b"refused")
        assert "until every other broker group responds" in refusal.remark
        assert await is_stored(group, "clicks")


async def test_delayed_messages_of_an_older_release_cause_no_early_deletion(running, older_release):
    async with running(level=older_release) as group:
        store, health = group.leader.store, group.context.tasks.health
        await until(lambda: store.topic(PARKING))
        await group.send("clicks", 100)
        for _ in range(100):
            delay = {"TIMER_DELAY_SEC": "86400"}
            assert (await group.client.send("history", bytes(BODY), properties=delay)).code == 0
        group.leave_free(1 << 30)
        await group.run_retention()
        others = replace(group.reserves(), snapshot_bytes=0, owed_bytes=0).wanted
        group.leave_free(others + store.snapshot_bytes() + 30 * BODY)
        await group.run_retention()
        assert (group.lost("clicks"), store.retained_offset) == ([0], 0)
        # A snapshot in the making would count as free space, which this volume does not charge.
        async with group.leader._retention._retention._deleter._snapshotter._lock:
            await group.leader.raft.submit(encode_raise_level(NEWEST))
            await until(lambda: upkeep.MIGRATION_TASK in health.failing(), "the migration waits")
            assert "more bytes of free space" in health.failing()[upkeep.MIGRATION_TASK]
            assert store.timers.inline_count() == 100
        group.volumes.clear()
        await until(lambda: not store.timers.inline_count(), "there is room for the migration")


async def test_retention_goes_on_after_a_queue_that_it_cannot_read(running, monkeypatch):
    async with running() as group:
        await group.send("clicks", 10)
        await group.send("ticks", 30)
        bad, origin = group.leader.store.topic("clicks").topic_id, QueuePositions.origin

        def unreadable(self, queue, offset):
            if queue[0] == bad:
                raise StoreError("unreadable (test)")
            return origin(self, queue, offset)

        monkeypatch.setattr(QueuePositions, "origin", unreadable)
        group.leader._retention._retention._positions._heads.clear()
        await group.skip(4 * DAY)
        await group.run_retention()
        assert group.lost("clicks", "ticks") == [0, 30]
        assert group.leader.log.offset_min > 0 and len(bodies(group.leader, "clicks")) == 10
        info = await group.client.call(RequestCode.GET_BROKER_RUNTIME_INFO)
        table = json.loads(bytes(info.body))["table"]
        assert table["failingTasks"] == "retention"
        assert "unreadable" in table["failingTask.retention"]


async def test_a_large_state_is_copied_only_for_as_much_freed_log(running, monkeypatch, caplog):
    caplog.set_level("INFO", "broker.disk.snapshot_scheduler")
    async with running() as group:
        monkeypatch.setattr(group.leader.store, "snapshot_bytes", lambda: 2 * MIB)
        for _ in range(15):
            await group.send("ticks", 30)
            await group.skip(2 * HOUR)
            assert group.leader.log.size_bytes <= 2 * MIB + 31 * BODY + SEGMENT
        assert 1 <= caplog.text.count("snapshot taken") <= 4


@pytest.mark.parametrize(
    "kind",
    [
        {},
        {"properties": {"TIMER_DELAY_SEC": "9000"}},
        {"properties": {"TRAN_MSG": "true", "PGROUP": "p"}, "sys_flag": 4},
    ],
    ids=["backlog", "delayed", "transactions"],
)
async def test_a_burst_of_kept_data_leaves_room_for_other_topics(running, kind):
    async with running() as group:
        other = TopicConfig(name="other", attributes=TOPICS["jobs"])
        await group.leader.raft.submit(encode_put_topic(other))
        await group.send("clicks", 14)  # the reserve for moves starts with the first full segment
        group.leave_free(WANTED + 8 * MIB)
        await group.run_retention(1)
        await group.fill("jobs", 4 * BODY, **kind)
        for _ in ("before the next pass", "after it"):
            await group.context.usage.refresh()
            assert "topic jobs holds" in (await group.client.send("jobs", b"x", **kind)).remark
            answer = await group.client.send("other", bytes(BODY), **kind)
            assert answer.code == 0, answer.remark
            await group.run_retention(1)


async def test_consumed_messages_are_stored_but_not_kept(running):
    async with running() as group:
        await group.send("jobs", 4)
        await group.commit("jobs", 3)
        await group.run_retention(1)
        usage = group.context.usage
        assert usage.of(Resource.STORED_BYTES, "jobs") // BODY == 4
        assert usage.of(Resource.KEPT_BYTES, "jobs") // BODY == 1


@pytest.mark.parametrize(("kept_mib", "accepted"), [(85, [False, True]), (95, [False, False])])
async def test_the_oldest_input_gets_the_last_room_for_its_output(running, kept_mib, accepted):
    async with running() as group:
        await group.commit("jobs", 0)
        await group.send("jobs", 2)
        (_, oldest), (_, later) = await Popper(group.client, "jobs").pop()

        async def complete(handle):
            name, fields = str(handle.offset), {"consumerGroup": "g", "topic": "jobs"}
            request = AckAndSend(
                queue_id=0,
                queue_offset=handle.offset,
                input_id=name,
                outputs=[Output("jobs", 0, name, 0, 0, "", b"next")],
                receipt=handle.encode(),
            )
            body = encode_body(request)
            return not (await group.client.call(RequestCode.ACK_AND_SEND, fields, body=body)).code

        async with group.leader._retention._running:
            group.context.gate.kept = KeptShare(100 * MIB, kept_mib * MIB, {"jobs": kept_mib * MIB})
            assert [await complete(later), await complete(oldest)] == accepted
