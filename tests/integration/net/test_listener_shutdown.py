"""Listener shutdown: no socket leaks, at any stage of accepting a connection."""

import asyncio
import contextlib
import gc
import random
import socket
import ssl
import warnings

import pytest
from msgspec.structs import replace

from broker.monitoring.metrics_server import MetricsServer
from dledger.grpc.server import GrpcLimits, GrpcServer
from dledger.net.sockets import close_listener
from dledger.raft.interfaces import Identity
from dledger.raft.transport import TcpTransport, TransportConfig
from dledger.remoting.server import RemotingServer, ServerConfig
from dledger.tls.acceptor import Acceptor
from dledger.tls.config import TlsSection
from tests.support.certificates import Certificates
from tests.support.ports import HOST, free_port
from tests.support.remoting_peers import ScriptedHandler, run
from tests.support.waiting import until

LOOP_ITERATIONS = range(8)  # accepting takes three loop iterations


class Bare:
    """A minimal listener that aborts connections immediately after `stop`."""

    def __init__(self):
        self.is_stopped = False
        self.made = 0

    async def start(self, port):
        self.server = await asyncio.get_running_loop().create_server(self.protocol, HOST, port)

    def protocol(self):
        owner = self

        class Refusing(asyncio.Protocol):
            def connection_made(self, transport):
                owner.made += 1
                if owner.is_stopped:
                    transport.abort()
                else:
                    asyncio.get_running_loop().call_soon(transport.abort)

        return Refusing()

    async def stop(self):
        self.is_stopped = True
        await close_listener(self.server)
        self.made_when_closed = self.made


class Raft:
    async def start(self, port, tls=None):
        config = TransportConfig(
            cluster_name="c",
            group_name="g",
            replica_id="a",
            listen_host=HOST,
            listen_port=port,
            tls=tls or TlsSection(),
        )
        self.transport = TcpTransport(config, random.Random(1))
        self.acceptor = self.transport._acceptor
        self.identity = Identity("a", 0, "directory-a")
        await self.transport.start(self, {})

    async def stop(self):
        await self.transport.stop()


class Remoting:
    async def start(self, port, tls=None):
        self.acceptor = tls and Acceptor(tls)
        self.server = RemotingServer(ScriptedHandler(), acceptor=self.acceptor)
        await self.server.start(HOST, port)

    async def stop(self):
        await self.server.stop(drain_s=0.05)


class Grpc:
    async def start(self, port, tls=None):
        self.acceptor = tls and Acceptor(tls)
        self.server = GrpcServer("s", asyncio.Event().wait, acceptor=self.acceptor)
        await self.server.start(HOST, port)

    async def stop(self):
        await self.server.stop(drain_s=0.05)


class Metrics:
    async def start(self, port, tls=None):
        self.acceptor = tls and Acceptor(tls)
        self.server = MetricsServer(lambda: [b""])
        await self.server.start(HOST, port, self.acceptor)

    async def stop(self):
        await self.server.stop()


def unclosed_after(party, turns, *, fast_loop):
    """Connect, stop after some loop iterations, and return the resource warnings."""

    async def main():
        port = free_port()  # not reused by others after the close
        await party.start(port)
        peer.connect((HOST, port))  # the kernel completes the handshake immediately
        for _ in range(turns):
            await asyncio.sleep(0)
        await party.stop()
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((HOST, port)).close()

    gc.freeze()  # ignore garbage left by other tests
    try:
        # The peer stays connected: the server must close the connection itself.
        with warnings.catch_warnings(record=True) as caught, socket.socket() as peer:
            warnings.simplefilter("always")
            run(main, fast_loop=fast_loop)
            gc.collect()
    finally:
        gc.unfreeze()
    return [str(warning.message) for warning in caught]


@pytest.mark.parametrize("fast_loop", [False, True], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("party", [Bare, Raft, Remoting, Grpc, Metrics])
@pytest.mark.parametrize("turns", LOOP_ITERATIONS)
def test_stop_leaks_no_accepted_socket(party, turns, fast_loop):
    assert unclosed_after(party(), turns, fast_loop=fast_loop) == []


@pytest.mark.parametrize("kind", ["remoting", "grpc"])
def test_lingering_rejected_peers_use_a_bounded_number_of_descriptors(monkeypatch, kind):
    monkeypatch.setattr(f"dledger.{kind}.server._REFUSED_MAX", 3)
    monkeypatch.setattr("dledger.remoting.server.REFUSAL_LINGER_S", 1000.0)
    monkeypatch.setattr("dledger.grpc.connection._CLOSE_TIMEOUT_S", 1000.0)
    if kind == "grpc":
        server = GrpcServer("s", asyncio.Event().wait, GrpcLimits(connections_max=1))
    else:
        server = RemotingServer(ScriptedHandler(), ServerConfig(connections_max=1))
        server._limits = replace(server._limits, close_timeout_s=1000.0)
    name = "joined" if kind == "grpc" else "_joined"
    join, sockets = getattr(server, name), []

    def note(connection, *more):
        sockets.append(connection._transport.get_extra_info("socket"))
        join(connection, *more)

    def still_open():
        return sum(each.fileno() != -1 for each in sockets)

    monkeypatch.setattr(server, name, note)

    async def main():
        await server.start(HOST, 0)
        with contextlib.ExitStack() as peers:
            for _ in range(10):
                peers.enter_context(socket.create_connection((HOST, server.port)))
            await until(lambda: len(sockets) == 10 and still_open() == 1 + 3, still_open)
            await server.stop(0)
            assert still_open() == 0

    run(main)


def client_hello():
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(incoming, outgoing, server_hostname="h")
    with pytest.raises(ssl.SSLWantReadError):
        tls.do_handshake()
    return outgoing.read()


PENDING_PEERS = {
    "silent": lambda: b"",
    "shaking hands": client_hello,
    "refused": lambda: b"\x16\x03\x01\x00\x04oops",  # lingers so the peer can read the alert
    "in its first frame": lambda: b"\x00\x00\x01\x00",
}


@pytest.mark.parametrize("fast_loop", [False, True], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize(
    ("party", "stranger"),
    [
        (party, stranger)
        for party in (Raft, Remoting, Grpc, Metrics)
        for stranger in PENDING_PEERS
        if party is Remoting or stranger != "in its first frame"
    ],
)
def test_stop_closes_pending_connections(tmp_path, monkeypatch, party, stranger, fast_loop):
    monkeypatch.setattr("dledger.tls.stream._LINGER_S", 1000.0)
    tls = Certificates(tmp_path).section(mode="permissive")
    server, said = party(), PENDING_PEERS[stranger]()

    async def main():
        loop, port = asyncio.get_running_loop(), free_port()
        await server.start(port, tls)
        pending_connections = server.acceptor.pending_connections
        with socket.create_connection((HOST, port)) as peer:
            peer.setblocking(False)
            await until(lambda: len(pending_connections) == 1)
            [silent] = pending_connections
            ours = silent._transport.get_extra_info("socket")
            peer.send(said)
            if said.startswith(b"\x16"):
                await loop.sock_recv(peer, 1)
            elif said:
                await until(lambda: silent not in pending_connections)
            assert ours.fileno() != -1
            await server.stop()
            assert (ours.fileno(), len(pending_connections)) == (-1, 0)

    run(main, fast_loop=fast_loop)


@pytest.mark.counts_turns
def test_accepted_sockets_have_a_protocol_when_the_listener_closes():
    made = []
    for turns in LOOP_ITERATIONS:
        bare = Bare()
        assert unclosed_after(bare, turns, fast_loop=False) == []
        assert bare.made == bare.made_when_closed
        made.append(bare.made)
    # If the listener closes very early, the kernel resets the peer. After that point, every
    # connection gets `connection_made`.
    assert made == sorted(made)
    assert made[-1] == 1


def test_closing_a_listener_is_idempotent():
    async def main():
        bare = Bare()
        await bare.start(0)
        await asyncio.gather(close_listener(bare.server), close_listener(bare.server))
        await close_listener(bare.server)

    run(main)
