"""A switch back to a site that has missed the forced switch, and serves again."""

from dataclasses import replace

import pytest

from dledger import Admin, Message, Producer
from dledger.client.admin import sites
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import ConnectionLostError, InvalidParameterError
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.bodies.sites import ForceSwitch, ReplicaState
from dledger.testing import LocalCluster
from dledger.testing.server_threads import NameserverHost
from nameserver.server import NameserverConfig
from tests.integration.sites.test_forced_switch import bring_back, exported, numbers, read, send
from tests.support.brokers import TestClient
from tests.support.waiting import wait_until


def switch(cluster, site, **options):
    addresses = {name: cluster.address(name) for name in cluster.replicas()}
    with Admin(nameserver=cluster.nameserver) as admin:
        return admin.sites().switch("broker-a", addresses, cluster.replicas(site=site), **options)


@pytest.fixture
def west_nameserver():
    host = NameserverHost(NameserverConfig(port=0))
    host.start()
    yield f"127.0.0.1:{host._server.port}"
    host.stop()


@pytest.mark.parametrize("replicas", [1, 3])
def test_a_superseded_switch_exports_its_messages_instead_of_taking_over(replicas, west_nameserver):
    with LocalCluster(replicas=replicas, sites=["east", "west"]) as cluster:
        cluster.create_topic("t", queue_count=1)
        send(cluster, [0])
        cluster.wait_until_replicated()
        west = cluster.kill_site("west")
        send(cluster, [1])
        east = cluster.kill_site("east")

        for name in west:
            host = cluster._hosts[name]
            host.config = replace(host.config, nameservers=(west_nameserver,))
            host.start()
        assert switch(cluster, "west", force=True).is_forced
        with Admin(nameserver=west_nameserver) as admin:
            wait_until(lambda: "t" in admin.topics())
        with Producer("p", nameserver=west_nameserver) as producer:
            producer.send(Message("t", b"2"))
        cluster.kill_site("west")

        for name in east:
            cluster.restart(name)
        cluster.wait_until_serving()
        send(cluster, [3])
        assert not switch(cluster, "east", force=True).is_forced
        result = switch(cluster, "east", force=True, supersede=True)
        assert result.is_forced and sorted(result.voters) == east
        cluster.wait_until_serving()
        send(cluster, [4])

        bring_back(cluster)
        wait_until(lambda: len(list(cluster._home.path.glob("*/old-*"))) == replicas)
        assert cluster.leader() in east
        assert numbers(read(cluster)) == [0, 1, 3, 4]
        assert [line["body"] for line in exported(cluster)] == ["2"]


@pytest.mark.parametrize("is_delivered", [False, True])
def test_superseding_begins_one_generation_after_a_lost_connection(is_delivered, monkeypatch):
    call, errors = sites._call, [ConnectionLostError("reset")]

    async def lose_once(session, address, code, *arguments):
        if code == RequestCode.FORCE_SWITCH and errors:
            if is_delivered:
                await call(session, address, code, *arguments)
            raise errors.pop()
        return await call(session, address, code, *arguments)

    monkeypatch.setattr(sites, "_call", lose_once)
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        assert switch(cluster, "east", force=True, supersede=True).is_forced
        with Admin(nameserver=cluster.nameserver) as admin:
            states = admin.sites().states("broker-a", {"broker-a-0": cluster.address("broker-a-0")})
        assert len(states["broker-a-0"].origin.switches) == 1


def test_superseding_needs_force():
    with Admin(nameserver="127.0.0.1:1") as admin, pytest.raises(InvalidParameterError):
        admin.sites().switch("broker-a", {"e": "127.0.0.1:1"}, ["e"], supersede=True)


async def test_a_delayed_copy_of_the_request_forces_no_second_switch():
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        cluster.wait_until_replicated()
        client, voters = TestClient(cluster.address("broker-a-0")), ["broker-a-0"]
        try:
            state = decode_body(
                (await client.call(RequestCode.GET_REPLICA_STATE, {})).body, ReplicaState
            )
            body = encode_body(ForceSwitch(voters, voters, state.position, is_leader=True))
            assert (
                await client.call(RequestCode.FORCE_SWITCH, {}, body)
            ).code == ResponseCode.SUCCESS
            cluster.wait_until_replicated()
            assert "has changed" in (await client.call(RequestCode.FORCE_SWITCH, {}, body)).remark
        finally:
            await client.close()
