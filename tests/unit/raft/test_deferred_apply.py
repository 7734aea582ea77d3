"""Deferred apply: the Raft leader batches entries whose response has already been sent."""

import asyncio

import pytest

from dledger.raft.config import RaftConfig
from dledger.raft.node import DEFERRED_APPLY_BYTES_MAX, DEFERRED_APPLY_COUNT_MAX
from tests.support.raft_group import RaftGroup
from tests.support.virtual_loop import run_virtual

DELAY_S = RaftConfig().apply_delay_ms / 1000


async def started():
    group = RaftGroup(3, delay_s=0.0001, sync_delay_s=0.0001)
    await group.start()
    await group.put(b"first")
    await group.converged()
    return group, await group.serving_leader()


async def propose_until_committed(leader, body=b"", *, may_wait=True, callback=lambda *_: None):
    """Propose an entry and return the number of unapplied entries once it commits."""
    heard = asyncio.get_running_loop().create_future()

    def on_committed():
        heard.set_result(None)  # a second call raises and stops the replica
        return may_wait

    leader.propose(b"\x10" + body, callback, on_committed)
    await heard
    return unapplied(leader)


def unapplied(leader):
    return leader.commit_index - leader.applied_index


def test_deferred_entries_are_applied_within_the_delay():
    async def main():
        group, leader = await started()
        errors = []
        for number in range(5):
            assert (
                await propose_until_committed(leader, callback=lambda _, e: errors.append(e))
                == number + 1
            )
            await asyncio.sleep(DELAY_S / 8)
        assert errors == []
        await asyncio.sleep(DELAY_S / 2)
        assert (unapplied(leader), errors, group.fatal) == (0, [None] * 5, {})
        await group.stop()

    run_virtual(main())


def test_deferred_entries_are_limited_by_count_and_size():
    async def main():
        group, leader = await started()
        counts = [await propose_until_committed(leader) for _ in range(DEFERRED_APPLY_COUNT_MAX)]
        assert counts == [*range(1, DEFERRED_APPLY_COUNT_MAX), 0]
        half = bytes(DEFERRED_APPLY_BYTES_MAX // 2)
        assert [await propose_until_committed(leader, half) for _ in range(3)] == [1, 0, 1]
        await group.stop()

    run_virtual(main())


async def _force_apply(leader):
    leader.apply_deferred()


@pytest.mark.parametrize(
    "event",
    [
        _force_apply,
        lambda leader: leader.read_barrier(),
        lambda leader: leader.submit(b"\x10"),
        lambda leader: propose_until_committed(leader, may_wait=False),
        lambda leader: leader.transfer_leadership(),
        lambda leader: leader.stop(),
    ],
    ids=["asked", "read", "other entry", "awaited entry", "hand-over", "stop"],
)
def test_deferred_entries_are_applied_immediately_on_demand(event):
    async def main():
        group, leader = await started()
        began = group.loop.time()
        assert await propose_until_committed(leader) == 1
        index = leader.commit_index
        await event(leader)
        assert leader.applied_index >= index
        assert group.loop.time() - began < DELAY_S / 2
        await group.stop()

    run_virtual(main())


def test_no_early_response_behind_an_entry_that_may_change_the_result():
    async def main():
        group, leader = await started()
        seen = []
        group.pause(leader.replica_id)  # the three entries then commit together
        before = leader.applied_index
        leader.propose(b"\x10deletes the topic", lambda *_: None)
        for _ in range(2):
            leader.propose(b"\x10", lambda *_: None, lambda: seen.append(leader.applied_index))
        await asyncio.sleep(0.002)
        group.resume(leader.replica_id)
        await group.converged()
        assert leader.applied_index == before + 3
        assert before not in seen
        await group.stop()

    run_virtual(main())


def test_applying_from_a_callback_applies_nothing_twice():
    async def main():
        group, leader = await started()

        def on_committed():
            leader.apply_deferred()
            return False

        await propose_until_committed(leader)
        leader.propose(b"\x10", lambda *_: leader.apply_deferred(), on_committed)
        await group.converged()
        assert group.fatal == {}
        await group.stop()

    run_virtual(main())
