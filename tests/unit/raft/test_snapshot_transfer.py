"""Raft snapshot transfer to followers behind the leader's compacted log, on virtual time."""

from __future__ import annotations

import asyncio
import random
import zlib
from typing import Any

import pytest

from dledger.errors import RemoteProtocolError
from dledger.raft.member_configuration import encode_configuration
from dledger.raft.node import SnapshotHost
from dledger.raft.replication import Progress
from tests.support.memory_log import entry
from tests.support.one_replica import Message, OurReplica
from tests.support.raft_group import RaftGroup
from tests.support.virtual_loop import run_virtual


async def lagging(group: RaftGroup) -> str:
    """Isolate a follower, compact the other logs past it, and return its ID."""
    await group.start()
    await group.put(b"before")
    await group.converged()
    leader = await group.serving_leader()
    victim = next(replica for replica in group.ids if replica != leader.replica_id)
    group.network.isolate(victim)
    for number in range(50):
        await group.put(b"%d" % number)
    for replica in group.ids:
        if replica != victim:
            machine = group.machines[replica]
            await group.wait(lambda machine=machine: machine.applied_index == leader.applied_index)
            group.snapshots[replica].take(keep=5)
            assert group.logs[replica].first_index > 40
    return victim


@pytest.mark.parametrize("size", [3, 5])
def test_a_lagging_follower_gets_a_snapshot_and_then_the_log(size: int) -> None:
    async def main() -> None:
        group = RaftGroup(size, with_snapshots=True)
        victim = await lagging(group)
        group.network.heal()
        await group.put(b"after")
        await group.converged()
        assert group.snapshots[victim].installed == 1
        assert group.logs[victim].first_index > 40
        assert len(group.machines[victim].applied) == 52
        # The follower has caught up, so it can become leader.
        await (await group.serving_leader()).transfer_leadership(victim)
        await group.put(b"by the follower")
        await group.converged()
        assert not group.fatal
        await group.stop()

    run_virtual(main())


def test_the_transfer_of_a_truncated_snapshot_starts_again_with_its_replacement(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def main() -> None:
        group = RaftGroup(3, with_snapshots=True)
        victim = await lagging(group)
        snapshots = group.snapshots[(await group.serving_leader()).replica_id]
        truncated, intact = snapshots.open_newest(), snapshots.open_newest
        truncated.read = lambda *_: b""
        readers = [truncated]
        monkeypatch.setattr(
            snapshots, "open_newest", lambda: readers.pop() if readers else intact()
        )
        group.network.heal()
        await group.converged()
        assert (readers, group.snapshots[victim].installed) == ([], 1)
        await group.stop()

    run_virtual(main())


def test_compaction_faster_than_a_round_trip_does_not_stall_catch_up() -> None:
    async def main() -> None:
        group = RaftGroup(3, with_snapshots=True, delay_s=0.02)
        victim = await lagging(group)
        leader = await group.serving_leader()
        receive = leader._engine.receive

        def shortened(peer: str, message: dict[str, Any]) -> None:
            # Compact the log between each request and its response.
            if peer == victim:
                group.snapshots[leader.replica_id].take(keep=2)
            receive(peer, message)

        leader._engine.receive = shortened  # type: ignore[method-assign]
        group.network.heal()
        for number in range(60):
            leader.propose(b"\x10%d" % number, lambda _result, _error: None)
            await asyncio.sleep(0.005)
            if group.snapshots[victim].received:
                break
        assert group.snapshots[victim].received
        await group.converged()
        await group.stop()

    run_virtual(main())


def test_an_empty_replica_catches_up_from_a_snapshot() -> None:
    async def main() -> None:
        group = RaftGroup(3, with_snapshots=True)
        await group.start()
        await group.converged()
        group.crash("r2")
        for number in range(30):
            await group.put(b"%d" % number)
        for replica in ("r0", "r1"):
            group.snapshots[replica].take()
        await group.start(["r2"])
        await group.converged()
        assert group.snapshots["r2"].installed == 1
        await group.stop()

    run_virtual(main())


def test_an_interrupted_snapshot_transfer_resumes() -> None:
    async def main() -> None:
        group = RaftGroup(3, with_snapshots=True)
        victim = await lagging(group)
        group.network.heal()
        await group.wait(lambda: group.snapshots[victim].received, poll_s=0.001)
        incoming = group.nodes[victim]._engine._incoming
        assert incoming is not None
        await group.wait(lambda: incoming.writer.position, poll_s=0.001)
        assert 0 < incoming.writer.position < 3_000_000
        group.network.isolate(victim)
        await asyncio.sleep(3.0)
        assert group.nodes[victim]._engine._incoming is incoming
        group.network.heal()
        await group.converged()
        assert group.snapshots[victim].installed == 1
        assert incoming.writer.position > 3_000_000  # the transfer did not restart
        await group.stop()

    run_virtual(main())


def test_catch_up_survives_a_leader_crash_during_the_transfer() -> None:
    async def main() -> None:
        group = RaftGroup(3, with_snapshots=True)
        victim = await lagging(group)
        group.network.heal()
        leader = await group.serving_leader()
        await group.wait(lambda: group.snapshots[victim].received)
        group.crash(leader.replica_id)
        await group.put(b"by the next one, which cannot commit without the follower", 30.0)
        await group.start([leader.replica_id])
        await group.converged()
        await group.stop()

    run_virtual(main())


def test_a_follower_restarts_with_its_state_ahead_of_its_log() -> None:
    async def main() -> None:
        group = RaftGroup(3, with_snapshots=True)
        victim = await lagging(group)
        group.logs[victim].sync_delay_s = 1.0  # keep the log behind the snapshot
        group.network.heal()
        await group.wait(lambda: group.snapshots[victim].installed)
        assert group.logs[victim].last_index < group.machines[victim].applied_index
        group.crash(victim, power_loss=True)
        group.logs[victim].sync_delay_s = 0.001
        await group.start([victim])
        await group.put(b"after")
        await group.converged()
        assert not group.fatal
        await group.stop()

    run_virtual(main())


def test_an_uninstalled_snapshot_does_not_move_the_commit_index() -> None:
    replica = OurReplica()
    replica.append("b", 1, (0, 0))
    replica.append("b", 1, (1, 0), [(2, 1, b"\x10own"), (3, 1, b"\x10tail")], commit=2)
    replica.tick()
    assert (replica.engine.commit_index, replica.machine.applied_index) == (2, 2)
    record = entry(90, 2, b"\x10first").record
    piece = {
        "type": "snapshot_piece",
        "term": 2,
        "round": 1,
        "applied_index": 95,
        "size": 4,
        "crc": 1,
        "position": 0,
        "piece_crc": 0,
        "payload": b"data",
    }
    for _ in range(3):
        replica.receive("c", piece)
        end = {"type": "snapshot_end", "applied_index": 95, "crc": 1, "term": 2, "round": 1}
        replica.receive("c", {**end, "payload": record})
        replica.tick()
    assert (replica.engine.commit_index, replica.machine.applied_index) == (2, 2)
    assert replica.log() == [(1, 0), (2, 1), (3, 1)]


@pytest.mark.parametrize("seed", range(12))
def test_no_acked_entry_is_lost_with_snapshots_under_partitions(seed: int) -> None:
    """Cover pysyncobj's defect P1: a partition combined with compaction."""
    from tests.property.raft.test_random_faults import check, faults, produce

    async def compact(group: RaftGroup, chance: random.Random, until: float) -> None:
        while group.loop.time() < until:
            await asyncio.sleep(chance.uniform(0.1, 0.8))
            for replica in group.ids:
                # After a power loss, a replica rebuilds its state from its first log entry.
                if chance.random() < 0.7 and replica in group.nodes:
                    group.snapshots[replica].take(keep=chance.choice([0, 0, 3, 50]))

    async def main() -> None:
        chance = random.Random(seed)
        group = RaftGroup(chance.choice([3, 5]), seed, with_snapshots=True)
        for snapshots in group.snapshots.values():
            snapshots.filler = bytes(chance.choice([10, 1_000_000, 6_000_000]))
            snapshots.install_delay_s = chance.choice([0.0, 0.05, 0.5])
        await group.start()
        acknowledged: list[bytes] = []
        until = group.loop.time() + 10.0
        kinds = ["crash", "isolate", "one-way", "heal", "isolate"]
        await asyncio.gather(
            faults(group, chance, until, kinds),
            produce(group, acknowledged, until),
            compact(group, chance, until),
        )
        group.network.heal()
        await group.put(b"alive", timeout_s=15.0)
        await group.converged(20.0)
        check(group, acknowledged)
        assert sum(snapshots.installed for snapshots in group.snapshots.values()) > 0
        await group.stop()

    run_virtual(main())


@pytest.mark.parametrize("waiting_bytes", [1, 0])
def test_snapshot_chunks_still_in_the_send_buffer_are_not_resent(waiting_bytes: int) -> None:
    """On a slow link, duplicate chunks would queue up and stall the transfer."""

    async def main() -> None:
        group = RaftGroup(3, with_snapshots=True)
        victim = await lagging(group)
        leader = await group.serving_leader()
        transport = leader._transport
        positions: list[int] = []
        send = transport.send

        def slow_link(peer_id: str, message: dict[str, Any]) -> bool:
            if peer_id == victim and message["type"] == "snapshot_piece" and message["records"][0]:
                positions.append(message["position"])
                return True  # simulate a chunk that stays in flight
            return send(peer_id, message)

        transport.send = slow_link  # type: ignore[method-assign]
        transport.buffered_bytes = lambda _peer_id: waiting_bytes  # type: ignore[method-assign]
        group.network.heal()
        await group.wait(lambda: positions)
        await asyncio.sleep(5.0)
        again = len(positions) - len(set(positions))
        assert (again == 0) == bool(waiting_bytes), positions
        transport.send = send  # type: ignore[method-assign]
        transport.buffered_bytes = lambda _peer_id: 0  # type: ignore[method-assign]
        await group.converged()
        await group.stop()

    run_virtual(main())


def test_in_flight_bytes_count_only_unacked_entries() -> None:
    progress = Progress()
    for last_index, size_bytes in ((5, 100), (9, 50), (12, 7)):
        progress.sent(last_index, size_bytes)
    for confirmed, left in ((4, 157), (5, 57), (11, 7), (12, 0)):
        progress.confirmed(confirmed, 1.0)
        assert progress.in_flight_bytes == left


def test_a_duplicate_snapshot_is_installed_once() -> None:
    replica = OurReplica()
    begun: list[Any] = []
    replica.install_snapshot = lambda _writer, _record, done: begun.append(done)  # type: ignore[method-assign]
    replica.append("b", 1, (0, 0))
    about = {"applied_index": 95, "crc": 1, "term": 1, "round": 1}
    data = b"data"
    piece = {"position": 0, "size": len(data), "piece_crc": zlib.crc32(data), "payload": data}
    configuration = encode_configuration(replica.membership.committed)
    end = {"payload": entry(90, 1, b"\x10first").record, "configuration": configuration}
    for _ in range(3):
        replica.receive("b", {"type": "snapshot_piece", **about, **piece})
        replica.receive("b", {"type": "snapshot_end", **about, **end})
    assert len(begun) == 1


@pytest.mark.parametrize("delay_s", [0.001, 0.1], ids=["near", "answers after heartbeats"])
def test_each_entry_is_sent_once_after_compaction(delay_s: float) -> None:
    async def main() -> None:
        group = RaftGroup(3, with_snapshots=True, delay_s=delay_s)
        await group.start()
        for number in range(20):
            await group.put(b"%d" % number)
        leader = await group.serving_leader()
        group.snapshots[leader.replica_id].take(keep=5)
        await group.converged()
        sent: list[int] = []
        send = leader.send

        def note(peer_id: str, message: Message) -> bool:
            sent.append(b"".join(message.get("records", ())).count(b"once"))
            return send(peer_id, message)

        leader.send = note  # type: ignore[method-assign]
        await group.put(b"once")
        await group.put(b"and more")
        await group.converged()
        assert sum(sent) == 2
        await group.stop()

    run_virtual(main())


def test_a_host_without_snapshot_support_rejects_snapshots() -> None:
    class Bare(SnapshotHost):
        _snapshots = None

    with pytest.raises(RemoteProtocolError):
        Bare().receive_snapshot(95, 4, 1)


def test_a_follower_compacted_past_the_leader_needs_no_snapshot() -> None:
    """The follower has a snapshot from an earlier leader that had compacted further."""
    replica = OurReplica()
    replica.memory_log.reset_to(entry(91, 1, b"\x10first").record, 0)
    replica.engine.installed(95)
    replica.sync()
    configuration = encode_configuration(replica.membership.committed)
    about = {"applied_index": 95, "crc": 1, "term": 2, "round": 1}
    first = {"payload": entry(90, 1, b"\x10earlier").record, "configuration": configuration}
    replica.receive("c", {"type": "snapshot_end", **about, **first})
    peer, answer = replica.sent[-1]
    assert (peer, answer["type"], answer["first_index"]) == ("c", "snapshot_reply", 91)
