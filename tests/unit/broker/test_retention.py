"""Tests for retention: choosing segments to delete and trimming the state to match."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

import pytest

from broker.activity.statistics import Counters
from broker.append.write_gate import WriteGate
from broker.capacity.usage import Usage
from broker.disk import snapshot_scheduler
from broker.disk.disk_budget import DiskBudget
from broker.disk.follower_retention import FollowerRetention
from broker.disk.retention import Retention, age_boundary
from broker.disk.segment_age import DatedSegment, before_marks
from broker.disk.snapshot_scheduler import Snapshotter
from broker.disk.stores import Stores
from broker.replicated.command_types import CommandType
from broker.replicated.commands import (
    decode_entry,
    encode_put_topic,
    encode_trim_log,
    encode_trim_queues,
)
from broker.replicated.feature_levels import NEWEST
from broker.replicated.group_clock import GroupClock, apply_time
from broker.replicated.state_machine import BrokerStateMachine
from broker.replicated.timer_commands import deliver_prefix
from broker.task_health import TaskHealth
from dledger.errors import DiskFullError, OffsetOutOfRangeError
from dledger.model import TopicConfig
from jepsen_tests.simulated_files import SimulatedFileSystem
from store.log.commit_log import CommitLog
from store.log.config import StoreConfig
from store.log.segment import SegmentRange
from store.state import keys
from store.state.snapshots import Snapshots
from store.state.state_store import StateStore
from tests.support.brokers import config_for
from tests.support.clocks import ManualClock
from tests.support.waiting import until
from tests.support.workers import InlineMaintenance, InlineSyncWorker

HOUR = 3_600_000


def segments(*newest_hours: float | None) -> list[DatedSegment]:
    """Return a 100-byte, 10-entry segment per age (of its newest message, in hours)."""
    return [
        DatedSegment(
            SegmentRange(100 * n, 100 * n + 100, 10 * n + 1, 10 * n + 10),
            None if hours is None else int((1000 - hours) * HOUR),
        )
        for n, hours in enumerate(newest_hours)
    ]


@pytest.mark.parametrize(
    ("ages", "expected"),
    [
        ([], 0),
        ([71, 50, 1], 0),
        ([100, 73, 71], 200),
        ([100, 73, 72], 200),
        ([100, 73, 72.5], 300),
        # A segment without messages is as old as the next one.
        ([None, 73, 1], 200),
        ([None, 1], 0),
        ([None, None], 0),
        # A recent segment protects later ones that a slow clock made look old.
        ([100, 1, 100], 100),
    ],
)
def test_only_the_oldest_segments_expire(ages: list[float | None], expected: int) -> None:
    assert age_boundary(segments(*ages), (1000 - 72) * HOUR) == expected


@pytest.fixture
def store(tmp_path: Path) -> Iterator[StateStore]:
    made = StateStore.open(tmp_path, map_bytes=1 << 20, boot_id=lambda: "b")
    yield made
    made.close()


class Entry:
    record = b""
    term = 1

    def __init__(self, index: int, body: bytes) -> None:
        self.index, self.body = index, body


def apply(store: StateStore, *bodies: bytes) -> list[object]:
    machine = BrokerStateMachine(store)
    return machine.apply([Entry(store.applied_index + 1 + n, b) for n, b in enumerate(bodies)])


def fill(store: StateStore, count: int) -> int:
    """Append messages of 100 bytes with one key each, at physical offsets 0, 100, ..."""
    apply(store, encode_put_topic(TopicConfig(name="t")))
    topic = store.topic("t")
    assert topic is not None
    with store.write() as batch:
        units = b"".join(keys.UNIT.pack(100 * n, 100, 0) for n in range(count))
        batch.append_units(topic.topic_id, 0, 0, units)
        for n in range(count):
            stem = keys.key_stem(topic.topic_id, b"key", unique=False)
            batch.put_keys(len(stem) + 8, stem + keys.KEY_TAIL.pack(100 * n, 5))
        batch.set_applied(store.applied_index + 1, 1)
    return topic.topic_id


def test_minimum_offsets_never_decrease(store: StateStore) -> None:
    topic_id = fill(store, 100)
    apply(store, encode_trim_queues([(topic_id, 0, 40), (99, 0, 5), (topic_id, 7, 5)]))
    assert store.queue_bounds(topic_id, 0) == (40, 100)
    assert store.queue_bounds(topic_id, 7) == (0, 0)
    with pytest.raises(OffsetOutOfRangeError):
        store.read_units(topic_id, 0, 39, 1)
    assert store.read_units(topic_id, 0, 40, 1)[0].physical_offset == 4000
    apply(store, encode_trim_queues([(topic_id, 0, 10)]))
    assert store.queue_bounds(topic_id, 0) == (40, 100)
    apply(store, encode_trim_queues([(topic_id, 0, 1000)]))
    assert store.queue_bounds(topic_id, 0) == (100, 100)


def test_an_emptied_queue_continues_at_its_maximum_offset(store: StateStore) -> None:
    topic_id = fill(store, 70)
    apply(store, encode_trim_queues([(topic_id, 0, 70)]))
    with store.write() as batch:
        assert batch.append_units(topic_id, 0, 70, keys.UNIT.pack(7000, 100, 0)) == 71
        batch.set_applied(store.applied_index + 1, 1)
    assert store.queue_bounds(topic_id, 0) == (70, 71)
    assert store.read_units(topic_id, 0, 70, 5)[0].physical_offset == 7000


def follower(
    match_index: int, *, connected: int = 1, snapshot_index: int = 0, snapshot_bytes: int = 0
) -> dict[str, int]:
    return {
        "match_index": match_index,
        "connected": connected,
        "snapshot_index": snapshot_index,
        "snapshot_bytes": snapshot_bytes,
    }


def test_the_log_is_kept_for_connected_followers_only() -> None:
    patience = FollowerRetention(60)
    assert patience.needed_index(0, None, {}) is None
    progress = {"b": follower(7), "c": follower(3, connected=0)}
    assert patience.needed_index(0, 5, progress) == 7
    assert patience.needed_index(1000, 5, progress) == 7


def test_a_stalled_follower_blocks_retention_only_until_the_timeout() -> None:
    patience = FollowerRetention(60)
    progress = {"b": follower(7), "c": follower(90)}
    assert patience.needed_index(0, None, progress) == 7
    assert patience.needed_index(100, 10, progress) == 7
    assert patience.needed_index(159, 10, progress) == 7
    assert patience.needed_index(160, 10, progress) == 90
    # The timeout does not restart for later segments while the follower is stalled.
    assert patience.needed_index(161, 20, progress) == 90
    # The follower installed a snapshot, so the log is kept for it again.
    progress["b"] = follower(40)
    assert patience.needed_index(162, 20, progress) == 40


def test_a_slow_follower_gets_a_new_timeout_for_each_segment() -> None:
    patience = FollowerRetention(60)
    for turn in range(20):
        progress = {"b": follower(10 * turn + 1)}
        assert patience.needed_index(50 * turn, 10 * turn + 10, progress) == 10 * turn + 1


def test_receiving_a_snapshot_counts_as_progress() -> None:
    patience = FollowerRetention(60)
    for turn in range(10):
        progress = {"b": follower(0, snapshot_bytes=turn)}
        assert patience.needed_index(50 * turn, 10, progress) == 0
    assert patience.needed_index(50 * 9 + 60, 10, progress) is None


def test_the_log_is_kept_for_a_follower_that_makes_any_progress() -> None:
    """With a fixed time per segment, a slow follower would need snapshots forever."""
    patience = FollowerRetention(60)
    for turn in range(100):
        progress = {"b": follower(1 + turn)}
        assert patience.needed_index(50 * turn, 1000, progress) == 1 + turn
    assert patience.needed_index(50 * 99 + 60, 1000, progress) is None
    # The follower resumes with a snapshot. Retention must keep the entries after it.
    progress = {"b": follower(100, snapshot_index=5000, snapshot_bytes=1)}
    assert patience.needed_index(6000, 1000, progress) == 100


def test_the_progress_of_a_newer_snapshot_is_counted_from_zero() -> None:
    patience = FollowerRetention(60)
    for turn in range(20):
        progress = {"b": follower(0, snapshot_index=10, snapshot_bytes=1000 * turn)}
        assert patience.needed_index(50 * turn, 10, progress) == 0
    for turn in range(20, 40):  # fewer bytes than of the older snapshot
        progress = {"b": follower(0, snapshot_index=20, snapshot_bytes=turn)}
        assert patience.needed_index(50 * turn, 10, progress) == 0


def test_resending_the_same_snapshot_chunks_is_not_progress() -> None:
    patience = FollowerRetention(60)
    for turn in range(10):  # the follower's disk is full
        progress = {"b": follower(0, snapshot_index=10, snapshot_bytes=turn % 2)}
        patience.needed_index(10 * turn, 10, progress)
    assert patience.needed_index(10 + 60, 10, progress) is None


def test_a_brief_disconnect_does_not_invalidate_a_snapshot_transfer() -> None:
    patience = FollowerRetention(60)
    progress = {"b": follower(3, connected=0)}
    assert patience.needed_index(0, 10, progress) is None, "it was away before"
    progress = {"b": follower(3, snapshot_index=20, snapshot_bytes=7)}
    assert patience.needed_index(1, 10, progress) == 3
    progress = {"b": follower(3, connected=0)}
    assert patience.needed_index(60, 10, progress) == 3
    assert patience.needed_index(61, 10, progress) is None


def test_a_lack_of_space_ends_the_wait_for_a_progressing_follower() -> None:
    patience = FollowerRetention(60)
    for turn in range(10):
        progress = {"b": follower(1, snapshot_index=20, snapshot_bytes=turn)}
        assert patience.needed_index(10 * turn, 10, progress) == 1
    assert patience.needed_index(91, 10, progress, unaffordable={"b"}) is None
    assert patience.needed_index(92, 10, progress) is None, "it has made no progress since"
    progress = {"b": follower(1, snapshot_index=30, snapshot_bytes=1)}
    assert patience.needed_index(93, 10, progress) == 1, "there is space again"


def test_a_lack_of_space_leaves_no_wait_for_a_follower_that_is_new_to_the_leader() -> None:
    patience = FollowerRetention(60)
    progress = {"full": follower(0), "slow": follower(7)}
    assert patience.needed_index(0, 10, progress, unaffordable={"full"}) == 7


class Leader:
    """A leader with small log segments that records trim commands instead of applying."""

    def __init__(self, directory: Path) -> None:
        self.log = CommitLog.open(
            Path("/log"),
            StoreConfig(segment_bytes=64 * 1024, disk_free_bytes_min=0),
            SimulatedFileSystem(),
            sync_worker=InlineSyncWorker(),
        )
        self.store = StateStore.open(directory, map_bytes=1 << 20, boot_id=lambda: "b")
        self.clock = ManualClock()
        self.group_clock = GroupClock(self.store, self.clock)
        self.submitted: list[Any] = []
        self.is_serving = True
        self.full_replicas: list[str] = []
        self.is_log_full = False
        self.configuration = SimpleNamespace(standbys=(), voters=("a", "b"), majority=2)
        self.health = TaskHealth()
        self.term = 1
        config = config_for(directory, "a", [{"id": "a", "address": "x:1", "raft_address": "x:2"}])
        context: Any = SimpleNamespace(
            config=config,
            appender=SimpleNamespace(store_timestamp_ms=0),
            clock=self.clock,
            group_clock=self.group_clock,
            raft=self,
            store=self.store,
            log=self.log,
            clients=SimpleNamespace(has_left=lambda _group, _topic: False),
            counters=Counters(),
            usage=Usage(self.store, self.log, lambda _resource: None),
            tasks=SimpleNamespace(health=self.health),
            gate=WriteGate(self, disk_free_min_bytes=0, pending_bytes_max=1),
        )
        stores = Stores(self.log, self.store, Snapshots(directory / "snapshots"))
        maintenance = InlineMaintenance()
        self.snapshotter = Snapshotter(stores, maintenance)
        self.retention = Retention(
            context,
            stores,
            self.snapshotter,
            maintenance,
            DiskBudget(context, stores, SimulatedFileSystem(), self.disk_report),
        )

    async def disk_report(self, _peer: str) -> None:
        return None

    def peer_progress(self) -> dict[str, dict[str, int]]:
        return {"b": follower(self.log.last_index)}

    async def submit(self, command: Any) -> None:
        if command[0] == CommandType.TIME_SEEN:
            with self.store.write() as batch:
                apply_time(batch, decode_entry(command))
        else:
            self.submitted.append(command)

    def raise_level(self) -> None:
        """Raise the feature level, which enables the group clock."""
        with self.store.write() as batch:
            batch.raise_level(NEWEST)

    def append(self, body: bytes) -> None:
        """Append `body` padded by 20 KB, so that two records fill a segment."""
        self.log.append(self.log.last_index + 1, self.term, body + bytes(20_000))
        self.log.sync()
        with self.store.write() as batch:
            batch.set_applied(self.log.last_index, self.term)

    def run_once(self) -> bool:
        """Run one retention check and return whether it proposed a trim."""
        self.submitted.clear()
        asyncio.run(self.retention.run_once())
        return bool(self.submitted)


def messages(stored_ms: int) -> bytes:
    return bytes([CommandType.MESSAGES]).ljust(16, b"\0") + stored_ms.to_bytes(8, "big")


@pytest.fixture
def leader(tmp_path: Path) -> Iterator[Leader]:
    made = Leader(tmp_path)
    yield made
    made.log.close()
    made.store.close()


def test_delayed_messages_age_from_their_delivery(leader: Leader) -> None:
    now = leader.clock.wall_ms()
    leader.append(messages(now - 80 * HOUR))
    leader.append(deliver_prefix([bytes(16)]) + messages(now - HOUR))
    for _ in range(3):
        leader.append(messages(now))
    leader.raise_level()
    assert not leader.run_once()
    leader.clock.advance(71.5 * HOUR / 1000)
    assert leader.run_once()


def test_a_segment_rewritten_by_another_leader_gets_a_new_age(leader: Leader) -> None:
    now = leader.clock.wall_ms()
    for _ in range(3):
        leader.append(messages(now - 70 * HOUR))
    assert not leader.run_once()
    leader.log.truncate_from(2)
    leader.term = 3
    for _ in range(2):
        leader.append(messages(now))
    leader.clock.advance(3 * HOUR / 1000)
    assert [facts.last_index for facts in leader.log.segments()] == [2]
    assert not leader.run_once()


def test_messages_age_by_the_group_clock(leader: Leader) -> None:
    """Neither the stored timestamps nor the current wall clock affect the age."""
    leader.raise_level()
    leader.clock._wall_ms -= 80 * HOUR  # booted before the clock was set
    for _ in range(3):
        leader.append(messages(leader.clock.wall_ms()))
    assert not leader.run_once()
    for jump_hours in (80, 1000, -2000):
        leader.clock._wall_ms += jump_hours * HOUR
        assert not leader.run_once()
    for _ in range(71):
        leader.clock.advance(HOUR / 1000)
        assert not leader.run_once()
    leader.clock.advance(1.1 * HOUR / 1000)
    assert leader.run_once()


def test_messages_stored_later_expire_later(leader: Leader) -> None:
    leader.raise_level()
    for _ in range(3):
        leader.append(messages(0))
    assert not leader.run_once()
    leader.clock.advance(71 * HOUR / 1000)
    for _ in range(4):
        leader.append(messages(0))
    assert not leader.run_once()
    leader.clock.advance(2 * HOUR / 1000)
    assert leader.run_once()
    assert leader.submitted == [encode_trim_log(leader.log.segments()[0].end)]


def test_segments_from_before_the_group_clock_keep_their_relative_age(
    leader: Leader,
) -> None:
    now = leader.clock.wall_ms()
    for age_hours in (60, 60, 30, 30, 0, 0, 0):
        leader.append(messages(now - age_hours * HOUR))
    leader.raise_level()
    leader.clock._wall_ms += 500 * HOUR
    assert not leader.run_once()
    ends = [facts.end for facts in leader.log.segments()]
    for _ in range(13):
        leader.clock.advance(HOUR / 1000)
        gone = leader.run_once()
    assert gone
    assert leader.submitted == [encode_trim_log(ends[0])]
    leader.clock.advance(30 * HOUR / 1000)
    assert leader.run_once()
    assert leader.submitted == [encode_trim_log(ends[1])]


def test_a_timestamp_from_a_slow_clock_does_not_age_a_segment() -> None:
    found = before_marks(segments(None, 70, 150, 10), 5000 * HOUR)
    assert [each.newest_ms for each in found] == [
        None,
        4940 * HOUR,
        4940 * HOUR,
        5000 * HOUR,
    ]


def test_a_segment_that_a_follower_needs_is_not_released(leader: Leader) -> None:
    for _ in range(3):
        leader.append(messages(leader.clock.wall_ms()))
    leader.raise_level()
    assert not leader.run_once()
    leader.clock.advance(80 * HOUR / 1000)
    leader.peer_progress = lambda: {"b": follower(2)}
    assert not leader.run_once()
    leader.peer_progress = lambda: {"b": follower(3)}
    assert leader.run_once()


def test_full_follower_disks_trigger_deletion_of_the_oldest_segment(leader: Leader) -> None:
    for _ in range(3):
        leader.append(messages(leader.clock.wall_ms()))
    assert not leader.run_once()
    leader.full_replicas = ["b", "c"]
    assert leader.run_once()


def test_the_first_snapshot_is_taken_when_the_first_segment_is_full(
    leader: Leader, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the disk fills up within minutes, there is no space for a snapshot later."""

    async def run() -> None:
        snapshotter = leader.snapshotter
        snapshots = snapshotter._stores.snapshots
        leader.raise_level()
        taking = asyncio.create_task(snapshotter.run(3600, leader.health))
        leader.append(messages(0))
        await asyncio.sleep(0.05)
        assert snapshots.newest is None
        for _ in range(2):
            leader.append(messages(0))
        newest = await until(lambda: snapshots.newest)
        assert newest.applied_index == 3
        taking.cancel()

    monkeypatch.setattr(snapshot_scheduler, "POLL_S", 0.001)
    asyncio.run(run())


def test_without_space_for_a_snapshot_the_log_is_trimmed_to_the_last_one(
    leader: Leader, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> NoReturn:
        raise DiskFullError("no space (test)")

    leader.raise_level()
    for _ in range(3):
        leader.append(messages(0))
    asyncio.run(leader.snapshotter.take())
    for _ in range(4):
        leader.append(messages(0))
    with leader.store.write() as batch:
        batch.set_retained(leader.log.offset_end)
    monkeypatch.setattr(Snapshots, "prepare", refuse)
    asyncio.run(leader.retention.run_once())
    assert leader.log.first_index == 3  # the snapshot covers the entries up to 3
    monkeypatch.undo()
    asyncio.run(leader.retention.run_once())
    assert leader.log.first_index == 7
