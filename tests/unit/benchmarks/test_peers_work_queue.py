"""Tests for the timing and the checks of the work-queue cases."""

import asyncio
import contextlib

import pytest

from benchmarks.peers import work_queue
from benchmarks.peers.work_queue import Tally, Workers, drain


class ListQueue:
    """A work queue in a list, which can repeat a message or drop acks."""

    warm_up = 1.0

    def __init__(self, *, repeated=0, dropped_acks=0):
        self.repeated, self.dropped_acks = repeated, dropped_acks
        self.backlog_at_join = []

    async def create(self, topic):
        self.bodies = []

    async def fill(self, topic, bodies, prefetch):
        self.bodies += bodies[: self.repeated] + bodies

    @contextlib.asynccontextmanager
    async def worker(self, topic, prefetch):
        async def take():
            taken, self.bodies = self.bodies[:prefetch], self.bodies[prefetch:]
            return taken

        self.backlog_at_join.append(len(self.bodies))
        yield take

    async def unacknowledged(self, topic):
        return self.dropped_acks


def test_the_warm_up_and_the_tail_are_not_timed():
    tally = Tally(warm_up=2, timed=3, tail=1)
    for body, now_s in zip(tally.bodies, (0, 50, 51, 52, 56, 100), strict=True):
        tally.add([body], now_s)
    assert tally.throughput() == (3, 6)


def test_the_backlog_is_drained_only_when_all_workers_have_joined():
    queue = ListQueue()
    assert asyncio.run(drain(queue, Workers(3, 1), 10)).messages == 10
    assert queue.backlog_at_join == [20, 19, 18]
    assert queue.bodies == []


@pytest.mark.parametrize(
    ("fault", "text"),
    [("repeated", "message 0 was delivered twice"), ("dropped_acks", "1 of 20 messages are unack")],
)
def test_a_faulty_queue_gets_no_rate(monkeypatch, fault, text):
    monkeypatch.setattr(work_queue, "SETTLE_S", 0)
    with pytest.raises(RuntimeError, match=text):
        asyncio.run(drain(ListQueue(**{fault: 1}), Workers(3, 1), 10))
