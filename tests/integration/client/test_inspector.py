"""Tests for the admin inspector on real replicas: `explain` and quota attributes."""

import asyncio
import time

import pytest

from dledger import AsyncAdmin, Message
from dledger.attributes import QUOTA_MESSAGES
from dledger.errors import (
    GroupNotFoundError,
    InvalidParameterError,
    NotFoundError,
    SendFailedError,
    TopicNotFoundError,
)
from tests.support.cluster import cluster
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


def test_explain_reports_the_log_entry_replicas_and_dead_letters(tmp_path):
    async def handler(message):
        if message.body == b"bad":
            raise ValueError("no")

    async def run():
        async with cluster(tmp_path) as group:
            await group.create_topic("t", queues=1)
            async with group.producer() as producer:
                good = await producer.send(Message("t", b"good"))
                bad = await producer.send(Message("t", b"bad"))
                admin = AsyncAdmin(nameserver=group.nameserver, config=group.admin_config)
                async with admin, group.consumer(reconsume_max=0) as consumer:
                    running = asyncio.create_task(consumer.run(handler))
                    inspector = admin.inspector()

                    async def dead():
                        found = await inspector.explain(bad.message_id, "t")
                        return found.groups and found.groups[0].dead_letters

                    await until(dead, "the bad message is a dead letter", 20)
                    await consumer.commit()
                    late = await producer.send(Message("t", b"good"))
                    consumer.stop()
                    await running
                    await group.same_state()

                    leader = await group.leader()

                    async def all_replicas_responded():
                        explained = await inspector.explain(good.offset_message_id)
                        answered = {copy.replica_id for copy in explained.replicas}
                        return explained if answered == set(group.brokers) else None

                    found = await until(all_replicas_responded, "the nameserver knows all replicas")
                    assert found.message.body == b"good"
                    entry = leader.log.read_entries(found.index, 1, 1)[0]
                    assert (entry.index, entry.term) == (found.index, found.term)
                    assert b"good" in bytes(entry.body)
                    assert all(copy.holds and copy.is_durable for copy in found.replicas)
                    assert sum(copy.is_leader for copy in found.replicas) == 1
                    (view,) = found.groups
                    assert (view.group, view.is_passed) == ("cg", True)
                    assert (view.retries, view.dead_letters) == ([], [])
                    last = await inspector.explain(late.message_id, "t")
                    assert last.index > found.index

                    with pytest.raises(NotFoundError):
                        await inspector.explain("0" * 32, "t")

    asyncio.run(run())


async def test_explain_omits_a_stopped_replica(tmp_path):
    async with cluster(tmp_path) as group:
        await group.create_topic("t", queues=1)
        admin = AsyncAdmin(nameserver=group.nameserver, config=group.admin_config)
        async with group.producer() as producer, admin:
            sent = await producer.send(Message("t", b"x"))
            leader = await group.leader()
            name = next(n for n, b in group.brokers.items() if b is not leader)
            await group.brokers.pop(name).stop()
            inspector = admin.inspector()

            async def held_by_two():
                copies = (await inspector.explain(sent.message_id, "t")).replicas
                holders = {copy.replica_id for copy in copies if copy.holds}
                return holders if len(holders) == 2 else None

            # The stopped replica may have formed the quorum, so the other follower may lag.
            assert name not in await until(held_by_two, "two replicas hold it")


async def test_a_topic_quota_throttles_the_producer(tmp_path):
    async with cluster(tmp_path, count=1) as group:
        await group.create_topic("t", queues=1)
        admin = AsyncAdmin(nameserver=group.nameserver, config=group.admin_config)
        async with group.producer() as producer, admin:
            inspector = admin.inspector()
            await inspector.change_topic("t", {QUOTA_MESSAGES: "20"})
            assert (await admin.topic("t"))["broker-a"].attributes == {QUOTA_MESSAGES: "20"}
            began = time.monotonic()
            for _ in range(50):
                await producer.send(Message("t", b"x"))
            assert time.monotonic() - began > 1.0
            await inspector.change_topic("t", {QUOTA_MESSAGES: "0.001"})
            with pytest.raises(SendFailedError, match=r"quota\.messages_per_second") as failed:
                for _ in range(2):
                    await producer.send(Message("t", b"x"))
            assert failed.value.definite
            await inspector.change_topic("t", {QUOTA_MESSAGES: None})
            assert (await admin.topic("t"))["broker-a"].attributes == {}
            await producer.send(Message("t", b"x"))


async def test_changing_attributes_rejects_unknown_names_and_invalid_values(tmp_path):
    async with cluster(tmp_path, count=1) as group:
        admin = AsyncAdmin(nameserver=group.nameserver, config=group.admin_config)
        async with admin:
            inspector = admin.inspector()
            with pytest.raises(TopicNotFoundError):
                await inspector.change_topic("none", {QUOTA_MESSAGES: "1"})
            with pytest.raises(GroupNotFoundError):
                await inspector.change_group("none", {QUOTA_MESSAGES: "1"})
            await group.create_topic("t")
            with pytest.raises(InvalidParameterError):
                await inspector.change_topic("t", {"a": "1,-b"})
