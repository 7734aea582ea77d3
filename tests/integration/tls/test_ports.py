"""TLS over real sockets: remoting and Raft ports, connection limits and rotation."""

from __future__ import annotations

import asyncio
import logging
import random
import ssl

import pytest

from broker.monitoring.metrics_server import MetricsServer
from dledger.errors import BrokerResponseError, ConnectFailedError, DLedgerError
from dledger.grpc.server import GrpcServer
from dledger.raft.interfaces import Identity, PeerEndpoint
from dledger.raft.transport import TcpTransport, TransportConfig
from dledger.remoting.client import RemotingClient
from dledger.remoting.error_responses import response_error
from dledger.remoting.server import RemotingServer
from dledger.tls.acceptor import Acceptor
from dledger.tls.config import TlsConfig, TlsSection
from dledger.tls.connection_limits import PendingConnectionLimits
from tests.support.certificates import EXPIRED_DAYS, Certificates
from tests.support.ports import free_port
from tests.support.remoting_peers import ScriptedHandler, echo, raw_peer, run
from tests.support.waiting import until
from tests.unit.raft.test_transport import HEARTBEAT, Receiver

pytestmark = pytest.mark.steady_time


@pytest.fixture(params=[False, True], ids=["asyncio", "uvloop"])
def fast_loop(request):
    return request.param


@pytest.fixture
def certificates(tmp_path):
    return Certificates(tmp_path / "cluster")


class Serving:
    """A remoting server behind an acceptor."""

    def __init__(self, tls: TlsSection, **more) -> None:
        self.handler = ScriptedHandler(echo)
        self.acceptor = Acceptor(tls, **more)
        self.server = RemotingServer(self.handler, acceptor=self.acceptor)

    async def __aenter__(self) -> str:
        await self.server.start("127.0.0.1", 0)
        return f"127.0.0.1:{self.server.port}"

    async def __aexit__(self, *_) -> None:
        await self.server.stop(0.2)


async def ask(address: str, tls: TlsConfig | None, body: bytes = b"hello", **more) -> bytes:
    client = RemotingClient(tls=tls, **more)
    try:
        answer = await client.request(address, 10, {"a": 1}, body, 30.0)
        if answer.code:
            raise response_error(answer, address)
        assert answer.ext == {"a": "1"}
        return answer.body
    finally:
        await client.close()


def warnings_of(caplog):
    return [r.getMessage() for r in caplog.records if r.levelno >= logging.WARNING]


# --- remoting: brokers and nameservers --------------------------------------------------------


@pytest.mark.parametrize("mode", ["permissive", "enforcing"])
def test_client_that_trusts_the_ca_is_served(certificates, mode, fast_loop):
    body = random.Random(3).randbytes(5_000_000)

    async def main():
        async with Serving(certificates.section(mode=mode)) as address:
            assert await ask(address, certificates.client, body) == body

    run(main, fast_loop=fast_loop)


def test_plaintext_and_tls_share_a_port(certificates, fast_loop):
    async def main():
        serving = Serving(certificates.section())
        async with serving as address:
            assert await ask(address, None) == b"hello"
            assert await ask(address, certificates.client) == b"hello"
            assert await ask(address, None, b"x" * 3_000_000) == b"x" * 3_000_000
            assert serving.acceptor.handshakes == {("remoting", "done"): 1}
            await until(lambda: not len(serving.acceptor.pending_connections))

    run(main, fast_loop=fast_loop)


def test_plaintext_client_gets_an_error_when_tls_is_enforced(certificates, fast_loop, caplog):
    async def main():
        serving = Serving(certificates.section(mode="enforcing"))
        async with serving as address:
            with pytest.raises(BrokerResponseError, match=r"this server requires TLS.*tls=True"):
                await ask(address, None)
            assert serving.handler.requests == []

    run(main, fast_loop=fast_loop)
    [warning] = warnings_of(caplog)
    assert "speaks plain text" in warning


def wrong_client(case: str, certificates: Certificates) -> tuple[TlsSection, TlsConfig, str]:
    """Return mismatched server and client settings and the expected client error."""
    client, other = certificates.client, Certificates(certificates.directory / "other")
    if case == "wrong CA":
        return certificates.section(), other.client, "certificate from an untrusted CA"
    if case == "system CA":
        return certificates.section(), TlsConfig(), "certificate from an untrusted CA"
    if case == "expired":
        expired = certificates.file("expired", days=EXPIRED_DAYS)
        return certificates.section(expired), client, "has expired: renew it"
    if case == "wrong host name":
        elsewhere = certificates.file("elsewhere", "elsewhere.example")
        return certificates.section(elsewhere), client, "not valid for 127.0.0.1"
    if case == "no certificate":
        section = certificates.section(client_certificates="required")
        return section, client, "requires a client certificate"
    assert case == "stranger's certificate"
    shown = TlsConfig(ca=certificates.ca, certificate=other.file("client"))
    section = certificates.section(client_certificates="required")
    return section, shown, "does not trust the CA of our certificate"


WRONG = [
    "wrong CA",
    "system CA",
    "expired",
    "wrong host name",
    "no certificate",
    "stranger's certificate",
]


@pytest.mark.parametrize("case", WRONG)
def test_client_error_explains_the_handshake_failure(certificates, case, fast_loop):
    section, client, text = wrong_client(case, certificates)

    async def main():
        serving = Serving(section)
        async with serving as address:
            with pytest.raises(ConnectFailedError, match=text):
                await ask(address, client)
            assert serving.handler.requests == []

    run(main, fast_loop=fast_loop)


def test_tls_client_detects_a_plaintext_server(certificates, fast_loop):
    async def main():
        async with Serving(TlsSection(mode="disabled")) as address:
            with pytest.raises(ConnectFailedError, match="speaks plain text"):
                await ask(address, certificates.client)
            assert await ask(address, certificates.client, plain_too=True) == b"hello"

    run(main, fast_loop=fast_loop)


def test_permissive_client_falls_back_on_an_untrusted_certificate(certificates, caplog):
    async def main():
        async with Serving(TlsSection()) as address:  # uses a self-signed certificate
            assert await ask(address, certificates.client, plain_too=True) == b"hello"
            with pytest.raises(ConnectFailedError, match="untrusted CA"):
                await ask(address, certificates.client)

    run(main)
    assert any("plain text with" in warning for warning in warnings_of(caplog))


def test_client_with_a_trusted_certificate_is_accepted(certificates):
    shown = TlsConfig(ca=certificates.ca, certificate=certificates.file("client"))

    async def main():
        async with Serving(certificates.section(client_certificates="required")) as address:
            assert await ask(address, shown) == b"hello"

    run(main)


def test_server_without_a_certificate_creates_a_self_signed_one(tmp_path, fast_loop):
    async def main():
        kept = None
        for _ in range(2):  # the second server reuses the certificate
            async with Serving(TlsSection(), directory=tmp_path, names=["mq"]) as address:
                assert not kept or (tmp_path / "own-certificate.pem").read_bytes() == kept
                answers = await asyncio.gather(
                    *(ask(address, TlsConfig(verify=False)) for _ in range(5))
                )
                assert answers == [b"hello"] * 5
                with pytest.raises(ConnectFailedError, match="untrusted CA"):
                    await ask(address, TlsConfig())
                path = tmp_path / "own-certificate.pem"
                assert await ask(address, TlsConfig(ca=path)) == b"hello"
                assert path.stat().st_mode & 0o777 == 0o600
                kept = path.read_bytes()
        async with Serving(TlsSection()) as address:  # not persisted
            assert await ask(address, TlsConfig(verify=False)) == b"hello"

    run(main, fast_loop=fast_loop)


@pytest.mark.parametrize("private", [False, True], ids=["plain", "TLS"])
def test_grpc_client_on_the_remoting_port_logs_the_grpc_port(certificates, private, caplog):
    async def main():
        serving = Serving(certificates.section())
        async with serving as address:
            serving.server.grpc_port = 8081
            host, _, port = address.rpartition(":")
            context = None
            if private:
                context = ssl.create_default_context(cafile=certificates.ca)
                context.set_alpn_protocols(["h2"])
            reader, writer = await asyncio.open_connection(host, int(port), ssl=context)
            if private:
                tls = writer.get_extra_info("ssl_object")
                assert tls.selected_alpn_protocol() == "h2"
            writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            assert await reader.read() == b""
            writer.close()

    run(main)
    [warning] = warnings_of(caplog)
    assert "gRPC client" in warning
    assert "port 8081" in warning


# --- pending connections ------------------------------------------------------------


def test_pending_connection_limits_do_not_affect_established_ones(certificates, caplog):
    limits = PendingConnectionLimits(connections_per_address_max=3, handshake_s=0.2, silent_s=0.4)

    async def main():
        serving = Serving(certificates.section(), limits=limits)
        async with serving as address, raw_peer(address) as known:
            known.request(10, 1)
            assert (await known.receive()).opaque == 1
            async with raw_peer(address) as first, raw_peer(address), raw_peer(address):
                async with raw_peer(address):
                    assert await first.receive() is None  # the oldest was evicted
                    assert len(serving.acceptor.pending_connections) == 3
                await until(lambda: not len(serving.acceptor.pending_connections))  # timed out
            async with raw_peer(address) as slow:
                slow.send(b"\x16\x03\x01\x02\x00\x01")  # an incomplete handshake
                assert await slow.receive() is None
            known.request(10, 2)
            assert (await known.receive()).opaque == 2

    run(main)
    eviction, timeout = warnings_of(caplog)
    assert "closing the oldest: source=127.0.0.1 pending=3" in eviction
    assert "handshake within 0.2 s" in timeout


@pytest.mark.parametrize("mode", ["disabled", "permissive"])
def test_silent_connections_time_out_on_every_port(mode):
    async def main():
        limits = PendingConnectionLimits(silent_s=0.2)
        acceptor = Acceptor(TlsSection(mode=mode), limits=limits)
        remoting = RemotingServer(ScriptedHandler(), acceptor=acceptor)
        grpc = GrpcServer("service", load=None, acceptor=acceptor)
        metrics = MetricsServer(list)
        await remoting.start("127.0.0.1", 0)
        await grpc.start("127.0.0.1", 0)
        await metrics.start("127.0.0.1", 0, acceptor)
        for server in (remoting, grpc, metrics):
            async with raw_peer(f"127.0.0.1:{server.port}") as silent:
                assert await asyncio.wait_for(silent.receive(), 30) is None
            await server.stop()
        assert not len(acceptor.pending_connections)

    run(main)


def test_handshakes_over_the_per_address_rate_wait_and_succeed(certificates):
    async def main():
        limits = PendingConnectionLimits(handshakes_per_address_s=10)
        async with Serving(certificates.section(), limits=limits) as address:
            begin = asyncio.get_running_loop().time()
            await asyncio.gather(*(ask(address, certificates.client) for _ in range(15)))
            assert asyncio.get_running_loop().time() - begin >= 0.4

    run(main)


# --- Raft -------------------------------------------------------------------------------------


class Replicas:
    """The Raft transports of one broker group, each with its own TLS settings."""

    def __init__(self, **settings: TlsSection) -> None:
        self.ports = {name: free_port() for name in settings}
        self.receivers = {name: Receiver() for name in settings}
        self.transports: dict[str, TcpTransport] = {}
        self.settings = settings

    async def start(self, *names: str) -> None:
        for name in names or self.settings:
            config = TransportConfig(
                cluster_name="c",
                group_name="g",
                replica_id=name,
                listen_host="127.0.0.1",
                listen_port=self.ports[name],
                retry_max_s=0.05,
                tls=self.settings[name],
            )
            place = f"127.0.0.1:{self.ports[name]}"
            receiver = self.receivers[name] = Receiver()
            receiver.identity = Identity(name, 0, f"directory-{name}", place)
            receiver.known = dict.fromkeys(self.ports, (0, ""))
            peers = {
                peer: PeerEndpoint(0, f"127.0.0.1:{port}")
                for peer, port in self.ports.items()
                if peer != name
            }
            self.transports[name] = TcpTransport(config, random.Random(1))
            await self.transports[name].start(receiver, peers)

    async def stop(self, *names: str) -> None:
        for name in names or list(self.transports):
            await self.transports.pop(name).stop()

    async def talk(self) -> None:
        """Check that every replica can send to every other replica."""
        for name, transport in self.transports.items():
            for peer in self.transports:
                if peer != name:
                    messages = self.receivers[peer].messages
                    messages.clear()
                    await until(lambda t=transport, p=peer: t.send(p, HEARTBEAT))
                    await until(lambda n=name, m=messages: n in [one for one, _ in m])

    def is_private(self, name: str, peer: str) -> bool:
        outgoing = self.transports[name]._outgoing[peer]
        return outgoing.transport.get_extra_info("ssl_object") is not None


def test_replicas_authenticate_each_other_with_cluster_certificates(certificates, fast_loop):
    async def main():
        section = certificates.section(mode="enforcing")
        replicas = Replicas(a=section, b=section)
        await replicas.start()
        try:
            await replicas.talk()
            assert replicas.is_private("a", "b")
            assert replicas.is_private("b", "a")
        finally:
            await replicas.stop()

    run(main, fast_loop=fast_loop)


def test_broker_group_migrates_to_tls_in_a_rolling_restart(certificates):
    """Running replicas stay connected at every step, so the quorum is never lost."""
    old = TlsSection(mode="disabled")
    moving, strict = certificates.section(), certificates.section(mode="enforcing")

    async def main():
        replicas = Replicas(a=old, b=old, c=old)
        await replicas.start()
        try:
            for settings in (moving, strict):
                for name in ("a", "b", "c"):
                    await replicas.stop(name)
                    replicas.settings[name] = settings
                    await replicas.start(name)
                    await replicas.talk()
            assert replicas.is_private("a", "b")
        finally:
            await replicas.stop()

    run(main)


UNTRUSTED_RAFT_PEERS = {
    "plain": "speaks plain text",
    "wrong CA": "certificate from an untrusted CA",
    "expired": "presents a certificate that has expired",
    "wrong host name": "shows no certificate for 127.0.0.1",
    "client's certificate": "shows no certificate for 127.0.0.1",
}


@pytest.mark.parametrize("case", UNTRUSTED_RAFT_PEERS)
def test_untrusted_raft_peer_is_rejected_with_one_warning(certificates, case, caplog):
    section = certificates.section(mode="enforcing")
    other = Certificates(certificates.directory / "other")
    stranger = {
        "plain": lambda: TlsSection(mode="disabled"),
        "wrong CA": lambda: TlsSection(
            certificate=other.file(), ca=certificates.ca, mode="enforcing"
        ),
        "expired": lambda: certificates.section(certificates.file("old", days=EXPIRED_DAYS)),
        "wrong host name": lambda: certificates.section(certificates.file("e", "elsewhere")),
        "client's certificate": lambda: certificates.section(client_file(certificates)),
    }[case]()

    async def main():
        replicas = Replicas(a=section, stranger=stranger)
        await replicas.start("a")
        good = len(warnings_of(caplog))
        assert not good
        await replicas.start("stranger")
        try:
            await until(lambda: any(UNTRUSTED_RAFT_PEERS[case] in w for w in warnings_of(caplog)))
            await asyncio.sleep(0.3)  # the peer reconnects every few milliseconds
            assert replicas.receivers["a"].messages == []
            assert replicas.receivers["a"].up == []
        finally:
            await replicas.stop()

    run(main)
    lines = [w for w in warnings_of(caplog) if UNTRUSTED_RAFT_PEERS[case] in w and "refused" in w]
    assert len(lines) == 1, lines


def client_file(certificates: Certificates):
    from dledger.tls.certificates import make_certificate

    path = certificates.directory / "client.pem"
    path.write_bytes(make_certificate(certificates.authority, "client").pem)
    return path


# --- certificate rotation -----------------------------------------------------------


def test_certificate_rotation_under_load_fails_no_request(certificates, fast_loop, caplog):
    """Cover short-lived and long-lived connections, and partially written files."""
    path = certificates.file()
    section = certificates.section(path, mode="enforcing")

    async def main():
        failures: list[DLedgerError] = []
        answered = 0
        over = False

        async def load(address: str, *, stay: bool) -> None:
            nonlocal answered
            client = RemotingClient(tls=certificates.client)
            while not over:
                try:
                    await client.request(address, 10, None, b"x", 30.0)
                    answered += 1
                except DLedgerError as error:
                    failures.append(error)
                if not stay:
                    await client.close()
                    client = RemotingClient(tls=certificates.client)
            await client.close()

        async with Serving(section) as address:
            tasks = [asyncio.create_task(load(address, stay=stay)) for stay in (True, False, False)]
            for _ in range(5):
                before = answered
                pem = certificates.issue("127.0.0.1").pem
                path.write_bytes(pem[:300])
                await until(lambda n=before: answered > n + 10)
                path.write_bytes(pem)
                await until(lambda n=before: answered > n + 20)
            over = True
            await asyncio.gather(*tasks)
        assert not failures, failures[:3]

    run(main, fast_loop=fast_loop)
    assert len([w for w in warnings_of(caplog) if "keeping the old ones" in w]) <= 5
