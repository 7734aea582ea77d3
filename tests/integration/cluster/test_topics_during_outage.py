"""A topic whose only broker group is down is not created in another one."""

import asyncio
from importlib import import_module

import pytest

from cli.main import run
from dledger import (
    Admin,
    AdminConfig,
    AsyncAdmin,
    GroupConfig,
    Message,
    MessageQueue,
    Producer,
    ProducerConfig,
    SessionConfig,
    TopicConfig,
)
from dledger.codes import RequestCode
from dledger.errors import DLedgerError
from dledger.testing import AsyncLocalCluster, LocalCluster
from nameserver.kv_store import KeyValueTable
from tests.support.rounds import as_earlier_release, confirm_in
from tests.support.waiting import wait_until

pytestmark = pytest.mark.patient_time

PARENT = {"attributes": {"message.type": "LITE"}, "read_queue_count": 1, "write_queue_count": 1}


def exchange(cluster, group):
    host = cluster._hosts[f"{group}-0"]
    confirm_in(host)


def send(cluster, topic):
    config = ProducerConfig(send_timeout_s=1)
    with Producer(nameserver=cluster.nameserver, config=config) as producer:
        return producer.send(Message(topic, b"x")).queue.broker_name


def create(cluster, topic, **options):
    config = AdminConfig(session=SessionConfig(operation_timeout_s=1))
    with Admin(nameserver=cluster.nameserver, config=config) as admin:
        admin.create_topic(topic, broker_names=["broker-b"], **options)


@pytest.mark.parametrize("is_cold", [False, True], ids=["running", "restarted"])
def test_a_topic_that_an_unavailable_broker_group_may_have_is_not_created(is_cold):
    with (
        LocalCluster(replicas=1, groups=2) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        cluster.create_topic("plain", groups=["broker-a"])
        admin.create_topic("parent", lite=True, broker_names=["broker-a"])
        exchange(cluster, "broker-b")
        cluster.stop("broker-a-0")
        if is_cold:
            cluster.stop("broker-b-0")
            cluster.restart("broker-b-0")
        wait_until(lambda: "plain" not in admin.topics() and "TBW102" in admin.topics())
        for topic in ("plain", "parent", *["new"] * is_cold):
            for attempt in (send, create):
                with pytest.raises(DLedgerError, match="broker-a may have it"):
                    attempt(cluster, topic)
        with pytest.raises(DLedgerError, match="broker-a may have it"):
            create(cluster, "new-parent", lite=True, force=True)
        place = ["--nameserver", cluster.nameserver]
        run(["topic", "create", "forced", "--force", "--broker-group", "broker-b", *place])
        assert send(cluster, "forced") == "broker-b" and "forced" in admin.topics()
        if is_cold:
            cluster.restart("broker-a-0")
            cluster.wait_until_serving()
        send(cluster, "new")


def test_a_send_with_an_outdated_route_creates_a_topic_with_its_consumer_groups():
    with (
        LocalCluster(replicas=1, groups=2) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        cluster.create_topic("plain", groups=["broker-a"])
        admin.create_topic("parent", lite=True, broker_names=["broker-a"])
        admin.set_committed("offline", admin.queues("plain")[0], 0)
        exchange(cluster, "broker-b")
        header = {"a": "p", "b": "plain", "c": "TBW102", "d": 4, "e": 0, "f": 0, "g": 0, "h": 0}
        call = admin._inner._session.call_leader
        admin._loop.run(call("broker-b", RequestCode.SEND_MESSAGE_V2, header, b"x"))
        assert admin.committed("offline", MessageQueue("plain", "broker-b", 0)) == 0
        with pytest.raises(DLedgerError, match="one broker group only"):
            admin._loop.run(
                call("broker-b", RequestCode.SEND_MESSAGE_V2, header | {"b": "parent"}, b"x")
            )


def test_a_topic_is_known_to_the_other_leaders_as_soon_as_it_exists():
    with (
        LocalCluster(replicas=1, groups=2) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        exchange(cluster, "broker-b")
        admin.create_topic("plain", broker_names=["broker-a"])
        admin.create_topic("parent", lite=True, broker_names=["broker-a"])
        cluster.stop("broker-a-0")
        with pytest.raises(DLedgerError, match="broker-a may have it"):
            create(cluster, "plain")
        with pytest.raises(DLedgerError, match="broker-a may have it"):
            create(cluster, "parent", force=True)
        create(cluster, "new")


def test_a_broker_group_counts_until_it_is_forgotten_though_the_nameserver_lost_its_table():
    with LocalCluster(replicas=1, groups=2) as cluster:
        cluster.create_topic("plain", groups=["broker-a"])
        exchange(cluster, "broker-b")
        cluster.stop("broker-a-0")
        with Admin(nameserver=cluster.nameserver) as admin:
            wait_until(lambda: "broker-a" not in admin.cluster().brokers)
        cluster._nameserver._server.handlers._key_values._table = KeyValueTable()
        exchange(cluster, "broker-b")
        with pytest.raises(DLedgerError, match="broker-a may have it"):
            create(cluster, "plain")
        run(["broker-group", "forget", "broker-a", "--nameserver", cluster.nameserver])
        exchange(cluster, "broker-b")
        create(cluster, "plain")


@pytest.mark.parametrize("is_down", [False, True])
def test_a_topic_that_is_created_again_elsewhere_keeps_its_consumer_groups(is_down):
    with (
        LocalCluster(replicas=1, groups=2) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        cluster.create_topic("plain", groups=["broker-a"])
        admin.create_group(GroupConfig(name="offline"))
        admin.set_committed("offline", admin.queues("plain")[0], 0)
        admin.delete_topic("plain")
        if is_down:
            exchange(cluster, "broker-b")
            cluster.stop("broker-a-0")
            exchange(cluster, "broker-b")
        create(cluster, "plain")
        assert admin.committed("offline", MessageQueue("plain", "broker-b", 0)) == 0


def test_a_parent_in_a_broker_group_of_an_earlier_release_gets_no_ordinary_copy(monkeypatch):
    as_earlier_release(
        monkeypatch, import_module("dledger.testing.server_loader.broker.other_groups")
    )
    with (
        LocalCluster(replicas=1, groups=2) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        admin.create_topic("parent", lite=True, broker_names=["broker-a"])
        header = {"a": "p", "b": "parent", "c": "TBW102", "d": 4, "e": 0, "f": 0, "g": 0, "h": 0}
        send = admin._inner._session.call_leader("broker-b", RequestCode.SEND_MESSAGE_V2, header)
        with pytest.raises(DLedgerError, match="one broker group only"):
            admin._loop.run(send)


async def test_concurrent_creations_leave_a_parent_in_one_broker_group():
    async with (
        AsyncLocalCluster(replicas=1, groups=2) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
    ):
        for topic in map("parent-{}".format, range(10)):
            creations = [
                admin.topology().update(name, TopicConfig(name=topic, **PARENT))
                for name in ("broker-a", "broker-b")
            ]
            outcomes = await asyncio.gather(*creations, return_exceptions=True)
            [refusal] = filter(None, outcomes)
            assert "one broker group only" in str(refusal)


def test_a_leader_that_reaches_no_nameserver_creates_no_parent(monkeypatch):
    directory = import_module("dledger.testing.server_loader.broker.catalog.directory")
    monkeypatch.setattr(directory, "_read", lambda _: asyncio.sleep(0, directory.Directory()))
    with LocalCluster(replicas=1, groups=2) as cluster:
        with pytest.raises(DLedgerError, match="no nameserver lists the broker groups"):
            create(cluster, "parent", lite=True, force=True)
        create(cluster, "plain")
