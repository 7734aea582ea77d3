"""Who waits for a leader tries again in an order that leaves the loop to others."""

import asyncio

import pytest

from broker.forwarding import FIRST, PER_TURN, QueueOfWaiting

pytestmark = pytest.mark.usefixtures("steady_time")


async def waiting(queue, count):
    """So many who wait; returns the list of those whose turn has come."""
    gone = []

    async def wait(number):
        await queue.wait(60.0)
        gone.append(number)

    tasks = [asyncio.ensure_future(wait(number)) for number in range(count)]
    await asyncio.sleep(0)
    assert len(queue) == count
    return gone, tasks


async def test_a_few_try_first_and_all_others_follow_in_portions():
    queue = QueueOfWaiting()
    gone, tasks = await waiting(queue, 1000)
    queue.let_first_try()
    await asyncio.sleep(0)
    assert gone == list(range(FIRST))
    queue.let_all_follow()
    while len(gone) < 1000:
        before = len(gone)
        await asyncio.sleep(0)
        assert len(gone) - before <= 2 * PER_TURN
    assert gone == list(range(1000))
    await asyncio.gather(*tasks)


async def test_who_comes_while_others_follow_is_not_forgotten():
    queue = QueueOfWaiting()
    first, tasks = await waiting(queue, 10 * PER_TURN)
    queue.let_all_follow()
    left = len(queue)
    late = [asyncio.ensure_future(queue.wait(60.0)) for _ in range(PER_TURN)]
    await asyncio.sleep(0)
    assert len(queue) > left - 2 * PER_TURN
    queue.let_all_follow()
    for _ in range(20):  # turns, and no pause
        await asyncio.sleep(0)
    assert len(queue) == 0
    await asyncio.gather(*tasks, *late)
    assert len(first) == 10 * PER_TURN


async def test_without_any_event_a_few_try_after_each_pause():
    queue = QueueOfWaiting()
    gone, tasks = await waiting(queue, 3 * FIRST)
    await asyncio.gather(*tasks)
    assert gone == list(range(3 * FIRST))


async def test_nobody_waits_longer_than_wanted_or_after_a_cancellation():
    queue = QueueOfWaiting()
    await queue.wait(0.01)
    task = asyncio.ensure_future(queue.wait(60.0))
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    assert len(queue) == 0
