"""What every connection to a server goes through before the port's own protocol.

The first byte tells a TLS client from one that speaks plain text: no protocol of ours begins with
it. Whoever speaks plain text is handed over at once, with its own transport, so that nothing stays
on its way; for the others a `TlsLayer` does the talking. Until then they are strangers, whose
number, time and handshakes are bounded. A balancer's connection says before all else whose it is.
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
from dledger.tls.connection_limits import StrangerLimits, Strangers
from dledger.tls.contexts import ClientCertificates, Renewed, server_context
from dledger.tls.diagnostics import Cause, HandshakeError
from dledger.tls.expiry import ExpiryWatch
from dledger.tls.proxy_protocol import Balancers, ProxiedTransport, read_header
from dledger.tls.self_signed import OwnCertificate
from dledger.tls.stream import MakeProtocol, TlsLayer

logger = logging.getLogger(__name__)

_TLS_RECORD = 0x16  # a handshake; as the length of a remoting frame it would be 369 MB
_SAID_AGAIN_S = 60.0
_SAID_MAX = 1000


class Stranger(Protocol):
    """A connection that has not shown yet that it is anybody's."""

    port: str  # what the port is for that it came to

    def abort(self) -> None:
        """Ends it, as it has to make room or the server stops."""
        ...


class Entrance:
    """Stands before the ports of one server. Belongs to the loop that it is used on."""

    def __init__(
        self,
        tls: TlsSection,
        *,
        directory: Path | None = None,
        names: Sequence[str] = (),
        limits: StrangerLimits | None = None,
        balancers: Iterable[str] = (),
    ) -> None:
        """Opens nothing yet.

        Args:
            tls: What the server's configuration says.
            directory: Where a certificate is kept that the server makes itself; None: nowhere.
            names: Hosts under which clients know this server, for that certificate.
            limits: For connections of strangers.
            balancers: Addresses and networks from which connections begin with a PROXY header.

        Raises:
            ConfigError: A balancer's address is none.
        """
        self._tls = tls
        self._own = OwnCertificate(directory, names)
        self.strangers: Strangers[Stranger] = Strangers(limits or StrangerLimits())
        self._balancers = Balancers(balancers)
        # By port and outcome: `done`, or a `Cause`.
        self.handshakes: Counter[tuple[str, str]] = Counter()
        self._said: dict[tuple[str, str, Cause], float] = {}
        self.expiry = ExpiryWatch(tls)

    def protect(
        self,
        make: MakeProtocol,
        port: str,
        *,
        protocols: Sequence[str] = (),
        make_refusal: MakeProtocol | None = None,
        is_balanced: bool = True,
        asks_itself: bool = False,
    ) -> MakeProtocol:
        """Returns what to give `create_server` instead of a factory of protocols.

        Args:
            make: Makes the port's own protocol, which is an `asyncio.Protocol`. It gets a
                transport as ever: the socket's own, or a `TlsLayer` (`get_extra_info` has
                `ssl_object` and `peercert` then).
            port: What the port is for, for logs and metrics: `remoting`, `grpc`, …
            protocols: Spoken there, for clients that ask (ALPN).
            make_refusal: Makes a protocol that tells plain text clients that only TLS is taken;
                by default they are cut off.
            is_balanced: Whether balancers bring clients here, or only look for themselves.
            asks_itself: Whether the port's protocol sees to it that a certificate was shown where
                that is required, as it lets some in without.

        Raises:
            ConfigError: The certificate or another file cannot be used.
        """
        tls = self._tls
        balancers = self._balancers if is_balanced else Balancers()
        certificates = None
        if tls.mode != "disabled":
            wanted = tls.client_certificates
            if asks_itself and wanted == "required":
                wanted = "optional"
            certificates = _Certificates(tls, self._own, wanted, protocols)
            self.expiry.look()
        door = _Door(self, port, make, make_refusal, certificates, balancers, tls.mode)
        return lambda: _Newcomer(door)

    def protect_raft(self, make: MakeProtocol) -> MakeProtocol:
        """Does the same for the port on which replicas talk: both sides show certificates.

        Raises:
            ConfigError: The certificate or another file cannot be used.
        """
        mode = self._tls.raft_mode
        if mode == "disabled":
            return make  # it bounds its strangers itself
        certificates = _Certificates(self._tls, self._own, "required", ())
        door = _Door(self, "raft", make, None, certificates, Balancers(), mode)
        return lambda: _Newcomer(door)

    async def send_away(self, port: str) -> None:
        """Closes the connections of a port's strangers, once it listens no more."""
        for stranger in [one for one in self.strangers if one.port == port]:
            stranger.abort()
        await asyncio.sleep(0)  # transports close their sockets at the loop's next turn

    def note(self, port: str, peer: tuple[str, int], error: HandshakeError | None) -> None:
        """Counts a handshake, and logs a refusal: once a minute for each host and cause."""
        self.handshakes[port, "done" if error is None else error.cause.value] += 1
        if error is None:
            if port != "raft":  # it has the same certificate, and an entrance of its own
                self.expiry.look()
            return
        now = asyncio.get_running_loop().time()
        key = (port, peer[0], error.cause)
        level = logging.DEBUG
        if now - self._said.get(key, -_SAID_AGAIN_S) >= _SAID_AGAIN_S:
            if len(self._said) >= _SAID_MAX:
                self._said.clear()
            self._said[key] = now
            level = logging.WARNING
        logger.log(level, "%s connection refused: %s %s", port, join_address(*peer), error)

    def metrics(self) -> Iterator[bytes]:
        """Yields the counts of handshakes in Prometheus' text form."""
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
    """What a port shows to those who want TLS."""

    def __init__(
        self,
        tls: TlsSection,
        own: OwnCertificate,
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
        self._renewed: Renewed | None = None
        if tls.certificate is not None:
            files = [tls.certificate, tls.key, tls.ca]
            self._renewed = Renewed(partial(self._make, tls.certificate), files)

    def context(self) -> ssl.SSLContext | None:
        """Returns the context for the next handshake; None: it has to be made first."""
        return self._made if self._renewed is None else self._renewed.context()

    async def make_own(self) -> ssl.SSLContext:
        """Returns a context with a certificate that nobody gave us.

        Raises:
            DLedgerError: It cannot be made.
        """
        self._made = await self._own.context(self._make)
        return self._made


class _Door(NamedTuple):
    """One port, and what is behind it."""

    entrance: Entrance
    port: str
    make: MakeProtocol
    make_refusal: MakeProtocol | None
    certificates: _Certificates | None  # None: TLS is nothing special here
    balancers: Balancers
    mode: Mode


class _Newcomer(asyncio.Protocol):
    """A connection of which nothing is known but its address."""

    def __init__(self, door: _Door) -> None:
        self.port = door.port
        self._door = door
        self._strangers = door.entrance.strangers
        self._peer = ("", 0)
        self._transport: Any = None
        self._timer: asyncio.TimerHandle | None = None
        self._making: asyncio.Task[None] | None = None
        self._header: bytes | None = None  # as far as it has come; None: there is none to come

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Joins the strangers; the oldest of them may have to go."""
        self._transport = transport
        peer = transport.get_extra_info("peername")
        if isinstance(peer, (tuple, list)) and len(peer) >= 2:
            self._peer = str(peer[0]), int(peer[1])
        if self._peer[0] in self._door.balancers:
            self._header = b""
        self._timer = asyncio.get_running_loop().call_later(
            self._strangers.limits.silent_s, self.abort
        )
        self._come()

    def data_received(self, data: bytes) -> None:
        """Looks at the first byte, which may come after a balancer's header."""
        if self._header is not None:
            data = self._take_header(self._header + data)
            if not data:
                return
        door = self._door
        if data[0] == _TLS_RECORD and door.certificates is not None:
            loop = asyncio.get_running_loop()
            wait_s = self._strangers.handshake_wait_s(self._peer[0], loop.time())
            context = door.certificates.context()
            if wait_s or context is None:
                self._transport.pause_reading()
                self._making = loop.create_task(self._secure_later(door.certificates, wait_s, data))
            else:
                self._secure(context, data)
        elif door.mode != "enforcing":
            self._hand_over(door.make(), data)
        else:
            text = "speaks plain text, but only TLS is taken here (tls.mode = enforcing)"
            self._report(HandshakeError(Cause.PLAIN, text))
            if door.make_refusal is None:
                self._transport.close()
            else:
                self._hand_over(door.make_refusal(), data)

    def connection_lost(self, exc: Exception | None) -> None:
        """Leaves without having said anything that counts."""
        self._leave()
        if self._making is not None:
            self._making.cancel()

    def abort(self) -> None:
        """Ends the connection."""
        self._leave()
        self._transport.abort()

    def _come(self) -> None:
        gone = self._strangers.came(self, self._peer[0])
        if gone is not None:
            gone.abort()

    def _take_header(self, data: bytes) -> bytes:
        """Takes whose connection this is; returns what follows the header."""
        self._header = data
        try:
            header = read_header(data)
        except ProtocolError as error:
            text = f"is among the balancers of this server, and {error}"
            self._report(HandshakeError(Cause.HEADER, text))
            self.abort()
            return b""
        if header is None:
            return b""
        self._header = None
        if header.client is not None:
            self._strangers.left(self, self._peer[0])
            self._peer = header.client
            self._transport = ProxiedTransport(self._transport, header.client)
            self._come()
        return data[header.size :]

    def _hand_over(self, protocol: Any, data: bytes) -> None:
        """Gives the connection to the protocol that goes on with it."""
        self._leave()
        self._transport.set_protocol(protocol)
        protocol.connection_made(self._transport)
        if not self._transport.is_closing():
            protocol.data_received(data)

    async def _secure_later(self, certificates: _Certificates, wait_s: float, data: bytes) -> None:
        if wait_s >= self._strangers.limits.handshake_s:
            self.abort()
            return
        await asyncio.sleep(wait_s)
        try:
            context = certificates.context() or await certificates.make_own()
        except DLedgerError as error:
            self._report(HandshakeError(Cause.OTHER, f"wants TLS, but {error}"))
            self.abort()
            return
        self._making = None
        self._transport.resume_reading()
        self._secure(context, data)

    def _secure(self, context: ssl.SSLContext, data: bytes) -> None:
        door = self._door
        timeout_s = self._strangers.limits.handshake_s
        layer = TlsLayer(
            context, door.make, self._on_handshake, timeout_s=timeout_s, on_gone=self._leave
        )
        # Among the strangers until it is let in or gone; the layer's deadline holds from here on.
        self._stop_waiting()
        self._transport.set_protocol(layer)
        layer.connection_made(self._transport)
        layer.data_received(data)

    def _on_handshake(self, error: HandshakeError | None) -> None:
        if error is None:
            self._leave()
        self._report(error)

    def _report(self, error: HandshakeError | None) -> None:
        self._door.entrance.note(self._door.port, self._peer, error)

    def _stop_waiting(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _leave(self) -> None:
        self._stop_waiting()
        self._strangers.left(self, self._peer[0])
