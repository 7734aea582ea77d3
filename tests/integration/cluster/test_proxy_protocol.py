"""Tests of the PROXY protocol for clients behind a load balancer."""

import asyncio
import contextlib
import logging
import struct

import pytest

from dledger.access.credentials import make_credentials, write_credentials
from dledger.errors import ConnectionLostError
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import ClientType
from dledger.remoting.client import RemotingClient
from dledger.remoting.server import RemotingServer
from dledger.tls.acceptor import Acceptor
from dledger.tls.connection_limits import PendingConnectionLimits
from jepsen_tests.grpc_client import connect
from tests.support.brokers import TestClient, single_broker
from tests.support.certificates import Certificates
from tests.support.remoting_peers import ScriptedHandler, echo, raw_peer, run
from tests.support.waiting import until

pytestmark = pytest.mark.steady_time

OWN = "127.0.0.2"  # the load balancer's address; clients and servers use 127.0.0.1
CLIENT = ("203.0.113.7", 4711)
TEXT = b"PROXY TCP4 203.0.113.7 10.0.0.1 4711 10911\r\n"
SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
BINARY = SIGNATURE + struct.pack(
    ">BBH4s4sHH3s", 0x21, 0x11, 15, bytes((203, 0, 113, 7)), bytes((10, 0, 0, 1)), 4711, 1, b"TLV"
)
CHECK = SIGNATURE + struct.pack(">BBH", 0x20, 0, 0)


@contextlib.asynccontextmanager
async def balancer(address, header):
    """Run a proxy that prefixes each connection with a header; yield its address."""
    host, port = address.split(":")
    open_writers = []

    async def pass_on(reader, writer):
        with contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(data)
                await writer.drain()
            writer.write_eof()

    async def serve(reader, writer):
        there, to_there = await asyncio.open_connection(host, int(port), local_addr=(OWN, 0))
        open_writers.extend((writer, to_there))
        to_there.write(header)
        await asyncio.gather(pass_on(reader, to_there), pass_on(there, writer))
        writer.close()
        to_there.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()
        for writer in open_writers:
            writer.close()
        await asyncio.sleep(0)


@contextlib.asynccontextmanager
async def serving(tls, **more):
    handler = ScriptedHandler(echo)
    acceptor = Acceptor(tls, balancers=[f"{OWN}/32"], **more)
    server = RemotingServer(handler, acceptor=acceptor)
    await server.start("127.0.0.1", 0)
    try:
        yield handler, acceptor, f"127.0.0.1:{server.port}"
    finally:
        await server.stop(0.2)


async def ask(address, tls=None):
    client = RemotingClient(tls=tls)
    try:
        return (await client.request(address, 10, {}, b"x" * 100_000, 20.0)).body
    finally:
        await client.close()


@pytest.mark.parametrize("fast_loop", [False, True], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("mode", ["disabled", "permissive", "enforcing"])
def test_the_server_takes_the_client_address_from_the_proxy_header(tmp_path, mode, fast_loop):
    certificates = Certificates(tmp_path)

    async def main():
        section = certificates.section(mode=mode)
        tls = None if mode == "disabled" else certificates.client
        async with serving(section) as (handler, acceptor, address):
            for header, expected in ((TEXT, CLIENT), (BINARY, CLIENT), (CHECK, None)):
                async with balancer(address, header) as balanced:
                    assert await ask(balanced, tls) == b"x" * 100_000
                seen = handler.requests[-1][0]
                if expected is None:  # the load balancer's own health check
                    assert seen.peer_host == OWN
                else:
                    assert (seen.peer_host, seen.peer_port) == expected
            assert await ask(address, tls) == b"x" * 100_000  # a direct connection
            assert handler.requests[-1][0].peer_host == "127.0.0.1"
            await until(lambda: not len(acceptor.pending_connections))

    run(main, fast_loop=fast_loop)


def test_only_balancers_may_send_a_proxy_header_and_they_must(tmp_path, caplog):
    async def main():
        async with serving(Certificates(tmp_path).section()) as (handler, _, address):
            async with raw_peer(address) as liar:
                liar.send(TEXT)
                liar.request(10, 1)
                assert await liar.receive() is None
            async with balancer(address, b"") as balanced:
                with pytest.raises(ConnectionLostError):
                    await ask(balanced)
            assert handler.requests == []

    run(main)
    warnings = [r.getMessage() for r in caplog.records if r.levelno >= logging.WARNING]
    assert len(warnings) == 2
    assert "malformed frame" in warnings[0]
    assert OWN in warnings[1]
    assert "sends no PROXY header" in warnings[1]


def test_pending_connections_are_limited_by_client_address(tmp_path):
    """One client's many connections must not lock out others behind the same balancer."""
    limits = PendingConnectionLimits(connections_per_address_max=2)

    def hosts(acceptor):
        return sorted(stranger._peer[0] for stranger in acceptor.pending_connections)

    async def main():
        async with (
            serving(Certificates(tmp_path).section(), limits=limits) as (_, known, address),
            balancer(address, TEXT) as one,
            balancer(address, TEXT.replace(b"203.0.113.7", b"203.0.113.8")) as other,
            raw_peer(other),
            raw_peer(one) as first,
        ):
            # Until its header is read, a connection counts against the balancer's address.
            await until(lambda: hosts(known) == ["203.0.113.7", "203.0.113.8"])
            async with raw_peer(one):
                await until(lambda: hosts(known) == ["203.0.113.7"] * 2 + ["203.0.113.8"])
                async with raw_peer(one):
                    assert await first.receive() is None
                    assert len(known.pending_connections) == 3

    run(main)


def test_the_audit_log_records_the_client_address(tmp_path, caplog):
    caplog.set_level(logging.INFO, "dledger.audit")
    path = tmp_path / "credentials.toml"
    write_credentials(path, make_credentials("root"))

    async def main():
        settings = {"grpc_port": 0, "balancers": [OWN], "access": {"credentials": str(path)}}
        async with single_broker(tmp_path, **settings) as (broker, _):
            async with balancer(broker.address, TEXT) as balanced:
                client = TestClient(balanced)
                assert (await client.send("t", b"x")).code == 16
                await client.close()
            async with balancer(f"127.0.0.1:{broker.grpc_port}", BINARY) as balanced:
                host, port = balanced.split(":")
                client = await connect(host, int(port))
                request = pb.HeartbeatRequest(client_type=ClientType.PRODUCER).SerializeToString()
                await client.call(
                    "/apache.rocketmq.v2.MessagingService/Heartbeat",
                    request,
                    {"x-mq-client-id": "c"},
                )
                client.close()
                await client.wait_closed()

    run(main)
    refused = [r.getMessage() for r in caplog.records if r.name == "dledger.audit"]
    assert len(refused) == 2
    assert all("from=203.0.113.7 " in line for line in refused)
