"""A minimal single-connection gRPC client for tests, benchmarks and the harness."""

from __future__ import annotations

import asyncio
import ssl
from collections import deque
from collections.abc import AsyncIterator, Mapping
from urllib.parse import unquote

from dledger.errors import (
    ConnectFailedError,
    ConnectionLostError,
    DLedgerError,
    FlowControlError,
    RemoteProtocolError,
    RequestTimeoutError,
)
from dledger.grpc.calls import GrpcError, GrpcStatus
from dledger.grpc.connection import CONNECTION_WINDOW, STREAM_WINDOW, Connection, Stream
from dledger.grpc.hpack import Field, encode_field
from dledger.grpc.http2_frames import (
    END_STREAM,
    HEAD,
    PREFACE,
    WINDOW_DEFAULT,
    WINDOW_MAX,
    ErrorCode,
    FrameType,
    Setting,
    encode_frame,
    encode_settings,
    encode_window_update,
)
from dledger.grpc.message_framing import MessageDecoder, encode_message
from dledger.net.addresses import join_address, plain_host
from dledger.net.dns import connect_to

MESSAGE_BYTES_MAX = 256 * 1024 * 1024
_UNITS_PER_S = 1000


class ClientCall(Stream):
    """A call in flight. Iterating yields its response messages and raises if the call fails."""

    connection: ClientConnection
    has_headers = False  # the response headers have arrived
    _ends_with_data = False  # the last DATA frame carries END_STREAM

    def __init__(self, connection: ClientConnection, stream_id: int) -> None:
        super().__init__(connection, stream_id)
        self.decoder = MessageDecoder(MESSAGE_BYTES_MAX)
        self._messages: deque[bytes] = deque()
        self._error: DLedgerError | None = None
        self._has_ended = False
        self._waiter: asyncio.Future[None] | None = None

    def write(self, message: bytes) -> None:
        """Send a request message."""
        if not self.is_over:
            self.send(encode_message(message))

    def half_close(self) -> None:
        """End the request stream."""
        if self.is_over:
            return
        if self._waiting:
            self._ends_with_data = self.is_over = True
        else:
            self.finish(encode_frame(FrameType.DATA, END_STREAM, self.id))

    def drain(self, out: list[bytes | memoryview], available: int) -> int:
        """Move buffered data into one DATA frame, which ends the stream if it is the last."""
        head_at = len(out)
        size = super().drain(out, available)
        if size and self._ends_with_data and not self._waiting:
            out[head_at] = HEAD.pack(0, size, FrameType.DATA, END_STREAM, self.id)
        return size

    def cancel(self) -> None:
        """Cancel the call and reset its stream."""
        if not self._has_ended:
            self.connection.reset(self, ErrorCode.CANCEL)
            self.ended(GrpcError(GrpcStatus.CANCELLED, "cancelled by the client"))

    def __aiter__(self) -> AsyncIterator[bytes]:
        """Return an iterator over the response messages."""
        return self

    async def __anext__(self) -> bytes:
        """Return the next response message.

        Raises:
            GrpcError: The server ended the call with an error.
            ConnectionLostError: The connection was lost; the outcome is indeterminate.
        """
        while not self._messages:
            if self._has_ended:
                if self._error is not None:
                    raise self._error
                raise StopAsyncIteration
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
        return self._messages.popleft()

    def add_messages(self, messages: list[bytes]) -> None:
        """Queue received response messages."""
        self._messages.extend(messages)
        self._wake()

    def ended(self, error: DLedgerError | None) -> None:
        """Complete the call with `error`, or successfully if None. Later calls are ignored."""
        if not self._has_ended:
            self._has_ended = True
            self._error = error
            self._wake()

    def _wake(self) -> None:
        waiter, self._waiter = self._waiter, None
        if waiter is not None and not waiter.done():
            waiter.set_result(None)


class ClientConnection(Connection[ClientCall]):
    """The client side of a gRPC connection. Create it with `connect`."""

    def __init__(self, authority: str, scheme: str) -> None:
        super().__init__()
        self._has_preface = True  # the server's preface is an ordinary SETTINGS frame
        self._lost: asyncio.Future[None] = self._loop.create_future()
        self._next_id = 1
        self._calls_max = WINDOW_MAX  # until the server sets MAX_CONCURRENT_STREAMS
        self._goaway = ""
        self._common = encode_field(":scheme", scheme)
        self._common += encode_field(":authority", authority)
        self._common += encode_field("te", "trailers")
        self._common += encode_field("content-type", "application/grpc")

    @property
    def is_usable(self) -> bool:
        """Whether the connection accepts new calls."""
        return not self.is_closing and not self._goaway

    def begin(
        self, path: str, metadata: Mapping[str, str] | None = None, timeout_s: float | None = None
    ) -> ClientCall:
        """Start a call; the caller then writes the request messages.

        Args:
            path: `/package.Service/Method`.
            metadata: Request headers, with lower-case names.
            timeout_s: Sent to the server as `grpc-timeout`, but not enforced locally.

        Raises:
            ConnectFailedError: The connection is closed or the server has sent GOAWAY.
            FlowControlError: The server's limit on concurrent calls is reached.
        """
        if not self.is_usable:
            raise ConnectFailedError(f"{self.peer} takes no calls: {self._goaway or 'closed'}")
        if len(self.streams) >= self._calls_max:
            raise FlowControlError(f"{len(self.streams)} calls to {self.peer} are open")
        fields = dict(metadata or {})
        if timeout_s is not None:
            fields["grpc-timeout"] = f"{max(1, int(timeout_s * _UNITS_PER_S))}m"
        # Pseudo-headers come first. 0x83 is `:method POST`, entry 3 of HPACK's static table.
        block = b"\x83" + encode_field(":path", path) + self._common
        block += b"".join(encode_field(name, value) for name, value in fields.items())
        stream_id, self._next_id = self._next_id, self._next_id + 2
        self._last_id = stream_id
        call = self.streams[stream_id] = ClientCall(self, stream_id)
        self._write(self._encode_headers(stream_id, 0, block))
        return call

    async def call(
        self,
        path: str,
        message: bytes,
        metadata: Mapping[str, str] | None = None,
        timeout_s: float = 3.0,
    ) -> list[bytes]:
        """Send one request message and return all response messages.

        Raises:
            GrpcError: The server ended the call with an error.
            RequestTimeoutError: The call timed out; the outcome is indeterminate.
            ConnectionLostError: See `ClientCall.__anext__`.
            ConnectFailedError, FlowControlError: See `begin`.
        """
        call = self.begin(path, metadata, timeout_s)
        call.write(message)
        call.half_close()
        try:
            async with asyncio.timeout(timeout_s):
                return [each async for each in call]
        except TimeoutError:
            text = f"no response from {self.peer} to {path} within {timeout_s:g} s"
            raise RequestTimeoutError(text) from None
        finally:
            call.cancel()

    async def wait_closed(self) -> None:
        """Wait until the connection is closed."""
        await asyncio.shield(self._lost)

    # --- from the server ----------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the HTTP/2 preface and settings."""
        super().connection_made(transport)
        settings = {Setting.ENABLE_PUSH: 0, Setting.INITIAL_WINDOW_SIZE: STREAM_WINDOW}
        self._write(PREFACE + encode_settings(settings))
        self._write(encode_window_update(0, CONNECTION_WINDOW - WINDOW_DEFAULT))

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail all calls in flight."""
        calls = list(self.streams.values())
        self.streams.clear()
        super().connection_lost(exc)
        why = self._goaway or str(exc or "closed")
        for call in calls:
            call.ended(ConnectionLostError(f"the connection to {self.peer} was lost: {why}"))
        self._lost.set_result(None)

    def _take_setting(self, name: int, value: int) -> None:
        if name == Setting.MAX_CONCURRENT_STREAMS:
            self._calls_max = value
        super()._take_setting(name, value)

    def _on_goaway(self, last_id: int, code: int, text: str) -> None:
        self._goaway = text or f"GOAWAY {code}"
        for call in [call for number, call in self.streams.items() if number > last_id]:
            call.cut()
            self._forget(call)
            call.ended(ConnectFailedError(f"{self.peer} takes no calls: {self._goaway}"))

    def _on_headers(self, stream_id: int, fields: list[Field], is_last: bool) -> None:
        call = self.streams.get(stream_id)
        if call is None:
            return
        response = dict(fields)
        if not call.has_headers and response.get(":status") != "200":
            text = f"{self.peer} responded with HTTP status {response.get(':status')}"
            call.ended(RemoteProtocolError(text))
        call.has_headers = True
        if is_last:
            number = response.get("grpc-status", "")
            if number == "0":
                error = None
            else:
                status = int(number) if number.isdecimal() else GrpcStatus.UNKNOWN
                error = GrpcError(status, decode_status_text(response.get("grpc-message", "")))
            self._end(call, error)

    def _on_data(self, stream: ClientCall, data: bytes, is_last: bool) -> None:
        if stream.decoder is not None:
            stream.add_messages(stream.decoder.receive(data))
        if is_last:
            self._end(stream, RemoteProtocolError(f"{self.peer} ended a call without a status"))

    def _on_reset(self, stream: ClientCall, code: int) -> None:
        if code == ErrorCode.REFUSED_STREAM:
            stream.ended(FlowControlError(f"{self.peer} has too many open calls"))
        else:
            stream.ended(GrpcError(GrpcStatus.UNAVAILABLE, f"{self.peer} reset the call: {code}"))

    def _end(self, call: ClientCall, error: DLedgerError | None) -> None:
        call.is_remote_closed = True
        if call.is_over and not call.unwritten_bytes:
            self._forget(call)
        else:  # the server responded before the request was complete
            self.reset(call, ErrorCode.NO_ERROR)
        call.ended(error)


async def connect(
    host: str, port: int, *, context: ssl.SSLContext | None = None, timeout_s: float = 3.0
) -> ClientConnection:
    """Connect to a gRPC server, using TLS if `context` is given.

    Raises:
        ConnectFailedError: The connection failed or timed out.
    """
    address = join_address(host, port)
    if context is not None:
        context.set_alpn_protocols(["h2"])
    try:
        async with asyncio.timeout(timeout_s):
            _, connection = await connect_to(
                lambda: ClientConnection(address, "https" if context else "http"),
                host,
                port,
                ssl=context,
                server_hostname=plain_host(host) if context else None,
            )
    except (OSError, TimeoutError) as error:
        raise ConnectFailedError(
            f"cannot connect to {address}: {str(error) or 'timed out'}"
        ) from error
    return connection


def decode_status_text(text: str) -> str:
    """Decode a `grpc-message` trailer. Invalid escapes are left unchanged."""
    return unquote(text, errors="replace")
