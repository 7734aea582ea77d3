"""Listens for clients of gRPC.

Shares each turn of the event loop among the connections.

One read can bring more than a thousand calls. Were they all served at once, and those of ten
clients one after the other, nothing else would be heard meanwhile, such as signs of life between
replicas.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

import msgspec

from dledger.errors import ConfigError
from dledger.grpc.calls import GrpcStatus, Service
from dledger.grpc.server_connection import ServerConnection
from dledger.net.addresses import join_address, plain_host
from dledger.net.descriptors import is_reserved
from dledger.net.sockets import ACCEPTED_SILENT_S, close_listener, keep_alive
from dledger.tls.acceptor import Entrance
from dledger.tls.stream import MakeProtocol

logger = logging.getLogger(__name__)

FRAMES_PER_TURN: Final = 256  # two a call
# On a busy machine so many calls take longer than followers wait for a sign of their leader.
TURN_S: Final = 0.01
_FRAMES_PER_LOOK: Final = 16  # at the clock


class Turns:
    """Says whether a frame may still be taken in this turn. Loop only."""

    def __init__(self, frames_max: int = FRAMES_PER_TURN, turn_s: float = TURN_S) -> None:
        self._frames_max = frames_max
        self._turn_s = turn_s
        self._left = frames_max
        self._ends_at = 0.0
        self._is_counting = False
        self._waiting: deque[Callable[[], None]] = deque()

    def take(self) -> bool:
        """Counts a frame; False if this turn has seen enough of them."""
        if not self._is_counting:
            self._is_counting = True
            self._ends_at = time.monotonic() + self._turn_s
            asyncio.get_running_loop().call_soon(self._begin)
        if not self._left:
            return False
        self._left -= 1
        if not self._left % _FRAMES_PER_LOOK and time.monotonic() > self._ends_at:
            self._left = 0
        return True

    def wait(self, go_on: Callable[[], None]) -> None:
        """Calls back in a later turn, behind those who wait already."""
        self._waiting.append(go_on)

    def _begin(self) -> None:
        self._left = self._frames_max
        self._is_counting = False
        for _ in range(len(self._waiting)):
            if not self._left:
                return  # whoever took the last has seen to the next turn
            self._waiting.popleft()()


TLS_ONLY: Final = "only TLS is taken here: switch it on in the client's configuration"
_LOOK_S: Final = 1.0
_REFUSED_MAX: Final = 64  # connections that get time to read why
_CLOSE_S: Final = 1.0  # for clients to take the last answers


class GrpcLimits(msgspec.Struct, frozen=True, kw_only=True):
    """What clients may cost.

    Attributes:
        request_bytes_max: Of one message of a client.
        inflight_bytes_max: Of all requests that are unanswered or not yet whole; beyond it calls
            are refused.
        calls_per_connection_max: Open at once, those that wait for messages included.
        connections_max: Clients' connections.
        unread_bytes_max: Of answers that one connection's client has not made room for. The call
            that exceeds it is ended.
        unread_bytes_total_max: The same of all connections. Who leaves most unread is closed.
        idle_timeout_s: A connection of which nothing is heard for this long is closed.
    """

    request_bytes_max: int = 16 * 1024 * 1024
    inflight_bytes_max: int = 256 * 1024 * 1024
    calls_per_connection_max: int = 4096
    connections_max: int = 4096
    unread_bytes_max: int = 64 * 1024 * 1024
    unread_bytes_total_max: int = 256 * 1024 * 1024
    idle_timeout_s: float = 180.0


class GrpcServer:
    """Serves one service on one port. Until the first client comes it costs a socket."""

    def __init__(
        self,
        service_name: str,
        load: Callable[[], Awaitable[Service]],
        limits: GrpcLimits | None = None,
        *,
        entrance: Entrance | None = None,
        remoting_port: int = 0,
    ) -> None:
        """Prepares a server; nothing is opened yet.

        Args:
            service_name: As clients name it, like "apache.rocketmq.v2.MessagingService".
            load: Returns the service; called for the first client.
            limits: On all that grows.
            entrance: What connections go through first; None: they speak plain text.
            remoting_port: Where clients belong who come here by mistake.
        """
        self.limits = limits or GrpcLimits()
        self.path_prefix = f"/{service_name}/"
        self.remoting_port = remoting_port
        self.service: Service | None = None
        self.inflight_bytes = 0
        self.turns = Turns()
        self._load = load
        self._entrance = entrance
        self._loading: asyncio.Task[None] | None = None
        self._connections: dict[ServerConnection, None] = {}
        self._refused: dict[ServerConnection, None] = {}
        self._listener: asyncio.Server | None = None
        self._sweep: asyncio.TimerHandle | None = None
        self._is_stopping = False
        self._changed: asyncio.Event | None = None  # set for `stop` when a call or client has gone

    @property
    def port(self) -> int:
        """The port that is listened on; 0 before `start`."""
        if self._listener is None or not self._listener.sockets:
            return 0
        port: int = self._listener.sockets[0].getsockname()[1]
        return port

    @property
    def connections(self) -> list[ServerConnection]:
        """The open connections."""
        return list(self._connections)

    async def start(self, host: str, port: int) -> None:
        """Begins to listen; port 0 takes any free one.

        Raises:
            ConfigError: The address cannot be listened on.
        """
        make: MakeProtocol = partial(ServerConnection, self)
        if self._entrance is not None:
            make_refusal = partial(ServerConnection, self, TLS_ONLY)
            make = self._entrance.protect(
                make, "grpc", protocols=("h2",), make_refusal=make_refusal
            )
        loop = asyncio.get_running_loop()
        try:
            self._listener = await loop.create_server(
                make, plain_host(host), port, backlog=1024, reuse_address=True
            )
        except (OSError, ValueError, OverflowError) as error:
            why = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
            raise ConfigError("grpc_port", join_address(host, port), why) from error

    async def stop(self, drain_s: float = 3.0) -> None:
        """Takes no more calls, lets open ones be answered, then closes all connections.

        Args:
            drain_s: How long to wait for that. What is still open then ends as unavailable.
        """
        if self._is_stopping:
            return
        self._is_stopping = True
        if self._listener is not None:
            await close_listener(self._listener)
        if self._entrance is not None:
            await self._entrance.send_away("grpc")
        for connection in self.connections:
            connection.leave("the server stops")
        await self._wait_until(lambda: not self._owes_answers, drain_s)
        for connection in self.connections:
            for call in list(connection.streams.values()):
                call.end(GrpcStatus.UNAVAILABLE, "the server stops")
            connection.close()
        if self._loading is not None:
            self._loading.cancel()
        await self._wait_until(lambda: not self._connections, _CLOSE_S)
        for connection in [*self._connections, *self._refused]:
            connection.abort()
        await self._wait_until(lambda: not self._connections and not self._refused, _CLOSE_S)
        if self._sweep is not None:
            self._sweep.cancel()

    # --- for connections ----------------------------------------------------------------------

    @property
    def is_full(self) -> bool:
        """Whether requests take more room than they may."""
        return self.inflight_bytes > self.limits.inflight_bytes_max

    @property
    def why_full(self) -> str:
        """What a client is told then."""
        return f"{self.inflight_bytes} bytes of requests are under way"

    def load_service(self) -> None:
        """Loads the service, once, and then tells all connections."""
        if self._loading is None:
            self._loading = asyncio.get_running_loop().create_task(self._load_service())

    async def _load_service(self) -> None:
        try:
            self.service = await self._load()
        except Exception:
            logger.exception("gRPC cannot be served")
            self._loading = None  # the next client tries again
            for connection in self.connections:
                connection.refuse("the server cannot load its service; its log says why")
            return
        for connection in self.connections:
            connection.service_loaded()

    def joined(self, connection: ServerConnection, transport: asyncio.BaseTransport) -> None:
        """Takes a new connection, or refuses it."""
        sock: Any = transport.get_extra_info("socket")
        if self._is_stopping:
            self._turn_away(connection, "the server stops")
        elif connection.refusal:
            self._turn_away(connection, connection.refusal)
        elif len(self._connections) >= self.limits.connections_max:
            self._refuse(connection, f"connections_max = {self.limits.connections_max} is reached")
        elif sock is not None and is_reserved(sock.fileno()):
            self._refuse(connection, "the limit of open files is reached (ulimit -n)")
        else:
            keep_alive(sock, ACCEPTED_SILENT_S)
            self._connections[connection] = None
            if self._sweep is None:
                self._sweep = asyncio.get_running_loop().call_later(_LOOK_S, self._look)

    def _refuse(self, connection: ServerConnection, why: str) -> None:
        logger.warning("connection refused: %s peer=%s", why, connection.peer)
        self._turn_away(connection, why)

    def _turn_away(self, connection: ServerConnection, why: str) -> None:
        connection.refuse(why)
        if len(self._refused) >= _REFUSED_MAX:
            connection.abort()
        else:
            self._refused[connection] = None

    def left(self, connection: ServerConnection, service: Service | None) -> None:
        """Is told that a connection is gone."""
        if self._changed is not None:
            self._changed.set()
        self._refused.pop(connection, None)
        if connection not in self._connections:
            return  # it never came in
        del self._connections[connection]
        if service is None:
            return
        try:
            service.connection_lost(connection)
        except Exception:
            logger.exception("handling a lost connection failed: peer=%s", connection.peer)

    def call_over(self, request_bytes: int) -> None:
        """Is told that a call has ended."""
        self.inflight_bytes -= request_bytes
        if self._changed is not None:
            self._changed.set()

    @property
    def _owes_answers(self) -> bool:
        # A conversation ends when somebody ends it; nobody waits for that.
        calls = (call for each in self._connections for call in each.streams.values())
        return any(call.sink is None for call in calls)

    async def _wait_until(self, condition: Callable[[], bool], within_s: float) -> None:
        changed = self._changed = asyncio.Event()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                while not condition():
                    changed.clear()
                    await changed.wait()

    def _look(self) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        for connection in self.connections:
            connection.look(now, self.limits.idle_timeout_s)
        unread = sum(connection.waiting_bytes for connection in self._connections)
        if unread > self.limits.unread_bytes_total_max:
            most = max(self._connections, key=lambda connection: connection.waiting_bytes)
            logger.warning(
                "connection closed: clients have %d unread bytes, this one %d peer=%s",
                unread,
                most.waiting_bytes,
                most.peer,
            )
            most.abort()
        # Without connections there is nothing to look after.
        self._sweep = loop.call_later(_LOOK_S, self._look) if self._connections else None
