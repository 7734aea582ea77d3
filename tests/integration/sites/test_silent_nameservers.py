"""The nameservers of a lost site, which come first in every list and refuse no connection."""

import asyncio
import socket
from contextlib import ExitStack, asynccontextmanager
from types import SimpleNamespace
from unittest import mock

import pytest
from kombu import Connection

from broker.grpc.topic_locations import TopicLocator
from broker.other_groups import OtherGroups
from broker.topics.remote_topics import topic_route
from cli.web.cluster_poller import RECHECK_S, Cluster, ClusterPoller
from dledger import AsyncAdmin, Message, Producer
from dledger.celery.cluster_client import CLUSTER_CLIENTS
from dledger.codes import RequestCode
from dledger.errors import RouteNotFoundError
from dledger.remoting.client import RemotingClient
from dledger.remoting.headers import GetTopicConfigHeader
from dledger.testing import LocalCluster
from nameserver.server import NameserverConfig, NameserverServer

SILENT_COUNT = 4


@pytest.fixture(scope="module")
def nameservers():
    with LocalCluster(replicas=1) as cluster, ExitStack() as stack:
        cluster.create_topic("t", queue_count=1)
        silent = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(SILENT_COUNT)
        ]
        yield [*(f"127.0.0.1:{each.getsockname()[1]}" for each in silent), cluster.nameserver]


@asynccontextmanager
async def empty_nameserver():
    server = NameserverServer(NameserverConfig(port=0))
    await server.start()
    try:
        yield f"127.0.0.1:{server.port}"
    finally:
        await server.stop()


def test_a_new_producer_sends(nameservers):
    with Producer("p", nameserver=nameservers) as producer:
        producer.send(Message("t", b"1"))


def test_celery_connects(nameservers):
    url = ";".join(f"dledger://{address}" for address in nameservers)
    try:
        with Connection(url, connect_timeout=4) as connection:  # Celery's default
            connection.ensure_connection(max_retries=0)
    finally:
        CLUSTER_CLIENTS.close()


async def test_the_console_checks_a_login_before_the_next_check_is_due(nameservers):
    poller = ClusterPoller(Cluster(nameservers=nameservers))
    try:
        async with asyncio.timeout(RECHECK_S):
            await poller.authenticate()
    finally:
        await poller.close()


@pytest.mark.parametrize("wanted", ["route", "leader"])
async def test_a_broker_looks_up_another_before_its_own_client_gives_up(nameservers, wanted):
    client = RemotingClient()
    config = SimpleNamespace(nameservers=nameservers, broker_name="broker-b")
    others = OtherGroups(SimpleNamespace(config=config), client)
    try:
        async with asyncio.timeout(3):
            if wanted == "route":
                assert await topic_route(client, nameservers, "t")
            else:
                assert await others.call("broker-a", RequestCode.GET_METADATA, None)
    finally:
        await client.close()


@pytest.mark.parametrize("wanted", ["route", "cluster", "topics"])
async def test_a_client_prefers_a_nameserver_with_registrations(nameservers, wanted):
    """The nameservers of a site that is being added have none until the replicas restart."""
    async with (
        empty_nameserver() as empty,
        AsyncAdmin(nameserver=[empty, nameservers[-1]]) as admin,
    ):
        found = await (admin.queues("t") if wanted == "route" else getattr(admin, wanted)())
        assert found.brokers if wanted == "cluster" else found


async def test_brokers_and_the_console_prefer_a_nameserver_with_registrations(nameservers):
    async with empty_nameserver() as empty:
        addresses, client = [empty, nameservers[-1]], RemotingClient()
        poller = ClusterPoller(Cluster(nameservers=addresses))
        context = SimpleNamespace(config=SimpleNamespace(nameservers=addresses))
        try:
            assert await topic_route(client, addresses, "t")
            code, header = RequestCode.GET_TOPIC_CONFIG, GetTopicConfigHeader(topic="t")
            assert await TopicLocator(context, client).request("broker-a", "t", code, header)
            await poller.authenticate()
        finally:
            await poller.close()
            await client.close()


async def test_a_slow_nameserver_is_awaited_if_the_next_has_no_registrations(nameservers):
    async with (
        empty_nameserver() as empty,
        AsyncAdmin(nameserver=[nameservers[-1], empty]) as admin,
    ):
        remoting = admin._session.remoting
        request, has_responded = remoting.request, asyncio.Event()

        async def paused(address, *arguments, **options):
            if address != empty:
                await has_responded.wait()
            response = await request(address, *arguments, **options)
            has_responded.set()
            return response

        with mock.patch.object(remoting, "request", paused):
            assert await admin.queues("t")


async def test_a_topic_is_missing_if_no_nameserver_has_registrations():
    async with empty_nameserver() as empty, AsyncAdmin(nameserver=empty) as admin:
        with pytest.raises(RouteNotFoundError):
            await admin.queues("t")
