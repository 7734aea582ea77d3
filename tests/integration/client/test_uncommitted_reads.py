"""A script without a consumer group does not make a kept topic wait."""

import contextlib

import pytest

from dledger import Admin, Message, Producer, PullConsumer
from dledger.errors import LocalProtocolError
from dledger.testing import LocalCluster
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1, groups=2) as running:
        yield running


@pytest.fixture
def admin(cluster):
    with Admin(nameserver=cluster.nameserver) as running:
        yield running


@pytest.fixture
def topic(cluster, admin, request):
    name = request.node.name.replace("[", "-").rstrip("]")
    admin.create_topic(name, queue_count=1, keep_until_consumed=True)
    with Producer("p", nameserver=cluster.nameserver) as producer:
        for queue in admin.queues(name):
            producer.send(Message(name, b"x"), queue=queue)
    return name


@contextlib.contextmanager
def looking(cluster, topic, group="script"):
    with PullConsumer(group, nameserver=cluster.nameserver) as consumer:
        for queue in consumer.queues(topic):
            consumer.seek(queue, 0)
            assert consumer.pull(queue)
        yield consumer


def is_awaited(admin, topic):
    return any("script" in groups for groups in admin.retention().waiting_for(topic).values())


def test_a_topic_does_not_wait_for_a_script_without_a_group(cluster, admin, topic):
    cluster.advance(days=4)
    with looking(cluster, topic, None) as consumer, pytest.raises(LocalProtocolError):
        consumer.commit()
    for queue in admin.queues(topic):
        admin.set_committed("service", queue, 1)
    wait_until(
        lambda: cluster.advance(seconds=1) or all(each.offset_min for each in admin.bounds(topic))
    )


def test_a_topic_waits_for_a_consumer_that_has_committed(cluster, admin, topic, caplog):
    with looking(cluster, topic) as consumer:
        consumer.commit(consumer.queues(topic)[0])
    with looking(cluster, topic):
        pass
    assert is_awaited(admin, topic)
    assert "has committed nothing" not in caplog.text


def test_a_topic_waits_for_a_group_that_has_not_committed_yet(cluster, admin, topic, caplog):
    with looking(cluster, topic):
        pass
    assert is_awaited(admin, topic)
    assert "has committed nothing" in caplog.text
