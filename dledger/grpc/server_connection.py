"""Server side of a gRPC connection: request header validation, calls and their dispatch."""

from __future__ import annotations

import asyncio
import logging
import math
import struct
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from dledger.errors import InvariantError
from dledger.grpc import calls
from dledger.grpc.calls import GrpcError, GrpcStatus
from dledger.grpc.connection import (
    CONNECTION_WINDOW,
    HEADER_BYTES_MAX,
    STREAM_WINDOW,
    Connection,
    Stream,
)
from dledger.grpc.hpack import Field, encode_field
from dledger.grpc.http2_frames import (
    END_HEADERS,
    END_STREAM,
    FRAME_BYTES_MAX,
    PREFACE,
    WINDOW_DEFAULT,
    ErrorCode,
    FrameType,
    Http2Error,
    Setting,
    encode_frame,
    encode_goaway,
    encode_reset,
    encode_settings,
    encode_window_update,
)
from dledger.grpc.message_framing import (
    ENCODINGS,
    PREFIX,
    PREFIX_BYTES,
    MessageDecoder,
    encode_message,
    encode_status_text,
)

if TYPE_CHECKING:
    from dledger.grpc.server import GrpcServer

logger = logging.getLogger(__name__)

_PSEUDO: Final = frozenset((":method", ":scheme", ":path", ":authority"))
_REQUIRED: Final = frozenset((":method", ":scheme", ":path"))
_OF_HTTP_1: Final = frozenset(
    ("connection", "keep-alive", "proxy-connection", "transfer-encoding", "upgrade")
)
_JOINED_BYTES_MAX = 64 * 1024

_SECONDS_OF: Final = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
_TIMEOUT_DIGITS_MAX = 8


def parse_metadata(fields: list[Field]) -> dict[str, str]:
    """Validate request headers and return them by name. Repeated values are joined by commas.

    Raises:
        ValueError: The headers are not a well-formed HTTP/2 request.
    """
    metadata = dict(fields)
    if len(metadata) == len(fields):
        flaw = _header_error(tuple(metadata))  # cached: clients send the same names in every call
    else:
        flaw = _header_error(tuple([name for name, _ in fields]))
    if flaw:
        raise ValueError(flaw)
    return metadata if len(metadata) == len(fields) else _joined(fields)


def _joined(fields: list[Field]) -> dict[str, str]:
    values: dict[str, list[str]] = {}
    size = 0
    for name, value in fields:
        values.setdefault(name, []).append(value)
        size += len(value)
    if size > _JOINED_BYTES_MAX:  # one indexed byte can expand to a long value
        raise ValueError(f"header fields of {size} bytes exceed the limit of {_JOINED_BYTES_MAX}")
    return {name: ",".join(each) for name, each in values.items()}


@lru_cache(maxsize=128)
def _header_error(names: tuple[str, ...]) -> str:
    """Return why these header names are invalid for a request, or an empty string."""
    pseudo = [name for name in names if name.startswith(":")]
    if not _REQUIRED <= set(pseudo) <= _PSEUDO or len(set(pseudo)) != len(pseudo):
        return f"a request with the pseudo-header fields {' '.join(pseudo) or 'none'}"
    if names[: len(pseudo)] != tuple(pseudo):
        return "pseudo-header fields after regular fields"
    for name in names:
        if not name or name != name.lower():
            return f"invalid header field name {name[:100]!r}"
        if name in _OF_HTTP_1:
            return f"the header field {name}, which belongs to HTTP/1"
    return ""


def parse_timeout(text: str | None) -> float:
    """Convert a `grpc-timeout` value to seconds. None means infinity.

    Raises:
        ValueError: The value is malformed.
    """
    if text is None:
        return math.inf
    digits = text[:-1]
    unit = _SECONDS_OF.get(text[-1:])
    if unit is None or len(digits) > _TIMEOUT_DIGITS_MAX or not digits.isdecimal():
        raise ValueError(f"invalid grpc-timeout {text[:100]!r}: expected up to 8 digits and a unit")
    return int(digits) * unit


def describe_wrong_protocol(data: bytes, remoting_port: int) -> str:
    """Guess a non-HTTP/2 client's protocol from its first bytes, and return a hint for the log."""
    if data[:1] in (b"\x00", b"\x01"):  # length prefix of a remoting frame, at most 16 MiB
        return f"a remoting client connected to the gRPC port; the remoting port is {remoting_port}"
    if data[:2] == b"\x16\x03":
        return "a client speaks TLS, which this port does not"
    if b"HTTP/1" in data[:4096]:
        return "a client speaks HTTP/1, gRPC needs HTTP/2"
    return f"neither gRPC nor HTTP/2 begins with {data[:16]!r}"


GREETING_TIMEOUT_S: Final = 10.0
REQUEST_TIMEOUT_S: Final = 60.0  # from a unary call's headers to the end of its message
LATE_CANCEL_S: Final = 1.0  # how long after a response a cancellation still triggers `on_closed`

# Response headers and OK trailers are constant, so they are encoded once. `:status 200` and the
# name `content-type` come from the HPACK static table.
_HEADERS_BLOCK = b"\x88" + b"\x0f\x10" + b"\x10application/grpc"
_OK_BLOCK = encode_field("grpc-status", "0")
_ENCODINGS_FIELD = encode_field("grpc-accept-encoding", ENCODINGS)
_HEADERS_START = encode_frame(FrameType.HEADERS, END_HEADERS, 0, _HEADERS_BLOCK)[:5]
_OK_START = encode_frame(FrameType.HEADERS, END_HEADERS | END_STREAM, 0, _OK_BLOCK)[:5]

# A unary response up to its message: HEADERS frame, DATA frame header, message prefix.
_RESPONSE_HEAD = struct.Struct(f">5sL{len(_HEADERS_BLOCK)}sBHHLBL")
_OK_TRAILERS = struct.Struct(f">5sL{len(_OK_BLOCK)}s")


class ServerCall(Stream):
    """Server-side state of one gRPC call. Implements `calls.Call`."""

    connection: ServerConnection
    on_closed: Callable[[], None] | None = None
    sink: calls.Stream | None = None  # receives the messages of a client-streaming call
    message: bytes | None = None  # unary request, buffered until END_STREAM
    request_bytes = 0  # this call's share of the server's `inflight_bytes`
    is_taken = False  # dispatched to the service
    responded_at = 0.0
    _has_headers = False

    def __init__(
        self,
        connection: ServerConnection,
        stream_id: int,
        method: str,
        metadata: Mapping[str, str],
        began: float,
        deadline: float,
    ) -> None:
        super().__init__(connection, stream_id)
        self.method = method
        self.metadata = metadata
        self.peer = connection.peer
        self.is_private = connection.is_private
        self.began = began
        self.deadline = deadline

    def __repr__(self) -> str:
        return f"<ServerCall {self.method} {self.peer} stream={self.id}>"

    def reply(self, message: bytes) -> None:
        """Send one response message and end the call with OK."""
        self.on_closed = None
        connection = self.connection
        size = len(message) + PREFIX_BYTES
        if (
            self.is_over
            or self._has_headers
            or size > FRAME_BYTES_MAX
            or size > self.window
            or not connection.take_window(size)
        ):
            self.write(message)
            self.end()
            return
        self.is_over = True
        number = self.id
        head = _RESPONSE_HEAD.pack(
            _HEADERS_START, number, _HEADERS_BLOCK, 0, size, 0, number, 0, size - PREFIX_BYTES
        )
        connection.write_response(head, message, _OK_TRAILERS.pack(_OK_START, number, _OK_BLOCK))
        connection.finished(self)

    def flush(self) -> None:
        """Write the connection's output now instead of at the end of the loop iteration."""
        self.connection.flush()

    def is_congested(self) -> bool:
        """Return whether a further large message could get a call of the connection reset."""
        return self.connection.is_congested()

    def write(self, message: bytes) -> None:
        """Send one response message. It is buffered until flow control allows sending."""
        if self.is_over:
            return
        if not self._has_headers:
            self._has_headers = True
            self.connection.write_headers(self.id, 0, _HEADERS_BLOCK)
        self.send(encode_message(message))
        self.connection.check_unread(self)

    def end(self, status: int = GrpcStatus.OK, text: str = "") -> None:
        """End the call after all buffered messages."""
        if self.is_over:
            return
        block = _OK_BLOCK if status == GrpcStatus.OK else encode_status(status, text)
        if status == GrpcStatus.UNIMPLEMENTED:
            block += _ENCODINGS_FIELD
        if self._has_headers:
            self.finish(encode_frame(FrameType.HEADERS, END_HEADERS | END_STREAM, self.id, block))
        else:
            self.is_over = True
            self.connection.write_headers(self.id, END_STREAM, _HEADERS_BLOCK + block)
            self.connection.finished(self)


class ServerConnection(Connection[ServerCall]):
    """HTTP/2 connection that dispatches calls to the service."""

    def __init__(self, server: GrpcServer, refusal: str = "") -> None:
        super().__init__()
        self.refusal = refusal  # if set, the connection is refused for this reason
        self._server = server
        self._limits = server.limits
        self._service: calls.Service | None = None
        self._idle_checks = 0
        self._is_waiting = False  # paused until the frame budget is renewed
        # Completed calls that still have `on_closed` set, in case the client cancels late.
        self._responded: dict[int, ServerCall] = {}

    def __repr__(self) -> str:
        return f"<ServerConnection {self.peer} calls={len(self.streams)}>"

    def refuse(self, why: str) -> None:
        """Refuse the connection with GOAWAY and close it."""
        self._has_preface = True
        self._write(encode_settings({}))
        self.close(ErrorCode.ENHANCE_YOUR_CALM, why)

    def leave(self, why: str) -> None:
        """Send GOAWAY. Open calls continue, and new calls are ignored."""
        if self._has_preface and self._last_taken is None and not self.is_closing:
            self._last_taken = self._last_id
            self._write(encode_goaway(self._last_id, ErrorCode.NO_ERROR, why))

    # --- for calls --------------------------------------------------------------------------

    def take_window(self, size: int) -> bool:
        """Reserve `size` bytes of the flow-control window. Return False if unavailable now."""
        if size > self._window or self._is_write_paused or self._block_prefix:
            return False
        self._window -= size
        return True

    def write_headers(self, stream_id: int, flags: int, block: bytes) -> None:
        """Send a header block."""
        self._write(self._encode_headers(stream_id, flags, block))

    def write_response(self, head: bytes, message: bytes, end: bytes) -> None:
        """Buffer a pre-framed unary response."""
        out = self._out
        if not out:
            self._loop.call_soon(self.flush)
        out += (head, message, end)

    def is_congested(self) -> bool:
        """Return whether the unread responses have reached a third of their limit."""
        return self.waiting_bytes > self._limits.unread_bytes_max // 3

    def check_unread(self, call: ServerCall) -> None:
        """Reset a call if its connection buffers more than `unread_bytes_max` of responses."""
        if self.waiting_bytes > self._limits.unread_bytes_max:
            limit = self._limits.unread_bytes_max
            logger.warning(
                "gRPC call reset because the client is not reading its responses: "
                "unread_bytes_max=%d method=%s peer=%s",
                limit,
                call.method,
                self.peer,
            )
            self.reset(call, ErrorCode.ENHANCE_YOUR_CALM)
            _notify_closed(call)

    def finished(self, call: ServerCall) -> None:
        """Close a call whose response has been sent."""
        if not call.is_remote_closed:  # tell the client to stop sending
            self._write(encode_reset(call.id, ErrorCode.NO_ERROR))
        self._forget(call)
        if call.on_closed is not None:
            call.responded_at = self._loop.time()
            self._responded[call.id] = call

    def _on_finished(self, stream: ServerCall) -> None:
        self.finished(stream)

    def _forget(self, stream: ServerCall) -> None:
        if self.streams.pop(stream.id, None) is not None:
            self._ready.pop(stream, None)
            self._server.call_over(stream.request_bytes)

    # --- from the client --------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register with the server, which may refuse the connection."""
        super().connection_made(transport)
        self._server.joined(self, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        """End all calls of the closed connection."""
        super().connection_lost(exc)
        for stream in list(self.streams.values()):
            stream.cut()
            self._forget(stream)
            _notify_closed(stream)
        self._responded.clear()  # a client that got its response may continue on another connection
        self._server.left(self, self._service)
        self._service = None

    def _read_preface(self, data: bytes) -> bytes | None:
        if not data.startswith(PREFACE):
            if PREFACE.startswith(data):
                return None
            self._rest = b""
            logger.warning(
                "connection closed: reason=%s peer=%s",
                describe_wrong_protocol(data, self._server.remoting_port),
                self.peer,
            )
            self.close()
            return b""
        service = self._server.service
        if service is None:
            # The first client triggers the import of the service, off the event loop.
            if self._transport is not None:
                self._transport.pause_reading()
            self._server.load_service()
            return None
        self._service = service
        self._has_preface = True
        settings = {
            Setting.MAX_CONCURRENT_STREAMS: self._limits.calls_per_connection_max,
            Setting.INITIAL_WINDOW_SIZE: STREAM_WINDOW,
            Setting.MAX_HEADER_LIST_SIZE: HEADER_BYTES_MAX,
        }
        self._write(encode_settings(settings))
        self._write(encode_window_update(0, CONNECTION_WINDOW - WINDOW_DEFAULT))
        return data[len(PREFACE) :]

    def service_loaded(self) -> None:
        """Process the input that arrived while the service was loading."""
        if self._transport is not None and not self.is_closing and not self._has_preface:
            self._transport.resume_reading()
            if self._rest:
                self.data_received(b"")

    def _may_continue(self) -> bool:
        frame_budget = self._server.frame_budget
        if frame_budget.take():
            return True
        if not self._is_waiting and self._transport is not None:
            self._is_waiting = True
            self._transport.pause_reading()
            frame_budget.wait(self._resume)
        return False

    def _resume(self) -> None:
        """Process input that had to wait because of the limit on frames per loop iteration."""
        self._is_waiting = False
        if self._transport is None or self.is_closing:
            return
        if not self._is_write_paused:
            self._transport.resume_reading()
        self.data_received(b"")

    def _on_headers(self, stream_id: int, fields: list[Field], is_last: bool) -> None:
        if stream_id <= self._last_id:
            self._on_trailers(stream_id, is_last)
            return
        if not stream_id & 1:
            raise Http2Error(
                ErrorCode.PROTOCOL_ERROR,
                (f"invalid stream id {stream_id}: clients must use odd ids"),
            )
        self._last_id = stream_id
        if self._last_taken is not None:
            return  # GOAWAY has told the client that this stream is not processed
        limits, server, service = self._limits, self._server, self._service
        if len(self.streams) >= limits.calls_per_connection_max or service is None:
            self._count_idle()
            self._write(encode_reset(stream_id, ErrorCode.REFUSED_STREAM))
            return
        try:
            metadata = parse_metadata(fields)
            timeout_s = parse_timeout(metadata.get("grpc-timeout"))
        except ValueError as error:
            logger.info("gRPC call refused: reason=%s peer=%s", error, self.peer)
            self._count_idle()
            self._write(encode_reset(stream_id, ErrorCode.PROTOCOL_ERROR))
            return
        if not metadata.get("content-type", "").startswith("application/grpc"):
            self._refuse_http(stream_id, is_last)
            return
        path = metadata[":path"]
        prefix = server.path_prefix
        now = self._loop.time()
        is_own = path.startswith(prefix)
        method = path[len(prefix) :] if is_own else path
        call = ServerCall(self, stream_id, method, metadata, now, now + timeout_s)
        self.streams[stream_id] = call
        if method in service.streams:
            call.is_taken = True
            self._run(call, self._open_stream, service, call)
        elif not is_own:
            call.is_remote_closed = is_last
            call.end(GrpcStatus.UNIMPLEMENTED, f"there is no {path}; the service is {prefix}")
            return
        if is_last:
            self._on_data(call, b"", is_last=True)

    def _on_long_headers(self, stream_id: int, size: int, is_last: bool) -> None:
        if stream_id <= self._last_id or not stream_id & 1:
            raise Http2Error(
                ErrorCode.PROTOCOL_ERROR, (f"a header block of {size} bytes exceeds the size limit")
            )
        self._last_id = stream_id
        self._count_idle()
        text = f"metadata of {size} bytes exceed the limit of {HEADER_BYTES_MAX}"
        block = _HEADERS_BLOCK + encode_status(GrpcStatus.RESOURCE_EXHAUSTED, text)
        self.write_headers(stream_id, END_STREAM, block)
        if not is_last:  # tell the client to stop sending
            self._write(encode_reset(stream_id, ErrorCode.NO_ERROR))

    def _refuse_http(self, stream_id: int, is_last: bool) -> None:
        """Respond to a non-gRPC request with HTTP status 415."""
        self.write_headers(stream_id, END_STREAM, encode_field(":status", "415"))
        if not is_last:
            self._write(encode_reset(stream_id, ErrorCode.NO_ERROR))

    def _open_stream(self, service: calls.Service, call: ServerCall) -> None:
        call.sink = service.open_stream(call)

    def _on_trailers(self, stream_id: int, is_last: bool) -> None:
        if not stream_id:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "header fields on stream 0 are not allowed")
        stream = self.streams.get(stream_id)
        if stream is None:
            self._count_idle()
            return
        if not is_last or stream.is_remote_closed:
            raise Http2Error(
                ErrorCode.PROTOCOL_ERROR,
                ("header fields in the middle of a stream are not allowed"),
            )
        self._on_data(stream, b"", is_last=True)

    def _on_data(self, stream: ServerCall, data: bytes, is_last: bool) -> None:
        if is_last:
            stream.is_remote_closed = True
        if stream.is_over:
            return
        if is_last and len(data) >= PREFIX_BYTES and stream.decoder is None and not stream.sink:
            # Fast path: nearly every request arrives in one frame.
            is_compressed, size = PREFIX.unpack_from(data)
            if size == len(data) - PREFIX_BYTES and not is_compressed:
                self._serve(stream, data[PREFIX_BYTES:])
                return
        try:
            self._take_pieces(stream, data)
        except GrpcError as error:
            stream.end(error.status, error.text)
            return
        if is_last and not stream.is_over:
            self._on_request_end(stream)

    def _take_pieces(self, call: ServerCall, data: bytes) -> None:
        decoder = call.decoder
        if decoder is None:
            encoding = call.metadata.get("grpc-encoding", "identity")
            decoder = call.decoder = MessageDecoder(self._limits.request_bytes_max, encoding)
        for message in decoder.receive(data):
            if call.is_over:
                return
            if call.sink is not None:
                self._run(call, call.sink.on_message, message)
            elif call.message is None:
                call.message = message
            else:
                raise GrpcError(
                    GrpcStatus.INVALID_ARGUMENT,
                    (f"{call.method} takes one message, but the client sent more"),
                )
        held = decoder.held_bytes + len(call.message or b"")
        if not call.is_over:
            self._server.inflight_bytes += held - call.request_bytes
            call.request_bytes = held
            self._check_capacity()

    def _check_capacity(self) -> None:
        if self._server.is_full:
            raise GrpcError(GrpcStatus.RESOURCE_EXHAUSTED, self._server.overload_message)

    def _on_request_end(self, call: ServerCall) -> None:
        if call.decoder is not None and not call.decoder.is_at_boundary:
            call.end(GrpcStatus.INVALID_ARGUMENT, "the request ends within a message")
        elif call.sink is not None:
            self._run(call, call.sink.on_half_closed)
        elif call.message is None:
            call.end(GrpcStatus.INVALID_ARGUMENT, f"{call.method} requires a request message")
        else:
            message, call.message, call.decoder = call.message, None, None
            self._serve(call, message)

    def _serve(self, call: ServerCall, message: bytes) -> None:
        server = self._server
        size = len(message)
        server.inflight_bytes += size - call.request_bytes
        call.request_bytes = size
        if server.inflight_bytes > self._limits.inflight_bytes_max:
            call.end(GrpcStatus.RESOURCE_EXHAUSTED, server.overload_message)
            return
        call.is_taken = True
        service = self._service
        assert service is not None
        self._run(call, service.unary, call, message)

    def _run(self, call: ServerCall, function: Callable[..., None], *arguments: object) -> None:
        """Call into the service. An exception ends the call."""
        try:
            function(*arguments)
        except InvariantError:
            raise
        except GrpcError as error:
            call.end(error.status, error.text)
        except Exception:
            logger.exception("gRPC call failed: method=%s peer=%s", call.method, self.peer)
            call.end(GrpcStatus.INTERNAL, "internal server error; see the server's log")

    def _on_reset(self, stream: ServerCall, code: int) -> None:
        _notify_closed(stream)

    def _on_late_reset(self, stream_id: int, code: int) -> None:
        call = self._responded.pop(stream_id, None)
        if call is not None and code == ErrorCode.CANCEL:
            _notify_closed(call)

    # --- periodic checks ---

    def check_timeouts(self, now: float, idle_timeout_s: float) -> None:
        """Expire overdue calls, and ping or close an idle connection. Called every second."""
        self._idle_frames = 0
        for number, call in list(self._responded.items()):
            if call.responded_at < now - LATE_CANCEL_S:
                del self._responded[number]
        for stream in list(self.streams.values()):
            if stream.deadline <= now:
                self._expire(stream, "its deadline has passed")
            elif not stream.is_taken and now - stream.began > REQUEST_TIMEOUT_S:
                self._expire(stream, f"no whole request within {REQUEST_TIMEOUT_S:g} s")
        if self._has_received:
            self._has_received = False
            self._idle_checks = 0
            return
        self._idle_checks += 1
        if not self._has_preface:
            if self._idle_checks > GREETING_TIMEOUT_S:
                self.close()
        elif self._idle_checks > idle_timeout_s:
            self.close(ErrorCode.NO_ERROR, f"nothing received for {idle_timeout_s:g} s")
        elif self.streams and self._idle_checks == idle_timeout_s // 2:
            self._write(encode_frame(FrameType.PING, 0, 0, b"dledger?"))

    def _expire(self, call: ServerCall, why: str) -> None:
        if call.unwritten_bytes:  # trailers would be stuck behind unread data
            self.reset(call, ErrorCode.CANCEL)
        else:
            call.end(GrpcStatus.DEADLINE_EXCEEDED, why)
        _notify_closed(call)


def encode_status(status: int, text: str) -> bytes:
    """Encode the trailers for a status."""
    block = encode_field("grpc-status", str(int(status)))
    return block + encode_field("grpc-message", encode_status_text(text)) if text else block


def _notify_closed(call: ServerCall) -> None:
    """Invoke a call's `on_closed` callback, at most once."""
    callback, call.on_closed = call.on_closed, None
    if callback is None:
        return
    try:
        callback()
    except InvariantError:
        raise
    except Exception:
        logger.exception(
            "the on_closed callback of a call failed: method=%s peer=%s", call.method, call.peer
        )
