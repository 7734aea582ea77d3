"""Tests of what running clients see when a broker group is retired."""

from unittest import mock

import pytest

from dledger import Admin, ConsumeFrom, Message, MessageQueue, Producer, PushConsumer
from dledger.errors import BrokerResponseError
from dledger.model import TopicConfig
from dledger.remoting.bodies.dedup import CopyIds
from dledger.remoting.bodies.migration import Metadata
from dledger.testing import LocalCluster
from tests.integration.cli.test_broker_groups import QUICKLY, Operator
from tests.support.waiting import wait_until

STAYING, LEAVING = (MessageQueue("t", name, 0) for name in ("broker-a", "broker-b"))


@pytest.fixture
def two(capfd):
    with LocalCluster(replicas=1, groups=2) as cluster:
        cluster.create_topic("t", queue_count=1)
        yield Operator(cluster, capfd)


def test_moved_messages_expire_when_they_would_have(two):
    with Producer(**two.place) as producer:
        for body, ttl_s in ((b"expired", 60), (b"expires later", 5000), (b"stays", 9000)):
            producer.send(Message("t", body).with_ttl(ttl_s), queue=LEAVING)
        producer.send(Message("t", b"delayed").with_ttl(60), queue=LEAVING, delay=4000)
    assert "ttl" not in two.disagreements()
    two.cluster.advance(seconds=3000)
    two.run("broker-group retire broker-b", *QUICKLY)
    two.cluster.advance(seconds=1500)
    two.cluster.advance(seconds=1500)
    two.cluster.stop("broker-b-0")
    two.run("broker-group forget broker-b")
    with Producer(**two.place) as producer:
        producer.send(Message("t", b"last"))
    earliest = {"subscriptions": {"t": "*"}, "consume_from": ConsumeFrom.EARLIEST}
    with PushConsumer("g", **earliest, **two.place) as consumer:
        assert [consumer.poll(30).body for _ in range(2)] == [b"stays", b"last"]


def test_a_running_producer_recalls_a_message_of_a_forgotten_broker_group(two):
    with Producer(**two.place) as producer:
        handle = producer.send(Message("t", b"late"), queue=LEAVING, delay=3600).recall_handle
        two.run("broker-group retire broker-b", *QUICKLY)
        two.cluster.stop("broker-b-0")
        two.run("broker-group forget broker-b")
        producer.recall(handle)
    assert two.timers("broker-a") == []


def test_a_running_admin_finds_no_dead_letters_in_a_forgotten_broker_group(two):
    two.cluster.create_topic("%DLQ%g", queue_count=1, groups=["broker-b"])
    with Admin(**two.place) as admin:
        assert len(admin.dead_letters().queues("g")) == 1
        two.cluster.stop("broker-b-0")
        two.run("broker-group forget broker-b")
        assert admin.dead_letters().queues("g") == []


def test_a_moved_dead_letter_is_the_same_input(two):
    earliest = {"consume_from": ConsumeFrom.EARLIEST, **two.place}
    two.cluster.create_topic("refunds", queue_count=1, groups=["broker-a"])
    with Producer(**two.place) as producer:
        producer.send(Message("t", b"payment"), queue=LEAVING)
    with PushConsumer("g", subscriptions={"t": "*"}, **earliest) as consumer:
        consumer.poll(30).nack(dead_letter=True)

    def refund():
        with PushConsumer("refunds", subscriptions={"%DLQ%g": "*"}, **earliest) as consumer:
            [result] = consumer.ack_and_send(consumer.poll(30), Message("refunds", b"refund"))
        return result.deduplicated

    assert not refund()
    two.run("broker-group retire broker-b", *QUICKLY)
    assert refund()


def test_ids_that_do_not_fit_into_the_successor_refuse_the_retirement(capfd):
    with LocalCluster(1, 2, settings={"limits": {"dedup_ids_max": 20}}) as cluster:
        cluster.create_topic("t", queue_count=1)
        two = Operator(cluster, capfd)
        with Producer(**two.place) as producer:
            for number in range(19):
                queue = LEAVING if number % 2 else STAYING
                producer.send(Message("t", b""), queue=queue, dedup_id=str(number))
            said = two.run("broker-group retire broker-b", *QUICKLY, code=1)
            assert "9 deduplication ids of broker-b do not fit" in " ".join(said.split())
            request = CopyIds(target="broker-a")
            with (
                mock.patch("dledger.client.admin.migration.TIMEOUT_S", 3.0),  # of its retries
                pytest.raises(BrokerResponseError, match="dedup_ids_max"),
            ):
                two.call(lambda admin: admin.migration().copy_dedup_ids("broker-b", request))
            for queue in (LEAVING, STAYING):
                producer.send(Message("t", b""), queue=queue, dedup_id=queue.broker_name)


def test_forget_reports_a_broker_group_that_misses_it(capfd):
    with LocalCluster(replicas=1, groups=3) as cluster:
        three = Operator(cluster, capfd)
        cluster.stop("broker-b-0")
        cluster.stop("broker-c-0")
        said = three.run("broker-group forget broker-b", code=3)
        assert "forget broker-b again" in " ".join(said.split())
        cluster.restart("broker-c-0")
        wait_until(lambda: "broker-c" in three.call(lambda admin: admin.cluster()).brokers)
        three.run("broker-group forget broker-b")


def test_retire_waits_for_the_topic_with_the_name_of_the_broker_group(two):
    with Producer(**two.place) as producer:
        producer.send(Message("broker-b", b"x"))
    assert "1 message of broker-b" in two.run("broker-group retire broker-b", *QUICKLY, code=3)
    two.run("consumer reset --group DEFAULT_CONSUMER --topic broker-b --to latest")
    two.run("broker-group retire broker-b", *QUICKLY)


def test_a_queue_with_the_name_of_the_cluster_may_be_bound():
    topics = {"shop%exchange": TopicConfig(name="shop%exchange")}
    metadata = Metadata(
        topics=topics, consumers={"shop%exchange": ["main"]}, settings={"cluster_name": "main"}
    )
    assert metadata.possible_bindings() == [("shop%exchange", "main")]
