"""The order and the cost of early deletions, over a log in memory with random traffic."""

from bisect import bisect_left, bisect_right
from dataclasses import dataclass
from itertools import groupby
from random import Random
from types import SimpleNamespace
from typing import NamedTuple

import pytest

from broker.disk import space_reclaimer
from broker.replicated.feature_levels import NEWEST

SEGMENT, LIMIT = 10, 600  # each message takes one byte
QUEUES, KEPT, DEAD = [(topic, 0) for topic in range(5)], (5, 0), None


class Run(NamedTuple):
    first: int
    stop: int

    def within(self, first, stop):
        return Run(max(first, self.first), min(stop, self.stop))


@dataclass
class Stored:
    origin: int
    position: int
    number: int  # among the deletable messages


class Model:
    """Stands for the log, the state, its index and the queue positions."""

    level, offset_min = NEWEST, 0

    def __init__(self):
        self.messages = {queue: [] for queue in [*QUEUES, KEPT]}
        self.low = dict.fromkeys(self.messages, 0)
        self.retained_offset = self.offset_end = self.deletable_count = 0
        self.index = SimpleNamespace(extents=lambda _queue, first, stop: [Run(first, stop)])

    @property
    def size_bytes(self):
        return self.offset_end - self.retained_offset

    def queue_bounds(self, *queue):
        return self.low[queue], len(self.messages[queue])

    def origin(self, queue, offset):
        return self.messages[queue][offset].origin

    def first_from(self, queue, origin):
        return bisect_left(self.messages[queue], origin, self.low[queue], key=lambda m: m.origin)

    def runs(self, queue, ends):
        messages, offsets = self.messages[queue], range(*self.queue_bounds(*queue))
        for number, (*run,) in groupby(offsets, lambda n: bisect_right(ends, messages[n].position)):
            if number < len(ends):
                yield number, Run(run[0], run[-1] + 1)

    def append(self, queue):
        if queue is not DEAD:
            self.deletable_count += queue != KEPT
            end = self.offset_end
            self.messages[queue].append(Stored(end, end, self.deletable_count))
        self.offset_end += 1

    def evict(self, eviction):
        self.low.update(eviction.minimums)
        live = [each for queue, low in self.low.items() for each in self.messages[queue][low:]]
        for end in eviction.ends:
            for message in live:
                if message.position < end:
                    message.position = self.offset_end
                    self.offset_end += 1
            self.retained_offset = end


def traffic(random):
    """Yield the queue of each message, in phases with different mixes."""
    while True:
        weights = [random.choice([0.01, 1, 1, 20]) for _ in QUEUES]
        shares = random.choice([0, 0, 0.1]), random.choice([0, 0, 0.4, 1])
        weights += [sum(weights) * share for share in shares]
        yield from random.choices([*QUEUES, KEPT, DEAD], weights, k=random.choice([20, 100, 300]))


@pytest.fixture
def model():
    return Model()


@pytest.fixture
def reclaimer(model, monkeypatch):
    async def run(work):
        return work()

    def moved_bytes(_index, _queue, runs):
        return sum(stop - first for first, stop in runs)

    monkeypatch.setattr(space_reclaimer, "moved_bytes", moved_bytes)
    monkeypatch.setattr(space_reclaimer, "unqueued_bytes", lambda *_: 0)
    monkeypatch.setattr(space_reclaimer, "WINDOW_SEGMENTS_MAX", 4)
    gate, tasks = SimpleNamespace(move_room_bytes=1 << 40), SimpleNamespace(health=None)
    context = SimpleNamespace(store=model, log=model, gate=gate, tasks=tasks)
    return space_reclaimer.SpaceReclaimer(context, model, SimpleNamespace(run=run))


@pytest.mark.parametrize("seed", range(12))
async def test_recent_messages_stay_and_the_log_keeps_to_its_limit(model, reclaimer, seed):
    for sent, queue in zip(range(4 * LIMIT), traffic(Random(seed)), strict=False):
        model.append(queue)
        needed = model.size_bytes - len(model.messages[KEPT]) - LIMIT
        if sent % 5 or needed <= 0:
            continue
        assert needed <= 2 * SEGMENT
        eviction = await reclaimer.plan(
            range(model.retained_offset + SEGMENT, model.offset_end, SEGMENT),
            {each: len(model.messages[each]) for each in QUEUES} | {KEPT: 0},
            needed,
            may_delete=True,
            is_disk_short=bool(seed % 2),
            is_stuck=False,
        )
        reclaimer.charge(eviction)
        model.evict(eviction)
        for each, low in eviction.minimums:
            assert model.deletable_count - model.messages[each][low - 1].number > 0.4 * LIMIT
    assert model.low[KEPT] == 0 < sum(model.low.values())
    assert model.offset_end < 5 * sent
