"""Raft proposals complete exactly once, even if other callbacks fail."""

from __future__ import annotations

import asyncio

import pytest

from dledger.errors import DiskFailureError, DLedgerError, LeadershipLostError
from dledger.raft.node import RaftNode
from tests.support.raft_group import RaftGroup
from tests.support.virtual_loop import run_virtual


class Listener:
    """Listener that records leadership events."""

    def __init__(self) -> None:
        self.heard: list[str] = []

    def on_serving(self, term: int) -> None:
        self.heard.append("serving")

    def on_stopped_serving(self) -> None:
        self.heard.append("stopped")

    def on_leader_changed(self, leader_id: str | None, term: int) -> None:
        pass


class ProposalResults:
    """Results of numbered proposals."""

    def __init__(self, leader: RaftNode, count: int) -> None:
        self.got: dict[int, list[DLedgerError | None]] = {number: [] for number in range(count)}
        for number in self.got:
            leader.propose(
                b"\x10%d" % number, lambda _result, error, n=number: self.got[n].append(error)
            )

    def once(self) -> list[DLedgerError | None]:
        """Return the single result of each proposal."""
        assert all(len(answers) == 1 for answers in self.got.values()), self.got
        return [answers[0] for answers in self.got.values()]


def test_proposals_complete_once_if_the_disk_fails_in_a_callback() -> None:
    """Later proposals must not report an unknown outcome and then success."""

    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        leader = await group.serving_leader()
        listener = Listener()
        leader.add_listener(listener)
        log = group.logs[leader.replica_id]

        def broken(*_arguments: object) -> None:
            raise DiskFailureError("write failed (test)")

        def propose_again(_result: object, _error: object) -> None:
            log.append = broken  # type: ignore[method-assign]
            with pytest.raises(DiskFailureError):
                leader.propose(b"\x10next", lambda _result, _error: None)

        leader.propose(b"\x10first", propose_again)
        answers = ProposalResults(leader, 3)
        await asyncio.sleep(1)
        assert all(isinstance(error, LeadershipLostError) for error in answers.once())
        assert listener.heard == ["stopped"]
        assert not leader.is_serving
        assert leader.pending_bytes == 0
        assert isinstance(group.fatal.pop(leader.replica_id), DiskFailureError)
        await group.stop()

    run_virtual(main())


@pytest.mark.parametrize("is_cut_off", [False, True], ids=["committed", "leadership lost"])
def test_a_raising_callback_stops_the_replica_after_all_complete(is_cut_off: bool) -> None:
    """The exception must not just end the ticks and leave the replica running but inert."""

    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        leader = await group.serving_leader()
        listener = Listener()
        leader.add_listener(listener)
        if is_cut_off:
            group.network.isolate(leader.replica_id)

        def bad(_result: object, _error: object) -> None:
            raise RuntimeError("callback (test)")

        leader.propose(b"\x10first", bad)
        answers = ProposalResults(leader, 3)
        await asyncio.sleep(10)
        assert all(isinstance(error, LeadershipLostError) for error in answers.once())
        assert listener.heard == ["stopped"]
        assert isinstance(group.fatal.pop(leader.replica_id), RuntimeError)
        group.crash(leader.replica_id)
        await group.put(b"by the others")
        await group.stop()

    run_virtual(main())


def test_the_commit_callback_runs_before_the_entry_is_applied() -> None:
    """The callback is skipped behind an unapplied entry, which could change the result."""

    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        leader = await group.serving_leader()
        heard: list[tuple[str, int]] = []

        def propose(name: str) -> None:
            leader.propose(
                b"\x10" + name.encode(),
                lambda _result, _error: heard.append((f"{name} applied", leader.applied_index)),
                lambda: heard.append((f"{name} committed", leader.applied_index)),
            )

        before = leader.applied_index
        propose("alone")
        await group.wait(lambda: len(heard) == 2)
        assert heard == [("alone committed", before), ("alone applied", before + 1)]
        heard.clear()
        group.network.isolate(leader.replica_id)
        propose("uncertain")
        await asyncio.sleep(0.1)
        assert heard == []
        group.network.heal()
        propose("behind it")
        await group.wait(lambda: len(heard) > 2)
        names = [name for name, _ in heard]
        assert names == ["uncertain committed", "uncertain applied", "behind it applied"]
        await group.stop()

    run_virtual(main())


def test_a_raising_listener_stops_the_replica() -> None:
    class Bad(Listener):
        def on_serving(self, term: int) -> None:
            raise RuntimeError("listener (test)")

    async def main() -> None:
        group = RaftGroup(1)
        await group.start()
        group.nodes["r0"].add_listener(Bad())
        await group.wait(lambda: group.fatal)
        assert isinstance(group.fatal["r0"], RuntimeError)
        await group.stop()

    run_virtual(main())
