"""Tests for what a queue must do that a log does not: bindings, length, purging and fairness."""

import asyncio
import functools
import json
import os
import re
import time
import uuid
from contextlib import nullcontext
from importlib import import_module

import kombu
import pytest
from kombu import Exchange, Queue, binding

from dledger import Admin, DLedgerError, GroupConfig, Message, Producer
from dledger.celery import cluster_client
from dledger.client import workqueue
from dledger.client.workqueue import WorkQueueClient
from dledger.errors import ConnectFailedError, SendFailedError
from dledger.model import MessageQueue
from dledger.testing import LocalCluster
from tests.support.waiting import wait_until


@pytest.fixture
def name():
    return f"q{uuid.uuid4().hex[:8]}"


def bound(name, *keys, kind="topic", **options):
    exchange = Exchange(f"{name}-in", kind)
    return Queue(name, bindings=[binding(exchange, key) for key in keys], **options), exchange


def declare(connection, queue):
    queue = queue(connection.default_channel)
    queue.declare()
    return queue


def length(queue):
    return queue.queue_declare(passive=True).message_count


def drain(queue):
    return [message.payload for message in iter(lambda: queue.get(no_ack=True), None)]


def receive(connection, got, count):
    while len(got) < count:
        connection.drain_events(timeout=60)


def test_a_consumer_gets_the_messages_of_a_binding_that_another_has_added(site, name):
    old, exchange = bound(name, "order.*")
    new, _ = bound(name, "order.*", "refund.*")
    got = []
    with (
        site.connection() as one,
        site.connection() as two,
        one.Consumer([old], callbacks=[lambda body, _: got.append(body)], no_ack=True),
    ):
        declare(two, new)
        for key in ("refund.made", "other.made", "order.made"):
            two.Producer().publish(key, exchange=exchange, routing_key=key)
        receive(one, got, 2)
        assert new(two).queue_declare(passive=True)[1:] == (0, 1)
    assert got == ["refund.made", "order.made"]


@pytest.mark.parametrize("size", [1, 10_000], ids=["small", "compressed"])
def test_a_routed_task_is_stored_as_earlier_releases_expect_it(site, name, size):
    """Their workers discard a message in the queue's topic unless its routing key is the queue."""
    queue, exchange = bound(f"{name}.x", "order.*")
    with site.connection() as connection, site.admin() as admin:
        queue = declare(connection, queue)
        connection.Producer().publish(
            "x" * size, "order.1", exchange=exchange, headers={"id": name}
        )
        assert length(queue) == 1
        [stored] = admin.messages_by_key(f"{site.prefix}{name}%2Ex", name)
        info = json.loads(stored.body.partition(b"\n")[0])["properties"]["delivery_info"]
        assert (info["exchange"], info["routing_key"]) == ("", queue.name)
        message = queue.get(no_ack=True)
        assert message.payload == "x" * size
        assert message.delivery_info["exchange"] == exchange.name
        assert message.delivery_info["routing_key"] == "order.1"


def test_unbinding_affects_all_consumers_and_only_later_messages(site, name):
    queue, exchange = bound(name, "a", "b", kind="direct")
    with site.connection() as one, site.connection() as two:
        reading = declare(one, queue)
        one.Producer().publish("before", exchange=exchange, routing_key="a")
        exchange(two).declare()
        Queue(name)(two).unbind_from(exchange, "a")
        for key in "ab":
            one.Producer().publish(key, exchange=exchange, routing_key=key)
        assert drain(reading) == ["before", "b"]


def test_a_reset_in_an_exchange_routes_its_messages_again_and_ends(replicated, name):
    queue, exchange = bound(name, "a")
    with replicated.connection() as connection, Admin(**replicated.operator) as admin:
        reading = declare(connection, queue)
        for payload in ("first", "second"):
            connection.Producer().publish(payload, exchange=exchange, routing_key="a")
        assert drain(reading) == ["first", "second"]
        bounds = admin.bounds(f"{exchange.name}%exchange")
        source, end = next((each.queue, each.offset_max) for each in bounds if each.offset_max)
        admin.move_offset(name, source, end - 1)
        wait_until(lambda: admin.committed(name, source) == end)
        assert len(drain(reading)) == 1


def test_length_priorities_and_purging_work_behind_an_exchange(site, name):
    queue, exchange = bound(name, "job.#", max_priority=9)
    with site.connection() as connection:
        queue = declare(connection, queue)
        other = declare(connection, Queue(f"{name}-all", exchange, "#"))
        for priority in (0, 5, 9, 0):
            for key in ("job.x", "noise"):
                body = [priority, "padding" * 1000]  # large enough to be compressed
                connection.Producer().publish(body, key, exchange=exchange, priority=priority)
        assert (length(queue), length(other)) == (4, 8)
        assert other.purge() == 8
        assert (length(queue), length(other)) == (4, 0)
        assert [priority for priority, _ in drain(queue)] == [9, 5, 0, 0]


def test_messages_wait_in_the_exchange_while_a_queue_is_at_its_backlog_limit(replicated, name):
    queue, exchange = bound(name, "#")
    with replicated.connection() as connection, replicated.admin() as admin:
        queue, topic = declare(connection, queue), f"{replicated.prefix}{name}"
        admin.retention().set(topic, backlog_messages_max=3)
        for number in range(8):
            connection.Producer().publish(number, "key", exchange=exchange)
        wait_until(lambda: length(queue) >= 3)
        assert length(queue) == 3
        got = []
        wait_until(lambda: got.extend(drain(queue)) or len(got) >= 8)
    assert got == list(range(8))


def test_a_queue_on_the_default_exchange_does_not_count_the_default_queue(site, name):
    exchange = Exchange(name)
    with site.connection() as connection:
        default, mail = (declare(connection, Queue(n, exchange, name)) for n in (name, f"{name}-m"))
        connection.Producer().publish("by name", routing_key=name)
        assert (length(default), length(mail), mail.purge()) == (1, 0, 0)


def test_held_messages_are_neither_counted_nor_purged(site, name):
    with site.connection() as connection:
        queue = declare(connection, Queue(name))
        for number in range(12):
            connection.Producer().publish(number, routing_key=name)
        held = queue.get()
        for _ in range(8):
            queue.get().ack()
        assert length(queue) == 3
        assert queue.purge() == 3
        held.requeue()
        assert length(queue) == 1
        assert drain(queue) == [held.payload]


def test_a_private_queue_has_a_length_and_can_be_unbound(site, name):
    queue, exchange = bound(name, "a", "b", exclusive=True)
    with site.connection() as connection:
        queue = declare(connection, queue)
        connection.Producer().publish("before", "a", exchange=exchange)
        queue.unbind_from(exchange, "a")
        connection.Producer().publish("after", "a", exchange=exchange)
        assert (length(queue), queue.purge(), length(queue)) == (1, 1, 0)


@pytest.mark.parametrize("is_durable", [False, True])
def test_a_durable_queue_with_the_name_of_a_reply_queue_is_reported(site, caplog, is_durable):
    with site.connection() as connection:
        declare(
            connection, Queue(str(uuid.uuid4()), durable=is_durable, auto_delete=not is_durable)
        )
    assert ("is a reply queue" in caplog.text) == is_durable


@pytest.mark.parametrize(
    ("options", "ignored"),
    [
        ({"message_ttl": 5}, ["x-message-ttl"]),
        ({"max_length": 0, "max_length_bytes": 9}, ["x-max-length", "x-max-length-bytes"]),
        ({"queue_arguments": {"x-dead-letter-exchange": ""}}, ["x-dead-letter-exchange"]),
        ({"max_priority": 3, "queue_arguments": {"x-delivery-limit": 5}}, []),
        ({"message_ttl": 5, "exclusive": True}, []),  # as Celery's own control queues have
    ],
)
def test_a_queue_argument_without_effect_is_reported_once(site, name, caplog, options, ignored):
    for _ in range(2):
        with site.connection() as connection:
            declare(connection, Queue(name, **options))
    assert re.findall(rf"no effect: option=(\S+) queue={name}", caplog.text) == ignored


def test_messages_without_a_priority_have_the_lowest(replicated, name):
    with replicated.connection() as connection:
        queue = declare(connection, Queue(name, max_priority=9))
        for priority in [0, None] * 10 + [1]:
            connection.Producer().publish(priority, routing_key=name, priority=priority)
        assert drain(queue) == [1] + [0, None] * 10


@pytest.mark.parametrize("prefetch", [1, 4])
def test_backlogs_starve_neither_other_queues_nor_their_own_oldest_messages(site, name, prefetch):
    queues = [Queue(f"{name}-{letter}") for letter in "ab"]
    got = []

    def run(body, message):
        got.append(tuple(body))
        message.ack()
        time.sleep(0.002)

    # A low delivery limit turns reading ahead off, as slow tasks do.
    with site.connection(delivery_limit=2) as connection:
        producer = connection.Producer()
        for queue in queues:
            declare(connection, queue)
            for number in range(60):
                producer.publish([queue.name, number], routing_key=queue.name)
        with connection.Consumer(queues, callbacks=[run], prefetch_count=prefetch):
            receive(connection, got, 80)
    for queue in queues:
        assert {(queue.name, number) for number in range(4)} <= set(got[:80])


def test_a_consumer_does_not_read_ahead_with_a_low_delivery_limit(site, name):
    with site.connection() as connection:
        client = connection.default_channel.cluster_client
        declare(connection, Queue(name))
        group = GroupConfig(name=connection.default_channel._names.queue(name), retry_max=1)
        client.run(client.queues.admin.create_group(group))
        with connection.Consumer([Queue(name)], callbacks=[print]) as consumer:
            assert not consumer.channel._prefetch.reads_ahead


def test_nothing_is_read_ahead_while_the_delivery_limit_is_unknown(site, name, monkeypatch):
    async def unreachable(*_):
        raise ConnectFailedError("no broker responds")

    monkeypatch.setattr(WorkQueueClient, "group_configs", unreachable)
    with site.connection() as connection, connection.Consumer([Queue(name)]) as consumer:
        assert not consumer.channel._prefetch.reads_ahead


@pytest.mark.parametrize("reads_ahead", [False, True])
def test_reading_ahead_follows_its_option(site, name, reads_ahead):
    with (
        site.connection(read_ahead=reads_ahead) as connection,
        connection.Consumer([Queue(name)], callbacks=[print]) as consumer,
    ):
        assert consumer.channel._prefetch.reads_ahead == reads_ahead


def test_many_queues_share_the_connections(replicated, name):
    with replicated.connection() as connection:
        queues = [Queue(f"{name}-{number}") for number in range(20)]
        with connection.Consumer(queues[:1], callbacks=[print]):
            before = len(os.listdir("/proc/self/fd"))
            with connection.Consumer(queues[1:], callbacks=[print]):
                assert len(os.listdir("/proc/self/fd")) - before < len(queues)


def test_each_message_is_routed_once_across_leader_changes(replicated, name):
    queue, exchange = bound(name, "#")
    with replicated.connection(send_timeout=60) as connection:
        queue = declare(connection, queue)
        producer = connection.Producer()
        for start in (0, 20):
            with producer.batch():
                for number in range(start, start + 20):
                    producer.publish(number, "key", exchange=exchange)
            replicated.cluster.kill_leader()
            replicated.cluster.restart()
        wait_until(lambda: length(queue) >= 40)
        assert sorted(drain(queue)) == list(range(40))


def test_bindings_follow_an_exchange_into_a_new_broker_group(name):
    queue, exchange = bound(name, "#")
    got = []
    with LocalCluster(replicas=1) as cluster:
        url = f"dledger://{cluster.nameserver}"
        with kombu.Connection(url) as connection:
            declare(connection, queue)
        group = cluster.add_group(replicas=1)
        topic = f"{exchange.name}%exchange"
        with Admin(nameserver=cluster.nameserver) as admin:
            admin.create_topic(name)
            admin.create_topic(topic)
        with Producer(nameserver=cluster.nameserver) as producer:
            message = Message(topic, b'{"properties": {}}\nearly')
            producer.send(message, queue=MessageQueue(topic, group, 0))
        with (
            kombu.Connection(url) as connection,
            connection.Consumer([queue], on_message=got.append, no_ack=True),
        ):
            receive(connection, got, 1)
    assert got[0].body == b"early"


def test_workers_route_for_brokers_that_do_not_and_hand_over_the_backlog(
    replicated, name, monkeypatch
):
    queue, exchange = bound(name, "a.*", "b.*")
    exchange_handler = import_module("dledger.testing.server_loader.broker.exchanges.handler")
    with monkeypatch.context() as old, replicated.connection() as connection:
        old.setattr(exchange_handler.BindingHandlers, "_may_start", lambda *_, **__: False)
        reading = declare(connection, queue)
        for key in ("c.0", "a.1", "b.2", "c.3", "a.4"):
            connection.Producer().publish(key, key, exchange=exchange)
        assert reading.get(no_ack=True).payload == "a.1"
    with replicated.connection() as connection:
        reading, got = declare(connection, queue), []
        wait_until(lambda: got.extend(drain(reading)) or len(got) >= 2)
        assert got == ["b.2", "a.4"]
        with replicated.admin() as admin:
            assert sum(bounds.offset_max for bounds in admin.bounds(name)) == 2


@pytest.mark.patient_time
def test_after_a_timeout_sends_fail_at_once_until_a_broker_is_back(name, monkeypatch):
    monkeypatch.setattr(cluster_client, "OUTAGE_S", 600)
    with LocalCluster(replicas=1) as cluster:
        url, options = f"dledger://{cluster.nameserver}", {"send_timeout": 2}
        with kombu.Connection(url, transport_options=options) as connection:
            publish = functools.partial(connection.Producer().publish, "x", routing_key=name)
            publish(declare=[Queue(name)])
            cluster.kill_leader()
            with pytest.raises(SendFailedError):
                publish()
            with pytest.raises(ConnectFailedError, match="since a timeout"):
                publish()
            cluster.restart()
            cluster.wait_until_serving()
            publish(retry=True)


def test_a_get_waits_for_a_delivery_quota(replicated, name):
    with replicated.admin() as admin, replicated.connection() as connection:
        queue = declare(connection, Queue(name))
        admin.create_group(GroupConfig(name=name))
        admin.teams().set(name, delivery_messages_per_second=1)
        for number in range(2):
            connection.Producer().publish(number, routing_key=name)
        assert {queue.get(no_ack=True).payload for _ in range(2)} == {0, 1}


def test_a_purge_waits_for_a_delivery_quota(replicated, name):
    with replicated.admin() as admin, replicated.connection() as connection:
        queue = declare(connection, Queue(name))
        admin.create_group(GroupConfig(name=name))
        admin.teams().set(name, delivery_messages_per_second=1)
        for number in range(3):
            connection.Producer().publish(number, routing_key=name)
        queue.get(no_ack=True)
        assert queue.purge() == 2


def test_a_purge_spares_tasks_that_arrive_meanwhile(replicated, name, monkeypatch):
    with replicated.connection() as connection:
        queue = declare(connection, Queue(name, max_priority=1))
        publish = functools.partial(connection.Producer().publish, routing_key=name)
        for _ in range(3):
            publish("old", priority=0)
        held, priorities = queue.get(), [0, 0, 1]

        async def read_after_sends(read):
            while priorities:
                await asyncio.to_thread(publish, "new", priority=priorities.pop())
            return await read()

        monkeypatch.setattr(workqueue, "read_within_quota", read_after_sends)
        assert queue.purge() == 2
        held.ack()
        for _ in range(3):
            assert wait_until(lambda: queue.get(no_ack=True)).payload == "new"


def test_a_full_team_can_revoke_a_delayed_task(replicated, name):
    with replicated.app(control_exchange=name) as app, replicated.admin() as admin:
        result = app.send_task("later", queue=name, countdown=3600)
        admin.teams().set(name, stored_bytes=1)
        result.revoke()
        assert admin.teams().get(name).highest("delayed_messages").used == 0
        assert sum(each.offset_max for each in admin.bounds(name)) == 1  # the revoked copy


@pytest.mark.parametrize("is_worker", [False, True])
def test_only_a_worker_declares_a_new_queue_in_a_full_team(
    replicated, name, monkeypatch, is_worker
):
    monkeypatch.setattr("dledger.celery.worker._running", lambda: [None] * is_worker)
    queue = Queue(f"{name}-new", Exchange(name), "key", queue_arguments={"x-delivery-limit": 3})
    with replicated.admin() as admin, replicated.connection() as connection:
        admin.create_topic(name)
        admin.create_group(GroupConfig(name=name))
        admin.teams().set(name, topics=1, groups=1)
        with nullcontext() if is_worker else pytest.raises(DLedgerError, match="quota of topics"):
            connection.Producer().publish("x", "key", exchange=queue.exchange, declare=[queue])
            wait_until(lambda: sum(each.offset_max for each in admin.bounds(queue.name)) == 1)


@pytest.mark.parametrize("site", ["production"], indirect=True)
def test_a_queue_follows_its_exchange_beyond_the_quota(site, name):
    queue, topic = Queue(name, Exchange(f"x{name}", "fanout")), site.prefix + name
    with site.admin() as admin, site.connection() as connection:
        admin.create_topic(topic, broker_names=["broker-a"])
        admin.create_topic(f"{topic}-other", broker_names=["broker-b"])
        admin.create_topic(f"{site.prefix}x{name}%exchange", broker_names=["broker-b"])
        admin.teams().set(name, prefixes=[topic], topics=1)
        with connection.SimpleQueue(queue, no_ack=True) as simple:
            simple.put(1)
            assert simple.get(timeout=30).payload == 1
        wait_until(lambda: len(admin.topic(topic)) == 2)


@pytest.mark.parametrize("is_rejected_first", [False, True])
def test_only_the_first_of_two_racing_outcomes_of_a_worker_counts(site, name, is_rejected_first):
    with site.connection() as connection:
        queue = declare(connection, Queue(name, routing_key=name))
        connection.Producer().publish("task", routing_key=name)
        message = wait_until(queue.get)
        outcomes = [
            message.ack_log_error,
            functools.partial(message.reject_log_error, requeue=True),
        ]
        for outcome in reversed(outcomes) if is_rejected_first else outcomes:
            outcome(logger=None, errors=())
        with pytest.raises(kombu.exceptions.MessageStateError):
            message.ack()
        if is_rejected_first:
            wait_until(queue.get).ack()
        assert queue.get() is None
