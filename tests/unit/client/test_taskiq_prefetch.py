"""How many tasks a Taskiq worker fetches at once, and which of them it gives back."""

import asyncio
from types import SimpleNamespace

import pytest

from dledger import taskiq
from dledger.client.leasing.leases import Disposition
from tests.support.virtual_loop import run_virtual

POP_S = 0.005


class Queue:
    """An endless queue, in place of a listener's fetcher and lease manager."""

    def __init__(self):
        self.fetches, self.released, self.taken = [], [], []
        self.empty_after_fetches = None  # the queue is then empty for half a second

    def fetcher(self, _receiver, scheduler, _leases, *, deliver):
        self._scheduler, self._deliver = scheduler, deliver
        return self

    def start(self):
        self._task = asyncio.create_task(self._fetch())

    async def stop(self):
        self._task.cancel()

    async def _fetch(self):
        while True:
            if len(self.fetches) == self.empty_after_fetches:
                await asyncio.sleep(0.5)
            share = await self._scheduler.reserve()
            await asyncio.sleep(POP_S)
            self.fetches.append(share)
            self._deliver([SimpleNamespace(is_lost=False) for _ in range(share)])
            self._scheduler.settle(share)

    def end(self, lease, disposition):
        assert disposition is Disposition.REQUEUE
        self.released.append(lease)

    @property
    def held_count(self):
        return sum(self.fetches) - len(self.released) - len(self.taken)

    def work(self, concurrency, task_s, *, prefetch=None, duration_s=1):
        """Take tasks as Taskiq does; return how many the listener holds at the end."""

        async def take(listener):
            room = asyncio.Semaphore(concurrency)
            while await room.acquire():
                self.taken.append(await listener.next())
                asyncio.get_running_loop().call_later(task_s(len(self.taken)), room.release)

        async def main():
            listener = taskiq._Listener(None, self, prefetch)
            taking = asyncio.create_task(take(listener))
            await asyncio.sleep(duration_s)
            held_count = self.held_count
            taking.cancel()
            await listener.close()
            assert self.held_count == 0
            return held_count

        return run_virtual(main())


@pytest.fixture
def queue(monkeypatch):
    queue = Queue()
    monkeypatch.setattr(taskiq, "Fetcher", queue.fetcher)
    return queue


def test_the_prefetch_grows_with_the_concurrency(queue):
    assert queue.work(100, lambda _: 60) == 0
    assert queue.fetches == [1, 2, 4, 8, 16, 32, 32, 32]
    assert len(queue.taken) == 100


@pytest.mark.parametrize(("prefetch", "fetches"), [(None, [1, 2, 4, 1, 2]), (8, [8] * 5)])
def test_the_default_prefetch_starts_again_after_the_queue_was_empty(queue, prefetch, fetches):
    queue.empty_after_fetches = 3
    queue.work(100, lambda _: 60, prefetch=prefetch)
    assert queue.fetches[:5] == fetches


def test_a_worker_with_long_tasks_fetches_one_for_each_that_ends(queue):
    assert queue.work(4, lambda number: 10 + number, duration_s=60) == 0
    assert queue.fetches[:3] == [1, 2, 4]
    assert set(queue.fetches[3:]) == {1}
    assert len(queue.released) == 3


def test_a_long_task_after_short_ones_does_not_hold_up_the_rest(queue):
    assert queue.work(1, lambda number: 0.001 if number < 100 else 60) == 0
    assert queue.fetches[-1] == taskiq.PREFETCH_MAX


@pytest.mark.parametrize("task_s", [0.001, 0.02, 0.07, 0.3])
def test_tasks_of_a_steady_duration_are_not_given_back(queue, task_s):
    held_count = queue.work(1, lambda _: task_s, duration_s=3)
    assert len(queue.released) == held_count


@pytest.mark.parametrize(("prefetch", "held_count"), [(1, 0), (8, 4)])
def test_an_explicit_prefetch_is_fixed_and_kept(queue, prefetch, held_count):
    assert queue.work(20, lambda _: 60, prefetch=prefetch) == held_count
    assert set(queue.fetches) == {prefetch}


def test_a_worker_that_asks_gets_a_task_even_if_the_hold_ends_first(queue):
    async def main():
        listener = taskiq._Listener(None, queue, None)
        await queue.stop()
        asking = asyncio.create_task(listener.next())
        await asyncio.sleep(0)
        first, second = SimpleNamespace(is_lost=False, n=1), SimpleNamespace(is_lost=False, n=2)
        listener._arrived([first, second])
        listener._shrink()
        assert (await asking, queue.released) == (first, [second])

    run_virtual(main())
