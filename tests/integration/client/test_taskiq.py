"""Tests for the Taskiq broker, using Taskiq's own receiver."""

import asyncio
import contextlib
import logging
from contextlib import asynccontextmanager

import pytest
from taskiq import SimpleRetryMiddleware, SmartRetryMiddleware, TaskiqMiddleware
from taskiq.api import run_receiver_task

from dledger import AsyncAdmin, AsyncProducer, Message
from dledger.errors import ConfigError
from dledger.taskiq import DLedgerBroker
from dledger.testing import LocalCluster
from tests.support.waiting import until


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1) as cluster:
        yield cluster


@asynccontextmanager
async def working(broker, **settings):
    """Run a worker, and stop it on exit as SIGTERM would."""
    await broker.startup()
    receiving = asyncio.create_task(run_receiver_task(broker, **settings))
    try:
        yield receiving
    finally:
        receiving.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await receiving
        await broker.shutdown()


def test_tasks_can_be_delayed_and_retried(cluster):
    async def main():
        broker = DLedgerBroker(cluster.nameserver, queue_name="tasks", prefetch=4)
        broker.add_middlewares(SmartRetryMiddleware(default_delay=0.3))
        loop, ran = asyncio.get_running_loop(), []

        @broker.task(retry_on_error=True)
        async def note(name):
            ran.append((name, loop.time()))
            if [other for other, _ in ran].count("again") == 1 and name == "again":
                raise ValueError

        for _ in range(2):  # the Taskiq broker can be restarted
            ran.clear()
            async with working(broker):
                began = loop.time()
                await note.kicker().with_labels(delay=1).kiq("later")
                await note.kiq("again")
                await asyncio.gather(*(note.kiq(number) for number in range(10)))
                await until(lambda: len(ran) == 13)
            at = dict(ran)
            assert at["later"] - began >= 1 and at["again"] - began >= 0.3
            assert {name for name, _ in ran} == {"later", "again", *range(10)}

    asyncio.run(main())


def test_the_task_of_a_dead_worker_is_redelivered(cluster):
    async def main():
        place = {"nameserver": cluster.nameserver, "queue_name": "deaths", "lease_s": 2}
        first, second = DLedgerBroker(**place), DLedgerBroker(**place)
        ran = asyncio.Event()

        @second.task
        async def run():
            ran.set()

        await first.startup()
        await run.kicker().with_broker(first).kiq()
        task = await anext(first.listen())
        for client in (first._consumer, first._producer):
            await client._session.close()  # as the OS does when a process dies
        async with working(second), asyncio.timeout(120):
            await ran.wait()
        assert task.data

    asyncio.run(main())


def test_a_task_dropped_without_an_ack_is_redelivered(cluster, monkeypatch):
    # pytest retains logged exceptions, which would keep the task object alive.
    monkeypatch.setattr(logging.root.manager, "disable", logging.CRITICAL)

    class Broken(TaskiqMiddleware):
        calls = 0

        def pre_execute(self, message):
            self.calls += 1
            if self.calls == 1:
                raise ValueError("no database yet")
            return message

    async def main():
        broker = DLedgerBroker(cluster.nameserver, queue_name="broken", lease_s=1)
        broker.add_middlewares(Broken(), SimpleRetryMiddleware())
        broken, ran = broker.middlewares[0], []

        @broker.task
        async def run(number):
            ran.append(number)

        async with working(broker):
            await run.kiq(1)
            await until(lambda: broken.calls == 1)
            await run.kiq(2)  # makes Taskiq release the first task
            await until(lambda: set(ran) == {1, 2})

    asyncio.run(main())


async def test_unknown_and_unparsable_tasks_are_dead_lettered(cluster):
    place = {"nameserver": cluster.nameserver, "queue_name": "unknown", "prefetch": 4}
    worker, newer = DLedgerBroker(**place), DLedgerBroker(**place)
    ran = asyncio.Event()

    @worker.task
    async def known():
        ran.set()

    @newer.task
    async def added_later(): ...

    async with (
        AsyncProducer(nameserver=cluster.nameserver) as producer,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
    ):

        async def dead_letter_count():
            return sum(queue.count for queue in await admin.dead_letters().queues("unknown"))

        async def has_both():
            return await dead_letter_count() >= 2

        await added_later.kiq()
        await newer.shutdown()
        await producer.send(Message("unknown", b"{oops"))
        async with working(worker):
            await known.kiq()
            await until(ran.is_set)
            await until(has_both)
        assert await dead_letter_count() == 2


def test_invalid_settings_are_rejected():
    for settings in ({"prefetch": 0}, {"prefetch": 33}, {"lease_s": 0.1}):
        with pytest.raises(ConfigError):
            DLedgerBroker("127.0.0.1:1", **settings)
