"""Raft quorum: commit index calculation, its cost, and behaviour without a majority."""

from __future__ import annotations

import asyncio
import gc
import logging
import sys
from itertools import combinations_with_replacement

import pytest

from tests.support.one_replica import OurReplica
from tests.support.raft_group import RaftGroup
from tests.support.virtual_loop import run_virtual


def new_leader(uncommitted: int, peers: tuple[str, ...] = ("b", "c")) -> OurReplica:
    """Return a leader that knows of no commit, as after a restart of the whole group."""
    replica = OurReplica(peers)
    entries = [(index, 1, b"\x10x") for index in range(2, uncommitted + 2)]
    replica.append("b", 1, (1, 0), entries)
    replica.lead()
    return replica


def calls(work: object) -> int:
    """Count the Python and C calls that `work` makes."""
    count = 0

    def note(_frame: object, event: str, _argument: object) -> None:
        nonlocal count
        count += event in ("call", "c_call")

    gc.disable()  # do not count finalizers left by other tests
    sys.setprofile(note)
    try:
        work()  # type: ignore[operator]
    finally:
        sys.setprofile(None)
        gc.enable()
    return count


def test_tick_cost_is_independent_of_the_uncommitted_backlog() -> None:
    costs = []
    for uncommitted in (10, 2000):
        replica = new_leader(uncommitted)
        replica.reply("b", uncommitted + 2, success=True)  # all but the new term's entry
        costs.append(calls(replica.tick))
        assert replica.engine.commit_index == 1
        replica.reply("b", uncommitted + 3, success=True)
        replica.engine._host.apply = lambda _entries: False  # type: ignore[method-assign]
        costs.append(calls(replica.tick))
        assert replica.engine.commit_index == uncommitted + 2
    assert costs[:2] == costs[2:]


@pytest.mark.parametrize("size", [2, 3, 4, 5])
def test_commit_index_is_the_highest_index_on_a_majority(size: int) -> None:
    peers = ("b", "c", "d", "e")[: size - 1]
    for confirmed in combinations_with_replacement((3, 4, 5), size - 1):
        replica = new_leader(0, peers)
        for number in range(3):
            replica.propose(b"%d" % number)
        for peer, index in zip(peers, confirmed, strict=True):
            replica.reply(peer, index + 1, success=True)
        replica.tick()
        everybody = (5, *confirmed)
        agreed = [index for index in (3, 4, 5) if sum(has >= index for has in everybody) * 2 > size]
        assert replica.engine.commit_index == max(agreed)


def test_quorum_loss_logs_a_warning_and_recovery_logs_info(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        for _ in range(2):  # a leader change logs no warning
            leader = await group.serving_leader()
            await asyncio.sleep(1)
            group.crash(leader.replica_id)
            await group.put(b"x")
            await group.start([leader.replica_id])
        await asyncio.sleep(5)
        assert caplog.messages == []
        left, *others = group.ids
        for name in others:
            group.crash(name)
        await asyncio.sleep(60)
        [lost] = caplog.messages
        assert "no majority" in lost
        assert "1 of 3 voters can be reached, 2 are needed" in lost
        assert f"waits for {' or '.join(others)}" in lost
        caplog.clear()
        caplog.set_level(logging.INFO)
        await group.start(others)
        await group.put(b"y")
        await asyncio.sleep(5)
        [back] = [r for r in caplog.records if "a majority again" in r.getMessage()]
        assert back.levelno == logging.INFO
        assert group.nodes[left].leader_id is not None
        await group.stop()

    with caplog.at_level(logging.WARNING):
        run_virtual(main())


def test_a_replica_without_reachable_peers_ticks_rarely() -> None:
    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        await group.put(b"x")
        for name in ("r1", "r2"):
            group.crash(name)
        await asyncio.sleep(3)
        node, ticks = group.nodes["r0"], 0
        tick = node._tick

        def count() -> None:
            nonlocal ticks
            ticks += 1
            tick()

        node._tick = count  # type: ignore[method-assign]
        await asyncio.sleep(10)
        assert ticks <= 110  # timer checks only, no busy loop
        await group.start(["r1"])
        await group.serving_leader(1.0)
        await group.stop()

    run_virtual(main())
