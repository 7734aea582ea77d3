"""Tests for time-based initial offsets of queues that were unreachable at consumer start."""

import asyncio
from types import SimpleNamespace

import pytest

from dledger import ConsumeFrom, MessageQueue
from dledger.client.consumer.initial_offsets import InitialOffsets
from tests.support.virtual_loop import run_virtual

QUEUE = MessageQueue("t", "broker-a", 0)


class Offsets:
    """A fake offset lookup that returns the requested timestamp as the offset."""

    def __init__(self, leader_ms, end=9):
        self.leader_ms = leader_ms
        self._end = end

    async def end(self, queue):
        return self._end, self.leader_ms

    async def subscription_time(self, group, queue):
        return None

    async def at_time(self, queue, timestamp_ms):
        return timestamp_ms


@pytest.mark.parametrize(
    ("leader_ms", "end", "expected"),
    [
        (50_000, 9, 43_000),  # uses the leader's clock; the client's is an hour ahead
        (None, 9, 3_600_000 - 2_000),  # no broker time: client clock minus a skew margin
        (50_000, 0, 0),
    ],
)
def test_the_initial_offset_is_the_end_offset_at_start_time(leader_ms, end, expected):
    async def main():
        session = SimpleNamespace(wall_ms=lambda: 3_600_000)
        beginnings = InitialOffsets(session, "g", ConsumeFrom.LATEST, 0, is_shared=True)
        beginnings.started()
        await asyncio.sleep(7)
        beginnings.started()  # only the first call counts
        return await beginnings.first(Offsets(leader_ms, end), QUEUE)

    assert run_virtual(main()) == expected
