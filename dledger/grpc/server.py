"""gRPC server: listener, connection limits and fair scheduling.

One read can contain over a thousand calls. Serving them all at once, for several clients in a row,
would delay other work such as Raft heartbeats. All connections therefore share a budget of frames
per loop iteration.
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
from dledger.tls.acceptor import Acceptor
from dledger.tls.stream import MakeProtocol

logger = logging.getLogger(__name__)

FRAMES_PER_ITERATION: Final = 256  # a unary call has two frames
# Time limit per iteration: on a busy machine the frame limit alone can exceed the election timeout.
ITERATION_S: Final = 0.01
_FRAMES_PER_CLOCK_CHECK: Final = 16  # frames between clock readings


class FrameBudget:
    """Limit on the HTTP/2 frames that all connections together process per loop iteration.

    Use only on the event loop.
    """

    def __init__(
        self, frames_max: int = FRAMES_PER_ITERATION, iteration_s: float = ITERATION_S
    ) -> None:
        self._frames_max = frames_max
        self._iteration_s = iteration_s
        self._left = frames_max
        self._ends_at = 0.0
        self._is_counting = False
        self._waiting: deque[Callable[[], None]] = deque()

    def take(self) -> bool:
        """Charge one frame to the budget. Return False if the budget is spent."""
        if not self._is_counting:
            self._is_counting = True
            self._ends_at = time.monotonic() + self._iteration_s
            asyncio.get_running_loop().call_soon(self._begin)
        if not self._left:
            return False
        self._left -= 1
        if not self._left % _FRAMES_PER_CLOCK_CHECK and time.monotonic() > self._ends_at:
            self._left = 0
        return True

    def wait(self, resume: Callable[[], None]) -> None:
        """Queue a callback for a later loop iteration, in FIFO order."""
        self._waiting.append(resume)

    def _begin(self) -> None:
        self._left = self._frames_max
        self._is_counting = False
        for _ in range(len(self._waiting)):
            if not self._left:
                return  # the `take` that spent the budget has scheduled the next iteration
            self._waiting.popleft()()


TLS_ONLY: Final = "this server requires TLS: enable it in the client's configuration"
_CHECK_INTERVAL_S: Final = 1.0
_REFUSED_MAX: Final = 64  # refused connections kept open so that they can read the reason
_CLOSE_S: Final = 1.0  # time for clients to read their last responses


class GrpcLimits(msgspec.Struct, frozen=True, kw_only=True):
    """Resource limits of a gRPC server.

    Attributes:
        request_bytes_max: Size of one request message.
        inflight_bytes_max: Total size of partial and in-flight requests. Further calls are
            refused.
        calls_per_connection_max: Concurrent calls on a connection, including long polls.
        connections_max: Number of client connections.
        unread_bytes_max: Response data blocked by flow control on one connection. The call that
            exceeds the limit is reset.
        unread_bytes_total_max: The same across all connections. The connection with the most unread
            data is closed.
        idle_timeout_s: A connection that sends nothing for this long is closed.
    """

    request_bytes_max: int = 16 * 1024 * 1024
    inflight_bytes_max: int = 256 * 1024 * 1024
    calls_per_connection_max: int = 4096
    connections_max: int = 4096
    unread_bytes_max: int = 64 * 1024 * 1024
    unread_bytes_total_max: int = 256 * 1024 * 1024
    idle_timeout_s: float = 180.0


class GrpcServer:
    """Server for one service on one port. The service is loaded when the first client connects."""

    def __init__(
        self,
        service_name: str,
        load: Callable[[], Awaitable[Service]],
        limits: GrpcLimits | None = None,
        *,
        acceptor: Acceptor | None = None,
        remoting_port: int = 0,
    ) -> None:
        """Create a server.

        Args:
            service_name: Full name, such as "apache.rocketmq.v2.MessagingService".
            load: Returns the service. Called for the first client.
            limits: Resource limits.
            acceptor: Handles TLS and PROXY headers. With None, all connections use plaintext.
            remoting_port: Named in the log when a remoting client connects here by mistake.
        """
        self.limits = limits or GrpcLimits()
        self.path_prefix = f"/{service_name}/"
        self.remoting_port = remoting_port
        self.service: Service | None = None
        self.inflight_bytes = 0
        self.frame_budget = FrameBudget()
        self._load = load
        self._acceptor = acceptor
        self._loading: asyncio.Task[None] | None = None
        self._connections: dict[ServerConnection, None] = {}
        self._refused: dict[ServerConnection, None] = {}
        self._listener: asyncio.Server | None = None
        self._sweep: asyncio.TimerHandle | None = None
        self._is_stopping = False
        self._changed: asyncio.Event | None = None  # wakes `stop` when a call or connection ends

    @property
    def port(self) -> int:
        """The listening port, or 0 before `start`."""
        if self._listener is None or not self._listener.sockets:
            return 0
        port: int = self._listener.sockets[0].getsockname()[1]
        return port

    @property
    def connections(self) -> list[ServerConnection]:
        """The open connections."""
        return list(self._connections)

    async def start(self, host: str, port: int) -> None:
        """Start listening. Port 0 selects a free port.

        Raises:
            ConfigError: The address cannot be bound.
        """
        make: MakeProtocol = partial(ServerConnection, self)
        if self._acceptor is not None:
            make_refusal = partial(ServerConnection, self, TLS_ONLY)
            make = self._acceptor.protect(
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
        """Stop accepting calls, drain the open ones, then close all connections.

        Args:
            drain_s: Time allowed for draining. Calls still open afterwards end with UNAVAILABLE.
        """
        if self._is_stopping:
            return
        self._is_stopping = True
        if self._listener is not None:
            await close_listener(self._listener)
        if self._acceptor is not None:
            await self._acceptor.close_pending("grpc")
        for connection in self.connections:
            connection.leave("the server is stopping")
        await self._wait_until(lambda: not self._has_unary_calls, drain_s)
        for connection in self.connections:
            for call in list(connection.streams.values()):
                call.end(GrpcStatus.UNAVAILABLE, "the server is stopping")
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
        """Whether in-flight requests exceed `inflight_bytes_max`."""
        return self.inflight_bytes > self.limits.inflight_bytes_max

    @property
    def overload_message(self) -> str:
        """Error message for calls refused because the server is full."""
        return f"{self.inflight_bytes} bytes of requests are in flight"

    def load_service(self) -> None:
        """Start loading the service, once. All connections are notified when it is ready."""
        if self._loading is None:
            self._loading = asyncio.get_running_loop().create_task(self._load_service())

    async def _load_service(self) -> None:
        try:
            self.service = await self._load()
        except Exception:
            logger.exception("cannot load the gRPC service")
            self._loading = None  # the next client tries again
            for connection in self.connections:
                connection.refuse("the server cannot load its service; see the server's log")
            return
        for connection in self.connections:
            connection.service_loaded()

    def joined(self, connection: ServerConnection, transport: asyncio.BaseTransport) -> None:
        """Register or refuse a new connection."""
        sock: Any = transport.get_extra_info("socket")
        if self._is_stopping:
            self._refuse_quietly(connection, "the server is stopping")
        elif connection.refusal:
            self._refuse_quietly(connection, connection.refusal)
        elif len(self._connections) >= self.limits.connections_max:
            self._refuse(connection, f"connections_max = {self.limits.connections_max} is reached")
        elif sock is not None and is_reserved(sock.fileno()):
            self._refuse(connection, "the limit of open files is reached (ulimit -n)")
        else:
            keep_alive(sock, ACCEPTED_SILENT_S)
            self._connections[connection] = None
            if self._sweep is None:
                self._sweep = asyncio.get_running_loop().call_later(
                    _CHECK_INTERVAL_S, self._check_connections
                )

    def _refuse(self, connection: ServerConnection, why: str) -> None:
        logger.warning("connection refused: reason=%s peer=%s", why, connection.peer)
        self._refuse_quietly(connection, why)

    def _refuse_quietly(self, connection: ServerConnection, why: str) -> None:
        connection.refuse(why)
        if len(self._refused) >= _REFUSED_MAX:
            connection.abort()
        else:
            self._refused[connection] = None

    def left(self, connection: ServerConnection, service: Service | None) -> None:
        """Unregister a closed connection and notify the service."""
        if self._changed is not None:
            self._changed.set()
        self._refused.pop(connection, None)
        if connection not in self._connections:
            return  # it was refused
        del self._connections[connection]
        if service is None:
            return
        try:
            service.connection_lost(connection)
        except Exception:
            logger.exception("cannot clean up after a closed connection: peer=%s", connection.peer)

    def call_over(self, request_bytes: int) -> None:
        """Subtract an ended call's request size from the total of in-flight bytes."""
        self.inflight_bytes -= request_bytes
        if self._changed is not None:
            self._changed.set()

    @property
    def _has_unary_calls(self) -> bool:
        # Client-streaming calls stay open indefinitely, so draining does not wait for them.
        calls = (call for each in self._connections for call in each.streams.values())
        return any(call.sink is None for call in calls)

    async def _wait_until(self, condition: Callable[[], bool], within_s: float) -> None:
        changed = self._changed = asyncio.Event()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                while not condition():
                    changed.clear()
                    await changed.wait()

    def _check_connections(self) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        for connection in self.connections:
            connection.check_timeouts(now, self.limits.idle_timeout_s)
        unread = sum(connection.waiting_bytes for connection in self._connections)
        if unread > self.limits.unread_bytes_total_max:
            most = max(self._connections, key=lambda connection: connection.waiting_bytes)
            logger.warning(
                (
                    "connection closed because unread responses exceed the server's limit "
                    "and this client has the most: total_bytes=%d client_bytes=%d peer=%s"
                ),
                unread,
                most.waiting_bytes,
                most.peer,
            )
            most.abort()
        # The periodic check runs only while there are connections.
        self._sweep = (
            loop.call_later(_CHECK_INTERVAL_S, self._check_connections)
            if self._connections
            else None
        )
