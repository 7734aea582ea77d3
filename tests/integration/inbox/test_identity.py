"""Tests that the copies of a message share an identity, and that other messages do not."""

import itertools

import msgspec
import pytest
import sqlalchemy as sa

from dledger import Admin, Message, Producer, PushConsumer, ReceivedMessage, SimpleConsumer
from dledger.client.admin.dead_letters import ReplayTarget
from dledger.errors import InvalidParameterError
from dledger.inbox.identity import row_id
from dledger.outbox import Relay
from dledger.outbox.sqlalchemy import Outbox
from dledger.testing import LocalCluster
from tests.support.stored import messages_in
from tests.support.waiting import wait_until

NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1) as cluster:
        yield cluster


@pytest.fixture
def topic(cluster):
    cluster.create_topic(name := f"inbox_{next(NUMBERS)}", queue_count=1)
    return name


@pytest.fixture
def producer(cluster):
    with Producer(nameserver=cluster.nameserver) as producer:
        yield producer


def ids(messages, key=None):
    return {row_id(message, "bank", key) for message in messages}


def rich(topic):
    return Message(topic, b"x" * 10_000, "tag", ["a", "b"], {"né": "1"}, 7).with_ttl(3600)


@pytest.mark.parametrize("target", ReplayTarget)
def test_retries_dead_letters_and_replays_are_the_same_message(cluster, topic, producer, target):
    producer.send(rich(topic), delay=0.01, shard_key="k")
    options = {"subscriptions": {topic: "*"}, "nameserver": cluster.nameserver}
    with (
        PushConsumer(topic, consume_from="earliest", manual_ack=True, **options) as consumer,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        deliveries, letters = consumer.messages(idle_timeout_s=60), admin.dead_letters()
        consumer.nack(first := next(deliveries), delay=0, reason="not yet")
        consumer.nack(retry := next(deliveries), dead_letter=True)
        [letter] = wait_until(lambda: [x for q in letters.queues(topic) for x in letters.read(q)])
        assert letter.body == first.body
        letters.replay(letter, target)
        copies = [first, retry, letter.message, next(deliveries)]
    copies += messages_in(cluster, f"%RETRY%{topic}")
    assert len({copy.offset_message_id for copy in copies}) == 4
    assert len(ids(copies)) == len(ids(copies, key="7")) == 1


def test_a_message_whose_lease_ends_is_the_same_message(cluster, topic, producer):
    producer.send(rich(topic))
    options = {"subscriptions": {topic: "*"}, "nameserver": cluster.nameserver}
    with SimpleConsumer(topic, **options) as consumer:
        copies = wait_until(lambda: consumer.receive(1, invisible_s=60, wait_s=1))
        cluster.advance(minutes=2)
        copies += wait_until(lambda: consumer.receive(1, invisible_s=60, wait_s=1))
    assert [copy.reconsume_times for copy in copies] == [0, 1]
    assert len(ids(copies + messages_in(cluster, topic))) == 1


def test_an_outbox_row_is_the_same_message_after_the_deduplication_window(cluster, topic, tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/db", poolclass=sa.NullPool)
    outbox = Outbox(metadata := sa.MetaData())
    metadata.create_all(engine)
    insert = outbox.insert(Message(topic, b"tick"))
    with engine.begin() as connection:
        connection.execute(insert)
        connection.execute(insert)
        rows = [dict(row) for row in connection.execute(outbox.table.select()).mappings()]
    with Relay(outbox.store(engine), nameserver=cluster.nameserver) as relay:
        assert relay.run_once() == 2
        cluster.advance(days=2)
        with engine.begin() as connection:  # as if the relay had died before it deleted them
            connection.execute(outbox.table.insert(), rows)
        assert relay.run_once() == 2
    copies = messages_in(cluster, topic)
    assert (len(copies), len(ids(copies))) == (4, 2)


def test_equal_messages_of_separate_sends_and_of_a_batch_differ(cluster, topic, producer):
    message = Message(topic, b"tick")
    for _ in range(2):
        producer.send(message)
        producer.send_batch([message] * 3)
    assert len(ids(messages_in(cluster, topic))) == 8


def test_a_repeated_unique_key_is_the_same_message_only_with_the_same_content(
    cluster, topic, producer
):
    """RocketMQ's 4.x clients keep the key in a retry, and when a changed object is sent again."""
    key = {"UNIQ_KEY": "A" * 32}
    message = Message(topic, b"1", properties=key)
    producer.send(message)
    trace = dict.fromkeys(("traceparent", "b3", "X-B3-SpanId", "uber-trace-id"), "another span")
    producer.send(Message(topic, b"1", properties={**key, **trace}))
    assert len(ids(messages_in(cluster, topic))) == 1
    cluster.create_topic(other := f"{topic}_forwarded")
    changes = [{"body": b"2"}, {"tags": "t"}, {"keys": ["t"]}, {"flag": 1}, {"topic": other}]
    changes += [{"properties": {**key, **own}} for own in ({"a": "bc"}, {"ab": "c"})]
    for change in changes:
        producer.send(msgspec.structs.replace(message, **change))
    assert len(ids(messages_in(cluster, topic) + messages_in(cluster, other))) == 1 + len(changes)


def test_an_own_key_counts_within_its_topic():
    messages = [
        ReceivedMessage(topic=t, body=b) for t in ("orders", "refunds") for b in (b"", b"1")
    ]
    assert len(ids(messages[:2], key="7")) == 1
    assert len(ids(messages, key="7")) == 2


def test_the_ids_in_existing_tables_stay_valid():
    properties = {"UNIQ_KEY": "A" * 32, "TAGS": "t", "KEYS": "a b", "own": "é"}
    message = ReceivedMessage(topic="orders", body=b"1", properties=properties, flag=7)
    assert (row_id(message, "bank", None), row_id(message, "bank", "7")) == (
        "3d2f8cafd892c72ee8ab8f2b62bed1ae",
        "613792cbb5f104cff751875a0ccf78e0",
    )


@pytest.mark.parametrize("decode", [bytes.upper, list])
def test_a_hook_that_replaces_the_body_does_not_change_the_identity(
    cluster, topic, producer, decode
):
    def hook(work):
        for message in work.messages:
            message.body = decode(message.body)

    producer.send(rich(topic))
    options = {"subscriptions": {topic: "*"}, "nameserver": cluster.nameserver, "hooks": [hook]}
    with PushConsumer(topic, consume_from="earliest", **options) as consumer:
        copies = [consumer.poll(60)]
    with SimpleConsumer(f"{topic}_pop", **options) as consumer:
        copies += wait_until(lambda: consumer.receive(1, wait_s=1))
    assert [copy.body for copy in copies] == [decode(rich(topic).body)] * 2
    assert len(ids(copies + messages_in(cluster, topic))) == 1


def test_a_body_that_the_handler_has_replaced_is_refused():
    with pytest.raises(InvalidParameterError, match="replaced by a dict"):
        ids([ReceivedMessage(topic="t", body={}, properties={"UNIQ_KEY": "A"})])
