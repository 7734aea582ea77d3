"""Raft quorum monitor: a prolonged loss of quorum and the recovery are each logged once."""

from __future__ import annotations

import logging

import pytest

from dledger.raft.member_configuration import Configuration
from dledger.raft.quorum_logger import GRACE_PERIOD_S, QuorumLogger
from tests.support.one_replica import group_of


class Engine:
    leader: str | None = None
    entries = 1
    members = group_of("a", "b", "c")

    def has_leader(self) -> bool:
        return self.leader is not None

    def raft_leader_id(self) -> str | None:
        return self.leader

    def has_log(self) -> bool:
        return self.entries > 0

    def configuration(self) -> Configuration:
        return self.members

    def unreachable_voters(self, _configuration: Configuration) -> list[str]:
        return ["b", "c"]


def test_quorum_loss_and_recovery_are_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    engine = Engine()
    watch = QuorumLogger(engine, "a")
    with caplog.at_level(logging.INFO):
        for now in (100.0, 100.0 + GRACE_PERIOD_S / 2):
            watch.check(now)
        assert caplog.messages == []
        for more in (1, 2, 3):
            watch.check(100.0 + more * GRACE_PERIOD_S)
        [said] = caplog.messages
        assert "no majority" in said and "b or c" in said
        engine.leader = "b"
        for _ in range(2):
            watch.check(100.0 + 4 * GRACE_PERIOD_S)
    assert [message for message in caplog.messages if "again" in message] == caplog.messages[1:]
    assert len(caplog.messages) == 2


def test_an_empty_replica_names_all_that_it_waits_for(caplog: pytest.LogCaptureFixture) -> None:
    engine = Engine()
    engine.entries = 0
    watch = QuorumLogger(engine, "a")
    watch.check(100.0)
    watch.check(100.0 + GRACE_PERIOD_S)
    [said] = caplog.messages
    assert "has no data" in said and "b and c" in said


def test_a_standby_does_not_claim_that_the_voters_fail(caplog: pytest.LogCaptureFixture) -> None:
    engine = Engine()
    engine.members = engine.members.with_demoted("a")
    watch = QuorumLogger(engine, "a")
    with caplog.at_level(logging.INFO):
        watch.check(100.0)
        watch.check(100.0 + GRACE_PERIOD_S)
        engine.leader = "b"
        watch.check(100.0 + 2 * GRACE_PERIOD_S)
    lost, back = caplog.messages
    assert "voters=2 reachable=0" in lost and "again" in back
    assert "majority" not in lost + back
