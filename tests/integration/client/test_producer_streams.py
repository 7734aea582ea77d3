"""Tests that the producer accumulates unkeyed messages while a small batch is in flight."""

import asyncio

import pytest

from dledger.client.producer import accumulator
from dledger.message import Message
from tests.support.fake_broker import Fault
from tests.support.scripted_producer import run_producer

pytestmark = pytest.mark.virtual_time

SMALL = Message("t", b"x")


@pytest.fixture(autouse=True)
def treat_all_responses_as_fast(monkeypatch):
    monkeypatch.setattr(accumulator, "_STREAM_LATENCY_MAX_S", 60.0)


async def requests_for(producer, messages):
    """Send in one loop iteration and return the number of requests issued at its end."""
    before = producer.statistics().requests
    for message in messages:
        producer.send(message)
    await asyncio.sleep(0)
    return producer.statistics().requests - before


def play(scenario, **settings):
    async def known_and_slow(cluster, producer):
        for queue in await producer.queues("t"):
            await producer.send(SMALL, queue=queue)
        for group in cluster.groups.values():
            group.batch_sizes.clear()
            group.send_delay_s = 0.2
        await scenario(cluster, producer)
        await producer.wait_idle()
        assert producer.statistics().failed == 0

    run_producer(known_and_slow, **settings)


def test_messages_behind_a_small_batch_are_sent_together_on_its_response():
    async def scenario(cluster, producer):
        assert [await requests_for(producer, [SMALL] * n) for n in (2, 1, 3)] == [1, 0, 0]
        await producer.wait_idle()
        assert cluster.group.batch_sizes == [2, 4]

    play(scenario)


def test_a_sender_woken_by_the_response_joins_the_pending_batch():
    async def scenario(cluster, producer):
        first, _ = producer.send(SMALL), producer.send(SMALL)
        await asyncio.sleep(0)
        producer.send(SMALL)
        await first
        await producer.send(SMALL)
        assert cluster.group.batch_sizes == [2, 2]

    play(scenario)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ([SMALL], [SMALL]),
        ([Message("t", bytes(2000))] * 140, [SMALL]),
        ([SMALL] * 257, [SMALL]),
        ([SMALL] * 2, [Message("t", bytes(5000))]),
        ([SMALL] * 2, [SMALL] * 501),
    ],
    ids=[
        "behind a lone one",
        "behind a large batch",
        "behind many",
        "one that travels alone",
        "a burst",
    ],
)
def test_messages_are_not_held_back_if_batching_gains_nothing(first, second):
    async def scenario(_cluster, producer):
        assert await requests_for(producer, first) == 1
        assert await requests_for(producer, second) == 1

    play(scenario)


def test_messages_are_not_held_back_if_responses_are_slow(monkeypatch):
    monkeypatch.setattr(accumulator, "_STREAM_LATENCY_MAX_S", 0.1)

    async def scenario(_cluster, producer):
        await producer.send(SMALL)
        assert [await requests_for(producer, [SMALL] * 2) for _ in range(2)] == [1, 1]

    play(scenario)


def test_flush_does_not_wait():
    async def scenario(_cluster, producer):
        assert [await requests_for(producer, [SMALL] * 2) for _ in range(2)] == [1, 0]
        before = producer.statistics().requests
        producer.flush()
        assert producer.statistics().requests == before + 1

    play(scenario)


def test_each_broker_group_has_its_own_stream():
    async def scenario(_cluster, producer):
        assert [await requests_for(producer, [SMALL] * 2) for _ in range(3)] == [1, 1, 0]

    play(scenario, group_names=("broker-a", "broker-b"))


def test_messages_do_not_wait_for_the_retries_of_an_earlier_batch():
    async def scenario(cluster, producer):
        cluster.group.replicas[cluster.group.leader].faults.append(Fault())  # no response
        first, _ = producer.send(SMALL), producer.send(SMALL)
        await asyncio.sleep(0)
        await producer.send(SMALL)
        assert not first.done()

    play(scenario)
