"""Tests of clients with several broker groups, of which one dies, is slow or is added."""

import asyncio
import itertools
import time

import pytest

from dledger import (
    AsyncAdmin,
    AsyncProducer,
    AsyncPushConsumer,
    Message,
    ProducerConfig,
    PushConsumerConfig,
    SessionConfig,
    errors,
)
from dledger.testing import AsyncLocalCluster
from tests.support.waiting import DEADLINE_S

TOPIC = "t"
SESSION = SessionConfig(route_poll_s=0.5, request_timeout_s=1.0, connect_timeout_s=1.0)


def producer_of(cluster, **settings):
    settings = {"send_timeout_s": 3.0, "attempt_timeout_s": 0.5, **settings}
    config = ProducerConfig(session=SESSION, **settings)
    return AsyncProducer("p", nameserver=cluster.nameserver, config=config)


class Load:
    """A task that sends numbered messages sequentially and records each outcome."""

    def __init__(self, producer):
        self.producer = producer
        self.acknowledged = {}  # number -> broker name
        self.attempts = []  # attempts per acknowledged send
        self.failed = {}
        self.running = True

    async def run(self):
        for number in itertools.count():
            if not self.running:
                return
            try:
                result = await self.producer.send(Message(TOPIC, b"%d" % number))
                self.acknowledged[number] = result.queue.broker_name
                self.attempts.append(result.attempts)
            except errors.SendFailedError as error:
                self.failed[number] = error
            await asyncio.sleep(0.002)

    async def until(self, condition, what, timeout_s=DEADLINE_S):
        deadline = time.monotonic() + timeout_s
        while not condition():
            assert time.monotonic() < deadline, what
            await asyncio.sleep(0.01)

    async def more(self, count):
        target = len(self.acknowledged) + count
        await self.until(lambda: len(self.acknowledged) >= target, f"{count} more messages")


def test_producers_use_other_broker_groups_when_one_is_killed():
    async def main():
        async with AsyncLocalCluster(replicas=3, groups=[3, 1]) as cluster:
            await cluster.create_topic(TOPIC)
            async with producer_of(cluster) as producer:
                # Use six senders so that some sends are in flight to the group that dies.
                loads = [Load(producer) for _ in range(6)]
                tasks = [asyncio.create_task(load.run()) for load in loads]
                for load in loads:
                    await load.more(50)
                for replica in cluster.cluster.replicas("broker-a"):
                    await cluster.kill(replica)
                for load in loads:
                    await load.more(50)
                for load in loads:
                    load.running = False
                await asyncio.gather(*tasks)
                late = [list(load.acknowledged.values())[-40:] for load in loads]
                assert {name for names in late for name in names} == {"broker-b"}
                # Only sends in flight when the group died may fail, with an unknown outcome.
                failed = [error for load in loads for error in load.failed.values()]
                assert len(failed) <= len(loads)
                assert not any(error.definite for error in failed)
                # Later sends do not try the dead group first.
                attempts = [count for load in loads for count in load.attempts[-40:]]
                assert sum(attempts) < 1.5 * len(attempts)

    asyncio.run(main())


def test_producers_avoid_a_slow_broker_group():
    """A broker group that takes 0.7 s to respond gets far less than half of the messages."""

    async def share_of_the_slow_one(isolate):
        async with AsyncLocalCluster(replicas=1, groups=2) as cluster:
            await cluster.create_topic(TOPIC)
            slow = "broker-a-0"

            async def crawl():
                while True:
                    await cluster.pause(slow)
                    await asyncio.sleep(0.7)
                    cluster.resume(slow)
                    await asyncio.sleep(0.03)

            # On a busy machine, a send can take many of the slow replica's turns.
            settings = {"isolate_slow_groups": isolate, "attempt_timeout_s": 50.0}
            settings["send_timeout_s"] = 60.0
            async with producer_of(cluster, **settings) as producer:
                for _ in range(20):
                    await producer.send(Message(TOPIC, b"warm"))
                crawling = asyncio.create_task(crawl())
                load = Load(producer)
                task = asyncio.create_task(load.run())
                await asyncio.sleep(4)
                await load.until(lambda: len(load.acknowledged) >= 10, "enough to compare")
                load.running = False
                crawling.cancel()
                cluster.resume()
                await task
                assert not load.failed
                groups = list(load.acknowledged.values())
                return groups.count("broker-a") / len(groups)

    assert asyncio.run(share_of_the_slow_one(True)) < 0.25
    assert asyncio.run(share_of_the_slow_one(False)) > 0.35


def test_a_group_is_added_while_messages_are_sent_and_consumed():
    async def main():
        async with AsyncLocalCluster(replicas=1) as cluster:
            await cluster.create_topic(TOPIC)
            consumed = set()
            config = PushConsumerConfig(
                session=SESSION, suspend_s=0.5, rebalance_interval_s=0.5, commit_interval_s=0.2
            )
            # The consumer starts at the latest offset, but must read new queues from the start.
            consumer = AsyncPushConsumer(
                "cg", subscriptions={TOPIC: "*"}, nameserver=cluster.nameserver, config=config
            )

            async def handle(message):
                consumed.add(int(message.body))

            async with consumer, producer_of(cluster, send_timeout_s=60.0) as producer:
                assert await consumer.wait_assigned()
                consuming = asyncio.create_task(consumer.run(handle))
                load = Load(producer)
                task = asyncio.create_task(load.run())
                await load.more(50)
                name = await cluster.add_group(3)
                async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
                    topology = admin.topology()
                    [config] = [
                        config
                        for topic, config in (await topology.topics("broker-a")).items()
                        if topic == TOPIC
                    ]
                    assert await topology.extend(name, [config]) == [TOPIC]
                    assert await topology.extend(name, [config]) == []
                await load.until(
                    lambda: list(load.acknowledged.values()).count(name) >= 50, "both are used"
                )
                load.running = False
                await task
                assert not load.failed
                await load.until(lambda: consumed >= set(load.acknowledged), "all is consumed")
                consumer.stop()
                await consuming

    asyncio.run(main())


def test_keys_of_an_order_topic_keep_their_queues():
    async def main():
        async with AsyncLocalCluster(replicas=1, groups=2) as cluster:
            await cluster.create_topic(TOPIC, queue_count=2)
            async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
                await admin.topology().set_order(TOPIC, {"broker-a": 2, "broker-b": 2})
                assert await admin.topology().order(TOPIC) == {"broker-a": 2, "broker-b": 2}
            keys = [f"key-{number}" for number in range(12)]
            async with (
                producer_of(cluster, send_timeout_s=60.0) as producer,
                producer_of(cluster, send_timeout_s=1.0) as impatient,
            ):

                async def places(keys=keys):
                    sends = [producer.send(Message(TOPIC, b"x"), shard_key=key) for key in keys]
                    results = await asyncio.gather(*sends)
                    return {key: result.queue for key, result in zip(keys, results, strict=True)}

                before = await places()
                await impatient.queues(TOPIC)  # cache the route before the kill
                assert {queue.broker_name for queue in before.values()} == {"broker-a", "broker-b"}
                added = await cluster.add_group(1)
                await cluster.create_topic(TOPIC, queue_count=2, groups=[added])
                await cluster.kill("broker-b-0")
                await asyncio.sleep(2 * SESSION.route_poll_s)  # let producers see the new route
                alive = {key: at for key, at in before.items() if at.broker_name == "broker-a"}
                assert await places(alive) == alive
                sends = [
                    impatient.send(Message(TOPIC, b"x"), shard_key=key)
                    for key in before.keys() - alive.keys()
                ]
                for result in await asyncio.gather(*sends, return_exceptions=True):
                    assert isinstance(result, errors.DLedgerError)
                await cluster.restart()
                await cluster.wait_until_serving()
                assert await places() == before
            async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
                await admin.topology().set_order(TOPIC, {})
                assert await admin.topology().order(TOPIC) == {}
                with pytest.raises(errors.InvalidParameterError):
                    await admin.topology().set_order(TOPIC, {"a;b": 1})

    asyncio.run(main())
