"""A script that only looks at a kept topic does not make it wait."""

import contextlib

import pytest

from dledger import Admin, Message, Producer, PullConsumer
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
def looking(cluster, topic, **options):
    with PullConsumer("script", nameserver=cluster.nameserver, **options) as consumer:
        for queue in consumer.queues(topic):
            consumer.seek(queue, 0)
            assert consumer.pull(queue)
        yield consumer


def is_awaited(admin, topic):
    return any("script" in groups for groups in admin.retention().waiting_for(topic).values())


def test_a_topic_does_not_wait_for_a_script_that_has_ended(cluster, admin, topic):
    cluster.advance(days=4)
    with looking(cluster, topic):
        for queue in admin.queues(topic):
            admin.set_committed("service", queue, 1)
        cluster.advance(seconds=0)  # the broker groups also exchange their lists
        assert [each.offset_min for each in admin.bounds(topic)] == [0, 0]
    assert not is_awaited(admin, topic)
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


def test_a_topic_waits_for_a_consumer_that_has_failed(cluster, admin, topic, caplog):
    with pytest.raises(ZeroDivisionError), looking(cluster, topic):
        raise ZeroDivisionError
    assert "not closed by the normal end" in caplog.text
    with looking(cluster, topic):
        pass
    assert is_awaited(admin, topic)
    assert "has subscribed before" in caplog.text


def test_a_topic_waits_for_a_group_whose_start_depends_on_it(cluster, admin, topic, caplog):
    with looking(cluster, topic, consume_from="latest"):
        pass
    assert is_awaited(admin, topic)
    assert "has committed nothing" in caplog.text
