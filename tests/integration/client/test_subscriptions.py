"""Tests for consumer groups whose members have different subscriptions."""

from __future__ import annotations

from collections import Counter

import pytest

from dledger import (
    AsyncAdmin,
    AsyncProducer,
    AsyncPushConsumer,
    AsyncSimpleConsumer,
    ConsumeFrom,
    Message,
    PushConsumerConfig,
)
from dledger.errors import BrokerResponseError
from dledger.message import ReceivedMessage
from dledger.model import GroupConfig
from dledger.testing import AsyncLocalCluster
from tests.support.waiting import until

QUEUES = 4


def member(cluster: AsyncLocalCluster, **subscriptions: str) -> AsyncPushConsumer:
    return AsyncPushConsumer(
        "billing",
        subscriptions=subscriptions,
        consume_from=ConsumeFrom.EARLIEST,
        nameserver=cluster.nameserver,
        config=PushConsumerConfig(suspend_s=1.0),
    )


def topics(consumer: AsyncPushConsumer) -> Counter[str]:
    return Counter(queue.topic for queue in consumer.assignment)


async def test_a_topic_is_assigned_only_to_its_subscribers() -> None:
    async with AsyncLocalCluster(replicas=1) as cluster:
        for topic in ("orders", "payments"):
            await cluster.create_topic(topic, queue_count=QUEUES)
        async with (
            member(cluster, orders="*") as old,
            member(cluster, payments="*") as other,
            member(cluster, orders="*", payments="*") as new,
        ):
            half = QUEUES // 2
            await until(lambda: topics(new) == {"orders": half, "payments": half})
            await until(lambda: topics(old) == {"orders": half})
            await until(lambda: topics(other) == {"payments": half})


async def test_a_member_with_a_conflicting_filter_is_rejected() -> None:
    async with AsyncLocalCluster(replicas=1) as cluster:
        await cluster.create_topic("orders", queue_count=QUEUES)
        place = {"nameserver": cluster.nameserver}
        async with member(cluster, orders="a || b"):
            async with member(cluster, orders="b||a"):
                pass
            for consumer in (
                member(cluster, orders="c"),
                AsyncSimpleConsumer("billing", subscriptions={"orders": "c"}, **place),
            ):
                with pytest.raises(BrokerResponseError, match="another filter needs another"):
                    await consumer.start()
            async with AsyncAdmin(**place) as admin:
                attributes = {"subscription.guard": "warn"}
                await admin.create_group(GroupConfig(name="billing", attributes=attributes))
            async with member(cluster, orders="c"):
                pass
        async with member(cluster, orders="c"):
            pass


async def test_a_redelivered_message_is_not_handled_by_a_non_subscriber() -> None:
    async with AsyncLocalCluster(replicas=1) as cluster:
        for topic in ("orders", "payments"):
            await cluster.create_topic(topic, queue_count=1)
        async with AsyncProducer("shop", nameserver=cluster.nameserver) as producer:
            await producer.send(Message("orders", b"order"))
            async with member(cluster, orders="*") as orders:
                message = await orders.poll(60)
                assert message is not None
                message.nack(0.001)
                await orders.commit()
                await until(lambda: orders.reader._broker_redelivery._tasks._tasks == set())
            async with member(cluster, payments="*") as payments:
                await until(
                    lambda: any(
                        window.queue.topic == "%RETRY%billing" and window.next_offset == 1
                        for window in payments.reader._queues.windows.values()
                    )
                )
                await producer.send(Message("payments", b"payment"))
                found: ReceivedMessage | None = await payments.poll(60)
                assert found is not None and found.body == b"payment"
