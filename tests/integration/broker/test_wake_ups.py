"""A message wakes one of the consumers that wait with a notification."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from broker.pop.wake_ups import TIMEOUT_S
from dledger import AsyncAdmin, AsyncProducer, AsyncSimpleConsumer, Message
from dledger.client.leasing import pop_requests
from tests.integration.broker.test_pop import bodies, send, with_broker
from tests.support.brokers import broker_group, ready_leader
from tests.support.cluster import cluster
from tests.support.pop_client import Popper

pytestmark = pytest.mark.virtual_time


async def waiting(popper, count, **more):
    polls = [asyncio.create_task(popper.has_messages(poll_ms=20_000, **more)) for _ in range(count)]
    await asyncio.sleep(1)
    return polls


async def woken(polls, after_s=TIMEOUT_S / 2):
    await asyncio.sleep(after_s)
    return sum(poll.done() and poll.result() for poll in polls)


@pytest.mark.parametrize("queue_ids", [[0], [0, 0, 0], [0, 1, 2]])
def test_each_message_wakes_one_consumer(tmp_path, queue_ids):
    async def scenario(broker, client, popper):
        polls = await waiting(popper, 5)
        await asyncio.gather(*(send(client, "a", queue_id=each) for each in queue_ids))
        assert await woken(polls) == len(queue_ids)
        for _ in queue_ids:
            assert bodies(await popper.pop(count=1)) == ["a"]
        assert await woken(polls, 1) == len(queue_ids)
        await send(client, "b")
        assert await woken(polls) == len(queue_ids) + 1
        await asyncio.gather(*polls)

    with_broker(tmp_path, scenario, queues=3)


def test_all_are_woken_if_the_first_does_not_pop(tmp_path):
    async def scenario(broker, client, popper):
        polls = await waiting(popper, 5)
        await send(client, "a")
        assert await woken(polls) == 1
        assert await woken(polls, TIMEOUT_S) == 5

    with_broker(tmp_path, scenario)


def test_another_is_woken_if_the_pop_leaves_the_message(tmp_path):
    async def scenario(broker, client, popper):
        polls = await waiting(popper, 2)
        await send(client, "a")
        assert await woken(polls) == 1
        assert await popper.pop(queue_id=1) == []
        assert await woken(polls, TIMEOUT_S) == 2

    with_broker(tmp_path, scenario, queues=2)


def test_a_wake_up_holds_back_no_other_group_filter_or_pop(tmp_path):
    async def scenario(broker, client, popper):
        polls = await waiting(popper, 2)
        others = await waiting(Popper(client, "t", "h"), 1) + await waiting(
            popper, 1, expression="x"
        )
        polls += await waiting(Popper(client, "t", "i"), 2)
        pop = asyncio.create_task(Popper(client, "t", "i").pop(poll_ms=20_000))
        await asyncio.sleep(1)
        await send(client, "a", tag="x")
        assert await woken(others) == 2
        assert pop.done() and bodies(pop.result()) == ["a"]
        await asyncio.gather(*polls)

    with_broker(tmp_path, scenario)


@pytest.mark.parametrize("groups", [2, 8])
async def test_a_job_costs_one_wake_up_and_two_pops(tmp_path, monkeypatch, groups):
    requests, real = [], pop_requests.Popper._request

    async def counted(self, source, code, ext, **timeouts):
        response = await real(self, source, code, ext, **timeouts)
        requests.append(code.name)
        return response

    monkeypatch.setattr(pop_requests.Popper, "_request", counted)
    async with cluster(tmp_path, 1) as first, AsyncExitStack() as stack:
        at, done = {"nameserver": first.nameserver}, []
        for name in (f"group-{number}" for number in range(1, groups)):
            group = broker_group(
                tmp_path / name, 1, broker_name=name, nameservers=[first.nameserver]
            )
            await ready_leader(await stack.enter_async_context(group))
        await asyncio.sleep(2)
        async with AsyncAdmin(**at) as admin:
            await admin.create_topic("jobs", queue_count=1)
        producer = await stack.enter_async_context(AsyncProducer(**at))
        workers = [AsyncSimpleConsumer("w", subscriptions={"jobs": "*"}, **at) for _ in range(6)]
        for worker in workers:
            await stack.enter_async_context(worker)
        runs = asyncio.gather(*(worker.run(done.append) for worker in workers))
        await asyncio.sleep(2)
        requests.clear()
        for _ in range(16):
            await producer.send(Message("jobs", b"x"))
            await asyncio.sleep(0.2)
        assert len(done) == 16 and len({each.broker_name for each in done}) == groups
        assert (requests.count("NOTIFICATION"), requests.count("POP_MESSAGE")) == (16, 32)
        for worker in workers:
            worker.stop()
        await runs
