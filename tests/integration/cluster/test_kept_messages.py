"""Messages that are kept until consumed outlive their retention, whatever else happens."""

import asyncio
import itertools
import json
import math
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib import import_module

import pytest
from celery import Celery
from kombu import Connection, Exchange, Queue, serialization
from msgspec.structs import replace

from broker.admin import deletion_guard
from cli.main import run
from cli.operations.extend import copy_topics, is_writable
from dledger import (
    Admin,
    AsyncAdmin,
    ConsumeFrom,
    LiteConsumer,
    Message,
    MessageQueue,
    Producer,
    ProducerConfig,
    SimpleConsumer,
)
from dledger.client.admin.backlogs import Waiting
from dledger.codes import TASK_PROPERTY
from dledger.codes import RequestCode as Code
from dledger.errors import (
    DiskFullError,
    DLedgerError,
    FlowControlError,
    PartlyDoneError,
    StoreError,
)
from dledger.lite import WAIT_ONLY_FOR_SUBSCRIBERS
from dledger.message.batch import encode_batch
from dledger.model import TopicConfig
from dledger.remoting.admin_headers import topic_header
from dledger.remoting.headers import SendMessageHeaderV2, to_ext
from dledger.testing import LocalCluster, server_loader
from tests.support.foreign_client import call_as
from tests.support.rounds import confirm_all
from tests.support.stored import bodies_in
from tests.support.waiting import until, wait_until

OLD_TASK = json.dumps({"headers": {"task": "mail"}, "properties": {"delivery_info": {}}}).encode()


class Scene:
    """A cluster with an admin and a producer."""

    def __init__(self, cluster, admin, producer):
        self.cluster, self.admin, self.producer = cluster, admin, producer

    def broker(self, name="broker-a"):
        return self.cluster._hosts[f"{name}-0"]._broker

    def on_loop(self, name, make):
        return self.cluster._hosts[f"{name}-0"]._loop.run(make(self.broker(name)))

    def create(self, topic, groups=("broker-a",), **settings):
        self.cluster.create_topic(topic, queue_count=1, groups=list(groups))
        self.admin.retention().set(topic, **settings)

    def fill(self, topic, count=3):
        with Producer("p", nameserver=self.cluster.nameserver) as producer:
            for queue in self.admin.queues(topic):
                producer.send_batch([Message(topic, b"x")] * count, queue=queue)

    def member(self, group, topic):
        return SimpleConsumer(group, subscriptions={topic: "*"}, nameserver=self.cluster.nameserver)

    def consume_all(self, group, topic):
        for queue in self.admin.queues(topic):
            self.admin.set_committed(group, queue, self.admin.offset_max(queue))

    def left(self, topic):
        return [each.offset_max - each.offset_min for each in self.admin.bounds(topic)]

    def read_lite(self, group, parent, name):
        place = {"nameserver": self.cluster.nameserver}
        with LiteConsumer(group, parent, lite_topics=name, **place) as consumer:
            messages = consumer.receive(wait_s=5)
            consumer.ack_all(messages)
            return [message.body for message in messages]


@pytest.fixture(scope="module")
def scene():
    with (
        LocalCluster(replicas=1, groups=2) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
        Producer("p", nameserver=cluster.nameserver) as producer,
    ):
        yield Scene(cluster, admin, producer)


def test_a_group_holds_a_topic_until_it_is_released(scene, capsys):
    scene.create("orders", keep_until_consumed=True)
    scene.create("mails")
    with scene.member("shop", "orders") as member:
        member.receive(1, wait_s=0)
    scene.fill("orders")
    scene.consume_all("audit", "orders")
    with scene.member("shop", "mails") as member:
        member.receive(1, wait_s=0)
        scene.cluster.advance(days=4)
        assert scene.left("orders") == [3]
        assert scene.admin.retention().waiting_for("orders") == {"broker-a": ["audit", "shop"]}
        place = ["--nameserver", scene.cluster.nameserver]
        run(["consumer", "release", "--group", "shop", "--topic", "orders", "--yes", *place])
        run(["topic", "show", "orders", *place])
    output = capsys.readouterr().out
    assert "orders no longer waits for shop" in output
    assert "keeps messages for: audit\n" in output
    scene.cluster.advance(seconds=1)
    assert scene.left("orders") == [0]


@pytest.mark.parametrize("way", ["admin", "mqadmin", "automatic"])
def test_a_topic_is_kept_in_a_broker_group_that_it_reaches_later(scene, way):
    topic = f"spread-{way}"
    scene.create(topic, keep_until_consumed=True)
    scene.consume_all("billing", topic)
    bare = TopicConfig(name=topic, read_queue_count=1, write_queue_count=1)
    if way == "admin":
        scene.cluster.create_topic(topic, queue_count=1)
    elif way == "mqadmin":
        session, header = scene.admin._inner._session, topic_header(bare, "")
        scene.admin._loop.run(session.call_leader("broker-b", Code.UPDATE_AND_CREATE_TOPIC, header))
    else:

        async def create(broker):
            broker._services.creator.ensure_topic_soon(bare)

        scene.on_loop("broker-b", create)
    wait_until(lambda: len(scene.admin.queues(topic)) == 2, "both broker groups have the topic")
    scene.fill(topic)
    scene.consume_all("shipping", topic)
    scene.cluster.advance(days=4)
    assert scene.left(topic) == [3, 3]
    assert scene.admin.retention().release(topic, "billing")
    # An exchange that began before the release lists the group until the next one.
    wait_until(lambda: scene.cluster.advance(seconds=1) or scene.left(topic) == [0, 0])


@pytest.mark.parametrize("retention_s", [30 * 86_400, math.inf])
def test_a_topic_has_its_long_retention_in_a_broker_group_that_it_reaches_later(scene, retention_s):
    topic = f"long-{retention_s}"
    scene.create(topic, retention_s=retention_s, dead_letter_expired=True, dedup_window_s=10**6)

    async def create(broker):
        bare = TopicConfig(name=topic, read_queue_count=1, write_queue_count=1)
        broker._services.creator.ensure_topic_soon(bare)

    scene.on_loop("broker-b", create)
    wait_until(lambda: len(scene.admin.queues(topic)) == 2, "both broker groups have the topic")
    scene.fill(topic)
    scene.cluster.advance(days=4)
    assert scene.left(topic) == [3, 3]
    here, there = scene.admin.topic(topic).values()
    assert here.attributes == there.attributes
    scene.cluster.advance(days=27)
    assert scene.left(topic) == ([3, 3] if retention_s == math.inf else [0, 0])


def test_a_retention_is_not_adopted_again_while_it_is_being_removed(scene):
    scene.create("reset", ("broker-a", "broker-b"), retention_s=30 * 86_400)
    for name in ("broker-a", "broker-b"):
        scene.admin.retention().set("reset", retention_s=0, broker_names=[name])
        scene.on_loop(name, confirm_all)
    assert [each.attributes for each in scene.admin.topic("reset").values()] == [{}, {}]


def test_a_raised_dead_letter_limit_reaches_a_broker_group_without_dead_letters(scene):
    bare = TopicConfig(name="%DLQ%late", read_queue_count=1, write_queue_count=1)

    async def create(broker):
        broker._services.creator.ensure_topic_soon(bare)

    scene.on_loop("broker-a", create)
    wait_until(lambda: scene.broker().store.topic(bare.name), "broker-a has the topic")
    wait_until(lambda: scene.admin.topic(bare.name), "the nameserver has the topic")
    scene.admin.retention().set(bare.name, backlog_messages_max=1_000_000, backlog_bytes_max=1000)
    scene.on_loop("broker-b", confirm_all)
    wait_until(
        lambda: (topic := scene.broker("broker-b").store.topic(bare.name)) and topic.attributes
    )
    assert scene.broker("broker-b").store.topic(bare.name).attributes == {
        "backlog.messages.max": "1000000"
    }


def test_a_group_that_began_while_a_broker_group_was_down_is_waited_for_there(scene):
    cluster, both = scene.cluster, ("broker-a", "broker-b")
    scene.create("missed", both, keep_until_consumed=True)
    scene.fill("missed")
    first = scene.admin.queues("missed")[0]
    cluster.advance(days=4)
    cluster.stop("broker-b-0")
    scene.admin.set_committed("late", first, 0)
    cluster.stop("broker-a-0")
    cluster.restart("broker-b-0")
    wait_until(lambda: scene.broker("broker-b").raft.is_serving, "broker-b serves")
    scene.admin.set_committed("quick", first._replace(broker_name="broker-b"), 3)

    async def kept(broker):
        await broker.time_skipper._retention.run_once()
        return broker.store.queue_bounds(broker.store.topic("missed").topic_id, 0)

    assert scene.on_loop("broker-b", kept) == (0, 3), "broker-a may know other groups"
    cluster.restart("broker-a-0")
    cluster.wait_until_serving()
    assert scene.on_loop("broker-b", kept) == (0, 3)
    assert scene.admin.retention().waiting_for("missed")["broker-b"] == ["late", "quick"]
    scene.admin.delete_group("late")
    assert scene.on_loop("broker-b", kept) == (3, 3)


@pytest.mark.parametrize("is_kept_at_first", [True, False])
def test_a_lite_topic_waits_for_a_group_although_another_has_read_it(scene, is_kept_at_first):
    parent, retention = f"inboxes-{is_kept_at_first}", scene.admin.retention()
    scene.admin.create_topic(parent, lite=True, broker_names=["broker-a"])
    retention.set(parent, keep_until_consumed=is_kept_at_first, retention_s=3600)
    for name in ("alice", "bob"):
        scene.producer.send(Message(parent, name.encode()).with_lite_topic(name))
    assert scene.read_lite("gateway", parent, "bob") == [b"bob"]
    assert scene.read_lite("support", parent, "alice") == [b"alice"]
    scene.cluster.advance(seconds=1)
    retention.set(parent, keep_until_consumed=True)
    for _ in range(2):
        scene.cluster.advance(hours=2)
    assert scene.read_lite("gateway", parent, "alice") == [b"alice"]
    assert scene.read_lite("support", parent, "bob") == [b"bob"]
    for _ in range(2):
        scene.cluster.advance(hours=2)
    assert scene.left(parent) == [0]


@pytest.mark.patient_time
def test_a_full_parent_names_the_attribute_that_frees_it(scene, capsys):
    parent, place = "tenants", ["--nameserver", scene.cluster.nameserver]
    scene.admin.create_topic(parent, lite=True, broker_names=["broker-a"])
    scene.admin.retention().set(
        parent, keep_until_consumed=True, retention_s=3600, backlog_messages_max=2
    )
    for name in ("left", "right", "left"):
        scene.producer.send(Message(parent, b"x").with_lite_topic(name))
        assert scene.read_lite(name, parent, name) == [b"x"]
        scene.cluster.advance(seconds=1)
    hasty = Producer(nameserver=scene.cluster.nameserver, config=ProducerConfig(send_timeout_s=1))
    with hasty, pytest.raises(DLedgerError, match=WAIT_ONLY_FOR_SUBSCRIBERS):
        hasty.send(Message(parent, b"x").with_lite_topic("left"))
    run(["doctor", *place])
    assert WAIT_ONLY_FOR_SUBSCRIBERS in capsys.readouterr().out
    run(["topic", "update", parent, "--wait-only-for-subscribers", *place])
    assert "wait only for subscribers on" in capsys.readouterr().out
    for _ in range(2):
        scene.cluster.advance(hours=2)
    assert scene.left(parent) == [0]

    # The offline reader is still waited for, although retention has emptied its lite topic.
    scene.producer.send(Message(parent, b"new").with_lite_topic("left"))
    assert scene.read_lite("support", parent, "left") == [b"new"]
    for _ in range(2):
        scene.cluster.advance(hours=2)
    assert scene.read_lite("left", parent, "left") == [b"new"]


@pytest.mark.parametrize("limit", [{"backlog_messages_max": 3}, {"backlog_bytes_max": 35_000}])
def test_a_stuck_lite_topic_does_not_fill_the_backlog_of_its_parent(scene, limit):
    parent, place = f"stuck-{next(iter(limit))}", {"nameserver": scene.cluster.nameserver}
    scene.admin.create_topic(parent, lite=True, broker_names=["broker-a"])
    scene.admin.retention().set(parent, **limit)
    with LiteConsumer("workers", parent, lite_topics="*", **place) as consumer:
        for name in ("stuck", "stuck", *["quick"] * 8):
            scene.producer.send(Message(parent, bytes(10_000)).with_lite_topic(name))
            messages = consumer.receive(wait_s=5 * (name == "quick"), invisible_s=3600)
            consumer.ack_all([each for each in messages if each.lite_topic == "quick"])
    assert scene.left(parent) == [10]


def test_tasks_of_earlier_releases_are_found_among_other_messages(scene):
    for topic, body in (("mixed", OLD_TASK), ("plain", b"x")):
        scene.create(topic)
        scene.fill(topic, 500)
        scene.cluster.advance(seconds=1)
        scene.producer.send(Message(topic, body))
        scene.fill(topic, 500)
    scene.cluster.advance(days=4)
    assert (scene.left("mixed"), scene.left("plain")) == ([1001], [0])


def test_a_look_at_a_queue_releases_no_task_that_precedes_another_message_of_kombu(scene):
    scene.create("hidden")
    other = json.dumps({"properties": {"delivery_info": {}}}).encode()
    scene.producer.send_batch([Message("hidden", body) for body in (OLD_TASK, other)])
    scene.cluster.advance(seconds=1)
    scene.consume_all("onlooker", "hidden")
    scene.cluster.advance(days=4)
    assert scene.left("hidden") == [2]


def test_a_look_at_a_queue_releases_no_task_among_other_messages(scene):
    scene.create("between")
    scene.fill("between", 1)
    scene.cluster.advance(minutes=1)
    scene.producer.send(Message("between", b"x", properties={TASK_PROPERTY: "1"}))
    scene.fill("between", 1000)
    scene.cluster.advance(minutes=1)
    scene.consume_all("onlooker", "between")
    scene.cluster.advance(days=4)
    assert scene.left("between") == [1002]


def test_the_last_messages_that_a_filter_rejects_are_no_backlog(scene):
    scene.create("filtered", keep_until_consumed=True)
    options = {"consume_from": "earliest", "nameserver": scene.cluster.nameserver}
    with SimpleConsumer("picky", subscriptions={"filtered": "rare"}, **options) as member:
        assert member.receive(wait_s=0) == []
        scene.fill("filtered")
        progress = partial(scene.admin.consumer_progress, "picky", "filtered")
        wait_until(lambda: not member.receive(wait_s=0) and progress()[0].consumer_offset == 3)


def test_a_queue_that_another_process_has_deleted_gets_its_priorities_again(scene):
    queue = Queue("ranked", Exchange("ranks"), "key", max_priority=9)
    with Connection(f"dledger://{scene.cluster.nameserver}") as connection:
        queue(connection).declare()
        scene.admin.delete_topic("ranked")
        queue(connection).declare()
    assert all(each.has_priorities for each in scene.admin.topic("ranked").values())


def test_a_body_that_names_the_property_makes_no_task(scene):
    scene.create("quoting")
    scene.producer.send(Message("quoting", f"\x02{TASK_PROPERTY}\x011\x02".encode()))
    scene.cluster.advance(days=4)
    assert scene.left("quoting") == [0]


def test_the_first_task_does_not_undo_a_release(scene):
    scene.create("early")
    scene.admin.retention().release("early", "early")
    scene.producer.send(Message("early", b"x", properties={TASK_PROPERTY: "1"}))
    scene.cluster.advance(minutes=1)
    assert scene.admin.retention().get("early")["broker-a"].keep_until_consumed
    assert scene.admin.retention().waiting_for("early") == {"broker-a": []}


@pytest.mark.parametrize("unbinds", [False, True])
def test_an_exchange_that_is_extended_routes_as_before(scene, unbinds):
    name = f"extended-{unbinds}"
    exchange, url = Exchange(name, "topic"), f"dledger://{scene.cluster.nameserver}"
    with Connection(url) as connection:
        Queue(name, exchange, "old")(connection).declare()
    scene.cluster.create_topic(f"{name}%exchange", queue_count=1)
    with Connection(url) as connection:
        for number in range(10):
            connection.Producer().publish(number, "old", exchange=exchange, declare=[exchange])
        assert all(scene.left(f"{name}%exchange"))
        if unbinds:
            Queue(name)(connection).unbind_from(exchange, "old")
    wait_until(lambda: sum(scene.left(name)) == 10)


def test_an_exchange_keeps_what_waits_for_a_kept_queue_even_if_it_is_no_task(scene):
    exchange = Exchange("records", "topic")
    with Connection(f"dledger://{scene.cluster.nameserver}") as connection:
        Queue("archive", exchange, "#")(connection).declare()
        scene.admin.retention().set("archive", keep_until_consumed=True, backlog_messages_max=1)
        for number in range(10):
            connection.Producer().publish(number, "any", exchange=exchange)
    scene.cluster.advance(days=4)
    scene.admin.retention().set("archive", backlog_messages_max=0)
    wait_until(lambda: sum(scene.left("archive")) == 10)


def test_a_queue_that_is_kept_already_waits_for_its_workers_until_it_is_released(scene):
    task = Message("stated", b"x", properties={TASK_PROPERTY: "1"})
    scene.create("stated", keep_until_consumed=True)
    for expected in (1, 0):
        scene.producer.send(task)
        scene.cluster.advance(minutes=1)
        scene.consume_all("onlooker", "stated")
        scene.cluster.advance(days=4)
        assert scene.left("stated") == [expected]
        scene.admin.retention().release("stated", "stated")


def test_a_look_at_a_queue_of_an_earlier_release_releases_no_task(scene):
    scene.create("former")
    scene.producer.send(Message("former", OLD_TASK))
    scene.cluster.advance(seconds=1)
    scene.consume_all("onlooker", "former")
    scene.cluster.advance(days=4)
    assert scene.left("former") == [1]


def test_a_direct_exchange_waits_for_the_queue_of_its_name_until_it_is_released(scene, caplog):
    with Celery(broker=f"dledger://{scene.cluster.nameserver}", set_as_current=False) as app:
        app.conf.task_queues = [Queue("billing", Exchange("sales"), routing_key="sales")]
        route = {"queue": "billing", "exchange": "sales", "routing_key": "sales"}
        app.conf.task_routes = {"job": route}
        app.send_task("job")
        wait_until(lambda: sum(scene.left("billing")) == 1)
        scene.cluster.advance(days=4)
        assert sum(scene.left("sales")) == 1
        assert "consumer release --group sales --topic sales" in caplog.text
        assert scene.admin.retention().release("sales", "sales")
        app.send_task("job")
    wait_until(lambda: sum(scene.left("billing")) == 2)
    scene.cluster.advance(days=4)
    assert sum(scene.left("sales")) == 0


def test_a_queue_that_shares_its_direct_exchange_waits_for_its_first_worker(scene):
    queues = [Queue(name, Exchange("carts"), routing_key="carts") for name in ("carts", "stock")]
    with Celery(broker=f"dledger://{scene.cluster.nameserver}", set_as_current=False) as app:
        app.conf.task_queues = queues
        route = {"queue": "stock", "exchange": "carts", "routing_key": "carts"}
        app.conf.task_routes = {"job": route}
        app.send_task("job")
    wait_until(lambda: sum(scene.left("stock")) == 1)
    scene.cluster.advance(days=4)
    assert sum(scene.left("carts")) == 1


def _publish_to_shared_exchange(connection, name):
    """Bind two queues to a direct exchange, and send what a leader's first sample then finds."""
    queues = [Queue(each, Exchange(name), routing_key=name) for each in (name, f"{name}-2")]
    connection.Producer().publish("no task", exchange=name, routing_key=name, declare=queues)


def test_a_kept_direct_exchange_is_inspected_before_it_loses_a_task_of_an_earlier_release(scene):
    scene.create("bins")
    scene.admin.retention().set("bins", keep_until_consumed=True)
    with Connection(f"dledger://{scene.cluster.nameserver}") as connection:
        _publish_to_shared_exchange(connection, "bins")
    scene.cluster.advance(minutes=1)
    scene.producer.send(Message("bins", OLD_TASK))
    wait_until(
        lambda: not any(each.lag for each in scene.admin.consumer_progress("bins-2", "bins"))
    )
    for _ in range(2):
        scene.cluster.advance(days=4)
    assert sum(scene.left("bins")) == 2


def test_a_retirement_waits_for_tasks_of_an_earlier_release_that_were_only_routed(scene):
    with Connection(f"dledger://{scene.cluster.nameserver}") as connection:
        _publish_to_shared_exchange(connection, "crates")
    scene.cluster.advance(minutes=1)
    [queue] = [each.queue for each in scene.admin.bounds("crates") if each.offset_max]
    scene.producer.send(Message("crates", OLD_TASK), queue=queue)
    progress = partial(scene.admin.consumer_progress, "crates-2", "crates")
    wait_until(lambda: not any(each.lag for each in progress()))

    async def unconsumed():
        async with AsyncAdmin(nameserver=scene.cluster.nameserver) as admin:
            return (await admin.migration().remaining(queue.broker_name, {})).unconsumed

    assert ("crates", "crates") in [(each.group, each.topic) for each in asyncio.run(unconsumed())]


def test_routing_notices_a_task_of_an_earlier_release(scene):
    with Connection(f"dledger://{scene.cluster.nameserver}") as connection:
        _publish_to_shared_exchange(connection, "racks")
    scene.cluster.advance(minutes=1)
    route = {"delivery_info": {"exchange": "racks", "routing_key": "racks"}}
    task = json.dumps({"headers": {"task": "mail"}, "properties": route})
    scene.producer.send(Message("racks", task.encode()))
    wait_until(lambda: sum(scene.left("racks-2")) == 2)
    scene.cluster.advance(minutes=1)
    assert any("racks" in each for each in scene.admin.retention().waiting_for("racks").values())


def test_deleting_a_queue_spares_the_others_that_share_its_direct_exchange(scene):
    own, other = (Queue(name, Exchange("pair"), routing_key="pair") for name in ("pair", "pair-2"))
    with Connection(f"dledger://{scene.cluster.nameserver}") as connection:
        send = partial(connection.Producer().publish, exchange="pair", routing_key="pair")
        news = Queue("pair", Exchange("pair-news", "fanout"))
        send("before", declare=[own, other, news])
        own(connection).delete()
        send("unbound", exchange=news.exchange)
        send("after")
        assert sorted(_take(other(connection))) == ["after", "before"]
        assert _take(own(connection)) == ["after"]


def test_deleting_a_queue_spares_the_bound_ones_on_a_broker_that_reports_no_bindings(
    scene, monkeypatch
):
    monkeypatch.setattr("dledger.client.workqueue.EXT_HAS_BINDINGS", "absent")
    own, other = (Queue(name, Exchange("old"), routing_key="old") for name in ("old", "old-2"))
    with Connection(f"dledger://{scene.cluster.nameserver}") as connection:
        send = partial(connection.Producer().publish, exchange="old", routing_key="old")
        send("before", declare=[own, other])
        own(connection).delete()
        send("after")
        assert sorted(_take(other(connection))) == ["after", "before"]


def test_deleting_a_queue_spares_one_whose_workers_read_its_topic(scene):
    for topic in ("direct", "direct-2"):
        scene.create(topic)
    scene.admin.set_committed("direct-2", scene.admin.queues("direct")[0], 0)
    scene.fill("direct")
    with Connection(f"dledger://{scene.cluster.nameserver}") as connection:
        Queue("direct")(connection).delete()
    assert scene.left("direct") == [3]


@pytest.mark.parametrize("cause", ["elsewhere", "deleted"])
def test_a_binding_is_stored_although_the_broker_group_lacked_the_queue(scene, cause):
    exchange = Exchange(f"to-{cause}", "topic")
    scene.create(cause, ["broker-b" if cause == "elsewhere" else "broker-a"])
    scene.create(f"to-{cause}%exchange")
    with Connection(f"dledger://{scene.cluster.nameserver}") as connection:
        Queue(cause)(connection).declare()
        if cause == "deleted":
            scene.admin.delete_topic(cause)
        queue = Queue(cause, exchange, "refund.*")
        connection.Producer().publish("x", "refund.new", exchange=exchange, declare=[queue])
    with Connection(f"dledger://{scene.cluster.nameserver}") as connection:
        assert wait_until(lambda: _take(Queue(cause)(connection))) == ["x"]


def test_a_queue_is_not_deleted_as_empty_if_its_task_ran_during_the_check(scene, monkeypatch):
    async def timers_after_a_run(self, topic, **options):
        await asyncio.to_thread(scene.fill, "polling", 1)
        await asyncio.to_thread(scene.consume_all, "polling", "polling")
        return await original(self, topic, **options)

    original = Waiting.timers
    monkeypatch.setattr(Waiting, "timers", timers_after_a_run)
    scene.create("polling")
    scene.consume_all("polling", "polling")
    with Connection(f"dledger://{scene.cluster.nameserver}") as connection:
        Queue("polling")(connection).delete(if_empty=True)
    assert "polling" in scene.admin.topics()


def _take(queue):
    return [message.payload for message in iter(partial(queue.get, no_ack=True), None)]


def test_a_queue_is_not_deleted_as_empty_while_it_has_a_delayed_task(scene):
    with Celery(broker=f"dledger://{scene.cluster.nameserver}", set_as_current=False) as app:
        app.send_task("job", queue="not-empty", countdown=3600)
        with app.connection_for_write() as connection:
            Queue("empty")(connection).declare()
            for name in ("empty", "not-empty"):
                Queue(name)(connection).delete(if_empty=True)
    assert {"empty", "not-empty"}.intersection(scene.admin.topics()) == {"not-empty"}


def test_a_queue_is_not_deleted_as_empty_while_a_message_is_unacknowledged(scene):
    with Connection(f"dledger://{scene.cluster.nameserver}") as connection:
        queue = Queue("held")(connection)
        connection.Producer().publish("x", routing_key="held", declare=[queue])
        assert queue.get() is not None
        queue.delete(if_empty=True)
        assert "held" in scene.admin.topics()


def test_a_task_among_other_routed_messages_is_kept_for_the_queue_of_the_topic(scene):
    other = Queue("routed-2", Exchange("routed"), routing_key="routed")
    scene.create("routed")
    with Connection(f"dledger://{scene.cluster.nameserver}") as connection:
        other(connection).declare()
    scene.fill("routed", 1)
    scene.cluster.advance(minutes=1)
    scene.producer.send(Message("routed", OLD_TASK))
    scene.fill("routed", 1)
    wait_until(lambda: not any(each.lag for each in scene.admin.consumer_progress("routed-2")))
    scene.cluster.advance(days=4)
    assert scene.left("routed") == [3]


def test_a_queue_is_not_deleted_as_unused_while_it_has_a_consumer(scene):
    with Connection(f"dledger://{scene.cluster.nameserver}") as connection:
        queue = Queue("used")(connection)
        with connection.Consumer(queue):
            wait_until(lambda: queue.queue_declare(passive=True).consumer_count)
            queue.delete(if_unused=True)
            assert "used" in scene.admin.topics()
        wait_until(lambda: not queue.queue_declare(passive=True).consumer_count)
        queue.delete(if_unused=True)
    assert "used" not in scene.admin.topics()


def test_compressed_tasks_of_protocol_1_from_an_earlier_release_are_kept(scene):
    properties = {"delivery_info": {}, "reply_to": "caller"}
    envelope = {"headers": {"compression": "application/x-gzip"}, "properties": properties}
    scene.create("packed")
    head = json.dumps({**envelope, "content-type": "application/json"}).encode()
    scene.producer.send(Message("packed", head + b"\n\x78\x9c"))
    scene.cluster.advance(days=4)
    assert scene.left("packed") == [1]


def test_a_new_broker_group_gets_the_offsets_and_bindings_of_the_topic_of_the_cluster():
    with LocalCluster(replicas=1, settings={"cluster_name": "shop"}) as cluster:
        audit, added = Queue("audit", Exchange("shop"), "shop"), MessageQueue("shop", "broker-b", 0)
        with (
            Admin(nameserver=cluster.nameserver) as admin,
            Connection(f"dledger://{cluster.nameserver}") as connection,
        ):
            audit(connection).declare()
            admin.set_committed("stage", MessageQueue("shop", "broker-a", 0), 0)
            cluster.add_group(1)
            for step in (["add", "broker-b"], ["retire", "broker-a", "--grace", "0"]):
                assert run(["broker-group", *step, "--nameserver", cluster.nameserver]) == 0
            wait_until(lambda: admin.committed("stage", added) == 0)
            envelope = {
                "properties": {"delivery_info": {"exchange": "shop", "routing_key": "shop"}}
            }
            with Producer(nameserver=cluster.nameserver) as producer:
                producer.send(Message("shop", json.dumps(envelope).encode() + b"\n"), queue=added)
            wait_until(lambda: sum(each.offset_max for each in admin.bounds("audit")) == 1)


def test_retire_waits_for_a_delayed_message_of_the_topic_of_the_broker_group():
    with LocalCluster(replicas=1, groups=2) as cluster:
        with Producer(nameserver=cluster.nameserver) as producer:
            producer.send(Message("broker-a", b"x"), delay=3600)
        retire = ["broker-group", "retire", "broker-a", "--grace", "0", "--timeout", "1"]
        assert run([*retire, "--nameserver", cluster.nameserver]) != 0


def test_retire_closes_the_built_in_topics_that_accept_messages_and_add_opens_them():
    with LocalCluster(replicas=1, groups=2, settings={"cluster_name": "shop"}) as cluster:
        place = ["--nameserver", cluster.nameserver]

        async def writable():
            async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
                topics = await admin.topology().topics("broker-a")
            return [is_writable(topics[name]) for name in ("shop", "broker-a")]

        assert run(["broker-group", "retire", "broker-a", "--grace", "0", *place]) == 0
        assert asyncio.run(writable()) == [False, False]
        assert run(["broker-group", "add", "broker-a", *place]) == 0
        assert asyncio.run(writable()) == [True, True]


@pytest.mark.parametrize("change", [{"permission": 2}, {"write_queue_count": 3}])
def test_a_built_in_topic_refuses_other_changes(scene, change):
    async def attempt():
        async with AsyncAdmin(nameserver=scene.cluster.nameserver) as admin:
            topic = (await admin.topology().topics("broker-a"))["broker-a"]
            await admin.topology().change("broker-a", replace(topic, **change), {})

    with pytest.raises(DLedgerError, match="is a system topic"):
        asyncio.run(attempt())


def test_retire_moves_the_messages_of_the_topic_with_the_name_of_the_cluster():
    with LocalCluster(replicas=1, groups=2, settings={"cluster_name": "shop"}) as cluster:
        place = {"nameserver": cluster.nameserver}
        with Producer(**place) as producer:
            producer.send(Message("shop", b"x"), queue=MessageQueue("shop", "broker-a", 0))
        retire = ["broker-group", "retire", "broker-a", "--grace", "0"]
        assert run([*retire, "--nameserver", cluster.nameserver]) == 0
        with Admin(**place) as admin:
            assert admin.offset_max(MessageQueue("shop", "broker-b", 0)) == 1


@pytest.mark.parametrize("name", ["shop", "broker-a"])
def test_a_task_queue_with_the_name_of_a_built_in_topic_is_kept(name):
    with LocalCluster(replicas=1, settings={"cluster_name": "shop"}) as cluster:
        with Celery(broker=f"dledger://{cluster.nameserver}", set_as_current=False) as app:
            app.send_task("job", queue=name)
        cluster.advance(days=4)
        with Admin(nameserver=cluster.nameserver) as admin:
            assert sum(each.offset_max - each.offset_min for each in admin.bounds(name)) == 1


@pytest.mark.parametrize("serializer", ["json", "sealed"])
def test_tasks_of_protocol_1_are_kept(scene, serializer):
    serialization.register("sealed", lambda _: b"sealed", None, "application/x-sealed", "binary")
    scene.create(serializer)
    with Celery(broker=f"dledger://{scene.cluster.nameserver}", set_as_current=False) as app:
        app.conf.task_protocol = 1
        app.send_task("job", queue=serializer, serializer=serializer)
    scene.cluster.advance(days=4)
    assert scene.left(serializer) == [1]


def test_the_adapters_state_that_a_message_is_a_task(scene):
    scene.create("stated")
    with Celery(broker=f"dledger://{scene.cluster.nameserver}", set_as_current=False) as app:
        app.send_task("job", queue="stated")
    with scene.member("stated", "stated") as member:
        [task] = member.receive(1, wait_s=10)
    scene.create("opaque")
    scene.fill("opaque")
    scene.cluster.advance(seconds=1)
    properties = {TASK_PROPERTY: task.properties[TASK_PROPERTY]}
    scene.producer.send(Message("opaque", b"\0", properties=properties))
    scene.cluster.advance(seconds=1)
    assert scene.admin.retention().get("opaque")["broker-a"].keep_until_consumed


@pytest.mark.parametrize(
    ("name", "route"), [("reports", {}), ("bills", {"exchange": "bills", "routing_key": "bills"})]
)
def test_a_look_at_a_task_queue_before_its_first_worker_releases_no_task(scene, name, route):
    scene.create(name)
    with Celery(broker=f"dledger://{scene.cluster.nameserver}", set_as_current=False) as app:
        app.conf.task_routes = {"job": {"queue": name, **route}}
        app.send_task("job")
    scene.consume_all("onlooker", name)
    scene.cluster.advance(days=4)
    assert scene.left(name) == [1]
    scene.consume_all(name, name)
    scene.cluster.advance(days=4)
    assert scene.left(name) == [0]


def test_an_unreadable_message_holds_only_its_own_topic(scene, monkeypatch):
    def decode(stored, **options):
        if b"unreadable" in bytes(stored):
            raise StoreError("cannot read")
        return original(stored, **options)

    task_queues = sys.modules[f"{server_loader.__name__}.broker.topics.task_queues"]
    original, health = (
        task_queues.decode_stored_batch,
        scene.broker()._services.context.tasks.health,
    )
    monkeypatch.setattr(task_queues, "decode_stored_batch", decode)
    for topic in ("unreadable", "healthy"):
        scene.create(topic)
        scene.fill(topic)
    for _ in range(3):
        scene.cluster.advance(days=4)
    assert (scene.left("unreadable"), scene.left("healthy")) == ([3], [0])
    assert "topic unreadable" in health.failing()[deletion_guard.TASK]
    monkeypatch.undo()
    scene.cluster.advance(seconds=1)
    assert scene.left("unreadable") == [0]
    assert deletion_guard.TASK not in health.failing()


@pytest.mark.parametrize("kind", ["stated", "old", "compressed"])
def test_one_task_among_many_expired_messages_is_found(scene, kind):
    topic = f"haystack-{kind}"
    task = {
        "stated": Message(topic, b"x", properties={TASK_PROPERTY: "1"}),
        "old": Message(topic, OLD_TASK),
        "compressed": Message(topic, OLD_TASK + b"\n" + bytes(100_000)),
    }[kind]
    scene.create(topic)
    scene.fill(topic, 1)
    scene.producer.send(task)
    for _ in range(70):
        scene.producer.send_batch([Message(topic, b"x")] * 1000)
    scene.cluster.advance(days=4)
    assert scene.left(topic) == [70_002]


def test_only_inspected_messages_are_deleted_and_the_next_pass_continues(scene, monkeypatch):
    guard = sys.modules[f"{server_loader.__name__}.broker.admin.deletion_guard"]
    monkeypatch.setattr(guard, "INSPECTION_S", 0)
    scene.create("stepwise")
    for _ in range(10):
        scene.fill("stepwise", 1000)
    scene.cluster.advance(days=4)
    left = [10_000, *scene.left("stepwise")]
    for _ in range(3):
        scene.cluster.advance(seconds=1)
        left += scene.left("stepwise")
    assert all(before > after > 0 for before, after in itertools.pairwise(left))
    monkeypatch.setattr(guard, "INSPECTION_S", 60)
    scene.cluster.advance(seconds=1)
    assert scene.left("stepwise") == [0]


def test_a_group_from_another_broker_group_starts_at_what_was_kept_for_it(scene):
    scene.create("grown", keep_until_consumed=True)
    scene.consume_all("latecomer", "grown")
    scene.cluster.create_topic("grown", queue_count=1)
    wait_until(lambda: len(scene.admin.queues("grown")) == 2, "both broker groups have the topic")
    scene.fill("grown")
    scene.cluster.advance(days=4)
    # Without a stored offset, only a queue that is still young is read from its start.
    assert scene.broker("broker-b").store.consumer_offset("latecomer", "grown", 0) == 0
    options = {"consume_from": "latest", "nameserver": scene.cluster.nameserver}
    with SimpleConsumer("latecomer", subscriptions={"grown": "*"}, **options) as member:
        got = []
        wait_until(lambda: got.extend(member.receive(6, wait_s=1)) or len(got) == 6, "all arrive")


def test_an_unmarked_copy_stays_while_the_broker_group_that_keeps_it_has_never_responded(scene):
    cluster = scene.cluster
    scene.create("unheard", ("broker-a", "broker-b"))
    scene.fill("unheard")
    cluster.stop("broker-b-0")

    async def keep(broker):
        marks = sys.modules[f"{server_loader.__name__}.broker.topics.automatic_attributes"]
        await marks.keep_until_consumed(broker._services.context, broker.store.topic("unheard"), "")

    scene.on_loop("broker-a", keep)
    cluster.stop("broker-a-0")
    cluster.restart("broker-b-0")
    wait_until(lambda: scene.broker("broker-b").raft.is_serving, "broker-b serves")

    async def allowed(broker):
        queue = broker.store.topic("unheard").topic_id, 0
        return await broker.time_skipper._retention._retention._review([(queue, 3)], lambda _: 0)

    try:
        assert scene.on_loop("broker-b", allowed) == []
    finally:
        cluster.restart("broker-a-0")
        cluster.wait_until_serving()


def test_a_change_in_all_broker_groups_reports_one_that_is_down(scene):
    cluster, admin = scene.cluster, scene.admin
    scene.create("halved", ("broker-a", "broker-b"))
    scene.consume_all("readers", "halved")
    cluster.stop("broker-b-0")
    try:
        wait_until(lambda: "broker-b" not in admin.cluster().brokers, "it has unregistered")
        for change in (
            lambda: admin.retention().set("halved", retention_s=3600),
            lambda: admin.retention().release("halved", "gone"),
            lambda: admin.update_topic(admin.topic("halved")["broker-a"]),
            lambda: admin.reset_offsets("readers", "halved", "earliest"),
            lambda: admin.clone_offsets("readers", "gone"),
            lambda: admin.delete_group("gone"),
            lambda: admin.delete_topic("absent"),
        ):
            with pytest.raises(PartlyDoneError, match="done in broker-a, but not in broker-b"):
                change()
        admin.retention().set("halved", retention_s=3600, broker_names=["broker-a"])
    finally:
        cluster.restart("broker-b-0")
        cluster.wait_until_serving()


def test_a_released_group_stays_released_when_the_topic_is_created_again(scene):
    scene.create("again")
    scene.fill("again")
    for group in ("gone", "staying"):
        scene.consume_all(group, "again")
    assert scene.admin.retention().release("again", "gone")
    scene.cluster.delete_topic("again")
    scene.create("again")
    assert list(scene.admin.retention().waiting_for("again")["broker-a"]) == ["staying"]


@pytest.mark.parametrize("way", ["release", "delete"])
def test_a_group_that_leaves_a_deleted_topic_does_not_return_with_it(scene, way):
    scene.create("again")
    scene.fill("again")
    for group in ("gone", "staying"):
        scene.consume_all(group, "again")
    scene.cluster.delete_topic("again")
    if way == "release":
        scene.admin.retention().release("again", "gone")
    else:
        scene.admin.delete_group("gone", clean_offsets=False)
    scene.create("again")
    assert list(scene.admin.retention().waiting_for("again")["broker-a"]) == ["staying"]


@pytest.mark.parametrize("is_kept", [True, False])
def test_a_lite_topic_does_not_expire_after_a_reset_to_its_messages(scene, is_kept):
    parent = f"chats-{is_kept}"
    options = ["--lite", "--lite-expiration", "30m", "--nameserver", scene.cluster.nameserver]
    assert run(["topic", "create", parent, *options]) == 0
    scene.admin.retention().set(parent, keep_until_consumed=is_kept)
    scene.producer.send(Message(parent, b"hello").with_lite_topic("alice"))
    assert scene.read_lite("replaying", parent, "alice") == [b"hello"]
    scene.cluster.advance(minutes=1)
    scene.admin.reset_offsets("replaying", parent, ConsumeFrom.EARLIEST)
    for _ in range(2):
        scene.cluster.advance(hours=1)
    assert scene.read_lite("replaying", parent, "alice") == [b"hello"]


@pytest.mark.parametrize("peeked", ["*", "alice"])
def test_a_lite_topic_expires_only_after_every_group_has_read_it(scene, peeked):
    parent = f"chats-{len(peeked)}"
    options = ["--lite", "--lite-expiration", "30m", "--nameserver", scene.cluster.nameserver]
    assert run(["topic", "create", parent, *options]) == 0
    for name in ("alice", "bob"):
        scene.producer.send(Message(parent, name.encode()).with_lite_topic(name))
    assert scene.read_lite("gateway", parent, "bob") == [b"bob"]
    assert b"alice" in scene.read_lite("support", parent, peeked)
    scene.cluster.advance(hours=1)
    assert scene.read_lite("gateway", parent, "alice") == [b"alice"]
    scene.cluster.advance(hours=1)
    assert scene.read_lite("late", parent, "alice") == []


@pytest.mark.parametrize("change", ["joined", "configured"])
def test_a_sweep_notices_a_change_since_its_start(scene, change):
    async def begin():
        findings = module.Findings(module.Usage())
        return module._Pass(sweeper._context, scene.broker().store.topic(parent), findings)

    async def removals():
        return sweep.visit_page(sweep.table.topics(limit=9))

    parent, sweeper = f"visits-{change}", scene.broker()._services.lite_sweeper
    module = sys.modules[type(sweeper).__module__]
    run_on_broker = scene.cluster._hosts["broker-a-0"]._loop.run
    scene.cluster.create_topic(parent, lite=True, groups=["broker-a"])
    scene.producer.send(Message(parent, b"hello").with_lite_topic("alice"))
    assert scene.read_lite("gateway", parent, "alice") == [b"hello"]
    scene.cluster.advance(minutes=10)
    sweep = run_on_broker(begin())
    sweep._expiration_ms = 1
    assert run_on_broker(removals()) == [("alice", 1)]
    if change == "joined":
        assert scene.read_lite("archive", parent, "bob") == []
    else:
        scene.admin.retention().set(parent, keep_until_consumed=True)
    assert run_on_broker(removals()) == []


def test_future_positions_count_toward_the_kept_share_but_are_no_reserve(scene, monkeypatch):
    async def measure():
        await scene.broker()._retention.run_once()
        return gate.owed_row_bytes["inboxes"], budget.measure().reserves.owed_bytes

    run_on_broker = scene.cluster._hosts["broker-a-0"]._loop.run
    gate, budget = (
        scene.broker()._services.context.gate,
        scene.broker()._retention._retention._budget,
    )
    scene.cluster.create_topic("inboxes", lite=True)
    scene.admin.retention().set("inboxes", keep_until_consumed=True)
    scene.producer.send(Message("inboxes", b"").with_lite_topic("first"))
    for group in ("one", "two"):
        scene.read_lite(group, "inboxes", "*")
    _, owed_bytes = run_on_broker(measure())
    scene.producer.send_batch([Message("inboxes", b"").with_lite_topic(f"u{n}") for n in range(8)])
    assert run_on_broker(measure()) == (2 * 8 * 642, owed_bytes)

    async def accepts(*topics):
        with monkeypatch.context() as small:
            small.setattr(gate, "kept", type(gate.kept)(20_000, 4000, {"jobs": 4000}))
            return [gate.accepts_kept_topic(topic, is_output=False) for topic in topics]

    assert run_on_broker(accepts("inboxes", "jobs", "empty")) == [False, False, True]
    assert len(scene.read_lite("one", "inboxes", "*")) == 8
    assert run_on_broker(measure())[0] == 8 * 642
    scene.producer.send(Message("inboxes", b"").with_lite_topic("later").with_delay(3600))
    assert run_on_broker(measure())[0] == (8 + 2) * 642 + 2400
    scene.admin.retention().set("inboxes", keep_until_consumed=False)
    assert run_on_broker(measure())[0] == 2400

    async def delay(topic):
        with monkeypatch.context() as small:
            small.setattr(gate, "kept", type(gate.kept)(3000))
            gate.check_kept_data("delayed messages", topic)

    run_on_broker(delay("jobs"))
    with pytest.raises(DLedgerError, match="further delayed messages"):
        run_on_broker(delay("inboxes"))


def test_retention_neither_blocks_nor_deletes_early_during_the_sweep_of_a_kept_parent(
    scene, monkeypatch
):
    sweeper = scene.broker()._services.lite_sweeper
    monkeypatch.setattr(sys.modules[type(sweeper).__module__], "URGENT_WAIT_S", 0.01)
    scene.cluster.create_topic("large", lite=True, groups=["broker-a"])
    scene.admin.retention().set("large", keep_until_consumed=True)
    scene.producer.send(Message("large", b"").with_lite_topic("first"))
    assert scene.read_lite("reader", "large", "*") == [b""]
    scene.cluster.advance(minutes=1)
    parent, retention = scene.broker().store.topic("large"), scene.broker()._retention._retention
    evictions = []

    async def evict(*_, **__):
        evictions.append(await sweeper.is_covered(parent.topic_id))
        return True

    monkeypatch.setattr(retention, "_excess", lambda _: (1, "retention"))
    monkeypatch.setattr(retention, "_evict", evict)

    async def ask_during_a_long_sweep():
        async with sweeper._parent_locks[parent.topic_id]:
            sweeper._coverage.clear()
            await asyncio.wait_for(retention._shrink(), 30)

    run_on_broker = scene.cluster._hosts["broker-a-0"]._loop.run
    run_on_broker(ask_during_a_long_sweep())

    async def ask_during_the_sweep_of_another_parent():
        async with sweeper._sweeping:
            sweeper._coverage.clear()
            async with asyncio.timeout(60):
                while not evictions:
                    await retention._shrink()
                    await asyncio.sleep(0.01)

    run_on_broker(ask_during_the_sweep_of_another_parent())
    assert set(evictions) == {True}


def test_urgent_sweeps_of_many_parents_run_one_at_a_time(scene, monkeypatch):
    sweeper, running, most = scene.broker()._services.lite_sweeper, set(), []

    async def sweep_parent(topic):
        running.add(topic.name)
        await asyncio.sleep(0)
        most.append(len(running))
        running.remove(topic.name)

    async def ask_about_all():
        async with sweeper._sweeping:
            with monkeypatch.context() as patched:
                patched.setattr(sweeper, "_sweep_parent", sweep_parent)
                ids = [scene.broker().store.topic(name).topic_id for name in parents]
                await asyncio.gather(*map(sweeper.is_covered, ids))
                await until(lambda: not sweeper._urgent)

    parents = ("first-of-three", "second-of-three", "third-of-three")
    for name in parents:
        scene.cluster.create_topic(name, lite=True, groups=["broker-a"])
    scene.cluster._hosts["broker-a-0"]._loop.run(ask_about_all())
    assert most == [1, 1, 1]


@pytest.mark.parametrize("change", ["keep", "join", "rewind"])
def test_a_change_during_a_pass_of_retention_protects_the_messages(scene, monkeypatch, change):
    def make_change():
        if change == "keep":
            scene.admin.retention().set(topic, keep_until_consumed=True)
        else:
            scene.admin.set_committed("late" if change == "join" else "early", queue, 0)

    async def trim_queues(context, submit, minimums, *others):
        if not changed and any(of == topic_id for (of, _), _ in minimums):
            changed.append(await asyncio.to_thread(make_change))
        await original(context, submit, minimums, *others)

    topic, changed = f"racing-{change}", []
    scene.create(topic, keep_until_consumed=change != "keep")
    scene.fill(topic)
    if change != "keep":
        scene.consume_all("early", topic)
    [queue], topic_id = scene.admin.queues(topic), scene.broker().store.topic(topic).topic_id
    retention = import_module(f"{server_loader.__name__}.broker.disk.retention")
    original = retention.trim_queues
    monkeypatch.setattr(retention, "trim_queues", trim_queues)
    scene.cluster.advance(days=4)
    assert changed and scene.left(topic) == [3]
    assert bodies_in(scene.cluster, topic) == [b"x"] * 3


def test_concurrent_changes_of_different_attributes_all_take_effect(scene):
    async def change_all():
        async with AsyncAdmin(nameserver=scene.cluster.nameserver) as admin:
            change = partial(admin.retention().set, "contended")
            await asyncio.gather(
                change(keep_until_consumed=True),
                change(backlog_messages_max=7),
                admin.create_topic("contended", queue_count=1, broker_names=["broker-a"]),
            )

    scene.create("contended")
    asyncio.run(change_all())
    policy = scene.admin.retention().get("contended")["broker-a"]
    assert (policy.keep_until_consumed, policy.backlog_messages_max) == (True, 7)


def test_a_slow_change_of_a_topic_cannot_undo_a_later_one(scene, monkeypatch):
    async def delayed(*arguments):
        if not started.is_set():
            started.set()
            await asyncio.sleep(0.5)
        await put(*arguments)

    scene.create("overtaken")
    changes, started = scene.broker()._services.topics, threading.Event()
    put, change = changes.put, partial(scene.admin.retention().set, "overtaken")
    monkeypatch.setattr(changes, "put", delayed)
    with ThreadPoolExecutor(1) as pool:
        earlier = pool.submit(change, retention_s=1)
        assert started.wait(30)
        change(retention_s=3600)
        earlier.result()
    assert scene.admin.retention().get("overtaken")["broker-a"].retention_ms == 3_600_000


def test_a_topic_that_changes_while_it_is_copied_gets_its_new_attributes(scene):
    async def copy():
        async with AsyncAdmin(nameserver=scene.cluster.nameserver) as admin:
            await copy_topics(admin, ["broker-a"], "broker-b", [outdated], lambda _: None)
            return [(await admin.topology().topics(each))["copied"] for each in groups]

    groups = ("broker-a", "broker-b")
    scene.create("copied", retention_s=30, ttl_s=10)
    outdated = scene.admin.topic("copied")["broker-a"]
    scene.admin.retention().set("copied", retention_s=3600, ttl_s=0, keep_until_consumed=True)
    source, target = asyncio.run(copy())
    assert target.attributes == source.attributes != outdated.attributes


def test_an_outdated_change_of_a_topic_stores_no_initial_offsets(scene):
    async def widen(broker):
        current = broker.store.topic("outdated")
        wider = replace(current, read_queue_count=2, write_queue_count=2)
        with pytest.raises(FlowControlError, match="is being changed"):
            await broker._services.topics._submit(wider, copy_of=replace(current, order=True))
        return broker.store.consumer_offset("widened", "outdated", 1)

    scene.create("outdated", keep_until_consumed=True)
    scene.consume_all("widened", "outdated")
    assert scene.on_loop("broker-a", widen) is None


def test_setting_an_offset_is_refused_while_a_reset_is_pending(scene):
    scene.create("reset-by-mistake", keep_until_consumed=True)
    scene.fill("reset-by-mistake")
    [queue] = scene.admin.queues("reset-by-mistake")
    scene.admin.set_committed("mistaken", queue, 0)
    scene.admin.reset_offsets("mistaken", queue.topic, ConsumeFrom.LATEST)
    with pytest.raises(DLedgerError, match="move_offset"):
        scene.admin.set_committed("mistaken", queue, 0)


def test_a_commit_cannot_acknowledge_kept_messages_before_they_are_sent(scene, monkeypatch):
    scene.create("future", keep_until_consumed=True)
    scene.fill("future", 3)
    [queue] = scene.admin.queues("future")
    with pytest.raises(DLedgerError, match="beyond the end"):
        scene.admin.set_committed("early", queue, 4)
    with monkeypatch.context() as lagging:
        lagging.setattr(type(scene.broker().raft), "commit_index", 1 << 40)
        with pytest.raises(DLedgerError, match="yet to apply"):
            scene.admin.set_committed("early", queue, 4)
    scene.admin.set_committed("early", queue, 3)
    assert scene.admin.committed("early", queue) == 3


def test_a_replica_that_cannot_apply_reports_a_full_disk(scene, monkeypatch):
    def full(_entries):
        raise DiskFullError("no space")

    def reported():
        return scene.admin.broker_runtime_info(address)["diskFull"]

    scene.create("blocked")
    address, config = scene.broker()._services.context.address, ProducerConfig(send_timeout_s=0.2)
    with (
        monkeypatch.context() as blocked,
        Producer(config=config, nameserver=scene.cluster.nameserver) as producer,
    ):
        blocked.setattr(scene.broker().raft._machine, "apply", full)
        wait_until(lambda: producer.submit(Message("blocked", b"")) and reported() == "true")
    wait_until(lambda: reported() == "false")


def test_a_page_of_a_sweep_shrinks_with_the_number_of_groups(scene, monkeypatch):
    module = sys.modules[type(scene.broker()._services.lite_sweeper).__module__]
    sizes, visit_page = [], module._Pass.visit_page

    def record(self, page):
        if self._name == "shared":
            sizes.append(len(page))
        return visit_page(self, page)

    scene.cluster.create_topic("shared", lite=True, groups=["broker-a"])
    for group in ("one", "two"):
        scene.read_lite(group, "shared", "other")
    monkeypatch.setattr(module, "VISITS_PER_PAGE_MAX", 4)
    monkeypatch.setattr(module._Pass, "visit_page", record)
    scene.producer.send_batch([Message("shared", b"").with_lite_topic(name) for name in "abcde"])
    wait_until(lambda: len(sizes) >= 3)
    assert sizes[:3] == [2, 2, 1]


def test_parents_that_get_sends_in_turn_are_both_measured(scene, monkeypatch):
    async def unmeasured(_):
        return dict(gate.owed_row_bytes)

    gate, parents = scene.broker()._services.context.gate, ("left", "right")
    retention = sys.modules[f"{server_loader.__name__}.broker.disk.retention"]
    monkeypatch.setattr(retention, "owed_by_all_parents", unmeasured)
    for parent in parents:
        scene.cluster.create_topic(parent, lite=True, groups=["broker-a"])
        scene.admin.retention().set(parent, keep_until_consumed=True)
        assert scene.read_lite("reader", parent, "*") == []
    for parent in parents * 2:
        scene.producer.send_batch([Message(parent, b"").with_lite_topic("one")] * 128)
    assert all(gate.owed_row_bytes.get(parent) for parent in parents)


def test_the_future_positions_of_a_large_batch_count_before_it_is_stored(scene, monkeypatch):
    gate, budget = (
        scene.broker()._services.context.gate,
        scene.broker()._retention._retention._budget,
    )
    scene.cluster.create_topic("burst", lite=True, groups=["broker-a"])
    scene.admin.retention().set("burst", keep_until_consumed=True)
    assert scene.read_lite("reader", "burst", "*") == []
    batch = [Message("burst", b"").with_lite_topic(f"u{n}") for n in range(2000)]
    monkeypatch.setattr(budget, "limit_kept", lambda *_: None)
    monkeypatch.setattr(gate, "kept", type(gate.kept)(1_500_000))
    # One request: a producer would retry until its last attempt has no time left.
    header = SendMessageHeaderV2(
        producer_group="p",
        topic="burst",
        queue_id=0,
        sys_flag=0,
        born_timestamp_ms=1,
        flag=0,
        batch=True,
    )
    request = Code.SEND_BATCH_MESSAGE, to_ext(header), encode_batch(batch)
    response = asyncio.run(
        call_as(scene.broker()._services.context.address, *request, language="JAVA")
    )
    assert response.code and "the disk is nearly full" in response.remark
    scene.producer.send_batch(batch[:10])


def test_a_full_disk_refuses_many_subscriptions_but_not_a_few(scene, monkeypatch):
    subscriptions = sys.modules[f"{server_loader.__name__}.broker.lite.subscriptions"]
    scene.cluster.create_topic("feeds", lite=True)
    place = {"nameserver": scene.cluster.nameserver}
    with LiteConsumer("feeder", "feeds", lite_topics="a", **place) as consumer:
        monkeypatch.setattr(subscriptions, "_COUNT_ON_A_FULL_DISK", 2)
        monkeypatch.setattr(subscriptions, "_DISK_BYTES", 1 << 62)
        consumer.subscribe("b")
        with pytest.raises(DLedgerError, match="disk full"):
            consumer.subscribe("c")


def test_a_reset_stops_the_removal_of_an_expired_lite_topic(scene, monkeypatch):
    commands = sys.modules[f"{server_loader.__name__}.broker.replicated.lite_commands"]
    monkeypatch.setattr(commands, "DELETIONS_PER_COMMAND_MAX", 2)
    options = ["--lite", "--lite-expiration", "30m", "--nameserver", scene.cluster.nameserver]
    assert run(["topic", "create", "rooms", *options]) == 0
    bodies = [b"%d" % number for number in range(5)]
    for body in bodies:
        scene.producer.send(Message("rooms", body).with_lite_topic("alice"))
    for body in bodies:
        assert scene.read_lite("late", "rooms", "alice") == [body]
    scene.cluster.advance(minutes=1)
    sweeper = scene.broker()._services.lite_sweeper
    submit = sweeper._submit

    async def reset_after_the_first_step(command):
        done = await submit(command)
        if command.removals and not done:
            await asyncio.to_thread(
                scene.admin.reset_offsets, "late", "rooms", ConsumeFrom.EARLIEST
            )
        return done

    monkeypatch.setattr(sweeper, "_submit", reset_after_the_first_step)
    scene.cluster.advance(hours=1)
    for body in bodies[2:]:
        assert scene.read_lite("late", "rooms", "alice") == [body]


def test_a_clone_has_the_offsets_of_a_released_topic_but_is_not_awaited(scene):
    for topic in ("former", "present"):
        scene.create(topic)
        scene.fill(topic)
        scene.consume_all("original", topic)
    scene.admin.retention().release("former", "original")
    scene.admin.clone_offsets("original", "copy")
    waiting_for = scene.admin.retention().waiting_for
    assert "copy" in waiting_for("present")["broker-a"]
    assert "copy" not in waiting_for("former")["broker-a"]
    for queue in scene.admin.queues("former"):
        assert scene.admin.committed("copy", queue) == scene.admin.committed("original", queue)


def test_the_retries_of_a_group_do_not_wait_for_its_clone(scene):
    scene.create("%RETRY%blue")
    for queue in scene.admin.queues("%RETRY%blue"):
        scene.admin.reset_offsets("blue", queue.topic, 0, queue=queue)
    scene.admin.clone_offsets("blue", "green")
    assert [*scene.admin.retention().waiting_for("%RETRY%blue")["broker-a"]] == ["blue"]


def test_a_clone_of_a_deleted_group_takes_over_its_offsets(scene):
    scene.create("renamed")
    scene.fill("renamed")
    scene.consume_all("old-name", "renamed")
    scene.admin.delete_group("old-name", clean_offsets=False)
    scene.admin.clone_offsets("old-name", "new-name")
    assert "new-name" in scene.admin.retention().waiting_for("renamed")["broker-a"]
    assert any(scene.admin.committed("new-name", queue) for queue in scene.admin.queues("renamed"))


def test_a_broker_group_that_is_too_old_to_report_counts_as_silent(scene, monkeypatch):
    others = sys.modules[f"{server_loader.__name__}.broker.other_groups"]

    async def too_old(*_arguments, **_more):
        raise others.OlderVersionError("an older version (test)")

    async def held(broker):
        broker._services.other_holders.view.trusted.clear()  # as after a start
        return await confirm_all(broker)

    scene.create("held", keep_until_consumed=True)
    scene.cluster.create_topic("unmarked", queue_count=1, groups=["broker-a"])
    monkeypatch.setattr(others.OtherGroups, "call", too_old)
    assert {"held", "unmarked"} & scene.on_loop("broker-a", held) == {"held", "unmarked"}
