"""Tests of Celery while one of two broker groups is down."""

import asyncio
import contextlib
import json
from functools import partial
from importlib import import_module

import pytest
from celery import Celery
from kombu import Connection, Exchange, Queue, binding
from kombu.exceptions import OperationalError

from broker.replicated import bindings
from cli.main import run
from dledger import Admin, Message, MessageQueue, Producer
from dledger.celery.bindings import ExchangeBindings
from dledger.celery.cluster_client import CLUSTER_CLIENTS
from dledger.client.cluster.session import ClientSession
from dledger.errors import FlowControlError
from dledger.remoting.bodies.pop import BindingChange
from dledger.testing import LocalCluster
from tests.integration.celery.test_worker import waiting
from tests.integration.cli.test_broker_groups import QUICKLY
from tests.support.rounds import as_earlier_release, confirm_in
from tests.support.waiting import wait_until


def test_revoking_reports_the_tasks_that_it_may_have_missed():
    with (
        LocalCluster(replicas=1, groups=2) as cluster,
        Celery(broker=f"dledger://{cluster.nameserver}", set_as_current=False) as app,
    ):
        cluster.create_topic("celery", queue_count=1)
        task_ids = [app.send_task("job", countdown=3600).id for _ in range(8)]
        app.control.revoke("declares the control exchange")
        cluster.stop("broker-b-0")
        with pytest.raises(OperationalError, match=r"broker group broker-b .* revoke them again"):
            app.control.revoke(task_ids)
        cluster.restart()
        app.set_current()
        assert 0 < len(waiting(app)) < len(task_ids)
        app.control.revoke(task_ids)
        assert waiting(app) == []


@pytest.mark.parametrize("holders", [["broker-a"], ["broker-b"], ["broker-a", "broker-b"]])
def test_only_a_binding_that_a_broker_group_would_miss_is_refused_while_it_is_down(holders):
    exchange = Exchange("events", type="topic")

    def bind(*keys, queue="mail"):
        with Connection(f"dledger://{cluster.nameserver}") as connection:
            for key in keys:
                Queue(queue, exchange, key)(connection.default_channel).declare()

    with (
        LocalCluster(replicas=1, groups=2) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        cluster.create_topic("events%exchange", groups=holders)
        bind("user.*", "team.*")
        host = cluster._hosts["broker-a-0"]
        cluster.stop("broker-b-0")
        wait_until(lambda: "broker-b" not in admin.cluster().brokers, "it has unregistered")
        bind("user.*")
        store = host._broker.store
        rules = bindings.rules_of(store.rows, store.topic("events%exchange").topic_id, "mail")
        assert [rule.routing_key for rule in rules] == ["user.*", "team.*"]
        bind("team.*")
        if "broker-b" in holders:
            for queue in ("mail", "new"):
                with pytest.raises(Exception, match="cannot change while broker group broker-b"):
                    bind("order.*", queue=queue)
            cluster.restart()
            cluster.wait_until_serving()
        bind("order.*")


def test_tasks_that_are_published_before_a_worker_binds_again_reach_its_queue():
    queue = Queue("mail", Exchange("events", type="topic"), "user.*")
    with (
        LocalCluster(replicas=1, groups=2) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        url = f"dledger://{cluster.nameserver}"
        cluster.create_topic("events%exchange", groups=["broker-b"])
        with Connection(url) as connection:
            queue(connection).declare()
        cluster.stop("broker-b-0")
        wait_until(lambda: "broker-b" not in admin.cluster().brokers, "it has unregistered")
        CLUSTER_CLIENTS.close()
        with Connection(url) as connection:
            connection.Producer().publish("task", exchange=queue.exchange, routing_key="user.new")
            queue(connection).declare()
            assert wait_until(lambda: queue(connection).get(no_ack=True)).payload == "task"


@pytest.mark.parametrize("ending", ["returns", "returns after days", "is forgotten"])
def test_the_tasks_of_an_exchange_that_was_created_in_an_outage_reach_their_queue(ending):
    def drain(name, count=0, declares=True):
        def has_all():
            while message := bound.get(no_ack=True):
                received.add(message.payload)
            return len(received) >= count

        received = set()
        with Connection(url) as connection:
            rules = [binding(exchange, "user.*"), binding(exchange, "team.*")]
            bound = Queue(name, rules if declares else [])(connection.default_channel)
            bound.declare()
            wait_until(has_all)
        return received

    exchange = Exchange("events", type="topic")
    with (
        LocalCluster(replicas=1, groups=2) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        url, host = f"dledger://{cluster.nameserver}", cluster._hosts["broker-b-0"]
        drain("mail")
        cluster.stop("broker-a-0")
        wait_until(lambda: "broker-a" not in admin.cluster().brokers, "it has unregistered")
        CLUSTER_CLIENTS.close()
        with Connection(url) as connection:
            for key in ("user.new", "team.new"):
                connection.Producer().publish(key, key, exchange=exchange, headers={"task": "job"})
            if ending == "is forgotten":
                run(["broker-group", "forget", "broker-a", "--nameserver", cluster.nameserver])
            else:
                cluster.restart()
                cluster.wait_until_serving()
            if ending == "returns after days":
                confirm_in(host)
                cluster.advance(days=4)
                cluster.advance(hours=1)
                assert drain("new") == set()
            elif ending == "is forgotten":
                confirm_in(host)
                rules = [binding(exchange, "user.*"), binding(exchange, "team.*")]
                Queue("mail", rules)(connection.default_channel).declare()
            assert drain("mail", 2, declares=ending == "returns") == {"user.new", "team.new"}


def test_a_new_binding_is_refused_while_a_broker_group_of_an_earlier_release_is_down(monkeypatch):
    def bind(key):
        with Connection(f"dledger://{cluster.nameserver}") as connection:
            Queue("mail", Exchange("events", type="topic"), key)(connection).declare()

    as_earlier_release(
        monkeypatch, import_module("dledger.testing.server_loader.broker.other_groups")
    )
    with LocalCluster(replicas=1, groups=2) as cluster:
        cluster.create_topic("events%exchange")
        bind("user.*")
        host = cluster._hosts["broker-a-0"]
        confirm_in(host)
        cluster.stop("broker-b-0")
        with Admin(nameserver=cluster.nameserver) as admin:
            wait_until(lambda: "broker-b" not in admin.cluster().brokers, "it has unregistered")
        CLUSTER_CLIENTS.close()
        bind("user.*")
        with pytest.raises(Exception, match="cannot change while broker group broker-b"):
            bind("order.*")


def test_a_leader_that_has_never_heard_from_a_broker_group_refuses_a_new_binding():
    def bind(key):
        with Connection(f"dledger://{cluster.nameserver}") as connection:
            Queue("mail", Exchange("events", type="topic"), key)(
                connection.default_channel
            ).declare()

    with LocalCluster(replicas=1, groups=2) as cluster:
        cluster.create_topic("events%exchange")
        bind("user.*")
        for name in ("broker-b-0", "broker-a-0"):
            cluster.stop(name)
        cluster.restart("broker-a-0")
        with Admin(nameserver=cluster.nameserver) as admin:
            wait_until(lambda: [*admin.cluster().brokers] == ["broker-a"], "only broker-a runs")
        bind("user.*")
        with pytest.raises(Exception, match="cannot change while broker group broker-b"):
            bind("order.*")


@pytest.mark.parametrize("keeps_binding", [False, True], ids=["queue", "topic"])
def test_a_queue_that_was_deleted_in_one_broker_group_gets_tasks_again(monkeypatch, keeps_binding):
    monkeypatch.setattr("dledger.celery.shared_queues.REPAIR_S", 0.1)
    exchange, received = Exchange("events", type="topic"), []
    queue = Queue("mail", exchange, "user.*")
    with (
        LocalCluster(replicas=1, groups=2) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        with Connection(f"dledger://{cluster.nameserver}") as connection:
            bound = queue(connection.default_channel)
            bound.declare()
            cluster.stop("broker-b-0")
            wait_until(lambda: "broker-b" not in admin.cluster().brokers)
            with pytest.raises(Exception, match="broker-b"):
                admin.delete_topic("mail") if keeps_binding else bound.delete()
            broker = cluster._hosts["broker-a-0"]._broker
            exchange_id = broker.store.topic("events%exchange").topic_id
            assert bindings.has_bindings(broker.store.rows, exchange_id) == keeps_binding
            if keeps_binding:
                connection.Producer().publish(0, exchange=exchange, routing_key="user.x")
                health = broker._services.context.tasks.health
                wait_until(lambda: "lacks" in health.failing().get("exchange-routing", ""))
        cluster.restart()
        cluster.wait_until_serving()
        CLUSTER_CLIENTS.close()
        with (
            Connection(f"dledger://{cluster.nameserver}") as connection,
            connection.Consumer([queue], on_message=received.append, no_ack=True),
        ):
            connection.Producer().publish(1, exchange=exchange, routing_key="user.x")

            def has_all():
                with contextlib.suppress(TimeoutError):
                    connection.drain_events(timeout=0.1)
                return len(received) == 1 + keeps_binding

            wait_until(has_all)


def tasks_of(connection, name):
    """Return the tasks of a queue without declaring its bindings."""
    queue = Queue(name)(connection)
    return {message.payload for message in iter(lambda: queue.get(no_ack=True), None)}


def test_a_new_queue_gets_no_earlier_task_of_a_kept_exchange_in_two_broker_groups():
    exchange = Exchange("events", type="topic")
    with (
        LocalCluster(replicas=1, groups=2) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
        Connection(f"dledger://{cluster.nameserver}") as connection,
    ):
        cluster.create_topic("events%exchange", queue_count=1)
        admin.retention().set("events%exchange", keep_until_consumed=True)
        for number in range(10):
            connection.Producer().publish(number, "x", exchange=exchange)
        Queue("audit", exchange, "#")(connection).declare()
        connection.Producer().publish("later", "x", exchange=exchange)
        received = set()
        wait_until(lambda: received.update(tasks_of(connection, "audit")) or "later" in received)
        assert received == {"later"}


def test_a_queue_can_be_bound_again_to_an_exchange_that_was_deleted():
    queue = Queue("mail", Exchange("events", type="topic"), "#")
    with (
        LocalCluster(replicas=1) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        with Connection(f"dledger://{cluster.nameserver}") as connection:
            queue(connection).declare()
        admin.delete_topic("events%exchange")
        wait_until(lambda: "events%exchange" not in admin.topics())
        CLUSTER_CLIENTS.close()
        with Connection(f"dledger://{cluster.nameserver}") as connection:
            connection.Producer().publish("task", "x", exchange=queue.exchange)
            queue(connection).declare()
        with Connection(f"dledger://{cluster.nameserver}") as connection:
            assert wait_until(lambda: tasks_of(connection, "mail")) == {"task"}


@pytest.mark.parametrize("is_forgotten", [False, True], ids=["deleted", "forgotten"])
def test_a_running_consumer_restores_its_exchange(monkeypatch, caplog, is_forgotten):
    monkeypatch.setattr("dledger.celery.shared_queues.REPAIR_S", 0.1)
    exchange = Exchange("events", type="topic")
    queue = Queue("mail", [binding(exchange, "user.*"), binding(exchange, "team.*")])
    with (
        LocalCluster(replicas=1, groups=2) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
        Connection(
            f"dledger://{cluster.nameserver}", transport_options={"send_timeout": 1}
        ) as kombu,
        kombu.Consumer([queue], on_message=print),
    ):
        host = cluster._hosts["broker-b-0" if is_forgotten else "broker-a-0"]
        store = host._broker.store
        if is_forgotten:
            confirm_in(host)
            cluster.stop("broker-a-0")
            wait_until(lambda: "broker-a" not in admin.cluster().brokers)
            client = kombu.default_channel.cluster_client
            assert not client.run(client.queues.is_gone("events%exchange"))
            run(["broker-group", "forget", "broker-a", "--nameserver", cluster.nameserver])
            confirm_in(host)
        else:
            admin.delete_topic("events%exchange")
        topic = wait_until(lambda: store.topic("events%exchange"))
        assert len(wait_until(lambda: bindings.rules_of(store.rows, topic.topic_id, "mail"))) == 2
        wait_until(lambda: "may have reached no queue" in caplog.text)


def test_repeated_declarations_do_not_extend_the_pause_of_a_late_binding():
    queue = Queue("mail", Exchange("events", type="topic"), "#")

    def declare():
        with Connection(f"dledger://{cluster.nameserver}") as connection:
            queue(connection).declare()
            return tasks_of(connection, "mail")

    with (
        LocalCluster(replicas=1) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        declare()
        admin.delete_topic("events%exchange")
        wait_until(lambda: "events%exchange" not in admin.topics())
        CLUSTER_CLIENTS.close()
        with Connection(f"dledger://{cluster.nameserver}") as connection:
            connection.Producer().publish("task", "x", exchange=queue.exchange)
        assert wait_until(declare) == {"task"}


@pytest.mark.parametrize(
    ("groups", "deletes"),
    [(["broker-a", "broker-b"], False), (["broker-b"], False), (["broker-b"], True)],
)
def test_an_outdated_report_does_not_admit_a_binding_that_was_removed(groups, deletes):
    kept, removed = (Queue("mail", Exchange("shop", "topic"), key) for key in ("order", "refund"))
    with (
        LocalCluster(replicas=1, groups=2) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        cluster.create_topic("shop%exchange", groups=groups)
        with Connection(f"dledger://{cluster.nameserver}") as connection:
            kept(connection).declare()
            removed(connection).declare()
            host = cluster._hosts["broker-a-0"]
            confirm_in(host)
            if deletes:
                removed(connection).delete()
            else:
                removed(connection).unbind_from(removed.exchange, "refund")
        cluster.stop("broker-b-0")
        wait_until(lambda: "broker-b" not in admin.cluster().brokers, "it has unregistered")
        CLUSTER_CLIENTS.close()
        with (
            Connection(f"dledger://{cluster.nameserver}") as connection,
            pytest.raises(Exception, match="cannot change while broker group broker-b"),
        ):
            removed(connection).declare()


def test_a_restarted_leader_still_doubts_a_removed_binding_that_it_has_adopted():
    shop = Exchange("shop", "topic")
    kept, removed = (Queue("mail", shop, key) for key in ("order", "refund"))
    with (
        LocalCluster(replicas=1, groups=2) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        url, host = f"dledger://{cluster.nameserver}", cluster._hosts["broker-a-0"]
        cluster.create_topic("shop%exchange", groups=["broker-b"])
        with Connection(url) as connection:
            kept(connection).declare()
            removed(connection).declare()
            confirm_in(host)
            removed(connection).unbind_from(shop, "refund")
        cluster.stop("broker-b-0")
        wait_until(lambda: "broker-b" not in admin.cluster().brokers, "it has unregistered")
        CLUSTER_CLIENTS.close()
        with Connection(url) as connection:
            kept(connection).declare()
        confirm_in(host)
        cluster.stop("broker-a-0")
        cluster.restart("broker-a-0")
        wait_until(lambda: "broker-a" in admin.cluster().brokers, "it has registered")
        CLUSTER_CLIENTS.close()
        with (
            Connection(url) as connection,
            pytest.raises(Exception, match="cannot change while broker group broker-b"),
        ):
            removed(connection).declare()


@pytest.mark.parametrize("is_undone", [True, False])
def test_an_unbind_that_one_broker_group_refuses_leaves_no_other_without_the_rule(
    monkeypatch, is_undone
):
    queue = Queue("mail", Exchange("shop", "topic"), "refund")
    request, source = ExchangeBindings._request, MessageQueue("shop%exchange", "broker-a", 0)

    def send_while_unbound():
        with Producer(nameserver=cluster.nameserver) as producer:
            for key in "refund", "order":
                route = {"delivery_info": {"exchange": "shop", "routing_key": key}}
                body = f"{json.dumps({'properties': route})}\n{key}".encode()
                producer.send(Message(source.topic, body), queue=source)
        with Admin(nameserver=cluster.nameserver) as admin:
            wait_until(lambda: admin.committed("mail", source) == 2)

    async def refusing(self, name, change):
        if name == "broker-b" and change.remove:
            await asyncio.to_thread(send_while_unbound)
        if (name == "broker-b" and change.remove) or (change.add and not is_undone):
            raise FlowControlError("refused")
        return await request(self, name, change)

    with LocalCluster(replicas=1, groups=2) as cluster:
        url = f"dledger://{cluster.nameserver}"
        cluster.create_topic("shop%exchange")
        with Connection(url) as connection, monkeypatch.context() as patch:
            queue(connection).declare()
            queue(connection).bind_to(queue.exchange, "order")
            patch.setattr(ExchangeBindings, "_request", refusing)
            with pytest.raises(Exception, match="^refused" if is_undone else "done in broker-a"):
                queue(connection).unbind_from(queue.exchange, "refund")
        with Connection(url) as connection:
            take = partial(Queue("mail")(connection).get, no_ack=True)
            with Admin(nameserver=cluster.nameserver) as admin:
                wait_until(lambda: admin.committed("mail", source) == 2)
            routed = [each.body for each in iter(take, None)]
            assert routed == [b"order", b"refund"][: 1 + is_undone]
        cluster.stop("broker-a-0")
        with Admin(nameserver=cluster.nameserver) as admin:
            wait_until(lambda: "broker-a" not in admin.cluster().brokers, "it has unregistered")
        CLUSTER_CLIENTS.close()
        refusal = pytest.raises(Exception, match="cannot change while broker group broker-a")
        with Connection(url) as connection, contextlib.nullcontext() if is_undone else refusal:
            queue(connection).declare()


@pytest.mark.parametrize("is_late", [False, True], ids=["during", "after"])
def test_a_copy_of_the_rules_does_not_undo_an_unbind(monkeypatch, is_late):
    queue = Queue("mail", Exchange("shop", "topic"), "refund")
    request = ExchangeBindings._request

    async def copying(self, name, change):
        if name != "broker-b" or not change.remove:
            return await request(self, name, change)
        if is_late:
            await request(self, name, change)
        await request(self, "broker-a", BindingChange(add=change.remove, from_start=True))
        assert bool(await request(self, "broker-a", BindingChange())) != is_late
        return await request(self, name, change)

    with LocalCluster(replicas=1, groups=2) as cluster:
        cluster.create_topic("shop%exchange")
        with Connection(f"dledger://{cluster.nameserver}") as connection:
            queue(connection).declare()
            monkeypatch.setattr(ExchangeBindings, "_request", copying)
            queue(connection).unbind_from(queue.exchange, "refund")
        for store in (host._broker.store for host in cluster._hosts.values()):
            assert not bindings.has_bindings(store.rows, store.topic("shop%exchange").topic_id)


def test_a_queue_is_only_emptied_while_a_broker_group_may_know_of_bindings_to_its_topic():
    with (
        LocalCluster(replicas=1, groups=2) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        cluster.create_topic("orders", groups=["broker-b"])
        cluster.stop("broker-a-0")
        wait_until(lambda: "broker-a" not in admin.cluster().brokers, "it has unregistered")
        with (
            Connection(f"dledger://{cluster.nameserver}") as connection,
            pytest.raises(Exception, match="not in broker-a"),
        ):
            Queue("orders")(connection).delete()
        assert list(admin.topic("orders")) == ["broker-b"]


def test_a_queue_is_only_emptied_even_if_the_nameserver_has_forgotten_the_outage(monkeypatch):
    async def no_groups(*_):
        return {}

    with LocalCluster(replicas=1, groups=2) as cluster:
        cluster.create_topic("orders")
        host = cluster._hosts["broker-b-0"]
        confirm_in(host)
        cluster.stop("broker-a-0")
        confirm_in(host)
        monkeypatch.setattr(ClientSession, "missing_groups", no_groups)
        with (
            Connection(f"dledger://{cluster.nameserver}") as connection,
            pytest.raises(Exception, match="orders was only emptied"),
        ):
            Queue("orders")(connection).delete()
        assert host._broker.store.topic("orders") is not None


def test_an_unbind_with_an_outdated_route_leaves_no_task_in_an_extended_exchange():
    shop = Exchange("shop", "topic")
    orders = Queue("mail", shop, "order")
    with (
        LocalCluster(replicas=1, groups=2) as cluster,
        Connection(f"dledger://{cluster.nameserver}") as connection,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        cluster.create_topic("mail", groups=["broker-a"])
        orders(connection).declare()
        cluster.create_topic("shop%exchange", queue_count=1)
        with Producer("shop", nameserver=cluster.nameserver) as producer:
            task = Message("shop%exchange", b"task", tags="order")
            producer.send(task, queue=MessageQueue(task.topic, "broker-b", 0))
        orders(connection).unbind_from(shop, "order")
        assert sum(each.offset_max for each in admin.bounds("mail")) == 1


def test_an_unbind_fails_while_the_only_broker_group_of_its_exchange_is_down():
    refunds = Queue("mail", Exchange("shop", "topic"), "refund")
    with (
        LocalCluster(replicas=1, groups=2) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        with Connection(f"dledger://{cluster.nameserver}") as connection:
            refunds(connection).declare()
        cluster.stop("broker-a-0")
        wait_until(lambda: "broker-a" not in admin.cluster().brokers, "it has unregistered")
        CLUSTER_CLIENTS.close()
        with Connection(f"dledger://{cluster.nameserver}") as connection:
            refunds.exchange(connection).declare()
            with pytest.raises(Exception, match=r"stays bound|cannot change while broker group"):
                refunds(connection).unbind_from(refunds.exchange, "refund")


def test_a_mailbox_binds_in_another_broker_group_once_its_own_has_left_the_routes():
    def bind(name):
        exchange = Exchange("control", type="fanout")
        queue = Queue(name, exchange, exclusive=True)(connection.default_channel)
        queue.declare()
        return queue

    with (
        LocalCluster(replicas=1, groups=2) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
        Connection(f"dledger://{cluster.nameserver}") as connection,
    ):
        bind("before")
        cluster.stop("broker-a-0")
        wait_until(lambda: "broker-a" not in admin.cluster().brokers, "it has unregistered")
        queue = bind("during")
        connection.Producer().publish("ping", exchange=queue.exchange)
        assert wait_until(queue.get).payload == "ping"


@pytest.mark.parametrize("has_consumer", [False, True])
def test_a_mailbox_follows_its_topic_out_of_a_retired_broker_group(monkeypatch, has_consumer):
    async def current_queues(reader, topic):
        return (await reader._session.route(topic, refresh=True)).subscribe_queues

    def has_arrived():
        if has_consumer:
            with contextlib.suppress(TimeoutError):
                connection.drain_events(timeout=0.1)
        elif message := queue.get(no_ack=True):
            received.append(message.payload)
        return "new" in received

    monkeypatch.setattr("dledger.celery.mailboxes._Reader.queues", current_queues)
    exchange, received = Exchange("control", type="fanout"), []
    with (
        LocalCluster(replicas=1, groups=2) as cluster,
        Connection(f"dledger://{cluster.nameserver}") as connection,
    ):
        Queue("earlier", exchange, exclusive=True)(connection).declare()
        connection.Producer().publish("before the binding", exchange=exchange)
        cluster.advance(seconds=1)  # a binding's time is only accurate to one round trip
        queue = Queue("mine", exchange, exclusive=True)(connection)
        queue.declare()
        if has_consumer:
            callbacks = [lambda body, _: received.append(body)]
            connection.Consumer([queue], callbacks=callbacks, no_ack=True).consume()
        place = "--nameserver", cluster.nameserver
        assert run(["broker-group", "retire", "broker-a", *QUICKLY, *place]) == 0
        client = connection.default_channel.cluster_client
        client.run(client.queues.session.route("control%exchange", refresh=True))  # no grace time
        connection.Producer().publish("new", exchange=exchange)
        wait_until(has_arrived)
        assert received == ["new"]
