"""Adapters that present 5.x clients to the broker as remoting connections.

A client is one producer or consumer object with its own client id. Several clients may share an
HTTP/2 connection. A client that opens a second connection is listed twice, like a remoting client
that reconnected; the newest entry takes precedence.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Callable, Iterator
from typing import Protocol

from broker.grpc.remoting_requests import Request
from dledger.codes import ResponseCode
from dledger.errors import ConnectFailedError, FlowControlError
from dledger.grpc.calls import Call
from dledger.net.addresses import split_address
from dledger.remoting.bodies.clients import HeartbeatData
from dledger.remoting.commands import Command, Ext
from dledger.remoting.connection import Body
from dledger.remoting.error_responses import error_to_response

logger = logging.getLogger(__name__)

CLIENTS_PER_CONNECTION_MAX = 1024
_CLIENT_ID, _LANGUAGE = "x-mq-client-id", "x-mq-language"
# Remoting connection ids start at 1, so the two ranges never overlap.
_FIRST_ID = 1 << 40


class ClientChannel(Protocol):
    """The channel for broker-initiated requests to a client: its Telemetry stream."""

    def send_oneway(self, code: int, ext: Ext, body: Body) -> None:
        """Send a one-way remoting request, or drop it if the 5.x protocol has no equivalent."""
        ...

    async def request(self, code: int, ext: Ext, body: Body, timeout_s: float) -> Command:
        """Send a request and wait for the response.

        Raises:
            DLedgerError: No response arrived, or 5.x clients do not support the request.
        """
        ...

    def leave(self) -> None:
        """Tell the client to connect to another replica, and close the stream."""
        ...

    def close(self) -> None:
        """Close the stream."""
        ...


class GrpcClient:
    """A 5.x client on one HTTP/2 connection, presented to handlers as a `Connection`.

    Attributes:
        client_id: The id that the client sent; empty if it sent none.
        user: The user name that the client claims.
        is_private: Whether the connection uses TLS.
        is_lite: Whether the client has declared itself a lite consumer.
        groups: The client's producer and consumer groups, derived from its Settings message.
        channel: The client's Telemetry stream; None if it has none.
    """

    __slots__ = (
        "channel",
        "client_id",
        "connection",
        "context",
        "groups",
        "id",
        "is_closing",
        "is_lite",
        "is_private",
        "language",
        "peer_host",
        "peer_port",
        "user",
    )

    def __init__(self, number: int, client_id: str, call: Call, user: str = "") -> None:
        """Create a client from its first call. `number` must be unique among connections."""
        self.id = number
        self.client_id = client_id
        self.user = user
        self.language = call.metadata.get(_LANGUAGE, "")
        self.peer_host, self.peer_port = split_address(call.peer) or ("", 0)
        self.context: dict[str, object] = {}
        self.connection = call.connection
        self.is_private = call.is_private
        self.groups: HeartbeatData | None = None
        self.is_closing = False
        self.is_lite = False
        self.channel: ClientChannel | None = None

    def __repr__(self) -> str:
        return f"<GrpcClient {self.id} {self.client_id} {self.peer_host}:{self.peer_port}>"

    # --- responses to the client's requests ---

    def reply(
        self,
        command: Request,
        code: int = ResponseCode.SUCCESS,
        ext: Ext = None,
        remark: str | None = None,
        body: Body = b"",
    ) -> None:
        """Pass the response to a remoting request to the gRPC call that issued the request."""
        if command.has_response:
            logger.error(
                "internal error: dropping a second response to a gRPC client's request: "
                "code=%d client=%s",
                command.code,
                self.client_id,
            )
            return
        command.has_response = True
        command.respond(code, ext, remark, body)

    def reply_error(
        self, command: Request, error: BaseException, ext: dict[str, object] | None = None
    ) -> None:
        """Respond with an error's code and text, and whether the outcome is unknown."""
        code, fields, remark = error_to_response(error)
        self.reply(command, code, {**fields, **ext} if ext else fields, remark)

    def flush(self) -> None:
        """Do nothing: responses are flushed at the end of the loop iteration."""

    def park(self, command: Request) -> None:
        """Mark a request as a waiting long poll. In gRPC, it does not block other calls anyway."""
        command.is_long_poll = True

    # --- broker-initiated requests ---

    def send_oneway(self, code: int, ext: Ext = None, body: Body = b"") -> bool:
        """Send a one-way request. Return False if the client has no Telemetry stream."""
        if self.channel is not None:
            self.channel.send_oneway(code, ext, body)
        return self.channel is not None

    async def request(
        self, code: int, ext: Ext = None, body: Body = b"", timeout_s: float = 3.0
    ) -> Command:
        """Send a request to the client and wait for the response.

        Raises:
            ConnectFailedError: The client has no Telemetry stream.
            DLedgerError: No response arrived, or 5.x clients do not support the request.
        """
        if self.channel is None:
            raise ConnectFailedError(
                f"cannot send a request: client {self.client_id} has no Telemetry stream"
            )
        return await self.channel.request(code, ext, body, timeout_s)


class ClientTable:
    """The clients of all HTTP/2 connections."""

    def __init__(
        self, on_lost: Callable[[GrpcClient], None], on_connection_lost: Callable[[object], None]
    ) -> None:
        """Create an empty table.

        Args:
            on_lost: Called with each client that terminates or disconnects.
            on_connection_lost: Called with each HTTP/2 connection that closes.
        """
        self._on_lost = on_lost
        self._on_connection_lost = on_connection_lost
        # Keyed by client id and user, so one user cannot replace another user's client.
        self._connections: dict[object, dict[tuple[str, str], GrpcClient]] = {}
        self._numbers = itertools.count(_FIRST_ID)

    def of(self, call: Call, user: str = "") -> GrpcClient:
        """Return the client for a call's client id and `user`, creating it if necessary.

        Raises:
            FlowControlError: Too many clients share the connection.
        """
        client_id = call.metadata.get(_CLIENT_ID, "")
        key = client_id, user
        clients = self._connections.get(call.connection)
        if clients is None:
            clients = self._connections[call.connection] = {}
        client = clients.get(key)
        if client is None:
            if len(clients) >= CLIENTS_PER_CONNECTION_MAX:
                raise FlowControlError(
                    f"too many clients on one connection: the limit is {CLIENTS_PER_CONNECTION_MAX}"
                )
            client = clients[key] = GrpcClient(next(self._numbers), client_id, call, user)
        return client

    def leave(self, client: GrpcClient) -> None:
        """Remove a client that has terminated."""
        clients = self._connections.get(client.connection, {})
        key = client.client_id, client.user
        if clients.get(key) is client:
            del clients[key]
            self._forget(client)

    def connection_lost(self, connection: object) -> None:
        """Remove all clients of a closed connection."""
        self._on_connection_lost(connection)
        for client in self._connections.pop(connection, {}).values():
            self._forget(client)

    def __iter__(self) -> Iterator[GrpcClient]:
        for clients in list(self._connections.values()):
            yield from list(clients.values())

    def _forget(self, client: GrpcClient) -> None:
        client.is_closing = True
        if client.channel is not None:
            client.channel.close()
        self._on_lost(client)
