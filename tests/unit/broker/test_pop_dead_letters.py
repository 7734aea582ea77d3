"""Tests for dead-lettering popped messages when the append fails or times out."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from broker.pop import dead_letters
from broker.pop.dead_letters import PUT_OFF_MS, PopDeadLetters
from broker.pop.pending_acks import UnderWay
from broker.pop.selection import Dead
from broker.replicated.commands import decode_entry
from broker.replicated.pop_commands import Change
from broker.replicated.pop_table import RunKey
from dledger.clock import ManualClock
from dledger.errors import CommitTimeoutError, DiskFullError, DLedgerError, FlowControlError

PLACE = ("g", "t", 0, 7)


class Letters(PopDeadLetters):
    """`PopDeadLetters` whose appends complete on demand."""

    def __init__(self) -> None:
        self.asked: list[Callable[[DLedgerError | None], None]] = []
        self.buried: list[str] = []
        self.raft = SimpleNamespace(applied_index=10, term=1, propose=self._propose)
        self.proposed: list[Any] = []
        self.log = SimpleNamespace(last_index=10)
        store = SimpleNamespace(group=lambda _name: object())
        gate = SimpleNamespace(check=lambda: None)
        context: Any = SimpleNamespace(
            raft=self.raft,
            log=self.log,
            store=store,
            gate=gate,
            clock=ManualClock(),
            group_clock=SimpleNamespace(stamp_ms=lambda: 1),
        )
        catalog: Any = SimpleNamespace(ensure_topic=lambda _config, made: made(object(), None))
        self.kept = UnderWay(self.raft, self.log)
        super().__init__(context, catalog, self.kept, store_host=b"", on_buried=self.buried.append)

    def _propose(self, command: bytes, callback: Callable[[object, None], None]) -> None:
        self.proposed.append(decode_entry(command))
        callback((1,), None)

    def _store(self, *arguments: Any) -> None:
        self.asked.append(arguments[-1])
        self.log.last_index += 1

    def ask(self, offset: int = 7) -> int:
        """Request dead-lettering and return the number of appends started so far."""
        self.bury("g", "t", 0, Dead(RunKey(offset, 1), offset, 100 * offset, 100, 17))
        return len(self.asked)


def test_an_unknown_outcome_is_retried_only_after_it_is_resolved() -> None:
    letters = Letters()
    assert letters.ask() == 1
    assert letters.ask() == 1
    letters.log.last_index = 20  # other entries were appended
    letters.asked[0](CommitTimeoutError("nobody answers"))
    for applied in (10, 11, 19):  # the dead letter may be in any entry up to 20
        letters.raft.applied_index = applied
        assert letters.is_under_way(PLACE)
        assert letters.ask() == 1
    letters.raft.applied_index = 20
    assert not letters.is_under_way(PLACE)
    # A later pop in the same term finds that the dead letter was not stored.
    assert letters.ask() == 2
    assert letters.is_under_way(PLACE)
    letters.asked[1](None)
    assert letters.buried == ["t"]
    assert not letters.is_under_way(PLACE)


def test_a_failed_dead_letter_is_postponed() -> None:
    letters = Letters()
    assert letters.ask() == 1
    letters.asked[0](FlowControlError("too much"))
    (put_off,) = letters.proposed
    assert put_off.changes == [Change("g", "t", 0, RunKey(7, 1), 7, PUT_OFF_MS)]
    assert letters.buried == ["t"], "whoever waits looks again"
    assert letters.ask() == 2


def test_a_message_with_a_pending_ack_or_renewal_is_not_dead_lettered() -> None:
    letters = Letters()
    letters.kept.begin([PLACE])
    assert letters.ask() == 0
    letters.log.last_index = 11
    letters.kept.end([PLACE], CommitTimeoutError("nobody answers"))
    assert letters.ask() == 0, "it may be kept still"
    letters.raft.term += 1
    assert letters.ask() == 1


def test_resolved_unknown_outcomes_free_their_in_flight_slots(monkeypatch: Any) -> None:
    monkeypatch.setattr(dead_letters, "UNDER_WAY_MAX", 3)
    letters = Letters()
    for offset in range(3):
        letters.ask(offset)
    assert letters.ask(9) == 3
    for settled in letters.asked[:2]:
        settled(CommitTimeoutError("nobody answers"))
    assert letters.ask(9) == 3
    letters.raft.applied_index = letters.log.last_index
    assert letters.ask(9) == 4
    assert letters.is_under_way(("g", "t", 0, 2)), "no answer yet"


def test_an_immediately_rejected_dead_letter_is_postponed(monkeypatch: Any) -> None:
    def refuse(*_: Any) -> None:
        raise FlowControlError("too much")

    letters = Letters()
    monkeypatch.setattr(letters, "_store", refuse)
    assert letters.ask(1) == 0
    monkeypatch.setattr(letters._catalog, "ensure_topic", refuse)
    assert letters.ask(2) == 0
    assert [put_off.changes[0].offset for put_off in letters.proposed] == [1, 2]
    assert not any(letters.is_under_way(("g", "t", 0, offset)) for offset in (1, 2))


def test_no_postponement_is_proposed_while_the_disk_is_full(monkeypatch: Any) -> None:
    def full() -> None:
        raise DiskFullError("no room for writes")

    letters = Letters()
    assert letters.ask() == 1
    monkeypatch.setattr(letters._context.gate, "check", full)
    letters.asked[0](FlowControlError("too much"))
    assert letters.proposed == []
    assert not letters.is_under_way(PLACE)


def test_nothing_is_stored_if_the_dead_letter_topic_cannot_be_created(monkeypatch: Any) -> None:
    letters, refusal = Letters(), FlowControlError("too many topics")
    monkeypatch.setattr(letters._catalog, "ensure_topic", lambda _, made: made(None, refusal))
    assert letters.ask() == 0
    assert [put_off.changes[0].offset for put_off in letters.proposed] == [7]
