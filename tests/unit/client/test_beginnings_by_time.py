"""Where a group begins in a queue that could not be asked when its member started."""

import asyncio
from types import SimpleNamespace

import pytest

from dledger import ConsumeFrom, MessageQueue
from dledger.client.consumer.initial_offsets import Beginnings
from tests.support.virtual_loop import run_virtual

QUEUE = MessageQueue("t", "broker-a", 0)


class Offsets:
    """A queue whose offsets are times, so that an answer says which time was looked for."""

    def __init__(self, leader_ms, end=9):
        self.leader_ms = leader_ms
        self._end = end

    async def end(self, queue):
        return self._end, self.leader_ms

    async def at_time(self, queue, timestamp_ms):
        return timestamp_ms


@pytest.mark.parametrize(
    ("leader_ms", "end", "expected"),
    [
        (50_000, 9, 43_000),  # by the leader's clock: ours is an hour ahead
        (None, 9, 3_600_000 - 2_000),  # a broker that says no time: ours, less a skew
        (50_000, 0, 0),
    ],
)
def test_it_begins_at_the_end_of_the_moment_of_its_start(leader_ms, end, expected):
    async def main():
        session = SimpleNamespace(wall_ms=lambda: 3_600_000)
        beginnings = Beginnings(session, "g", ConsumeFrom.LATEST, 0)
        beginnings.started()
        await asyncio.sleep(7)
        beginnings.started()  # only the first time counts
        return await beginnings.first(Offsets(leader_ms, end), QUEUE)

    assert run_virtual(main()) == expected
