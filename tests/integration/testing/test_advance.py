"""Tests for `LocalCluster.advance`, which skips time while Raft keeps real time."""

import os
from unittest import mock

import pytest

from dledger import Admin, Message, Producer, SimpleConsumer, errors
from dledger.testing import LocalCluster
from dledger.testing.server_threads import ReplicaHost
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(settings={"store": {"segment_bytes": 1 << 20}}) as running:
        yield running


@pytest.fixture
def producer(cluster):
    with Producer("p", nameserver=cluster.nameserver) as running:
        yield running
    cluster.mend()


def stored(cluster, topic):
    with Admin(nameserver=cluster.nameserver) as admin:
        return sum(each.offset_max - each.offset_min for each in admin.bounds(topic))


def ends(cluster, topic):
    with Admin(nameserver=cluster.nameserver) as admin:
        return sum(each.offset_max for each in admin.bounds(topic))


def test_a_delay_fires_once_its_time_is_skipped(cluster, producer):
    cluster.create_topic("delayed", queue_count=1)
    producer.send(Message("delayed", b"relative"), delay=2 * 86_400)
    producer.send(Message("delayed", b"absolute"), deliver_at=cluster.time() + 2 * 86_400)
    cluster.advance(days=1, hours=23)
    assert stored(cluster, "delayed") == 0
    cluster.advance(minutes=60)
    assert stored(cluster, "delayed") == 2


def test_skipped_time_ends_a_lease_and_survives_the_leader(cluster, producer):
    cluster.create_topic("leased", queue_count=1)
    producer.send(Message("leased", b"task"))
    subscriptions = {"leased": "*"}
    with SimpleConsumer("g", nameserver=cluster.nameserver, subscriptions=subscriptions) as worker:
        assert len(worker.receive(1, invisible_s=7200, wait_s=30)) == 1
        cluster.advance(hours=1)
        assert worker.receive(1, wait_s=0) == []
        cluster.kill_leader()
        cluster.advance(hours=1, seconds=1)
        assert [each.reconsume_times for each in worker.receive(1, wait_s=30)] == [1]


def test_retention_runs_at_once(cluster, producer):
    cluster.create_topic("old", queue_count=1)
    for _ in range(30):
        producer.send(Message("old", os.urandom(100_000)))
    cluster.advance(hours=71)
    assert stored(cluster, "old") == 30
    cluster.advance(hours=2)
    assert stored(cluster, "old") <= 10


def test_time_cannot_go_back(cluster):
    with pytest.raises(errors.InvalidParameterError, match="forward"):
        cluster.advance(seconds=-1)


def test_a_delayed_message_does_not_age_by_the_time_in_which_it_became_due():
    with LocalCluster(replicas=1, groups=3) as cluster:
        cluster.create_topic("delayed", queue_count=1)
        with Producer("p", nameserver=cluster.nameserver) as producer:
            for queue in producer.queues("delayed"):
                producer.send(Message("delayed", b"x"), queue=queue, delay=4 * 86_400)
        skip_to = ReplicaHost.skip_to

        def skip_after_all_timers(host, group_ms):
            wait_until(lambda: ends(cluster, "delayed") == 3)
            host.mark_time()  # as a periodic retention pass would
            skip_to(host, group_ms)

        with mock.patch.object(ReplicaHost, "skip_to", skip_after_all_timers):
            cluster.advance(days=5)
        assert stored(cluster, "delayed") == 3
