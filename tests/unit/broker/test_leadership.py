"""Tests for leadership transfer: preferred leader, shutdown and full disk."""

import asyncio
from types import SimpleNamespace

from broker.append.write_gate import WriteGate
from broker.cluster.leadership import PreferredLeader, transfer_before_stop
from dledger.errors import TransferFailedError


def observe(preferred, now, *, match=100, commit=100, connected=1):
    progress = {"a-0": {"connected": connected, "match_index": match}}
    return preferred.observe(now, commit_index=commit, progress=progress)


def test_leadership_transfers_once_the_preferred_replica_is_stable():
    preferred = PreferredLeader("a-0", 10.0)
    assert [observe(preferred, now) for now in (0.0, 5.0, 9.9, 10.0)] == [False, False, False, True]
    # A failed transfer is not retried immediately.
    assert not observe(preferred, 10.5)


def test_a_disconnect_restarts_the_stability_period():
    preferred = PreferredLeader("a-0", 10.0)
    observe(preferred, 0.0)
    assert not observe(preferred, 6.0, connected=0)
    assert not observe(preferred, 7.0)
    assert not observe(preferred, 16.0)
    assert observe(preferred, 17.0)


def test_the_replica_must_reach_the_commit_index_of_the_last_check():
    preferred = PreferredLeader("a-0", 2.0)
    observe(preferred, 0.0, match=90, commit=100)
    assert not observe(preferred, 1.0, match=190, commit=200)
    assert not observe(preferred, 2.0, match=290, commit=300)
    assert observe(preferred, 3.0, match=390, commit=400)
    preferred = PreferredLeader("a-0", 2.0)
    for now in range(5):  # always behind the previous commit index
        assert not observe(preferred, float(now), match=100 * now - 1, commit=100 * (now + 1))


def test_no_transfer_starts_without_progress_of_the_preferred_replica():
    preferred = PreferredLeader("a-0", 1.0)
    assert not any(preferred.observe(now, commit_index=5, progress={}) for now in range(5))


class Raft:
    is_serving = True
    commit_index = 1

    def __init__(self, peers, error=None):
        self.peers = peers
        self.error = error
        self.asked = []

    def peer_progress(self):
        return self.peers

    async def transfer_leadership(self, target=None, *, timeout_s=2.0):
        self.asked.append((target, timeout_s))
        if self.error:
            raise self.error
        return "other"


def test_shutdown_does_not_depend_on_a_successful_transfer():
    alone, failing, serving = Raft({}), Raft({"x": {}}, TransferFailedError("no")), Raft({"x": {}})
    for raft in (alone, failing, serving):
        asyncio.run(transfer_before_stop(raft))
    assert (alone.asked, failing.asked, serving.asked) == ([], [(None, 0.5)], [(None, 0.5)])


def test_a_leader_needs_free_space_for_a_new_log_segment():
    raft = SimpleNamespace(is_log_full=False, full_replicas=[])
    gate = WriteGate(raft, disk_free_min_bytes=100, pending_bytes_max=1)
    assert gate.has_space_to_lead
    gate.observe_disk(199)
    assert (gate.has_space_to_lead, gate.is_disk_full) == (False, False)
    gate.observe_disk(200)
    assert gate.has_space_to_lead
    raft.is_log_full = True
    assert not gate.has_space_to_lead
