"""Tests for batching pops, acknowledgements and lease changes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from broker.pop.lease_batcher import PENDING_MESSAGES_MAX, LeaseBatcher
from broker.pop.pending_changes import PendingChanges
from broker.replicated.command_types import CommandType
from broker.replicated.commands import decode_entry
from broker.replicated.feature_levels import NEWEST, Level
from broker.replicated.lite_commands import LitePop, PopLite, PopLiteBatch
from broker.replicated.pop_commands import Ack, Acked, Change, Part, Pop, Popped
from broker.replicated.pop_table import SPAN_MAX, RunKey, pack_bits
from dledger.errors import DLedgerError, FlowControlError, NotLeaderError, RequestTimeoutError
from tests.support.virtual_loop import run_virtual


class Raft:
    """Fake Raft node that completes proposals on demand."""

    term = applied_index = last_index = 1

    def __init__(self) -> None:
        self.proposed: list[tuple[bytes, Callable[[Any, Any], None]]] = []

    def propose(self, command: bytes, callback: Callable[[Any, Any], None]) -> None:
        self.proposed.append((command, callback))

    async def complete_all(self) -> None:
        await asyncio.sleep(0)
        while self.proposed:
            command, callback = self.proposed.pop(0)
            assert command[0] == CommandType.ACK_MESSAGES
            callback((int(Acked.DONE),) * len(decode_entry(command).acks), None)
            await asyncio.sleep(0)


def batcher(raft: Raft, pending: PendingChanges | None = None, level: int = NEWEST) -> LeaseBatcher:
    context = SimpleNamespace(
        raft=raft,
        gate=SimpleNamespace(check=lambda: None),
        clock=SimpleNamespace(wall_ms=lambda: 5),
        group_clock=SimpleNamespace(now_ms=lambda: 7),
        store=SimpleNamespace(level=level),
        scheduler=SimpleNamespace(charge=lambda _units: None),
        jobs=SimpleNamespace(finished=lambda *_: None),
    )
    return LeaseBatcher(context, PendingChanges(raft, raft) if pending is None else pending)


def ack_of(start: int, count: int = 1) -> Ack:
    return Ack("g", "t", 0, RunKey(start, 1), pack_bits((1 << count) - 1))


def test_the_cost_per_ack_does_not_grow_with_the_number_of_acks() -> None:
    """Tens of thousands of pending acks must not block the loop and delay heartbeats."""

    async def main() -> None:
        raft = Raft()
        in_flight = PendingChanges(raft, raft)
        acks = batcher(raft, in_flight)
        done: list[Acked | None] = []
        began = time.process_time()
        for start in range(60_000):
            acks.ack(ack_of(start), lambda acked, _error: done.append(acked))
        acks.ack(ack_of(7), lambda acked, _error: done.append(acked))
        assert ("g", "t", 0, 7) in in_flight
        await raft.complete_all()
        assert done == [Acked.DONE] * 60_001
        assert ("g", "t", 0, 7) not in in_flight
        assert time.process_time() - began < 8.0

    asyncio.run(main())


def test_the_number_of_messages_with_pending_acks_is_bounded() -> None:
    async def main() -> None:
        raft = Raft()
        in_flight = PendingChanges(raft, raft)
        acks = batcher(raft, in_flight)
        done: list[Acked | None] = []
        with pytest.raises(FlowControlError):
            for number in range(PENDING_MESSAGES_MAX):
                acks.ack(ack_of(number * SPAN_MAX, SPAN_MAX), lambda acked, _e: done.append(acked))
        assert len(done) == 0
        await raft.complete_all()
        assert len(done) == PENDING_MESSAGES_MAX // SPAN_MAX
        acks.ack(ack_of(0), lambda acked, _error: done.append(acked))
        await raft.complete_all()
        assert len(done) == PENDING_MESSAGES_MAX // SPAN_MAX + 1

    asyncio.run(main())


def test_a_rejected_entry_fails_every_ack_and_leaves_none_pending() -> None:
    class RejectingRaft(Raft):
        def propose(self, command: bytes, callback: Callable[[Any, Any], None]) -> None:
            raise NotLeaderError(None, 2)

    async def main() -> None:
        raft = RejectingRaft()
        in_flight = PendingChanges(raft, raft)
        acks = batcher(raft, in_flight)
        errors: list[DLedgerError | None] = []
        for start in range(2):
            acks.ack(ack_of(start), lambda _acked, error: errors.append(error))
        await raft.complete_all()
        assert [type(error) for error in errors] == [NotLeaderError] * 2
        assert len(in_flight) == 0

    asyncio.run(main())


@pytest.mark.parametrize(
    ("level", "pop_types"),
    [(NEWEST, [CommandType.POP_BATCH]), (Level.TOPIC_POLICIES, [CommandType.POP_MESSAGES] * 3)],
)
def test_requests_that_arrive_during_a_round_share_the_next(level, pop_types) -> None:
    async def main() -> None:
        raft, results = Raft(), []
        leases = batcher(raft, level=level)

        def done(result: object, _error: object) -> None:
            results.append(result)

        leases.ack(ack_of(9), done)
        await asyncio.sleep(0)
        for start in range(3):
            part = Part("t", 0, start, 0, 0, start + 1, start, b"\1")
            leases.pop(Pop("g", 100, "", [part]), 10, done)
            leases.change(Change("g", "t", 0, RunKey(start, 1), start, 100), done)
            leases.ack(ack_of(start), done)
            await asyncio.sleep(0)
        [(_, end_round)] = raft.proposed
        end_round((0,), None)
        await asyncio.sleep(0)
        (_, changed), (_, acked), *popped = second = raft.proposed[1:]
        types = [CommandType.CHANGE_VISIBILITY, CommandType.ACK_MESSAGES, *pop_types]
        assert [command[0] for command, _ in second] == types
        acked((0, 1, 2), None)
        changed((11, 0, 13), None)
        pops = [Popped(pop_ms, (True,)) for pop_ms in range(3)]
        for (_, end), result in zip(popped, pops if popped[1:] else [tuple(pops)], strict=True):
            end(result, None)
        assert results == [0, 0, 1, 2, 11, 0, 13, *pops]

    asyncio.run(main())


@pytest.mark.parametrize("level", [NEWEST, Level.TOPIC_POLICIES])
async def test_lite_pops_share_an_entry_if_all_replicas_know_it(level) -> None:
    raft, results = Raft(), []
    leases = batcher(raft, level=level)
    pops = [LitePop(1, "g", b"client", 100, [(name, 1)], False) for name in "ab"]
    for pop in pops:
        leases.pop_lite(pop, 10, lambda result, _error: results.append(result))
    await asyncio.sleep(0)
    commands = [decode_entry(command) for command, _ in raft.proposed]
    popped = [(5, ((0, 0),)), (5, ((1, 0),))]
    if level == NEWEST:
        assert commands == [PopLiteBatch(5, pops, 7)]
        raft.proposed[0][1](tuple(popped), None)
    else:
        assert commands == [PopLite(1, "g", b"client", 5, 7, 100, pop.counts) for pop in pops]
        for (_, end), result in zip(raft.proposed, popped, strict=True):
            end(result, None)
    assert results == popped


def test_lingering_acks_are_proposed_with_the_first_urgent_ack() -> None:
    async def main() -> None:
        raft = Raft()
        acks = batcher(raft)
        done: list[Acked | None] = []

        async def add(start: int, linger_s: float) -> list[int]:
            acks.ack(ack_of(start), lambda acked, _error: done.append(acked), linger_s)
            await asyncio.sleep(0.01)
            return [len(decode_entry(command).acks) for command, _ in raft.proposed]

        assert await add(1, 60) == []
        assert await add(2, 50) == []
        assert await add(3, 0) == [3]
        assert await add(4, 60) == [3]
        await raft.complete_all()
        assert await add(5, 0.05) == []
        await asyncio.sleep(0.05)
        assert len(raft.proposed) == 1
        await raft.complete_all()
        assert len(done) == 5

    run_virtual(main())


def test_a_change_with_an_unknown_outcome_is_dropped_once_its_entry_is_applied() -> None:
    raft = Raft()
    in_flight, first, second = PendingChanges(raft, raft), ("g", "t", 0, 0), ("g", "t", 0, 1)
    raft.last_index = 2
    in_flight.begin([first])
    in_flight.end([first], RequestTimeoutError("no majority"))
    in_flight.begin([second])
    assert len(in_flight) == 2
    raft.applied_index = 2
    in_flight.begin([second])
    assert len(in_flight) == 1
