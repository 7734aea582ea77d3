"""Tests for the simulation oracle's checks of quorums, message storms, votes and terms."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

from dledger.raft.member_configuration import Configuration, Member, encode_entry
from jepsen_tests.sim.loop import VirtualLoop
from jepsen_tests.sim.oracle import MESSAGES_MAX, Oracle

NAMES = ("r0", "r1", "r2", "r3", "r4")
MESSAGE = b"\x40"


class Log:
    """Minimal log for the oracle. Appended entries are durable immediately."""

    first_index = 1
    term = 0
    voted_for: str | None = None

    def __init__(self) -> None:
        self.last_index = self.durable_index = 0
        self.terms: dict[int, int] = {}

    def append(self, index: int, term: int, body: bytes) -> None:
        self.last_index = self.durable_index = index
        self.terms[index] = term

    def append_records(self, entries: Any) -> None:
        for entry in entries:
            self.append(entry.index, entry.term, entry.body)

    def term_at(self, index: int) -> int | None:
        return self.terms.get(index)

    def truncate_from(self, index: int) -> None:
        self.last_index = self.durable_index = index - 1

    def reset_to(self, record: bytes) -> None: ...


class Five(NamedTuple):
    oracle: Oracle
    logs: dict[str, Log]


class Entry(NamedTuple):
    index: int
    term: int
    body: bytes


@pytest.fixture
def five() -> Iterator[Five]:
    loop = VirtualLoop()
    oracle = Oracle(loop, 0.0, NAMES)
    logs = {name: Log() for name in NAMES}
    for name, log in logs.items():
        oracle.opened(name, name, log, is_damaged=False)
    yield Five(oracle, logs)
    loop.close()


def configuration(voters: tuple[str, ...], learners: tuple[str, ...] = ()) -> bytes:
    members = [
        Member(id=name, number=number, is_voter=name in voters)
        for number, name in enumerate((*voters, *learners))
    ]
    return encode_entry(Configuration(members=tuple(members)))


def write(logs: dict[str, Log], names: tuple[str, ...], index: int, term: int, body: bytes) -> None:
    for name in names:
        logs[name].append(index, term, body)


def test_two_of_five_initial_voters_are_not_a_majority(five: Five) -> None:
    oracle, logs = five
    write(logs, ("r1", "r3"), 1, 1, MESSAGE)
    oracle.acknowledged(1, logs["r1"])
    assert [found.rule for found in oracle.violations] == ["majority-durable"]


def test_two_of_three_voters_suffice_once_the_leader_logs_the_change(five: Five) -> None:
    oracle, logs = five
    write(logs, ("r1", "r3"), 1, 1, MESSAGE)
    write(logs, ("r3",), 2, 1, configuration(("r0", "r1", "r3"), ("r2", "r4")))
    oracle.acknowledged(1, logs["r3"])
    assert not oracle.violations


def test_a_configuration_only_in_another_log_is_ignored(five: Five) -> None:
    oracle, logs = five
    write(logs, ("r1", "r3"), 1, 2, MESSAGE)
    write(logs, ("r0",), 1, 1, MESSAGE)  # written by a deposed leader
    write(logs, ("r0",), 2, 1, configuration(("r0", "r1", "r3"), ("r2", "r4")))
    oracle.acknowledged(1, logs["r1"])
    assert [found.rule for found in oracle.violations] == ["majority-durable"]


def test_learners_do_not_count(five: Five) -> None:
    oracle, logs = five
    three = configuration(("r0", "r1", "r3"), ("r2", "r4"))
    write(logs, NAMES, 2, 1, three)
    oracle.applied("r0", 0, [Entry(2, 1, three)])
    assert not oracle.violations
    write(logs, ("r0", "r2", "r4"), 3, 1, MESSAGE)
    oracle.acknowledged(3, logs["r0"])
    assert [found.rule for found in oracle.violations] == ["majority-durable"]


def test_a_leader_needs_only_entries_committed_before_its_term(five: Five) -> None:
    oracle, logs = five
    write(logs, ("r0", "r1", "r4"), 1, 1, MESSAGE)
    oracle.acknowledged(1, logs["r0"])
    write(logs, ("r2", "r3", "r4"), 2, 3, MESSAGE)
    oracle.acknowledged(2, logs["r4"])
    oracle.serving("r1#1", "r1", 2, None, logs["r1"])  # r1 was paused while r4 was elected
    assert not oracle.violations
    oracle.serving("r1#1", "r1", 4, None, logs["r1"])
    assert [found.rule for found in oracle.violations] == ["leader-complete"]


def test_only_replicas_that_may_have_acked_an_entry_must_keep_it(five: Five) -> None:
    oracle, logs = five
    write(logs, NAMES, 2, 1, MESSAGE)
    for name in ("r0", "r1", "r2"):
        logs[name].term = 3
    oracle.applied("r0#1", 0, [Entry(2, 1, MESSAGE)])
    logs["r4"].term = 2  # still follows the previous leader, which lacks the entry
    logs["r4"].truncate_from(2)
    assert not oracle.violations
    logs["r1"].truncate_from(2)
    assert [found.rule for found in oracle.violations] == ["committed-dropped"]


def test_too_many_messages_to_one_peer_are_a_storm(five: Five) -> None:
    oracle, _ = five
    for _ in range(MESSAGES_MAX - 1):
        oracle.sent("r0", "r1")
        oracle.sent("r0", "r2")
    assert not oracle.violations
    oracle.sent("r0", "r1")
    assert [found.rule for found in oracle.violations] == ["storm"]


def test_only_resent_entries_count_towards_a_storm(five: Five) -> None:
    oracle, _ = five
    oracle.sent("r0", "r1", 2 * MESSAGES_MAX)  # a probe, before the peer's position is known
    for violations in ([], ["storm"]):
        for previous in range(1, MESSAGES_MAX + 1):
            oracle.sent("r0", "r1", previous)
        assert [found.rule for found in oracle.violations] == violations


def test_a_replica_votes_once_in_a_term(five: Five) -> None:
    oracle, _ = five
    for term, candidate in ((2, "r1"), (2, "r1"), (3, "r0"), (4, "r2")):
        oracle.voted("r0", term, candidate)
    assert not oracle.violations
    oracle.voted("r0", 4, "r1")
    oracle.voted("r0", 3, "r1")
    assert [found.rule for found in oracle.violations] == ["voted-twice"] * 2


@pytest.mark.parametrize(
    ("term", "voted_for", "is_kept"),
    [(2, "r1", True), (3, None, True), (2, None, False), (2, "r2", False), (1, "r1", False)],
)
def test_a_vote_must_survive_a_restart(
    five: Five, term: int, voted_for: str | None, *, is_kept: bool
) -> None:
    oracle, logs = five
    oracle.voted("r0", 2, "r1")
    log = logs["r0"]
    log.term, log.voted_for = term, voted_for
    oracle.opened("r0#2", "r0", log, is_damaged=False)
    assert [found.rule for found in oracle.violations] == ([] if is_kept else ["vote-lost"])
    oracle.forget("r0")  # r0 has a new identity from here on
    oracle.voted("r0", 2, "r2")
    assert len(oracle.violations) == (not is_kept)


@pytest.mark.parametrize(("has_halted", "rules"), [(False, ["term-falls"]), (True, [])])
def test_a_term_may_fall_on_restart_only_if_the_replica_halted(has_halted, rules) -> None:
    oracle = Oracle(SimpleNamespace(time=lambda: 0.0), 0.0, NAMES)
    for process, term, stopped in (("r0#1", 3, False), ("r0#1", 5, has_halted), ("r0#2", 3, False)):
        node = SimpleNamespace(term=term, commit_index=0, applied_index=0, _stopped=stopped)
        oracle.observe(process, "r0", node, Log())
    assert [violation.rule for violation in oracle.violations] == rules
