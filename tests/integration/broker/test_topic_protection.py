"""A protected topic survives every deletion and purge. A deleted one returns with its settings."""

import asyncio
import itertools
import json

import pytest
from kombu import Connection, Queue

from dledger import Admin, AsyncAdmin, GroupConfig, Message, Producer, SimpleConsumer, lite
from dledger.celery.cluster_client import CLUSTER_CLIENTS
from dledger.client.admin.topology import Topology
from dledger.client.workqueue import WorkQueueClient
from dledger.codes import Refusal, RequestCode
from dledger.errors import BrokerResponseError, DLedgerError, TopicNotFoundError
from dledger.testing import LocalCluster
from tests.support.brokers import single_broker
from tests.support.rounds import confirm_in
from tests.support.waiting import wait_until

NUMBERS = itertools.count()
REFUSED = "because it is protected.*--no-protected"


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1, groups=2) as running:
        yield running


@pytest.fixture
def admin(cluster):
    with Admin(nameserver=cluster.nameserver) as started:
        yield started


@pytest.fixture
def producer(cluster):
    with Producer(nameserver=cluster.nameserver) as started:
        yield started


@pytest.fixture
def topic():
    return f"t{next(NUMBERS)}"


def stored(admin, topic):
    return sum(each.offset_max - each.offset_min for each in admin.bounds(topic))


def test_a_topic_is_deleted_only_after_its_protection_has_ended(admin, topic, producer):
    admin.create_topic(topic, protected=True)
    producer.send(Message(topic, b"x"))
    with pytest.raises(DLedgerError, match=REFUSED) as refusal:
        admin.delete_topic(topic)
    assert refusal.value.definite
    assert refusal.value.refusal is Refusal.PROTECTED
    assert stored(admin, topic) == 1
    admin.create_topic(topic, protected=False)
    admin.delete_topic(topic)
    assert topic not in admin.topics()


@pytest.mark.virtual_time
async def test_a_list_with_a_protected_topic_deletes_none(tmp_path):
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("plain")
        await client.create_topic("safe", attributes="+protected=true")
        body = json.dumps({"topicList": ["plain", "safe"]}).encode()
        answer = await client.call(RequestCode.DELETE_TOPIC_IN_BROKER_LIST, {}, body)
        assert "protected" in answer.remark
        assert {"plain", "safe"} <= broker.store.topics.keys()


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("topic", "attributes", "change"),
    [
        ("t", "+retention.ms=999999999", "+retention.ms=60000"),
        ("t", "+retention.ms=999999999", "-retention.ms"),
        ("t", "+keep.until.consumed=true", "+reserve.time=1"),
        ("t", "+keep.until.consumed=true", "-keep.until.consumed"),
        ("t", "+retention.ms=999999999", "+retention.ms=60000,+keep.until.consumed=true"),
        ("t", "+message.ttl.dead.letter=true", "+message.ttl.ms=60000"),
        ("t", "+message.ttl.dead.letter=true", "-message.ttl.dead.letter"),
        ("t", "+message.type=LITE", "+lite.wait.only.for.subscribers=true"),
        ("t", "+message.type=LITE", f"+{lite.EXPIRATION}=5"),
        ("%DLQ%g", "+backlog.messages.max=9", "+backlog.messages.max=8"),
        ("%DLQ%g", "+backlog.messages.max=9", "+backlog.bytes.max=1024"),
    ],
)
async def test_no_attribute_shortens_the_lifetime_in_a_protected_topic(
    tmp_path, topic, attributes, change
):
    async with single_broker(tmp_path) as (_, client):
        await client.create_topic(topic, attributes=f"{attributes},+protected=true")
        header = {"topic": topic, "attributes": change}
        answer = await client.call(RequestCode.UPDATE_AND_CREATE_TOPIC, header)
        assert "because it is protected" in answer.remark
        await client.create_topic(topic, attributes=f"{change},+protected=false")


@pytest.mark.virtual_time
async def test_nor_does_a_setting_of_the_broker(tmp_path):
    async with single_broker(tmp_path) as (_, client):

        async def is_refused(setting):
            answer = await client.call(RequestCode.UPDATE_BROKER_CONFIG, {}, setting.encode())
            assert answer.code == 0 or "because it is protected" in answer.remark
            return answer.code != 0

        await client.create_topic("t", attributes="+protected=true")
        assert not await is_refused("store.retention_hours=30d")
        for setting in ("hours=1", "hours=default", "bytes=1GiB", "free_bytes=1TiB"):
            assert await is_refused(f"store.retention_{setting}")
        await client.create_topic("t", attributes="+reserve.time=720,+backlog.messages.max=5")
        assert not await is_refused("store.retention_hours=1")


def test_a_broker_group_that_has_missed_the_protection_deletes_nothing(cluster, admin, topic):
    admin.create_group(GroupConfig(name=topic))
    for name in (topic, f"%RETRY%{topic}"):
        admin.create_topic(name, protected=False)  # so that broker-a adopts nothing
        admin.create_topic(name, protected=True, broker_names=["broker-b"])
    before = admin.topic(topic)

    async def delete_queue():
        client = WorkQueueClient({"nameserver": cluster.nameserver}, "app")
        await client.start()
        try:
            await client.delete(topic)
        finally:
            await client.close()

    for mistake in (
        lambda: admin.delete_topic(topic),
        lambda: admin.delete_group(topic),
        lambda: admin.create_topic(topic, retention_s=60),
        lambda: asyncio.run(delete_queue()),
    ):
        with pytest.raises(DLedgerError, match=REFUSED):
            mistake()
        assert admin.topic(topic) == before
        assert len(admin.topic(f"%RETRY%{topic}")) == 2


def test_a_protected_topic_keeps_its_queues(admin, topic, producer):
    admin.create_topic(topic, protected=True)
    for queue in admin.queues(topic):
        producer.send(Message(topic, b"x"), queue=queue)
    with pytest.raises(DLedgerError, match=REFUSED):
        admin.create_topic(topic, queue_count=1)
    assert stored(admin, topic) == 8


def test_a_lite_topic_of_a_protected_parent_is_not_purged(admin, producer):
    admin.create_topic("chats", lite=True, protected=True)
    producer.send(Message("chats", b"x").with_lite_topic("ann"))
    with pytest.raises(BrokerResponseError, match=REFUSED):
        admin.purge_lite_topic("chats", "ann")
    assert (admin.lite_topic("chats", "ann")).topic.messages == 1


def test_the_topics_of_a_consumer_group_can_be_protected(cluster, admin):
    async def delete_dead_letters():
        async with AsyncAdmin(nameserver=cluster.nameserver) as other:
            await other.dead_letters().delete((await other.dead_letters().queues("g"))[0], 0)

    admin.create_group(GroupConfig(name="g"))
    for topic in ("%RETRY%g", "%DLQ%g"):
        admin.create_topic(topic, queue_count=1, protected=True)
    with pytest.raises(DLedgerError, match=REFUSED):
        admin.delete_group("g")
    with pytest.raises(BrokerResponseError, match=REFUSED):
        asyncio.run(delete_dead_letters())


def test_a_purge_that_began_before_the_protection_acknowledges_nothing(cluster, admin, producer):
    admin.create_topic("q", queue_count=1, broker_names=["broker-a"])
    admin.set_committed("q", admin.queues("q")[0], 0)
    producer.send(Message("q", b"x"))

    async def purge():
        client = WorkQueueClient({"nameserver": cluster.nameserver}, "app")
        await client.start()
        receiver = client.receiver("q")

        async def lease_and_protect(request, lease=receiver.lease):
            found = await lease(request)
            await client.admin.retention().set_options("q", {"protected": True})
            return found

        receiver.lease = lease_and_protect
        try:
            await client.purge(receiver)
        finally:
            await client.close()

    with pytest.raises(BrokerResponseError, match=REFUSED):
        asyncio.run(purge())
    assert [each.lag for each in admin.consumer_progress("q")] == [1]


def test_a_protection_begins_after_the_settings_that_come_with_it(admin, topic, monkeypatch):
    sent, change = [], Topology.change

    async def record(self, broker_name, config, attributes):
        sent.append([*attributes])
        await change(self, broker_name, config, attributes)

    monkeypatch.setattr(Topology, "change", record)
    admin.create_topic(topic, protected=True, ttl_s=60)
    assert sent == [["message.ttl.ms"]] * 2 + [["protected"]] * 2


def test_other_broker_groups_adopt_the_protection(cluster, admin):
    admin.create_topic("half")
    admin.create_topic("half", protected=True, broker_names=["broker-a"])
    host = cluster._hosts["broker-b-0"]
    confirm_in(host)
    wait_until(lambda: admin.topic("half")["broker-b"].attributes == {"protected": "true"})


@pytest.mark.parametrize("queue_count", [1, 16])
@pytest.mark.parametrize("holders", [["broker-a"], ["broker-b"], None])
def test_a_send_restores_the_settings_of_a_deleted_topic(
    cluster, admin, topic, producer, caplog, holders, queue_count
):
    options = {"retention_s": 30 * 86_400, "backlog_messages_max": 500}
    admin.create_topic(topic, queue_count=queue_count, broker_names=holders, **options)
    before = next(iter((admin.topic(topic)).values()))
    producer.send(Message(topic, b"old"))
    admin.delete_topic(topic)
    with Producer(nameserver=cluster.nameserver) as without_route:
        for sender in (without_route, producer) * 8:
            sender.send(Message(topic, b"new"))
    for after in (admin.topic(topic)).values():
        assert (after.write_queue_count, after.attributes) == (queue_count, before.attributes)
    assert f"a send creates a deleted topic again, with its settings: topic={topic}" in caplog.text


@pytest.mark.parametrize("holder", ["broker-a", "broker-b"])
@pytest.mark.parametrize("options", [{}, {"backlog_messages_max": 500}], ids=str)
def test_a_send_restores_the_last_generation(cluster, admin, topic, holder, options):
    admin.create_topic(topic, ttl_s=1)
    admin.delete_topic(topic)
    admin.create_topic(topic, broker_names=[holder], **options)
    last = admin.topic(topic)[holder].attributes
    admin.delete_topic(topic)
    with Producer(nameserver=cluster.nameserver) as producer:
        for _ in range(8):  # to both broker groups
            producer.send(Message(topic, b"x"))
    assert [each.attributes for each in admin.topic(topic).values()] in ([last], [last, last])


@pytest.mark.parametrize("is_ordered", [False, True])
def test_a_declaration_restores_the_settings_too(cluster, admin, topic, is_ordered):
    async def declare():
        client = WorkQueueClient({"nameserver": cluster.nameserver}, "app")
        await client.start()
        try:
            await client.ensure_topic(topic, is_ordered=is_ordered)
        finally:
            await client.close()

    def settings():
        return [(each.write_queue_count, each.attributes) for each in admin.topic(topic).values()]

    admin.create_topic(topic, queue_count=2, retention_s=30 * 86_400, backlog_messages_max=500)
    before = settings()
    admin.delete_topic(topic)
    asyncio.run(declare())
    assert settings() == before[: 1 if is_ordered else 2]


def test_a_dead_letter_restores_the_settings_of_its_topic(cluster, admin, topic, producer):
    letters = f"%DLQ%{topic}"
    admin.create_topic(letters, queue_count=1, retention_s=90 * 86_400)
    admin.delete_topic(letters)
    admin.create_topic(topic)
    producer.send(Message(topic, b"x"))
    options = {"subscriptions": {topic: "*"}, "consume_from": "earliest"}
    with SimpleConsumer(topic, nameserver=cluster.nameserver, **options) as consumer:
        consumer.reject(*consumer.receive(wait_s=10), "failed")
    [policy] = wait_until(
        lambda: letters in admin.topics() and admin.retention().get(letters)
    ).values()
    assert policy.retention_ms == 90 * 86_400_000


def test_a_queue_that_its_program_has_deleted_returns_without_priorities(cluster, admin, topic):
    for priority in (9, None):
        with Connection(f"dledger://{cluster.nameserver}") as connection:
            (queue := Queue(topic, max_priority=priority)(connection.default_channel)).declare()
            assert {each.has_priorities for each in admin.topic(topic).values()} == {bool(priority)}
            queue.delete()
    CLUSTER_CLIENTS.close()


def test_no_send_restores_an_order_topic_without_its_pinned_queues(admin, topic, producer):
    admin.create_topic(topic)
    admin.set_order(topic, {"broker-a": 2})
    admin.delete_topic(topic)
    with pytest.raises(DLedgerError, match=r"was deleted.*create it and pin its queues"):
        producer.send(Message(topic, b"x"))


def test_an_explicit_creation_starts_from_the_defaults(admin, topic, producer, caplog):
    admin.create_topic(topic, ttl_s=5)
    admin.delete_topic(topic)
    admin.create_topic(topic, force=True)  # as Celery does with dledger 0.3
    assert "a deleted topic is declared without its settings" in caplog.text
    admin.delete_topic(topic)
    producer.send(Message(topic, b"x"))
    assert not any(each.attributes for each in (admin.topic(topic)).values())


@pytest.mark.parametrize("options", [{"lite": True}, {"permission": 4}], ids=str)
def test_no_send_restores_a_parent_or_a_read_only_topic(admin, topic, producer, options):
    admin.create_topic(topic, **options)
    admin.delete_topic(topic)
    with pytest.raises(DLedgerError, match=f"topic {topic} was deleted"):
        producer.send(Message(topic, b"x"))
    with pytest.raises(TopicNotFoundError):
        admin.topic(topic)
