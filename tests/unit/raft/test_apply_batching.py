"""Raft apply batching, and the leader's priority over followers on the same machine."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import msgspec
import pytest

from dledger.raft.engine import (
    APPLY_BACKLOG_HIGH,
    APPLY_BATCH_S,
    APPLY_COUNT_MIN,
    ApplyBatchSizer,
    Engine,
)
from dledger.raft.messages import decode_message, encode_message
from tests.support.one_replica import OurReplica
from tests.support.raft_group import RaftGroup
from tests.support.virtual_loop import run_virtual

ENTRY_S = 1e-5


class Slow(OurReplica):
    """Follower of "b" whose state machine takes `ENTRY_S` per entry."""

    def apply(self, entries: Sequence[Any]) -> bool:
        self.clock.advance(len(entries) * ENTRY_S)
        return super().apply(entries)

    @property
    def applied(self) -> int:
        return self.get("raftLastApplied")

    def receive_heartbeat(self, unapplied: int) -> None:
        """Receive a heartbeat that reports the leader's apply backlog."""
        last = self.memory_log.last_index
        message = {
            "type": "append_entries",
            "term": 1,
            "commit_index": last,
            "prevLogIdx": last,
            "prevLogTerm": 1,
            "session": 0,
            "round": 1,
            "payload": b"",
        }
        self.receive("b", message | ({"unapplied": unapplied} if unapplied else {}))


def follower(count: int = 5000) -> Slow:
    replica = Slow()
    entries = [(index, 1, b"\x10x") for index in range(2, count + 2)]
    replica.append("b", 1, (1, 0), entries)
    return replica


def test_apply_batch_size_adapts_to_the_time_budget() -> None:
    stride = ApplyBatchSizer(16_384)
    counts = []
    for _ in range(40):
        counts.append(stride.count)
        stride.took(stride.count, stride.count * ENTRY_S)
    assert counts[0] == APPLY_COUNT_MIN
    assert APPLY_BATCH_S / 2 <= counts[-1] * ENTRY_S <= APPLY_BATCH_S
    stride.took(stride.count, 100 * APPLY_BATCH_S)  # entries become slower to apply
    assert stride.count == APPLY_COUNT_MIN
    for _ in range(20):
        stride.took(stride.count, 0.0)
    assert stride.count == 16_384


def test_a_partial_batch_does_not_raise_the_batch_size() -> None:
    stride = ApplyBatchSizer(16_384)
    stride.took(3, 0.0)
    assert stride.count == APPLY_COUNT_MIN
    assert ApplyBatchSizer(100).count == 100


def test_a_follower_yields_to_a_leader_on_the_same_machine() -> None:
    replica = follower()
    replica.receive_heartbeat(APPLY_BACKLOG_HIGH)
    replica.tick()
    first = replica.applied
    assert 1 < first < 5000
    for _ in range(5):
        replica.tick()
    assert replica.applied == first
    replica.clock.advance(0.1)  # the follower yields only for a limited time
    replica.tick()
    second = replica.applied
    assert first < second < 5000
    replica.receive_heartbeat(0)  # the leader has cleared its backlog
    for _ in range(5):
        replica.tick()
    assert replica.applied == 5001


def test_a_follower_does_not_yield_to_a_remote_leader() -> None:
    replica = follower()
    committed = replica.membership._stored.committed
    moved = [
        msgspec.structs.replace(member, raft_address="10.0.0.9:1") if member.id == "b" else member
        for member in committed.members
    ]
    replica.membership._stored.committed = msgspec.structs.replace(committed, members=tuple(moved))
    replica.receive_heartbeat(APPLY_BACKLOG_HIGH)
    for _ in range(8):
        replica.tick()
    assert replica.applied == 5001


@pytest.mark.parametrize("given", [{}, {"unapplied": 20_000}])
def test_the_unapplied_field_is_optional_on_the_wire(given: dict[str, int]) -> None:
    message = {"type": "append_entries", "term": 1, "commit_index": 1, "prevLogIdx": 1}
    message |= {"prevLogTerm": 1, "session": 0, "round": 1, **given}
    frame = b"".join(encode_message(message))
    assert decode_message(frame[6:], b"") == message | {"payload": b""}


def test_commit_index_is_piggybacked_while_entries_follow() -> None:
    heartbeats = []

    class Counting(Engine):
        def _on_append(self, node: Any, message: dict[str, Any]) -> None:
            heartbeats.append(not message["payload"])
            super()._on_append(node, message)

    async def main() -> None:
        group = RaftGroup(3, engine_class=Counting, delay_s=0.0001)
        await group.start()
        leader = await group.serving_leader()
        heartbeats.clear()
        for _ in range(100):
            await asyncio.gather(leader.submit(b"\x10x"), asyncio.sleep(0.01))
        assert sum(heartbeats) <= 2 * (1000 // group.config.heartbeat_ms + 1)
        await group.converged(timeout_s=0.05)
        await group.stop()

    run_virtual(main())
