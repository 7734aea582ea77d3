"""Tests for batching consumer offset commits into one log entry."""

import asyncio

import pytest

from broker.append.write_gate import WriteGate
from broker.offsets import commit_batcher as offset_commits
from broker.offsets.commit_batcher import BATCH_OFFSETS_MAX, OffsetCommits
from broker.replicated.commands import decode_entry
from broker.replicated.metadata_commands import offsets_of
from dledger.errors import (
    CommitTimeoutError,
    FlowControlError,
    NotLeaderError,
)
from tests.support.waiting import until


class ScriptedRaft:
    """Fake Raft node that records proposals for the test to complete."""

    is_serving = True
    leader_id = None
    term = 1
    pending_bytes = 0
    is_log_full = False
    full_replicas = ()

    def __init__(self):
        self.proposals = []
        self.rejection = None

    def propose(self, command, callback):
        if self.rejection is not None:
            raise self.rejection
        self.proposals.append((offsets_of(decode_entry(command)), callback))


def commits_for(raft, linger_ms=5):
    gate = WriteGate(raft, disk_free_min_bytes=0, pending_bytes_max=100)
    return OffsetCommits(raft, gate, linger_ms=linger_ms)


def test_commits_share_an_entry_and_the_last_offset_wins():
    async def run():
        raft, answers = ScriptedRaft(), []
        commits = commits_for(raft)
        for offset in (1, 2, 3):
            commits.add("g", "t", 0, offset, answers.append)
        commits.add("g", "t", 1, 9)
        assert raft.proposals == []
        await until(lambda: raft.proposals)
        ((offsets, callback),) = raft.proposals
        assert [tuple(o) for o in offsets] == [("g", "t", 0, 3), ("g", "t", 1, 9)]
        assert answers == []
        callback(2, None)
        assert answers == [None, None, None]

    asyncio.run(run())


def test_an_offset_in_flight_is_visible_until_its_entry_is_applied():
    async def run():
        raft = ScriptedRaft()
        commits = commits_for(raft)

        def in_flight():
            return commits.in_flight("g", "t", 0)

        assert in_flight() is None
        for offset in (20, 5, 20):  # the consumer rewinds and catches up
            commits.add("g", "t", 0, offset)
            assert in_flight() == offset
            commits.flush()
            assert in_flight() == offset
        first, second, third = (callback for _, callback in raft.proposals)
        first(1, None)
        second(1, None)
        assert in_flight() == 20
        third(1, None)
        assert in_flight() is None

    asyncio.run(run())


def test_a_full_batch_is_proposed_immediately():
    async def run():
        raft = ScriptedRaft()
        commits = commits_for(raft, linger_ms=60_000)
        for queue_id in range(BATCH_OFFSETS_MAX):
            commits.add("g", "t", queue_id, 0)
        assert [len(offsets) for offsets, _ in raft.proposals] == [BATCH_OFFSETS_MAX]
        commits.close()

    asyncio.run(run())


def test_an_error_reaches_every_waiter():
    async def run():
        raft, answers = ScriptedRaft(), []
        commits = commits_for(raft)
        commits.add("g", "t", 0, 1, answers.append)
        commits.flush()
        error = CommitTimeoutError("no majority")
        raft.proposals[0][1](None, error)
        raft.rejection = NotLeaderError("b", 2)
        commits.add("g", "t", 0, 2, answers.append)
        commits.add("g", "t", 1, 2)
        commits.flush()
        assert answers == [error, raft.rejection]
        commits.flush()
        assert len(answers) == 2

    asyncio.run(run())


def test_a_closed_write_gate_rejects_commits_immediately():
    async def run():
        raft = ScriptedRaft()
        commits = commits_for(raft)
        raft.is_serving = False
        with pytest.raises(NotLeaderError):
            commits.add("g", "t", 0, 1)
        raft.is_serving, raft.pending_bytes = True, 100
        with pytest.raises(FlowControlError):
            commits.add("g", "t", 0, 1)
        commits.flush()
        assert raft.proposals == []

    asyncio.run(run())


def test_the_number_of_waiters_is_bounded(monkeypatch):
    monkeypatch.setattr(offset_commits, "WAITERS_MAX", 2)

    async def run():
        raft, answers = ScriptedRaft(), []
        commits = commits_for(raft)
        for offset in (1, 2):
            commits.add("g", "t", 0, offset, answers.append)
        with pytest.raises(FlowControlError):
            commits.add("g", "t", 0, 3, answers.append)
        commits.flush()
        ((offsets, callback),) = raft.proposals
        assert [tuple(o) for o in offsets] == [("g", "t", 0, 2)], "what was refused is not taken"
        callback(1, None)
        commits.add("g", "t", 0, 3, answers.append)
        commits.close()

    asyncio.run(run())
