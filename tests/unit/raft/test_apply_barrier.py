"""Raft apply barrier: the leader waits a bounded time for followers to apply a change."""

import asyncio

from dledger.raft.config import RaftConfig
from dledger.raft.engine import Engine
from tests.support.raft_group import RaftGroup
from tests.support.virtual_loop import run_virtual

LIMIT_S = RaftConfig().check_quorum_ms / 1000
AT_ONCE_S = 0.01  # one round trip; shorter than the followers' apply delay


class Released(Engine):
    """Engine of an older release, which ignores the `awaited` field."""

    def _on_append(self, node, message):
        super()._on_append(node, {k: v for k, v in message.items() if k != "awaited"})


def in_group(size=3, **options):
    def decorate(scenario):
        async def run():
            group = RaftGroup(size, **options)
            await group.start()
            leader = await group.serving_leader()
            await scenario(group, leader, [name for name in group.ids if name != leader.replica_id])
            assert not group.fatal
            await group.stop()

        return lambda: run_virtual(run())

    return decorate


async def change(group, leader):
    """Submit a change and return the duration of the following barrier."""
    await leader.submit(b"\x10change")
    began = group.loop.time()
    await leader.apply_barrier()
    return group.loop.time() - began


def behind(group, leader):
    return [name for name, node in group.nodes.items() if node.applied_index < leader.applied_index]


@in_group(5)
async def test_all_have_applied_after_one_round_trip(group, leader, followers):
    assert await change(group, leader) < AT_ONCE_S
    assert behind(group, leader) == []
    await leader.submit(b"\x10message")
    await asyncio.sleep(AT_ONCE_S)
    assert behind(group, leader) == followers  # only a barrier makes followers apply immediately


@in_group(1)
async def test_a_single_replica_does_not_wait(group, leader, followers):
    assert await change(group, leader) == 0


@in_group()
async def test_the_barrier_waits_for_a_follower_outside_the_quorum(group, leader, followers):
    group.pause(followers[0])
    group.loop.call_later(0.2, group.resume, followers[0])
    assert await change(group, leader) < 0.2 + AT_ONCE_S
    assert behind(group, leader) == []


@in_group()
async def test_a_follower_with_a_slow_disk_delays_one_change(group, leader, followers):
    await group.converged()
    group.logs[followers[0]].sync_delay_s = 2.0
    assert LIMIT_S <= await change(group, leader) < LIMIT_S + 0.1
    assert await change(group, leader) < AT_ONCE_S
    assert behind(group, leader) == followers[:1]
    await asyncio.sleep(5.0)
    assert await change(group, leader) >= LIMIT_S  # the follower caught up, so it is awaited again


@in_group()
async def test_a_silent_follower_is_skipped_after_an_election_timeout(group, leader, followers):
    group.pause(followers[0])
    assert await change(group, leader) < group.config.election_timeout_max_ms / 1000 + 0.1
    assert await change(group, leader) < AT_ONCE_S


@in_group()
async def test_a_crashed_follower_causes_no_delay(group, leader, followers):
    group.crash(followers[0])
    assert await change(group, leader) < AT_ONCE_S


@in_group(engine_class=Released)
async def test_followers_of_a_released_version_delay_one_change(group, leader, followers):
    assert await change(group, leader) < LIMIT_S + 0.1
    assert await change(group, leader) < AT_ONCE_S


@in_group()
async def test_a_machine_pause_does_not_time_out_followers(group, leader, followers):
    await leader.submit(b"\x10change")
    group.pause(*group.ids)
    group.loop.call_later(5.0, group.resume, leader.replica_id, *followers)
    await leader.apply_barrier()
    assert behind(group, leader) == []


@in_group()
async def test_losing_leadership_ends_the_wait(group, leader, followers):
    group.pause(followers[0])
    waiting = asyncio.ensure_future(change(group, leader))
    await asyncio.sleep(0.05)
    await leader.transfer_leadership(followers[1])
    assert await waiting < 0.1
    await leader.apply_barrier()


@in_group()
async def test_a_stop_ends_the_wait(group, leader, followers):
    group.pause(followers[0])
    waiting, cancelled = (asyncio.ensure_future(change(group, leader)) for _ in range(2))
    await asyncio.sleep(0.05)
    cancelled.cancel()
    await leader.stop()
    assert await waiting < 0.1
