"""Port - 2, where old Java clients and the dashboard look for a broker."""

import asyncio

import pytest

from dledger.errors import ConnectFailedError
from tests.support import brokers
from tests.support.brokers import TestClient, single_broker
from tests.support.ports import free_port_base


def vip_address(client):
    host, port = client.address.split(":")
    return host, int(port) - 2


@pytest.mark.parametrize("wanted", [True, False, None])
async def test_clients_are_served_there_if_wanted(tmp_path, monkeypatch, wanted):
    base = free_port_base(4)  # the first is port - 2: nobody else listens there
    monkeypatch.setattr(brokers, "free_ports", lambda _count: [base + 2, base + 3])
    async with single_broker(tmp_path, vip_port=wanted) as (_broker, client):
        await client.create_topic("t", 1)
        vip = TestClient("{}:{}".format(*vip_address(client)))
        if wanted:
            assert (await vip.send("t", b"x")).code == 0
        else:
            with pytest.raises(ConnectFailedError):
                await vip.send("t", b"x")
        await vip.close()


def test_a_broker_starts_where_that_port_is_taken(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.server.VIP_DISTANCE", 0)  # its own

    async def run():
        async with single_broker(tmp_path, vip_port=True) as (_broker, client):
            await client.create_topic("t", 1)

    asyncio.run(run())
