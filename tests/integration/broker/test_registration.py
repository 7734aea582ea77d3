"""Tests of the broker's registration with nameservers, including request counts and sizes."""

import asyncio
import contextlib
import time

import pytest

from dledger.codes import RequestCode
from nameserver.server import NameserverConfig, NameserverServer
from tests.support.brokers import TestClient, single_broker
from tests.support.ports import free_ports
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

RATE = 20_000


class Counted(NameserverServer):
    """A nameserver that records the size and sequence number of each registration."""

    def __init__(self, port, *, takes_changes=True):
        super().__init__(NameserverConfig(port=port))
        self.sizes, self.numbers = [], []
        self._takes_changes = takes_changes
        self._handle, self.handlers.handle = self.handlers.handle, self._note

    def _note(self, connection, command):
        if command.code == RequestCode.REGISTER_BROKER:
            self.sizes.append(len(command.body))
            self.numbers.append((command.ext["dlLife"], int(command.ext["dlNumber"])))
            if not self._takes_changes:
                command = _Older(connection, command)
                connection = command
        self._handle(connection, command)

    def topics(self):
        return set(self.handlers._routes.topics())


class _Older:
    """A connection and command proxy that hides support for incremental registration."""

    def __init__(self, connection, command):
        self._connection, self._command = connection, command
        self.id = connection.id

    def __getattr__(self, name):
        return getattr(self._command, name)

    def reply(self, _command, code=0, ext=None, remark=None, body=b""):
        ext = {name: value for name, value in (ext or {}).items() if name != "dlTakesChanges"}
        self._connection.reply(self._command, code, ext, remark, body)


@contextlib.asynccontextmanager
async def registered(directory, timing=None, **options):
    (port,) = free_ports(1)
    nameserver = Counted(port, **options)
    await nameserver.start()
    address = f"127.0.0.1:{port}"
    try:
        async with single_broker(directory, nameservers=[address], timing=timing) as (
            broker,
            client,
        ):
            await until(lambda: "TBW102" in nameserver.topics(), "the broker is registered")
            yield nameserver, broker, client
    finally:
        await nameserver.stop()


def test_registration_size_is_independent_of_the_topic_count(tmp_path):
    async def run():
        async with registered(tmp_path) as (nameserver, broker, client):
            names = {f"topic-{number}" for number in range(200)}
            await asyncio.gather(*(client.create_topic(name, 1) for name in names))
            await until(lambda: names <= nameserver.topics(), "all are known")
            assert sum(nameserver.sizes) < 200 * 1000
            nameserver.sizes.clear()
            await client.create_topic("another", 1)
            await until(lambda: "another" in nameserver.topics(), "it is known")
            await client.call(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "another"})
            await until(lambda: "another" not in nameserver.topics(), "it is gone")
            assert max(nameserver.sizes) < 1000
            assert nameserver.topics() == set(broker.store.topics)

    asyncio.run(run())


async def test_registrations_are_numbered_and_shutdown_unregisters(tmp_path):
    (port,) = free_ports(1)
    nameserver = Counted(port)
    nameserver.handlers.connection_lost = lambda _connection: None
    await nameserver.start()
    try:
        async with single_broker(tmp_path, nameservers=[f"127.0.0.1:{port}"]) as (_, client):
            await client.create_topic("t", 1)
            await until(lambda: "t" in nameserver.topics(), "it is known")
        assert nameserver.topics() == set()
    finally:
        await nameserver.stop()
    lives, numbers = zip(*nameserver.numbers, strict=True)
    assert len(set(lives) - {"0"}) == 1
    assert list(numbers) == sorted(set(numbers))


def test_a_nameserver_that_lost_the_topics_gets_a_full_registration(tmp_path):
    async def run():
        async with registered(tmp_path) as (nameserver, broker, client):
            await client.create_topic("t", 1)
            await until(lambda: "t" in nameserver.topics(), "it is known")
            nameserver.handlers._routes.unregister("broker-a", 0, broker.address)
            assert nameserver.topics() == set()
            await client.create_topic("u", 1)
            await until(lambda: nameserver.topics() == set(broker.store.topics), "all are")

    asyncio.run(run())


async def test_a_recreated_topic_keeps_its_route_after_a_late_deletion(tmp_path):
    async with registered(tmp_path, {"register_interval_s": 0.2}) as (nameserver, _, client):
        await client.create_topic("t", 1)
        await client.call(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "t"})
        await client.send("t", b"of a producer that still runs")
        await client.create_topic("later", 1)
        await until(lambda: {"t", "later"} <= nameserver.topics(), "it is known again")
        admin = TestClient(f"127.0.0.1:{nameserver.port}")
        assert (await admin.call(RequestCode.DELETE_TOPIC_IN_NAMESRV, {"topic": "t"})).code == 0
        await admin.close()
        await until(lambda: "t" in nameserver.topics(), "the broker's word counts")
        nameserver.sizes.clear()
        await until(lambda: len(nameserver.sizes) >= 2, "it registers on")
        assert max(nameserver.sizes) < 1000, "only changes, as before"


def test_an_older_nameserver_gets_rate_limited_full_registrations(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.cluster.registration.FULL_BYTES_PER_S", RATE)

    async def run():
        async with registered(tmp_path, takes_changes=False) as (nameserver, _broker, client):
            before, begin = len(nameserver.sizes), time.monotonic()
            for number in range(20):
                await client.create_topic(f"topic-{number}", 1)
            await until(lambda: "topic-19" in nameserver.topics(), "all are known")
            assert min(nameserver.sizes[before:]) > 1000
            assert sum(nameserver.sizes[before:-1]) < RATE * (time.monotonic() - begin)

    asyncio.run(run())
