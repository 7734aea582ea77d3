"""Remoting connection logic shared by servers and clients.

A `Link` decodes incoming commands, matches responses to its own requests and passes incoming
requests to its subclass. It coalesces all writes of one loop iteration.

`LinkLimits` bounds the resources of a link:

* `frame_bytes_max`: the size of a frame.
* `write_high_water_bytes`: buffered output above which a server stops reading.
* `write_bytes_max`: buffered output above which only responses are sent. A peer that then reads
  nothing for `write_stall_s` is disconnected.
* `waiters_max`: outgoing requests in flight.

Responses are bounded by the number of accepted requests. They are buffered by reference until the
peer reads them.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from dledger.codes import FRAME_BYTES_MAX, CommandFlag, ResponseCode
from dledger.errors import (
    ConnectFailedError,
    ConnectionLostError,
    DLedgerError,
    FlowControlError,
    LocalProtocolError,
    NotAdmittedError,
    RemoteProtocolError,
    RequestTimeoutError,
)
from dledger.net.addresses import join_address
from dledger.net.sockets import half_close, reset
from dledger.remoting.commands import (
    Command,
    Ext,
    Frame,
    FrameDecoder,
    decode_command,
    encode_ext,
    encode_head,
)
from dledger.remoting.error_responses import error_to_response
from dledger.tls.diagnostics import TRANSIENT_CAUSES, HandshakeError

logger = logging.getLogger(__name__)

Buffer = bytes | bytearray | memoryview
Body = Buffer | Sequence[Buffer]

_RESPONSE = int(CommandFlag.RESPONSE)
_ONEWAY = int(CommandFlag.ONEWAY)
_FRAMES_AT_ONCE = 128  # frames decoded per batch
# Frames, or fast-path batches, that one connection dispatches per loop iteration. A server with a
# scheduler also limits their time.
_STEPS_PER_ITERATION = 128
_DEFERRED = 2  # value of `_read_paused`: paused until a later loop iteration
_JOIN_BYTES_MAX = 64 * 1024  # up to this size, joining is cheaper than writing many small buffers


class LinkLimits(msgspec.Struct, frozen=True, kw_only=True):
    """Resource limits of one connection."""

    frame_bytes_max: int = FRAME_BYTES_MAX
    write_high_water_bytes: int = 1024 * 1024
    write_bytes_max: int = 64 * 1024 * 1024
    write_stall_s: float = 20.0
    waiters_max: int = 4096
    close_timeout_s: float = 5.0


# Called with either the response or the error that ended the request.
ResponseCallback = Callable[[Command | None, DLedgerError | None], None]


class PendingRequest:
    """An in-flight request with a callback. Cheaper than awaiting a future in a task."""

    __slots__ = ("_callback", "_link", "_opaque")

    def __init__(self, link: Link, opaque: int, callback: ResponseCallback) -> None:
        self._link = link
        self._opaque = opaque
        self._callback: ResponseCallback | None = callback

    def done(self) -> bool:
        """Return whether the request has completed or was cancelled."""
        return self._callback is None

    def cancel(self) -> None:
        """Drop the callback. The request may still take effect."""
        self._end()

    def set_result(self, response: Command) -> None:
        """Complete the request with its response."""
        callback = self._end()
        if callback is not None:
            callback(response, None)

    def set_exception(self, error: DLedgerError) -> None:
        """Fail the request."""
        callback = self._end()
        if callback is not None:
            callback(None, error)

    def _end(self) -> ResponseCallback | None:
        callback, self._callback = self._callback, None
        if callback is not None:
            self._link._on_request_done(self._opaque)
        return callback


class Link(asyncio.Protocol):
    """One end of a remoting connection. Use only on its event loop.

    Cost:
        Keep instances at 30 attributes or fewer, including those of subclasses. Beyond that,
        CPython's attribute access slows down, which adds about 10% to the cost of a request.
    """

    # In TLS 1.3 the server checks the client certificate after the client has finished the
    # handshake, so a refusal can arrive late. A class-level default, to save an instance
    # attribute.
    _refusal: HandshakeError | None = None

    def __init__(self, limits: LinkLimits) -> None:
        self.peer_host = ""
        self.peer_port = 0
        self.context: dict[str, object] = {}
        self._limits = limits
        self._loop = asyncio.get_running_loop()
        self._decoder = FrameDecoder(limits.frame_bytes_max)
        self._frames: deque[Frame] = deque()  # decoded but not yet dispatched
        self._transport: asyncio.Transport | None = None
        self._closing = False
        self._lost = self._loop.create_future()
        self._out: list[Buffer] = []
        self._out_bytes = 0
        self._high_water_bytes = limits.write_high_water_bytes
        self._write_paused = False
        self._stall: asyncio.TimerHandle | None = None  # detects a peer that stopped reading
        self._read_paused: int = False
        self._read_stopped = False
        self._has_fast_path = False  # whether to call `_try_fast_path`
        self._reads = 0  # incremented on any activity of the peer
        self._opaque = 0
        self._waiters: dict[int, asyncio.Future[Command] | PendingRequest] = {}
        self._unflushed: set[int] = set()  # requests that have definitely not been written

    # --- public interface ---

    @property
    def is_closing(self) -> bool:
        """Whether the connection is closing or closed."""
        return self._closing

    @property
    def peer(self) -> str:
        """The peer's address as `host:port`."""
        return join_address(self.peer_host, self.peer_port)

    @property
    def write_buffered_bytes(self) -> int:
        """Bytes buffered for sending and not yet passed to the kernel."""
        if self._transport is None:
            return 0
        return self._out_bytes + self._transport.get_write_buffer_size()

    def reply(
        self,
        command: Command,
        code: int = ResponseCode.SUCCESS,
        ext: Ext = None,
        remark: str | None = None,
        body: Body = b"",
    ) -> None:
        """Respond to a request. Do nothing if it is one-way or the connection is closed.

        Args:
            command: A request from this connection that has no response yet.
            code: A `ResponseCode`.
            ext: Extension fields or a typed header.
            remark: Human-readable error message.
            body: One or more buffers. They are referenced, not copied, until written.
        """
        if code != ResponseCode.SUCCESS and self._should_suppress(command, code, ext):
            if not (command.has_response or command.flag & _ONEWAY):
                command.has_response = True
                self._finished(command)
            return
        try:
            self.reply_raw(command, code, encode_ext(ext), body, remark)
        except LocalProtocolError as exc:
            logger.error(
                "cannot encode the response to a request: code=%d error=%s", command.code, exc
            )
            self.reply_raw(command, ResponseCode.SYSTEM_ERROR, b"", b"", str(exc))

    def reply_raw(
        self,
        command: Command,
        code: int,
        ext_json: bytes,
        body: Body = b"",
        remark: str | None = None,
    ) -> None:
        """Respond to a request with pre-encoded extension fields.

        Args:
            ext_json: JSON object with string values. Empty for no fields.

        Raises:
            LocalProtocolError: The response exceeds 16 MiB.
        """
        if command.flag & _ONEWAY:
            return
        if command.has_response:
            logger.error(
                "duplicate response to a request: code=%d peer=%s", command.code, self.peer
            )
            return
        if not self._closing:
            self._send(code, command.opaque, _RESPONSE, ext_json, body, remark)
        command.has_response = True
        self._finished(command)

    def reply_error(
        self, command: Command, error: BaseException, ext: dict[str, object] | None = None
    ) -> None:
        """Respond with an error's code, message and outcome (refused or unknown)."""
        code, fields, remark = error_to_response(error)
        self.reply(command, code, {**fields, **ext} if ext else fields, remark)

    def send_oneway(self, code: int, ext: Ext = None, body: Body = b"") -> bool:
        """Send a one-way request. Return False if the connection is closed or its buffer is full.

        Raises:
            LocalProtocolError: The request exceeds 16 MiB or cannot be encoded.
        """
        if self._closing or self._is_full:
            return False
        self._send(code, self._next_opaque(), _ONEWAY, encode_ext(ext), body)
        return True

    async def request(
        self, code: int, ext: Ext = None, body: Body = b"", timeout_s: float = 3.0
    ) -> Command:
        """Send a request and return its response, regardless of the response code.

        Raises:
            ConnectFailedError: The connection closed before the request was written.
            ConnectionLostError: The connection closed after the request was written.
            RequestTimeoutError: No response arrived in time. The connection stays open, and a late
                response is discarded.
            FlowControlError: Too many requests are in flight, or the send buffer is full. Nothing
                was sent.
            LocalProtocolError: The request exceeds 16 MiB or cannot be encoded.

        Concurrency:
            Safe to cancel, but the request may have been sent.
        """
        opaque = self._begin()
        waiter: asyncio.Future[Command] = self._loop.create_future()
        self._waiters[opaque] = waiter
        try:
            self._send(code, opaque, 0, encode_ext(ext), body)
            timer = self._loop.call_later(timeout_s, self._expire, waiter, code, timeout_s)
            try:
                return await waiter
            finally:
                timer.cancel()
        finally:
            self._forget(opaque)

    def send_request(
        self, code: int, ext: Ext, body: Body, callback: ResponseCallback
    ) -> PendingRequest:
        """Send a request, and call `callback` in the loop iteration that reads the response.

        There is no timeout: the caller must cancel the request itself. If the request cannot be
        sent, this raises the same errors as `request` and never calls the callback.
        """
        opaque = self._begin()
        pending = self._waiters[opaque] = PendingRequest(self, opaque, callback)
        try:
            self._send(code, opaque, 0, encode_ext(ext), body)
        except BaseException:
            self._forget(opaque)
            raise
        return pending

    def _begin(self) -> int:
        """Check that a request may be sent now, and return a new request id (`opaque`).

        The caller must register the future or callback that waits for the response.
        """
        if self._closing:
            raise self._closed_error()
        if len(self._waiters) >= self._limits.waiters_max:
            raise FlowControlError(
                f"cannot send another request: {len(self._waiters)} requests to "
                f"{self.peer} are in flight"
            )
        if self._is_full:
            raise FlowControlError(f"send buffer to {self.peer} is full: the peer is not reading")
        opaque = self._next_opaque()
        self._unflushed.add(opaque)
        return opaque

    def _forget(self, opaque: int) -> None:
        """Stop tracking a request."""
        self._waiters.pop(opaque, None)
        self._unflushed.discard(opaque)

    def _on_request_done(self, opaque: int) -> None:
        """Handle the completion of a `PendingRequest`."""
        self._forget(opaque)

    def close(self, reason: str = "") -> None:
        """Flush buffered output and close gracefully.

        The connection is half-closed first, and input is discarded until the peer closes too.
        Closing with unread input would send a TCP reset, which discards data that the peer has not
        read yet. The connection is aborted if the peer does not close within `close_timeout_s`.
        """
        transport = self._transport
        if self._closing or transport is None:
            return
        if reason:
            logger.info("connection closed: reason=%s peer=%s", reason, self.peer)
        self._flush_held(transport, everything=True)
        self._closing = True
        if transport.is_closing():
            return
        half_close(transport)
        if self._read_paused:
            self._read_paused = False
            transport.resume_reading()
        timer = self._loop.call_later(self._limits.close_timeout_s, self._abort_unless_lost)
        self._lost.add_done_callback(lambda _lost: timer.cancel())

    def abort(self, reason: str) -> None:
        """Reset the connection, discard unsent data and fail all requests in flight."""
        if self._transport is not None and not self._lost.done():
            logger.info("connection aborted: reason=%s peer=%s", reason, self.peer)
            self._closing = True
            reset(self._transport)

    async def wait_closed(self) -> None:
        """Wait until the connection is closed."""
        await asyncio.shield(self._lost)

    # --- hooks for subclasses ---

    def _on_request(self, command: Command) -> None:
        """Handle a request from the peer."""
        raise NotImplementedError

    def _try_fast_path(self, frames: deque[Frame]) -> bool:
        """Handle the leading frames that can bypass general request dispatch.

        Return whether any frames were consumed.
        """
        return False

    def _on_lost(self) -> None:
        """Handle the loss of the connection. Called once."""

    def _should_suppress(self, command: Command, code: int, ext: Ext) -> bool:
        """Return whether to suppress a response because the peer would misinterpret it."""
        return False

    def _finished(self, command: Command) -> None:
        """Release the resources of an incoming request that has completed."""

    def _may_read(self) -> bool:
        """Return whether more input can be accepted now.

        Only servers apply backpressure. If both ends stopped reading until the other one read, they
        would deadlock.
        """
        return True

    def _on_writable(self) -> None:
        """Handle the draining of the write buffer."""

    def _try_run(self, dispatch: Callable[[], None]) -> bool:
        """Dispatch received frames and return True, unless other work must come first."""
        dispatch()
        return True

    def _defer(self, dispatch: Callable[[], None]) -> None:
        """Continue to dispatch in a later loop iteration."""
        self._loop.call_soon(dispatch)

    def _is_time_spent(self) -> bool:
        """Return whether the next frame must be deferred."""
        return False

    # --- asyncio.Protocol ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport and the peer's address."""
        self._transport = transport  # type: ignore[assignment]
        peer: Any = transport.get_extra_info("peername")
        if isinstance(peer, (tuple, list)) and len(peer) >= 2:
            self.peer_host, self.peer_port = str(peer[0]), int(peer[1])
        transport.set_write_buffer_limits(  # type: ignore[attr-defined]
            high=self._limits.write_high_water_bytes
        )

    def data_received(self, data: bytes) -> None:
        """Decode and dispatch received bytes."""
        self._reads += 1
        if self._closing:
            return
        self._decoder.receive_data(data)
        self._pump()

    def pause_writing(self) -> None:
        """Apply backpressure because the transport's write buffer is full."""
        self._write_paused = True
        self._update_reading()

    def resume_writing(self) -> None:
        """Resume output because the transport's write buffer has drained."""
        self._write_paused = False
        self._reads += 1
        if self._stall is not None:
            self._stall.cancel()
            self._stall = None
        self.flush()
        self._update_reading()
        self._on_writable()

    def connection_lost(self, exc: Exception | None) -> None:
        """Dispatch the deferred responses and one-way requests, then fail all requests in flight.

        Other requests are dropped: nobody would learn their outcome, and they cannot wait any more.
        """
        self._has_fast_path = False
        while self._read_paused == _DEFERRED:
            self._catch_up(is_lost=True)
        self._closing = True
        if isinstance(exc, HandshakeError) and exc.cause not in TRANSIENT_CAUSES:
            self._refusal = exc
        why = f": {exc}" if exc else ""
        for opaque, waiter in list(self._waiters.items()):
            if waiter.done():
                continue
            error: DLedgerError
            if self._refusal is not None:
                error = self._closed_error()
            elif opaque in self._unflushed or isinstance(exc, HandshakeError):
                error = ConnectFailedError(f"connection to {self.peer} lost before sending{why}")
            else:
                error = ConnectionLostError(f"connection to {self.peer} lost{why}")
            waiter.set_exception(error)
        self._out.clear()
        self._out_bytes = 0
        if self._stall is not None:
            self._stall.cancel()
        self._frames.clear()
        if not self._lost.done():
            self._lost.set_result(None)
        self._on_lost()

    def _closed_error(self) -> ConnectFailedError:
        """Return the error for a send on a closed connection."""
        if self._refusal is not None:
            return NotAdmittedError(f"cannot connect to {self.peer}: it {self._refusal}")
        return ConnectFailedError(f"the connection to {self.peer} is closed")

    # --- reading ---

    def _pump(self) -> None:
        """Dispatch the received frames, unless `_catch_up` is scheduled."""
        if self._read_paused != _DEFERRED and not self._try_run(self._dispatch):
            self._fall_behind()

    def _dispatch(self, is_lost: bool = False) -> None:
        """Dispatch complete frames until backpressure or a limit per iteration applies."""
        decoder, frames = self._decoder, self._frames
        steps = _STEPS_PER_ITERATION
        try:
            while self._may_read() and not self._closing and not self._read_stopped:
                if not frames:
                    frames.extend(decoder.next_frames(_FRAMES_AT_ONCE))
                    if not frames:
                        break
                if not steps or (steps < _STEPS_PER_ITERATION and self._is_time_spent()):
                    self._fall_behind()
                    return
                steps -= 1
                if self._has_fast_path and self._try_fast_path(frames):
                    continue
                command = decode_command(frames.popleft())
                if command.flag & _RESPONSE:
                    waiter = self._waiters.get(command.opaque)
                    if waiter is not None and not waiter.done():
                        waiter.set_result(command)
                elif not is_lost or command.flag & _ONEWAY:
                    self._on_request(command)
        except RemoteProtocolError as exc:
            self._refuse(exc)
            return
        self._update_reading()

    def _fall_behind(self) -> None:
        """Pause reading and continue dispatching in a later loop iteration."""
        if self._closing or self._transport is None:
            return
        if not self._read_paused:
            self._transport.pause_reading()
        self._read_paused = _DEFERRED
        self._defer(self._catch_up)

    def _catch_up(self, is_lost: bool = False) -> None:
        self._read_paused = True
        self._dispatch(is_lost)

    def _refuse(self, exc: RemoteProtocolError) -> None:
        logger.warning(
            "connection closed after a malformed frame: error=%s peer=%s", exc, self.peer
        )
        self.close()

    def _update_reading(self) -> None:
        transport = self._transport
        if transport is None or self._closing or self._read_stopped:
            return
        if self._read_paused == _DEFERRED:
            return
        pause = not self._may_read()
        if pause == self._read_paused:
            return
        self._read_paused = pause
        if pause:
            transport.pause_reading()
        else:
            transport.resume_reading()
            # Frames received before the pause are still buffered, and no event would dispatch them.
            if self._frames or self._decoder.buffered_bytes:
                self._loop.call_soon(self._pump)

    def _stop_reading(self) -> None:
        """Stop accepting requests permanently. Responses are still sent."""
        if self._read_stopped or self._closing or self._transport is None:
            return
        self._read_stopped = True
        if not self._read_paused:
            self._read_paused = True
            self._transport.pause_reading()

    # --- writing ---

    def _send(
        self,
        code: int,
        opaque: int,
        flag: int,
        ext_json: bytes,
        body: Body,
        remark: str | None = None,
    ) -> None:
        single = isinstance(body, (bytes, bytearray, memoryview))
        size = len(body) if single else sum(map(len, body))  # type: ignore[arg-type]
        head = encode_head(code, opaque, flag, ext_json, size, remark)
        pieces: Sequence[Buffer] = ()
        if size:
            pieces = (body,) if single else body  # type: ignore[assignment]
        self._write(head, pieces, len(head) + size)

    def _write(self, head: Buffer, pieces: Sequence[Buffer], size: int) -> None:
        """Buffer complete frames, `size` bytes in total, until the end of the loop iteration."""
        out = self._out
        if not out:
            self._loop.call_soon(self.flush)
        out.append(head)
        out.extend(pieces)
        self._out_bytes += size
        if self._out_bytes >= self._high_water_bytes:
            self.flush()  # backpressure must also reach a sender that never yields to the loop

    def flush(self) -> None:
        """Write all buffered output in one call, unless writing is paused."""
        out = self._out
        transport = self._transport
        if not out or transport is None or self._closing:
            return
        size = self._out_bytes
        if self._write_paused or size > 2 * self._high_water_bytes:
            self._flush_held(transport)
            return
        self._out = []
        self._out_bytes = 0
        self._unflushed.clear()
        if len(out) == 1:
            transport.write(out[0])
        elif size <= _JOIN_BYTES_MAX:
            transport.write(b"".join(out))
        else:
            transport.writelines(out)
        if self._read_paused:
            self._update_reading()

    def _flush_held(self, transport: asyncio.Transport, *, everything: bool = False) -> None:
        """Write output buffered during backpressure, in chunks, until the transport pauses."""
        while self._out and (everything or not self._write_paused):
            out = self._out
            size = count = 0
            while count < len(out) and size < self._high_water_bytes:
                size += len(out[count])
                count += 1
            self._out = out[count:]
            self._out_bytes -= size
            self._unflushed.clear()
            transport.writelines(out[:count])
        if self._out:
            self._watch_stall(transport)

    @property
    def _is_full(self) -> bool:
        """Whether the send buffer is so full that only responses may be added."""
        return self._out_bytes >= max(self._high_water_bytes, self._limits.write_bytes_max)

    def _watch_stall(self, transport: asyncio.Transport) -> None:
        if self._stall is None and self._is_full:
            waiting = transport.get_write_buffer_size()
            stall_s = self._limits.write_stall_s
            self._stall = self._loop.call_later(stall_s, self._check_stalled, transport, waiting)

    def _check_stalled(self, transport: asyncio.Transport, waiting_before: int) -> None:
        """Abort the connection if the peer has read nothing since the last check.

        A peer that reads slowly stays connected.
        """
        self._stall = None
        if self._closing:
            return
        if transport.get_write_buffer_size() < waiting_before:
            self._watch_stall(transport)
            return
        logger.warning(
            ("connection closed because the peer stopped reading: unsent_bytes=%d peer=%s"),
            self.write_buffered_bytes,
            self.peer,
        )
        self._closing = True
        reset(transport)

    # --- waiting ---

    def _next_opaque(self) -> int:
        opaque = self._opaque
        while opaque in self._waiters:  # possible only after the 32-bit counter wraps
            opaque = _following(opaque)
        self._opaque = _following(opaque)
        return opaque

    def _expire(self, waiter: asyncio.Future[Command], code: int, timeout_s: float) -> None:
        if not waiter.done():
            waiter.set_exception(
                RequestTimeoutError(
                    f"no response from {self.peer} to request {code} within {timeout_s:g} s"
                )
            )

    def _abort_unless_lost(self) -> None:
        if not self._lost.done() and self._transport is not None:
            self._transport.abort()


def _following(opaque: int) -> int:
    """Return the next request id (`opaque`), wrapping around as a signed 32-bit integer."""
    return -(2**31) if opaque == 2**31 - 1 else opaque + 1
