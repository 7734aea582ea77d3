"""Tests that installing a snapshot replaces a replica's pending offset resets."""

import asyncio

import pytest

from broker.disk.snapshot_install import Installer
from dledger.codes import RequestCode, ResponseCode
from store.state.feature_tables import OFFSET_RESETS
from tests.integration.broker.test_catch_up import SMALL, check_equal, fill, start
from tests.support.brokers import TestClient, broker_group, make_leader, serving_leader
from tests.support.preconditions import require_kept_state
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

PLACE = {"consumerGroup": "g", "topic": "u", "queueId": 0}


async def commit(client, offset):
    answer = await client.call(
        RequestCode.UPDATE_CONSUMER_OFFSET, {**PLACE, "commitOffset": offset}
    )
    assert answer.code == 0, answer.remark


async def offset_of(client):
    answer = await client.call(RequestCode.QUERY_CONSUMER_OFFSET, PLACE)
    return int(answer.ext["offset"])


async def reset(client, offset):
    header = {"group": "g", "topic": "u", "timestamp": 0, "offset": offset, "queueId": 0}
    answer = await client.call(
        RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, {**header, "isForce": "true"}
    )
    assert answer.code == 0, answer.remark


async def follow(client, leader, offset):
    """Pull from the reset offset and wait until the reset is no longer pending."""
    assert (await client.pull("u", offset)).code == 0
    await until(lambda: not leader.store.rows.scan(OFFSET_RESETS, b""), "followed")


@pytest.fixture
def may_install(monkeypatch):
    """Return an event that snapshot installations wait for."""
    event, install = asyncio.Event(), Installer._install

    async def install_later(*arguments):
        await event.wait()
        return await install(*arguments)

    monkeypatch.setattr(Installer, "_install", install_later)
    return event


@pytest.mark.parametrize(
    ("known", "missed", "committed", "expected"),
    [
        pytest.param(None, 5, 20, 5, id="a reset that it missed holds off old members"),
        pytest.param(5, None, 20, 20, id="one that was followed meanwhile does not come back"),
        pytest.param(18, 0, 4, 4, id="nor one that another has replaced"),
    ],
)
async def test_a_new_leader_uses_the_pending_resets_of_its_snapshot(
    tmp_path, may_install, known, missed, committed, expected
):
    """A follower sees one reset, misses another, installs a snapshot and becomes leader."""

    require_kept_state()
    async with broker_group(tmp_path, **SMALL) as brokers:
        leader = await serving_leader(brokers)
        client = TestClient(leader.address)
        await client.create_topic("u", queues=1)
        for number in range(20):
            await client.send("u", b"%d" % number)
        await commit(client, 20)
        if known is not None:
            await reset(client, known)
        follower = next(broker for broker in brokers.values() if broker is not leader)
        # With unapplied entries at its next start, the follower would forward pulls.
        await until(lambda: follower.store.applied_index == leader.log.last_index, "applied")
        follower.store.flush()
        config, last = follower.config, leader.log.last_index
        await brokers.pop(config.replica_id).crash()
        if known is not None:
            await follow(client, leader, known)
        if missed is not None:
            await reset(client, missed)
            if known is not None:
                await follow(client, leader, missed)
        await fill(client, 0, 150)
        await until(
            lambda: all(broker.log.first_index > last + 20 for broker in brokers.values()),
            "what the follower would need is gone",
        )

        broker = await start(brokers, config)
        await until(lambda: broker.raft.leader_id, "it has a leader, and serves pulls")
        own = TestClient(broker.address)
        # This pull makes the replica cache its pending resets.
        waiting = asyncio.create_task(own.pull("u", 20, group="other", wait_ms=60_000))
        await until(lambda: len(broker._services.pulls.polls.table) == 1, "the pull is parked")
        may_install.set()
        await check_equal(brokers)
        assert broker.log.first_index > 1
        answer = await asyncio.wait_for(waiting, 20)  # returns without a new message
        assert answer.code == ResponseCode.PULL_NOT_FOUND
        assert await make_leader(brokers, config.replica_id) is broker
        await commit(own, committed)
        assert await offset_of(own) == expected
        await own.close()
        await client.close()
