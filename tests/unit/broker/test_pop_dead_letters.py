"""Tests for dead-lettering popped messages when the append fails or times out."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from broker.pop import dead_letters
from broker.pop.dead_letters import POSTPONE_MS, PopDeadLetters
from broker.pop.pending_changes import PendingChanges
from broker.pop.selection import DeadLetterCandidate
from broker.replicated.commands import decode_entry
from broker.replicated.pop_commands import Change
from broker.replicated.pop_table import RunKey
from broker.task_health import TaskHealth
from dledger.errors import CommitTimeoutError, DiskFullError, DLedgerError, FlowControlError
from tests.support.clocks import ManualClock

PLACE = ("g", "t", 0, 7)


class ScriptedDeadLetters(PopDeadLetters):
    """`PopDeadLetters` whose appends complete on demand."""

    def __init__(self) -> None:
        self.appends: list[Callable[[DLedgerError | None], None]] = []
        self.buried: list[str] = []
        self.raft = SimpleNamespace(applied_index=10, term=1, propose=self._propose)
        self.proposed: list[Any] = []
        self.log = SimpleNamespace(last_index=10, verified_range=lambda at: (at, at))
        store = SimpleNamespace(group=lambda _name: object())
        gate = SimpleNamespace(check=lambda: None)
        context: Any = SimpleNamespace(
            raft=self.raft,
            log=self.log,
            store=store,
            gate=gate,
            clock=ManualClock(),
            tasks=SimpleNamespace(health=TaskHealth()),
            group_clock=SimpleNamespace(now_ms=lambda: 1),
        )
        creator: Any = SimpleNamespace(ensure_topic=lambda _config, made: made(object(), None))
        self.kept = PendingChanges(self.raft, self.log)
        super().__init__(
            context, creator, self.kept, store_host=b"", on_dead_lettered=self.buried.append
        )

    def _propose(self, command: bytes, callback: Callable[[object, None], None]) -> None:
        self.proposed.append(decode_entry(command))
        callback((1,), None)

    def _store(self, *arguments: Any) -> None:
        self.appends.append(arguments[-1])
        self.log.last_index += 1

    def request(self, offset: int = 7) -> int:
        """Request dead-lettering and return the number of appends started so far."""
        self.dead_letter(
            "g", "t", 0, DeadLetterCandidate(RunKey(offset, 1), offset, 100 * offset, 100, 17)
        )
        return len(self.appends)


def test_an_unknown_outcome_is_retried_only_after_it_is_resolved() -> None:
    letters = ScriptedDeadLetters()
    assert letters.request() == 1
    assert letters.request() == 1
    letters.log.last_index = 20  # other entries were appended
    letters.appends[0](CommitTimeoutError("nobody answers"))
    for applied in (10, 11, 19):  # the dead letter may be in any entry up to 20
        letters.raft.applied_index = applied
        assert letters.is_in_flight(PLACE)
        assert letters.request() == 1
    letters.raft.applied_index = 20
    assert not letters.is_in_flight(PLACE)
    # A later pop in the same term finds that the dead letter was not stored.
    assert letters.request() == 2
    assert letters.is_in_flight(PLACE)
    letters.appends[1](None)
    assert letters.buried == ["t"]
    assert not letters.is_in_flight(PLACE)


def test_large_dead_letters_are_copied_a_few_at_a_time(monkeypatch) -> None:
    monkeypatch.setattr("broker.messages.read_budget.READ_BYTES_MAX", 200)
    letters = ScriptedDeadLetters()
    assert [letters.request(offset) for offset in range(3)] == [1, 2, 2]
    letters.appends[0](CommitTimeoutError("nobody answers"))
    assert letters.buried == ["t"], "the waiting pops scan again"
    letters.appends[1](None)
    assert [letters.request(offset) for offset in range(2, 5)] == [3, 4, 4]
    dead = DeadLetterCandidate(RunKey(0, 1), 0, 0, 100, 17)
    assert [letters.dead_letter(group, "t", 0, dead) for group in "abcd"] == [True] * 3 + [False]


def test_a_failed_dead_letter_is_postponed() -> None:
    letters = ScriptedDeadLetters()
    assert letters.request() == 1
    letters.appends[0](FlowControlError("too much"))
    (put_off,) = letters.proposed
    assert put_off.changes == [Change("g", "t", 0, RunKey(7, 1), 7, POSTPONE_MS, keeps_state=True)]
    assert letters.buried == ["t"], "whoever waits looks again"
    assert letters.request() == 2


def test_a_message_with_a_pending_ack_or_renewal_is_not_dead_lettered() -> None:
    letters = ScriptedDeadLetters()
    letters.kept.begin([PLACE])
    assert letters.request() == 0
    letters.log.last_index = 11
    letters.kept.end([PLACE], CommitTimeoutError("nobody answers"))
    assert letters.request() == 0, "it may be kept still"
    letters.raft.term += 1
    assert letters.request() == 1


def test_resolved_unknown_outcomes_free_their_in_flight_slots(monkeypatch: Any) -> None:
    monkeypatch.setattr(dead_letters, "IN_FLIGHT_MAX", 3)
    letters = ScriptedDeadLetters()
    for offset in range(3):
        letters.request(offset)
    assert letters.request(9) == 3
    for settled in letters.appends[:2]:
        settled(CommitTimeoutError("nobody answers"))
    assert letters.request(9) == 3
    letters.raft.applied_index = letters.log.last_index
    assert letters.request(9) == 4
    assert letters.is_in_flight(("g", "t", 0, 2)), "no answer yet"


def test_an_immediately_rejected_dead_letter_is_postponed(monkeypatch: Any) -> None:
    def refuse(*_: Any) -> None:
        raise FlowControlError("too much")

    letters = ScriptedDeadLetters()
    monkeypatch.setattr(letters, "_store", refuse)
    assert letters.request(1) == 0
    monkeypatch.setattr(letters._creator, "ensure_topic", refuse)
    assert letters.request(2) == 0
    assert [put_off.changes[0].offset for put_off in letters.proposed] == [1, 2]
    assert not any(letters.is_in_flight(("g", "t", 0, offset)) for offset in (1, 2))


def test_no_postponement_is_proposed_while_the_disk_is_full(monkeypatch: Any) -> None:
    def full() -> None:
        raise DiskFullError("no room for writes")

    letters = ScriptedDeadLetters()
    assert letters.request() == 1
    monkeypatch.setattr(letters._context.gate, "check", full)
    letters.appends[0](FlowControlError("too much"))
    assert letters.proposed == []
    assert not letters.is_in_flight(PLACE)


def test_nothing_is_stored_if_the_dead_letter_topic_cannot_be_created(monkeypatch: Any) -> None:
    letters, refusal = ScriptedDeadLetters(), FlowControlError("too many topics")
    monkeypatch.setattr(letters._creator, "ensure_topic", lambda _, made: made(None, refusal))
    assert letters.request() == 0
    assert [put_off.changes[0].offset for put_off in letters.proposed] == [7]
