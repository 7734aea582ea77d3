"""Tests that the CLI reports a membership change only after it is committed."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from broker.cluster.raft_setup import describe
from broker.disk.join_marker import read_joining
from cli.cluster import membership as module
from cli.cluster.membership import GroupMembers
from cli.errors import CommandError, ExitCode
from dledger.errors import BrokerResponseError
from dledger.raft.member_configuration import Configuration
from dledger.remoting.bodies.membership import GroupConfiguration
from tests.support.clocks import ManualClock
from tests.support.one_replica import group_of

THREE = group_of("a", "b", "c")


class Group:
    """A fake broker group whose membership changes stay pending for several polls."""

    def __init__(self, outcome: Callable[[Configuration], Configuration], questions: float) -> None:
        self.known = THREE
        self._outcome = outcome  # maps the pending change to the final configuration
        self._questions = questions
        self._pending: Configuration | None = None

    def replicas(self, _group: str) -> GroupConfiguration:
        if self._pending is not None:
            self._questions -= 1
            if self._questions <= 0:
                self.known, self._pending = self._outcome(self._pending), None
        return describe(self.known, is_settled=self._pending is None)

    def remove_replica(self, _group: str, name: str) -> GroupConfiguration:
        self._pending = self.known.without(name)
        raise BrokerResponseError(1, "no majority; the outcome is unknown", definite=False)

    def add_replica(
        self, _group: str, name: str, *addresses: str, standby: bool
    ) -> GroupConfiguration:
        self._pending = self.known.with_learner(name, *addresses, is_standby=standby)
        raise BrokerResponseError(1, "no majority; the outcome is unknown", definite=False)


def committed(change: Configuration) -> Configuration:
    return change.with_index(9, 1)


def lost(_change: Configuration) -> Configuration:
    return THREE


@pytest.fixture(autouse=True)
def virtual_sleep(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the module's time pass only while it sleeps."""
    clock = ManualClock()
    fake = mock.Mock(wraps=time, sleep=clock.advance, monotonic=clock.monotonic)
    monkeypatch.setattr(module, "time", fake)


def members(outcome: Any, questions: float = 3) -> GroupMembers:
    return GroupMembers(Group(outcome, questions), "g")  # type: ignore[arg-type]


def test_a_change_that_commits_late_succeeds(tmp_path: Path) -> None:
    assert members(committed).remove("b").member("b") is None
    joined = members(committed).join("d", "h:1", "h:2", tmp_path)
    assert joined.incarnation == 1
    prepared = read_joining(tmp_path)
    assert prepared is not None
    assert prepared.configuration.member("d") == joined


def test_a_lost_change_fails(tmp_path: Path) -> None:
    with pytest.raises(BrokerResponseError):
        members(lost).remove("b")
    with pytest.raises(BrokerResponseError):
        members(lost).join("d", "h:1", "h:2", tmp_path)
    assert read_joining(tmp_path) is None


def test_a_change_that_stays_pending_has_an_unknown_outcome(tmp_path: Path) -> None:
    for again in (False, True):
        group = members(committed, float("inf"))
        with pytest.raises(CommandError, match="run the command again") as caught:
            group.remove("b")
        assert caught.value.exit_code == ExitCode.UNKNOWN
        if again:
            with pytest.raises(CommandError):
                group.join("b", "h:1", "h:2", tmp_path)
    assert read_joining(tmp_path) is None


def test_a_rebuild_does_not_rely_on_a_voter_that_stores_nothing() -> None:
    three = group_of("a", "c").with_learner("b", "b:1", "b:2").with_promoted("b")
    known, admin = describe(three), mock.Mock()
    admin.replicas.return_value = known
    admin.broker_runtime_info = {
        each.address: dict.fromkeys(("commitIndex", "durableIndex"), "5" if each.id == "b" else "9")
        for each in known.members
    }.get
    with pytest.raises(CommandError, match="b must catch up"):
        GroupMembers(admin, "g").check_majority_without("c")
    GroupMembers(admin, "g").check_majority_without("b")


def test_a_rebuild_does_not_rely_on_a_full_voter_that_has_caught_up() -> None:
    three = group_of("a")
    for name in "bc":
        three = three.with_learner(name, f"{name}:1", f"{name}:2").with_promoted(name)
    known, admin = describe(three), mock.Mock()
    admin.replicas.return_value = known
    tables = {"a": {"diskFull": "false"}, "b": {"diskFull": "true"}, "c": {"diskFull": "false"}}
    admin.broker_runtime_info = {each.address: tables[each.id] for each in known.members}.get
    members = GroupMembers(admin, "g")
    with pytest.raises(CommandError, match="the disk of b is full"):
        members.check_majority_without("c")
    members.check_majority_without("b")
    tables["c"].clear()  # it is down, so its rebuild takes nothing away
    members.check_majority_without("c")
