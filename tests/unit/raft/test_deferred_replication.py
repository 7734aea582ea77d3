"""Deferred replication: followers outside the quorum get entries late, unless needed."""

import asyncio
from collections import Counter

import pytest

from dledger.errors import ConfigError
from dledger.raft.config import RaftConfig
from dledger.raft.replication import DEFERRED_BYTES_MAX
from tests.support.raft_group import RaftGroup
from tests.support.virtual_loop import run_virtual

CONFIG = RaftConfig()
PATIENCE_S = CONFIG.spare_patience_ms / 1000


async def busy_group(size=3, *, delay_s=0.0002, **settings):
    """Commit 100 entries and return the group, its leader and the appends per follower."""
    group = RaftGroup(size, delay_s=delay_s, sync_delay_s=0.0002, config=RaftConfig(**settings))
    await group.start()
    await group.put(b"first")
    await group.converged()
    leader = await group.serving_leader()
    appends = Counter()
    transport = group.transports[leader.replica_id]
    send = transport.send

    def counted(peer_id, message):
        appends[peer_id] += "records" in message
        return send(peer_id, message)

    transport.send = counted
    for number in range(100):
        await leader.submit(b"\x10%d" % number)
    return group, leader, appends


def up_to_date_followers(group, leader):
    """Return the followers that have the whole log."""
    last = group.logs[leader.replica_id].last_index
    others = [name for name in group.ids if name != leader.replica_id]
    return [name for name in others if group.logs[name].last_index == last]


@pytest.mark.parametrize(("size", "needed"), [(3, 1), (5, 2)])
def test_followers_outside_the_quorum_get_entries_in_batches(size, needed):
    async def main():
        group, leader, appends = await busy_group(size)
        assert 100 * needed <= appends.total() < 100 * needed + 10 * (size - 1 - needed)
        assert len(up_to_date_followers(group, leader)) == needed
        await asyncio.sleep((CONFIG.commit_notice_ms + CONFIG.apply_delay_ms + 5) / 1000)
        assert {each.applied_index for each in group.machines.values()} == {leader.applied_index}
        await group.stop()

    run_virtual(main())


def test_a_deferred_follower_has_bounded_lag_under_load():
    async def main():
        group, leader, _ = await busy_group(heartbeat_ms=99)
        proposed_at = {}
        for _ in range(300):
            await leader.submit(b"\x10")
            proposed_at[leader.applied_index] = now = group.loop.time()
            lacked = min(log.last_index for log in group.logs.values()) + 1
            assert now - proposed_at.get(lacked, now) <= CONFIG.spare_delay_ms / 1000
        await group.stop()

    run_virtual(main())


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("fault", ["pause", "crash"])
def test_a_stalled_follower_delays_one_commit_by_the_grace_period(size, fault):
    async def main():
        group, leader, _ = await busy_group(size)
        getattr(group, fault)(up_to_date_followers(group, leader)[0])
        took = []
        for _ in range(50):
            began = group.loop.time()
            await leader.submit(b"\x10")
            took.append(group.loop.time() - began)
        assert PATIENCE_S <= took[0] < PATIENCE_S + 0.003
        assert max(took[1:]) < 0.002
        await group.stop()

    run_virtual(main())


@pytest.mark.parametrize("settings", [{"spare_delay_ms": 0}, {"delay_s": 0.01}])
def test_no_follower_is_deferred_if_disabled_or_commits_are_slow(settings):
    async def main():
        group, _, appends = await busy_group(**settings)
        assert list(appends.values()) == [100, 100]
        await group.stop()

    run_virtual(main())


def test_large_entries_are_not_deferred():
    async def main():
        group, leader, _ = await busy_group()
        await leader.submit(b"\x10" * DEFERRED_BYTES_MAX)
        await asyncio.sleep(0.001)
        assert len(up_to_date_followers(group, leader)) == 2
        await group.stop()

    run_virtual(main())


def test_nearly_full_disks_of_deferred_followers_are_reported_promptly(monkeypatch):
    async def main():
        group, leader, _ = await busy_group(spare_delay_ms=1000)
        followers = [name for name in group.ids if name != leader.replica_id]
        for name in followers:
            monkeypatch.setattr(group.logs[name], "reserve", lambda _size: None)  # entry still fits
            group.logs[name].full = True
        await leader.submit(b"\x10")
        await asyncio.sleep(0.001)
        assert leader.full_replicas == followers
        await group.stop()

    run_virtual(main())


def test_acked_entries_survive_failover_with_a_deferred_follower():
    async def main():
        group, leader, _ = await busy_group()
        [holder] = up_to_date_followers(group, leader)
        acknowledged = list(group.machines[leader.replica_id].applied)
        group.crash(leader.replica_id, power_loss=True)
        assert (await group.serving_leader()).replica_id == holder
        await group.converged()
        assert group.machines[holder].applied[: len(acknowledged)] == acknowledged
        await group.stop()

    run_virtual(main())


def test_transfer_to_a_deferred_follower_is_not_delayed():
    async def main():
        group, leader, _ = await busy_group()
        [spare] = set(group.ids) - {leader.replica_id, *up_to_date_followers(group, leader)}
        began = group.loop.time()
        assert await leader.transfer_leadership(spare) == spare
        assert group.loop.time() - began < PATIENCE_S
        await group.stop()

    run_virtual(main())


def test_a_negative_delay_is_rejected():
    with pytest.raises(ConfigError, match="spare_delay_ms"):
        RaftConfig(spare_delay_ms=-1)
