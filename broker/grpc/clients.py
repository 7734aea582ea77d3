"""5.x clients, known to the rest of the broker by what it knows of a remoting connection.

A client is one object of a user's program, with an id of its own; several of them may share an
HTTP/2 connection. A client that comes over a second connection is there twice, as one is whose
remoting connection was replaced: the newest counts.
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
from dledger.remoting.bodies import HeartbeatData
from dledger.remoting.commands import Command, Ext
from dledger.remoting.connection import Body
from dledger.remoting.errors import error_answer

logger = logging.getLogger(__name__)

CLIENTS_PER_CONNECTION_MAX = 1024
_CLIENT_ID, _LANGUAGE = "x-mq-client-id", "x-mq-language"
# Remoting connections are numbered from 1, so these never meet them.
_FIRST_ID = 1 << 40


class Voice(Protocol):
    """How the broker speaks to a client by itself: its Telemetry stream."""

    def tell(self, code: int, ext: Ext, body: Body) -> None:
        """Sends what needs no answer; leaves out what such clients do not understand."""
        ...

    async def ask(self, code: int, ext: Ext, body: Body, timeout_s: float) -> Command:
        """Sends a request and waits for the answer.

        Raises:
            DLedgerError: There was none, or such clients cannot be asked that.
        """
        ...

    def leave(self) -> None:
        """Has the client connect elsewhere, and ends the stream."""
        ...

    def close(self) -> None:
        """Ends the stream."""
        ...


class GrpcClient:
    """One client on one HTTP/2 connection: has what handlers use of a remoting `Connection`.

    Attributes:
        client_id: Its own name for itself; empty if it does not say.
        user: Whose it says that it is.
        is_private: Whether it speaks TLS.
        groups: What it has said that it publishes and subscribes to.
        voice: How it can be spoken to; None: not at all.
    """

    __slots__ = (
        "client_id",
        "connection",
        "context",
        "groups",
        "id",
        "is_closing",
        "is_private",
        "language",
        "peer_host",
        "peer_port",
        "user",
        "voice",
    )

    def __init__(self, number: int, client_id: str, call: Call, user: str = "") -> None:
        """Takes a client with its first call; `number` is unique among all connections."""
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
        self.voice: Voice | None = None

    def __repr__(self) -> str:
        return f"<GrpcClient {self.id} {self.client_id} {self.peer_host}:{self.peer_port}>"

    # --- answers to what the client has asked for ---

    def reply(
        self,
        command: Request,
        code: int = ResponseCode.SUCCESS,
        ext: Ext = None,
        remark: str | None = None,
        body: Body = b"",
    ) -> None:
        """Hands an answer to the call that the request belongs to."""
        if command.answered:
            logger.error("request answered twice: code=%d client=%s", command.code, self.client_id)
            return
        command.answered = True
        command.answer(code, ext, remark, body)

    def reply_error(
        self, command: Request, error: BaseException, ext: dict[str, object] | None = None
    ) -> None:
        """Answers with an error's code and text, and whether the request may have taken effect."""
        code, fields, remark = error_answer(error)
        self.reply(command, code, {**fields, **ext} if ext else fields, remark)

    def flush(self) -> None:
        """Does nothing: answers leave at the end of the turn."""

    def set_aside(self, command: Request) -> None:
        """Does nothing: calls that wait hold up no others."""

    # --- what the broker says by itself ---

    def send_oneway(self, code: int, ext: Ext = None, body: Body = b"") -> None:
        """Tells the client something, if it listens."""
        if self.voice is not None:
            self.voice.tell(code, ext, body)

    async def request(
        self, code: int, ext: Ext = None, body: Body = b"", timeout_s: float = 3.0
    ) -> Command:
        """Asks the client something.

        Raises:
            ConnectFailedError: It does not listen.
            DLedgerError: It did not answer, or such clients cannot be asked that.
        """
        if self.voice is None:
            raise ConnectFailedError(f"{self.client_id} has no Telemetry stream")
        return await self.voice.ask(code, ext, body, timeout_s)


class ClientTable:
    """The clients of all HTTP/2 connections."""

    def __init__(
        self, on_lost: Callable[[GrpcClient], None], on_connection_lost: Callable[[object], None]
    ) -> None:
        """Makes an empty table; tells the arguments of each client and connection that is gone."""
        self._on_lost = on_lost
        self._on_connection_lost = on_connection_lost
        # By the id and the user that a client names: neither takes another's place.
        self._connections: dict[object, dict[tuple[str, str], GrpcClient]] = {}
        self._numbers = itertools.count(_FIRST_ID)

    def of(self, call: Call, user: str = "") -> GrpcClient:
        """Returns the client that makes a call for a user, as far as they say who they are.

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
                    f"{CLIENTS_PER_CONNECTION_MAX} clients share one connection already"
                )
            client = clients[key] = GrpcClient(next(self._numbers), client_id, call, user)
        return client

    def leave(self, client: GrpcClient) -> None:
        """Forgets a client that has said goodbye."""
        clients = self._connections.get(client.connection, {})
        key = client.client_id, client.user
        if clients.get(key) is client:
            del clients[key]
            self._forget(client)

    def connection_lost(self, connection: object) -> None:
        """Forgets the clients of a connection."""
        self._on_connection_lost(connection)
        for client in self._connections.pop(connection, {}).values():
            self._forget(client)

    def __iter__(self) -> Iterator[GrpcClient]:
        for clients in list(self._connections.values()):
            yield from list(clients.values())

    def _forget(self, client: GrpcClient) -> None:
        client.is_closing = True
        if client.voice is not None:
            client.voice.close()
        self._on_lost(client)
