"""Tests of the connections that a full nameserver reserves for replicas."""

import asyncio
from contextlib import AsyncExitStack

from dledger.codes import RequestCode, ResponseCode
from dledger.remoting import server
from dledger.remoting.client import RemotingClient
from nameserver.server import NameserverConfig, NameserverServer

QUERY, REGISTER = RequestCode.GET_BROKER_CLUSTER_INFO, RequestCode.REGISTER_BROKER


def test_a_full_nameserver_admits_a_bounded_number_of_replicas(monkeypatch):
    monkeypatch.setattr(server, "RESERVED_CONNECTIONS", 1)

    async def check():
        nameserver = NameserverServer(NameserverConfig(host="127.0.0.1", port=0, connections_max=1))
        await nameserver.start()

        async def is_admitted(code):
            client = RemotingClient()
            stack.push_async_callback(client.close)
            response = await client.request(f"127.0.0.1:{nameserver.port}", code)
            return response.code != ResponseCode.SYSTEM_BUSY

        async with AsyncExitStack() as stack, asyncio.timeout(30):
            stack.push_async_callback(nameserver.stop)
            admitted = [await is_admitted(code) for code in (QUERY, QUERY, REGISTER, REGISTER)]
            assert admitted == [True, False, True, False]
            await asyncio.gather(*(each.wait_closed() for each in nameserver._server._refused))
            assert len(nameserver.connections) == 2

    asyncio.run(check())
