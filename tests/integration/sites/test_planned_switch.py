"""Standbys, and planned switches between two sites."""

import asyncio
import json
import random
import threading
from unittest import mock

import pytest

from dledger import Admin, AsyncAdmin, Message, Producer, PushConsumer
from dledger.client.admin import sites
from dledger.codes import EXT_LANGUAGE, RequestCode
from dledger.errors import BrokerResponseError, ConnectFailedError, RequestTimeoutError
from dledger.message import iter_stored
from dledger.remoting.bodies.lists import decode_consumer_ids
from dledger.testing import LocalCluster
from tests.support.brokers import TestClient
from tests.support.grpc_consumer import grpc_consumer
from tests.support.waiting import wait_until


def routed(admin):
    return set(admin.cluster().brokers["broker-a"].addresses.values())


def addresses(cluster, site):
    return {cluster.address(name) for name in cluster.replicas(site=site)}


def test_standbys_get_no_route_and_no_send_waits_for_them(cluster):
    with Admin(nameserver=cluster.nameserver) as admin:

        def lags():
            info = admin.broker_runtime_info(cluster.address(cluster.leader()))
            return json.loads(info["standbyLags"])

        wait_until(lambda: routed(admin) == addresses(cluster, "east"))
        cluster.wait_until_replicated()
        cluster.pause("broker-a-3")
        cluster.kill("broker-a-4")
        with Producer("p", nameserver=cluster.nameserver) as producer:
            producer.send(Message("t", random.Random(1).randbytes(10_000)))
        cluster.advance(seconds=30)
        wait_until(lambda: lags()["broker-a-5"]["size_bytes"] == 0)
        paused, killed, healthy = lags().values()
        assert paused["size_bytes"] > 10_000 and paused["seconds"] >= 30
        assert killed["size_bytes"] > 10_000 and not killed["is_connected"]
        assert healthy["is_connected"] and healthy["seconds"] < 30


def test_waiting_for_replication_covers_a_send_that_the_leader_has_yet_to_apply():
    settings = {"raft": {"apply_delay_ms": 3_600_000}}
    with LocalCluster(replicas=1, sites=["east", "west"], settings=settings) as cluster:
        cluster.create_topic("t", queue_count=1)
        with Producer("p", nameserver=cluster.nameserver) as producer:
            producer.send(Message("t", b"0"))
            cluster.wait_until_replicated()
            with cluster.partition(cluster.replicas(site="west")):
                producer.send(Message("t", b"1"))
                with pytest.raises(TimeoutError, match="broker-a-1 has not caught up"):
                    cluster.wait_until_replicated(timeout_s=1)


def test_standbys_do_not_make_a_majority(cluster, monkeypatch):
    monkeypatch.setattr(sites, "_PATIENCE_S", 0.0)
    for name in cluster.replicas(site="east")[:2]:
        cluster.kill(name)
    west = {name: cluster.address(name) for name in cluster.replicas(site="west")}
    with Admin(nameserver=cluster.nameserver) as admin:

        def leaderless_s():
            return min(it.leaderless_s for it in admin.sites().states("broker-a", west).values())

        wait_until(lambda: leaderless_s() > sites.LEADERLESS_MIN_S)
    with pytest.raises(RequestTimeoutError, match="if the voters are lost, force the switch"):
        cluster.switch_site("west")


def test_a_switch_there_and_back_loses_and_reorders_nothing(cluster):
    sent, stopping = [], threading.Event()

    def send():
        with Producer("p", nameserver=cluster.nameserver) as producer:
            while not stopping.wait(0.01):
                producer.send(Message("t", b"%d" % len(sent)))
                sent.append(b"%d" % len(sent))

    sender = threading.Thread(target=send)
    sender.start()
    try:
        with Admin(nameserver=cluster.nameserver) as admin:
            for site in ("west", "west", "east"):
                [result] = cluster.switch_site(site)
                assert list(result.voters) == cluster.replicas(site=site) and not result.is_forced
                wait_until(lambda site=site: routed(admin) == addresses(cluster, site))
                count = len(sent)
                wait_until(lambda count=count: len(sent) > count)
    finally:
        stopping.set()
        sender.join()
    options = {"subscriptions": {"t": "*"}, "consume_from": "earliest", "ordered": True}
    with PushConsumer("g", nameserver=cluster.nameserver, **options) as consumer:
        messages = iter(consumer)
        assert [next(messages).body for _ in sent] == sent


def test_a_switch_outlives_its_command_and_its_leader(cluster):
    west = cluster.replicas(site="west")
    with Admin(nameserver=cluster.nameserver) as admin:
        known = {name: cluster.address(name) for name in cluster.replicas()}

        def interrupt(progress):
            if "is switching" in progress:
                raise KeyError(progress)

        with pytest.raises(KeyError):
            admin.sites().switch("broker-a", known, west, report=interrupt)
        cluster.kill_leader()
        wait_until(
            lambda: [it.id for it in admin.replicas("broker-a").members if it.is_voter] == west
        )


def test_a_switch_needs_a_majority_of_the_target_site(cluster, monkeypatch):
    monkeypatch.setattr(sites, "_PATIENCE_S", 1.0)
    cluster.kill("broker-a-3")
    cluster.kill("broker-a-4")
    with Admin(nameserver=cluster.nameserver) as admin:

        def connected():
            info = admin.broker_runtime_info(cluster.address(cluster.leader()))
            return [it["is_connected"] for it in json.loads(info["standbyLags"]).values()]

        wait_until(lambda: connected() == [False, False, True])
        with pytest.raises(BrokerResponseError, match="broker-a-3, broker-a-4 cannot be reached"):
            cluster.switch_site("west")
        monkeypatch.undo()
        cluster.restart("broker-a-4")
        [result] = cluster.switch_site("west")
        assert result.voters == ("broker-a-4", "broker-a-5")
        cluster.restart("broker-a-3")
        wait_until(lambda: admin.replicas("broker-a").member("broker-a-3").is_voter)


def test_a_single_voter_can_switch_to_a_single_standby():
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        for site, name in (("west", "broker-a-1"), ("east", "broker-a-0")):
            [result] = cluster.switch_site(site)
            assert (result.leader, result.voters) == (name, (name,))


async def test_a_consumer_that_only_the_former_site_knows_goes_on_pulling(cluster):
    client = TestClient(cluster.address(cluster.leader()))
    try:
        for tag in "ab":
            await client.send("t", tag.encode(), properties={"TAGS": tag})
        await client.heartbeat("c1", "g", {"t": "b"}, version=5)
        await asyncio.to_thread(cluster.switch_site, "west")
        await asyncio.to_thread(cluster.wait_until_replicated)
        pulled = await client.pull("t", sys_flag=0, sub_version=5)
        assert [message.body for message in iter_stored(pulled.body)] == [b"b"], pulled.remark
        listed = await client.call(RequestCode.GET_CONSUMER_LIST_BY_GROUP, {"consumerGroup": "g"})
        assert listed.code == 0, listed.remark
        assert decode_consumer_ids(listed.body) == ["c1"]
        # After a rebalance, Java's pulls are ahead of its heartbeat. It filters tags itself.
        ahead = await client.pull("t", sys_flag=0, sub_version=6, ext={EXT_LANGUAGE: "JAVA"})
        assert [message.body for message in iter_stored(ahead.body)] == [b"a", b"b"], ahead.remark
    finally:
        await client.close()


def test_a_broker_group_that_is_added_after_a_switch_votes_in_the_new_site():
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        cluster.switch_site("west")
        added = cluster.add_group(1)
        assert [cluster.leader(added)] == cluster.replicas(added, site="west")


async def test_a_consumer_that_stays_with_a_former_voter_is_listed(cluster):
    port = cluster._host("broker-a-0").config.grpc_port
    with Admin(nameserver=cluster.nameserver) as admin:
        await asyncio.to_thread(cluster.switch_site, "west")
        async with grpc_consumer(port) as consumer:
            await consumer.beat()
            await consumer.receive()
            online = await asyncio.to_thread(admin.consumer_connections, "g")
    assert [each.client_id for each in online.connections] == [consumer.client_id]


def test_voters_that_flush_asynchronously_get_no_standby(monkeypatch):
    monkeypatch.setattr(sites, "_PATIENCE_S", 0.0)
    with (
        LocalCluster(settings={"store": {"flush": "async"}}) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        names, leader = cluster.replicas(), cluster.leader()
        at = {name: cluster.address(name) for name in names}
        with pytest.raises(BrokerResponseError, match="does not allow standbys"):
            admin.sites().switch("broker-a", at, [leader])
        with pytest.raises(BrokerResponseError, match="does not allow standbys"):
            admin.add_replica("broker-a", "far", "127.0.0.1:1", "127.0.0.1:2", standby=True)

        monkeypatch.undo()
        survivor = next(name for name in names if name != leader)
        cluster.wait_until_replicated()
        for name in {*names} - {survivor}:
            cluster.kill(name)
        assert admin.sites().switch("broker-a", at, [survivor], force=True).is_forced
        cluster.restart()
        cluster.wait_until_replicated(60)
        assert {*admin.sites().switch("broker-a", at, names).voters} == {*names}


async def test_a_switch_names_the_remedy_if_only_the_standbys_reach_the_leader(cluster):
    cluster.wait_until_replicated()
    addresses = {name: cluster.address(name) for name in cluster.replicas()}
    blocked = {addresses[name] for name in cluster.replicas(site="east")}
    west = cluster.replicas(site="west")
    async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
        remoting = admin._session.remoting
        request = remoting.request

        async def firewalled(address, *arguments, **options):
            if address in blocked:
                raise ConnectFailedError(f"cannot connect to {address}")
            return await request(address, *arguments, **options)

        with (
            mock.patch.object(remoting, "request", firewalled),
            pytest.raises(ConnectFailedError, match="block its Raft port"),
        ):
            await admin.sites().switch("broker-a", addresses, west, force=True, timeout_s=0)
