"""The return of a former voter whose requests are delayed, whose log is damaged, or that waits."""

import asyncio
from contextlib import suppress

import pytest

from dledger import Admin, Message, Producer
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import DLedgerError
from dledger.remoting.bodies.migration import encode_body
from dledger.remoting.bodies.sites import RejoinReplica
from dledger.testing import LocalCluster
from tests.integration.sites.test_forced_switch import cut_off_west, exported, lose_east, send
from tests.support.brokers import TestClient
from tests.support.ports import free_port_base
from tests.support.waiting import wait_until


@pytest.fixture
def cluster():
    """A broker group whose only voter is down, and has a message that a forced switch lost."""
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        cluster.create_topic("t", queue_count=1)
        cut_off_west(cluster)
        with Producer("p", nameserver=cluster.nameserver) as producer:
            producer.send(Message("t", b"pay 100"))
            producer.send(Message("t", b"later"))
        cluster.stop("broker-a-0")
        lose_east(cluster)
        yield cluster


async def test_a_delayed_copy_of_a_request_does_not_replace_the_readmitted_replica(cluster):
    def member():
        with Admin(nameserver=cluster.nameserver) as admin:
            return admin.replicas("broker-a").member("broker-a-0")

    former = await asyncio.to_thread(member)
    names, addresses = ("broker-a", former.id), (former.address, former.raft_address)
    request = RejoinReplica(*names, former.incarnation, *addresses, 1, former.incarnation)
    client = TestClient(cluster.address("broker-a-1"))
    try:
        first = await client.call(RequestCode.REJOIN_REPLICA, {}, encode_body(request))
        assert first.code == ResponseCode.SUCCESS
        readmitted = await asyncio.to_thread(member)
        copy = await client.call(RequestCode.REJOIN_REPLICA, {}, encode_body(request))
        assert copy.code != ResponseCode.SUCCESS
    finally:
        await client.close()
    assert await asyncio.to_thread(member) == readmitted != former
    # The replica itself has not got the first response either.
    await asyncio.to_thread(cluster.restart)
    await asyncio.to_thread(cluster.wait_until_replicated)


def test_a_damaged_replica_that_missed_the_switch_stops_instead_of_waiting(cluster, caplog):
    segment = cluster._home.path / "broker-a-0" / "log" / f"{0:020d}"
    with segment.open("r+b") as file:
        file.seek(file.read(1 << 20).index(b"pay 100"))
        file.write(b"pay 900")
    with pytest.raises(DLedgerError, match="corrupt record"):
        cluster.restart("broker-a-0")
    assert "this replica exports nothing" in caplog.text
    assert not cluster.exported_files("t")


def test_a_waiting_replica_exports_what_a_second_switch_has_lost():
    with LocalCluster(replicas=1, sites=["east", "west", "south"]) as cluster:

        def last_index(name):
            with Admin(nameserver=cluster.nameserver) as admin:
                return admin.broker_runtime_info(cluster.address(name))["durableIndex"]

        cluster.create_topic("t", queue_count=1)
        cluster.wait_until_replicated()
        cluster.kill_site("south")
        send(cluster, [0])
        wait_until(lambda: last_index("broker-a-1") == last_index("broker-a-0"))
        cluster.partition(["broker-a-1"])
        send(cluster, [1])
        lose_east(cluster)
        cluster.kill_site("west")
        cluster.restart("broker-a-0")
        wait_until(lambda: exported(cluster))
        assert [line["body"] for line in exported(cluster)] == ["1"]

        cluster.restart("broker-a-2")
        cluster.switch_site("south", force=True)
        wait_until(lambda: list(cluster._home.path.glob("broker-a-0/old-*")))
        assert [line["body"] for line in exported(cluster)] == ["0", "1"]


def test_the_former_data_is_to_be_kept_until_the_replica_has_caught_up(cluster, caplog):
    """It may have the only intact copy of a record that the new site has kept."""
    cluster.restart("broker-a-0")
    wait_until(lambda: "rejoining after a forced switch" in caplog.text)
    assert "keep the former data until this replica has caught up" in caplog.text


def test_a_former_voter_does_not_evict_its_replacement_on_another_host(cluster, caplog):
    port = free_port_base()
    with Admin(nameserver=cluster.nameserver) as admin:
        admin.remove_replica("broker-a", "broker-a-0")
        addresses = f"127.0.0.1:{port}", f"127.0.0.1:{port + 1}"
        replaced = admin.add_replica("broker-a", "broker-a-0", *addresses, standby=True)
        with suppress(DLedgerError):  # it may learn of the switch only after its start
            cluster.restart("broker-a-0")
        wait_until(lambda: "another replica has taken the place" in caplog.text)
        assert admin.replicas("broker-a").members == replaced.members
    assert [line["body"] for line in exported(cluster)] == ["pay 100", "later"]
