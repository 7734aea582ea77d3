"""Tests of a cluster and its clients on IPv6 only."""

import asyncio
import errno
import socket

import pytest

from dledger import Message
from dledger.codes import RequestCode
from dledger.message import parse_offset_message_id
from dledger.net.addresses import join_address
from nameserver.server import NameserverConfig, NameserverServer
from tests.support.brokers import InspectableBroker, TestClient, config_for
from tests.support.cluster import Cluster
from tests.support.ports import free_ports
from tests.support.waiting import until

pytestmark = pytest.mark.steady_time


def has_ipv6():
    with socket.socket(socket.AF_INET6) as probe:
        return probe.connect_ex(("::1", 9)) != errno.EADDRNOTAVAIL


def test_a_group_and_its_clients_need_no_ipv4_address(tmp_path):
    if not has_ipv6():
        pytest.skip("this machine has no IPv6")
    ports = free_ports(7, "::1")
    entries = [
        {
            "id": f"broker-a-{number}",
            "address": f"[::1]:{ports[2 * number]}",
            "raft_address": f"[::1]:{ports[2 * number + 1]}",
        }
        for number in range(3)
    ]
    nameserver = f"[::1]:{ports[6]}"

    async def run():
        server = NameserverServer(NameserverConfig(host="::1", port=ports[6]))
        await server.start()
        brokers = {}
        for entry in entries:
            config = config_for(
                tmp_path, entry["id"], entries, listen_host="[::1]", nameservers=[nameserver]
            )
            broker = brokers[entry["id"]] = InspectableBroker(config)
            await broker.start()
        cluster = Cluster(brokers, nameserver)
        leader = await cluster.leader()
        await cluster.create_topic("t", queues=1)
        async with cluster.producer() as producer, cluster.consumer() as consumer:
            sent = await producer.send(Message("t", b"over IPv6"))
            task = asyncio.create_task(consumer.run(lambda message: got.append(message)))
            got = []
            await until(lambda: got, "the message is consumed")
            assert (got[0].body, got[0].message_id) == (b"over IPv6", sent.message_id)
            ip, port, offset = parse_offset_message_id(got[0].offset_message_id)
            assert join_address(ip, port) == leader.address
            client = TestClient(leader.address)
            found = await client.call(RequestCode.VIEW_MESSAGE_BY_ID, {"offset": offset})
            assert b"over IPv6" in found.body
            await client.close()
            consumer.stop()
            await task
        await asyncio.gather(*(broker.stop() for broker in brokers.values()))
        await server.stop()

    asyncio.run(run())
