"""One end of an HTTP/2 connection, the same for servers and clients (RFC 9113).

All that is sent during one turn of the event loop becomes one write. What waits for the peer's
flow control stays with its stream, by reference.
"""

from __future__ import annotations

import asyncio
import logging
import struct
from collections import deque
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

from dledger.grpc.hpack import NO_TABLE, TABLE_BYTES, Field, HeaderDecoder
from dledger.grpc.http2_frames import (
    ACK,
    END_HEADERS,
    END_STREAM,
    FRAME_BYTES_MAX,
    HEAD,
    HEAD_BYTES,
    PADDED,
    PRIORITY,
    PRIORITY_BYTES,
    WINDOW_DEFAULT,
    WINDOW_MAX,
    ErrorCode,
    FrameType,
    Http2Error,
    Setting,
    encode_frame,
    encode_goaway,
    encode_reset,
    encode_window_update,
    without_padding,
)
from dledger.net.addresses import join_address
from dledger.net.sockets import half_close

if TYPE_CHECKING:
    from dledger.grpc.message_framing import MessageDecoder

logger = logging.getLogger(__name__)

# What the peer may send before we let it send more. We always take what comes at once, so that
# these save round trips, not memory: that has limits of its own.
STREAM_WINDOW: Final = 1024 * 1024
CONNECTION_WINDOW: Final = 16 * 1024 * 1024

HEADER_BYTES_MAX: Final = 32 * 1024  # of one header block; a longer one costs its call
_BLOCK_BYTES_MAX = 256 * 1024  # and beyond this the connection: a table may depend on it
_CONTINUATIONS_MAX = 32
_WRITE_HIGH_WATER_BYTES = 1024 * 1024
_AT_ONCE_BYTES = 256 * 1024  # of waiting data, in one write
_CLOSE_TIMEOUT_S = 5.0
# Frames that ask for nothing but cost something, within one second of `look`.
_IDLE_FRAMES_MAX = 10_000

# Plain numbers are compared sooner.
_DATA, _HEADERS = int(FrameType.DATA), int(FrameType.HEADERS)
_CONTINUATION = int(FrameType.CONTINUATION)
_ANY = END_STREAM | PRIORITY  # whether these flags are set or not
_HEAD_OF = HEAD.unpack_from


class Stream:
    """One call on a connection: what it still has to send, and what has come of its messages."""

    decoder: MessageDecoder | None = None
    has_heard_all = False  # the peer has ended its direction
    is_over = False  # nothing can be sent any more
    received_bytes = 0  # since the peer was last allowed more
    unwritten_bytes = 0  # that wait for the peer's flow control, or for this turn to end
    _last = b""  # what ends our direction, behind the data that waits
    _ends_with_data = False  # or that the last frame of data does

    def __init__(self, connection: Connection[Any], stream_id: int) -> None:
        self.connection = connection
        self.id = stream_id
        self.window = connection.stream_window  # what the peer lets us send
        self._waiting: deque[bytes | memoryview] | None = None

    def send(self, data: bytes) -> None:
        """Sends data, once the peer has room for it."""
        if self._waiting is None:
            self._waiting = deque()
        self._waiting.append(data)
        self.unwritten_bytes += len(data)
        self.connection.waiting_bytes += len(data)
        self.connection.has_data(self)

    def finish(self, last: bytes) -> None:
        """Sends a frame that ends our direction, behind all data."""
        self._last = last
        self.is_over = True
        self.connection.has_data(self)

    def finish_with_data(self) -> bool:
        """Ends our direction with the data that waits; returns False if there is none."""
        if not self._waiting:
            return False
        self._ends_with_data = self.is_over = True
        return True

    def drain(self, out: list[bytes | memoryview], room: int) -> int:
        """Moves waiting data into frames.

        Args:
            out: Gets the frames, in pieces.
            room: What the connection may send.

        Returns:
            How many bytes of data; 0 if none may be sent now, or none wait.
        """
        waiting = self._waiting
        room = min(room, self.window, FRAME_BYTES_MAX)
        if not waiting or room <= 0:
            return 0
        head_at, size = len(out), 0
        out.append(b"")
        while waiting and size < room:
            piece = waiting[0]
            if len(piece) > room - size:
                piece = memoryview(piece)
                waiting[0] = piece[room - size :]
                piece = piece[: room - size]
            else:
                waiting.popleft()
            out.append(piece)
            size += len(piece)
        flags = 0
        if self._ends_with_data and not waiting:
            flags, self._ends_with_data = END_STREAM, False
        out[head_at] = HEAD.pack(0, size, _DATA, flags, self.id)
        self.window -= size
        self.unwritten_bytes -= size
        self.connection.waiting_bytes -= size
        return size

    def take_last(self) -> bytes:
        """Returns what ends our direction, if it is its turn; once."""
        if self._waiting:
            return b""
        last, self._last = self._last, b""
        return last

    def cut(self) -> None:
        """Drops what waits: the peer does not want it any more."""
        self.is_over = True
        self._waiting = None
        self._last = b""
        self.connection.waiting_bytes -= self.unwritten_bytes
        self.unwritten_bytes = 0


S = TypeVar("S", bound=Stream)


class Connection(asyncio.Protocol, Generic[S]):
    """What both ends do. Everything happens on the event loop."""

    def __init__(self) -> None:
        self.peer = ""
        self.is_private = False
        self.streams: dict[int, S] = {}
        self.stream_window = WINDOW_DEFAULT  # what the peer lets each new stream send
        self.waiting_bytes = 0  # data of all streams that the peer has no room for yet
        self.is_closing = False
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._fields = HeaderDecoder()
        self._rest = b""  # the beginning of a frame
        self._is_greeted = False
        self._block: tuple[int, int, bytearray] | None = None  # stream, flags: more will follow
        self._continuations = 0
        self._last_id = 0  # the newest stream that the client has opened
        self._last_taken: int | None = None  # the same as the client was told when we took no more
        self._received = 0  # since the peer was last allowed more
        self._window = WINDOW_DEFAULT  # what the peer lets us send over all streams
        self._ready: dict[S, None] = {}  # streams with something to send
        self._out: list[bytes | memoryview] = []
        self._is_write_paused = False
        self._block_prefix = b""  # of the next header block that we send
        self._was_heard = True
        self._idle_frames = 0

    # --- for owners -------------------------------------------------------------------------

    def has_data(self, stream: S) -> None:
        """Is told that a stream has something to send."""
        self._ready[stream] = None
        if not self._out:
            self._write(b"")

    def reset(self, stream: S, code: ErrorCode) -> None:
        """Ends a stream at once, in both directions."""
        stream.cut()
        self._write(encode_reset(stream.id, code))
        self._forget(stream)

    def close(self, code: ErrorCode = ErrorCode.NO_ERROR, text: str = "") -> None:
        """Says why, writes what was accepted and closes.

        What the peer still sends is thrown away until it has closed, too: if we closed at once,
        the system would answer unread bytes with a reset, which takes from the peer what it has
        not read yet.
        """
        transport = self._transport
        if self.is_closing or transport is None:
            return
        if self._is_greeted:
            last_id = self._last_id if self._last_taken is None else self._last_taken
            self._write(encode_goaway(last_id, code, text))
        self.flush()
        self.is_closing = True
        if transport.is_closing():
            return
        if not transport.can_write_eof():
            transport.close()
        else:
            half_close(transport)
            if self._is_write_paused:
                transport.resume_reading()
        self._loop.call_later(_CLOSE_TIMEOUT_S, self.abort)

    def abort(self) -> None:
        """Cuts the connection, if it is still there."""
        if self._transport is not None:
            self.is_closing = True
            self._transport.abort()

    # --- for subclasses ---------------------------------------------------------------------

    def _greet(self, data: bytes) -> bytes | None:
        """Takes the first bytes of the peer; returns those behind its greeting, None if too few."""
        raise NotImplementedError

    def _may_go_on(self) -> bool:
        """Whether the next frame is to be taken now; if not, somebody goes on later."""
        return True

    def _on_headers(self, stream_id: int, fields: list[Field], is_last: bool) -> None:
        """Takes a header block."""
        raise NotImplementedError

    def _on_long_headers(self, stream_id: int, size: int, is_last: bool) -> None:
        """Is told of a header block that is too long to be taken."""
        raise Http2Error(ErrorCode.ENHANCE_YOUR_CALM, f"a header block of {size} bytes")

    def _on_data(self, stream: S, data: bytes, is_last: bool) -> None:
        """Takes data of an open stream."""
        raise NotImplementedError

    def _on_reset(self, stream: S, code: int) -> None:
        """Is told that the peer has ended a stream; it is forgotten already."""
        raise NotImplementedError

    def _on_late_reset(self, stream_id: int, code: int) -> None:
        """Is told that the peer has ended a stream that had ended here."""

    def _on_goaway(self, last_id: int, code: int, text: str) -> None:
        """Is told that the peer takes no new streams."""

    def _forget(self, stream: S) -> None:
        """Is told that a stream is over for both ends."""
        self.streams.pop(stream.id, None)
        self._ready.pop(stream, None)

    # --- asyncio.Protocol -------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Takes the transport."""
        self._transport = transport  # type: ignore[assignment]
        peer: Any = transport.get_extra_info("peername")
        if isinstance(peer, (tuple, list)) and len(peer) >= 2:
            self.peer = join_address(str(peer[0]), int(peer[1]))
        self.is_private = transport.get_extra_info("ssl_object") is not None
        transport.set_write_buffer_limits(high=_WRITE_HIGH_WATER_BYTES)  # type: ignore[attr-defined]

    def data_received(self, data: bytes) -> None:
        """Takes bytes from the peer."""
        if self.is_closing:
            return
        self._was_heard = True
        if self._rest:
            data = self._rest + data
        try:
            if not self._is_greeted:
                greeted = self._greet(data)
                if greeted is None:
                    self._rest = data
                    return
                data = greeted
            self._rest = self._take_frames(data)
        except Http2Error as error:
            self._rest = b""
            logger.warning("connection closed: %s peer=%s", error, self.peer)
            self.close(error.code, str(error))

    def pause_writing(self) -> None:
        """Reads nothing more from a peer that does not take what we write."""
        self._is_write_paused = True
        if self._transport is not None and not self.is_closing:
            self._transport.pause_reading()

    def resume_writing(self) -> None:
        """Goes on."""
        self._is_write_paused = False
        if self._transport is not None and not self.is_closing:
            self._transport.resume_reading()
            if self._ready:
                self._write(b"")

    def connection_lost(self, exc: Exception | None) -> None:
        """Ends all streams."""
        self.is_closing = True
        self._transport = None
        self._out.clear()
        self._ready.clear()

    # --- reading ----------------------------------------------------------------------------

    def _take_frames(self, data: bytes) -> bytes:
        """Handles all whole frames; returns what is left."""
        at, end = 0, len(data)
        while end - at >= HEAD_BYTES:
            high, low, kind, flags, stream_id = _HEAD_OF(data, at)
            if high or low > FRAME_BYTES_MAX:
                size = high << 16 | low
                text = f"a frame of {size} bytes exceeds the limit of {FRAME_BYTES_MAX}"
                raise Http2Error(ErrorCode.FRAME_SIZE_ERROR, text)
            start = at + HEAD_BYTES
            at = start + low
            if at > end:
                return data[start - HEAD_BYTES :]
            if self._block is not None and kind != _CONTINUATION:
                raise Http2Error(ErrorCode.PROTOCOL_ERROR, "a header block was interrupted")
            if not self._may_go_on():
                return data[start - HEAD_BYTES :]
            if kind == _DATA:
                self._take_data(stream_id & WINDOW_MAX, flags, data[start:at])
            elif kind == _HEADERS and flags | _ANY == END_HEADERS | _ANY:
                # Java's client gives all its streams one priority, which nobody needs.
                block = data[start + PRIORITY_BYTES if flags & PRIORITY else start : at]
                fields = self._fields.decode(block)
                self._on_headers(stream_id & WINDOW_MAX, fields, bool(flags & END_STREAM))
            else:
                self._take_other(kind, flags, stream_id & WINDOW_MAX, data[start:at])
            if self.is_closing:
                return b""
        return data[at:] if at < end else b""

    def _take_data(self, stream_id: int, flags: int, data: bytes) -> None:
        self._received += len(data)
        if self._received >= CONNECTION_WINDOW // 2:
            if self._received > CONNECTION_WINDOW:
                raise Http2Error(ErrorCode.FLOW_CONTROL_ERROR, "more data than the window allows")
            self._write(encode_window_update(0, self._received))
            self._received = 0
        stream = self.streams.get(stream_id)
        if stream is None:
            if stream_id > self._last_id or not stream_id:
                raise Http2Error(ErrorCode.PROTOCOL_ERROR, f"data on stream {stream_id}, not open")
            self._count_idle()
            return  # it has ended here, which the peer did not know yet
        if stream.has_heard_all:
            raise Http2Error(ErrorCode.STREAM_CLOSED, f"data behind the end of stream {stream_id}")
        size = len(data)
        if flags & PADDED:
            data = without_padding(data)
        is_last = bool(flags & END_STREAM)
        if not is_last:
            if not data:
                self._count_idle()
            stream.received_bytes += size
            if stream.received_bytes >= STREAM_WINDOW // 2:
                self._write(encode_window_update(stream_id, stream.received_bytes))
                stream.received_bytes = 0
        self._on_data(stream, data, is_last)

    def _take_other(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        if kind == FrameType.HEADERS:
            self._begin_block(flags, stream_id, payload)
        elif kind == FrameType.CONTINUATION:
            self._continue_block(flags, stream_id, payload)
        elif kind == FrameType.WINDOW_UPDATE:
            self._take_window_update(stream_id, payload)
        elif kind == FrameType.PING:
            self._count_idle()
            _check(len(payload) == 8, "PING", ErrorCode.FRAME_SIZE_ERROR)
            _check(not stream_id, "PING")
            if not flags & ACK:
                self._write(encode_frame(FrameType.PING, ACK, 0, payload))
        elif kind == FrameType.SETTINGS:
            self._count_idle()
            self._take_settings(flags, stream_id, payload)
        elif kind == FrameType.RST_STREAM:
            self._count_idle()
            _check(len(payload) == 4, "RST_STREAM", ErrorCode.FRAME_SIZE_ERROR)
            _check(0 < stream_id <= self._last_id, "RST_STREAM")
            stream, code = self.streams.get(stream_id), int.from_bytes(payload, "big")
            if stream is None:
                self._on_late_reset(stream_id, code)
            else:
                stream.cut()
                self._forget(stream)
                self._on_reset(stream, code)
        elif kind == FrameType.GOAWAY:
            _check(len(payload) >= 8, "GOAWAY", ErrorCode.FRAME_SIZE_ERROR)
            _check(not stream_id, "GOAWAY")
            last_id, code = struct.unpack_from(">LL", payload)
            self._on_goaway(last_id & WINDOW_MAX, code, payload[8:].decode(errors="replace"))
        elif kind == FrameType.PUSH_PROMISE:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "PUSH_PROMISE is not taken")
        else:
            self._count_idle()  # PRIORITY, or a type of the future
            if kind == FrameType.PRIORITY:
                _check(len(payload) == PRIORITY_BYTES, "PRIORITY", ErrorCode.FRAME_SIZE_ERROR)
                _check(stream_id, "PRIORITY")

    def _count_idle(self) -> None:
        self._idle_frames += 1
        if self._idle_frames > _IDLE_FRAMES_MAX:
            text = f"more than {_IDLE_FRAMES_MAX} frames in a second that ask for nothing"
            raise Http2Error(ErrorCode.ENHANCE_YOUR_CALM, text)

    def _begin_block(self, flags: int, stream_id: int, payload: bytes) -> None:
        if flags & PADDED:
            payload = without_padding(payload)
        if flags & PRIORITY:
            _check(len(payload) >= PRIORITY_BYTES, "HEADERS", ErrorCode.FRAME_SIZE_ERROR)
            payload = payload[PRIORITY_BYTES:]
        self._block = (stream_id, flags, bytearray(payload))
        self._continuations = 0
        self._end_block(flags)

    def _continue_block(self, flags: int, stream_id: int, payload: bytes) -> None:
        block = self._block
        if block is None or block[0] != stream_id:
            raise Http2Error(ErrorCode.PROTOCOL_ERROR, "CONTINUATION of no header block")
        block[2].extend(payload)
        self._continuations += 1
        if len(block[2]) > _BLOCK_BYTES_MAX or self._continuations > _CONTINUATIONS_MAX:
            text = f"a header block exceeds the limit of {_BLOCK_BYTES_MAX} bytes"
            raise Http2Error(ErrorCode.ENHANCE_YOUR_CALM, text)
        self._end_block(flags)

    def _end_block(self, flags: int) -> None:
        if self._block is not None and flags & END_HEADERS:
            stream_id, first_flags, block = self._block
            self._block = None
            fields, is_last = self._fields.decode(bytes(block)), bool(first_flags & END_STREAM)
            if len(block) > HEADER_BYTES_MAX:
                self._on_long_headers(stream_id, len(block), is_last)
            else:
                self._on_headers(stream_id, fields, is_last)

    def _take_window_update(self, stream_id: int, payload: bytes) -> None:
        _check(len(payload) == 4, "WINDOW_UPDATE", ErrorCode.FRAME_SIZE_ERROR)
        size = int.from_bytes(payload, "big") & WINDOW_MAX
        if not stream_id:
            self._window += size
            if not size or self._window > WINDOW_MAX:
                raise Http2Error(ErrorCode.FLOW_CONTROL_ERROR, f"a window grows by {size}")
        else:
            stream = self.streams.get(stream_id)
            if stream is None:
                _check(stream_id <= self._last_id, "WINDOW_UPDATE")
                self._count_idle()
                return
            stream.window += size
            if not size or stream.window > WINDOW_MAX:
                self._on_broken(stream, ErrorCode.FLOW_CONTROL_ERROR)
                return
        if self._ready and not self._out:
            self._write(b"")

    def _on_broken(self, stream: S, code: ErrorCode) -> None:
        """Ends a stream on which the peer has broken the protocol."""
        self.reset(stream, code)
        self._on_reset(stream, code)

    def _take_settings(self, flags: int, stream_id: int, payload: bytes) -> None:
        _check(not stream_id, "SETTINGS")
        if flags & ACK:
            _check(not payload, "SETTINGS", ErrorCode.FRAME_SIZE_ERROR)
            return
        _check(len(payload) % 6 == 0, "SETTINGS", ErrorCode.FRAME_SIZE_ERROR)
        for name, value in struct.iter_unpack(">HL", payload):
            self._take_setting(name, value)
        self._write(encode_frame(FrameType.SETTINGS, ACK, 0))

    def _take_setting(self, name: int, value: int) -> None:
        if name == Setting.INITIAL_WINDOW_SIZE:
            _check(value <= WINDOW_MAX, "SETTINGS", ErrorCode.FLOW_CONTROL_ERROR)
            for stream in self.streams.values():
                stream.window += value - self.stream_window
            self.stream_window = value
            if self._ready:
                self._write(b"")
        elif name == Setting.HEADER_TABLE_SIZE:
            # We never use the table; some peers want to be told so when they make it smaller.
            if value < TABLE_BYTES:
                self._block_prefix = NO_TABLE
        elif name == Setting.ENABLE_PUSH:
            _check(value <= 1, "SETTINGS")
        elif name == Setting.MAX_FRAME_SIZE:
            _check(FRAME_BYTES_MAX <= value < 1 << 24, "SETTINGS")

    # --- writing ----------------------------------------------------------------------------

    def _encode_headers(self, stream_id: int, flags: int, block: bytes) -> bytes:
        """Returns a header block in one frame; ours are short."""
        if self._block_prefix:
            block = self._block_prefix + block
            self._block_prefix = b""
        return encode_frame(_HEADERS, flags | END_HEADERS, stream_id, block)

    def _write(self, data: bytes) -> None:
        """Adds to what leaves at the end of the turn."""
        if not self._out:
            self._loop.call_soon(self.flush)
        self._out.append(data)

    def flush(self) -> None:
        """Gives everything gathered to the transport in one call."""
        transport = self._transport
        if transport is None or self.is_closing:
            return
        out = self._out
        self._out = []
        if self._ready and not self._is_write_paused:
            self._send_waiting(out)
        if out:
            transport.write(b"".join(out))

    def _send_waiting(self, out: list[bytes | memoryview]) -> None:
        """Adds a frame of each stream in turn, as long as the peer has room."""
        sent, is_moving = 0, True
        while is_moving and sent < _AT_ONCE_BYTES:
            is_moving = False
            for stream in tuple(self._ready):
                size = stream.drain(out, self._window)
                if size:
                    self._window -= size
                    sent += size
                    is_moving = True
                if not stream._waiting:
                    del self._ready[stream]
                    last = stream.take_last()
                    if last:
                        out.append(last)
                        self._on_finished(stream)
        if is_moving and self._ready:
            self._write(b"")  # more, once the loop has had its turn

    def _on_finished(self, stream: S) -> None:
        """Is told that our direction of a stream has ended."""
        if stream.has_heard_all:
            self._forget(stream)


def _check(condition: object, what: str, code: ErrorCode = ErrorCode.PROTOCOL_ERROR) -> None:
    if not condition:
        raise Http2Error(code, f"malformed {what} frame")
