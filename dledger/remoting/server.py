"""Asyncio remoting server.

A connection is called pending until its first frame is complete. Without a limit, pending
connections could exhaust memory with unfinished frames of up to 16 MiB. The server therefore reads
only a few large first frames per source address at a time. Further connections wait, and every
pending connection has a timeout. These limits end with the connection's first request.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from typing import Any, ClassVar, Protocol

import msgspec

from dledger.codes import EXT_OUTCOME, FRAME_BYTES_MAX, OUTCOME_REFUSED, ResponseCode
from dledger.errors import (
    ConfigError,
    FrameTooLargeError,
    InvariantError,
    RemoteProtocolError,
)
from dledger.net.addresses import join_address, plain_host
from dledger.net.descriptors import is_reserved
from dledger.net.sockets import ACCEPTED_SILENT_S, close_listener, keep_alive
from dledger.remoting.commands import Command, Ext, Frame
from dledger.remoting.connection import Link, LinkLimits
from dledger.remoting.go_client_workarounds import should_suppress
from dledger.tls.acceptor import Acceptor, PendingConnection
from dledger.tls.connection_limits import PendingConnections, source_of
from dledger.tls.stream import MakeProtocol

logger = logging.getLogger(__name__)

PORT = "remoting"  # port name for the acceptor
SMALL_BYTES = 64 * 1024
LARGE_MAX = 8  # concurrent large first frames per source address
_TOTAL_BYTES = 4  # size of a frame's length prefix


class FirstFrames:
    """Limit on how many new connections per address may send a large first frame at once."""

    def __init__(
        self, pending_connections: PendingConnections[PendingConnection], frame_bytes_max: int
    ) -> None:
        self.pending_connections = pending_connections
        self.frame_bytes_max = frame_bytes_max
        self._large: dict[str, int] = {}  # number being read, by source address
        self._waiting: dict[str, dict[FirstFrame, None]] = {}  # in arrival order

    def begin_large(self, frame: FirstFrame, source: str) -> bool:
        """Return whether a connection's large first frame may be read now. If not, queue it."""
        if self._large.get(source, 0) >= LARGE_MAX:
            self._waiting.setdefault(source, {})[frame] = None
            return False
        self._large[source] = self._large.get(source, 0) + 1
        return True

    def end_large(self, source: str) -> None:
        """Stop counting a large first frame, and resume the next one from the same address."""
        waiting = self._waiting.get(source)
        if waiting:
            following = next(iter(waiting))
            self.forget(following, source)
            following.resume()
            return
        self._large[source] -= 1
        if not self._large[source]:
            del self._large[source]

    def forget(self, frame: FirstFrame, source: str) -> None:
        """Remove a connection from the queue of those waiting to send a large first frame."""
        waiting = self._waiting[source]
        del waiting[frame]
        if not waiting:
            del self._waiting[source]


class FirstFrame(asyncio.Protocol):
    """Protocol that buffers the first frame, then switches to the real protocol."""

    def __init__(self, frames: FirstFrames, make: MakeProtocol) -> None:
        self.port = PORT
        self._frames = frames
        self._make = make
        self._transport: Any = None
        self._host = ""
        self._pieces: list[bytes] = []
        self._size = 0
        self._is_large = False  # holds a large-frame slot
        self._is_waiting = False  # waits for a large-frame slot
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register as a connection that has not sent a request yet, and start the timeout."""
        self._transport = transport
        peer = transport.get_extra_info("peername")
        self._host = str(peer[0]) if isinstance(peer, (tuple, list)) and peer else ""
        pending_connections = self._frames.pending_connections
        self._timer = asyncio.get_running_loop().call_later(
            pending_connections.limits.silent_s, self.abort
        )
        evicted = pending_connections.add(self, self._host)
        if evicted is not None:
            evicted.abort()

    def data_received(self, data: bytes) -> None:
        """Buffer data, and switch protocols once the first frame is complete."""
        self._pieces.append(data)
        self._size += len(data)
        if self._size < _TOTAL_BYTES:
            return
        if len(self._pieces[0]) < _TOTAL_BYTES:
            self._pieces = [b"".join(self._pieces)]
        total = int.from_bytes(self._pieces[0][:_TOTAL_BYTES])
        # The real protocol refuses an invalid length.
        if self._size >= _TOTAL_BYTES + total or total > self._frames.frame_bytes_max:
            self._switch_protocol()
        elif self._size > SMALL_BYTES and not self._is_large and not self._is_waiting:
            self._is_large = self._frames.begin_large(self, source_of(self._host))
            if not self._is_large:
                self._is_waiting = True
                self._transport.pause_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the timeout and stop counting this connection against the limits."""
        self._leave()

    def abort(self) -> None:
        """Abort the connection."""
        self._leave()
        self._transport.abort()

    def resume(self) -> None:
        """Resume reading, now that this connection may send its large first frame."""
        self._is_waiting = False
        self._is_large = True
        self._transport.resume_reading()

    def _switch_protocol(self) -> None:
        data = self._pieces[0] if len(self._pieces) == 1 else b"".join(self._pieces)
        self._leave()
        protocol: Any = self._make()
        self._transport.set_protocol(protocol)
        protocol.connection_made(self._transport)
        protocol.data_received(data)

    def _leave(self) -> None:
        self._frames.pending_connections.left(self, self._host)
        self._pieces.clear()
        if self._is_waiting:
            self._is_waiting = False
            self._frames.forget(self, source_of(self._host))
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._is_large:
            self._is_large = False
            self._frames.end_large(source_of(self._host))


# How long a refused connection stays open to receive error responses, and how many may.
REFUSAL_LINGER_S = 2.0
_REFUSED_MAX = 64
RESERVED_CONNECTIONS = 256  # beyond `connections_max`; see `RemotingServer.is_reserved`
_HTTP2 = int.from_bytes(b"PRI ")  # start of the HTTP/2 preface, read as a frame length
TLS_ONLY = "this server requires TLS: pass tls=True, or set DLEDGER_TLS=1"
_IDLE_CHECKS = 3  # checks per idle timeout, so a connection closes at most a third late


class Handler(Protocol):
    """Request handler of a `RemotingServer`."""

    def handle(self, connection: Connection, command: Command) -> None:
        """Handle a request. Called on the event loop; must not block.

        Respond now or later with `connection.reply`. A two-way request occupies an in-flight slot
        until then. An exception is logged and results in a SYSTEM_ERROR response.
        """
        ...

    def connection_lost(self, connection: Connection) -> None:
        """Handle a closed connection. Called once; later responses to it are dropped."""
        ...


class Scheduler(Protocol):
    """Decides when a `RemotingServer` dispatches each connection's requests."""

    def try_run(self, connection: Connection, step: Callable[[], object]) -> bool:
        """Run a step and return True, unless it would have to wait."""
        ...

    def defer(self, connection: Connection, step: Callable[[], object]) -> None:
        """Run a step in a later loop iteration."""
        ...

    def is_spent(self) -> bool:
        """Return whether the running step should end."""
        ...


class ServerConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Limits of a remoting server.

    The server stops reading from a connection that has `inflight_max` requests in flight or more
    than `write_high_water_bytes` of buffered output. Above `write_bytes_max` it sends only
    responses, and closes the connection if the peer reads nothing for `write_stall_s`.

    `inflight_bytes_max` limits the bodies of in-flight requests across all connections. Requests
    beyond it get SYSTEM_BUSY.
    """

    frame_bytes_max: int = FRAME_BYTES_MAX
    inflight_max: int = 4096
    inflight_bytes_max: int = 256 * 1024 * 1024
    connections_max: int = 4096
    write_high_water_bytes: int = 1024 * 1024
    write_bytes_max: int = 64 * 1024 * 1024
    write_stall_s: float = 20.0
    idle_timeout_s: float = 180.0

    def __post_init__(self) -> None:
        for name in self.__struct_fields__:
            value = getattr(self, name)
            if value <= 0:
                raise ConfigError(name, value, "must be positive")
        if self.frame_bytes_max > FRAME_BYTES_MAX:
            raise ConfigError(
                "frame_bytes_max", self.frame_bytes_max, f"must not exceed {FRAME_BYTES_MAX}"
            )


class Connection(Link):
    """The server's end of a connection."""

    refusal_code: ClassVar[ResponseCode] = ResponseCode.SYSTEM_BUSY

    def __init__(self, server: RemotingServer, connection_id: int, limits: LinkLimits) -> None:
        super().__init__(limits)
        self.id = connection_id
        self._server = server
        self._inflight = 0
        self._inflight_bytes = 0
        self._inflight_max = server.config.inflight_max
        self._idle_checks = 0
        self._reads_seen = -1
        self._refusal_remark = ""  # if set, every request is refused with this remark
        self._has_fast_path = True

    def __repr__(self) -> str:
        return f"<Connection {self.id} {self.peer} inflight={self._inflight}>"

    @property
    def inflight(self) -> int:
        """Number of accepted requests that have no response yet."""
        return self._inflight

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register with the server, which may refuse the connection."""
        super().connection_made(transport)
        keep_alive(transport.get_extra_info("socket"), ACCEPTED_SILENT_S)
        self._server._joined(self)

    @property
    def takes_reserved_descriptor(self) -> bool:
        """Whether this connection uses one of the file descriptors reserved for storage."""
        sock = None if self._transport is None else self._transport.get_extra_info("socket")
        return sock is not None and is_reserved(sock.fileno())

    @property
    def read_count(self) -> int:
        """A counter that grows with every activity of the peer."""
        return self._reads

    def check_idle(self) -> bool:
        """Record an idle check. Return whether nothing was read for the whole idle timeout."""
        self._idle_checks = 0 if self._reads != self._reads_seen else self._idle_checks + 1
        self._reads_seen = self._reads
        return self._idle_checks > _IDLE_CHECKS

    def _may_read(self) -> bool:
        return self._inflight < self._inflight_max and not self._write_paused

    def _try_run(self, dispatch: Callable[[], None]) -> bool:
        scheduler = self._server.scheduler
        return scheduler.try_run(self, dispatch) if scheduler else super()._try_run(dispatch)

    def _defer(self, dispatch: Callable[[], None]) -> None:
        if scheduler := self._server.scheduler:
            scheduler.defer(self, dispatch)
        else:
            super()._defer(dispatch)

    def _is_time_spent(self) -> bool:
        scheduler = self._server.scheduler
        return scheduler is not None and scheduler.is_spent()

    def refuse(self, why: str) -> None:
        """Refuse all requests, and close the connection after `REFUSAL_LINGER_S`.

        The close is delayed so that the peer receives the refusal. Otherwise the peer would not
        know the outcome of its request, and would reconnect sooner.
        """
        self._refusal_remark = why
        self._has_fast_path = False
        self._loop.call_later(REFUSAL_LINGER_S, self._close_if_refused)

    def _close_if_refused(self) -> None:
        if self._refusal_remark:
            self.close()

    def capacity(self) -> tuple[int, int]:
        """Return how many more requests, and how many more body bytes, can be accepted."""
        server = self._server
        return (
            self._inflight_max - self._inflight,
            server.config.inflight_bytes_max - server.inflight_bytes,
        )

    def add_inflight(self, count: int, size_bytes: int) -> None:
        """Count accepted requests and their body bytes as in flight."""
        self._inflight += count
        self._inflight_bytes += size_bytes
        self._server.inflight += count
        self._server.inflight_bytes += size_bytes

    def reply_batch(self, responses: bytes, count: int, size_bytes: int) -> None:
        """Respond to requests accepted by a `FastPath`. Writes nothing if the connection is closed.

        Args:
            responses: Complete response frames.
            count: Number of requests.
            size_bytes: Total size of the request bodies.
        """
        if not self._closing:
            self._write(responses, (), len(responses))
        self._release(count, size_bytes)

    def _try_fast_path(self, frames: deque[Frame]) -> bool:
        fast_path = self._server.fast_path
        return fast_path is not None and fast_path(self, frames)

    def _on_request(self, command: Command) -> None:
        size = len(command.body)
        self.add_inflight(1, size)
        server = self._server
        if self._refusal_remark and server._admit_reserved(self, command):
            self._refusal_remark = ""
        if self._refusal_remark:
            refused = {EXT_OUTCOME: OUTCOME_REFUSED}
            self.reply(command, self.refusal_code, refused, self._refusal_remark)
            self._release_oneway(command)
            return
        if server.inflight_bytes > server.config.inflight_bytes_max and size:
            remark = f"[OVERLOAD] {server.inflight_bytes} bytes of requests are in flight"
            self.reply(command, ResponseCode.SYSTEM_BUSY, {EXT_OUTCOME: OUTCOME_REFUSED}, remark)
            self._release_oneway(command)
            return
        try:
            server.handler.handle(self, command)
        except InvariantError:
            raise
        except Exception as exc:
            logger.exception("request failed: code=%d peer=%s", command.code, self.peer)
            if not command.has_response:
                self.reply_error(command, exc)
        self._release_oneway(command)

    def _release_oneway(self, command: Command) -> None:
        # A one-way request has no response, so its slot is free once the handler returns.
        if command.is_oneway:
            command.has_response = True
            self._finished(command)

    def _refuse(self, exc: RemoteProtocolError) -> None:
        if isinstance(exc, FrameTooLargeError) and exc.size_bytes == _HTTP2:
            self._server.log_grpc_hint(self.peer)
            self.close()
        else:
            super()._refuse(exc)

    def _should_suppress(self, command: Command, code: int, ext: Ext) -> bool:
        return should_suppress(command, code, ext)

    def park(self, command: Command) -> None:
        """Stop counting a long poll against the in-flight limit, so later requests are read.

        The caller must bound the number of such long polls. Idempotent.
        """
        if not command.is_long_poll and not command.has_response:
            self._release(1, len(command.body))
            command.is_long_poll = True

    def _finished(self, command: Command) -> None:
        if not command.is_long_poll:
            self._release(1, len(command.body))

    def _release(self, count: int, size_bytes: int) -> None:
        if self._lost.done():
            return  # `_on_lost` has released everything
        self._inflight -= count
        self._inflight_bytes -= size_bytes
        self._server._released(count, size_bytes)
        if self._read_paused:
            self._update_reading()

    def _on_lost(self) -> None:
        self._server._left(self)
        self._server._released(self._inflight, self._inflight_bytes)


class _PlainConnection(Connection):
    """Plaintext connection to a TLS-only server. Its requests get a non-retryable error."""

    refusal_code = ResponseCode.NO_PERMISSION


# Consumes leading frames that it can handle directly, and returns whether it consumed any. It must
# call `Connection.add_inflight` for them and respond later, with `reply_batch` or as to a command.
# The remaining frames go to the handler.
FastPath = Callable[[Connection, deque[Frame]], bool]


class RemotingServer:
    """Server that accepts remoting connections and dispatches their requests to a handler."""

    def __init__(
        self,
        handler: Handler,
        config: ServerConfig | None = None,
        acceptor: Acceptor | None = None,
    ) -> None:
        """Create a server. Without an `acceptor`, all connections use plaintext."""
        self.handler = handler
        self.config = config or ServerConfig()
        self.grpc_port = 0  # for the hint to gRPC clients that connect here; 0 if gRPC is off
        self._acceptor = acceptor
        self._make: MakeProtocol | None = None  # protocol factory shared by all listeners
        self.fast_path: FastPath | None = None
        self.scheduler: Scheduler | None = None
        self.is_reserved: Callable[[Command], bool] = lambda _: False  # a full server admits it
        self.inflight = 0  # requests without a response, across all connections
        self.inflight_bytes = 0  # total size of their bodies
        self._connections: dict[int, Connection] = {}
        self._refused: set[Connection] = set()
        self._next_id = 1
        self._server: asyncio.Server | None = None
        self._listeners: list[asyncio.Server] = []  # `_server` and those added by `listen`
        self._stopping = False
        self._idle: asyncio.Future[None] | None = None
        self._sweep: asyncio.TimerHandle | None = None
        self._limits = LinkLimits(
            frame_bytes_max=self.config.frame_bytes_max,
            write_high_water_bytes=self.config.write_high_water_bytes,
            write_bytes_max=self.config.write_bytes_max,
            write_stall_s=self.config.write_stall_s,
        )

    @property
    def port(self) -> int:
        """The listening port, or 0 before `start`."""
        if self._server is None or not self._server.sockets:
            return 0
        port: int = self._server.sockets[0].getsockname()[1]
        return port

    @property
    def connections(self) -> list[Connection]:
        """The open connections."""
        return list(self._connections.values())

    async def start(self, host: str, port: int) -> None:
        """Start listening. Port 0 selects a free port.

        Raises:
            ConfigError: The address cannot be bound.
        """
        self._server = await self.listen(host, port)
        self._sweep = asyncio.get_running_loop().call_later(
            self._idle_check_interval_s, self._close_idle
        )

    async def listen(self, host: str, port: int) -> asyncio.Server:
        """Listen on an additional address. The caller closes it with `close_listener`.

        Raises:
            ConfigError: The address cannot be bound.
        """
        loop = asyncio.get_running_loop()
        if self._make is None:
            self._make = self._protocol_factory()
        try:
            # Do not serve yet, so that cancellation here leaves no open socket.
            listener = await loop.create_server(
                self._make,
                plain_host(host),
                port,
                backlog=1024,
                reuse_address=True,
                start_serving=False,
            )
        except (OSError, ValueError, OverflowError) as exc:
            raise _cannot_listen(host, port, exc) from exc
        self._listeners = [known for known in self._listeners if known.is_serving()]
        self._listeners.append(listener)
        try:
            await listener.start_serving()
        except OSError as exc:  # another socket bound to the same address may call listen() first
            listener.close()
            raise _cannot_listen(host, port, exc) from exc
        except BaseException:
            listener.close()
            raise
        if self._stopping:  # `stop` ran meanwhile and missed this listener
            close_listener(listener)
        return listener

    async def stop(self, drain_s: float = 3.0) -> None:
        """Stop listening, drain the requests in flight, then close all connections.

        Args:
            drain_s: Time allowed for producing the responses and for peers to read them.
        """
        if self._stopping:
            return
        self._stopping = True
        loop = asyncio.get_running_loop()
        deadline = loop.time() + drain_s
        if self._sweep is not None:
            self._sweep.cancel()
        closing = [close_listener(listener) for listener in self._listeners]
        for connection in self.connections:
            connection._stop_reading()
        await asyncio.gather(*closing)
        if self._acceptor is not None:
            await self._acceptor.close_pending(PORT)
        if self.inflight:
            self._idle = loop.create_future()
            await asyncio.wait({self._idle}, timeout=drain_s)
            if self.inflight:
                logger.warning(
                    "server stopped with requests in flight; they get no response: requests=%d",
                    self.inflight,
                )
        open_connections = [*self.connections, *self._refused]
        for connection in open_connections:
            connection.close()
        if open_connections:
            closed = [asyncio.ensure_future(c.wait_closed()) for c in open_connections]
            await asyncio.wait(closed, timeout=max(0.25, deadline - loop.time()))
            for connection in open_connections:
                connection._abort_unless_lost()
            await asyncio.wait(closed)
        if self._server is not None:
            await self._server.wait_closed()

    @property
    def _idle_check_interval_s(self) -> float:
        return self.config.idle_timeout_s / _IDLE_CHECKS

    def log_grpc_hint(self, peer: str) -> None:
        """Log that a gRPC client connected to the remoting port."""
        there = f"connect it to port {self.grpc_port}" if self.grpc_port else "set grpc_port"
        logger.warning(
            "connection closed because a gRPC client connected to the remoting port: "
            "remedy=%s peer=%s",
            there,
            peer,
        )

    def _protocol_factory(self) -> MakeProtocol:
        if self._acceptor is None:
            return self._new_connection
        frames = FirstFrames(self._acceptor.pending_connections, self.config.frame_bytes_max)
        return self._acceptor.protect(
            lambda: FirstFrame(frames, self._new_connection),
            PORT,
            # Only gRPC clients request h2. Without it they would fail in the handshake, which could
            # not be told apart from other TLS failures.
            protocols=("h2",),
            make_refusal=lambda: self._new_connection(_PlainConnection),
        )

    def _new_connection(self, kind: type[Connection] = Connection) -> Connection:
        connection = kind(self, self._next_id, self._limits)
        self._next_id += 1
        return connection

    def _joined(self, connection: Connection) -> None:
        if self._stopping:
            self._refuse_quietly(connection, "the server is stopping")
        elif len(self._connections) >= self.config.connections_max:
            self._refuse(connection, f"connections_max = {self.config.connections_max} is reached")
        elif connection.takes_reserved_descriptor:
            self._refuse(connection, "the limit of open files is reached (ulimit -n)")
        elif isinstance(connection, _PlainConnection):
            self._refuse_quietly(connection, TLS_ONLY)
        else:
            self._connections[connection.id] = connection

    def _admit_reserved(self, connection: Connection, command: Command) -> bool:
        """Admit a connection that only `connections_max` refuses, if its request has a reserve."""
        if (
            not self.is_reserved(command)
            or connection not in self._refused
            or len(self._connections) >= self.config.connections_max + RESERVED_CONNECTIONS
            or self._stopping
            or connection.takes_reserved_descriptor
            or isinstance(connection, _PlainConnection)
        ):
            return False
        logger.warning("refused connection admitted from the reserve: peer=%s", connection.peer)
        self._refused.remove(connection)
        self._connections[connection.id] = connection
        return True

    def _refuse(self, connection: Connection, why: str) -> None:
        """Log and refuse a connection for lack of capacity. Its requests have no effect."""
        logger.warning("connection refused: reason=%s peer=%s", why, connection.peer)
        self._refuse_quietly(connection, why)

    def _refuse_quietly(self, connection: Connection, why: str) -> None:
        if len(self._refused) >= _REFUSED_MAX:
            connection._abort_unless_lost()  # a graceful close would keep the descriptor open
        else:
            self._refused.add(connection)
            connection.refuse(why)

    def _left(self, connection: Connection) -> None:
        self._refused.discard(connection)
        if self._connections.pop(connection.id, None) is None:
            return  # it was refused
        try:
            self.handler.connection_lost(connection)
        except Exception:
            logger.exception("cannot clean up after a closed connection: peer=%s", connection.peer)

    def _released(self, count: int, size_bytes: int) -> None:
        self.inflight -= count
        self.inflight_bytes -= size_bytes
        if self._idle is not None and not self.inflight and not self._idle.done():
            self._idle.set_result(None)

    def _close_idle(self) -> None:
        for connection in self.connections:
            if connection.check_idle():
                connection.close(f"nothing read for {self.config.idle_timeout_s:g} s")
        self._sweep = asyncio.get_running_loop().call_later(
            self._idle_check_interval_s, self._close_idle
        )


def _cannot_listen(host: str, port: int, error: Exception) -> ConfigError:
    why = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
    return ConfigError("listen address", join_address(host, port), why)
