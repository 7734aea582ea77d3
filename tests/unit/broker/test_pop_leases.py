"""Tests for how the leader renews and ends pop leases from consumer liveness reports."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from broker.pop.leases import (
    GRACE_MS,
    SILENCE_MAX_MS,
    ConsumerReport,
    DisconnectedConsumer,
    LiveConsumer,
    PopLeases,
)
from broker.replicated.commands import encode_put_topic
from broker.replicated.group_clock import GroupClock
from broker.replicated.pop_commands import Part, PopMessages
from broker.replicated.pop_leases import LeasedRun, all_leases
from broker.replicated.pop_table import RunKey, runs_by_time
from broker.task_health import TaskHealth
from dledger.errors import DLedgerError
from dledger.model import TopicConfig
from tests.support.state_machine import Machine
from tests.support.virtual_loop import LoopClock, run_virtual


class Leader:
    """A leader that applies its entries immediately and has one unacked message."""

    def __init__(self, path: Path) -> None:
        self.machine = Machine(path)
        self.machine.apply(encode_put_topic(TopicConfig(name="t")))
        self.clock = LoopClock(asyncio.get_running_loop())  # type: ignore[arg-type]
        self.group_clock = GroupClock(self.machine.store, self.clock)
        part = Part("t", 0, -1, -1, 0, 1, 0, b"\1")
        pop = PopMessages("g", self.clock.wall_ms(), 60_000, "", [part])
        (popped,) = self.machine.apply(pop)
        self.run = LeasedRun("g", "t", 0, RunKey(0, popped.pop_ms))
        self.shown: list[str] = []
        self.holds = self.new_replica()

    def new_replica(self) -> PopLeases:
        context: Any = SimpleNamespace(
            store=self.machine.store,
            clock=self.clock,
            group_clock=self.group_clock,
            tasks=SimpleNamespace(health=TaskHealth()),
            gate=SimpleNamespace(check=lambda: None),
            raft=SimpleNamespace(propose=self._propose, is_serving=True),
            config=SimpleNamespace(timing=SimpleNamespace(hold_max_s=10_800)),
        )
        return PopLeases(
            context, on_visibility=self.shown.append, redirect=lambda _connection, _command: None
        )

    def _propose(self, command: bytes, callback: Callable[[object, None], None]) -> None:
        (result,) = self.machine.apply(command)
        callback(result, None)

    def take(self, **report: Any) -> None:
        told: list[DLedgerError | None] = []
        self.holds.take(ConsumerReport(**{"replica": "r1", **report}), told.append)
        assert told == [None]

    def visible_in_ms(self) -> int:
        topic = self.machine.store.topic("t")
        assert topic is not None
        rows = self.machine.store.rows
        key = b"\0\0\0\1\1g\0\0\0\0"
        ((until_ms, _),) = runs_by_time(rows, key, 9)
        return until_ms - self.clock.wall_ms()


def play(path: Path, scenario: Callable[[Leader], Coroutine[Any, Any, None]]) -> None:
    async def run() -> None:
        leader = Leader(path)
        await scenario(leader)
        leader.holds.close()
        leader.machine.store.close()

    run_virtual(run())


def test_a_silent_consumer_loses_its_leases(tmp_path: Path) -> None:
    async def scenario(leader: Leader) -> None:
        leader.take(living=[LiveConsumer("a", [leader.run])])
        assert leader.visible_in_ms() > 10_000_000
        await asyncio.sleep(30)
        leader.take(living=[LiveConsumer("a")])
        await asyncio.sleep(SILENCE_MAX_MS / 1000 - 1)
        assert leader.shown == []
        await asyncio.sleep(2)
        assert leader.shown == ["t"]
        assert leader.visible_in_ms() <= 0
        assert all_leases(leader.machine.store.rows) == []

    play(tmp_path, scenario)


def test_a_consumer_that_moves_to_another_replica_keeps_its_leases(tmp_path: Path) -> None:
    async def scenario(leader: Leader) -> None:
        leader.take(living=[LiveConsumer("a", [leader.run])])
        leader.take(replica="r2", living=[LiveConsumer("a")])
        leader.take(gone=[DisconnectedConsumer("a", is_certain=False)])
        assert leader.shown == []
        leader.take(gone=[DisconnectedConsumer("a", is_certain=True)])
        assert leader.shown == ["t"]

    play(tmp_path, scenario)


def test_a_consumer_gets_a_grace_period_after_a_leaderless_interval(tmp_path: Path) -> None:
    async def scenario(leader: Leader) -> None:
        leader.take(living=[LiveConsumer("a", [leader.run])])
        leader.holds.on_stopped_serving()
        await asyncio.sleep(600)
        for _ in range(3):  # a new leader does not restart the grace period
            leader.holds = leader.new_replica()
            leader.holds.on_serving(2)
            assert leader.shown == []
            await asyncio.sleep(GRACE_MS / 1000 / 4)
            leader.holds.on_stopped_serving()
        leader.holds = leader.new_replica()
        leader.holds.on_serving(3)
        await asyncio.sleep(GRACE_MS / 1000 / 2)
        assert leader.shown == ["t"]

    play(tmp_path, scenario)
