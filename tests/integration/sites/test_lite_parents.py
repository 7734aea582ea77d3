"""The parents of lite topics: their export, and groups that read one as an ordinary topic."""

import pytest

from dledger import Admin, LiteConsumer, Message, MessageQueue, Producer, PullConsumer
from dledger.client.admin.dead_letters import ReplayTarget
from dledger.testing import LocalCluster
from tests.integration.sites.test_forced_switch import (
    bring_back,
    cut_off_west,
    exported,
    lose_east,
    numbers,
)

QUEUE = MessageQueue("t", "broker-a", 0)


@pytest.fixture
def cluster():
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        cluster.create_topic("t", lite=True)
        send(cluster, [0, 1])
        yield cluster


def send(cluster, sent):
    with Producer("p", nameserver=cluster.nameserver) as producer:
        for number in sent:
            producer.send(Message("t", b"%d" % number).with_lite_topic("a"))


def test_a_group_that_returns_after_a_day_skips_no_new_message(cluster):
    with PullConsumer("g", nameserver=cluster.nameserver) as consumer:
        consumer.commit(QUEUE, 2)
        cut_off_west(cluster)
        send(cluster, [2])
        assert numbers(consumer.pull(QUEUE)) == [2]
        lose_east(cluster)
        send(cluster, [3, 4])
        cluster.advance(days=1)
        assert numbers(consumer.pull(QUEUE)) == [3, 4]


@pytest.mark.parametrize(("is_reset", "first"), [(False, 0), (True, 1)])
def test_only_an_operators_reset_decides_where_its_first_lite_consumer_starts(
    cluster, is_reset, first
):
    with Admin(nameserver=cluster.nameserver) as admin:
        (admin.move_offset if is_reset else admin.set_committed)("g", QUEUE, 1)
    cut_off_west(cluster)
    lose_east(cluster)
    with LiteConsumer("g", "t", lite_topics=["a"], nameserver=cluster.nameserver) as consumer:
        assert numbers(consumer.receive(1, wait_s=10)) == [first]


def test_a_replay_to_one_group_is_not_exported_as_a_message_for_all(cluster):
    with LiteConsumer("g", "t", lite_topics="*", nameserver=cluster.nameserver) as consumer:
        [message] = consumer.receive(wait_s=10)
        consumer.reject(message, "failed")
    cut_off_west(cluster)
    with Admin(nameserver=cluster.nameserver) as admin:
        letters = admin.dead_letters()
        [letter] = letters.read(*letters.queues("g"))
        letters.replay(letter, ReplayTarget.GROUP)
    send(cluster, [2])
    lose_east(cluster)
    bring_back(cluster)
    assert [line["body"] for line in exported(cluster)] == ["2"]
    assert [line["body"] for line in exported(cluster, "failed/t")] == ["0"]
