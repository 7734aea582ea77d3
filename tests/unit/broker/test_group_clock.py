"""Tests for the broker group's replicated clock, which drives retention and expiry."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.commands import encode_put_topic
from broker.replicated.feature_levels import Level
from broker.replicated.group_clock import (
    AGE_ERROR_PERCENT,
    GroupClock,
    TimeSeen,
    clock_ms,
    complete_since,
    first_mark,
    newest_mark,
)
from broker.replicated.state_machine import BrokerStateMachine
from dledger.model import TopicConfig
from store.state.feature_tables import GROUP_TIME
from tests.support.clocks import ManualClock
from tests.support.state_machine import LogEntry, Machine


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    made = Machine(tmp_path)
    yield made
    made.store.close()


def test_the_clock_is_monotonic_and_marks_only_new_offsets(machine: Machine) -> None:
    rows = machine.store.rows
    assert (clock_ms(rows), newest_mark(rows), first_mark(rows)) == (None, -1, (0, 0))
    machine.apply(TimeSeen(1000, 50, 0), TimeSeen(900, 50, 0), TimeSeen(950, 70, 0))
    assert clock_ms(rows) == 1000
    assert [complete_since(rows, offset) for offset in (0, 50, 51, 70, 71)] == [
        1000,
        1000,
        1000,
        1000,
        None,
    ]
    machine.apply(TimeSeen(2000, 60, 0), TimeSeen(3000, 90, 0))
    assert complete_since(rows, 71) == 3000
    assert first_mark(rows) == (50, 1000)
    _level_raised, *later = machine.effects
    assert [effects.group_ms for effects in later] == [1000, 3000]


@pytest.mark.parametrize(
    ("level", "since_ms"), [(Level.TOPIC_POLICIES, 3000), (Level.DATA_IN_LOG, 1000)]
)
def test_only_released_levels_drop_old_marks(tmp_path: Path, level: Level, since_ms: int) -> None:
    machine = Machine(tmp_path, level)
    machine.apply(TimeSeen(1000, 50, 0), TimeSeen(3000, 90, 70))
    assert complete_since(machine.store.rows, 50) == since_ms
    machine.store.close()


def test_thinned_marks_are_few_and_date_every_offset(machine: Machine) -> None:
    rows, now_ms, exact_ms = machine.store.rows, 5000, 50
    for first in range(1, now_ms, 100):  # the offset equals the time
        machine.apply(
            *(TimeSeen(at, at, max(0, at - exact_ms)) for at in range(first, first + 100))
        )
    assert len(rows.scan(GROUP_TIME, b"m")) < 500
    for offset in range(1, now_ms + 1):
        age_ms, true_ms = now_ms - complete_since(rows, offset), now_ms - offset
        assert true_ms * (1 - AGE_ERROR_PERCENT / 100) <= age_ms <= true_ms


def test_wall_clock_jumps_do_not_move_the_group_clock(machine: Machine) -> None:
    wall = ManualClock(wall_ms=5_000_000)
    clock = GroupClock(machine.store, wall)
    clock.on_serving(1)
    assert clock.now_ms() == 5_000_000
    for jump_ms in (10**9, -(10**9) - 4_000_000):
        wall._wall_ms += jump_ms
        wall.advance(1)
    assert clock.now_ms() == 5_002_000
    machine.apply(TimeSeen(clock.now_ms(), 0, 0))

    later = GroupClock(machine.store, ManualClock(wall_ms=1))
    later.on_serving(2)
    assert later.now_ms() == 5_002_000


def test_the_clock_keeps_running_through_an_election(machine: Machine) -> None:
    wall = ManualClock(wall_ms=1)
    follower = GroupClock(machine.store, wall)
    machine.apply(TimeSeen(60_000, 0, 0))
    follower.applied(60_000)
    wall.advance(30)
    follower.on_serving(2)
    assert follower.now_ms() == 90_000
    follower.applied(60_000)  # the leader applies its own entry
    wall.advance(1)
    assert follower.now_ms() == 91_000
    follower.on_stopped_serving()
    follower.applied(95_000)
    assert follower.now_ms() == 95_000
    machine.apply(TimeSeen(200_000, 0, 0))
    machine.store.rows.replaced()  # as when a snapshot is installed
    assert follower.now_ms() == 200_000


def test_entries_applied_after_a_snapshot_use_the_snapshots_clock(machine: Machine) -> None:
    seen: list[AppliedEffects] = []
    behind = BrokerStateMachine(machine.store, seen.append)
    machine.apply(TimeSeen(200_000, 0, 0))  # the snapshot's content
    machine.store.rows.replaced()
    topic = encode_put_topic(TopicConfig(name="t"))
    behind.apply([LogEntry(behind.applied_index + 1, 1, topic)])
    assert [effects.clock_ms for effects in seen] == [200_000]


@pytest.mark.parametrize("wall_ms", [1, 10**15])
def test_the_clock_starts_at_the_newest_existing_timestamp(machine: Machine, wall_ms: int) -> None:
    clock = GroupClock(machine.store, ManualClock(wall_ms=wall_ms), lambda: 5_000_000)
    clock.on_serving(1)
    assert clock.now_ms() == 5_000_000


def test_a_long_time_without_a_leader_is_capped(machine: Machine) -> None:
    wall = ManualClock(wall_ms=1)
    follower = GroupClock(machine.store, wall)
    machine.apply(TimeSeen(60_000, 0, 0))
    follower.applied(60_000)
    wall.advance(3 * 86_400)  # two of three machines are down
    follower.on_serving(2)
    assert follower.now_ms() == 180_000
