"""TCP transport for Raft messages, with one connection per direction, dialled by the sender.

A connection starts with a hello that names the cluster, the group, the sender and receiver with
their incarnations, and the sender's data directory. The response names the receiver's directory.
Unknown replicas are refused, and removed replicas are told that they were removed. After a forced
switch, a refusal ends with a tab and the receiver's origin, from which the sender learns of the
switch. With TLS, each side presents a cluster certificate for the host of its Raft address.

A peer's new connection replaces its old one, so messages from two connections never interleave.
Messages are dropped while a send buffer exceeds `buffer_bytes_max`; the engine later resends them
from the log.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import random as random_module
import socket
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Annotated, Any

import msgspec

from dledger.errors import (
    ConfigError,
    DLedgerError,
    ForeignReplicaError,
    PeerRefusedError,
    ProtocolError,
    ReplicaRemovedError,
    ReplicaReplacedError,
    ReplicationError,
    StoreError,
    invariant,
)
from dledger.group_origin import GroupOrigin, decode_origin, encode_origin
from dledger.net.addresses import plain_host, split_address
from dledger.net.dns import dns_timeout_reason
from dledger.net.sockets import close_listener, keep_alive
from dledger.raft.interfaces import Identity, PeerEndpoint, TransportReceiver
from dledger.raft.member_configuration import MEMBERS_MAX
from dledger.raft.messages import MessageDecoder, decode_message, encode_message
from dledger.tls.acceptor import Acceptor
from dledger.tls.config import TlsSection
from dledger.tls.diagnostics import NO_TLS_YET, Cause, HandshakeError
from dledger.tls.dialer import Dialer
from dledger.tls.hostnames import matches_host

logger = logging.getLogger(__name__)

HELLO_VERSION = 2
HELLO_BYTES_MAX = 4096
DIRECTORY_ID_CHARS_MAX = 64


class Hello(msgspec.Struct, frozen=True, kw_only=True):
    """The first message on a connection: a four-byte length and a msgpack map.

    Unknown fields are ignored. Older releases omit `level` and the fields after it.
    """

    version: int = HELLO_VERSION
    cluster: str
    group: str
    sender: str = msgspec.field(name="from")
    incarnation: int
    directory: Annotated[str, msgspec.Meta(max_length=DIRECTORY_ID_CHARS_MAX)]
    raft_address: str
    receiver: str = msgspec.field(name="to")
    to_incarnation: int
    level: int = 0
    founders: tuple[str, ...] = ()
    address: str = ""
    dialled: str = ""  # the address that the sender dialled
    origin: GroupOrigin | None = None
    last_term: int = 0
    to_directory: Annotated[str, msgspec.Meta(max_length=DIRECTORY_ID_CHARS_MAX)] = ""
    is_superseded: bool = False

    def encode(self) -> bytes:
        """Return the encoded hello with its length prefix."""
        payload = msgspec.msgpack.encode(self)
        return len(payload).to_bytes(4, "big") + payload

    def identity(self) -> Identity:
        """Return the identity that the sender claims."""
        return Identity(
            self.sender,
            self.incarnation,
            self.directory,
            self.raft_address,
            self.level,
            self.founders,
            self.address,
            self.origin,
            self.to_incarnation,
            self.last_term,
            self.to_directory,
            is_superseded=self.is_superseded,
        )

    def check(self, cluster: str, group: str, receiver: str) -> None:
        """Raise ProtocolError unless the version, cluster, broker group and receiver match."""
        for name, found, expected in (
            ("version", self.version, HELLO_VERSION),
            ("cluster", self.cluster, cluster),
            ("group", self.group, group),
        ):
            if found != expected:
                raise ProtocolError(
                    f"the peer's Raft hello has {name} {found!r}, expected {expected!r}"
                )
        if self.receiver != receiver:
            raise ProtocolError(
                f"{self.sender} expects replica {self.receiver} here, but this is {receiver}: "
                "two replicas have the same name, or an address in the configuration is wrong"
            )


def decode_hello(payload: bytes) -> Hello:
    """Decode a hello, given without its length prefix.

    Raises:
        ProtocolError: The payload is malformed.
    """
    try:
        return _decode(payload)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ProtocolError(f"malformed Raft hello: {error}") from error


_decode = msgspec.msgpack.Decoder(Hello).decode


UNREACHABLE_WARNING_S = 5.0  # no warning for a peer that merely starts a little later

# The first word of a refusal, and the error that it raises on the dialling side.
_REFUSALS: dict[str, type[ReplicationError]] = {
    "refused": PeerRefusedError,
    "removed": ReplicaRemovedError,
    "replaced": ReplicaReplacedError,
    "foreign": ForeignReplicaError,
}


@dataclass(frozen=True, kw_only=True)
class TransportConfig:
    """Identity, addresses and limits of a replica's transport.

    Attributes:
        cluster_name: Must be equal on both sides of a connection.
        group_name: The broker name. Must also be equal on both sides.
        replica_id: This replica's name.
        listen_host: The address to listen on.
        listen_port: The port to listen on; 0 picks a free port.
        buffer_bytes_max: Send buffer limit per peer. Further messages are dropped.
        strangers_max: Maximum connections awaiting a hello. Beyond it the oldest is closed.
        retry_max_s: Upper bound of the random delay before reconnecting.
        connect_timeout_s: Timeout for connecting and for the hello, on both sides.
        user_timeout_ms: A connection with data unacknowledged for this long is closed, so that
            recovery from a partition does not wait for TCP's retransmission back-off.
        tls: The certificates, and whether plaintext is allowed during a rolling move to TLS.
    """

    cluster_name: str
    group_name: str
    replica_id: str
    listen_host: str
    listen_port: int
    buffer_bytes_max: int = 16 * 1024 * 1024
    strangers_max: int = 64
    retry_max_s: float = 0.2
    connect_timeout_s: float = 1.0
    user_timeout_ms: int = 3_000
    tls: TlsSection = field(default_factory=lambda: TlsSection(mode="disabled"))


class TcpTransport:
    """The TCP implementation of `RaftTransport`."""

    def __init__(self, config: TransportConfig, random: random_module.Random) -> None:
        self._config = config
        self._random = random
        self._receiver: TransportReceiver | None = None
        self._acceptor = Acceptor(config.tls)
        self._server: asyncio.Server | None = None
        self._peers: dict[str, PeerEndpoint] = {}
        self._dialers: dict[str, asyncio.Task[None]] = {}
        self._logged_errors: dict[str, str] = {}  # last logged connection error per peer
        self._missing: dict[str, float] = {}  # when each peer became unreachable
        self._outgoing: dict[str, _Outgoing] = {}
        self._incoming: dict[str, _Incoming] = {}
        self._accepted: dict[_Incoming, None] = {}
        self._pending_connections: dict[_Incoming, asyncio.TimerHandle] = {}  # oldest first
        self._recent_refusals: deque[str] = deque(maxlen=MEMBERS_MAX)
        self._dialer = Dialer()
        self._stopped = False

    @property
    def replica_id(self) -> str:
        """This replica's name."""
        return self._config.replica_id

    @property
    def silent_s(self) -> float:
        """The time after which an unresponsive peer's connection is closed."""
        return self._config.user_timeout_ms / 1000

    @property
    def listen_port(self) -> int:
        """The port bound by `start`."""
        if self._server is None:
            return self._config.listen_port
        return int(self._server.sockets[0].getsockname()[1])

    async def start(self, receiver: TransportReceiver, peers: Mapping[str, PeerEndpoint]) -> None:
        """Start listening and dialling the peers.

        Raises:
            OSError: The address cannot be bound.
            ConfigError: A certificate cannot be used.
        """
        config, tls = self._config, self._config.tls
        self._receiver = receiver
        mode = tls.raft_mode
        self._dialer = Dialer(
            tls.for_dialing(mode), plain_after=NO_TLS_YET if mode == "permissive" else ()
        )
        make = self._acceptor.protect_raft(lambda: _Incoming(self))
        self._server = await asyncio.get_running_loop().create_server(
            make, plain_host(config.listen_host), config.listen_port
        )
        self.set_peers(peers)

    def set_peers(self, peers: Mapping[str, PeerEndpoint]) -> None:
        """Replace the set of peers, closing the connections to removed ones.

        A peer with a new incarnation or address is reported as down and redialled, unless it is
        already connected at the new address.
        """
        loop = asyncio.get_running_loop()
        gone: list[tuple[str, _Outgoing]] = []
        for peer_id in [
            name for name in self._peers if not self._is_same_endpoint(name, peers.get(name))
        ]:
            self._dialers.pop(peer_id).cancel()
            self._logged_errors.pop(peer_id, None)
            incoming = self._incoming.pop(peer_id, None)
            if incoming is not None:
                incoming.abort()
            outgoing = self._outgoing.get(peer_id)
            if outgoing is not None:
                outgoing.abort()
                gone.append((peer_id, outgoing))
        self._peers = dict(peers)
        for peer_id in self._peers:
            if peer_id not in self._dialers:
                dialing = self._keep_connected(peer_id)
                self._dialers[peer_id] = loop.create_task(dialing, name=f"raft-dial-{peer_id}")
        for peer_id, outgoing in gone:
            self._down(peer_id, outgoing, reset=False)

    def _is_same_endpoint(self, peer_id: str, endpoint: PeerEndpoint | None) -> bool:
        """Return whether the existing connection is still valid for a peer's new endpoint."""
        before, outgoing = self._peers[peer_id], self._outgoing.get(peer_id)
        if endpoint is None or endpoint.incarnation != before.incarnation:
            return False
        is_reached = outgoing is not None and outgoing.address == endpoint.raft_address
        return is_reached or endpoint.raft_address == before.raft_address

    async def stop(self) -> None:
        """Close the listener and all connections."""
        self._stopped = True
        if self._server is not None:
            await close_listener(self._server)
            await self._acceptor.close_pending("raft")
        dialers = list(self._dialers.values())
        for dialer in dialers:
            dialer.cancel()
        await asyncio.gather(*dialers, return_exceptions=True)
        for outgoing in list(self._outgoing.values()):
            outgoing.abort()
        for incoming in list(self._accepted):
            incoming.abort()
        if self._server is not None:
            await self._server.wait_closed()

    def send(self, peer_id: str, message: dict[str, Any]) -> bool:
        """Send a message. Return False if the peer is disconnected or its buffer is full."""
        outgoing = self._outgoing.get(peer_id)
        if outgoing is None or outgoing.buffered_bytes() > self._config.buffer_bytes_max:
            return False
        outgoing.write(encode_message(message))
        return True

    def buffered_bytes(self, peer_id: str) -> int:
        """Return the number of bytes in the peer's send buffer."""
        outgoing = self._outgoing.get(peer_id)
        return 0 if outgoing is None else outgoing.buffered_bytes()

    def peer_level(self, peer_id: str) -> int | None:
        """Return the feature level in the hello of a peer's current connection, or None."""
        incoming = self._incoming.get(peer_id)
        return None if incoming is None else incoming.level

    async def _keep_connected(self, peer_id: str) -> None:
        failures = 0
        while True:
            endpoint = self._peers[peer_id]
            known = (endpoint.raft_address, *endpoint.others)
            text = known[failures % len(known)]
            failures += 1
            outgoing = _Outgoing(text, self._hello(peer_id, endpoint.incarnation, text))
            try:
                address = split_address(text)
                if address is None:
                    raise ConfigError("raft_address", text, "must be host:port")
                async with asyncio.timeout(self._config.connect_timeout_s):
                    await self._dialer.connect(partial(_same, outgoing), *address)
                    _tune_socket(outgoing.transport, self._config.user_timeout_ms)
                    directory_id = await outgoing.accepted
                self._require_receiver().admit(
                    Identity(peer_id, endpoint.incarnation, directory_id)
                )
                self._require_receiver().on_reached(peer_id, text)
                self._outgoing[peer_id] = outgoing
                self._missing.pop(peer_id, None)
                failures = 0
                self._up(peer_id)
                reset = await outgoing.lost
                self._down(peer_id, outgoing, reset=reset)
            except ReplicationError as error:
                self._log_error_once(peer_id, error)
                if outgoing.origin is not None:
                    self._require_receiver().on_origin(outgoing.origin)
                if outgoing.refusal is not None:
                    self._require_receiver().on_refused(peer_id, outgoing.refusal)
            except (OSError, ProtocolError, StoreError) as error:  # a timeout is an OSError
                if isinstance(error, HandshakeError) and error.cause is not Cause.CLOSED:
                    self._log_error_once(peer_id, error)
                logger.debug(
                    "outgoing Raft connection failed: replica=%s reason=%s", peer_id, error
                )
                self._warn_if_unreachable(peer_id, known, str(error) or dns_timeout_reason(text))
            except Exception as error:  # only cancellation may end the dial loop
                self._log_error_once(peer_id, error)
            finally:
                outgoing.abort()
                self._down(peer_id, outgoing, reset=False)  # no effect if already reported
            await asyncio.sleep(self._random.uniform(0.02, self._config.retry_max_s))

    def _require_receiver(self) -> TransportReceiver:
        invariant(self._receiver is not None, "the transport has no receiver")
        return self._receiver  # type: ignore[return-value]

    def _log_error_once(self, peer_id: str, error: Exception) -> None:
        """Log a connection error, unless it repeats the previous one for this peer."""
        if self._logged_errors.get(peer_id) != str(error):
            self._logged_errors[peer_id] = str(error)
            text = f"it {error}" if isinstance(error, HandshakeError) else error
            logger.warning(
                "cannot establish a Raft connection: replica=%s reason=%s", peer_id, text
            )

    def _warn_if_unreachable(self, peer_id: str, known: Sequence[str], why: str) -> None:
        """Warn once when a peer has been unreachable for `UNREACHABLE_WARNING_S`."""
        now = asyncio.get_running_loop().time()
        since = self._missing.setdefault(peer_id, now)
        if now - since >= UNREACHABLE_WARNING_S:
            self._missing[peer_id] = math.inf  # already warned
            logger.warning(
                "replica %s cannot be reached at %s: %s. Does it run, does it listen there "
                "(listen_host), and does a firewall let the port through?",
                peer_id,
                " or ".join(known),
                why or "no answer",
            )

    def _hello(self, peer_id: str, incarnation: int, dialled: str) -> bytes:
        config, own = self._config, self._require_receiver().identity
        met_incarnation, met_directory = own.met.get(peer_id, (None, ""))
        hello = Hello(
            cluster=config.cluster_name,
            group=config.group_name,
            sender=own.replica_id,
            incarnation=own.incarnation,
            directory=own.directory_id,
            raft_address=own.raft_address,
            receiver=peer_id,
            to_incarnation=incarnation,
            level=own.level or 0,
            founders=own.founders,
            address=own.address,
            dialled=dialled,
            origin=own.origin,
            last_term=own.last_term,
            to_directory=met_directory if met_incarnation == incarnation else "",
            is_superseded=own.is_superseded,
        )
        return hello.encode()

    def check_hello(self, payload: bytes, certificate: Mapping[str, Any] | None = None) -> str:
        """Validate the first message of a Raft connection (the hello); return the sender's ID.

        Args:
            payload: The hello without its length prefix.
            certificate: The peer's certificate; None on a plaintext connection.

        Raises:
            ProtocolError: The hello is malformed, is for another broker group or replica, or does
                not match the certificate.
            ReplicationError: The sender is not accepted as a member of the broker group, or
                expects another incarnation (a rebuilt replica with this replica's name).
        """
        config, hello = self._config, decode_hello(payload)
        hello.check(config.cluster_name, config.group_name, config.replica_id)
        if certificate is not None:
            # The CA may also sign client certificates, so require one for the sender's Raft host.
            endpoint = split_address(hello.raft_address)
            if endpoint is None or not matches_host(certificate, endpoint[0]):
                text = (
                    f"{hello.sender} shows no certificate for {hello.raft_address}, its "
                    "Raft address"
                )
                raise ProtocolError(text)
        self._require_receiver().admit(hello.identity())
        own = self._require_receiver().identity
        if hello.to_incarnation != own.incarnation:
            raise PeerRefusedError(
                f"replica {own.replica_id} is incarnation {own.incarnation}, but the peer "
                f"expected incarnation {hello.to_incarnation}; was the replica rebuilt?"
            )
        if hello.dialled:
            self._require_receiver().on_reached(own.replica_id, hello.dialled)
        return hello.sender

    def hello_response(self) -> bytes:
        """Return the response to an accepted hello."""
        return f"ok {self._require_receiver().identity.directory_id}\n".encode()

    def refuse(self, error: DLedgerError) -> bytes:
        """Log a refused hello and return the response to it."""
        word = next((word for word, kind in _REFUSALS.items() if type(error) is kind), "refused")
        text = f"{word}: {error}"
        # Refused peers keep retrying, so do not log a recent reason again.
        if text not in self._recent_refusals:
            self._recent_refusals.append(text)
            logger.warning("incoming Raft connection refused: reason=%s", error)
        origin = None if self._receiver is None else self._receiver.identity.origin
        end = f"\t{encode_origin(origin)}\n" if origin and origin.switches else "\n"
        return text.encode()[: HELLO_BYTES_MAX - len(end)] + end.encode()

    def attach(self, incoming: _Incoming) -> None:
        """Register an accepted connection and start its hello timeout."""
        if self._stopped:  # accepted just before the stop
            incoming.abort()
            return
        self._accepted[incoming] = None
        if len(self._pending_connections) >= self._config.strangers_max:
            oldest = next(iter(self._pending_connections))
            self._cancel_hello_timeout(oldest)
            oldest.abort()
        loop = asyncio.get_running_loop()
        timeout_s = self._config.connect_timeout_s
        self._pending_connections[incoming] = loop.call_later(timeout_s, incoming.abort)

    def _cancel_hello_timeout(self, incoming: _Incoming) -> None:
        """Cancel a connection's hello timeout."""
        timer = self._pending_connections.pop(incoming, None)
        if timer is not None:
            timer.cancel()

    def replace(self, peer_id: str, incoming: _Incoming) -> None:
        """Make `incoming` the peer's incoming connection, and close the previous one."""
        self._cancel_hello_timeout(incoming)
        older = self._incoming.get(peer_id)
        self._incoming[peer_id] = incoming
        if older is not None:
            older.abort()

    def detach(self, incoming: _Incoming) -> None:
        """Unregister a closed connection. The peer's process may have died."""
        self._accepted.pop(incoming, None)
        self._cancel_hello_timeout(incoming)
        peer_id = incoming.peer_id
        if peer_id is None or self._incoming.get(peer_id) is not incoming:
            return
        del self._incoming[peer_id]
        # Close the outgoing connection now instead of waiting for its own reset.
        outgoing = self._outgoing.get(peer_id)
        if outgoing is not None:
            outgoing.abort(reset=True)

    def deliver(self, peer_id: str, message: dict[str, Any]) -> None:
        """Pass a message to the node."""
        if self._receiver is not None and not self._stopped:
            self._receiver.on_message(peer_id, message)

    def _up(self, peer_id: str) -> None:
        logger.info("Raft connection established: replica=%s", peer_id)
        if self._receiver is not None:
            self._receiver.on_peer_up(peer_id)

    def _down(self, peer_id: str, outgoing: _Outgoing, *, reset: bool) -> None:
        """Report the loss of a peer's outgoing connection, at most once."""
        if self._outgoing.get(peer_id) is not outgoing:
            return
        del self._outgoing[peer_id]
        logger.info("Raft connection closed: replica=%s", peer_id)
        if self._receiver is not None and not self._stopped:
            self._receiver.on_peer_down(peer_id, reset=reset)


class _Outgoing(asyncio.Protocol):
    """An outgoing connection: sends the hello, reads the response, then sends messages."""

    def __init__(self, address: str, hello: bytes) -> None:
        self.address = address
        loop = asyncio.get_running_loop()
        self.accepted: asyncio.Future[str] = loop.create_future()
        self.refusal: ReplicationError | None = None
        self.origin: GroupOrigin | None = None  # of a peer that refuses after a forced switch
        self.lost: asyncio.Future[bool] = loop.create_future()
        self.transport: Any = None
        self._hello = hello
        self._response = bytearray()
        self._reset = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport
        self.transport.write(self._hello)

    def data_received(self, data: bytes) -> None:
        if self.accepted.done():
            return  # the peer sends nothing after the hello response
        self._response += data
        if len(self._response) > HELLO_BYTES_MAX:
            self.accepted.set_exception(
                PeerRefusedError("the server at this address is not a replica")
            )
        elif self._response.endswith(b"\n"):
            hello_response = self._response.decode(errors="replace").strip()
            if hello_response.startswith("ok "):
                self.accepted.set_result(hello_response[3:][:DIRECTORY_ID_CHARS_MAX])
                return
            hello_response, _, origin = hello_response.partition("\t")
            self.origin = decode_origin(origin)
            word, _, text = hello_response.partition(": ")
            self.refusal = _REFUSALS.get(word, PeerRefusedError)(text or hello_response)
            self.accepted.set_exception(self.refusal)

    def connection_lost(self, exc: Exception | None) -> None:
        # A FIN or RST from the peer suggests that its process died. A local timeout does not.
        if not self.accepted.done():
            closed = ConnectionResetError(
                "the peer closed the connection before responding to the Raft hello"
            )
            self.accepted.set_exception(exc if isinstance(exc, HandshakeError) else closed)
        if not self.lost.done():
            timed_out = isinstance(exc, TimeoutError)
            self.lost.set_result(self._reset or not timed_out)

    def write(self, buffers: list[Any]) -> None:
        if not self.transport.is_closing():
            self.transport.writelines(buffers)

    def buffered_bytes(self) -> int:
        return int(self.transport.get_write_buffer_size())

    def abort(self, *, reset: bool = False) -> None:
        self._reset = self._reset or reset
        if self.transport is not None:
            self.transport.abort()
        if not self.accepted.done():
            # Do not cancel the future: that would cancel the dial loop that awaits it.
            self.accepted.set_exception(ConnectionAbortedError("connection attempt aborted"))
        if not self.accepted.cancelled():
            self.accepted.exception()  # mark as retrieved


class _Incoming(asyncio.Protocol):
    """An incoming connection: reads the hello, responds, then receives messages."""

    def __init__(self, owner: TcpTransport) -> None:
        self._owner = owner
        self._decoder = MessageDecoder()
        self._hello = bytearray()
        self._transport: Any = None
        self.peer_id: str | None = None
        self.level = 0
        self._is_aborted = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        keep_alive(transport.get_extra_info("socket"), self._owner.silent_s)
        self._owner.attach(self)

    def data_received(self, data: bytes) -> None:
        if self._is_aborted:
            return  # TLS may still hold data, which could be from a former generation
        try:
            if self.peer_id is None:
                data = self._receive_hello(data)
            if data and self.peer_id is not None:
                for header, payload in self._decoder.receive_data(data):
                    self._owner.deliver(self.peer_id, decode_message(header, payload))
        except (ProtocolError, ReplicationError, StoreError) as error:
            if self.peer_id is None:
                with contextlib.suppress(OSError):
                    self._transport.write(self._owner.refuse(error))
                self._transport.close()
            else:
                logger.warning(
                    "closing a Raft connection after an error: replica=%s reason=%s",
                    self.peer_id,
                    error,
                )
                self._transport.abort()

    def _receive_hello(self, data: bytes) -> bytes:
        """Buffer the hello. Once it is complete, validate it and return the remaining bytes."""
        self._hello += data
        if len(self._hello) < 4:
            return b""
        size = int.from_bytes(self._hello[:4], "big")
        if size > HELLO_BYTES_MAX:
            raise ProtocolError(f"the Raft hello has {size} bytes; the limit is {HELLO_BYTES_MAX}")
        if len(self._hello) < 4 + size:
            return b""
        certificate = self._transport.get_extra_info("peercert")
        hello = bytes(self._hello[4 : 4 + size])
        self.peer_id = self._owner.check_hello(hello, certificate)
        self.level = decode_hello(hello).level
        rest = bytes(self._hello[4 + size :])
        self._hello.clear()
        self._owner.replace(self.peer_id, self)
        self._transport.write(self._owner.hello_response())
        return rest

    def connection_lost(self, exc: Exception | None) -> None:
        self._owner.detach(self)

    def abort(self) -> None:
        self._is_aborted = True
        self._transport.abort()


def _same(protocol: _Outgoing) -> _Outgoing:
    return protocol


def _tune_socket(transport: Any, user_timeout_ms: int) -> None:
    sock = transport.get_extra_info("socket")
    if sock is None:
        return
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    keep_alive(sock, user_timeout_ms / 1000)
