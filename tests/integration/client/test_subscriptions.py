"""Tests for consumer groups whose members have different subscriptions."""

from __future__ import annotations

import asyncio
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
    Sql,
)
from dledger.errors import BrokerResponseError
from dledger.message import ReceivedMessage
from dledger.model import GroupConfig
from dledger.testing import AsyncLocalCluster
from tests.support.brokers import TestClient
from tests.support.cluster import cluster as in_process_cluster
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


async def test_one_of_two_conflicting_members_that_start_together_is_rejected() -> None:
    async with AsyncLocalCluster(replicas=1) as cluster:
        for topic, create in (("pulled", member), ("popped", worker)):
            await cluster.create_topic(topic, queue_count=1)
            both = [create(cluster, **{topic: tag}) for tag in ("mail", "sms")]
            errors = await asyncio.gather(*(each.start() for each in both), return_exceptions=True)
            await asyncio.gather(*(each.close() for each in both))
            [error] = filter(None, errors)
            assert "would narrow" in str(error)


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


def worker(cluster: AsyncLocalCluster, **subscriptions: str | Sql) -> AsyncSimpleConsumer:
    return AsyncSimpleConsumer(
        "billing", subscriptions=subscriptions, nameserver=cluster.nameserver
    )


async def send(cluster: AsyncLocalCluster, topic: str, *tags: str) -> None:
    async with AsyncProducer("shop", nameserver=cluster.nameserver) as producer:
        for tag in tags:
            await producer.send(Message(topic, tag.encode(), tags=tag))


@pytest.mark.parametrize("way", ["late topic", "subscribe"])
async def test_two_versions_with_different_filters_lose_no_job(way, caplog) -> None:
    async with (
        AsyncLocalCluster(replicas=1) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
    ):
        if way == "subscribe":
            await admin.create_topic("jobs", queue_count=1, keep_until_consumed=True)
        async with (
            worker(cluster, jobs="mail") as old,
            worker(cluster, jobs="mail" if way == "subscribe" else "mail || sms") as new,
        ):
            if way == "subscribe":
                await new.subscribe("jobs", "mail || sms")
            else:
                await admin.create_topic("jobs", queue_count=1, keep_until_consumed=True)
            with pytest.raises(BrokerResponseError, match="would narrow"):
                await old.subscribe("jobs", "fax")
            await send(cluster, "jobs", "mail", "fax", "sms")
            assert [job.body for job in await old.receive()] == [b"mail"]
            assert not await old.receive(wait_s=0)
            assert "but not this consumer's" in caplog.text
            assert [(job.body, job.reconsume_times) for job in await new.receive()] == [(b"sms", 0)]
        with pytest.raises(BrokerResponseError, match="dledger consumer filter --group billing"):
            await worker(cluster, jobs="fax").start()
        assert await admin.group_filter("billing", "jobs") == ["mail || sms"]
        await admin.set_group_filter("billing", "jobs", "fax")
        async with worker(cluster, jobs="fax") as last:
            await send(cluster, "jobs", "sms", "fax")
            assert [job.body for job in await last.receive()] == [b"fax"]


async def test_a_narrower_filter_replaces_one_that_is_not_in_use_unless_the_topic_is_kept() -> None:
    wide, narrow = Sql("TAGS <> 'fax'"), Sql("TAGS = 'mail'")
    async with (
        AsyncLocalCluster(replicas=1) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
    ):
        await admin.create_topic("jobs", queue_count=1)
        await admin.create_topic("kept", queue_count=1, keep_until_consumed=True)
        async with worker(cluster, jobs=wide, kept=wide):
            with pytest.raises(BrokerResponseError, match="would narrow"):
                await worker(cluster, jobs=narrow).start()
        async with worker(cluster, kept="*"):
            pass
        for former_or_new in (wide, narrow):
            with pytest.raises(BrokerResponseError, match="dledger consumer filter"):
                await worker(cluster, kept=former_or_new).start()

        async def check(consumer: AsyncSimpleConsumer) -> None:
            await send(cluster, "jobs", "sms", "mail")
            assert [job.body for job in await consumer.receive()] == [b"mail"]

        async with worker(cluster, jobs=narrow) as only:
            await check(only)
            await only.subscribe("jobs", "*")
            await only.subscribe("jobs", narrow)
            await check(only)
        async with worker(cluster, jobs="*"):
            pass
        async with worker(cluster, jobs=narrow) as rolled_back:
            await check(rolled_back)


async def test_a_topic_takes_its_groups_filters_to_another_broker_group() -> None:
    async with (
        AsyncLocalCluster(1, 2) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
    ):
        await admin.create_topic("jobs", keep_until_consumed=True, broker_names=["broker-a"])
        async with worker(cluster, jobs="mail"), worker(cluster, jobs="mail || sms"):
            pass
        await admin.create_topic("jobs", keep_until_consumed=True)
        there = await admin.migration().metadata("broker-b")
        assert ("TAG", "mail || sms") in there.filters["jobs"]["billing"]


async def test_only_members_that_cover_the_groups_filter_get_queues() -> None:
    async with AsyncLocalCluster(replicas=1) as cluster:
        await cluster.create_topic("orders", queue_count=QUEUES)
        async with member(cluster, orders="mail") as old:
            async with member(cluster, orders="mail || sms") as new:
                await until(lambda: topics(new) == {"orders": QUEUES} and not topics(old))
                async with member(cluster, orders="mail") as restarted:
                    assert await restarted.wait_assigned(60) and not topics(restarted)
            await until(lambda: topics(old) == {"orders": QUEUES})


@pytest.mark.parametrize("way", ["pop", "notification", "pull"])
async def test_an_expired_message_is_not_withheld(way) -> None:
    async with (
        AsyncLocalCluster(replicas=1) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
        AsyncProducer("shop", nameserver=cluster.nameserver) as producer,
    ):
        await admin.create_topic("jobs", queue_count=1)
        async with worker(cluster, jobs="mail"):
            await admin.set_group_filter("billing", "jobs", "mail || sms")
        await producer.send(Message("jobs", b"sms", tags="sms").with_ttl(5))
        await cluster.advance(minutes=5)
        await send(cluster, "jobs", "mail")
        if way == "pull":
            async with member(cluster, jobs="mail") as pushed:
                job = await pushed.poll(60)
                assert job is not None and job.body == b"mail"
        else:
            async with worker(cluster, jobs="mail") as old:
                assert way == "pop" or await old.wait_messages()
                assert [job.body for job in await old.receive()] == [b"mail"]
        assert await admin.group_filter("billing", "jobs") == ["mail || sms"]


async def test_a_wider_filter_is_deployed_while_the_old_version_finishes_a_job() -> None:
    started, finished = asyncio.Event(), asyncio.Event()

    async def long_job(_job: ReceivedMessage) -> None:
        started.set()
        await finished.wait()

    async with AsyncLocalCluster(replicas=1) as cluster:
        await cluster.create_topic("jobs", queue_count=1)
        await send(cluster, "jobs", "mail")
        async with worker(cluster, jobs="mail") as old, asyncio.TaskGroup() as tasks:
            tasks.create_task(old.run(long_job))
            await started.wait()
            tasks.create_task(old.close())
            async with worker(cluster, jobs="mail || sms") as new:
                await send(cluster, "jobs", "sms")
                assert [job.body for job in await new.receive()] == [b"sms"]
            finished.set()


@pytest.mark.parametrize("other", [{"orders": "mail"}, {"payments": "*"}])
async def test_a_retry_keeps_its_attempts_while_only_other_members_run(other) -> None:
    def has_met_the_retry(consumer: AsyncPushConsumer) -> bool:
        return any(
            window.queue.topic == "%RETRY%billing" and (window.pull_error or window.commit_offset)
            for window in consumer.reader._current_windows().values()
        )

    async with (
        AsyncLocalCluster(replicas=1) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
    ):
        await admin.create_group(GroupConfig(name="billing", retry_max=1))
        for topic in ("orders", "payments"):
            await cluster.create_topic(topic, queue_count=1)
        async with member(cluster, **other):
            pass
        await send(cluster, "orders", "sms")
        async with member(cluster, orders="mail || sms") as new:
            message = await new.poll(60)
            assert message is not None
            message.nack(3600)
            await new.commit()
        await admin.set_group_filter("billing", "orders", "mail || sms")  # keeps it in use
        await cluster.advance(seconds=3601)
        async with member(cluster, **other) as old:
            await until(lambda: has_met_the_retry(old))
            assert await old.poll(0) is None
        await cluster.advance(seconds=60)
        async with member(cluster, orders="mail || sms") as new:
            message = await new.poll(60)
            assert message is not None and (message.body, message.reconsume_times) == (b"sms", 1)


@pytest.mark.virtual_time
async def test_the_quicker_member_does_not_take_anothers_retry_for_good(tmp_path) -> None:
    async def run(topic: str, delay_s: float) -> None:
        options = {"subscriptions": {topic: "*"}, "nameserver": servers.nameserver}
        async with AsyncSimpleConsumer("billing", **options) as consumer:
            wait = consumer._popper.wait

            async def wait_far_away(*arguments):
                is_available = await wait(*arguments)
                await asyncio.sleep(delay_s)
                return is_available

            consumer._popper.wait = wait_far_away
            async for message in consumer:
                received.append((topic, message.body))

    received: list[tuple[str, bytes]] = []
    async with in_process_cluster(tmp_path, 1) as servers:
        for topic in ("orders", "payments", "%RETRY%billing"):
            await servers.create_topic(topic, queues=1)
        members = [
            asyncio.create_task(run("orders", 0)),
            asyncio.create_task(run("payments", 0.02)),
        ]
        await asyncio.sleep(1)
        properties = {"RETRY_TOPIC": "payments"}
        client = TestClient((await servers.leader()).address)
        await client.send("%RETRY%billing", b"refund", properties=properties)
        await until(lambda: received, "the retry reaches its subscriber")
        assert received == [("payments", b"refund")]
        for task in members:
            task.cancel()
        await asyncio.wait(members)
        await client.close()
