"""TLS between a transport and a protocol that knows nothing of it, at either end.

asyncio and uvloop bring TLS too, but not for a connection whose first bytes have been read, not on
a loop of another make, and without a way to end one direction only, which our connections need to
close without losing what is under way. This needs a transport and `ssl`, whatever the loop.

It is a protocol towards the socket and a transport towards its user. What is written is encrypted
at once, so that the limits and pauses of the socket's own transport hold unchanged.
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
HANDSHAKE_BYTES_MAX = 256 * 1024  # chains of certificates are a few KiB each
_RECORD_BYTES = 16 * 1024
_AT_ONCE_BYTES = 64 * 1024
_LINGER_S = 1.0  # for the peer to read why it was refused

Buffer = bytes | bytearray | memoryview
MakeProtocol = Callable[[], asyncio.BaseProtocol]
# Is told once how the handshake ended: None, or what kept it.
OnHandshake = Callable[[HandshakeError | None], None]


class TlsLayer(asyncio.Transport, asyncio.Protocol):
    """One TLS connection. Everything happens on its event loop."""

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
        """Prepares one end.

        Args:
            context: Of a server or of a client.
            make: Makes the protocol, once the handshake has succeeded.
            on_handshake: Called just before that protocol hears of the connection.
            host: A client: who is dialled, for the check of the certificate.
            timeout_s: For the handshake.
            on_gone: Called when a connection whose handshake failed is closed, which may be later.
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
        self._heard = False  # the peer has taken the handshake for good
        self._reading = True
        self._closing = False
        self._eof = False  # the peer sends nothing more
        self._deaf = False  # whatever comes is thrown away

    # --- asyncio.Protocol: towards the socket ---------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begins the handshake."""
        self._raw = transport
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(self._timeout_s, self._too_late)
        self._shake_hands()

    def data_received(self, data: bytes) -> None:
        """Takes what the peer sent, encrypted."""
        if self._deaf:
            return
        self._incoming.write(data)
        if self._app is None:
            self._handshake_bytes += len(data)
            self._shake_hands()
        else:
            self._read()

    def eof_received(self) -> bool | None:
        """Is told that the peer sends nothing more; True keeps our direction open."""
        if self._app is None:
            return False
        return self._take_eof()

    def connection_lost(self, exc: Exception | None) -> None:
        """Tells the protocol, or whoever waits for the handshake."""
        self._closing = self._deaf = True
        if self._timer is not None:
            self._timer.cancel()
        if self._app is None:
            self._report(explain(self._error or exc, self._host))
            if self._on_gone is not None:
                self._on_gone()
        else:
            self._app.connection_lost(self._error or exc)

    def pause_writing(self) -> None:
        """Passes on that the peer does not read."""
        if self._app is not None:
            self._app.pause_writing()

    def resume_writing(self) -> None:
        """Passes on that it does again."""
        if self._app is not None:
            self._app.resume_writing()

    # --- asyncio.Transport: towards the protocol ------------------------------------------------

    def write(self, data: Buffer) -> None:
        """Sends bytes."""
        self._send((data,))

    def writelines(self, list_of_data: Iterable[Buffer]) -> None:
        """Sends several buffers, in few records.

        They are joined and encrypted as many at a time as stay in the processor's cache. In one
        piece, a batch of messages would pass through main memory again and again, and through
        pages that the system has to provide anew each time.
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
        """Yes."""
        return True

    def write_eof(self) -> None:
        """Ends our direction. What still comes is thrown away, until the peer has ended its own."""
        if not self._closing:
            self._closing = self._deaf = True
            self._say_goodbye()
            half_close(self._raw)

    def close(self) -> None:
        """Sends what was accepted, then closes."""
        if not self._closing:
            self._closing = self._deaf = True
            self._say_goodbye()
        if self._raw is not None:
            self._raw.close()

    def abort(self) -> None:
        """Closes at once."""
        self._closing = self._deaf = True
        if self._raw is not None:
            self._raw.abort()

    def is_closing(self) -> bool:
        """Whether nothing can be written any more."""
        return self._closing or self._raw is None or bool(self._raw.is_closing())

    def pause_reading(self) -> None:
        """Takes nothing more from the peer."""
        self._reading = False
        self._raw.pause_reading()

    def resume_reading(self) -> None:
        """Takes what waits."""
        if not self._reading:
            self._reading = True
            self._raw.resume_reading()
            if self._incoming.pending:
                asyncio.get_running_loop().call_soon(self._read)

    def is_reading(self) -> bool:
        """Whether anything is taken from the peer."""
        return self._reading

    def get_write_buffer_size(self) -> int:
        """Returns the bytes that the system has not taken yet."""
        return int(self._raw.get_write_buffer_size())

    def get_write_buffer_limits(self) -> tuple[int, int]:
        """Returns low and high water."""
        low, high = self._raw.get_write_buffer_limits()
        return int(low), int(high)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Sets when the protocol is told to pause."""
        self._raw.set_write_buffer_limits(high=high, low=low)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Gives the connection another protocol."""
        self._app = protocol

    def get_protocol(self) -> asyncio.BaseProtocol:
        """Returns the protocol."""
        protocol: asyncio.BaseProtocol = self._app
        return protocol

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Returns what asyncio's own TLS transports tell, and what the socket's does."""
        if name == "ssl_object":
            return self._tls
        if name == "sslcontext":
            return self._tls.context
        if name == "peercert":
            return self._tls.getpeercert()
        return default if self._raw is None else self._raw.get_extra_info(name, default)

    # --- inside -----------------------------------------------------------------------------------

    def _send(self, buffers: Iterable[Buffer]) -> None:
        """Encrypts buffers, each in records of its own, and gives all to the system in one call."""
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

    def _shake_hands(self) -> None:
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
            self._push()  # the alert that tells the peer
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
        """Ends a connection that does not come about, so that the peer can read why."""
        self._error = error
        self._closing = self._deaf = True
        self._report(error)
        if not self._raw.is_closing():
            half_close(self._raw)
            asyncio.get_running_loop().call_later(_LINGER_S, self._raw.abort)

    def _too_late(self) -> None:
        self._refuse(HandshakeError(Cause.TIMEOUT, f"took over {self._timeout_s:g} s for TLS"))

    def _report(self, error: HandshakeError | None) -> None:
        on_handshake, self._on_handshake = self._on_handshake, None
        if on_handshake is not None:
            on_handshake(error)

    def _read(self) -> None:
        """Hands on all that can be decrypted, in one piece."""
        if not self._reading or self._deaf:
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
        if self._outgoing.pending:  # the peer wanted another key
            self._push()
        if pieces:
            self._heard = True
            self._app.data_received(pieces[0] if len(pieces) == 1 else b"".join(pieces))
        if error is not None:
            self._break(error)
        elif ended and not self._take_eof():
            self.close()

    def _take_eof(self) -> bool:
        """Tells the protocol, once, that the peer has ended its direction."""
        if self._eof or self._deaf:
            return False
        self._eof = True
        return bool(self._app.eof_received())

    def _break(self, error: ssl.SSLError) -> None:
        """Ends a connection on which TLS has failed after our side of the handshake.

        Only here a client hears that the server does not take its certificate: nothing that it has
        sent was looked at then.
        """
        if self._error is None:
            failure = explain(error, self._host)
            self._error = ConnectionResetError(str(failure)) if self._heard else failure
        self.abort()

    def _say_goodbye(self) -> None:
        if self._app is not None:
            with contextlib.suppress(ssl.SSLError):  # it also looks whether the peer has ended
                self._tls.unwrap()
            self._push()

    def _push(self) -> None:
        if self._outgoing.pending:
            self._raw.write(self._outgoing.read())
