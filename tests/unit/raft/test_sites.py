"""Standbys and switches in groups of real nodes on virtual time."""

import asyncio
import contextlib
import random

import pytest

from dledger.errors import (
    ChangeRefusedError,
    DiskFullError,
    DLedgerError,
    LeadershipLostError,
    PeerRefusedError,
    ReplicaSupersededError,
)
from dledger.raft.config import RaftConfig
from dledger.raft.interfaces import Identity
from dledger.raft.membership import stored_supersession
from tests.support.raft_group import RaftGroup
from tests.support.virtual_loop import run_virtual

EAST, WEST = ["r0", "r1", "r2"], ["r3", "r4", "r5"]


def two_sites(seed=1, **options):
    group = RaftGroup(6, seed, **options)
    group.bootstrap = group.bootstrap.with_active(EAST, voters=EAST)
    return group


async def started(seed=1, **options):
    group = two_sites(seed, **options)
    await group.start()
    await group.put(b"first")
    await group.converged()
    return group


def force(group, name, voters):
    group.nodes[name].force_switch(WEST, voters, lambda _at_ms: b"\x10rewind")


def test_empty_voters_do_not_start_a_group_without_their_standbys():
    async def main():
        group = two_sites()
        await group.start([*EAST, "r3", "r4"])
        await asyncio.sleep(10)
        assert group.leader() is None
        await group.start(["r5"])
        assert (await group.serving_leader()).replica_id in EAST
        await group.stop()

    run_virtual(main())


def test_the_copies_on_standbys_commit_nothing():
    async def main():
        group = await started()
        leader = await group.serving_leader()
        for name in {*EAST} - {leader.replica_id}:
            group.crash(name)
        with pytest.raises(LeadershipLostError):
            await leader.submit(b"\x10on one voter")
        assert all(group.logs[name].durable_index > leader.commit_index for name in WEST)
        await group.stop()

    run_virtual(main())


def test_no_switch_is_forced_from_an_empty_log():
    async def main():
        group = two_sites()
        await group.start(["r3"])
        with pytest.raises(ChangeRefusedError, match="yet to catch up"):
            force(group, "r3", ["r3"])
        await group.stop()

    run_virtual(main())


def test_a_standby_gets_entries_in_batches_and_is_never_promoted():
    async def main():
        group = await started()
        leader, appends = await group.serving_leader(), []
        deliver = group.transports["r3"].deliver
        group.transports["r3"].deliver = lambda *it: (appends.append(it), deliver(*it))
        began = group.loop.time()
        for number in range(500):
            await group.put(b"%d" % number)
        assert len(appends) <= 2 * (group.loop.time() - began) / 0.075 < 100
        await group.converged()
        assert leader.configuration.standbys == tuple(WEST)
        await group.stop()

    run_virtual(main())


@pytest.mark.parametrize("seed", range(5))
def test_a_planned_switch_survives_crashes_and_loses_nothing(seed):
    async def main():
        group, draw, acknowledged = await started(seed, delay_s=0.02), random.Random(seed), []

        stopping = asyncio.Event()

        async def write():
            while not stopping.is_set():
                body = b"%d" % len(acknowledged)
                await group.put(body)
                acknowledged.append(body)
                await asyncio.sleep(0.05)

        writer = asyncio.create_task(write())
        for active in (WEST, EAST):
            async with asyncio.timeout(120):
                while (leader := await group.serving_leader()).configuration.voters != (*active,):
                    with contextlib.suppress(DLedgerError):
                        await leader.changes.switch(active)
                    await asyncio.sleep(draw.uniform(0, 1.5))
                    group.crash(victim := draw.choice(group.ids), power_loss=True)
                    await group.put(b"with one replica down")
                    await group.start([victim])
        stopping.set()
        await writer
        await group.put(b"last")
        await group.converged()
        log = b" ".join(bytes(it.body) for it in group.logs["r3"].read_entries(1, 10**6, 10**9))
        assert acknowledged and all(b"\x10" + body + b" " in log for body in acknowledged)
        assert not group.fatal
        await group.stop()

    run_virtual(main())


def test_a_voter_learns_of_its_demotion_only_once_that_is_committed():
    async def main():
        group = RaftGroup(4)
        await group.start()
        await group.put(b"first")
        await group.converged()
        leader = await group.serving_leader()
        demoted, *others = [name for name in group.ids if name != leader.replica_id]
        for name in others:
            group.network.cut(leader.replica_id, name)
        leader.propose_configuration(leader.configuration.with_demoted(demoted), lambda *_: None)
        await asyncio.sleep(0.25)
        group.crash(leader.replica_id)
        await group.put(b"the other two need its vote")
        await group.stop()

    run_virtual(main())


def test_former_voters_that_follow_a_forced_switch_elect_nobody_among_themselves():
    async def main():
        group = await started()
        group.crash("r4")
        group.crash("r5")
        group.network.isolate("r3")  # it still connects, so the others learn of the switch
        force(group, "r3", WEST)
        await asyncio.sleep(10)
        assert all(group.nodes[name].identity.origin.switches for name in EAST)
        assert group.leader() is None
        group.network.heal()
        await group.start(["r4"])
        await group.put(b"second")
        await group.converged()
        assert group.leader().configuration.standbys == tuple(EAST)
        await group.stop()

    run_virtual(main())


def test_the_time_without_a_leader_begins_again_at_a_forced_switch():
    async def main():
        group = await started()
        for name in (*EAST, "r4", "r5"):
            group.crash(name)
        await asyncio.sleep(10)
        assert group.nodes["r3"].leaderless_s > 9
        force(group, "r3", WEST)
        assert group.nodes["r3"].leaderless_s < 1
        await group.stop()

    run_virtual(main())


def test_a_superseded_replica_stays_fenced_without_its_peers():
    async def main():
        group = await started()
        for name in WEST:
            group.crash(name)
        await group.put(b"lost")
        await group.converged()
        for name in EAST:
            group.crash(name)
        await group.start(WEST)
        force(group, "r3", WEST)
        await group.put(b"second")
        origin = group.nodes["r3"].identity.origin
        for name in WEST:
            group.crash(name)
        await group.start(["r0"])
        group.nodes["r0"].on_routed(origin)
        assert isinstance(group.fatal["r0"], ReplicaSupersededError)
        with pytest.raises(PeerRefusedError):
            group.nodes["r0"].admit(group.nodes["r0"].identity._replace(replica_id="r1"))
        group.crash("r0")
        assert stored_supersession(group.logs["r0"].members).switches == [*origin.switches]
        with pytest.raises(ReplicaSupersededError):
            await group.start(["r0"])

    run_virtual(main())


@pytest.mark.parametrize("name", ["r3", "r4"])
def test_a_lost_incarnation_can_be_assigned_again(name):
    async def main():
        group = await started()
        for lost in EAST:
            group.crash(lost)
        rebuilt = Identity("r0", 1, "rebuilt in the lost time", "r0:1")
        group.nodes[name].admit(rebuilt)
        force(group, "r3", WEST)
        await group.put(b"second")
        await group.converged()
        origin = group.nodes[name].identity.origin
        group.nodes[name].admit(rebuilt._replace(directory_id="rejoined", origin=origin))
        await group.stop()

    run_virtual(main())


def test_a_snapshot_of_the_former_generation_is_not_installed_after_a_forced_switch():
    async def main():
        group = await started(with_snapshots=True)
        group.crash("r4")
        group.crash("r5")
        for body in (b"kept", b"lost"):
            for _ in range(5):
                await group.put(body)
            await group.converged()
            for name in group.nodes:
                group.snapshots[name].take()
            if body == b"kept":
                group.crash("r3")
        group.snapshots["r4"].install_delay_s = 10
        await group.start(["r4"])
        await asyncio.sleep(2)
        for name in EAST:
            group.crash(name)
        await group.start(["r3"])
        force(group, "r3", ["r3"])
        await asyncio.sleep(40)
        assert not group.fatal
        assert b"lost" not in b"".join(body for *_, body in group.machines["r4"].applied)
        await group.converged()
        await group.stop()

    run_virtual(main())


def test_a_forced_switch_records_the_size_of_the_entries_that_may_be_uncommitted():
    async def main():
        group = await started()
        leader = await group.serving_leader()
        for name in {*EAST} - {leader.replica_id}:
            group.crash(name)
        log = group.logs["r3"]
        committed_end = log.offset_end
        leader.propose(b"\x10uncommitted", lambda _result, _error: None)
        await asyncio.sleep(5)
        force(group, "r3", ["r3"])
        [switch] = group.nodes["r3"].identity.origin.switches
        assert switch.physical_offset - switch.unsure_bytes <= committed_end
        assert committed_end < switch.physical_offset
        await group.stop()

    run_virtual(main())


@pytest.mark.parametrize("seed", range(5))
def test_one_standby_keeps_a_usable_log_while_the_others_copy_a_snapshot(seed):
    async def main():
        config = RaftConfig(window_bytes=65_536, append_bytes_max=65_536)  # copying takes seconds
        group = await started(seed, config=config, with_snapshots=True, delay_s=0.02)
        for name in WEST:
            group.crash(name)
        for _ in range(60):
            await group.put(bytes(65_536))
        await group.converged()
        for name in EAST:
            group.snapshots[name].take(keep=50)
        await group.start(WEST)
        await copy_with_a_usable_standby(group)

    run_virtual(main())


async def copy_with_a_usable_standby(group):
    async with asyncio.timeout(30):
        while not all(group.snapshots[name].installed for name in WEST):
            await asyncio.sleep(0.001)
            assert any(group.nodes[name].position.is_usable for name in WEST)
    await group.converged()
    await group.stop()


async def with_frozen_standbys(seed, pause_s):
    """Return a group whose standbys need snapshots after a pause with open connections."""
    config = RaftConfig(window_bytes=65_536, append_bytes_max=65_536)
    group = await started(seed, config=config, with_snapshots=True, delay_s=0.02)
    for name in WEST:
        group.network.isolate(name)
    for _ in range(60):
        await group.put(bytes(65_536))
    await asyncio.sleep(pause_s)
    for name in EAST:
        group.snapshots[name].take(keep=50)
    group.network._cut.clear()
    return group


@pytest.mark.parametrize("seed", range(3))
def test_standbys_that_were_frozen_for_long_do_not_count_as_stuck(seed):
    async def main():
        await copy_with_a_usable_standby(await with_frozen_standbys(seed, 70))

    run_virtual(main())


@pytest.mark.parametrize("fault", ["no space", "no response"])
def test_a_standby_does_not_wait_for_one_that_cannot_copy_its_snapshot(fault):
    def refuse(*_arguments):
        raise DiskFullError("no space for a snapshot")

    async def main():
        group = await started(with_snapshots=True, delay_s=0.02)
        for name in WEST:
            group.crash(name)
        for _ in range(10):
            await group.put(b"deleted")
        await group.converged()
        for name in EAST:
            group.snapshots[name].take()
        group.snapshots["r3"].receive = refuse
        await group.start(["r3"])
        await asyncio.sleep(2)
        if fault == "no response":
            group.network.isolate("r3")
        await group.start(["r4"])
        await asyncio.sleep(30)
        assert not group.snapshots["r4"].installed
        await asyncio.sleep(40)
        assert group.nodes["r4"].position == group.leader().position
        await group.stop()

    run_virtual(main())


@pytest.mark.parametrize("seed", range(3))
def test_a_standby_whose_report_of_an_installation_is_lost_does_not_count_as_usable(seed):
    async def main():
        group = await with_frozen_standbys(seed, 5)
        transmit = group.network.transmit

        def lossy(sender, receiver, message):
            is_report = message["type"] == "snapshot_reply" and message["first_index"]
            return bool(is_report) or transmit(sender, receiver, message)

        group.network.transmit = lossy
        await copy_with_a_usable_standby(group)

    run_virtual(main())
