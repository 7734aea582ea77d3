"""Offsets across restores, several generations and an upgrade."""

import shutil

import pytest

from broker.backup.restore import restore_replica
from cli.cluster import LocalCluster as ProcessCluster
from cli.commands.backup import _back_up_group
from dledger import Admin, MessageQueue, PullConsumer, PushConsumer, SimpleConsumer
from dledger.errors import NotFoundError
from dledger.testing import LocalCluster
from tests.integration.sites.test_forced_switch import (
    base_of,
    bring_back,
    cut_off_west,
    lose_east,
    numbers,
    send,
)
from tests.support.ports import free_port_base
from tests.support.released import Released
from tests.support.waiting import wait_until

QUEUE = MessageQueue("t", "broker-a", 0)
IN_DOUBT = """
import sys
from cli.cluster import LocalCluster
from cli.layout import ClusterSpec
from dledger import Admin, Message, MessageQueue, Producer

def send(*bodies):
    with Producer("p", nameserver=cluster.nameserver) as producer:
        for body in bodies:
            producer.send(Message("t", body))

cluster = LocalCluster(sys.argv[1], ClusterSpec(replicas=1, port_base=int(sys.argv[2])))
with cluster, Admin(nameserver=cluster.nameserver) as admin:
    admin.create_topic("t", queue_count=1)
    send(b"0", b"1")
    admin.set_committed("g", MessageQueue("t", "broker-a", 0), 1)
    known = {each.id: each.address for each in admin.replicas("broker-a").members}
    admin.sites().switch("broker-a", known, [*known], force=True, supersede_since_ms=1)
    send(b"2")
    assert admin.broker_runtime_info(*known.values())["offsetsDoubted"] == "true"
"""


def read_from(cluster, offset):
    with PullConsumer(nameserver=cluster.nameserver) as consumer:
        consumer.seek(QUEUE, offset)
        return numbers(consumer.pull(QUEUE, timeout_s=0))


def test_a_consumer_keeps_running_through_restores(tmp_path):
    with (
        LocalCluster(1) as cluster,
        PullConsumer("g", nameserver=cluster.nameserver) as consumer,
    ):
        cluster.create_topic("t", queue_count=1)
        config = cluster._host("broker-a-0").config

        def restore():
            cluster.stop("broker-a-0")
            shutil.rmtree(config.data_directory)
            restore_replica(tmp_path, config, restored_ms=int(cluster.time() * 1000))
            cluster.mend()

        send(cluster, [0])
        consumer.commit(QUEUE, 1)
        _back_up_group("broker-a", [config], tmp_path)
        send(cluster, [1, 2])
        assert numbers(consumer.pull(QUEUE)) == [1, 2]
        for new in ([10, 11, 12], [20, 21, 22, 23]):  # the second knows nothing of the first
            restore()
            send(cluster, new)
            consumer.commit()
            assert consumer.committed(QUEUE) == base_of(cluster) + 1
            assert numbers(consumer.pull(QUEUE)) == new
        base = base_of(cluster)
        cluster.restart("broker-a-0")
        cluster.wait_until_serving()
        assert base_of(cluster) == base
        assert read_from(cluster, 0) == [0, 20, 21, 22, 23]


@pytest.mark.parametrize(("consume_from", "first"), [("earliest", 0), ("latest", 2)])
def test_a_push_consumer_whose_first_commit_is_lost_returns_to_its_start(
    tmp_path, consume_from, first
):
    with LocalCluster(1) as cluster:
        cluster.create_topic("t", queue_count=1)
        config = cluster._host("broker-a-0").config
        send(cluster, [0, 1])
        _back_up_group("broker-a", [config], tmp_path)
        with PushConsumer(
            "g",
            subscriptions={"t": "*"},
            consume_from=consume_from,
            manual_ack=True,
            nameserver=cluster.nameserver,
        ) as consumer:

            def take(last):
                received = []
                while last not in received:
                    received += numbers([message := consumer.poll(30)])
                    consumer.ack(message)
                return received

            wait_until(lambda: QUEUE in consumer.assignment)
            send(cluster, [10])
            take(10)
            cluster.stop("broker-a-0")
            shutil.rmtree(config.data_directory)
            restore_replica(tmp_path, config, restored_ms=int(cluster.time() * 1000))
            cluster.mend()
            send(cluster, [2])
            assert take(2) == [*range(first, 3)]


def test_the_offsets_of_each_generation_find_their_kept_messages():
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        cluster.create_topic("t", queue_count=1)
        assert base_of(cluster) == 0
        send(cluster, [0, 1])
        cut_off_west(cluster)
        send(cluster, [2])
        lose_east(cluster)
        second = base_of(cluster)
        send(cluster, [12, 13])
        bring_back(cluster)
        cluster.partition(cluster.replicas(site="east"))
        send(cluster, [14])
        cluster.kill_site("west")
        cluster.heal()
        cluster.switch_site("east", force=True)
        send(cluster, [24])
        assert second + 5 < base_of(cluster) < 2**53
        assert read_from(cluster, 1) == [1, 12, 13, 24]
        assert read_from(cluster, 3) == [12, 13, 24]
        assert read_from(cluster, second + 3) == [13, 24]
        assert read_from(cluster, second + 5) == [24]


def test_a_new_group_starts_at_the_latest_message_again_after_an_hour():
    settings = {"young_queue_bytes": 0}
    with LocalCluster(replicas=1, sites=["east", "west"], settings=settings) as cluster:
        cluster.create_topic("t", queue_count=1)
        send(cluster, [0])
        cut_off_west(cluster)
        lose_east(cluster)
        send(cluster, [1])
        options = {"subscriptions": {"t": "*"}, "nameserver": cluster.nameserver}
        for group, expected in (("soon", [1]), ("later", [])):
            with SimpleConsumer(group, consume_from="latest", **options) as consumer:
                assert numbers(consumer.receive(wait_s=1)) == expected
            cluster.advance(minutes=61)


def test_a_pull_consumer_whose_group_began_in_the_lost_time_skips_no_new_message():
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        cluster.create_topic("t", queue_count=1)
        send(cluster, [0])
        cut_off_west(cluster)
        lose_east(cluster)
        send(cluster, [1])
        cluster.advance(minutes=5)  # starts the group clock
        with PullConsumer("g", consume_from="latest", nameserver=cluster.nameserver) as consumer:
            assert numbers(consumer.pull(QUEUE, timeout_s=0)) == [1]


@pytest.mark.parametrize("has_committed", [True, False])
def test_lost_dead_letters_of_expired_messages_are_stored_again(has_committed):
    with (
        LocalCluster(replicas=1, sites=["east", "west"]) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
        PullConsumer("g", nameserver=cluster.nameserver) as consumer,
    ):
        admin.create_topic("t", queue_count=1, ttl_s=60, dead_letter_expired=True)
        send(cluster, range(3))
        if has_committed:
            consumer.commit(QUEUE, 0)
        cluster.advance(minutes=2)
        cut_off_west(cluster)
        assert consumer.pull(QUEUE, timeout_s=0) == []
        letters = admin.dead_letters()
        [earlier] = wait_until(lambda: letters.queues("g"))
        lose_east(cluster)
        assert consumer.pull(QUEUE, timeout_s=0) == []
        assert numbers(letters.read(*wait_until(lambda: letters.queues("g")))) == [0, 1, 2]
        with pytest.raises(NotFoundError, match="listed before a forced switch"):
            list(letters.read(earlier))


@pytest.mark.slow
def test_data_of_version_0_3_that_is_in_doubt_gets_a_base(tmp_path):
    Released(tmp_path / "old", "19a7b61f").run(IN_DOUBT, tmp_path / "d", free_port_base())
    with ProcessCluster(tmp_path / "d") as cluster, Admin(nameserver=cluster.nameserver) as admin:
        base = wait_until(lambda: base_of(cluster))
        assert admin.sites().trust_offsets() == []
        assert read_from(cluster, 3) == [0, 1, 2]  # all were stored after the given time
        assert read_from(cluster, base + 2) == [2]
        admin.set_committed("g", QUEUE, base + 3)  # no reset is pending
        assert admin.committed("g", QUEUE) == base + 3


@pytest.mark.slow
def test_a_backup_of_version_0_3_gets_a_base_while_a_replica_is_down(tmp_path):
    released = Released(tmp_path / "old", "19a7b61f")
    old = released.create(tmp_path / "d", free_port_base(), {})
    try:
        with Admin(nameserver=old.nameserver) as admin:
            admin.create_topic("t", queue_count=1)
        send(old, [0])
        released.dledger("backup", tmp_path / "backup", "--data", tmp_path / "d")
    finally:
        old.stop()
    with LocalCluster() as cluster:
        for name in cluster.replicas():
            cluster.stop(name)
        for name in cluster.replicas():
            shutil.rmtree((config := cluster._host(name).config).data_directory)
            restore_replica(tmp_path / "backup" / "broker-a", config)
        cluster.restart(*cluster.replicas()[:2])
        cluster.wait_until_serving()
        assert base_of(cluster) > 0
        assert read_from(cluster, 0) == [0]
