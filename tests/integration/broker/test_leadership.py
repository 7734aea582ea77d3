"""Tests of leadership transfer: on request, at shutdown, on a full disk and by preference."""

import asyncio

import pytest

from broker.cluster import raft_setup
from broker.replicated.feature_levels import NEWEST
from dledger.codes import RequestCode, ResponseCode
from tests.support.brokers import InspectableBroker, TestClient, broker_group, serving_leader
from tests.support.loop_time import loop_time
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


def other(brokers, leader):
    return next(broker for broker in brokers.values() if broker is not leader)


async def test_transfer_leader_works_through_any_replica(tmp_path):
    async with broker_group(tmp_path) as brokers:
        old = await serving_leader(brokers)
        target = other(brokers, old)
        client = TestClient(target.address)
        await client.create_topic("t")
        name = target.config.replica_id
        answer = await client.call(RequestCode.TRANSFER_LEADER, {"replicaId": name})
        assert (answer.code, answer.ext.get("replicaId")) == (0, name)
        assert (await serving_leader(brokers)) is target
        assert (await client.send("t", b"x")).code == 0
        refused = await client.call(RequestCode.TRANSFER_LEADER, {"replicaId": "nobody"})
        assert refused.code == ResponseCode.INVALID_PARAMETER
        again = await client.call(RequestCode.TRANSFER_LEADER)
        assert again.code == 0
        assert (await serving_leader(brokers)) is not target
        await client.close()


async def test_sends_continue_through_a_graceful_stop_of_the_leader(tmp_path):
    slow = {
        "heartbeat_ms": 100,
        "election_timeout_min_ms": 1500,
        "election_timeout_max_ms": 2000,
        "check_quorum_ms": 2500,
        "reset_election_max_ms": 1500,
    }
    async with broker_group(tmp_path, raft=slow) as brokers:
        leader = await serving_leader(brokers)
        client = TestClient(other(brokers, leader).address)
        await client.create_topic("t")
        gaps, codes = [], []

        async def produce(clock):
            for number in range(600):
                started = clock.seconds
                codes.append((await client.send("t", b"%d" % number)).code)
                gaps.append(clock.seconds - started)
                await asyncio.sleep(0.001)

        async with loop_time() as clock:
            producing = asyncio.create_task(produce(clock))
            await until(lambda: len(codes) > 50, "some are sent")
            brokers.pop(leader.config.replica_id)
            await leader.stop()
            await producing
        # Not one send failed, and none waited for an election timeout.
        assert set(codes) == {0}
        assert max(gaps) < 1.0, max(gaps)
        await client.close()


async def test_the_preferred_replica_leads_again_when_it_is_back(tmp_path):
    preferred = "broker-a-1"
    timing = {"preferred_leader_stable_s": 0.3, "drain_s": 0.5}
    async with broker_group(tmp_path, preferred_leader=preferred, timing=timing) as brokers:
        await until(lambda: brokers[preferred].raft.is_serving, "the preferred replica leads")
        config = brokers[preferred].config
        await brokers.pop(preferred).stop()
        await serving_leader(brokers)
        brokers[preferred] = InspectableBroker(config)
        await brokers[preferred].start()
        await until(lambda: brokers[preferred].raft.is_serving, "it leads again")


async def test_a_leader_with_a_full_disk_transfers_leadership(tmp_path):
    timing = {"disk_check_s": 0.1, "drain_s": 0.5}
    async with broker_group(tmp_path, timing=timing) as brokers:
        leader = await serving_leader(brokers)
        client = TestClient(other(brokers, leader).address)
        await client.create_topic("t")
        assert (await client.send("t", b"before")).code == 0
        leader._fs.free_bytes = lambda _path: 0
        await until(lambda: not leader.raft.is_serving, "it hands over")
        new = await serving_leader(brokers)
        assert new is not leader
        answer = await client.send("t", b"after")
        assert answer.code == 0, answer.remark
        del leader._fs.free_bytes
        await client.close()


async def test_a_new_broker_group_raises_its_level_as_soon_as_it_serves(tmp_path, monkeypatch):
    monkeypatch.setattr(raft_setup, "LEVEL_CHECK_S", 3600)
    async with broker_group(tmp_path, 1) as brokers:
        await until(lambda: brokers["broker-a-0"].store.level == NEWEST)
