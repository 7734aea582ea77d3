"""The stored offsets of a replica that has reached no standby, and so may have missed a switch."""

import pytest

from dledger import Admin, MessageQueue, PullConsumer
from dledger.codes import RequestCode, ResponseCode
from dledger.testing import LocalCluster
from tests.integration.sites import test_switch_back as back
from tests.integration.sites.test_forced_switch import send
from tests.integration.sites.test_rocketmq_consumers import BROADCASTING, JavaConsumer
from tests.support.ports import free_port_base
from tests.support.waiting import wait_until

QUEUE = MessageQueue("t", "broker-a", 0)


@pytest.fixture
def cluster():
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        yield cluster


@pytest.fixture
def admin(cluster):
    """Group g has committed the first of the six messages in topic t."""
    cluster.create_topic("t", queue_count=1)
    send(cluster, range(6))
    with Admin(nameserver=cluster.nameserver) as admin:
        admin.set_committed("g", QUEUE, 1)
        cluster.wait_until_replicated()
        yield admin


def restart_without_standbys(cluster):
    cluster.kill_site("west")
    cluster.restart(*cluster.kill_site("east"))
    cluster.wait_until_serving()


async def commit(consumer, offset):
    response = await consumer.about_offset(RequestCode.UPDATE_CONSUMER_OFFSET, commitOffset=offset)
    return response.code == ResponseCode.SUCCESS


async def test_the_old_site_stores_no_offset_of_the_new_one(cluster, west_nameserver):
    with Admin(nameserver=cluster.nameserver) as admin:
        back.lose_east(
            cluster, west_nameserver, range(1, 6), lambda: admin.set_committed("g", QUEUE, 1)
        )
        back.lose_west(cluster)
        async with JavaConsumer(cluster, "g") as consumer:
            assert not await commit(consumer, 4)
            assert await consumer.moved_from(4) == 1
            assert not await commit(consumer, 4)
            assert admin.committed("g", QUEUE) == 1
            assert (await consumer.poll(1)).code == ResponseCode.SUCCESS
            assert await commit(consumer, 4)


async def test_a_pull_from_the_stored_offset_commits_no_unknown_one(cluster, admin):
    restart_without_standbys(cluster)
    async with JavaConsumer(cluster, "g") as consumer:
        await consumer.pull_one_and_commit(1, 4)
    assert admin.committed("g", QUEUE) == 1


async def test_a_replica_that_has_reached_a_standby_checks_nothing(cluster, admin):
    cluster.kill_site("west")
    wait_until(lambda: not cluster._hosts["broker-a-0"]._broker.raft.reaches_standby)
    async with JavaConsumer(cluster, "g") as consumer:
        assert await commit(consumer, 2)
        assert (await consumer.poll(5)).code == ResponseCode.SUCCESS


async def test_the_check_ends_when_a_standby_returns(cluster, admin):
    restart_without_standbys(cluster)
    async with JavaConsumer(cluster, "g") as consumer:
        assert not await commit(consumer, 4)
        cluster.restart(*cluster.replicas(site="west"))
        wait_until(lambda: not cluster._hosts["broker-a-0"]._broker.raft.may_have_missed_switch)
        assert await commit(consumer, 4)


async def test_a_group_goes_back_once_and_not_on_each_connection(cluster, admin):
    restart_without_standbys(cluster)
    async with JavaConsumer(cluster, "g") as consumer:
        assert (await consumer.poll(1)).code == ResponseCode.SUCCESS
    async with JavaConsumer(cluster, "g") as consumer:
        assert await commit(consumer, 3)
        assert (await consumer.poll(5)).code == ResponseCode.SUCCESS


@pytest.mark.parametrize("lookup", ["GET_MAX_OFFSET", "SEARCH_OFFSET_BY_TIMESTAMP"])
async def test_a_consumer_can_seek_to_an_offset_that_it_has_looked_up(cluster, admin, lookup):
    restart_without_standbys(cluster)
    async with JavaConsumer(cluster, "g") as consumer:
        await consumer.about_offset(RequestCode[lookup], timestamp=1 << 60)
        assert await commit(consumer, 3)
        assert (await consumer.poll(5)).code == ResponseCode.SUCCESS


async def test_a_consumer_can_pull_commit_and_seek_through_a_follower():
    with LocalCluster(replicas=3, sites=["east", "west"]) as cluster:
        cluster.create_topic("t", queue_count=1)
        send(cluster, range(6))
        with Admin(nameserver=cluster.nameserver) as admin:
            admin.set_committed("g", QUEUE, 1)
        cluster.wait_until_replicated()
        restart_without_standbys(cluster)
        follower = min({*cluster.replicas(site="east")} - {cluster.leader()})
        async with JavaConsumer(cluster, "g", replica=follower) as consumer:
            assert (await consumer.poll(1)).code == ResponseCode.SUCCESS
            assert await commit(consumer, 3)
            send(cluster, [6, 7])
            await consumer.about_offset(RequestCode.GET_MAX_OFFSET)
            assert (await consumer.poll(7)).code == ResponseCode.SUCCESS


async def test_other_consumers_keep_their_offsets(cluster, admin):
    restart_without_standbys(cluster)
    async with JavaConsumer(cluster, "stores-its-own") as consumer:
        assert (await consumer.poll(4)).code == ResponseCode.SUCCESS
    async with JavaConsumer(cluster, "g") as consumer:
        assert (await consumer.poll(4, wait_ms=0)).code == ResponseCode.SUCCESS
    with PullConsumer("g", nameserver=cluster.nameserver) as consumer:
        consumer.seek(QUEUE, 5)
        assert [message.body for message in consumer.pull(QUEUE, timeout_s=5)] == [b"5"]


async def test_a_broadcasting_consumer_is_not_taken_to_an_outdated_offset(cluster, admin):
    restart_without_standbys(cluster)
    async with JavaConsumer(cluster, "g") as consumer:
        await consumer.join(**BROADCASTING)
        assert (await consumer.poll(4)).code == ResponseCode.SUCCESS


async def test_a_connected_consumer_does_not_notice_the_first_standby():
    with LocalCluster(replicas=1) as cluster, Admin(nameserver=cluster.nameserver) as admin:
        cluster.create_topic("t", queue_count=1)
        send(cluster, range(6))
        admin.set_committed("g", QUEUE, 1)
        async with JavaConsumer(cluster, "g") as consumer:
            assert (await consumer.poll(3)).code == ResponseCode.SUCCESS
            port = free_port_base(2)
            addresses = f"127.0.0.1:{port}", f"127.0.0.1:{port + 1}"
            admin.add_replica("broker-a", "broker-a-1", *addresses, standby=True)
            assert (await consumer.poll(5)).code == ResponseCode.SUCCESS
            assert await commit(consumer, 6)
