"""A topic whose only broker group is down is not created in another one."""

import pytest

from cli.main import run
from dledger import (
    Admin,
    AdminConfig,
    Message,
    MessageQueue,
    Producer,
    ProducerConfig,
    SessionConfig,
)
from dledger.codes import RequestCode
from dledger.errors import DLedgerError
from dledger.testing import LocalCluster
from tests.support.waiting import wait_until


def send(cluster, topic):
    config = ProducerConfig(send_timeout_s=1)
    with Producer(nameserver=cluster.nameserver, config=config) as producer:
        return producer.send(Message(topic, b"x")).queue.broker_name


def create(cluster, topic, **options):
    config = AdminConfig(session=SessionConfig(operation_timeout_s=1))
    with Admin(nameserver=cluster.nameserver, config=config) as admin:
        admin.create_topic(topic, broker_names=["broker-b"], **options)


@pytest.mark.parametrize("is_cold", [False, True], ids=["last answer", "no answer"])
def test_a_topic_that_an_unavailable_broker_group_may_have_is_not_created(is_cold):
    with (
        LocalCluster(replicas=1, groups=2) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        cluster.create_topic("plain", groups=["broker-a"])
        admin.create_topic("parent", lite=True, broker_names=["broker-a"])
        host = cluster._hosts["broker-b-0"]
        host._loop.run(host._broker._services.peer_groups.ask())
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
        host = cluster._hosts["broker-b-0"]
        host._loop.run(host._broker._services.peer_groups.ask())
        header = {"a": "p", "b": "plain", "c": "TBW102", "d": 4, "e": 0, "f": 0, "g": 0, "h": 0}
        call = admin._inner._session.call_leader
        admin._loop.run(call("broker-b", RequestCode.SEND_MESSAGE_V2, header, b"x"))
        assert admin.committed("offline", MessageQueue("plain", "broker-b", 0)) == 0
        with pytest.raises(DLedgerError, match="one broker group only"):
            admin._loop.run(
                call("broker-b", RequestCode.SEND_MESSAGE_V2, header | {"b": "parent"}, b"x")
            )
