"""Tests for batching pop acknowledgements while earlier entries are in flight."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any

import pytest

from broker.pop.ack_batcher import IN_FLIGHT_MAX, PENDING_MESSAGES_MAX, PendingChanges, PopAcks
from broker.replicated.command_types import CommandType
from broker.replicated.commands import decode_entry
from broker.replicated.pop_commands import Ack, Acked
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


class Gate:
    def check(self) -> None:
        pass


def ack_of(start: int, count: int = 1) -> Ack:
    return Ack("g", "t", 0, RunKey(start, 1), pack_bits((1 << count) - 1))


def test_the_cost_per_ack_does_not_grow_with_the_number_of_acks() -> None:
    """Tens of thousands of pending acks must not block the loop and delay heartbeats."""

    async def main() -> None:
        raft = Raft()
        in_flight = PendingChanges(raft, raft)
        acks = PopAcks(raft, Gate(), in_flight)  # type: ignore[arg-type]
        done: list[Acked | None] = []
        began = time.process_time()
        for start in range(60_000):
            acks.add(ack_of(start), lambda acked, _error: done.append(acked))
        acks.add(ack_of(7), lambda acked, _error: done.append(acked))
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
        acks = PopAcks(raft, Gate(), in_flight)  # type: ignore[arg-type]
        done: list[Acked | None] = []
        with pytest.raises(FlowControlError):
            for number in range(PENDING_MESSAGES_MAX):
                acks.add(ack_of(number * SPAN_MAX, SPAN_MAX), lambda acked, _e: done.append(acked))
        assert len(done) == 0
        await raft.complete_all()
        assert len(done) == PENDING_MESSAGES_MAX // SPAN_MAX
        acks.add(ack_of(0), lambda acked, _error: done.append(acked))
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
        acks = PopAcks(raft, Gate(), in_flight)  # type: ignore[arg-type]
        errors: list[DLedgerError | None] = []
        for start in range(2):
            acks.add(ack_of(start), lambda _acked, error: errors.append(error))
        await raft.complete_all()
        assert [type(error) for error in errors] == [NotLeaderError] * 2
        assert len(in_flight) == 0

    asyncio.run(main())


def test_acks_wait_while_the_in_flight_window_is_full() -> None:
    async def main() -> None:
        raft = Raft()
        acks = PopAcks(raft, Gate(), PendingChanges(raft, raft))  # type: ignore[arg-type]
        done: list[Acked | None] = []
        for start in range(IN_FLIGHT_MAX + 3):
            acks.add(ack_of(start), lambda acked, _error: done.append(acked))
            await asyncio.sleep(0)
        assert len(raft.proposed) == IN_FLIGHT_MAX
        await raft.complete_all()
        assert len(done) == IN_FLIGHT_MAX + 3

    asyncio.run(main())


def test_lingering_acks_are_proposed_with_the_first_urgent_ack() -> None:
    async def main() -> None:
        raft = Raft()
        acks = PopAcks(raft, Gate(), PendingChanges(raft, raft))  # type: ignore[arg-type]
        done: list[Acked | None] = []

        async def add(start: int, linger_s: float) -> list[int]:
            acks.add(ack_of(start), lambda acked, _error: done.append(acked), linger_s)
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
