"""A message that moves between broker groups stays in one of them, with its time to live."""

import asyncio
from importlib import import_module

import pytest

from broker.replicated.transaction_table import GIVEN_UP_TOPIC
from dledger import (
    Admin,
    AsyncAdmin,
    Message,
    MessageQueue,
    Producer,
    SimpleConsumer,
    TransactionProducer,
    TransactionState,
)
from dledger.client.admin.dead_letters import ReplayTarget
from dledger.codes import TTL_PROPERTY, RequestCode
from dledger.errors import BrokerResponseError, DLedgerError, NotLeaderError, RequestError
from dledger.message import encode_properties
from dledger.remoting.bodies.migration import ImportMessages, MoveMessages
from dledger.remoting.headers import SendMessageHeaderV2, to_ext
from dledger.testing import LocalCluster
from tests.support.foreign_client import call_as
from tests.support.waiting import until, wait_until

export = import_module("dledger.testing.server_loader.broker.migration.export")
A, B = "broker-a", "broker-b"


@pytest.fixture
def cluster():
    with LocalCluster(1, 2) as started:
        yield started


def send_to_a(cluster, message):
    with Producer(nameserver=cluster.nameserver) as producer:
        producer.send(message, queue=MessageQueue("t", A, 0))


async def move(cluster, source, target, **fields):
    async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
        return await admin.migration().move(source, MoveMessages(target=target, **fields))


async def timer_counts(cluster):
    async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
        return [(await admin.migration().remaining(name, {})).timers for name in (A, B)]


def test_a_delayed_message_that_is_moved_back_during_its_move_stays(cluster, monkeypatch):
    send = export.Exporter.send

    async def send_and_move_back(self, target, messages):
        await send(self, target, messages)
        if target == B:
            await move(cluster, B, A)

    monkeypatch.setattr(export.Exporter, "send", send_and_move_back)
    cluster.create_topic("t")
    send_to_a(cluster, Message("t", b"x").with_delay(3600))
    asyncio.run(move(cluster, A, B))
    assert asyncio.run(timer_counts(cluster)) == [1, 0]


def test_a_deposed_leader_confirms_no_delayed_message(cluster, monkeypatch):
    async def deposed():
        raise NotLeaderError(None, 0)

    async def send_and_lose_the_response(self, target, messages):
        await send(self, target, messages)
        monkeypatch.setattr(cluster._hosts[f"{B}-0"]._broker.raft, "read_barrier", deposed)
        try:
            await send(self, target, messages)
        except DLedgerError as error:
            raise RequestError("not confirmed") from error

    send = export.Exporter.send
    monkeypatch.setattr(export.Exporter, "send", send_and_lose_the_response)
    cluster.create_topic("t")
    send_to_a(cluster, Message("t", b"x").with_delay(3600))
    with pytest.raises(BrokerResponseError, match="not confirmed"):
        asyncio.run(move(cluster, A, B))


def test_two_sends_with_one_message_id_are_both_moved(cluster):
    cluster.create_topic("t")
    due_ms = int(cluster.time() + 3600) * 1000
    properties = encode_properties({"UNIQ_KEY": "AB" * 16, "TIMER_DELIVER_MS": str(due_ms)})
    for born_ms in (1, 2):
        header = SendMessageHeaderV2(
            producer_group="p",
            topic="t",
            queue_id=0,
            sys_flag=0,
            born_timestamp_ms=born_ms,
            flag=0,
            properties=properties.decode(),
        )
        request = RequestCode.SEND_MESSAGE_V2, to_ext(header), b"x"
        asyncio.run(call_as(cluster.address(f"{A}-0"), *request, language="JAVA"))
        asyncio.run(move(cluster, A, B))
    assert asyncio.run(timer_counts(cluster)) == [0, 2]


def test_a_move_skips_nothing_of_a_topic_that_was_created_again(cluster, monkeypatch):
    def create_again():
        cluster.delete_topic("t")
        cluster.create_topic("t")
        send_to_a(cluster, Message("t", b"new"))

    async def send_slowly(self, target, messages):
        monkeypatch.undo()
        await self.send(target, messages)
        await asyncio.to_thread(create_again)

    monkeypatch.setattr(export.Exporter, "send", send_slowly)
    cluster.create_topic("t")
    send_to_a(cluster, Message("t", b"old"))
    assert [asyncio.run(move(cluster, A, B, topic="t", unread=True)) for _ in "123"] == [1, 1, 0]


@pytest.mark.parametrize("is_source_older", [False, True])
def test_a_broker_group_without_the_topic_refuses_a_delayed_message(
    cluster, monkeypatch, is_source_older
):
    def without_attributes(*, topics, messages, **_):
        return ImportMessages(topics=topics, messages=messages)

    if is_source_older:
        monkeypatch.setattr(export, "ImportMessages", without_attributes)
    cluster.create_topic("t", groups=[A])
    send_to_a(cluster, Message("t", b"x").with_delay(3600))
    with pytest.raises(BrokerResponseError, match="does not exist"):
        asyncio.run(move(cluster, A, B))
    assert asyncio.run(timer_counts(cluster)) == [1, 0]


def test_the_replay_of_a_moved_message_has_its_topics_time_to_live(cluster):
    async def replay():
        async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
            dead = admin.dead_letters()
            for queue in await until(lambda: dead.queues("g")):
                async for letter in dead.read(queue):
                    await dead.replay(letter, ReplayTarget.TOPIC)

    with Admin(nameserver=cluster.nameserver) as admin:
        admin.create_topic("t", queue_count=1, ttl_s=3600)
        send_to_a(cluster, Message("t", b"x"))
        admin.move_offset("g", MessageQueue("t", A, 0), 1)
    cluster.advance(seconds=3000)
    asyncio.run(move(cluster, A, B, topic="t", unread=True))
    with SimpleConsumer("g", subscriptions={"t": "*"}, nameserver=cluster.nameserver) as consumer:
        [moved] = consumer.receive()
        assert TTL_PROPERTY not in moved.properties and not moved.user_properties
        consumer.reject(moved)
        asyncio.run(replay())
        cluster.advance(seconds=3000)
        [replayed] = consumer.receive()
        assert TTL_PROPERTY not in replayed.properties


@pytest.mark.parametrize(
    ("ttl_s", "expected"), [(3600, [b"new"]), (5000, [b"old", b"new"]), (0, [b"old", b"new"])]
)
def test_a_moved_message_keeps_its_age_and_follows_its_topics_ttl(cluster, ttl_s, expected):
    with Admin(nameserver=cluster.nameserver) as admin:
        admin.create_topic("t", queue_count=1, ttl_s=3600)
        send_to_a(cluster, Message("t", b"old"))
        for source, target in ((A, B), (B, A)):
            cluster.advance(seconds=2000)
            asyncio.run(move(cluster, source, target, topic="t", unread=True))
            admin.move_offset("g", MessageQueue("t", source, 0), 1)
        admin.create_topic("t", ttl_s=ttl_s)
    send_to_a(cluster, Message("t", b"new"))
    with SimpleConsumer("g", subscriptions={"t": "*"}, nameserver=cluster.nameserver) as consumer:
        assert [each.body for each in consumer.receive()] == expected


def test_a_timer_that_has_outlived_its_topic_does_not_block_the_others(cluster, monkeypatch):
    timer_table = import_module("dledger.testing.server_loader.store.state.timer_table")
    monkeypatch.setattr(timer_table.TimerChanges, "drop_topic", lambda *_: None)  # as in 0.1
    with Producer(nameserver=cluster.nameserver) as producer:
        for topic in ("gone", "t"):
            cluster.create_topic(topic)
            producer.send(Message(topic, b"x").with_delay(3600), queue=MessageQueue(topic, A, 0))
    cluster.delete_topic("gone")
    assert asyncio.run(timer_counts(cluster)) == [2, 0]
    asyncio.run(move(cluster, A, B))
    assert asyncio.run(timer_counts(cluster)) == [0, 1]


def test_an_abandoned_transaction_moves_to_a_broker_group_without_its_topic():
    def unknown(*_arguments):
        return TransactionState.UNKNOWN

    def is_moved():
        cluster.advance(minutes=2)
        return asyncio.run(move(cluster, A, B, topic=GIVEN_UP_TOPIC, unread=True))

    settings = {"transactions": {"check_max": 1, "check_interval_s": 1}}
    with LocalCluster(1, 2, settings=settings) as cluster:
        cluster.create_topic("t", groups=[A])
        with TransactionProducer("p", checker=unknown, nameserver=cluster.nameserver) as producer:
            producer.send(Message("t", b"x"), unknown)
            wait_until(is_moved, "the transaction is abandoned and moved")
