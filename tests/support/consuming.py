"""Helpers that fill topics of a fake cluster and create consumers with short intervals."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from dledger.client.config import ProducerConfig, PushConsumerConfig, SessionConfig
from dledger.client.consumer.push_consumer import AsyncPushConsumer
from dledger.client.hooks import HandleHook
from dledger.client.producer.producer import AsyncProducer
from dledger.client.sync.background_loop import BackgroundLoop
from dledger.client.sync.push_consumer import PushConsumer
from dledger.message import Message, ReceivedMessage
from dledger.model import ConsumeFrom
from tests.support.fake_cluster import FakeCluster

# Short timeouts, for clusters with a dead or unresponsive server.
QUICK = SessionConfig(request_timeout_s=1.0, connect_timeout_s=1.0, operation_timeout_s=3.0)
# Long timeouts, so that a machine stall of several seconds causes no retry.
LONG_TIMEOUTS = SessionConfig(
    request_timeout_s=30.0, connect_timeout_s=30.0, operation_timeout_s=60.0
)
SENDING = ProducerConfig(session=LONG_TIMEOUTS, attempt_timeout_s=30.0, send_timeout_s=60.0)


def settings(**changes: Any) -> PushConsumerConfig:
    return PushConsumerConfig(
        **{
            "suspend_s": 0.3,
            "redelivery_min_s": 0.02,
            "redelivery_max_s": 0.1,
            "session": LONG_TIMEOUTS,
            **changes,
        }
    )


def arguments(
    cluster: FakeCluster,
    ordered: bool = False,
    consume_from: ConsumeFrom = ConsumeFrom.EARLIEST,
    manual_ack: bool = False,
    hooks: Sequence[HandleHook] = (),
    **changes: Any,
) -> dict[str, Any]:
    return {
        "manual_ack": manual_ack,
        "hooks": hooks,
        "subscriptions": {"t": "*"},
        "nameserver": cluster.nameserver,
        "consume_from": consume_from,
        "ordered": ordered,
        "config": settings(**changes),
    }


def consumer(cluster: FakeCluster, **changes: Any) -> AsyncPushConsumer:
    return AsyncPushConsumer("cg", **arguments(cluster, **changes))


def sync_consumer(cluster: FakeCluster, **changes: Any) -> PushConsumer:
    return PushConsumer("cg", **arguments(cluster, **changes))


async def fill(
    cluster: FakeCluster, count: int, queues: int = 1, *, body: bytes | None = None
) -> None:
    """Send `count` messages round robin. Without `body`, the bodies are 0, 1, and so on."""
    cluster.create_topic("t", queues)
    async with AsyncProducer("pg", nameserver=cluster.nameserver, config=SENDING) as producer:
        await asyncio.gather(
            *(
                producer.send(Message("t", body or b"%d" % n), queue=n % queues)
                for n in range(count)
            )
        )


async def read(reader: AsyncPushConsumer, count: int) -> list[ReceivedMessage]:
    """Consume exactly `count` messages and assert that no more follow."""
    found: list[ReceivedMessage] = []
    async for message in reader:
        assert message.topic  # an unread message would be released after `break`
        found.append(message)
        if len(found) == count:
            break
    assert await reader.poll(0.2) is None
    return found


def committed(cluster: FakeCluster) -> dict[int, int]:
    return {
        queue_id: offset
        for (name, of, queue_id), offset in cluster.group.offsets.items()
        if (name, of) == ("cg", "t")
    }


@contextmanager
def running(
    messages: int, queues: int = 1, *, body: bytes | None = None, **more: Any
) -> Iterator[FakeCluster]:
    """Run a fake cluster on a background thread, for synchronous tests.

    The topic is created only if `messages` is not zero.
    """
    loop = BackgroundLoop("fake cluster")
    loop.start()
    cluster = FakeCluster(**more)
    loop.run(cluster.__aenter__())
    try:
        if messages:
            loop.run(fill(cluster, messages, queues, body=body))
        yield cluster
    finally:
        loop.run(cluster.__aexit__())
        loop.stop()
