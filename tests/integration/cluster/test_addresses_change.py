"""Tests that a broker group learns the new addresses of replicas that have moved."""

import asyncio

import pytest

from tests.integration.broker.test_broker_group import bodies
from tests.support.brokers import (
    InspectableBroker,
    TestClient,
    config_for,
    make_leader,
    replica_entries,
    serving_leader,
)
from tests.support.waiting import until

pytestmark = pytest.mark.steady_time


async def start(directory, entries, *ids):
    """Start the given replicas, or all of them, with the same replica list."""
    brokers = {}
    for replica_id in ids or [entry["id"] for entry in entries]:
        brokers[replica_id] = InspectableBroker(config_for(directory, replica_id, entries))
        await brokers[replica_id].start()
    return brokers


async def stop(brokers):
    await asyncio.gather(*(broker.stop() for broker in brokers.values()))


def places(broker):
    members = broker.raft.committed_configuration.members
    return {member.id: (member.address, member.raft_address) for member in members}


async def settle(brokers, entries):
    """Wait until every replica knows every address."""
    expected = {entry["id"]: (entry["address"], entry["raft_address"]) for entry in entries}
    for broker in brokers.values():
        await until(lambda broker=broker: places(broker) == expected, "the addresses are known", 20)


async def test_a_replica_rejoins_at_a_new_address_without_an_election(tmp_path):
    entries = replica_entries(3)
    brokers = await start(tmp_path, entries)
    leader = await serving_leader(brokers)
    client = TestClient(leader.address)
    assert (await client.send("t", b"before")).code == 0
    term = leader.raft.term
    gone = next(name for name, broker in brokers.items() if broker is not leader)
    await brokers.pop(gone).stop()
    # Only the moved replica's own configuration has the new address.
    number = [entry["id"] for entry in entries].index(gone)
    moved = list(entries)
    moved[number] = {**replica_entries(1)[0], "id": gone}
    brokers |= await start(tmp_path, moved, gone)
    await settle(brokers, moved)
    assert (leader.raft.is_serving, leader.raft.term) == (True, term)
    assert (await client.send("t", b"after")).code == 0
    back = TestClient(moved[number]["address"])

    async def has_all():
        return bodies(await back.pull("t")) == [b"before", b"after"]

    await until(has_all, "it has what was sent meanwhile")
    # Followers forward requests to the leader's new address.
    await make_leader(brokers, gone)
    assert (await client.send("t", b"passed on")).code == 0
    await client.close()
    await back.close()
    await stop(brokers)


async def test_all_replicas_can_move_after_a_membership_change(tmp_path):
    entries = replica_entries(3)
    brokers = await start(tmp_path, entries)
    leader = await serving_leader(brokers)
    client = TestClient(leader.address)
    assert (await client.send("t", b"kept")).code == 0
    follower = next(name for name, broker in brokers.items() if broker is not leader)
    await until(
        lambda: all(peer["connected"] for peer in leader.raft.peer_progress().values()),
        "the leader reaches both: no change would leave it alone",
    )
    changed = await leader.raft.changes.remove(follower)
    assert changed.index
    await until(lambda: brokers[follower].failure, "it learns that it was removed")
    await stop(brokers)
    await client.close()
    # The membership now comes from the log, which has the old addresses.
    moved = replica_entries(3)
    left = [entry["id"] for entry in entries if entry["id"] != follower]
    brokers = await start(tmp_path, moved, *left)
    leader = await serving_leader(brokers)
    await settle(brokers, [entry for entry in moved if entry["id"] in left])
    client = TestClient(leader.address)
    assert bodies(await client.pull("t")) == [b"kept"]
    assert (await client.send("t", b"new")).code == 0
    await client.close()
    await stop(brokers)
