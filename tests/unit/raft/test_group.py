"""Raft groups on virtual time: elections, replication, failover and durability."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from dledger.errors import (
    CommitTimeoutError,
    DiskFailureError,
    DiskFullError,
    InvariantError,
    LeadershipLostError,
    NotLeaderError,
    RepairPendingError,
    TransferFailedError,
)
from dledger.model import Role
from dledger.raft.config import RaftConfig
from dledger.raft.node import TICK_MAX_S
from tests.support.raft_group import RaftGroup
from tests.support.virtual_loop import run_virtual


@pytest.mark.parametrize("size", [1, 3, 5])
def test_elects_one_leader_and_replicates(size: int) -> None:
    async def main() -> None:
        group = RaftGroup(size)
        await group.start()
        for number in range(20):
            await group.put(b"%d" % number)
        await group.converged()
        bodies = [body[1:] for _, _, body in group.machines["r0"].applied]
        assert bodies == [b"%d" % number for number in range(20)]
        assert sum(node.role is Role.LEADER for node in group.nodes.values()) == 1
        await group.stop()

    run_virtual(main())


@pytest.mark.parametrize("size", [3, 5])
def test_replicas_far_apart_elect_a_leader(size: int) -> None:
    """The round trip is longer than a leaderless replica's pre-vote retry interval."""

    async def main() -> None:
        group = RaftGroup(size, delay_s=0.05)
        await group.start()
        await group.wait(lambda: any(node.is_serving for node in group.nodes.values()), 5.0)
        await group.stop()

    run_virtual(main())


def test_a_killed_leader_is_replaced_at_once() -> None:
    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        await group.put(b"before")
        old = await group.serving_leader()
        started = group.loop.time()
        group.crash(old.replica_id)
        new = await group.serving_leader()
        assert new.term > old.term
        # The connection reset starts an election before the election timeout.
        assert group.loop.time() - started < 0.3
        await group.put(b"after")
        await group.start([old.replica_id])
        await group.converged()
        await group.stop()

    run_virtual(main())


def test_a_silently_isolated_leader_steps_down_and_its_tail_is_replaced() -> None:
    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        await group.put(b"agreed")
        old = await group.serving_leader()
        group.network.isolate(old.replica_id)
        outcomes: list[object] = []
        for number in range(50):
            old.propose(b"\x10lost%d" % number, lambda _r, error: outcomes.append(error))
        await group.wait(lambda: not old.is_serving, 2.0)
        assert len(outcomes) == 50
        assert all(isinstance(error, LeadershipLostError) for error in outcomes)
        assert not any(error.definite for error in outcomes)  # type: ignore[attr-defined]
        with pytest.raises(NotLeaderError):
            old.propose(b"\x10no", lambda _r, _e: None)
        await group.put(b"by the new leader")
        group.network.heal()
        await group.converged(5.0)
        bodies = [body[1:] for _, _, body in group.machines[old.replica_id].applied]
        assert bodies == [b"agreed", b"by the new leader"]
        await group.stop()

    run_virtual(main())


def test_a_returning_replica_does_not_depose_a_healthy_leader() -> None:
    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        leader = await group.serving_leader()
        term = leader.term
        other = next(replica for replica in group.ids if replica != leader.replica_id)
        group.network.isolate(other)
        await asyncio.sleep(10)
        group.network.heal()
        await asyncio.sleep(5)
        assert leader.is_serving
        assert leader.term == term
        await group.stop()

    run_virtual(main())


def test_nothing_is_acknowledged_before_a_majority_is_durable() -> None:
    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        await group.put(b"first")
        leader = await group.serving_leader()
        for log in group.logs.values():
            log.sync_delay_s = None
        outcome: list[object] = []
        leader.propose(b"\x10x", lambda _result, error: outcome.append(error))
        index = group.logs[leader.replica_id].last_index
        followers = [replica for replica in group.ids if replica != leader.replica_id]
        await asyncio.sleep(0.2)
        assert not outcome
        # Both followers durable, the leader not: the library would count the leader itself.
        for replica in followers:
            assert group.logs[replica].last_index == index
            group.logs[replica].sync()
        await asyncio.sleep(0.2)
        assert not outcome
        group.logs[leader.replica_id].sync()
        await asyncio.sleep(0.1)
        assert outcome == [None]
        await group.stop()

    run_virtual(main())


def test_an_entry_durable_only_on_the_leader_is_not_committed() -> None:
    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        await group.put(b"first")
        leader = await group.serving_leader()
        for log in group.logs.values():
            log.sync_delay_s = None
        outcome: list[object] = []
        leader.propose(b"\x10x", lambda _result, error: outcome.append(error))
        group.logs[leader.replica_id].sync()
        await asyncio.sleep(0.3)
        assert not outcome
        await asyncio.sleep(6)  # the proposal times out with an unknown outcome
        assert isinstance(outcome[0], CommitTimeoutError)
        assert leader.is_serving  # followers ack heartbeats although their disks are slow
        await group.stop()

    run_virtual(main())


def test_a_single_replica_commits_only_durable_entries() -> None:
    async def main() -> None:
        group = RaftGroup(1)
        await group.start()
        leader = await group.serving_leader()
        group.logs["r0"].sync_delay_s = None
        outcome: list[object] = []
        leader.propose(b"\x10x", lambda _result, error: outcome.append(error))
        await asyncio.sleep(1)
        assert not outcome
        group.logs["r0"].sync()
        await asyncio.sleep(0.01)
        assert outcome == [None]
        await group.stop()

    run_virtual(main())


def test_restart_applies_nothing_twice() -> None:
    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        for number in range(10):
            await group.put(b"%d" % number)
        await group.converged()
        for replica in group.ids:
            group.crash(replica)
        await group.start()  # ListMachine rejects an index it has already applied
        await group.put(b"again")
        await group.converged()
        assert len(group.machines["r1"].applied) == 11
        assert not group.fatal
        await group.stop()

    run_virtual(main())


def test_group_wide_power_loss_keeps_all_acked_entries() -> None:
    async def main() -> None:
        group = RaftGroup(3, sync_delay_s=0.004)
        await group.start()
        acknowledged: list[bytes] = []

        async def produce() -> None:
            for number in range(300):
                await group.put(b"%d" % number)
                acknowledged.append(b"%d" % number)

        task = asyncio.get_running_loop().create_task(produce())
        await asyncio.sleep(1.0)
        for replica in group.ids:
            group.crash(replica, power_loss=True)
        for machine in group.machines.values():
            machine.applied.clear()
            machine.applied_index = 0
        before = list(acknowledged)
        assert len(before) > 20
        await group.start()
        await task
        await group.converged()
        bodies = [body[1:] for _, _, body in group.machines["r2"].applied]
        assert [body for body in bodies if body in before][: len(before)] == before
        await group.stop()

    run_virtual(main())


@pytest.mark.parametrize("lost", [1, 4])
def test_acked_entries_that_a_follower_lost_are_resent(lost: int) -> None:
    """With flush "async", a power loss can drop acked entries. The retries must not loop."""

    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        for number in range(10):
            await group.put(b"%d" % number)
        await group.converged()
        leader = await group.serving_leader()
        follower, _ = (name for name in group.ids if name != leader.replica_id)
        group.crash(follower)
        group.logs[follower].lose_last(lost)
        group.machines[follower].forget(group.logs[follower].last_index + 1)
        await group.start([follower])
        await group.converged(1.0)
        await group.put(b"after")
        await group.converged()
        assert leader.is_serving
        assert not group.fatal
        await group.stop()

    run_virtual(main())


def test_a_lost_copy_does_not_count_towards_the_quorum() -> None:
    async def main() -> None:
        group = RaftGroup(5)
        await group.start()
        await group.put(b"agreed")
        await group.converged()
        leader = await group.serving_leader()
        follower, *others = (name for name in group.ids if name != leader.replica_id)
        for name in others:
            group.network.isolate(name)
        outcome: list[object] = []
        leader.propose(b"\x10x", lambda _result, error: outcome.append(error))
        index = group.logs[leader.replica_id].last_index
        await group.wait(lambda: leader.peer_progress()[follower]["match_index"] == index, 0.5)
        group.crash(follower)
        group.logs[follower].lose_last(1)
        group.logs[follower].full = True  # keep the follower from storing the entry again
        await group.start([follower])
        await group.wait(lambda: leader.peer_progress()[follower]["match_index"] < index, 0.5)
        group.network.heal()
        for name in others[1:]:
            group.crash(name)
        # The entry is on the leader and one follower: two of five.
        await group.wait(lambda: leader.peer_progress()[others[0]]["match_index"] == index, 0.5)
        await asyncio.sleep(0.2)
        assert leader.is_serving
        assert outcome == []
        group.logs[follower].full = False
        await group.wait(lambda: outcome == [None])
        await group.stop()

    run_virtual(main())


def test_resends_to_a_follower_with_a_full_disk_are_throttled() -> None:
    async def main() -> None:
        group = RaftGroup(3, config=RaftConfig(append_bytes_max=4096, window_bytes=1 << 20))
        await group.start()
        leader = await group.serving_leader()
        follower = next(name for name in group.ids if name != leader.replica_id)
        group.logs[follower].full = True
        sent = 0
        send = leader.send

        def counted(peer: str, message: dict[str, object]) -> bool:
            nonlocal sent
            sent += peer == follower and len(message.get("records") or ())  # type: ignore[arg-type]
            return send(peer, message)

        leader.send = counted  # type: ignore[method-assign]
        for _ in range(200):
            await leader.submit(b"\x40" * 4000)
            await asyncio.sleep(0.01)
        # Each entry is sent once, plus a full resend once per second.
        assert 200 <= sent <= 1000, sent
        group.logs[follower].full = False
        await group.wait(lambda: group.nodes[follower].applied_index == leader.applied_index)
        await group.stop()

    run_virtual(main())


def test_the_leader_reports_replicas_whose_full_disks_block_commits() -> None:
    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        await group.put(b"a")
        leader = await group.serving_leader()
        one, other = (name for name in group.ids if name != leader.replica_id)
        group.logs[one].full = True
        await asyncio.sleep(0.5)
        assert leader.full_replicas == []  # the other two are enough
        group.logs[other].full = True
        await group.wait(lambda: leader.full_replicas == [one, other])
        assert group.nodes[one].full_replicas == []
        group.logs[other].full = False
        await group.wait(lambda: leader.full_replicas == [])
        group.crash(other)
        await group.wait(lambda: leader.full_replicas == [one])
        group.logs[one].full = False
        await group.wait(lambda: leader.full_replicas == [])
        group.logs[leader.replica_id].full = True
        assert leader.full_replicas == [leader.replica_id]
        await group.stop()

    run_virtual(main())


def test_a_full_disk_rejects_proposals_definitely_and_recovers() -> None:
    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        await group.put(b"a")
        leader = await group.serving_leader()
        group.logs[leader.replica_id].full = True
        with pytest.raises(DiskFullError):
            leader.propose(b"\x10x", lambda _r, _e: None)
        assert leader.is_serving
        group.logs[leader.replica_id].full = False
        # A follower with a full disk does not ack. The others continue, and it catches up later.
        follower = next(r for r in group.ids if r != leader.replica_id)
        group.logs[follower].full = True
        for number in range(10):
            await group.put(b"%d" % number)
        assert group.logs[follower].last_index < group.logs[leader.replica_id].last_index
        group.logs[follower].full = False
        await group.converged(5.0)
        await group.stop()

    run_virtual(main())


def test_a_state_machine_with_a_full_disk_applies_later() -> None:
    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        leader = await group.serving_leader()
        group.machines[leader.replica_id].full = True
        outcome: list[object] = []
        leader.propose(b"\x10x", lambda _result, error: outcome.append(error))
        await asyncio.sleep(1)
        assert not outcome
        group.machines[leader.replica_id].full = False
        await asyncio.sleep(1)
        assert outcome == [None]
        await group.stop()

    run_virtual(main())


def test_requests_are_rejected_definitely_while_applying_is_blocked() -> None:
    """Accepted proposals would commit and then time out with an unknown outcome."""

    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        leader = await group.serving_leader()
        group.machines[leader.replica_id].full = True
        outcome: list[object] = []
        leader.propose(b"\x10x", lambda _result, error: outcome.append(error))
        barrier = asyncio.ensure_future(leader.read_barrier())
        await asyncio.sleep(0.2)
        last_index = group.logs[leader.replica_id].last_index
        for _ in range(40):
            with pytest.raises(DiskFullError):
                leader.propose(b"\x10y", lambda _result, _error: None)
            with pytest.raises(DiskFullError):
                await leader.read_barrier()
            await asyncio.sleep(0.05)
        # A barrier from the same loop iteration sees all acked entries; it may pass or fail.
        assert barrier.done()
        barrier.exception()
        assert group.logs[leader.replica_id].last_index == last_index
        assert not outcome
        assert leader.is_serving
        group.machines[leader.replica_id].full = False
        await asyncio.sleep(1)
        assert outcome == [None]
        await leader.read_barrier()
        await leader.submit(b"\x10z")
        await group.converged()
        await group.stop()

    run_virtual(main())


def test_a_failed_disk_stops_the_replica() -> None:
    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        leader = await group.serving_leader()
        group.logs[leader.replica_id].fail(DiskFailureError("fdatasync: EIO"))
        assert isinstance(group.fatal[leader.replica_id], DiskFailureError)
        assert not leader.is_serving
        group.crash(leader.replica_id)
        new = await group.serving_leader()
        assert new.replica_id != leader.replica_id
        await group.stop()

    run_virtual(main())


def test_read_barrier_needs_a_majority() -> None:
    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        await group.put(b"a")
        leader = await group.serving_leader()
        await asyncio.wait_for(leader.read_barrier(), 1)
        group.network.isolate(leader.replica_id)
        with pytest.raises(NotLeaderError):
            await asyncio.wait_for(leader.read_barrier(), 5)
        await group.stop()

    run_virtual(main())


def test_read_barrier_can_wait_for_uncommitted_proposals() -> None:
    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        await group.put(b"a")
        leader = await group.serving_leader()
        await leader.hold_commits(1)
        before = leader.applied_index
        leader.propose(b"\x10b", lambda *_: None)
        await leader.read_barrier()
        assert leader.applied_index == before
        await asyncio.wait_for(leader.read_barrier(with_proposals=True), 5)
        assert leader.applied_index == before + 1
        await group.stop()

    run_virtual(main())


def test_a_slow_follower_has_a_bounded_window_and_catches_up() -> None:
    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        leader = await group.serving_leader()
        slow = next(r for r in group.ids if r != leader.replica_id)
        # the follower receives, but its responses are lost
        group.network.cut(slow, leader.replica_id)
        body = b"\x10" + b"x" * 100_000
        for _ in range(300):
            await leader.submit(body)
        assert leader.peer_progress()[slow]["in_flight_bytes"] < 8 * 1024 * 1024 + 1_100_000
        group.network.heal()
        await group.converged(10.0)
        await group.stop()

    run_virtual(main())


def test_state_ahead_of_the_log_is_rejected() -> None:
    async def main() -> None:
        group = RaftGroup(1)
        group.machines["r0"].applied_index = 99
        with pytest.raises(InvariantError):
            await group.start()

    run_virtual(main())


def test_postponing_the_next_tick_does_not_reset_the_timer() -> None:
    async def main() -> None:
        # Leave heartbeats and elections as the only deadlines.
        config = RaftConfig(commit_notice_ms=1000, apply_delay_ms=1000, spare_delay_ms=0)
        group = RaftGroup(3, config=config)
        await group.start()
        leader = await group.serving_leader()
        counts = {"tick": 0, "timer": 0}

        def counted(name: str, call: Any) -> Any:
            def count() -> None:
                counts[name] += 1
                call()

            return count

        for node in group.nodes.values():
            node._tick = counted("tick", node._tick)  # type: ignore[method-assign]
            node._set_timer = counted("timer", node._set_timer)  # type: ignore[method-assign]
        for number in range(300):
            await group.put(b"%d" % number)
        assert counts["timer"] < counts["tick"] / 4, counts
        # Idle replicas still tick at least every TICK_MAX_S.
        before = dict(counts)
        await asyncio.sleep(10 * TICK_MAX_S)
        assert counts["timer"] - before["timer"] >= 30, (before, counts)
        assert counts["tick"] - before["tick"] >= 30, (before, counts)
        group.crash(leader.replica_id)
        await group.put(b"by another leader")
        await group.stop()

    run_virtual(main())


def test_a_commit_is_announced_with_the_next_entry_or_after_a_delay() -> None:
    async def main() -> None:
        group = RaftGroup(3, delay_s=0.0005, config=RaftConfig(spare_delay_ms=0))
        await group.start()
        leader = await group.serving_leader()
        await group.put(b"first")
        await group.converged()
        sent = {"entries": 0, "none": 0}
        transport = group.transports[leader.replica_id]
        send = transport.send

        def counted(peer_id: str, message: Any) -> bool:
            sent["entries" if "records" in message else "none"] += 1
            return send(peer_id, message)

        transport.send = counted  # type: ignore[method-assign]
        began = group.loop.time()
        for number in range(20):
            await leader.submit(b"\x10%d" % number)
        beats = (group.loop.time() - began) * 1000 / group.config.heartbeat_ms
        assert sent["entries"] == 40
        assert sent["none"] <= 2 * (beats + 1), (sent, beats)
        # No entry follows the last commit, so it is announced before the next heartbeat.
        await asyncio.sleep(0.06)
        applied = {machine.applied_index for machine in group.machines.values()}
        assert applied == {leader.applied_index}
        await group.stop()

    run_virtual(main())


def test_a_follower_applies_closely_spaced_commits_in_one_batch() -> None:
    async def main() -> None:
        group = RaftGroup(3, delay_s=0.0002, sync_delay_s=0.0002)
        await group.start()
        leader = await group.serving_leader()
        calls = dict.fromkeys(group.ids, 0)
        for replica in group.ids:
            machine = group.machines[replica]

            def apply(entries: Any, replica: str = replica, call: Any = machine.apply) -> Any:
                calls[replica] += 1
                return call(entries)

            machine.apply = apply  # type: ignore[method-assign]
        for number in range(100):
            await leader.submit(b"\x10%d" % number)
        await group.converged()
        assert calls.pop(leader.replica_id) == 100  # the leader applies each entry immediately
        assert all(count < 50 for count in calls.values()), calls
        await group.stop()

    run_virtual(main())


def test_a_busy_group_keeps_few_timers() -> None:
    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        for number in range(300):
            await group.put(b"%d" % number)
        waiting = [timer for timer in group.loop._scheduled if not timer.cancelled()]  # type: ignore[attr-defined]
        assert len(waiting) < 30
        await group.stop()

    run_virtual(main())


def test_stopping_a_replica_fails_pending_read_barriers() -> None:
    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        leader = await group.serving_leader()
        group.pause(*(name for name in group.nodes if name != leader.replica_id))
        waiting = asyncio.create_task(leader.read_barrier())
        await asyncio.sleep(0.01)
        await leader.stop()
        with pytest.raises(LeadershipLostError):
            await asyncio.wait_for(waiting, 1)

    run_virtual(main())


def test_a_leader_that_cannot_apply_a_damaged_entry_steps_down(monkeypatch) -> None:
    def damaged(*_: int) -> None:
        raise RepairPendingError("the log awaits repair")

    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        await group.put(b"agreed")
        old = await group.serving_leader()
        engine, apply_batch = old._engine, old._engine._apply_batch

        def apply_damaged(applied: int, ready: int) -> None:
            with monkeypatch.context() as patch:
                patch.setattr(engine._log, "read_entries", damaged)
                apply_batch(applied, ready)

        monkeypatch.setattr(engine, "_apply_batch", apply_damaged)
        old.propose(b"\x10damaged", lambda _r, _e: None)
        await group.wait(lambda: not old.is_serving, 5.0)
        await group.put(b"by the new leader")
        new = await group.serving_leader()
        await asyncio.sleep(2 * TICK_MAX_S)  # virtual time
        with pytest.raises(TransferFailedError, match="damaged record"):
            await new.transfer_leadership(old.replica_id)
        assert new.is_serving
        monkeypatch.undo()
        await group.wait(lambda: not new.peer_progress()[old.replica_id]["blocked"], 1.0)
        assert await new.transfer_leadership(old.replica_id) == old.replica_id
        await group.stop()

    run_virtual(main())


def test_a_new_leader_with_a_full_disk_steps_down_once_a_peer_has_space() -> None:
    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        old = await group.serving_leader()
        await group.converged()
        for machine in group.machines.values():
            machine.full = True
        full, term = await old.transfer_leadership(), old.term
        await asyncio.sleep(10)
        assert (old.leader_id, old.term) == (full, term)
        for name, machine in group.machines.items():
            machine.full = name == full
        await group.put(b"by a replica with space")
        await asyncio.sleep(1)
        with pytest.raises(TransferFailedError, match="full disk"):
            await (await group.serving_leader()).transfer_leadership(full)
        await group.stop()

    run_virtual(main())


def test_a_leader_whose_sync_hangs_steps_down_once_the_others_can_commit() -> None:
    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        old = await group.serving_leader()
        await group.converged()
        term, slow = old.term, group.logs[next(iter(old.peer_progress()))]
        group.logs[old.replica_id].sync_delay_s = slow.sync_delay_s = None
        old.propose(b"\x10unsynced", lambda _r, _e: None)
        await asyncio.sleep(20)  # virtual time
        assert (old.is_serving, old.term) == (True, term)
        slow.sync_delay_s = 0.001
        slow.request_sync()
        await group.wait(lambda: not old.is_serving, 7.0)
        await group.put(b"by the new leader")
        await group.stop()

    run_virtual(main())
