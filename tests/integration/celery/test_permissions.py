"""Tests for the permissions that Celery producers and workers require."""

from importlib import import_module

import kombu
import pytest

import dledger.celery  # noqa: F401 - a bare kombu.Connection does not load entry points
from dledger import Admin, AsyncAdmin, GroupConfig, MessageQueue
from tests.support.commands import run_command
from tests.support.users import cluster_with_users
from tests.support.waiting import wait_until

QUEUE = kombu.Queue("celery", kombu.Exchange("celery"), "celery")


def connection(user, application="", **options):
    name, secret, nameserver = user["access_key"], user["secret_key"], user["nameserver"]
    url = f"dledger://{name}:{secret}@{nameserver}/{application}"
    return kombu.Connection(url, transport_options=options)


def test_producers_need_topic_permission_and_workers_also_group_permission(tmp_path):
    got = []
    with cluster_with_users(tmp_path, replicas=1) as rights:
        with Admin(**rights.own) as admin:
            admin.create_topic("celery")
        web = rights.user("web", ("Topic:celery", "Pub"))
        worker = rights.user("worker", ("Topic:celery", "Sub"), ("Group:celery", "Sub"))
        with connection(web) as sending:
            sending.Producer().publish({"task": 1}, routing_key="celery", declare=[QUEUE])
        with connection(worker) as working:
            consumer = working.Consumer([QUEUE], callbacks=[lambda body, _: got.append(body)])
            with consumer:
                working.drain_events(timeout=100)
            consumer.recover(requeue=True)
        assert got == [{"task": 1}]
        assert rights.refusals("web") == rights.refusals("worker") == []
        with connection(web) as curious:
            consumer = curious.Consumer([QUEUE], callbacks=[print])
            with pytest.raises(curious.channel_errors, match="user web needs Sub on Group:celery"):
                consumer.consume()


def test_private_queues_work_with_the_group_permission_of_earlier_releases(tmp_path):
    private = kombu.Queue("mine", exclusive=True)
    with cluster_with_users(tmp_path, replicas=1) as rights:
        topics = ("Topic:shop|*", "Pub", "Sub", "Create")
        old = rights.user("old", topics, ("Group:celery%readers", "Sub"))
        with connection(old, "shop") as working, working.SimpleQueue(private) as queue:
            working.Producer().publish("x", routing_key="mine")
            assert queue.get(timeout=100).payload == "x"
        with (
            connection(rights.user("new", topics), "shop") as refused,
            pytest.raises(refused.channel_errors, match=r"Group:shop\|celery%readers"),
        ):
            refused.Consumer([private], callbacks=[print]).consume()


def test_a_consumer_resumes_when_its_permissions_return(tmp_path, caplog):
    got = []
    rules = ("Topic:celery", "Pub", "Sub", "Create"), ("Group:celery", "Sub")
    with (
        cluster_with_users(tmp_path, replicas=1) as rights,
        connection(rights.user("worker", *rules)) as working,
        working.Consumer([QUEUE], callbacks=[lambda body, _: got.append(body)], no_ack=True),
    ):
        rights.manage(lambda users: users.revoke("worker"))
        wait_until(lambda: "cannot fetch tasks" in caplog.text)
        rights.allow("worker", *rules)
        working.Producer().publish("x", routing_key="celery")
        working.drain_events(timeout=100)
    assert got == ["x"]


def test_the_first_queue_of_a_cluster_may_have_a_delivery_limit(tmp_path):
    rules = ("Topic:celery", "Pub", "Sub", "Create"), ("Group:celery", "Sub", "Create")
    with (
        cluster_with_users(tmp_path, replicas=1) as rights,
        connection(rights.user("worker", *rules), delivery_limit=3) as working,
        working.Consumer([QUEUE], callbacks=[print]),
        Admin(**rights.own) as admin,
    ):
        assert {each.name: each.retry_max for each in admin.groups()}["celery"] == 2


def test_a_queue_is_not_deleted_as_empty_while_it_is_bound_to_a_hidden_exchange(tmp_path):
    news = kombu.Exchange("news", "fanout")
    with cluster_with_users(tmp_path, replicas=1) as rights, Admin(**rights.own) as admin:
        with connection(rights.own) as owner:
            kombu.Queue("mail", news)(owner).declare()
            kombu.Queue("mail-2")(owner).declare()
        rules = [(name, "Sub", "Get", "Delete") for name in ("Topic:mail*", "Group:mail*")]
        with connection(rights.user("cleaner", *rules)) as cleaning:
            for name in ("mail", "mail-2"):
                kombu.Queue(name)(cleaning).delete(if_empty=True)
        assert {"mail", "mail-2"}.intersection(admin.topics()) == {"mail"}


def test_a_binding_that_brokers_cannot_store_is_refused(tmp_path):
    """Otherwise the next worker that lacks the binding would discard its tasks."""
    shop = kombu.Exchange("shop", "direct")
    with cluster_with_users(tmp_path, replicas=1) as rights, Admin(**rights.own) as admin:
        admin.create_topic("mail")
        rules = ("Topic:shop*", "Pub", "Sub", "Create"), ("Group:*", "Sub", "Create")
        sender = rights.user("sender", *rules, ("Topic:mail", "Sub"), ("Topic:post", "Pub"))
        with connection(sender) as sending:
            mail = kombu.Queue("mail", shop, "invoice")
            for _ in range(2):  # the first attempt leaves nothing that admits the second
                with pytest.raises(sending.channel_errors, match="needs Pub on Topic:mail"):
                    sending.Producer().publish("x", "invoice", exchange=shop, declare=[mail])
            with pytest.raises(sending.channel_errors, match="Create or Update on Topic:post"):
                kombu.Queue("post")(sending).bind_to(shop, "invoice")
        assert not any(each.offset_max for each in admin.bounds("shop%exchange"))


def test_a_worker_that_may_not_extend_its_queue_reads_the_rest_of_the_exchange(tmp_path):
    news = kombu.Exchange("news", "topic")
    with cluster_with_users(tmp_path, replicas=1) as rights, Admin(**rights.own) as admin:
        rights.cluster.add_group(1)
        admin.create_topic("news%exchange", queue_count=1)
        admin.create_topic("mail", broker_names=["broker-a"])
        admin.create_group(GroupConfig(name="mail"))
        admin.set_committed("mail", MessageQueue("news%exchange", "broker-b", 0), 0)
        worker = rights.user("worker", ("Topic:*", "Pub", "Sub"), ("Group:*", "Sub"))
        with connection(worker) as working:
            queue = kombu.Queue("mail", news, "k")(working)
            queue.declare()
            for number in range(4):
                working.Producer().publish(number, exchange=news, routing_key="k")
            assert {queue.get(no_ack=True).payload for _ in range(4)} == {0, 1, 2, 3}
        with connection(worker) as other, pytest.raises(Exception, match="needs Create or Update"):
            other.Consumer([kombu.Queue("mail", news, "other")], callbacks=[print]).consume()


@pytest.fixture
def without_routing(monkeypatch):
    """Have brokers store no binding, as below the feature level for that."""
    handler = import_module("dledger.testing.server_loader.broker.exchanges.handler")
    monkeypatch.setattr(handler.BindingHandlers, "_may_start", lambda *_, **__: False)


def unbound_reader(rights, admin, topic, broker_name, *, has_begun=True):
    """Create the kept queue `mail`, and return a user who may not store its binding to a topic.

    If it `has_begun`, the queue reads the topic as it did under an earlier release.
    """
    rights.cluster.add_group(1)
    admin.create_topic(topic, queue_count=1, broker_names=["broker-a"])
    admin.create_topic("mail", broker_names=[broker_name], keep_until_consumed=True)
    admin.create_group(GroupConfig(name="mail"))
    if has_begun:
        admin.set_committed("mail", MessageQueue(topic, "broker-a", 0), 0)
    return rights.user("reader", ("Topic:*", "Sub"), ("Group:mail", "Sub"))


@pytest.mark.parametrize("broker_name", ["broker-a", "broker-b"])
def test_deleting_a_queue_spares_a_hidden_queue_that_reads_its_exchange(tmp_path, broker_name):
    mail = kombu.Queue("mail", QUEUE.exchange, "celery")
    with cluster_with_users(tmp_path, replicas=1) as rights, Admin(**rights.own) as admin:
        reader = unbound_reader(rights, admin, "celery", broker_name)
        rules = (
            ("Topic:celery", "Pub", "Sub", "Delete"),
            ("Group:celery", "Sub", "Update", "Delete"),
        )
        with connection(reader) as reading, connection(rights.user("owner", *rules)) as owning:
            mail(reading).declare()
            owning.Producer().publish("x", exchange=QUEUE.exchange, routing_key="celery")
            QUEUE(owning).get(no_ack=True)
            QUEUE(owning).delete()
            assert mail(reading).get(no_ack=True).payload == "x"


@pytest.mark.parametrize("broker_name", ["broker-a", "broker-b"])
@pytest.mark.parametrize(("kind", "topic"), [("topic", "news%exchange"), ("direct", "news")])
def test_an_exchange_keeps_messages_for_a_kept_queue_that_reads_it(
    tmp_path, broker_name, kind, topic
):
    mail = kombu.Queue("mail", kombu.Exchange("news", kind), "news")
    with cluster_with_users(tmp_path, replicas=1) as rights, Admin(**rights.own) as admin:
        reader = unbound_reader(rights, admin, topic, broker_name)
        with connection(reader) as reading, connection(rights.own) as sending:
            mail(reading).declare()
            sending.Producer().publish("x", "news", exchange=mail.exchange, declare=[mail.exchange])
            rights.cluster.advance(days=5)
            assert mail(reading).get(no_ack=True).payload == "x"


@pytest.mark.usefixtures("without_routing")
def test_a_second_declaration_of_an_unstored_binding_skips_nothing(tmp_path, monkeypatch):
    async def outdated_lookup(*_):
        return None

    mail = kombu.Queue("mail", kombu.Exchange("news", "topic"), "k")
    with cluster_with_users(tmp_path, replicas=1) as rights, Admin(**rights.own) as admin:
        reader = unbound_reader(rights, admin, "news%exchange", "broker-a", has_begun=False)
        with connection(reader) as first, connection(rights.own) as sending:
            mail(first).declare()
            sending.Producer().publish("x", "k", exchange=mail.exchange, declare=[mail.exchange])
        monkeypatch.setattr(AsyncAdmin, "committed", outdated_lookup)
        with connection(reader) as second:
            mail(second).declare()
            assert mail(second).get(no_ack=True).payload == "x"


def test_an_outage_refuses_only_new_unstored_bindings(tmp_path):
    old, new = (kombu.Queue("mail", kombu.Exchange(name, "topic"), "k") for name in ("old", "new"))
    with cluster_with_users(tmp_path, replicas=1) as rights, Admin(**rights.own) as admin:
        reader = unbound_reader(rights, admin, "old%exchange", "broker-a")
        for topic in "old%exchange", "new%exchange":
            admin.create_topic(topic, queue_count=1, broker_names=["broker-a", "broker-b"])
        admin.set_committed("mail", MessageQueue("old%exchange", "broker-b", 0), 0)
        with connection(reader) as before:
            old(before).declare()
        rights.cluster.stop("broker-b-0")
        with connection(reader) as during:
            old(during).declare()
            with pytest.raises(Exception, match="needs Pub on Topic:mail"):
                new(during).declare()


def test_a_running_consumer_applies_its_new_unstored_binding(tmp_path):
    mail = kombu.Queue("mail", kombu.Exchange("news", "topic"), "old")
    with cluster_with_users(tmp_path, replicas=1) as rights, Admin(**rights.own) as admin:
        reader, got = unbound_reader(rights, admin, "news%exchange", "broker-a"), []
        with connection(reader) as reading, connection(rights.own) as sending:
            reading.Consumer([mail], callbacks=[lambda body, _: got.append(body)]).consume()
            mail(reading).bind_to(mail.exchange, "new")
            for key in "new", "old":
                sending.Producer().publish(
                    key, key, exchange=mail.exchange, declare=[mail.exchange]
                )
            while "old" not in got:
                reading.drain_events(timeout=100)
            assert got == ["new", "old"]


@pytest.mark.usefixtures("without_routing")
def test_an_interrupted_declaration_of_an_unstored_binding_skips_nothing(tmp_path):
    mail, topic = kombu.Queue("mail", kombu.Exchange("news", "topic"), "k"), "news%exchange"
    with cluster_with_users(tmp_path, replicas=1) as rights, Admin(**rights.own) as admin:
        reader = unbound_reader(rights, admin, topic, "broker-a")
        admin.create_topic(topic, queue_count=1, broker_names=["broker-b"])
        with connection(reader) as reading, connection(rights.own) as sending:
            for number in range(4):
                sending.Producer().publish(number, "k", exchange=mail.exchange)
            mail(reading).declare()
            received = iter(lambda: mail(reading).get(no_ack=True), None)
            assert sorted(each.payload for each in received) == [0, 1, 2, 3]


@pytest.mark.parametrize("drain", [lambda queue: queue.get().ack(), kombu.Queue.purge])
def test_an_unstored_binding_stays_until_its_messages_are_consumed(tmp_path, drain):
    news = kombu.Exchange("news", "topic")
    with cluster_with_users(tmp_path, replicas=1) as rights, Admin(**rights.own) as admin:
        reader = unbound_reader(rights, admin, "news%exchange", "broker-a")
        with connection(reader) as reading, connection(rights.own) as sending:
            mail = kombu.Queue("mail", news, "k")(reading)
            mail.declare()
            for key in "k", "other":
                sending.Producer().publish("x", key, exchange=news)
            with pytest.raises(Exception, match="mail stays bound"):
                mail.unbind_from(news, "k")
            drain(mail)
            assert mail.get() is None
            sending.Producer().publish("x", "other", exchange=news)
            mail.unbind_from(news, "k")
            sending.Producer().publish("y", "k", exchange=news)
            assert mail.get() is None


def test_a_refused_deletion_keeps_an_unstored_binding(tmp_path):
    news = kombu.Exchange("news", "topic")
    with cluster_with_users(tmp_path, replicas=1) as rights, Admin(**rights.own) as admin:
        reader = unbound_reader(rights, admin, "news%exchange", "broker-a")
        with connection(reader) as reading, connection(rights.own) as sending:
            mail = kombu.Queue("mail", news, "k")(reading)
            mail.declare()
            sending.Producer().publish("x", "k", exchange=news)
            with pytest.raises(Exception, match="NO_PERMISSION"):
                mail.delete()
            mail.bind_to(news, "other")
            assert mail.get(no_ack=True).payload == "x"


def test_a_dead_letter_is_replayed_after_its_unstored_binding_was_removed(tmp_path, monkeypatch):
    news = kombu.Exchange("news", "topic")
    with cluster_with_users(tmp_path, replicas=1) as rights, Admin(**rights.own) as admin:
        reader = unbound_reader(rights, admin, "news%exchange", "broker-a")
        with connection(reader) as reading, connection(rights.own) as sending:
            mail = kombu.Queue("mail", news, "k")(reading)
            mail.declare()
            sending.Producer().publish("x", "k", exchange=news)
            mail.get().reject()
            mail.unbind_from(news, "k")
            monkeypatch.setenv("DLEDGER_ACCESS_KEY", rights.own["access_key"])
            monkeypatch.setenv("DLEDGER_SECRET_KEY", rights.own["secret_key"])
            run_command("dlq", "replay", "mail", nameserver=rights.nameserver)
            wait_until(lambda: mail.get(no_ack=True))


def test_an_unstored_binding_stays_for_a_held_message_past_its_time_to_live(tmp_path):
    news = kombu.Exchange("news", "topic")
    with cluster_with_users(tmp_path, replicas=1) as rights, Admin(**rights.own) as admin:
        reader = unbound_reader(rights, admin, "news%exchange", "broker-a")
        admin.retention().set("news%exchange", ttl_s=5)
        with connection(reader) as reading, connection(rights.own) as sending:
            mail = kombu.Queue("mail", news, "k")(reading)
            mail.declare()
            sending.Producer().publish("x", "k", exchange=news)
            assert mail.get().payload == "x"
            rights.cluster.advance(seconds=10)
            with pytest.raises(Exception, match="mail stays bound"):
                mail.unbind_from(news, "k")
