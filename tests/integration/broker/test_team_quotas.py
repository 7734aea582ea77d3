"""Tests of the quotas of teams, on each path by which a client takes a resource."""

import asyncio
import itertools
import random
import uuid

import msgspec
import pytest

from dledger import (
    Admin,
    AsyncAdmin,
    DLedgerError,
    GroupConfig,
    LiteConsumer,
    Message,
    MessageQueue,
    Producer,
    PushConsumer,
    SimpleConsumer,
)
from dledger.codes import DEAD_LETTER_PREFIX, EXCHANGE_SUFFIX, RequestCode
from dledger.errors import NotFoundError
from dledger.grpc.codes import Code
from dledger.message.binding_rules import BindingRule
from dledger.remoting.bodies.pop import BindingChange
from tests.support import grpc_clients
from tests.support.commands import run_command
from tests.support.realistic_cluster import RealisticCluster
from tests.support.sending_ways import (
    ALERT,
    WAYS,
    RejectedError,
    fail_at_first_refusal,
    grpc_client,
)
from tests.support.waiting import wait_until

NUMBERS = itertools.count(100)
RAW_WAYS = [way for way in WAYS if way.startswith(("remoting", "gRPC"))]


@pytest.fixture(scope="module")
def cluster():
    with RealisticCluster(groups=[1, 1]) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def admin(cluster):
    with Admin(nameserver=cluster.nameserver) as admin:
        yield admin


@pytest.fixture(scope="module")
def producer(cluster):
    with Producer("p", nameserver=cluster.nameserver) as producer:
        fail_at_first_refusal(producer)
        yield producer


@pytest.fixture
def name(admin):
    """Return the name for a team, which is also that of a topic in broker-a."""
    name = f"team{next(NUMBERS)}"
    admin.create_topic(name, queue_count=2, broker_names=["broker-a"])
    return name


def refused(text):
    return pytest.raises((DLedgerError, RejectedError), match=text)


def consumer_of(cluster, group, topic):
    return SimpleConsumer(
        group, subscriptions={topic: "*"}, nameserver=cluster.nameserver, config=ALERT
    )


def test_a_change_keeps_what_it_does_not_name(admin, name):
    teams = admin.teams()
    teams.set(name, topics=3, groups=4)
    teams.set(name, groups=None, dedup_ids=5)
    team = teams.get(name)
    assert (team.prefixes, team.quotas, team.missing) == (
        (name,),
        {"topics": 3, "dedup_ids": 5},
        (),
    )
    assert [each["topics"].used for each in team.usage.values()] == [1, 0]
    with refused(f"belongs to team {name}"):
        teams.set("other", prefixes=[name])
    teams.delete(name)
    with pytest.raises(NotFoundError):
        teams.get(name)


@pytest.mark.parametrize("quota", ["stored_bytes", "send_bytes_per_second"])
def test_every_way_to_send_is_refused_until_the_quota_is_removed(
    cluster, admin, producer, name, quota
):
    WAYS["remoting"](cluster, name)  # the fast path remembers the topic
    admin.teams().set(name, **{quota: 1000})
    producer.send(Message(name, random.randbytes(200_000)))
    for way in RAW_WAYS:
        with refused(rf"\[QUOTA\].* team {name}"):
            WAYS[way](cluster, name)
    with refused(f"team {name}"):
        producer.send(Message(name, b"x").with_dedup_id("x"))
    team = admin.teams().get(name)
    assert (team.reached, team.highest(quota).largest) == ([quota], name)
    admin.teams().set(name, **{quota: None})
    for way in RAW_WAYS:
        WAYS[way](cluster, name)


def test_concurrent_sends_stop_at_the_quota_and_a_stored_one_can_be_retried(cluster, admin, name):
    admin.teams().set(name, stored_bytes=25_000)
    messages = [grpc_clients.message(name, uuid.uuid4().hex, bytes(10_000)) for _ in range(8)]

    async def send():
        async with grpc_client(cluster) as client:
            return [entry.status.code for entry in await client.send(*messages)]

    for _ in range(2):
        assert asyncio.run(send()) == [Code.OK] * 3 + [Code.TOO_MANY_REQUESTS] * 5
    admin.delete_topic(name)
    assert admin.teams().get(name).highest("stored_bytes").used == 0


def test_ids_and_delayed_messages_limit_only_their_own_kind(admin, producer, name):
    admin.teams().set(name, dedup_ids=2, delayed_messages=2)
    for each in "ab":
        delayed = producer.send(Message(name, b"x"), delay=3600)
        producer.send(Message(name, b"x").with_dedup_id(each))
    with refused(r"deduplication ids \(2\)"):
        producer.send(Message(name, b"x").with_dedup_id("c"))
    with refused(r"delayed messages \(2\)"):
        producer.send(Message(name, b"x"), delay=3600)
    producer.send(Message(name, b"x").with_dedup_id("a"))
    producer.send(Message(name, b"x"))
    producer.recall(delayed.recall_handle)
    producer.send(Message(name, b"x"), delay=3600)


def test_a_refused_delay_that_holds_up_other_sends_is_logged(cluster, admin, name, caplog):
    admin.teams().set(name, delayed_messages=1)
    with Producer(nameserver=cluster.nameserver) as patient:
        first = patient.send(Message(name, b"x"), delay=3600, queue=0)
        second = patient.submit(Message(name, b"x"), delay=3600, queue=0)
        wait_until(lambda: "holds up later sends" in caplog.text)
        patient.recall(first.recall_handle)
        second.result()


def test_a_longer_prefix_takes_its_usage_along(admin, producer, name):
    admin.teams().set(name, stored_bytes=1)
    admin.create_topic(f"{name}-eu", broker_names=["broker-a"])
    producer.send(Message(f"{name}-eu", b"x"))
    with refused("stored bytes"):
        producer.send(Message(name, b"x"))
    admin.teams().set(f"{name}-eu")
    producer.send(Message(name, b"x"))
    assert admin.teams().get(name).highest("topics").used == 1


def test_concurrent_and_automatic_creations_stop_at_the_quota(cluster, admin, producer, name):
    admin.create_topic(name)
    admin.teams().set(name, topics=3, groups=2)

    async def create():
        async with AsyncAdmin(nameserver=cluster.nameserver) as own:
            calls = [own.create_topic(f"{name}-{each}") for each in range(5)]
            calls += [own.create_group(GroupConfig(name=f"{name}-{each}")) for each in range(5)]
            await asyncio.gather(*calls, return_exceptions=True)

    asyncio.run(create())
    with refused(r"quota of topics \(3\)"):
        producer.send(Message(f"{name}-new", b"x"))
    with refused("quota of topics"):
        admin.create_topic(f"{DEAD_LETTER_PREFIX}{name}-new")
    with refused("quota of consumer groups"), consumer_of(cluster, f"{name}-new", name) as consumer:
        consumer.receive(wait_s=5)
    with refused("quota of consumer groups"):
        admin.set_committed(f"{name}-new", MessageQueue(name, "broker-a", 0), 0)
    assert admin.topic_consumers(name) == []
    admin.create_topic(name, queue_count=3)
    for usage in admin.teams().get(name).usage.values():
        assert (usage["topics"].used, usage["groups"].used) == (3, 2)


def test_consumers_of_a_full_team_store_outputs_and_dead_letters(cluster, admin, producer, name):
    admin.teams().set(name, stored_bytes=4000, topics=1)
    producer.send_batch([Message(name, bytes(2000))] * 2)
    assert admin.teams().get(name).reached == ["stored_bytes", "topics"]
    with consumer_of(cluster, name, name) as consumer:
        first, second = consumer.receive(2)
        consumer.ack_and_send(first, [Message(name, bytes(2000))])
        consumer.reject(second)
    usage = admin.teams().get(name).usage["broker-a"]
    assert usage["stored_bytes"].used > 8000
    assert admin.offset_max(MessageQueue(DEAD_LETTER_PREFIX + name, "broker-a", 0)) == 1


def test_the_delivery_rate_is_that_of_the_consumer_groups_team(cluster, admin, producer, name):
    admin.teams().set(name, delivery_bytes_per_second=1)
    producer.send_batch([Message(name, bytes(1000))] * 3)
    for group, count in ((f"{name}-a", 1), ("foreign", 3)):
        admin.create_group(GroupConfig(name=group))
        with consumer_of(cluster, group, name) as consumer:
            assert len(consumer.receive(3)) == count
    assert admin.teams().get(name).reached == ["delivery_bytes_per_second"]


def test_an_exchange_refuses_only_what_it_would_route_to_a_full_team(
    cluster, admin, producer, name
):
    exchange = f"events{EXCHANGE_SUFFIX}"
    admin.create_topic(exchange, broker_names=["broker-a"])
    change = msgspec.json.encode(BindingChange(add=[BindingRule("topic", "paid.#")]))
    request = RequestCode.CHANGE_BINDINGS, {"topic": exchange, "consumerGroup": name}, change
    cluster.manage(lambda own: own._session.call_leader("broker-a", *request))
    admin.teams().set(name, stored_bytes=1)
    producer.send(Message(name, b"x"))

    def task(key):
        info = {"exchange": "events", "routing_key": key}
        return Message(exchange, msgspec.json.encode({"properties": {"delivery_info": info}}))

    producer.send(task("viewed.eu"))
    with refused(f"team {name}"):
        producer.send(task("paid.eu"))


def test_usage_survives_a_restart_and_falls_with_a_shorter_retention(
    cluster, admin, producer, name
):
    def stored():
        return admin.teams().get(name).highest("stored_bytes")

    admin.teams().set(name, stored_bytes=1)
    producer.send(Message(name, b"x"))
    before = stored()
    cluster.kill("broker-a-0")
    cluster.restart("broker-a-0")
    cluster.wait_until_serving()
    assert before.is_reached and stored() == before
    admin.create_topic(name, retention_s=60)
    cluster.advance(seconds=120)
    wait_until(lambda: not stored().used)


@pytest.mark.parametrize("quota", ["stored_bytes", "send_messages_per_second"])
def test_a_team_far_above_its_quota_can_drain_its_backlog(cluster, admin, producer, name, quota):
    producer.send(Message(name, b"x"))
    admin.teams().set(name, **{quota: 1})
    with consumer_of(cluster, name, name) as consumer:
        consumer.ack_and_send(consumer.receive()[0], [Message(name, b"x")] * 50)
    assert admin.teams().get(name).reached == [quota]


def test_usage_falls_at_the_default_retention_in_an_unsealed_segment(
    cluster, admin, producer, name, monkeypatch
):
    admin.teams().set(name, stored_bytes=1)
    producer.send(Message(name, b"x"))
    monkeypatch.setattr(
        "dledger.testing.server_loader.store.log.commit_log.CommitLog.roll", lambda _: None
    )
    cluster.advance(days=4)
    wait_until(lambda: not admin.teams().get(name).reached)


def test_a_new_message_for_a_dead_letter_topic_passes_the_quotas(admin, producer, name):
    admin.create_topic(DEAD_LETTER_PREFIX + name, broker_names=["broker-a"])
    admin.teams().set(name, stored_bytes=1)
    producer.send(Message(name, b"x"))
    with refused("stored bytes"):
        producer.send(Message(DEAD_LETTER_PREFIX + name, b"x"))


def test_a_consumer_does_not_start_without_room_for_its_group(cluster, admin, name):
    admin.create_group(GroupConfig(name=name))
    admin.teams().set(name, groups=1)
    options = {"subscriptions": {name: "*"}, "nameserver": cluster.nameserver}
    with refused("quota of consumer groups"), PushConsumer(f"{name}-new", **options):
        pass


def test_a_full_team_can_replay_the_dead_letters_of_lite_consumers(cluster, admin, producer, name):
    parent = f"{name}-chats"
    admin.create_topic(parent, lite=True, broker_names=["broker-a"])
    producer.send(Message(parent, b"x").with_lite_topic("a"))
    admin.teams().set(name, stored_bytes=1)
    with LiteConsumer(name, parent, lite_topics="*", nameserver=cluster.nameserver) as consumer:
        consumer.reject(consumer.receive()[0])
        run_command("dlq", "replay", name, nameserver=cluster.nameserver)
        assert consumer.receive()


def test_a_group_follows_its_topic_beyond_the_quota(cluster, admin, producer, name):
    at, other = {"nameserver": cluster.nameserver}, f"{name}-b"
    admin.create_topic(other, queue_count=1, broker_names=["broker-b"])
    for each in (name, other):
        run_command("consumer", "reset", "--group", each, "--topic", each, "--to", "earliest", **at)
    admin.teams().set(name, groups=1)
    admin.create_topic(other, queue_count=1)
    for queue in admin.queues(other):
        producer.send(Message(other, queue.broker_name.encode()), queue=queue)
    with PushConsumer(other, subscriptions={other: "*"}, **at) as consumer:
        received = itertools.islice(consumer.messages(idle_timeout_s=60), 2)
        assert {message.body for message in received} == {b"broker-a", b"broker-b"}


def test_a_task_queue_gets_its_group_for_failures_beyond_the_quota(admin, name):
    admin.teams().set(name, groups=1)
    for group in (name, f"{name}%failures"):
        admin.create_group(GroupConfig(name=group))
    with refused("quota of consumer groups"):
        admin.create_group(GroupConfig(name=f"{name}%failures%failures"))


def test_an_output_creates_its_topic_beyond_the_quota(cluster, admin, producer, name):
    admin.teams().set(name, topics=1)
    producer.send(Message(name, b"x"))
    with consumer_of(cluster, name, name) as consumer:
        consumer.ack_and_send(consumer.receive()[0], [Message(f"{name}-out", b"x")])


def test_only_a_broker_group_with_the_topic_reports_a_refused_group(cluster, admin, name, caplog):
    at, old, new = {"nameserver": cluster.nameserver}, f"{name}-old", f"{name}-new"
    admin.create_topic(old, queue_count=1, broker_names=["broker-b"])
    admin.create_topic(new, queue_count=1)
    run_command("consumer", "reset", "--group", old, "--topic", old, "--to", "earliest", **at)
    admin.teams().set(name, groups=1)
    with PushConsumer(new, subscriptions={name: "*", "missing": "*"}, **at):  # it joins everywhere
        assert f"consumers of {new}".encode() not in run_command("doctor", code=None, **at).stdout
    with PushConsumer(new, subscriptions={new: "*"}, **at):
        wait_until(lambda: "retrying until it is granted" in caplog.text)
        text = run_command("consumer", "why", "--group", new, **at).stdout.decode()
        assert "broker-b refuses the consumers" in text and "no backlog" not in text
