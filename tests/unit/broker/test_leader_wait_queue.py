"""Tests for requests that wait for a leader and resume without blocking the loop."""

import asyncio

import pytest

from broker.forwarding import FIRST, WAKE_BATCH, LeaderWaitQueue

pytestmark = pytest.mark.virtual_time


async def waiting(queue, count):
    """Start `count` waiters. Return a live list of resumed waiters, and the tasks."""
    gone = []

    async def wait(number):
        await queue.wait(60.0)
        gone.append(number)

    tasks = [asyncio.ensure_future(wait(number)) for number in range(count)]
    await asyncio.sleep(0)
    assert len(queue) == count
    return gone, tasks


async def test_a_few_waiters_resume_first_and_the_rest_follow_in_batches():
    queue = LeaderWaitQueue()
    gone, tasks = await waiting(queue, 1000)
    queue.wake_first()
    await asyncio.sleep(0)
    assert gone == list(range(FIRST))
    queue.wake_all()
    while len(gone) < 1000:
        before = len(gone)
        await asyncio.sleep(0)
        assert len(gone) - before <= 2 * WAKE_BATCH
    assert gone == list(range(1000))
    await asyncio.gather(*tasks)


async def test_a_waiter_that_arrives_during_a_release_is_also_resumed():
    queue = LeaderWaitQueue()
    first, tasks = await waiting(queue, 10 * WAKE_BATCH)
    queue.wake_all()
    left = len(queue)
    late = [asyncio.ensure_future(queue.wait(60.0)) for _ in range(WAKE_BATCH)]
    await asyncio.sleep(0)
    assert len(queue) > left - 2 * WAKE_BATCH
    queue.wake_all()
    for _ in range(20):  # loop iterations only; no time passes
        await asyncio.sleep(0)
    assert len(queue) == 0
    await asyncio.gather(*tasks, *late)
    assert len(first) == 10 * WAKE_BATCH


async def test_a_few_waiters_resume_after_each_pause_without_an_event():
    queue = LeaderWaitQueue()
    gone, tasks = await waiting(queue, 3 * FIRST)
    await asyncio.gather(*tasks)
    assert gone == list(range(3 * FIRST))


async def test_a_waiter_is_removed_on_timeout_or_cancellation():
    queue = LeaderWaitQueue()
    await queue.wait(0.01)
    task = asyncio.ensure_future(queue.wait(60.0))
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    assert len(queue) == 0
