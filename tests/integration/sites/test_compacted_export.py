"""The export of a site that has compacted its log while it was cut off."""

import os

import pytest
from kombu import Connection, Exchange, Queue

from dledger import Admin, Message, Producer, SimpleConsumer, TransactionProducer, TransactionState
from dledger.celery.cluster_client import CLUSTER_CLIENTS
from dledger.errors import DLedgerError
from dledger.testing import LocalCluster
from tests.integration.client.test_output_forwarding import IMPATIENT, losing
from tests.integration.sites.test_forced_switch import (
    bring_back,
    cut_off_west,
    exported,
    lose_east,
    read,
)
from tests.support.waiting import wait_until

SETTINGS = {
    "store": {"segment_bytes": 1 << 20},
    "timing": {"retention_wait_s": 0.5, "retention_check_s": 0.2},
}


def unknown(*_arguments):
    return TransactionState.UNKNOWN


def test_delivered_messages_and_open_transactions_outlive_their_deleted_originals():
    with LocalCluster(replicas=1, sites=["east", "west"], settings=SETTINGS) as cluster:
        cluster.create_topic("t", queue_count=1)
        with Admin(nameserver=cluster.nameserver) as admin:
            admin.create_topic("brief", queue_count=1, retention_s=600)
        cut_off_west(cluster)
        with TransactionProducer("tx", checker=unknown, nameserver=cluster.nameserver) as producer:
            producer.send(Message("t", b"open"), unknown)
        with Producer("p", nameserver=cluster.nameserver) as producer:
            producer.send(Message("t", b"delivered"), delay=300)
            producer.send(Message("t", b"waiting"), delay=3000)
            for _ in range(24):
                producer.send(Message("brief", os.urandom(100_000)))
        cluster.advance(seconds=310)
        wait_until(lambda: read(cluster))  # compacted before its delivery, it is exported twice
        cluster.advance(seconds=310)
        oldest = cluster._home.path / "broker-a-0" / "log" / f"{0:020d}"
        wait_until(lambda: not oldest.exists())
        lose_east(cluster)
        bring_back(cluster)
        assert sorted(line["body"] for line in exported(cluster)) == ["delivered", "waiting"]
        assert [line["body"] for line in exported(cluster, "prepared/t")] == ["open"]


def test_an_open_transaction_outlives_the_entry_that_preserved_it():
    with LocalCluster(replicas=1, sites=["east", "west"], settings=SETTINGS) as cluster:
        cluster.create_topic("t", queue_count=1)
        with Admin(nameserver=cluster.nameserver) as admin:
            admin.create_topic("brief", queue_count=1, retention_s=60)
        with TransactionProducer("tx", checker=unknown, nameserver=cluster.nameserver) as producer:
            producer.send(Message("t", b"kept"), unknown)
            cut_off_west(cluster)
            producer.send(Message("t", b"lost"), unknown)
        for _ in range(2):
            newest = max((cluster._home.path / "broker-a-0" / "log").glob("*[0-9]"))
            with Producer("p", nameserver=cluster.nameserver) as producer:
                for _ in range(24):
                    producer.send(Message("brief", os.urandom(100_000)))
            cluster.advance(seconds=70)
            wait_until(lambda newest=newest: not newest.exists())
        lose_east(cluster)
        bring_back(cluster)
        assert [line["body"] for line in exported(cluster, "prepared/t")] == ["lost"]


def test_a_routed_task_is_exported_from_its_queue_if_its_original_was_deleted():
    shop = Exchange("shop", "topic")
    with LocalCluster(replicas=1, sites=["east", "west"], settings=SETTINGS) as cluster:
        with Admin(nameserver=cluster.nameserver) as admin:
            admin.create_topic("mail", queue_count=1, retention_s=30 * 86_400)
        with Connection(f"dledger://{cluster.nameserver}") as connection:
            Queue("mail", shop, "invoice")(connection).declare()
            cut_off_west(cluster)
            # The task and its copy do not fit into one segment.
            connection.Producer().publish(os.urandom(600_000), "invoice", exchange=shop)
            wait_until(lambda: len(read(cluster, "mail")) == 1)
            cluster.advance(days=4)
            oldest = cluster._home.path / "broker-a-0" / "log" / f"{0:020d}"
            wait_until(lambda: not oldest.exists())
            connection.Producer().publish("task", "invoice", exchange=shop)
        CLUSTER_CLIENTS.close()
        wait_until(lambda: len(read(cluster, "mail")) == 2)
        lose_east(cluster)
        bring_back(cluster)
        assert [line["queue_offset"] for line in exported(cluster, "mail")] == [0]
        assert len(exported(cluster, "shop%exchange")) == 1


def test_a_waiting_output_is_exported_if_its_input_was_deleted():
    with LocalCluster(1, 2, sites=["east", "west"], settings=SETTINGS) as cluster:
        with Admin(nameserver=cluster.nameserver) as admin:
            admin.create_topic("in", queue_count=1, retention_s=60, broker_names=["broker-a"])
            admin.create_topic("out", queue_count=1, broker_names=["broker-b"])
        cut_off_west(cluster)
        options = {"consume_from": "earliest", "nameserver": cluster.nameserver}
        with losing("request", "out"), Producer("p", nameserver=cluster.nameserver) as producer:
            producer.send(Message("in", b"input"))
            with SimpleConsumer(
                "g", subscriptions={"in": "*"}, config=IMPATIENT, **options
            ) as consumer:
                [message] = consumer.receive(wait_s=10)
                outputs = [Message("out", b"now" * 9000), Message("out", b"later").with_delay(3000)]
                with pytest.raises(DLedgerError):
                    consumer.ack_and_send(message, outputs)
            for _ in range(24):
                producer.send(Message("in", os.urandom(100_000)))
            cluster.advance(seconds=70)
            oldest = cluster._home.path / "broker-a-0" / "log" / f"{0:020d}"
            wait_until(lambda: not oldest.exists())
            cluster.kill_site("east")
        cluster.heal()
        cluster.switch_site("west", force=True)
        bring_back(cluster)
        now, later = exported(cluster, "out")
        assert (now["body"], "delay" in now) == ("now" * 9000, False)
        assert later["body"] == "later" and 2000 < later["delay"] < 2931
