"""Files of broadcasting consumers: whoever takes one up misses nothing."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import cast

import pytest

from dledger.client.cluster.session import ClientSession
from dledger.client.consumer.local_offsets import LocalOffsets
from dledger.model import MessageQueue

QUEUES = [MessageQueue("t", "broker-a", number) for number in range(2)]


class Clock:
    """All of a session that local offsets need."""

    def __init__(self) -> None:
        self.now_ms = 1_000_000

    def wall_ms(self) -> int:
        return self.now_ms


class Machine:
    """Consumers of one group on one machine, which are started and end."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.clock = Clock()
        self.started: list[LocalOffsets] = []

    def start(self) -> LocalOffsets:
        self.clock.now_ms += 1000
        session = cast("ClientSession", self.clock)
        self.started.append(LocalOffsets(session, self._directory, "cg"))
        return self.started[-1]

    def read(self, consumer: LocalOffsets, *offsets: int) -> None:
        async def commit() -> None:
            self.clock.now_ms += 1000
            for queue, offset in zip(QUEUES, offsets, strict=True):
                await consumer.commit("cg", queue, offset)
            await consumer.flush()

        asyncio.run(commit())


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    found = Machine(tmp_path)
    yield found
    for consumer in found.started:
        consumer.close()


def committed(consumer: LocalOffsets) -> list[int | None]:
    async def ask() -> list[int | None]:
        return [await consumer.committed("cg", queue) for queue in QUEUES]

    return asyncio.run(ask())


def test_two_that_start_again_in_the_other_order_skip_nothing(machine: Machine) -> None:
    one, two = machine.start(), machine.start()
    machine.read(one, 10, 2)
    machine.read(two, 3, 9)
    one.close()
    two.close()
    again = [machine.start(), machine.start()]
    assert [committed(consumer) for consumer in again] == [[3, 2], [3, 2]]


def test_one_that_starts_again_while_the_other_runs_goes_on_where_it_was(machine: Machine) -> None:
    one, two = machine.start(), machine.start()
    machine.read(one, 10, 10)
    machine.read(two, 3, 3)
    one.close()
    assert committed(machine.start()) == [10, 10]


def test_a_file_from_long_ago_does_not_hold_back_the_one_in_use(machine: Machine) -> None:
    one, two = machine.start(), machine.start()
    machine.read(two, 3, 3)
    two.close()
    one.close()
    for offset in (10, 20):
        one = machine.start()
        machine.read(one, offset, offset)
        one.close()
    assert committed(machine.start()) == [20, 20]


def test_a_life_without_anything_to_read_is_seen_too(machine: Machine) -> None:
    one = machine.start()
    machine.read(one, 5, 5)
    machine.clock.now_ms += 60_000
    two = machine.start()
    machine.read(one, 5, 5)  # nothing new, but it lives
    machine.read(two, 1, 1)
    one.close()
    two.close()
    assert committed(machine.start()) == [1, 1]
