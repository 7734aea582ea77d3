"""Tests for the initial offsets of consumers with `consume_from="latest"`.

A new consumer group receives every message sent after `start` returns, and no older ones.
"""

import asyncio
import contextlib
import importlib
import itertools
import math
import time

import pytest

from broker.replicated import topic_groups
from dledger import (
    AsyncAdmin,
    AsyncProducer,
    AsyncPullConsumer,
    AsyncPushConsumer,
    AsyncSimpleConsumer,
    Message,
    MessageQueue,
    PushConsumerConfig,
)
from dledger.client.consumer.offset_requests import Offsets
from dledger.clock import SystemClock
from dledger.codes import EXT_ONLY, ONLY_FIRST, ONLY_HIGHER, RequestCode, ResponseCode
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import ClientType
from dledger.remoting.bodies.topic_groups import SubscriptionTime
from dledger.remoting.commands import Command
from dledger.remoting.headers import CreateTopicHeader, to_ext
from dledger.testing import AsyncLocalCluster
from tests.support.brokers import TestClient, single_broker
from tests.support.grpc_clients import address_of, connected, followers, grpc_group
from tests.support.pop_client import Popper
from tests.support.waiting import until

KINDS = ["push", "ordered", "broadcasting", "simple", "pull"]


class Reader:
    """A uniform reading interface over all consumer kinds."""

    def __init__(self, cluster, kind, directory, *, group="g", topic="t"):
        self.kind = kind
        self.topic = topic
        common = {"nameserver": cluster.nameserver, "consume_from": "latest"}
        if kind == "pull":
            self.consumer = AsyncPullConsumer(group, **common)
        elif kind == "simple":
            self.consumer = AsyncSimpleConsumer(group, subscriptions={topic: "*"}, **common)
        else:
            self.consumer = AsyncPushConsumer(
                group,
                subscriptions={topic: "*"},
                ordered=kind == "ordered",
                message_model="broadcasting" if kind == "broadcasting" else "clustering",
                config=PushConsumerConfig(offset_directory=str(directory)),
                **common,
            )

    async def __aenter__(self):
        await self.consumer.start()
        return self

    async def __aexit__(self, *_):
        await self.consumer.close()

    async def read_later(self, *bodies):
        """Read until all `bodies` have arrived; keep duplicates and drop other bodies.

        For consumers that derive the initial offset from their start time, which is only accurate
        to one round trip.
        """
        found = []
        async with asyncio.timeout(100):
            while not set(bodies) <= set(found):
                found += await self._some()
        return sorted(body for body in found if body in bodies)

    async def read(self, count):
        """Read at least `count` messages and return their sorted bodies."""
        found = []
        async with asyncio.timeout(100):
            while len(found) < count:
                found += await self._some()
        return sorted(found)

    async def _some(self):
        if self.kind == "pull":
            queues = await self.consumer.queues(self.topic)
            pulls = [self.consumer.pull(queue, timeout_s=0.1) for queue in queues]
            return [message.body for some in await asyncio.gather(*pulls) for message in some]
        if self.kind == "simple":
            found = await self.consumer.receive(32, wait_s=1)
            for message in found:
                await self.consumer.ack(message)
            return [message.body for message in found]
        message = await self.consumer.poll(1)
        return [] if message is None else [message.body]


async def send(cluster, *bodies, topic="t"):
    async with AsyncProducer("p", nameserver=cluster.nameserver) as producer:
        for body in bodies:
            await producer.send(Message(topic, body))


async def wait_a_moment(seconds=0.01):
    """Wait so that new messages get a later timestamp than those already sent."""
    until = time.time() + seconds
    while time.time() < until:
        await asyncio.sleep(0.001)


@pytest.mark.parametrize("kind", KINDS)
def test_messages_sent_right_after_start_are_delivered(kind, tmp_path):
    async def main():
        async with AsyncLocalCluster(replicas=1) as cluster:
            await cluster.create_topic("t", queue_count=2)
            await send(cluster, *[b"old"] * 6)
            async with AsyncProducer("p", nameserver=cluster.nameserver) as producer:
                await producer.send(Message("t", b"old"))
                async with Reader(cluster, kind, tmp_path) as reader:
                    for number in range(4):
                        await producer.send(Message("t", b"%d" % number))
                    bodies = [b"0", b"1", b"2", b"3"]
                    is_by_time = kind == "pull"
                    found = reader.read_later(*bodies) if is_by_time else reader.read(4)
                    assert await found == bodies

    asyncio.run(main())


@pytest.mark.parametrize("kind", KINDS)
def test_a_topic_created_after_start_is_read_from_its_first_message(kind, tmp_path):
    async def main():
        async with AsyncLocalCluster(replicas=1, groups=2) as cluster:
            async with Reader(cluster, kind, tmp_path, topic="later") as reader:
                # the first send creates the topic
                await send(cluster, b"0", b"1", b"2", topic="later")
                if kind == "pull":
                    assert await reader.read(3) == [b"0", b"1", b"2"]
                    return
            # The first consumer read nothing, but stored its initial offsets on the brokers.
            async with Reader(cluster, kind, tmp_path, topic="later") as reader:
                if kind == "broadcasting":  # uses its start time if the route is late
                    await send(cluster, b"3", b"4", b"5", topic="later")
                    assert await reader.read_later(b"3", b"4", b"5") == [b"3", b"4", b"5"]
                else:
                    assert await reader.read(3) == [b"0", b"1", b"2"]

    asyncio.run(main())


@pytest.mark.parametrize("kind", KINDS)
def test_a_consumer_started_without_a_leader_receives_later_messages(kind, tmp_path):
    async def main():
        async with AsyncLocalCluster(replicas=3) as cluster:
            await cluster.create_topic("t", queue_count=1)
            await send(cluster, b"old")
            await cluster.advance(minutes=1)  # a start time is only accurate to one round trip
            away = cluster.cluster.replicas("broker-a")[:2]
            for replica in away:
                await cluster.kill(replica)
            async with Reader(cluster, kind, tmp_path) as reader:
                await cluster.restart(*away)
                await cluster.wait_until_serving()
                await send(cluster, b"new")
                assert await reader.read(1) == [b"new"]

    asyncio.run(main())


def test_a_second_member_uses_the_initial_offsets_of_the_first(tmp_path):
    """The first member commits the end offset of every queue, assigned or not."""

    async def main():
        async with AsyncLocalCluster(replicas=1) as cluster:
            await cluster.create_topic("t", queue_count=4)
            await send(cluster, *[b"old"] * 8)
            async with Reader(cluster, "push", tmp_path):
                pass  # exit without reading
            await send(cluster, b"0", b"1", b"2", b"3")
            async with Reader(cluster, "push", tmp_path) as reader:
                assert await reader.read(4) == [b"0", b"1", b"2", b"3"]

    asyncio.run(main())


def test_an_initial_offset_never_overwrites_a_committed_offset(tmp_path):
    """Members that start together all commit initial offsets; one may be ahead by then."""

    async def main():
        async with single_broker(tmp_path) as (broker, client):
            await client.create_topic("t", queues=1)
            place = {"consumerGroup": "g", "topic": "t", "queueId": "0"}
            code = RequestCode.UPDATE_CONSUMER_OFFSET
            answers = await asyncio.gather(
                client.call(code, {**place, "commitOffset": "3", EXT_ONLY: ONLY_FIRST}),
                client.call(code, {**place, "commitOffset": "5"}),
                client.call(code, {**place, "commitOffset": "4", EXT_ONLY: ONLY_FIRST}),
            )
            assert [answer.code for answer in answers] == [0, 0, 0]
            await client.call(code, {**place, "commitOffset": "2", EXT_ONLY: ONLY_FIRST})
            assert broker.store.consumer_offset("g", "t", 0) == 5

    asyncio.run(main())


def test_a_commit_with_only_higher_never_lowers_the_offset(tmp_path):
    """A delayed commit may arrive after the queue's next owner has made progress."""

    async def main():
        async with single_broker(tmp_path) as (broker, client):
            await client.create_topic("t", queues=1)
            place = {"consumerGroup": "g", "topic": "t", "queueId": "0"}
            code = RequestCode.UPDATE_CONSUMER_OFFSET
            for offset, only, after in (
                (5, {EXT_ONLY: ONLY_HIGHER}, 5),
                (3, {EXT_ONLY: ONLY_HIGHER}, 5),
                (3, {}, 3),
                (4, {EXT_ONLY: ONLY_HIGHER}, 4),
            ):
                answer = await client.call(code, {**place, "commitOffset": str(offset), **only})
                assert answer.code == 0
                assert broker.store.consumer_offset("g", "t", 0) == after

    asyncio.run(main())


def test_the_broker_derives_the_initial_offset_from_the_first_heartbeat(tmp_path):
    """RocketMQ clients query the offset some time after starting. No queue is recent here."""

    async def main():
        async with single_broker(tmp_path, young_queue_bytes=0) as (_broker, client):
            await client.create_topic("t", queues=1)
            await client.send("t", b"old")
            await wait_a_moment()
            await client.heartbeat("c", "pulling", {"t": "*"})
            await client.heartbeat("c", "popping", {"t": "*"})
            await client.send("t", b"new")
            place = {"topic": "t", "queueId": "0"}
            code = RequestCode.QUERY_CONSUMER_OFFSET
            answer = await client.call(code, {**place, "consumerGroup": "pulling"})
            assert answer.ext["offset"] == "1"
            unknown = await client.call(code, {**place, "consumerGroup": "another"})
            assert unknown.code == ResponseCode.QUERY_NOT_FOUND
            popped = await Popper(client, "t", group="popping").pop(init_mode=1)
            assert [message.body for message, _ in popped] == [b"new"]

    asyncio.run(main())


@pytest.mark.parametrize("is_kept", [False, True])
def test_a_grpc_consumer_on_a_follower_starts_at_its_connection_time(tmp_path, is_kept):
    async def main():
        async with grpc_group(tmp_path, young_queue_bytes=0) as (brokers, leader):
            client = TestClient(leader.address)
            kept = {"attributes": "+keep.until.consumed=true"} if is_kept else {}
            await client.create_topic("t", queues=1, **kept)
            await client.send("t", b"old")
            await wait_a_moment()
            follower = followers(brokers, leader)[0]
            await until(lambda: follower.store.topic("t"), "the follower knows the topic")
            group, topic = pb.Resource(name="g"), pb.Resource(name="t")
            everything = pb.FilterExpression(type=1, expression="*")
            wanted = pb.SubscriptionEntry(topic=topic, expression=everything)
            settings = pb.Settings(
                client_type=ClientType.SIMPLE_CONSUMER,
                subscription=pb.Subscription(group=group, subscriptions=[wanted]),
            )
            async with (
                connected(address_of(follower)) as consumer,
                consumer.telemetry(settings),
            ):
                await client.send("t", b"new")
                answers = await consumer.answers(
                    "ReceiveMessage",
                    group=group,
                    message_queue=pb.MessageQueue(topic=topic),
                    filter_expression=everything,
                    batch_size=8,
                    invisible_duration={"seconds": 60},
                )
                found = [a.message.body for a in answers if a.WhichOneof("content") == "message"]
                assert found == ([b"old", b"new"] if is_kept else [b"new"])
            assert topic_groups.subscribed_ms(leader.store.rows, "t", "g")
            await client.close()

    asyncio.run(main())


def test_a_later_subscription_starts_at_the_time_of_subscribing(tmp_path):
    async def main():
        async with AsyncLocalCluster(replicas=1) as cluster:
            await cluster.create_topic("t", queue_count=1)
            await cluster.create_topic("more", queue_count=1)
            async with Reader(cluster, "simple", tmp_path) as reader:
                await send(cluster, b"old", topic="more")
                await reader.consumer.subscribe("more")
                await send(cluster, b"new", topic="more")
                assert await reader.read(1) == [b"new"]

    asyncio.run(main())


def test_a_queue_that_is_assigned_while_the_consumer_closes_is_not_pulled(tmp_path):
    async def main():
        async with AsyncLocalCluster(replicas=1) as cluster:
            await cluster.create_topic("t", queue_count=1)
            async with Reader(cluster, "push", tmp_path) as reader:
                await until(lambda: reader.consumer.assignment)
                [queue] = reader.consumer.assignment
                queues = reader.consumer._reader.queues
                await queues.stop_reading()  # the first step of closing
                queues.forget(queues.windows[queue])
                await queues.assign(queue)  # as a rebalance that was under way does
                assert reader.consumer.assignment == []

    asyncio.run(main())


@pytest.mark.virtual_time
async def test_a_retry_topic_is_read_from_its_oldest_message_whatever_the_policy(tmp_path):
    retries = "%RETRY%g"
    async with single_broker(tmp_path, young_queue_bytes=0) as (_, client):
        await client.heartbeat("c", "g", {"t": "*"})

        async def is_stored():
            return (await client.send(retries, b"replayed")).code == 0

        await until(is_stored, "the group exists")
        await wait_a_moment()
        fields = {"consumerGroup": "g", "topic": retries, "queueId": 0}
        response = await client.call(RequestCode.QUERY_CONSUMER_OFFSET, fields)
        assert response.ext["offset"] == "0"
        [(message, _)] = await Popper(client, retries).pop(init_mode=1)
        assert message.body == b"replayed"


@pytest.mark.parametrize("kind", ["push", "simple"])
async def test_a_subscriber_gets_the_first_dead_letter_of_each_broker_group(kind, tmp_path):
    letters = "%DLQ%workers"
    async with AsyncLocalCluster(replicas=1, groups=2) as cluster:
        await cluster.create_topic("jobs", queue_count=1)
        place = {"nameserver": cluster.nameserver}
        async with (
            AsyncAdmin(**place) as admin,
            AsyncProducer(**place) as producer,
            AsyncSimpleConsumer("workers", subscriptions={"jobs": "*"}, **place) as worker,
        ):
            for count, queue in enumerate(await admin.queues("jobs"), 1):
                body = queue.broker_name.encode()
                await producer.send(Message("jobs", body), queue=queue)
                await worker.reject((await worker.receive(wait_s=60))[0])

                async def is_routed(count=count):
                    return (
                        letters in await admin.topics()
                        and len(await admin.queues(letters)) == count
                    )

                await until(is_routed, "the dead letter has a route")
                async with Reader(cluster, kind, tmp_path, topic=letters) as reader:
                    assert await reader.read_later(body) == [body]


@pytest.mark.virtual_time
async def test_a_group_that_pops_starts_at_its_first_subscription_after_a_restart(tmp_path):
    async with single_broker(tmp_path, young_queue_bytes=0) as (broker, client):
        await client.create_topic("t", queues=1)
        await client.send("t", b"old")
        await wait_a_moment()
        await client.heartbeat("c", "g", {"t": "*"})
        await until(lambda: topic_groups.sources_of(broker.store.rows, "t", "g"), "it is recorded")
        await client.send("t", b"new")
        await wait_a_moment()
        await client.call(RequestCode.UNREGISTER_CLIENT, {"clientID": "c", "consumerGroup": "g"})
        assert broker._services.context.clients.consumer_group("g") is None
        await client.heartbeat("c", "g", {"t": "*"})
        assert [each.body for each, _ in await Popper(client, "t").pop(init_mode=1)] == [b"new"]


@contextlib.asynccontextmanager
async def leader_client(admin, name):
    client = TestClient((await admin.cluster()).brokers[name].addresses[0])
    try:
        yield client
    finally:
        await client.close()


@pytest.mark.parametrize("is_created_again", [False, True])
@pytest.mark.parametrize("kind", ["push", "simple", "pop", "query"])
async def test_a_member_that_only_subscribed_in_one_broker_group_sets_the_start(
    kind, is_created_again, tmp_path
):
    async with (
        AsyncLocalCluster(1, 2, settings={"young_queue_bytes": 0}) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
        leader_client(admin, "broker-b") as second,
    ):

        async def send_to_both(body):
            await wait_a_moment()
            async with AsyncProducer(nameserver=cluster.nameserver) as producer:
                for name in ("broker-a", "broker-b"):
                    sent = await producer.send(Message("t", body), queue=MessageQueue("t", name, 0))
            await wait_a_moment()
            return sent.queue_offset

        await cluster.create_topic("t", queue_count=1)
        await send_to_both(b"old")
        async with leader_client(admin, "broker-a") as first:
            await first.heartbeat("first", "g", {"t": "*"})
            await until(lambda: admin.retention().waiting_for("t"), "it is recorded")
        if is_created_again:
            await admin.delete_topic("t")
            await cluster.create_topic("t", queue_count=1)
        offset = await send_to_both(b"new")
        if kind == "pop":
            assert [each.body for each, _ in await Popper(second, "t").pop(init_mode=1)] == [b"new"]
        elif kind == "query":
            await second.heartbeat("second", "g", {"t": "*"})
            query = {"consumerGroup": "g", "topic": "t", "queueId": "0"}
            response = await second.call(RequestCode.QUERY_CONSUMER_OFFSET, query)
            assert response.ext["offset"] == str(offset)
        else:
            async with Reader(cluster, kind, tmp_path) as reader:
                assert await reader.read(2) == [b"new", b"new"]


@pytest.mark.parametrize("contact", ["pop", "commit"])
async def test_a_first_contact_without_a_heartbeat_sets_the_start(contact, monkeypatch):
    module = importlib.import_module("dledger.testing.server_loader.broker.topics.subscribers")
    # A crash of the leader would lose whatever is recorded in the background.
    monkeypatch.setattr(module.Subscribers, "subscribed", lambda *_: None)
    async with (
        AsyncLocalCluster(1, 2, settings={"young_queue_bytes": 0}) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
        AsyncProducer(nameserver=cluster.nameserver) as producer,
        leader_client(admin, "broker-a") as first,
        leader_client(admin, "broker-b") as second,
    ):
        await cluster.create_topic("t", queue_count=1)
        await producer.send(Message("t", b"old"), queue=MessageQueue("t", "broker-b", 0))
        await wait_a_moment()
        if contact == "pop":
            await Popper(first, "t").pop(init_mode=1)
        else:
            commit = {"consumerGroup": "g", "topic": "t", "queueId": "0", "commitOffset": "0"}
            await first.call(RequestCode.UPDATE_CONSUMER_OFFSET, {**commit, EXT_ONLY: ONLY_FIRST})
        await wait_a_moment()
        await producer.send(Message("t", b"new"), queue=MessageQueue("t", "broker-b", 0))
        assert [each.body for each, _ in await Popper(second, "t").pop(init_mode=1)] == [b"new"]


@pytest.mark.parametrize("kind", ["push", "simple", "pull"])
async def test_a_group_without_a_subscription_time_gets_what_was_kept_for_it(kind, tmp_path):
    async with (
        AsyncLocalCluster(1, settings={"young_queue_bytes": 0}) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
        AsyncProducer(nameserver=cluster.nameserver) as producer,
        leader_client(admin, "broker-a") as client,
    ):
        await admin.create_topic("t", queue_count=2, keep_until_consumed=True)
        commit = {"consumerGroup": "g", "topic": "t", "queueId": "1", "commitOffset": "0"}
        await client.call(RequestCode.UPDATE_CONSUMER_OFFSET, commit)
        await producer.send(Message("t", b"kept"), queue=MessageQueue("t", "broker-a", 0))
        await wait_a_moment()
        async with Reader(cluster, kind, tmp_path) as reader:
            assert await reader.read(1) == [b"kept"]


@pytest.mark.parametrize(
    ("failures", "is_kept", "expected"),
    [(1, False, [b"new"]), (math.inf, True, [b"old", b"new"])],
)
async def test_a_failed_lookup_does_not_show_that_a_group_is_new(
    failures, is_kept, expected, monkeypatch
):
    module = importlib.import_module("dledger.testing.server_loader.broker.other_groups")
    call, attempts = module.OtherGroups.call, itertools.count()

    async def fail_at_first(self, name, code, *args, **options):
        is_lookup = code == RequestCode.GET_LOCAL_SUBSCRIPTION_TIME
        if name == "broker-a" and (not is_lookup or next(attempts) < failures):
            raise module.TargetUnavailableError("its leader has changed")
        return await call(self, name, code, *args, **options)

    async with (
        AsyncLocalCluster(1, 2, settings={"young_queue_bytes": 0}) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
        AsyncProducer(nameserver=cluster.nameserver) as producer,
        leader_client(admin, "broker-a") as first,
        leader_client(admin, "broker-b") as second,
    ):
        await admin.create_topic("t", queue_count=1, keep_until_consumed=is_kept)
        await producer.send(Message("t", b"old"), queue=MessageQueue("t", "broker-b", 0))
        await wait_a_moment()
        monkeypatch.setattr(module.OtherGroups, "call", fail_at_first)
        await Popper(first, "t").pop(init_mode=1)
        await producer.send(Message("t", b"new"), queue=MessageQueue("t", "broker-b", 0))
        await wait_a_moment()
        assert [each.body for each, _ in await Popper(second, "t").pop(init_mode=1)] == expected


async def test_the_broker_does_not_start_a_java_pull_consumer_at_the_end():
    """Its heartbeat says "latest" even if it is set to start at the first message."""
    async with (
        AsyncLocalCluster(1, settings={"young_queue_bytes": 0}) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
        AsyncProducer(nameserver=cluster.nameserver) as producer,
        leader_client(admin, "broker-a") as client,
    ):
        for topic, expected in (("plain", None), ("kept", "0")):
            await admin.create_topic(topic, queue_count=1, keep_until_consumed=topic == "kept")
            await producer.send(Message(topic, b"old"))
            await wait_a_moment()
            await client.heartbeat("java", "g", {topic: "*"}, consume_type="CONSUME_ACTIVELY")
            await client.heartbeat(
                "java", "mixed", {"other": "*"}, consume_from="CONSUME_FROM_TIMESTAMP"
            )
            for group in ("g", "before-its-heartbeat", "mixed"):
                query = {"consumerGroup": group, "topic": topic, "queueId": "0"}
                response = await client.call(RequestCode.QUERY_CONSUMER_OFFSET, query)
                assert response.ext.get("offset") == expected


async def test_a_heartbeat_in_another_broker_group_sets_the_start_of_a_query():
    async with (
        AsyncLocalCluster(1, 2, settings={"young_queue_bytes": 0}) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
        AsyncProducer(nameserver=cluster.nameserver) as producer,
        leader_client(admin, "broker-a") as first,
        leader_client(admin, "broker-b") as second,
    ):
        await cluster.create_topic("t", queue_count=1)
        await producer.send(Message("t", b"old"), queue=MessageQueue("t", "broker-b", 0))
        await wait_a_moment()
        await first.heartbeat("java", "g", {"t": "*"})
        await producer.send(Message("t", b"new"), queue=MessageQueue("t", "broker-b", 0))
        query = {"consumerGroup": "g", "topic": "t", "queueId": "0"}
        response = await second.call(RequestCode.QUERY_CONSUMER_OFFSET, query)
        assert response.ext.get("offset") == "1"


@pytest.mark.virtual_time
async def test_a_clock_that_steps_back_after_the_subscription_skips_nothing(tmp_path):
    class Clock(SystemClock):
        behind_ms = 0

        def wall_ms(self):
            return super().wall_ms() - self.behind_ms

    async with single_broker(tmp_path, young_queue_bytes=0, clock=Clock()) as (broker, client):
        await client.create_topic("t", queues=1)
        await client.send("t", b"old")
        await wait_a_moment()
        await client.heartbeat("c", "g", {"t": "*"})
        await until(lambda: topic_groups.sources_of(broker.store.rows, "t", "g"), "it is recorded")
        await client.call(RequestCode.UNREGISTER_CLIENT, {"clientID": "c", "consumerGroup": "g"})
        Clock.behind_ms = 60_000
        await client.send("t", b"new")
        assert [each.body for each, _ in await Popper(client, "t").pop(init_mode=1)] == [b"new"]


async def test_the_first_group_of_a_kept_topic_starts_at_the_oldest_message(caplog, monkeypatch):
    async with (
        AsyncLocalCluster(1, 2, settings={"young_queue_bytes": 0}) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
        AsyncProducer(nameserver=cluster.nameserver) as producer,
    ):

        async def fill(topic, *, is_kept=True):
            await admin.create_topic(topic, queue_count=2, keep_until_consumed=is_kept)
            for queue in await producer.queues(topic):
                await producer.send(Message(topic, b"old"), queue=queue)
            await wait_a_moment()

        async def starts(group, topic, **options):
            place = {"subscriptions": {topic: "*"}, "nameserver": cluster.nameserver}
            async with (
                AsyncPushConsumer(group, **place, **options),
                AsyncPullConsumer(group, nameserver=cluster.nameserver) as viewer,
            ):
                return {await viewer.committed(queue) for queue in await viewer.queues(topic)}

        await fill("plain", is_kept=False)
        assert await starts("first", "plain") == {1}
        await fill("chosen")
        assert await starts("first", "chosen", consume_from="latest") == {1}
        await fill("together")
        assert {0} in await asyncio.gather(starts("one", "together"), starts("two", "together"))

        await fill("kept")
        async with AsyncPullConsumer("script", nameserver=cluster.nameserver) as script:
            await script.pull((await script.queues("kept"))[0])
            assert await starts("first", "kept") == {0}
        assert "group=first topic=kept" not in caplog.text
        await fill("shared")
        await starts("first", "shared")
        await wait_a_moment()
        assert await starts("second", "shared") == {1}
        assert caplog.text.count("skips the stored messages: group=second topic=shared") == 1

        ask = Offsets.subscription_time

        async def ask_version_0_3(*arguments):
            ext = to_ext(await ask(*arguments))
            del ext["has_earlier_group"]
            return Command(code=0, opaque=0, ext_cache=ext).header(SubscriptionTime)

        monkeypatch.setattr(Offsets, "subscription_time", ask_version_0_3)
        assert await starts("third", "shared") == {1}


@pytest.mark.virtual_time
async def test_rocketmq_s_first_group_of_a_kept_topic_starts_at_the_oldest_message(tmp_path):
    async with single_broker(tmp_path, young_queue_bytes=0) as (_broker, client):
        for topic in ("pulled", "popped"):
            header = CreateTopicHeader(
                topic=topic,
                read_queue_count=1,
                write_queue_count=1,
                attributes="+keep.until.consumed=true",
            )
            await client.call(RequestCode.UPDATE_AND_CREATE_TOPIC, header)
            await client.send(topic, b"old")
        for group, start in (("first", 0), ("second", 1)):
            await wait_a_moment()
            await client.heartbeat("java", group, {"pulled": "*", "popped": "*"})
            queue = {"consumerGroup": group, "topic": "pulled", "queueId": "0"}
            response = await client.call(RequestCode.QUERY_CONSUMER_OFFSET, queue)
            assert response.ext["offset"] == str(start)
            await client.call(RequestCode.UPDATE_CONSUMER_OFFSET, {**queue, "commitOffset": start})
            assert len(await Popper(client, "popped", group=group).pop(init_mode=1)) == 1 - start


async def test_a_pull_consumer_warns_if_it_skips_for_lack_of_a_commit(tmp_path, caplog):
    async with AsyncLocalCluster(1) as cluster:
        await cluster.create_topic("t", queue_count=1)
        for warnings in (0, 1):
            await send(cluster, b"old")
            await wait_a_moment()
            async with Reader(cluster, "pull", tmp_path) as reader:
                assert await reader._some() == []
            assert caplog.text.count("has committed no position") == warnings
