"""First stage of every incoming connection: PROXY header, TLS detection and handshake.

The first byte distinguishes TLS from plaintext, because no supported protocol starts with 0x16. A
plaintext connection is passed to the port's protocol with its original transport, so it has no
further overhead. A TLS connection is wrapped in a `TlsLayer`. Until then the connection is pending,
and subject to limits on count, duration and handshake rate. Connections from load balancers must
start with a PROXY header.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from dledger.errors import DLedgerError, ProtocolError
from dledger.net.addresses import join_address
from dledger.tls.config import Mode, TlsSection
from dledger.tls.connection_limits import PendingConnectionLimits, PendingConnections
from dledger.tls.contexts import ClientCertificates, ReloadingContext, server_context
from dledger.tls.diagnostics import Cause, HandshakeError
from dledger.tls.expiry import ExpiryWatch
from dledger.tls.proxy_protocol import Balancers, ProxiedTransport, read_header
from dledger.tls.self_signed import SelfSignedCertificate
from dledger.tls.stream import MakeProtocol, TlsLayer

logger = logging.getLogger(__name__)

_TLS_RECORD = 0x16  # handshake record type; as a remoting frame length it would mean 369 MB
_WARNING_INTERVAL_S = 60.0
_WARNED_MAX = 1000


class PendingConnection(Protocol):
    """A connection that has not completed its handshake or first request."""

    port: str  # name of the port that accepted it

    def abort(self) -> None:
        """Abort the connection, on eviction or shutdown."""
        ...


class Acceptor:
    """Handler of PROXY headers and TLS handshakes for new connections on a server's ports.

    Use on one event loop.
    """

    def __init__(
        self,
        tls: TlsSection,
        *,
        directory: Path | None = None,
        names: Sequence[str] = (),
        limits: PendingConnectionLimits | None = None,
        balancers: Iterable[str] = (),
    ) -> None:
        """Create an acceptor.

        Args:
            tls: The server's TLS settings.
            directory: Where to store a self-signed certificate. With None it is not stored.
            names: Host names for the self-signed certificate.
            limits: Limits on pending connections.
            balancers: Addresses and networks whose connections start with a PROXY header.

        Raises:
            ConfigError: A load balancer address is invalid.
        """
        self._tls = tls
        self._own = SelfSignedCertificate(directory, names)
        self.pending_connections: PendingConnections[PendingConnection] = PendingConnections(
            limits or PendingConnectionLimits()
        )
        self._balancers = Balancers(balancers)
        # Keyed by port and outcome, which is `done` or a `Cause` value.
        self.handshakes: Counter[tuple[str, str]] = Counter()
        self._warned_at: dict[tuple[str, str, Cause], float] = {}
        self.expiry = ExpiryWatch(tls)

    def protect(
        self,
        make: MakeProtocol,
        port: str,
        *,
        protocols: Sequence[str] = (),
        make_refusal: MakeProtocol | None = None,
        is_balanced: bool = True,
        checks_certificates: bool = False,
    ) -> MakeProtocol:
        """Wrap a protocol factory for `create_server`.

        Args:
            make: Factory of the port's `asyncio.Protocol`. The protocol gets the socket's transport
                or a `TlsLayer`, whose `get_extra_info` provides `ssl_object` and `peercert`.
            port: Port name for logs and metrics, such as `remoting` or `grpc`.
            protocols: ALPN protocols to offer.
            make_refusal: Factory of a protocol that tells plaintext clients that TLS is required.
                By default they are disconnected.
            is_balanced: Whether load balancers forward clients to this port, and thus send PROXY
                headers.
            checks_certificates: Whether the port's protocol enforces required client certificates
                itself, because it exempts some requests.

        Raises:
            ConfigError: A certificate, key or CA file cannot be used.
        """
        tls = self._tls
        balancers = self._balancers if is_balanced else Balancers()
        certificates = None
        if tls.mode != "disabled":
            wanted = tls.client_certificates
            if checks_certificates and wanted == "required":
                wanted = "optional"
            certificates = _Certificates(tls, self._own, wanted, protocols)
            self.expiry.check()
        door = _Port(self, port, make, make_refusal, certificates, balancers, tls.mode)
        return lambda: _DetectingProtocol(door)

    def protect_raft(self, make: MakeProtocol) -> MakeProtocol:
        """Wrap the protocol factory of the Raft port, which uses mutual TLS.

        Raises:
            ConfigError: A certificate, key or CA file cannot be used.
        """
        mode = self._tls.raft_mode
        if mode == "disabled":
            return make  # the Raft transport limits its own pending connections
        certificates = _Certificates(self._tls, self._own, "required", ())
        door = _Port(self, "raft", make, None, certificates, Balancers(), mode)
        return lambda: _DetectingProtocol(door)

    async def close_pending(self, port: str) -> None:
        """Abort a port's connections that have not completed their handshake or first request.

        Call after closing the port's listener.
        """
        for connection in [one for one in self.pending_connections if one.port == port]:
            connection.abort()
        await asyncio.sleep(0)  # transports close their sockets in the next loop iteration

    def record_handshake(
        self, port: str, peer: tuple[str, int], error: HandshakeError | None
    ) -> None:
        """Count a handshake. Warn of a failure at most once a minute per port, host and cause."""
        self.handshakes[port, "done" if error is None else error.cause.value] += 1
        if error is None:
            if port != "raft":  # the Raft port has its own acceptor with the same certificate
                self.expiry.check()
            return
        now = asyncio.get_running_loop().time()
        key = (port, peer[0], error.cause)
        level = logging.DEBUG
        if now - self._warned_at.get(key, -_WARNING_INTERVAL_S) >= _WARNING_INTERVAL_S:
            if len(self._warned_at) >= _WARNED_MAX:
                self._warned_at.clear()
            self._warned_at[key] = now
            level = logging.WARNING
        logger.log(level, "%s connection refused: %s %s", port, join_address(*peer), error)

    def metrics(self) -> Iterator[bytes]:
        """Yield the handshake counters in the Prometheus text format."""
        name = "dledger_tls_handshakes_total"
        lines = [
            f"# HELP {name} TLS handshakes, and connections that were refused.",
            f"# TYPE {name} counter",
            *(
                f'{name}{{port="{port}",outcome="{outcome}"}} {count}'
                for (port, outcome), count in sorted(self.handshakes.items())
            ),
            "",
        ]
        yield "\n".join(lines).encode()


class _Certificates:
    """Provider of a port's TLS context."""

    def __init__(
        self,
        tls: TlsSection,
        own: SelfSignedCertificate,
        client_certificates: ClientCertificates,
        protocols: Sequence[str],
    ) -> None:
        self._make = partial(
            server_context,
            key=tls.key,
            ca=tls.ca,
            client_certificates=client_certificates,
            protocols=protocols,
        )
        self._own = own
        self._made: ssl.SSLContext | None = None
        self._renewed: ReloadingContext | None = None
        if tls.certificate is not None:
            files = [tls.certificate, tls.key, tls.ca]
            self._renewed = ReloadingContext(partial(self._make, tls.certificate), files)

    def context(self) -> ssl.SSLContext | None:
        """Return the TLS context for the next handshake.

        None means that `make_own` must first generate a self-signed certificate.
        """
        return self._made if self._renewed is None else self._renewed.context()

    async def make_own(self) -> ssl.SSLContext:
        """Create and return a context with a self-signed certificate.

        Raises:
            DLedgerError: The certificate cannot be created.
        """
        self._made = await self._own.context(self._make)
        return self._made


class _Port(NamedTuple):
    """Settings and protocol factories of one port."""

    acceptor: Acceptor
    port: str
    make: MakeProtocol
    make_refusal: MakeProtocol | None
    certificates: _Certificates | None  # None if TLS is disabled
    balancers: Balancers
    mode: Mode


class _DetectingProtocol(asyncio.Protocol):
    """Initial protocol of a connection. It reads the PROXY header and detects TLS."""

    def __init__(self, door: _Port) -> None:
        self.port = door.port
        self._port_config = door
        self._pending = door.acceptor.pending_connections
        self._peer = ("", 0)
        self._transport: Any = None
        self._timer: asyncio.TimerHandle | None = None
        self._making: asyncio.Task[None] | None = None
        self._header: bytes | None = None  # partial PROXY header; None if none is expected

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Count the new connection against the limits, which may abort an older one."""
        self._transport = transport
        peer = transport.get_extra_info("peername")
        if isinstance(peer, (tuple, list)) and len(peer) >= 2:
            self._peer = str(peer[0]), int(peer[1])
        if self._peer[0] in self._port_config.balancers:
            self._header = b""
        self._timer = asyncio.get_running_loop().call_later(
            self._pending.limits.silent_s, self.abort
        )
        self._register()

    def data_received(self, data: bytes) -> None:
        """Choose TLS or plaintext from the first byte after any PROXY header."""
        if self._header is not None:
            data = self._take_header(self._header + data)
            if not data:
                return
        door = self._port_config
        if data[0] == _TLS_RECORD and door.certificates is not None:
            loop = asyncio.get_running_loop()
            wait_s = self._pending.handshake_wait_s(self._peer[0], loop.time())
            context = door.certificates.context()
            if wait_s or context is None:
                self._transport.pause_reading()
                self._making = loop.create_task(self._secure_later(door.certificates, wait_s, data))
            else:
                self._secure(context, data)
        elif door.mode != "enforcing":
            self._switch_protocol(door.make(), data)
        else:
            text = "speaks plain text, but this server requires TLS (tls.mode = enforcing)"
            self._report(HandshakeError(Cause.PLAIN, text))
            if door.make_refusal is None:
                self._transport.close()
            else:
                self._switch_protocol(door.make_refusal(), data)

    def connection_lost(self, exc: Exception | None) -> None:
        """Stop tracking the connection, and cancel its handshake if that is still waiting."""
        self._leave()
        if self._making is not None:
            self._making.cancel()

    def abort(self) -> None:
        """Abort the connection."""
        self._leave()
        self._transport.abort()

    def _register(self) -> None:
        evicted = self._pending.add(self, self._peer[0])
        if evicted is not None:
            evicted.abort()

    def _take_header(self, data: bytes) -> bytes:
        """Parse the PROXY header, adopt its client address and return the remaining bytes."""
        self._header = data
        try:
            header = read_header(data)
        except ProtocolError as error:
            text = f"is configured as a load balancer of this server, but {error}"
            self._report(HandshakeError(Cause.HEADER, text))
            self.abort()
            return b""
        if header is None:
            return b""
        self._header = None
        if header.client is not None:
            self._pending.left(self, self._peer[0])
            self._peer = header.client
            self._transport = ProxiedTransport(self._transport, header.client)
            self._register()
        return data[header.size :]

    def _switch_protocol(self, protocol: Any, data: bytes) -> None:
        """Switch the transport to `protocol` and replay the bytes already read."""
        self._leave()
        self._transport.set_protocol(protocol)
        protocol.connection_made(self._transport)
        if not self._transport.is_closing():
            protocol.data_received(data)

    async def _secure_later(self, certificates: _Certificates, wait_s: float, data: bytes) -> None:
        if wait_s >= self._pending.limits.handshake_s:
            self.abort()
            return
        await asyncio.sleep(wait_s)
        try:
            context = certificates.context() or await certificates.make_own()
        except DLedgerError as error:
            self._report(HandshakeError(Cause.OTHER, f"requests TLS, but {error}"))
            self.abort()
            return
        self._making = None
        self._transport.resume_reading()
        self._secure(context, data)

    def _secure(self, context: ssl.SSLContext, data: bytes) -> None:
        door = self._port_config
        timeout_s = self._pending.limits.handshake_s
        layer = TlsLayer(
            context, door.make, self._on_handshake, timeout_s=timeout_s, on_gone=self._leave
        )
        # The connection stays pending during the handshake, which has its own timeout.
        self._stop_waiting()
        self._transport.set_protocol(layer)
        layer.connection_made(self._transport)
        layer.data_received(data)

    def _on_handshake(self, error: HandshakeError | None) -> None:
        if error is None:
            self._leave()
        self._report(error)

    def _report(self, error: HandshakeError | None) -> None:
        self._port_config.acceptor.record_handshake(self._port_config.port, self._peer, error)

    def _stop_waiting(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _leave(self) -> None:
        self._stop_waiting()
        self._pending.left(self, self._peer[0])
