"""Tests of deduplication ids in one broker group."""

import asyncio
import json

import pytest
from msgspec.structs import replace

from cli.main import run
from dledger import Admin, AsyncProducer, Message, Producer, ProducerConfig, PushConsumer
from dledger.codes import DEDUP_ID_PROPERTY
from dledger.errors import InvalidParameterError, MessageRejectedError, SendFailedError
from dledger.testing import LocalCluster
from tests.support.fake_cluster import FakeCluster
from tests.support.stored import bodies_in, messages_in
from tests.support.waiting import wait_until

IMPATIENT = ProducerConfig(send_timeout_s=0.5, attempt_timeout_s=0.5)


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster() as cluster:
        yield cluster


@pytest.fixture
def topic(cluster, request):
    cluster.create_topic(name := request.node.originalname[:100], queue_count=2)
    yield name
    cluster.mend()


@pytest.fixture
def producer(cluster):
    with Producer(nameserver=cluster.nameserver) as producer:
        yield producer


def test_a_second_send_returns_the_first_result(cluster, topic, producer):
    first = producer.send(Message(topic, b"first"), dedup_id="payment-42", queue=0)
    with Producer(nameserver=cluster.nameserver) as other:
        second = other.submit(Message(topic, b"second"), dedup_id="payment-42", queue=1).result()
    assert not first.deduplicated and second == replace(first, deduplicated=True)
    [stored] = messages_in(cluster, topic)
    assert (stored.body, stored.message_id) == (b"first", first.message_id)
    assert stored.offset_message_id == first.offset_message_id
    assert not producer.send(Message(topic + "-other", b""), dedup_id="payment-42").deduplicated


async def test_concurrent_sends_are_stored_once_and_in_order(cluster, topic):
    async with (
        AsyncProducer(nameserver=cluster.nameserver) as one,
        AsyncProducer(nameserver=cluster.nameserver) as two,
    ):
        sends = [
            each.send(Message(topic, b"%d" % n), dedup_id=str(n), shard_key="k")
            for n in range(700)
            for each in (one, two, one)
        ]
        plain = [one.send(Message(topic, b"plain"), shard_key="k") for _ in range(2)]
        results = await asyncio.gather(*sends)
        await asyncio.gather(*plain)
    stored = messages_in(cluster, topic)
    assert [m.body for m in stored] == [b"%d" % n for n in range(700)] + [b"plain"] * 2
    assert sum(not result.deduplicated for result in results) == 700
    for number, result in enumerate(results):
        message = stored[number // 3]
        assert result.message_id == message.message_id
        assert result.offset_message_id == message.offset_message_id
        assert result.queue_offset == message.queue_offset


def test_a_batch_leaves_out_its_duplicates(cluster, topic, producer):
    def batch(*names):
        messages = [Message(topic, name.encode()).with_dedup_id(name) for name in names]
        return producer.send_batch(messages, queue=0)

    batch("a", "b")
    results = batch("c", "b", "d", "c")
    assert [(r.queue_offset, r.deduplicated) for r in results] == [
        (2, False), (1, True), (3, False), (2, True),
    ]  # fmt: skip
    assert bodies_in(cluster, topic) == [b"a", b"b", b"c", b"d"]
    with pytest.raises(MessageRejectedError, match="only some messages"):
        producer.send_batch([Message(topic, b"").with_dedup_id("e"), Message(topic, b"")])


def test_a_duplicate_of_a_delayed_message_can_recall_it(cluster, topic, producer):
    for name in ("kept", "recalled"):
        first = producer.send(Message(topic, name.encode()), dedup_id=name, delay=600)
        second = producer.send(Message(topic, b"again"), dedup_id=name)
        assert second == replace(first, deduplicated=True)
    producer.recall(second.recall_handle)
    cluster.advance(minutes=11)
    assert producer.send(Message(topic, b"again"), dedup_id="kept", delay=1).deduplicated
    assert bodies_in(cluster, topic) == [b"kept"]


def test_ids_survive_failover_and_restart(cluster, topic, producer):
    first = producer.send(Message(topic, b"once"), dedup_id="x")
    cluster.kill_leader()
    again = producer.send(Message(topic, b"once"), dedup_id="x")
    assert (again.deduplicated, again.offset_message_id) == (True, first.offset_message_id)
    for replica in cluster.replicas():
        if cluster.state(replica) != "down":
            cluster.kill(replica)
    cluster.mend()
    assert producer.send(Message(topic, b"once"), dedup_id="x").deduplicated
    assert bodies_in(cluster, topic) == [b"once"]


def test_ids_outlive_their_messages_but_not_their_window(cluster, topic, producer):
    with Admin(nameserver=cluster.nameserver) as admin:
        admin.retention().set(topic, retention_s=60, dedup_window_s=3 * 3600)
    producer.send(Message(topic, b"first"), dedup_id="x")
    wait_until(lambda: cluster.advance(minutes=10) or not bodies_in(cluster, topic))
    assert producer.send(Message(topic, b"second"), dedup_id="x").deduplicated
    cluster.advance(hours=3)
    assert not producer.send(Message(topic, b"third"), dedup_id="x").deduplicated
    assert producer.send(Message(topic, b"fourth"), dedup_id="x").deduplicated


def test_deleting_a_topic_forgets_its_ids(cluster, topic, producer):
    producer.send(Message(topic, b"old"), dedup_id="x")
    cluster.delete_topic(topic)
    cluster.create_topic(topic, queue_count=2)
    assert not producer.send(Message(topic, b"new"), dedup_id="x").deduplicated


def test_retries_and_replayed_dead_letters_are_delivered(cluster, topic, producer):
    producer.send(Message(topic, b"x", properties={DEDUP_ID_PROPERTY: "x"}))
    place = {"nameserver": cluster.nameserver}
    with (
        PushConsumer("g", subscriptions={topic: "*"}, consume_from="earliest", **place) as consumer,
        Admin(**place) as admin,
    ):
        consumer.poll(30).nack(0.01)
        retry = consumer.poll(30)
        assert retry.reconsume_times == 1 and DEDUP_ID_PROPERTY not in retry.properties
        retry.nack(dead_letter=True)
        consumer.commit()
        wait_until(lambda: admin.dead_letters().queues("g"))
        wait_until(lambda: admin.dead_letters().queues("g")[0].offset_max)
        assert run(["dlq", "replay", "g", "--nameserver", cluster.nameserver]) == 0
        assert consumer.poll(30).body == b"x"


def test_a_rejected_send_does_not_use_up_its_id(cluster, topic):
    place = {"nameserver": cluster.nameserver}
    with Admin(**place) as admin, Producer(config=IMPATIENT, **place) as producer:
        admin.retention().set(topic, backlog_messages_max=1)
        wait_until(lambda: _is_sent(producer, Message(topic, b"a"), "a"))
        with pytest.raises(SendFailedError, match="BACKLOG"):
            producer.send(Message(topic, b"b"), dedup_id="b")
        assert producer.send(Message(topic, b"a"), dedup_id="a").deduplicated
        admin.retention().set(topic, backlog_messages_max=0)
        assert not producer.send(Message(topic, b"b"), dedup_id="b").deduplicated


def _is_sent(producer, message, dedup_id):
    try:
        return bool(producer.send(message, dedup_id=dedup_id))
    except SendFailedError:
        return False


def test_a_full_table_refuses_new_ids_until_old_ones_expire():
    with (
        LocalCluster(replicas=1, settings={"limits": {"dedup_ids_max": 2}}) as cluster,
        Producer(nameserver=cluster.nameserver, config=IMPATIENT) as producer,
    ):
        for name in "ab":
            wait_until(lambda name=name: _is_sent(producer, Message("t", b""), name))
        with pytest.raises(SendFailedError, match=r"limits\.dedup_ids_max = 2"):
            producer.send(Message("t", b""), dedup_id="c")
        assert producer.send(Message("t", b""), dedup_id="a").deduplicated
        cluster.advance(hours=23)
        assert producer.send(Message("t", b""), dedup_id="a").deduplicated
        cluster.advance(hours=2)
        wait_until(lambda: _is_sent(producer, Message("t", b""), "c"))


@pytest.mark.parametrize("bad", ["", "x" * 257, "a\x02b", "a\nb", "\ud800", 42], ids=range(6))
def test_an_invalid_id_is_rejected(producer, bad):
    with pytest.raises(MessageRejectedError, match="deduplication id"):
        producer.send(Message("t", b""), dedup_id=bad)


def test_contradicting_ids_are_rejected(producer):
    with pytest.raises(InvalidParameterError, match="already has"):
        producer.send(Message("t", b"").with_dedup_id("a"), dedup_id="b")


def test_the_command_stores_only_the_missing_lines(cluster, topic, producer, tmp_path, capfd):
    def produce(text, *options):
        (tmp_path / "lines").write_text(text, encoding="utf-8")
        words = ["produce", topic, str(tmp_path / "lines"), "--queue", "0", "--json", *options]
        assert run([*words, "--nameserver", cluster.nameserver]) == 0
        return json.loads(capfd.readouterr().out)["duplicates"]

    assert produce("a\nb\n", "--dedup-id", "importé") == 0
    assert produce("a\nb\nc\n", "--dedup-id", "importé") == 2
    assert produce('{"body": "x", "dedup_id": "importé#3"}', "--format", "json") == 1
    assert producer.send(Message(topic, b"x"), dedup_id="importé").deduplicated
    assert bodies_in(cluster, topic) == [b"a", b"b", b"c"]
    place = ["--nameserver", cluster.nameserver]
    assert run(["topic", "update", topic, "--dedup-window", "7d", *place]) == 0
    assert run(["topic", "show", topic, *place]) == 0
    assert "deduplication window 7d" in capfd.readouterr().out


@pytest.mark.virtual_time
async def test_a_broker_that_does_not_know_ids_gets_no_message():
    async with FakeCluster() as fake, AsyncProducer(nameserver=fake.nameserver) as producer:
        fake.create_topic("t")
        with pytest.raises(MessageRejectedError, match="upgrade it first"):
            await producer.send(Message("t", b""), dedup_id="x")
