"""Tests of the broker's VIP port (port - 2), used by old Java clients and the dashboard."""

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
async def test_the_vip_port_is_served_only_if_enabled(tmp_path, monkeypatch, wanted):
    base = free_port_base(4)  # the first port is the VIP port, so it is known to be free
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


def test_a_broker_starts_if_the_vip_port_is_in_use(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.server.VIP_DISTANCE", 0)  # collides with the main port

    async def run():
        async with single_broker(tmp_path, vip_port=True) as (_broker, client):
            await client.create_topic("t", 1)

    asyncio.run(run())
