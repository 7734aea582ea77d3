"""Interfaces between the gRPC transport and a service.

All methods are called on the event loop. They use callbacks, so a unary call needs no task.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import IntEnum
from typing import Protocol

from dledger.errors import DLedgerError


class GrpcStatus(IntEnum):
    """gRPC status codes. A service that reports errors in its response messages uses OK."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    UNAUTHENTICATED = 16


class GrpcError(DLedgerError):
    """A gRPC status other than OK. A service can raise it to end a call."""

    def __init__(self, status: int, text: str) -> None:
        try:
            name = GrpcStatus(status).name
        except ValueError:
            name = "status"
        super().__init__(f"{name} ({status}): {text or 'no reason'}")
        self.status = status
        self.text = text


class Call(Protocol):
    """Server-side view of one call.

    `write`, `end` and `reply` do nothing once the call has ended or the client has disconnected.

    Attributes:
        method: Method name, such as "SendMessage". For other services it is the full path, such as
            "/grpc.health.v1.Health/Check".
        metadata: Request metadata. Names are lowercase, and "-bin" values are still base64.
        peer: The client's "host:port".
        is_private: Whether the connection uses TLS.
        is_over: Whether the call has ended, so that nothing more can be sent.
        deadline: The client's deadline in loop time, or `math.inf`.
        on_closed: Optional callback, set by the service. It is called once if the client does not
            receive the complete response: on cancellation, disconnection, an expired deadline or
            too much unread data. After `end`, it can still be called while data is buffered, or for
            a cancellation up to a second later. `reply` clears it.
    """

    method: str
    metadata: Mapping[str, str]
    peer: str
    is_private: bool
    is_over: bool
    deadline: float
    on_closed: Callable[[], None] | None

    @property
    def connection(self) -> object:
        """The HTTP/2 connection. Calls on the same connection return equal objects."""
        ...

    @property
    def unwritten_bytes(self) -> int:
        """Bytes written to this call that are still buffered."""
        ...

    def is_congested(self) -> bool:
        """Return whether a further large message could get a call of the connection reset."""
        ...

    def write(self, message: bytes) -> None:
        """Send one response message. It is buffered until flow control allows sending."""
        ...

    def end(self, status: int = GrpcStatus.OK, text: str = "") -> None:
        """End the call after all buffered messages."""
        ...

    def reply(self, message: bytes) -> None:
        """Send one response message and end the call with OK. Faster than `write` and `end`."""
        ...

    def flush(self) -> None:
        """Write the connection's output now instead of at the end of the loop iteration."""
        ...


class Stream(Protocol):
    """Receiver of the messages of a client-streaming call."""

    def on_message(self, message: bytes) -> None:
        """Handle the next request message."""
        ...

    def on_half_closed(self) -> None:
        """Handle the end of the request stream. The call stays open until the service ends it."""
        ...


class Service(Protocol):
    """A gRPC service.

    An exception ends the call. A `GrpcError` supplies the status; any other exception is logged and
    results in INTERNAL.

    Attributes:
        streams: Methods dispatched to `open_stream`: client-streaming methods and the supported
            methods of other services. All other methods go to `unary`.
    """

    streams: frozenset[str]

    def unary(self, call: Call, message: bytes) -> None:
        """Handle a one-message request. Respond now or later, with one or more messages."""
        ...

    def open_stream(self, call: Call) -> Stream:
        """Start a call to a method in `streams`, before its first message arrives."""
        ...

    def connection_lost(self, connection: object) -> None:
        """Handle a closed connection. Called once, after `on_closed` of its calls."""
        ...
