"""Tests that repeatedly opening and closing clients in one task does not leak memory."""

import asyncio
import gc

import pytest

from dledger import AsyncAdmin, AsyncProducer, AsyncPullConsumer, Message
from dledger.client.cluster.session import ClientSession
from dledger.client.config import ProducerConfig
from dledger.client.consumer.process_queue import ProcessQueue
from tests.support.consuming import QUICK, consumer, fill
from tests.support.fake_cluster import FakeCluster
from tests.support.waiting import until

pytestmark = pytest.mark.steady_time


async def run_handler(cluster, **settings):
    async with consumer(cluster, **settings) as reader:

        async def handle(_message):
            pass

        asyncio.get_running_loop().call_later(0.3, reader.stop)
        await reader.run(handle)


async def iterate(cluster):
    async with consumer(cluster) as reader:
        async for _ in reader.messages(idle_timeout_s=0.2):
            pass


async def poll(cluster):
    async with consumer(cluster) as reader:
        assert await reader.poll(5)


async def close_early(cluster):
    async with consumer(cluster) as reader:
        assert await reader.poll(5)
        await reader.close()


async def send(cluster):
    config = ProducerConfig(session=QUICK)
    async with AsyncProducer("p", nameserver=cluster.nameserver, config=config) as producer:
        await producer.send(Message("t", b"x"))


async def list_topics(cluster):
    async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
        await admin.topics()


async def pull(cluster):
    async with AsyncPullConsumer("x", nameserver=cluster.nameserver) as reader:
        [queue, *_] = await reader.queues("t")
        await reader.pull(queue, timeout_s=0.1)


def left():
    gc.collect()
    # `isinstance` would evaluate lazy proxies, such as the settings of Django.
    return [it for it in gc.get_objects() if issubclass(type(it), (ClientSession, ProcessQueue))]


@pytest.mark.parametrize("use", [run_handler, iterate, poll, close_early, send, list_topics, pull])
async def test_a_closed_client_is_garbage_collected(use):
    async with FakeCluster() as cluster:
        await fill(cluster, 10, 2)
        before = {id(found) for found in left()}
        for _ in range(3):
            await use(cluster)
        await until(lambda: not [found for found in left() if id(found) not in before])
