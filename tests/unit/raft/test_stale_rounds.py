"""Raft round numbers: responses from before a leader's restart confirm nothing after it."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

import pytest

from dledger.errors import DLedgerError
from dledger.raft import engine
from dledger.raft.engine import Engine
from tests.support.one_replica import OurReplica
from tests.support.raft_group import RaftGroup
from tests.support.virtual_loop import run_virtual


def late_responses(replica: OurReplica, round_: int) -> list[dict[str, Any]]:
    """Return responses in the current term to requests from an earlier term."""
    of_snapshot = {"applied_index": 9, "position": 0, "first_index": 2}
    of_append = {"next_node_idx": 1, "success": False, "reset": False, "session": 0}
    common = {"term": replica.engine.current_term, "round": round_}
    return [
        {"type": "snapshot_reply", **common, **of_snapshot},
        {"type": "next_node_idx", **common, **of_append},
    ]


@pytest.mark.parametrize("kind", [0, 1])
def test_a_response_from_before_a_restart_confirms_no_round(kind: int) -> None:
    replica = OurReplica()
    replica.lead()
    asked = replica.engine.begin_round()
    for earlier in (0, 1_000_000, asked - 1):
        replica.receive("b", late_responses(replica, earlier)[kind])
        assert not replica.engine.round_confirmed(asked)
    replica.receive("b", late_responses(replica, asked)[kind])
    assert replica.engine.round_confirmed(asked)


def test_a_follower_does_not_echo_rounds_of_an_earlier_term() -> None:
    """Protect leaders of the first releases, which count rounds from 0 after each start."""
    replica = OurReplica()
    replica.append("b", 3, (1, 0))
    piece = dict.fromkeys(("applied_index", "size", "crc", "position", "piece_crc"), 0)
    replica.sent.clear()
    replica.durable = False
    replica.append("b", 2, (1, 0))
    replica.receive("b", {"type": "snapshot_piece", "term": 2, "round": 77, **piece})
    assert [(answer["term"], answer["round"]) for _, answer in replica.sent] == [(3, 0), (3, 0)]


def test_pre_vote_rounds_differ_across_restarts() -> None:
    numbers = []
    for start in (0.0, 10.0):
        replica = OurReplica()
        replica.clock.advance(start)
        replica.engine = replica.engine.__class__(
            "a",
            replica.membership,
            replica.engine._config,
            replica.memory_log,
            replica,
            replica.clock,
            replica.engine._random,
        )
        replica.engine.peer_up("b")
        for _ in range(3):
            replica.clock.advance(2)
            replica.tick()
        numbers += [
            m["round"] for peer, m in replica.sent if "pre_vote" in m["type"] and peer == "b"
        ]
    assert len(numbers) == len(set(numbers)) == 6


@pytest.mark.parametrize("older", ["nobody", "followers", "leader"])
def test_a_late_snapshot_response_confirms_no_read(
    older: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Restart, re-elect and isolate the leader while a follower installs its snapshot.

    The read must fail even if one side runs a release without this protection.
    """
    if older == "followers":
        monkeypatch.setattr(Engine, "_echoed_round", lambda _self, message: message["round"])
    elif older == "leader":
        monkeypatch.setattr(engine, "ROUNDS_PER_TERM", 0)

    async def main() -> None:
        group = RaftGroup(3, with_snapshots=True)
        await group.start()
        leader = (await group.serving_leader()).replica_id
        slow, other = (name for name in group.ids if name != leader)
        group.network.isolate(slow)
        for number in range(50):
            await group.put(b"%d" % number)
        await asyncio.sleep(30.0)  # let the round counter grow
        for name in (leader, other):
            group.snapshots[name].take(keep=5)
        group.snapshots[slow].install_delay_s = 8.0
        group.network.heal()
        await group.wait(
            lambda: (found := group.nodes[slow]._engine._incoming) is not None and found.installing
        )
        group.crash(leader)
        await asyncio.sleep(0.05)
        await group.start([leader])
        while (now := await group.serving_leader(5)).replica_id != leader:
            with contextlib.suppress(DLedgerError):
                await now.transfer_leadership(leader, timeout_s=1.0)
            await asyncio.sleep(0.1)
        assert not group.snapshots[slow].installed
        await group.wait(lambda: group.snapshots[slow].installed, 20)
        await group.converged()

        group.network.isolate(leader)
        cut_off = group.nodes[leader]
        with pytest.raises((DLedgerError, TimeoutError)):
            async with asyncio.timeout(5.0):
                await cut_off.read_barrier()
        group.network.heal()
        await group.converged()
        await group.stop()

    run_virtual(main())
