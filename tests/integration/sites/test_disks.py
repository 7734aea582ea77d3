"""Standbys and followers with disks as large as the leader's, while the disks limit the history."""

import os

import pytest

from dledger import Admin, Message, Producer, ProducerConfig
from dledger.testing import LocalCluster

KIB, MIB = 1 << 10, 1 << 20
VOLUME, SEGMENT, BODY = 19 * MIB + 256 * KIB, 4 * MIB, 256 * KIB
STORE = {
    "segment_bytes": SEGMENT,
    "disk_free_min_bytes": 512 * KIB,
    "retention_free_bytes": 2 * MIB,
}


@pytest.fixture
def cluster(request, monkeypatch):
    """A broker group whose replicas each have a volume that only their log fills."""
    settings = {"store": STORE, "timing": {"retention_wait_s": 1, "disk_check_s": 0.1}}
    with LocalCluster(**request.param, settings=settings) as cluster:

        def free_bytes(_fs, path):
            [name] = set(path.parts).intersection(cluster.replicas())
            log = cluster._host(name)._broker.log
            return max(0, VOLUME - log.size_bytes - log.preallocated_bytes)

        cluster.create_topic("t", queue_count=1)
        with monkeypatch.context() as patches:
            patches.setattr(type(cluster._host("broker-a-0")._broker._fs), "free_bytes", free_bytes)
            yield cluster


def send(cluster, size_bytes):
    """Send, and let all replicas delete what they can after each message."""
    config = ProducerConfig(compress_min_bytes=0)
    with Producer("p", nameserver=cluster.nameserver, config=config) as producer:
        for _ in range(size_bytes // BODY):
            producer.send(Message("t", bytes(BODY)))
            for host in map(cluster._host, cluster.replicas()):
                cluster.wait_until_replicated()
                if host.progress is not None:
                    host._loop.run(host._broker.time_skipper._retention.run_once())


def turn_over_with_other_segments(cluster, replica_id):
    """Fill the disks twice, after ending a segment early on one replica. Return its free space."""
    send(cluster, BODY)
    host = cluster._host(replica_id)
    log = host._broker.log

    async def roll():
        log.roll()

    host._loop.run(roll())
    send(cluster, 2 * VOLUME)
    return VOLUME - log.size_bytes - log.preallocated_bytes


@pytest.mark.parametrize("cluster", [{"replicas": 1, "sites": ["east", "west"]}], indirect=True)
def test_a_standby_whose_segments_end_elsewhere_keeps_up_and_can_take_over(cluster):
    assert turn_over_with_other_segments(cluster, "broker-a-1") >= STORE["retention_free_bytes"]
    cluster.switch_site("west")
    assert cluster.leader() == "broker-a-1"


@pytest.mark.parametrize("cluster", [{"replicas": 3}], indirect=True)
def test_a_follower_whose_segments_end_elsewhere_keeps_up(cluster):
    follower = next(name for name in cluster.replicas() if name != cluster.leader())
    assert turn_over_with_other_segments(cluster, follower) >= STORE["retention_free_bytes"]


@pytest.mark.parametrize("cluster", [{"replicas": 3}], indirect=True)
@pytest.mark.parametrize("waiting", ["nothing", "delayed", "kept"])
def test_sends_continue_while_they_depend_on_such_a_follower(cluster, waiting):
    follower, other = (name for name in cluster.replicas() if name != cluster.leader())
    if waiting == "kept":
        with Admin(nameserver=cluster.nameserver) as admin:
            admin.create_topic("kept", keep_until_consumed=True)
    elif waiting == "delayed":
        with Producer("p", nameserver=cluster.nameserver) as producer:
            producer.send(Message("t", os.urandom(SEGMENT // 2)), delay=3600)
    turn_over_with_other_segments(cluster, follower)
    cluster.kill(other)
    send(cluster, VOLUME)
