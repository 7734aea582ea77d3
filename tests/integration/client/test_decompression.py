"""Tests for decompression in consumers: memory limits and corrupt bodies."""

from __future__ import annotations

import asyncio
import tracemalloc

import pytest

from dledger import (
    AsyncProducer,
    AsyncPullConsumer,
    AsyncPushConsumer,
    AsyncSimpleConsumer,
    ConsumeFrom,
    Message,
    PullConsumerConfig,
)
from dledger.codes import MessageFlag, RequestCode
from dledger.remoting.headers import SendMessageHeaderV2, to_ext
from dledger.testing import AsyncLocalCluster
from tests.support.consuming import consumer, fill
from tests.support.fake_cluster import FakeCluster
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

BODY_BYTES = 1_000_000


@pytest.mark.real_time
async def test_a_corrupt_compressed_body_is_delivered_as_stored() -> None:
    async with AsyncLocalCluster(replicas=1) as cluster:
        await cluster.create_topic("t", queue_count=1)
        place = {"nameserver": cluster.nameserver}
        async with AsyncProducer("pg", **place) as producer:
            await producer.send(Message("t", b"first"))
            session = producer.session
            leader = await session.leader("broker-a", asyncio.get_running_loop().time() + 60)
            header = SendMessageHeaderV2(
                producer_group="pg",
                topic="t",
                queue_id=0,
                born_timestamp_ms=1,
                sys_flag=int(MessageFlag.COMPRESSED),
            )
            code = RequestCode.SEND_MESSAGE_V2
            answer = await session.remoting.request(leader, code, to_ext(header), b"not zlib")
            assert answer.code == 0, answer.remark
            await producer.send(Message("t", b"last"))
        wanted = [b"first", b"not zlib", b"last"]
        everything = {"subscriptions": {"t": "*"}, "consume_from": ConsumeFrom.EARLIEST}
        async with AsyncPushConsumer("push", **everything, **place) as push:
            assert [(await push.poll(60)).body for _ in wanted] == wanted
        async with AsyncPullConsumer("pull", **place) as pull:
            found = await pull.pull((await pull.queues("t"))[0], timeout_s=60)
            assert [message.body for message in found] == wanted
            flags = [message.sys_flag & MessageFlag.COMPRESSED for message in found]
            assert [bool(flag) for flag in flags] == [False, True, False]
        async with AsyncSimpleConsumer("simple", **everything, **place) as simple:
            bodies: list[bytes] = []
            while len(bodies) < 3:
                bodies += [message.body for message in await simple.receive(wait_s=20)]
            assert bodies == wanted


async def test_prefetched_messages_stay_compressed() -> None:
    async with FakeCluster() as cluster:
        await fill(cluster, 40, body=bytes(BODY_BYTES))
        async with consumer(cluster, queue_bytes_max=5 * BODY_BYTES) as reader:
            tracemalloc.start()
            try:
                message = await reader.poll(60)
                assert message is not None and message.body == bytes(BODY_BYTES)
                window = next(iter(reader.reader._queues.windows.values()))
                await until(lambda: window.next_offset == 40)
                held, _ = tracemalloc.get_traced_memory()
            finally:
                tracemalloc.stop()
            assert held < 5 * BODY_BYTES


async def test_the_pull_byte_limit_applies_to_decompressed_bodies() -> None:
    async with FakeCluster() as cluster:
        await fill(cluster, 10, body=bytes(BODY_BYTES))
        config = PullConsumerConfig(pull_bytes_max=3 * BODY_BYTES)
        async with AsyncPullConsumer("cg", nameserver=cluster.nameserver, config=config) as reader:
            [queue] = await reader.queues("t")
            found = [await reader.pull(queue) for _ in range(4)]
            assert [len(messages) for messages in found] == [3, 3, 3, 1]
            assert [m.queue_offset for part in found for m in part] == list(range(10))
