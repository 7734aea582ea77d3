"""Every port of a broker and a nameserver that enforce TLS."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from pathlib import Path

import pytest

from broker.server import Broker
from dledger.remoting.commands import encode_request
from nameserver.server import NameserverConfig, NameserverServer
from tests.support.brokers import config_for, replica_entries
from tests.support.certificates import EXPIRED_DAYS, Certificates
from tests.support.remoting_peers import run
from tests.support.waiting import until

pytestmark = pytest.mark.steady_time

HTTP2 = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00"
# For each port: the first request, the ALPN protocol and the response prefix.
PORTS: dict[str, tuple[bytes, str | None, bytes]] = {
    "remoting": (encode_request(105, 1, {"topic": "none"}), None, b"\0"),
    "nameserver": (encode_request(105, 1, {"topic": "none"}), None, b"\0"),
    "metrics": (b"GET /metrics HTTP/1.1\r\n\r\n", "http/1.1", b"HTTP/1.1 200 OK"),
    "grpc": (HTTP2, "h2", b"\0\0"),
}


@contextlib.asynccontextmanager
async def servers(
    directory: Path, certificates: Certificates, certificate: Path, wanted: str = "none"
):
    """Start a broker and a nameserver and yield their ports by kind."""
    tls = {
        "mode": "enforcing",
        "certificate": str(certificate),
        "ca": str(certificates.ca),
        "client_certificates": wanted,
    }
    config = config_for(
        directory, "broker-a-0", replica_entries(1), tls=tls, metrics_port=0, grpc_port=0
    )
    section = certificates.section(certificate, mode="enforcing", client_certificates=wanted)
    nameserver = NameserverServer(NameserverConfig(port=0, tls=section))
    broker = Broker(config)
    await nameserver.start()
    await broker.start()
    await until(lambda: broker.raft.is_serving, "the broker serves")
    try:
        yield {
            "remoting": broker.port,
            "nameserver": nameserver.port,
            "metrics": broker.metrics_port,
            "grpc": broker.grpc_port,
        }
    finally:
        await broker.stop()
        await nameserver.stop()


async def talk(kind: str, port: int, context: ssl.SSLContext | None) -> bytes:
    """Return the start of a port's response, or no bytes if it disconnects."""
    says, protocol, _ = PORTS[kind]
    if context is not None:
        context.set_alpn_protocols([protocol] if protocol else ["none"])
    async with asyncio.timeout(30):
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
        try:
            writer.write(says)
            return await reader.read(4096)
        except ConnectionError:
            return b""
        finally:
            writer.transport.abort()


async def scrape(port: int, context: ssl.SSLContext) -> str:
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    writer.write(PORTS["metrics"][0])
    text = await reader.read()
    writer.close()
    return text.decode()


@pytest.mark.parametrize("case", ["good", "expired", "wrong host name"])
def test_every_port_presents_its_certificate_and_rejects_plaintext(tmp_path, case):
    certificates = Certificates(tmp_path / "certificates")
    stranger = Certificates(tmp_path / "stranger")
    certificate = {
        "good": lambda: certificates.file(),
        "expired": lambda: certificates.file(days=EXPIRED_DAYS),
        "wrong host name": lambda: certificates.file("elsewhere", "elsewhere.example"),
    }[case]()

    async def main():
        async with servers(tmp_path / "data", certificates, certificate) as ports:
            for kind, port in ports.items():
                trusting = ssl.create_default_context(cafile=certificates.ca)
                if case == "good":
                    assert (await talk(kind, port, trusting)).startswith(PORTS[kind][2]), kind
                    other = ssl.create_default_context(cafile=stranger.ca)
                    with pytest.raises(ssl.SSLCertVerificationError, match="unable to get local"):
                        await talk(kind, port, other)
                    plain = await talk(kind, port, None)
                    if kind == "metrics":
                        text = await scrape(port, trusting)
                        assert 'handshakes_total{port="remoting",outcome="done"} 1' in text
                        assert 'port="remoting",outcome="plain_text"} 1' in text
                    # Messaging clients get an error message. A scraper is only disconnected.
                    assert plain == b"" if kind == "metrics" else b"server requires TLS" in plain, (
                        kind
                    )
                else:
                    text = "expired" if case == "expired" else "IP address mismatch"
                    with pytest.raises(ssl.SSLCertVerificationError, match=text):
                        await talk(kind, port, trusting)

    run(main)


def test_only_health_probes_work_without_a_client_certificate(tmp_path):
    certificates = Certificates(tmp_path / "certificates")
    own = certificates.file()

    def client(certificate=None):
        context = ssl.create_default_context(cafile=certificates.ca)
        if certificate is not None:
            context.load_cert_chain(certificate)
        return context

    async def main():
        async with servers(tmp_path / "data", certificates, own, "required") as ports:
            for kind, port in ports.items():
                assert (await talk(kind, port, client(own))).startswith(PORTS[kind][2]), kind
                if kind != "metrics":
                    with contextlib.suppress(ssl.SSLError):
                        assert await talk(kind, port, client()) == b"", kind
            for path, status in (("/metrics", "401"), ("/live", "200"), ("/ready", "200")):
                reader, writer = await asyncio.open_connection(
                    "127.0.0.1", ports["metrics"], ssl=client()
                )
                writer.write(f"GET {path} HTTP/1.1\r\n\r\n".encode())
                assert (await reader.read())[9:12].decode() == status
                writer.close()

    run(main)
