"""Tests that auto-ack never acknowledges an unprocessed message, in any form of iteration.

Each form reads the messages 0, 1 and 2 and fails on 1. The exception is caught inside `with`.
"""

import asyncio
import contextlib
import csv
import itertools

import pytest

from tests.support.consuming import committed, consumer, fill, running, sync_consumer
from tests.support.fake_cluster import FakeCluster

pytestmark = pytest.mark.steady_time

FAILURES = (ValueError, csv.Error, ExceptionGroup)


def process(message):
    if message.body == b"1":
        raise ValueError
    return message


def rows(message):
    yield process(message)


def inner_csv_reader(reader):
    for message in reader:
        for _ in csv.reader(['a,"b"c' if message.body == b"1" else "a,b"], strict=True):
            pass


def inner_generator(reader):
    for message in reader:
        for _ in rows(message):
            pass


def mapped(reader):
    for _ in map(process, reader):
        pass


def dropped_by_zip(reader):
    for _ in zip(reader, range(1), strict=False):
        pass


def yield_from(reader):
    def all_rows():
        for message in reader:
            yield from rows(message)

    for _ in all_rows():
        pass


def saved_enumerate(reader):
    numbered = enumerate(reader)
    for _, message in numbered:
        process(message)


def saved_generator(reader):
    messages = (message for message in reader)
    for message in messages:
        process(message)


def generator_in_sum(reader):
    sum(1 for message in reader if process(message))


def next_in_while(reader):
    messages = iter(reader)
    while True:
        process(next(messages))


FORMS = [
    inner_csv_reader,
    inner_generator,
    mapped,
    dropped_by_zip,
    yield_from,
    saved_enumerate,
    saved_generator,
    generator_in_sum,
    next_in_while,
]


@pytest.mark.parametrize("form", FORMS)
def test_leaving_the_consumer_does_not_commit_the_failed_message(form):
    with running(3) as cluster:
        with sync_consumer(cluster) as reader, contextlib.suppress(*FAILURES):
            form(reader)
        assert committed(cluster) == {0: 1}


@pytest.mark.parametrize("form", FORMS)
def test_the_next_loop_gets_the_failed_message(form):
    with running(3) as cluster, sync_consumer(cluster, ordered=True) as reader:
        with contextlib.suppress(*FAILURES):
            form(reader)
        assert reader.poll(30).body == b"1"


@pytest.mark.parametrize("form", [inner_csv_reader, inner_generator, yield_from])
def test_commit_does_not_acknowledge_a_message_that_is_known_to_have_failed(form):
    with running(3) as cluster, sync_consumer(cluster) as reader:
        with contextlib.suppress(*FAILURES):
            form(reader)
        reader.commit()
        assert committed(cluster) == {0: 1}


def test_an_iterator_that_is_still_alive_does_not_commit_the_failed_message():
    with running(3) as cluster:
        with sync_consumer(cluster) as reader:
            numbered = enumerate(reader)
            with contextlib.suppress(ValueError):
                for _, message in numbered:
                    process(message)
        assert committed(cluster) == {0: 1}


@pytest.mark.parametrize("wrap", [lambda reader: reader, enumerate, lambda r: (m for m in r)])
def test_break_commits(wrap):
    with running(3) as cluster:
        with sync_consumer(cluster) as reader:
            for item in wrap(reader):
                print(item)
                break
        assert committed(cluster) == {0: 1}


@pytest.mark.parametrize(
    "read", [lambda reader: next(iter(reader)), lambda reader: list(itertools.islice(reader, 1))]
)
def test_commit_acknowledges_a_message_with_an_unknown_outcome(read):
    with running(3) as cluster, sync_consumer(cluster) as reader:
        read(reader)
        reader.commit()
        assert committed(cluster) == {0: 1}


def test_a_message_with_an_unknown_outcome_can_be_acked_manually():
    with running(3) as cluster:
        with sync_consumer(cluster, manual_ack=True) as reader:
            messages = [next(iter(reader)) for _ in range(3)]
            assert [reader.ack(message) for message in messages] == [True] * 3
        assert committed(cluster) == {0: 3}


async def inner_async_generator(reader):
    async def async_rows(message):
        yield process(message)

    async for message in reader:
        async for _ in async_rows(message):
            pass


async def decoded(reader):
    async for message in reader:
        yield message


async def outer_async_generator(reader):
    async for message in decoded(reader):
        process(message)


async def closed_async_generator(reader):
    async with contextlib.aclosing(decoded(reader)) as messages:
        async for message in messages:
            process(message)


async def anext_in_while(reader):
    messages = aiter(reader)
    while True:
        process(await asyncio.wait_for(anext(messages), 30))


async def concurrent_anext(reader):
    messages = aiter(reader)
    process(await anext(messages))
    for message in await asyncio.gather(anext(messages), anext(messages)):
        process(message)


async def task_that_catches_the_exception(reader):
    async def work():
        with contextlib.suppress(ValueError):
            await anext_in_while(reader)

    await asyncio.create_task(work())
    await reader.commit()


@pytest.mark.parametrize(
    "form",
    [
        inner_async_generator,
        outer_async_generator,
        closed_async_generator,
        anext_in_while,
        concurrent_anext,
        task_that_catches_the_exception,
    ],
)
def test_leaving_the_async_consumer_does_not_commit_the_failed_message(form):
    async def main():
        async with FakeCluster() as cluster:
            await fill(cluster, 3)
            async with consumer(cluster) as reader:
                with contextlib.suppress(*FAILURES):
                    await form(reader)
            assert committed(cluster) == {0: 1}

    asyncio.run(main())
