"""The asyncio server of the remoting protocol.

The first request of a connection. Until it is whole, the connection is a stranger's.

Whoever has sent a request may send more of any size at once. Before that, frames of up to 16 MiB
that never end would let anybody fill the server's memory: so of each address only a few large ones
are read at a time, the others wait for their turn, and all are given up after a while.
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
from dledger.remoting.go_client_workarounds import is_misread
from dledger.tls.acceptor import Entrance, Stranger
from dledger.tls.connection_limits import Strangers, source_of
from dledger.tls.stream import MakeProtocol

logger = logging.getLogger(__name__)

PORT = "remoting"  # as the entrance calls it
SMALL_BYTES = 64 * 1024
LARGE_MAX = 8  # of one address at a time
_TOTAL_BYTES = 4  # how a frame begins: with the length of what follows


class FirstFrames:
    """The connections of one server whose first request is still on its way."""

    def __init__(self, strangers: Strangers[Stranger], frame_bytes_max: int) -> None:
        self.strangers = strangers
        self.frame_bytes_max = frame_bytes_max
        self._large: dict[str, int] = {}  # being read, by address
        self._waiting: dict[str, dict[FirstFrame, None]] = {}  # the first comes first

    def begin_large(self, frame: FirstFrame, source: str) -> bool:
        """Returns whether a large frame may be read on; if not, it is told when it may."""
        if self._large.get(source, 0) >= LARGE_MAX:
            self._waiting.setdefault(source, {})[frame] = None
            return False
        self._large[source] = self._large.get(source, 0) + 1
        return True

    def end_large(self, source: str) -> None:
        """Gives the place of a large frame to the next one of that address."""
        waiting = self._waiting.get(source)
        if waiting:
            following = next(iter(waiting))
            self.forget(following, source)
            following.go_on()
            return
        self._large[source] -= 1
        if not self._large[source]:
            del self._large[source]

    def forget(self, frame: FirstFrame, source: str) -> None:
        """Lets a frame wait no longer."""
        waiting = self._waiting[source]
        del waiting[frame]
        if not waiting:
            del self._waiting[source]


class FirstFrame(asyncio.Protocol):
    """Gathers the first frame, then leaves the connection to the protocol that it is for."""

    def __init__(self, frames: FirstFrames, make: MakeProtocol) -> None:
        self.port = PORT
        self._frames = frames
        self._make = make
        self._transport: Any = None
        self._host = ""
        self._pieces: list[bytes] = []
        self._size = 0
        self._is_large = False  # has a place among the large ones
        self._is_waiting = False  # for such a place
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Joins the strangers."""
        self._transport = transport
        peer = transport.get_extra_info("peername")
        self._host = str(peer[0]) if isinstance(peer, (tuple, list)) and peer else ""
        strangers = self._frames.strangers
        self._timer = asyncio.get_running_loop().call_later(strangers.limits.silent_s, self.abort)
        gone = strangers.came(self, self._host)
        if gone is not None:
            gone.abort()

    def data_received(self, data: bytes) -> None:
        """Takes bytes, and hands over all that came once the first frame is whole."""
        self._pieces.append(data)
        self._size += len(data)
        if self._size < _TOTAL_BYTES:
            return
        if len(self._pieces[0]) < _TOTAL_BYTES:
            self._pieces = [b"".join(self._pieces)]
        total = int.from_bytes(self._pieces[0][:_TOTAL_BYTES])
        # What is no frame is for the protocol to refuse.
        if self._size >= _TOTAL_BYTES + total or total > self._frames.frame_bytes_max:
            self._hand_over()
        elif self._size > SMALL_BYTES and not self._is_large and not self._is_waiting:
            self._is_large = self._frames.begin_large(self, source_of(self._host))
            if not self._is_large:
                self._is_waiting = True
                self._transport.pause_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        """Leaves without having asked for anything."""
        self._leave()

    def abort(self) -> None:
        """Ends the connection."""
        self._leave()
        self._transport.abort()

    def go_on(self) -> None:
        """Is given a place among the large frames."""
        self._is_waiting = False
        self._is_large = True
        self._transport.resume_reading()

    def _hand_over(self) -> None:
        data = self._pieces[0] if len(self._pieces) == 1 else b"".join(self._pieces)
        self._leave()
        protocol: Any = self._make()
        self._transport.set_protocol(protocol)
        protocol.connection_made(self._transport)
        protocol.data_received(data)

    def _leave(self) -> None:
        self._frames.strangers.left(self, self._host)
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


# Peers for whom there is no room are told so for a while, so many at a time.
REFUSE_S = 2.0
_REFUSED_MAX = 64
_HTTP2 = int.from_bytes(b"PRI ")  # how HTTP/2 begins, read as the length of a frame
TLS_ONLY = "only TLS is taken here: say tls=True, or set DLEDGER_TLS=1"
_IDLE_LOOKS = 3  # an idle connection is closed after one third more than the timeout at most


class Handler(Protocol):
    """What a server does with requests."""

    def handle(self, connection: Connection, command: Command) -> None:
        """Takes a request, on the loop, and must not block.

        It is answered now or later through `connection.reply`; a request that is not one-way and
        never answered takes one of its connection's places for good. An exception becomes a
        SYSTEM_ERROR answer and one ERROR line.
        """
        ...

    def connection_lost(self, connection: Connection) -> None:
        """Is told once that a connection is gone; answers to it are dropped from now on."""
        ...


class ServerConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Limits of a server.

    A connection at `inflight_max` requests, or with more than `write_high_water_bytes` to write,
    is not read from. One with more than `write_bytes_max` gets nothing but answers, and is closed
    when its peer takes nothing for `write_stall_s`.
    `inflight_bytes_max` counts the bodies of unanswered requests over all connections; requests
    above it get SYSTEM_BUSY.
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
        self._silent_looks = 0
        self._reads_seen = -1
        self._refusal = ""  # why nothing is done for this peer
        self._takes_runs = True

    def __repr__(self) -> str:
        return f"<Connection {self.id} {self.peer} inflight={self._inflight}>"

    @property
    def inflight(self) -> int:
        """Requests taken and not answered."""
        return self._inflight

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Joins the server, or leaves at once when it is full."""
        super().connection_made(transport)
        keep_alive(transport.get_extra_info("socket"), ACCEPTED_SILENT_S)
        self._server._joined(self)

    @property
    def takes_reserved_descriptor(self) -> bool:
        """Whether the process has no open files left for this connection."""
        sock = None if self._transport is None else self._transport.get_extra_info("socket")
        return sock is not None and is_reserved(sock.fileno())

    def look_idle(self) -> bool:
        """Returns whether nothing was read for several looks in a row."""
        self._silent_looks = 0 if self._reads != self._reads_seen else self._silent_looks + 1
        self._reads_seen = self._reads
        return self._silent_looks > _IDLE_LOOKS

    def _may_read(self) -> bool:
        return self._inflight < self._inflight_max and not self._write_paused

    def refuse(self, why: str) -> None:
        """Refuses whatever the peer asks for, and closes after a while.

        Closing at once, the peer would not know what became of its request, and come again sooner.
        """
        self._refusal = why
        self._takes_runs = False
        self._loop.call_later(REFUSE_S, self.close)

    def room(self) -> tuple[int, int]:
        """Returns how many requests more may be taken, and how many bytes in their bodies."""
        server = self._server
        return (
            self._inflight_max - self._inflight,
            server.config.inflight_bytes_max - server.inflight_bytes,
        )

    def took(self, count: int, size_bytes: int) -> None:
        """Notes that a `TakeRun` has taken requests with so many bytes in their bodies."""
        self._inflight += count
        self._inflight_bytes += size_bytes
        self._server.inflight += count
        self._server.inflight_bytes += size_bytes

    def reply_run(self, answers: bytes, count: int, size_bytes: int) -> None:
        """Answers requests that a `TakeRun` has taken; does nothing on a closed connection.

        Args:
            answers: Whole frames.
            count: Of requests.
            size_bytes: Of their bodies.
        """
        if not self._closing:
            self._write(answers, (), len(answers))
        self._release(count, size_bytes)

    def _take_run(self, frames: deque[Frame]) -> bool:
        take_run = self._server.take_run
        return take_run is not None and take_run(self, frames)

    def _on_request(self, command: Command) -> None:
        size = len(command.body)
        self.took(1, size)
        server = self._server
        if self._refusal:
            refused = {EXT_OUTCOME: OUTCOME_REFUSED}
            self.reply(command, self.refusal_code, refused, self._refusal)
            self._release_oneway(command)
            return
        if server.inflight_bytes > server.config.inflight_bytes_max and size:
            remark = f"[OVERLOAD] {server.inflight_bytes} bytes of requests are under way"
            self.reply(command, ResponseCode.SYSTEM_BUSY, {EXT_OUTCOME: OUTCOME_REFUSED}, remark)
            self._release_oneway(command)
            return
        try:
            server.handler.handle(self, command)
        except InvariantError:
            raise
        except Exception as exc:
            logger.exception("request failed: code=%d peer=%s", command.code, self.peer)
            if not command.answered:
                self.reply_error(command, exc)
        self._release_oneway(command)

    def _release_oneway(self, command: Command) -> None:
        # Nothing is answered, so its place is free as soon as the handler has returned.
        if command.is_oneway:
            command.answered = True
            self._finished(command)

    def _reject(self, exc: RemoteProtocolError) -> None:
        if isinstance(exc, FrameTooLargeError) and exc.size_bytes == _HTTP2:
            self._server.say_where_grpc_is(self.peer)
            self.close()
        else:
            super()._reject(exc)

    def _is_misread(self, command: Command, code: int, ext: Ext) -> bool:
        return is_misread(command, code, ext)

    def set_aside(self, command: Command) -> None:
        """Gives back the place of a request that will wait, so that those behind it are read.

        Whoever lets requests wait bounds how many do. May be called again for the same request.
        """
        if not command.waits and not command.answered:
            self._release(1, len(command.body))
            command.waits = True

    def _finished(self, command: Command) -> None:
        if not command.waits:
            self._release(1, len(command.body))

    def _release(self, count: int, size_bytes: int) -> None:
        if self._lost.done():
            return  # `_on_lost` has given back everything
        self._inflight -= count
        self._inflight_bytes -= size_bytes
        self._server._released(count, size_bytes)
        if self._read_paused:
            self._update_reading()

    def _on_lost(self) -> None:
        self._server._left(self)
        self._server._released(self._inflight, self._inflight_bytes)


class _PlainConnection(Connection):
    """Of a client that speaks plain text where only TLS is taken: it is told so, for good."""

    refusal_code = ResponseCode.NO_PERMISSION


# Takes requests that it knows a short way for from the front of what has come; whether it took
# any. It calls `Connection.took` for them, and answers each later, by `reply_run` or as a command.
# The others come to the handler.
TakeRun = Callable[[Connection, deque[Frame]], bool]


class RemotingServer:
    """Listens, and hands requests to a handler."""

    def __init__(
        self,
        handler: Handler,
        config: ServerConfig | None = None,
        entrance: Entrance | None = None,
    ) -> None:
        """Listens to nothing yet.

        Args:
            handler: Takes the requests.
            config: Limits.
            entrance: What connections go through first; None: they speak plain text.
        """
        self.handler = handler
        self.config = config or ServerConfig()
        self.grpc_port = 0  # for gRPC clients that come here; 0: there is none
        self._entrance = entrance
        self._make: MakeProtocol | None = None  # what listeners give new connections
        self.take_run: TakeRun | None = None
        self.inflight = 0  # requests taken and not answered, over all connections
        self.inflight_bytes = 0  # of their bodies
        self._connections: dict[int, Connection] = {}
        self._refused: set[Connection] = set()
        self._next_id = 1
        self._server: asyncio.Server | None = None
        self._listeners: list[asyncio.Server] = []  # that one and those of `listen`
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
        """The port that is listened on; 0 before `start`."""
        if self._server is None or not self._server.sockets:
            return 0
        port: int = self._server.sockets[0].getsockname()[1]
        return port

    @property
    def connections(self) -> list[Connection]:
        """The open connections."""
        return list(self._connections.values())

    async def start(self, host: str, port: int) -> None:
        """Begins to listen; port 0 takes any free one.

        Raises:
            ConfigError: The address cannot be listened on.
        """
        self._server = await self.listen(host, port)
        self._sweep = asyncio.get_running_loop().call_later(self._look_s, self._look_for_idle)

    async def listen(self, host: str, port: int) -> asyncio.Server:
        """Begins to listen on one more address, for the caller to `close_listener` again.

        Raises:
            ConfigError: The address cannot be listened on.
        """
        loop = asyncio.get_running_loop()
        if self._make is None:
            self._make = self._behind_entrance()
        try:
            # Not serving yet: whoever cancels us meanwhile leaves nothing open behind.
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
        except OSError as exc:  # who has bound the address too may listen first
            listener.close()
            raise _cannot_listen(host, port, exc) from exc
        except BaseException:
            listener.close()
            raise
        if self._stopping:  # meanwhile: nobody else would close it
            close_listener(listener)
        return listener

    async def stop(self, drain_s: float = 3.0) -> None:
        """Stops listening, lets unanswered requests be answered, then closes all connections.

        Args:
            drain_s: How long to wait for answers, and then for peers to take them.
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
        if self._entrance is not None:
            await self._entrance.send_away(PORT)
        if self.inflight:
            self._idle = loop.create_future()
            await asyncio.wait({self._idle}, timeout=drain_s)
            if self.inflight:
                logger.warning("stopped with %d unanswered requests", self.inflight)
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
    def _look_s(self) -> float:
        return self.config.idle_timeout_s / _IDLE_LOOKS

    def say_where_grpc_is(self, peer: str) -> None:
        """Logs that a client speaks HTTP/2 here."""
        there = f"connect it to port {self.grpc_port}" if self.grpc_port else "set grpc_port"
        logger.warning(
            "connection closed: a gRPC client came to this port: %s peer=%s", there, peer
        )

    def _behind_entrance(self) -> MakeProtocol:
        if self._entrance is None:
            return self._new_connection
        frames = FirstFrames(self._entrance.strangers, self.config.frame_bytes_max)
        return self._entrance.protect(
            lambda: FirstFrame(frames, self._new_connection),
            PORT,
            # Only gRPC clients ask for it; without it they end in the handshake, and nobody could
            # tell them apart from others whose TLS fails.
            protocols=("h2",),
            make_refusal=lambda: self._new_connection(_PlainConnection),
        )

    def _new_connection(self, kind: type[Connection] = Connection) -> Connection:
        connection = kind(self, self._next_id, self._limits)
        self._next_id += 1
        return connection

    def _joined(self, connection: Connection) -> None:
        if self._stopping:
            self._turn_away(connection, "the server stops")
        elif len(self._connections) >= self.config.connections_max:
            self._refuse(connection, f"connections_max = {self.config.connections_max} is reached")
        elif connection.takes_reserved_descriptor:
            self._refuse(connection, "the limit of open files is reached (ulimit -n)")
        elif isinstance(connection, _PlainConnection):
            self._turn_away(connection, TLS_ONLY)
        else:
            self._connections[connection.id] = connection

    def _refuse(self, connection: Connection, why: str) -> None:
        """Lets a peer know that there is no room: what it asked for was certainly not done."""
        logger.warning("connection refused: %s peer=%s", why, connection.peer)
        self._turn_away(connection, why)

    def _turn_away(self, connection: Connection, why: str) -> None:
        if len(self._refused) >= _REFUSED_MAX:
            connection._abort_unless_lost()  # closed in order, it would keep its descriptor a while
        else:
            self._refused.add(connection)
            connection.refuse(why)

    def _left(self, connection: Connection) -> None:
        self._refused.discard(connection)
        if self._connections.pop(connection.id, None) is None:
            return  # it never came in
        try:
            self.handler.connection_lost(connection)
        except Exception:
            logger.exception("handling a lost connection failed: peer=%s", connection.peer)

    def _released(self, count: int, size_bytes: int) -> None:
        self.inflight -= count
        self.inflight_bytes -= size_bytes
        if self._idle is not None and not self.inflight and not self._idle.done():
            self._idle.set_result(None)

    def _look_for_idle(self) -> None:
        for connection in self.connections:
            if connection.look_idle():
                connection.close(f"nothing read for {self.config.idle_timeout_s:g} s")
        self._sweep = asyncio.get_running_loop().call_later(self._look_s, self._look_for_idle)


def _cannot_listen(host: str, port: int, error: Exception) -> ConfigError:
    why = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
    return ConfigError("listen address", join_address(host, port), why)
