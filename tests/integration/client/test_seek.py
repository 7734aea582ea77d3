"""Tests for seeking and filtering in the pull consumer."""

import datetime
import threading
import time

import pytest

from dledger import Admin, Message, Producer, PullConsumer, Sql, errors
from dledger.testing import LocalCluster
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1) as cluster:
        yield cluster


@pytest.fixture
def filled(cluster, request):
    topic = request.node.name
    cluster.create_topic(topic, queue_count=1)
    with Producer("p", nameserver=cluster.nameserver) as producer:
        stored = []
        for number in range(4):
            producer.send(Message(topic, b"%d" % number, properties={"n": str(number)}))
            stored.append(int(time.time() * 1000))
            while int(time.time() * 1000) <= stored[-1]:
                pass  # give the next message a later timestamp
    with PullConsumer("reader", nameserver=cluster.nameserver) as consumer:
        yield consumer, consumer.queues(topic)[0], stored


def read(consumer, queue, **options):
    return [message.body for message in consumer.pull(queue, timeout_s=0, **options)]


def test_seek_to_an_offset_the_beginning_and_the_end(filled):
    consumer, queue, _ = filled
    consumer.seek(queue, 3)
    assert read(consumer, queue) == [b"3"]
    assert consumer.seek_to_begin(queue) == 0
    assert read(consumer, queue, count_max=2) == [b"0", b"1"]
    assert consumer.seek_to_end(queue) == 4
    assert read(consumer, queue) == []


def test_seek_to_a_time(filled):
    consumer, queue, stored = filled
    assert consumer.seek_to_time(queue, stored[1] + 1) == 2
    assert read(consumer, queue) == [b"2", b"3"]
    moment = datetime.datetime.fromtimestamp((stored[2] + 1) / 1000, datetime.UTC)
    assert consumer.seek_to_time(queue, moment) == 3
    assert consumer.seek_to_time(queue, 0) == 0
    assert consumer.seek_to_time(queue, stored[-1] + 60_000) == 4


def test_an_invalid_time_is_rejected_and_keeps_the_position(filled):
    consumer, queue, _ = filled
    consumer.seek(queue, 3)
    for wrong in (-1, datetime.datetime(2026, 1, 1)):  # noqa: DTZ001
        with pytest.raises(errors.InvalidParameterError):
            consumer.seek_to_time(queue, wrong)
    assert consumer.position(queue) == 3


def test_pull_applies_an_sql_filter(filled):
    consumer, queue, _ = filled
    assert read(consumer, queue, expression=Sql("n BETWEEN 1 AND 2")) == [b"1", b"2"]


def test_a_blocked_pull_follows_a_seek_from_another_thread(filled):
    consumer, queue, _ = filled
    consumer.seek(queue, 4)
    found = []
    pulling = threading.Thread(target=lambda: found.extend(consumer.pull(queue, timeout_s=60)))
    pulling.start()
    wait_until(lambda: queue in consumer._inner._waiting)
    consumer.seek(queue, 2)
    pulling.join(60)
    assert [message.body for message in found] == [b"2", b"3"]
    assert consumer.position(queue) == 4


def test_the_position_follows_an_offset_reset(filled, cluster):
    consumer, queue, _ = filled
    consumer.seek(queue, 4)
    consumer.commit()
    with Admin(nameserver=cluster.nameserver) as admin:
        for offset, bodies in ((1, [b"1", b"2", b"3"]), (3, [b"3"]), (4, [])):
            admin.move_offset("reader", queue, offset)
            assert read(consumer, queue) == bodies
            assert consumer.position(queue) == 4
    consumer.seek(queue, 9)
    with pytest.raises(errors.OffsetOutOfRangeError):
        read(consumer, queue)


def test_a_blocked_pull_returns_when_another_thread_closes_the_consumer(filled, cluster):
    _, queue, _ = filled
    consumer = PullConsumer("other", nameserver=cluster.nameserver)
    consumer.start()
    consumer.seek_to_end(queue)

    def close():
        wait_until(lambda: queue in consumer._inner._waiting)
        consumer.close()

    closing = threading.Thread(target=close)
    closing.start()
    assert consumer.pull(queue, timeout_s=60) == []
    closing.join(60)
    with pytest.raises(errors.ClientClosedError):
        consumer.pull(queue)
