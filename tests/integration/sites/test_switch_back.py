"""A switch back to a site that has missed the forced switch, and serves again."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from threading import Event, Thread

import pytest

from dledger import Admin, Message, MessageQueue, Producer, PushConsumer
from dledger.client.admin import sites
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import BrokerResponseError, ConnectionLostError, InvalidParameterError
from dledger.raft.membership import Membership
from dledger.remoting.bodies.migration import encode_body
from dledger.remoting.bodies.sites import SupersedeSwitch
from dledger.testing import LocalCluster
from tests.integration.sites.test_forced_switch import (
    base_of,
    bring_back,
    exported,
    numbers,
    read,
    send,
)
from tests.support.brokers import TestClient
from tests.support.waiting import wait_until


def switch(cluster, site, **options):
    addresses = {name: cluster.address(name) for name in cluster.replicas()}
    with Admin(nameserver=cluster.nameserver) as admin:
        return admin.sites().switch("broker-a", addresses, cluster.replicas(site=site), **options)


def lose_east(cluster, west_nameserver, lost, meanwhile=lambda: None):
    """Force a switch that loses some messages. Return the time of the last kept one."""
    cluster.create_topic("t", queue_count=1)
    send(cluster, [0])
    cluster.wait_until_replicated()
    west = cluster.kill_site("west")
    send(cluster, lost)
    meanwhile()
    cluster.kill_site("east")
    for name in west:
        host = cluster._hosts[name]
        host.config = replace(host.config, nameservers=(west_nameserver,))
        host.start()
    kept = switch(cluster, "west", force=True).kept
    with Admin(nameserver=west_nameserver) as admin:
        wait_until(lambda: "t" in admin.topics())
    return kept.time_ms


def send_in_west(west_nameserver, sent):
    with Producer("p", nameserver=west_nameserver) as producer:
        for number in sent:
            producer.send(Message("t", b"%d" % number))


def lose_west(cluster):
    cluster.kill_site("west")
    for name in cluster.replicas(site="east"):
        cluster.restart(name)
    cluster.wait_until_serving()


def supersede(cluster, since_ms=0):
    return switch(cluster, "east", force=True, supersede_since_ms=since_ms)


@pytest.mark.parametrize("replicas", [1, 3])
def test_a_superseded_switch_exports_its_messages_instead_of_taking_over(replicas, west_nameserver):
    with LocalCluster(replicas=replicas, sites=["east", "west"]) as cluster:
        east = cluster.replicas(site="east")
        kept_ms = lose_east(cluster, west_nameserver, [1])
        send_in_west(west_nameserver, [2])
        lose_west(cluster)
        send(cluster, [3])
        assert not switch(cluster, "east", force=True).is_forced
        result = supersede(cluster, kept_ms)
        assert result.has_superseded and sorted(result.voters) == east
        cluster.wait_until_serving()
        send(cluster, [4])

        bring_back(cluster)
        wait_until(lambda: len(list(cluster._home.path.glob("*/old-*"))) == replicas)
        assert cluster.leader() in east
        assert numbers(read(cluster)) == [0, 1, 3, 4]
        # After their restart, the standbys may not have known that 0 was committed.
        assert [line["body"] for line in exported(cluster)] in (["2"], ["0", "2"])


def test_a_consumer_with_offsets_of_the_superseded_site_skips_nothing(
    west_nameserver, tmp_path, monkeypatch
):
    monkeypatch.setenv("HOME", str(tmp_path))
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        kept_ms, seen = lose_east(cluster, west_nameserver, [1, 2, 3]), set()
        with PushConsumer(
            "g",
            subscriptions={"t": "*"},
            message_model="broadcasting",
            consume_from="earliest",
            nameserver=[west_nameserver, cluster.nameserver],
        ) as consumer:
            handler = [lambda message: seen.add(int(message.body))]
            Thread(target=consumer.run, args=handler, daemon=True).start()
            send_in_west(west_nameserver, range(100, 106))
            wait_until(lambda: 105 in seen)
            lose_west(cluster)
            send(cluster, [4])
            supersede(cluster, kept_ms)
            cluster.wait_until_serving()
            send(cluster, [5])
            wait_until(lambda: 5 in seen)
        assert seen >= {1, 2, 3, 4}


def test_superseding_repeats_no_message_that_a_group_has_committed():
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        cluster.create_topic("t", queue_count=1)
        send(cluster, range(4))
        queue = MessageQueue("t", "broker-a", 0)
        with Admin(nameserver=cluster.nameserver) as admin:
            admin.set_committed("g", queue, 3)
            supersede(cluster)
            cluster.wait_until_serving()
            assert admin.committed("g", queue) - 3 == base_of(cluster) > 0


def test_followers_that_elect_a_leader_while_theirs_supersedes_lose_nothing(monkeypatch):
    begin_generation, is_stalled, may_go_on = Membership.begin_generation, Event(), Event()

    def stall(*arguments, **options):
        begin_generation(*arguments, **options)
        is_stalled.set()
        may_go_on.wait()

    def serving_term(cluster, name):  # a LocalCluster would keep the stalled leader
        return None if is_stalled.is_set() else cluster._host(name).serving_term

    monkeypatch.setattr(Membership, "begin_generation", stall)
    monkeypatch.setattr(LocalCluster, "_serving_term", serving_term)
    with LocalCluster(replicas=3, sites=["east", "west"]) as cluster, ThreadPoolExecutor() as pool:
        cluster.create_topic("t", queue_count=1)
        cluster.wait_until_replicated()
        others = {*cluster.replicas(site="east")} - {cluster.leader()}
        addresses = {name: cluster.address(name) for name in others}
        result = pool.submit(supersede, cluster)
        try:
            assert is_stalled.wait(30)
            with Admin(nameserver=cluster.nameserver) as admin:
                states = partial(admin.sites().states, "broker-a", addresses)
                wait_until(lambda: any(state.is_serving for state in states().values()))
            send(cluster, [0, 1])
        finally:
            may_go_on.set()
        assert result.result().has_superseded
        cluster.wait_until_replicated()
        assert {*numbers(read(cluster))} == {0, 1}
        assert not list(cluster._home.path.glob("*/exported-*"))


@pytest.mark.parametrize("is_delivered", [False, True])
def test_superseding_begins_one_generation_after_a_lost_connection(is_delivered, monkeypatch):
    call, errors = sites._call, [ConnectionLostError("reset")]
    calls = 0

    async def lose_once(session, address, code, *arguments):
        nonlocal calls
        calls += code == RequestCode.SUPERSEDE_SWITCH
        if code == RequestCode.SUPERSEDE_SWITCH and errors:
            if is_delivered:
                await call(session, address, code, *arguments)
            raise errors.pop()
        return await call(session, address, code, *arguments)

    monkeypatch.setattr(sites, "_call", lose_once)
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        assert supersede(cluster).has_superseded
        assert calls == 2 - is_delivered
        with Admin(nameserver=cluster.nameserver) as admin:
            states = admin.sites().states("broker-a", {"broker-a-0": cluster.address("broker-a-0")})
        assert len(states["broker-a-0"].origin.switches) == 1


def test_a_leader_whose_clock_is_before_the_missed_switch_does_not_pretend_to_supersede():
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        since_ms = int(cluster.time() * 1000) + 3_600_000
        supersede(cluster)  # its leader has settled
        with pytest.raises(BrokerResponseError, match="clock of broker-a-0"):
            switch(cluster, "east", force=True, supersede_since_ms=since_ms, timeout_s=0)


def test_superseding_needs_force():
    with Admin(nameserver="127.0.0.1:1") as admin, pytest.raises(InvalidParameterError):
        admin.sites().switch("broker-a", {"e": "127.0.0.1:1"}, ["e"], supersede_since_ms=0)


async def test_a_delayed_copy_of_the_request_forces_no_second_switch():
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        cluster.wait_until_replicated()
        client = TestClient(cluster.address("broker-a-0"))
        call = partial(
            client.call, RequestCode.SUPERSEDE_SWITCH, {}, encode_body(SupersedeSwitch(0, 0))
        )
        try:
            assert (await call()).code == ResponseCode.SUCCESS
            cluster.wait_until_replicated()
            assert "another generation" in (await call()).remark
        finally:
            await client.close()
