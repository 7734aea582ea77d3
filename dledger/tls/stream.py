"""TLS layer between an asyncio transport and a protocol, for clients and servers.

The TLS support of asyncio and uvloop is not enough here. It cannot start after the first bytes have
been read, does not work on other loop implementations, and has no half-close, which a graceful
close needs. This layer needs only a transport and `ssl`.

`TlsLayer` is a protocol towards the socket and a transport towards the application. Writes are
encrypted immediately, so the buffer limits and flow control of the socket's transport apply
unchanged.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import Callable, Iterable
from typing import Any

from dledger.net.sockets import half_close
from dledger.tls.diagnostics import Cause, HandshakeError, explain

HANDSHAKE_S = 10.0
HANDSHAKE_BYTES_MAX = 256 * 1024  # a certificate chain is only a few KiB
_RECORD_BYTES = 16 * 1024
_AT_ONCE_BYTES = 64 * 1024
_LINGER_S = 1.0  # time for the peer to read the alert

Buffer = bytes | bytearray | memoryview
MakeProtocol = Callable[[], asyncio.BaseProtocol]
# Called once with the result of the handshake: None or the error.
OnHandshake = Callable[[HandshakeError | None], None]


class TlsLayer(asyncio.Transport, asyncio.Protocol):
    """One TLS connection. Use only on its event loop."""

    def __init__(
        self,
        context: ssl.SSLContext,
        make: MakeProtocol,
        on_handshake: OnHandshake,
        *,
        host: str | None = None,
        timeout_s: float = HANDSHAKE_S,
        on_gone: Callable[[], None] | None = None,
    ) -> None:
        """Create one end of a TLS connection.

        Args:
            context: A server or client context.
            make: Factory of the application protocol, called after a successful handshake.
            on_handshake: Called just before that protocol's `connection_made`, or on failure.
            host: On the client side, the host name to verify. None on the server side.
            timeout_s: Handshake timeout.
            on_gone: Called when the connection finally closes after a failed handshake.
        """
        super().__init__()
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(
            self._incoming, self._outgoing, server_side=host is None, server_hostname=host
        )
        self._make = make
        self._on_handshake: OnHandshake | None = on_handshake
        self._on_gone = on_gone
        self._host = host
        self._timeout_s = timeout_s
        self._raw: Any = None
        self._app: Any = None  # None until the handshake has succeeded
        self._timer: asyncio.TimerHandle | None = None
        self._error: Exception | None = None
        self._handshake_bytes = 0
        self._has_app_data = (
            False  # application data has arrived, so the peer accepted the handshake
        )
        self._reading = True
        self._closing = False
        self._eof = False  # the peer has closed its direction
        self._discards_input = False  # discard all input

    # --- asyncio.Protocol: towards the socket ---------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the handshake."""
        self._raw = transport
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(self._timeout_s, self._on_timeout)
        self._do_handshake()

    def data_received(self, data: bytes) -> None:
        """Process encrypted bytes from the peer."""
        if self._discards_input:
            return
        self._incoming.write(data)
        if self._app is None:
            self._handshake_bytes += len(data)
            self._do_handshake()
        else:
            self._read()

    def eof_received(self) -> bool | None:
        """Forward EOF to the application. True keeps the connection open for writing."""
        if self._app is None:
            return False
        return self._take_eof()

    def connection_lost(self, exc: Exception | None) -> None:
        """Notify the application, or report a failed handshake."""
        self._closing = self._discards_input = True
        if self._timer is not None:
            self._timer.cancel()
        if self._app is None:
            self._report(explain(self._error or exc, self._host))
            if self._on_gone is not None:
                self._on_gone()
        else:
            self._app.connection_lost(self._error or exc)

    def pause_writing(self) -> None:
        """Forward backpressure to the application."""
        if self._app is not None:
            self._app.pause_writing()

    def resume_writing(self) -> None:
        """Forward the end of backpressure to the application."""
        if self._app is not None:
            self._app.resume_writing()

    # --- asyncio.Transport: towards the protocol ------------------------------------------------

    def write(self, data: Buffer) -> None:
        """Encrypt and send bytes."""
        self._send((data,))

    def writelines(self, list_of_data: Iterable[Buffer]) -> None:
        """Encrypt and send several buffers in few records.

        Buffers are joined and encrypted in chunks that fit the CPU cache. Joining a whole batch
        would cause repeated trips through main memory and page faults on each new allocation.
        """
        buffers = list(list_of_data)
        size = sum(map(len, buffers))
        if size <= _AT_ONCE_BYTES:
            self._send((b"".join(buffers),))
            return
        step = max(1, len(buffers) * _AT_ONCE_BYTES // size)
        if step > 1:
            self._send(b"".join(buffers[at : at + step]) for at in range(0, len(buffers), step))
        else:
            self._send(buffers)

    def can_write_eof(self) -> bool:
        """Return True: half-close is supported."""
        return True

    def write_eof(self) -> None:
        """Half-close the connection, and discard input until the peer closes too."""
        if not self._closing:
            self._closing = self._discards_input = True
            self._send_close_notify()
            half_close(self._raw)

    def close(self) -> None:
        """Flush buffered data and close."""
        if not self._closing:
            self._closing = self._discards_input = True
            self._send_close_notify()
        if self._raw is not None:
            self._raw.close()

    def abort(self) -> None:
        """Close immediately."""
        self._closing = self._discards_input = True
        if self._raw is not None:
            self._raw.abort()

    def is_closing(self) -> bool:
        """Return whether the transport is closing or closed."""
        return self._closing or self._raw is None or bool(self._raw.is_closing())

    def pause_reading(self) -> None:
        """Stop delivering data to the protocol."""
        self._reading = False
        self._raw.pause_reading()

    def resume_reading(self) -> None:
        """Resume delivering data, starting with any buffered records."""
        if not self._reading:
            self._reading = True
            self._raw.resume_reading()
            if self._incoming.pending:
                asyncio.get_running_loop().call_soon(self._read)

    def is_reading(self) -> bool:
        """Return whether the transport is receiving."""
        return self._reading

    def get_write_buffer_size(self) -> int:
        """Return the size of the underlying transport's write buffer."""
        return int(self._raw.get_write_buffer_size())

    def get_write_buffer_limits(self) -> tuple[int, int]:
        """Return the low and high watermarks."""
        low, high = self._raw.get_write_buffer_limits()
        return int(low), int(high)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set the watermarks for write flow control."""
        self._raw.set_write_buffer_limits(high=high, low=low)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Replace the application protocol."""
        self._app = protocol

    def get_protocol(self) -> asyncio.BaseProtocol:
        """Return the protocol."""
        protocol: asyncio.BaseProtocol = self._app
        return protocol

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return the TLS details that asyncio's TLS transports provide, or the socket's details."""
        if name == "ssl_object":
            return self._tls
        if name == "sslcontext":
            return self._tls.context
        if name == "peercert":
            return self._tls.getpeercert()
        return default if self._raw is None else self._raw.get_extra_info(name, default)

    # --- internals ---

    def _send(self, buffers: Iterable[Buffer]) -> None:
        """Encrypt each buffer into its own records, and write them all in one call."""
        if self._closing:
            return
        write, outgoing = self._tls.write, self._outgoing
        sealed: list[bytes] = []
        try:
            for data in buffers:
                done = write(data) if data else 0
                if done < len(data):  # a record at a time
                    view = memoryview(data)
                    while done < len(view):
                        done += write(view[done:])
                        if outgoing.pending >= _AT_ONCE_BYTES:
                            sealed.append(outgoing.read())
        except ssl.SSLError as error:
            self._break(error)
            return
        if outgoing.pending:
            sealed.append(outgoing.read())
        if len(sealed) == 1:
            self._raw.write(sealed[0])
        elif sealed:
            self._raw.writelines(sealed)

    def _do_handshake(self) -> None:
        if self._handshake_bytes > HANDSHAKE_BYTES_MAX:
            text = f"sent more than {HANDSHAKE_BYTES_MAX} bytes before the TLS handshake was over"
            self._refuse(HandshakeError(Cause.OTHER, text))
            return
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            self._push()
            return
        except (ssl.SSLError, ValueError) as error:
            self._push()  # send the alert
            self._refuse(explain(error, self._host))
            return
        self._push()
        if self._timer is not None:
            self._timer.cancel()
        self._app = self._make()
        self._report(None)
        self._app.connection_made(self)
        if self._incoming.pending:
            self._read()

    def _refuse(self, error: HandshakeError) -> None:
        """Fail the handshake, and linger so that the peer can read the alert."""
        self._error = error
        self._closing = self._discards_input = True
        self._report(error)
        if not self._raw.is_closing():
            half_close(self._raw)
            asyncio.get_running_loop().call_later(_LINGER_S, self._raw.abort)

    def _on_timeout(self) -> None:
        self._refuse(
            HandshakeError(
                Cause.TIMEOUT, (f"did not complete the TLS handshake within {self._timeout_s:g} s")
            )
        )

    def _report(self, error: HandshakeError | None) -> None:
        on_handshake, self._on_handshake = self._on_handshake, None
        if on_handshake is not None:
            on_handshake(error)

    def _read(self) -> None:
        """Decrypt all available records and deliver them in one call."""
        if not self._reading or self._discards_input:
            return
        read, incoming = self._tls.read, self._incoming
        pieces: list[bytes] = []
        error: ssl.SSLError | None = None
        ended = False
        try:
            while True:
                piece = read(_RECORD_BYTES)
                if not piece:
                    ended = True
                    break
                pieces.append(piece)
                if not incoming.pending:
                    break
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as raised:
            error = raised
        if self._outgoing.pending:  # response to a key update
            self._push()
        if pieces:
            self._has_app_data = True
            self._app.data_received(pieces[0] if len(pieces) == 1 else b"".join(pieces))
        if error is not None:
            self._break(error)
        elif ended and not self._take_eof():
            self.close()

    def _take_eof(self) -> bool:
        """Report EOF to the application, once."""
        if self._eof or self._discards_input:
            return False
        self._eof = True
        return bool(self._app.eof_received())

    def _break(self, error: ssl.SSLError) -> None:
        """Abort the connection on a TLS error that occurs after this side finished its handshake.

        In TLS 1.3 this is where a client learns that its certificate was refused. In that case the
        server has processed none of its data.
        """
        if self._error is None:
            failure = explain(error, self._host)
            self._error = ConnectionResetError(str(failure)) if self._has_app_data else failure
        self.abort()

    def _send_close_notify(self) -> None:
        if self._app is not None:
            # `unwrap` also tries to read the peer's close_notify
            with contextlib.suppress(ssl.SSLError):
                self._tls.unwrap()
            self._push()

    def _push(self) -> None:
        if self._outgoing.pending:
            self._raw.write(self._outgoing.read())
