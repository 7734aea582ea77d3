"""Tests that a restarted broadcast consumer skips nothing, whichever offset file it gets."""

from __future__ import annotations

import asyncio
import json
from bisect import bisect_left
from collections.abc import Iterator
from pathlib import Path
from typing import cast

import pytest

from dledger.client.cluster.session import ClientSession
from dledger.client.consumer.local_offsets import LocalOffsets
from dledger.model import MessageQueue

HOUR_MS = 3_600_000
QUEUES = [MessageQueue("t", "broker-a", number) for number in range(2)]


class Clock:
    """A fake session that provides only the wall clock."""

    def __init__(self) -> None:
        self.now_ms = 1_000_000

    def wall_ms(self) -> int:
        return self.now_ms


class StoredOffsets(LocalOffsets):
    """An offset file beside a leader whose clock is an hour ahead, and which has these messages."""

    def __init__(self, machine: Machine, directory: Path, name: str) -> None:
        super().__init__(cast("ClientSession", machine.clock), directory, name)
        self._machine = machine

    async def end(self, queue: MessageQueue) -> tuple[int, int | None]:
        return len(self._machine.stored_ms), self._machine.clock.now_ms + HOUR_MS

    async def at_time(self, queue: MessageQueue, timestamp_ms: int) -> int:
        return bisect_left(self._machine.stored_ms, timestamp_ms - HOUR_MS)


class Machine:
    """The consumers of one consumer group that share an offset directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.clock = Clock()
        self.stored_ms = [0] * 1000  # in each queue, on this machine's clock
        self.started: list[LocalOffsets] = []

    def start(self, name: str = "cg") -> LocalOffsets:
        self.clock.now_ms += 1000
        self.started.append(StoredOffsets(self, self._directory, name))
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


def test_two_consumers_restarted_in_any_order_skip_nothing(machine: Machine) -> None:
    one, two = machine.start(), machine.start()
    machine.read(one, 10, 2)
    machine.read(two, 3, 9)
    one.close()
    two.close()
    again = [machine.start(), machine.start()]
    assert [committed(consumer) for consumer in again] == [[3, 2], [3, 2]]


def test_a_consumer_restarted_while_another_runs_resumes_from_its_own_file(
    machine: Machine,
) -> None:
    one, two = machine.start(), machine.start()
    machine.read(one, 10, 10)
    machine.read(two, 3, 3)
    one.close()
    assert committed(machine.start()) == [10, 10]


def test_a_stale_offset_file_does_not_rewind_the_active_one(machine: Machine) -> None:
    one, two = machine.start(), machine.start()
    machine.read(two, 3, 3)
    two.close()
    one.close()
    for offset in (10, 20):
        one = machine.start()
        machine.read(one, offset, offset)
        one.close()
    assert committed(machine.start()) == [20, 20]


def test_an_idle_consumer_still_counts_as_running_concurrently(machine: Machine) -> None:
    one = machine.start()
    machine.read(one, 5, 5)
    machine.clock.now_ms += 60_000
    two = machine.start()
    machine.read(one, 5, 5)  # no progress, but still running
    machine.read(two, 1, 1)
    one.close()
    two.close()
    assert committed(machine.start()) == [1, 1]


def test_a_consumer_goes_back_to_the_messages_that_a_restored_cluster_has_stored(
    machine: Machine,
) -> None:
    first = machine.start()
    machine.read(first, 15, 3)
    machine.clock.now_ms += 60_000
    machine.stored_ms[5:] = [machine.clock.now_ms] * 12
    machine.clock.now_ms += 60_000
    machine.read(first, 15, 3)  # it still runs, with the address of the lost cluster
    first.close()
    machine.start().close()  # it ends before it has reached a broker
    assert committed(machine.start()) == [5, 3]


@pytest.mark.parametrize("overlap", [False, True])
def test_names_that_lead_to_the_same_file_keep_separate_offsets(machine, overlap):
    first = machine.start("a|b")
    machine.read(first, 10, 2)
    if not overlap:
        first.close()
    second = machine.start("a_b")
    assert committed(second) == [None, None]
    machine.read(second, 3, 9)
    if overlap:
        machine.read(first, 10, 3)
    first.close()
    second.close()
    assert committed(machine.start("a_b")) == [3, 9]
    assert committed(machine.start("a|b")) == [10, 2 + overlap]


def test_a_consumer_finds_its_file_after_that_of_another_name_was_deleted(machine):
    first, second = machine.start("a|b"), machine.start("a_b")
    machine.read(second, 3, 9)
    first.close()
    second.close()
    first.path.unlink()
    assert committed(machine.start("a_b")) == [3, 9]


def test_a_file_without_an_owner_is_adopted(machine):
    consumer = machine.start()
    machine.read(consumer, 3, 9)
    consumer.close()
    content = json.loads(consumer.path.read_text())
    del content["owner"]
    consumer.path.write_text(json.dumps(content))
    assert committed(machine.start()) == [3, 9]
    assert json.loads(consumer.path.read_text())["owner"] == "cg"
