"""Ways to end a connection that a transport's own methods do not quite give."""

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import suppress

_NO_LINGERING = struct.pack("ii", 1, 0)


def half_close(transport: asyncio.WriteTransport) -> None:
    """Tells the peer that nothing more comes; cuts the connection if the peer has reset it.

    asyncio raises for a reset that its loop has not seen yet. Our last bytes cause one themselves
    when the peer has closed just before.
    """
    try:
        transport.write_eof()
    except OSError:
        transport.abort()


def reset(transport: asyncio.WriteTransport) -> None:
    """Cuts a connection, and takes back what the system has not delivered yet.

    After `abort` alone the system goes on sending that, also seconds later. A request would then
    arrive behind its own repetition on a new connection, and behind all that came after it: a
    deletion behind the topic that was created again, a grant behind its revocation.
    """
    connection = transport.get_extra_info("socket")
    if connection is not None:
        with suppress(OSError, ValueError):  # it may be closed already; uvloop raises the second
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGERING)
    transport.abort()
