"""Tests of snapshot installation on a replica that lags too far or has lost its data."""

import asyncio
import shutil

import pytest

from broker.cluster.raft_setup import describe
from broker.disk import snapshot_install
from broker.disk.install_marker import read_marker
from broker.disk.join_marker import Joining, move_aside, write_joining
from dledger.errors import ReplicaRemovedError, ReplicaReplacedError, StoreError
from dledger.message import iter_stored
from tests.support.brokers import (
    InspectableBroker,
    TestClient,
    broker_group,
    make_leader,
    serving_leader,
)
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

SMALL = {
    "store": {
        "segment_bytes": 64 * 1024,
        "retention_bytes": 300_000,
        "disk_free_min_bytes": 1,
        "snapshot_interval_s": 1000.0,
    },
    "timing": {"retention_check_s": 0.05, "drain_s": 0.3},
}


async def fill(client, first, count, topic="t"):
    for number in range(first, first + count):
        answer = await client.send(topic, b"%06d" % number + bytes(10_000))
        assert answer.code == 0, answer.remark


async def left_behind(brokers):
    """Stop a follower, write until its next entry is deleted, and return its config."""
    leader = await serving_leader(brokers)
    client = TestClient(leader.address)
    await fill(client, 0, 20)
    victim = next(broker for broker in brokers.values() if broker is not leader)
    config = victim.config
    last = victim.log.last_index
    await brokers.pop(config.replica_id).stop()
    await fill(client, 20, 130)
    await until(
        lambda: all(broker.log.first_index > last + 20 for broker in brokers.values()),
        "what the follower would need is gone",
    )
    await client.close()
    return config


async def check_equal(brokers):
    def equal():
        return (
            len({broker.store.applied_index for broker in brokers.values()}) == 1
            and len({broker.log.last_index for broker in brokers.values()}) == 1
            and len({broker.store.digest() for broker in brokers.values()}) == 1
        )

    await until(equal, "all replicas are equal")
    assert all(broker.failure is None for broker in brokers.values())


async def start(brokers, config):
    brokers[config.replica_id] = broker = InspectableBroker(config)
    await broker.start()
    return broker


async def reject_then_rebuild(brokers, config):
    """Check that a wiped replica is rejected, then prepare it as a new incarnation."""
    name = config.replica_id
    broker = await start(brokers, config)
    async with asyncio.timeout(30):
        failure = await broker.wait_failed()
    assert isinstance(failure, ReplicaReplacedError)
    assert "dledger replica rebuild" in str(failure)
    await brokers.pop(name).stop()
    with pytest.raises(ReplicaRemovedError):  # also on every later start
        await InspectableBroker(config).start()
    raft = (await serving_leader(brokers)).raft
    await raft.changes.remove(name)
    configuration = await raft.changes.add(
        name, config.replica.address, config.replica.raft_address
    )
    assert move_aside(config.data_directory, "then").name == "old-then"
    member = configuration.member(name)
    joining = Joining(name, member.incarnation, describe(configuration))
    write_joining(config.data_directory, joining)


@pytest.mark.parametrize("is_wiped", [False, True])
def test_a_replica_behind_the_log_head_catches_up_from_a_snapshot(tmp_path, is_wiped):
    async def run():
        async with broker_group(tmp_path, **SMALL) as brokers:
            config = await left_behind(brokers)
            if is_wiped:
                shutil.rmtree(config.data_directory)
                await reject_then_rebuild(brokers, config)
            broker = await start(brokers, config)
            await check_equal(brokers)
            assert broker.log.first_index > 1
            await until(
                lambda: read_marker(config.data_directory) is None, "the log has reached the state"
            )
            # The replica can become leader and serve sends and pulls.
            leader = await serving_leader(brokers)
            await until(
                lambda: config.replica_id in leader.raft.configuration.voters, "it counts again"
            )
            assert await make_leader(brokers, config.replica_id) is broker
            client = TestClient(broker.address)
            await fill(client, 150, 3)
            # Entries that came with the snapshot are in one large segment, which retention may have
            # deleted by now. Later messages remain.
            answer = await client.pull("t", 151)
            assert [m.body[:6] for m in iter_stored(answer.body)] == [b"000151", b"000152"]
            await client.close()
            await check_equal(brokers)
            voters = (await serving_leader(brokers)).raft.configuration.voters
            assert len(voters) == 3
            # The replica restarts from its own data.
            await brokers.pop(config.replica_id).stop()
            await start(brokers, config)
            await check_equal(brokers)

    asyncio.run(run())


class Killed(StoreError):
    pass


@pytest.mark.parametrize("step", range(7))
def test_a_replica_recovers_from_a_crash_at_any_installation_step(tmp_path, step, monkeypatch):
    """The installation fails before the given step, and the replica restarts from disk."""

    async def run():
        async with broker_group(tmp_path, **SMALL) as brokers:
            config = await left_behind(brokers)
            victim = await start_dying(brokers, config)
            await asyncio.wait_for(victim.wait_failed(), 20)
            await victim.stop()
            monkeypatch.undo()
            await start(brokers, config)
            await check_equal(brokers)

    async def start_dying(brokers, config):
        broker = InspectableBroker(config)
        await broker.start()
        installer, log, store = broker._services.installer, broker.log, broker.store
        places = [
            (installer._snapshots, "check_received"),
            (snapshot_install, "copy_checked"),
            (snapshot_install, "begin_installation"),
            (log, "reset_to"),
            (store, "replace"),
            (installer._snapshots, "use"),
            (snapshot_install, "end_installation"),
        ]
        owner, name = places[step]

        def dies(*_arguments, **_names):
            raise Killed(f"killed before {name}")

        monkeypatch.setattr(owner, name, dies)
        return broker

    asyncio.run(run())
