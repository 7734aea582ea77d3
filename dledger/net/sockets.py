"""Ways to end a connection that a transport's own methods do not quite give.

Closing a listener so that nothing accepted is left behind.

asyncio accepts a connection in one turn of its loop and makes the transport in the next one, which
fails if the listener was closed in between: nobody then owns the socket, and its peer waits until
the garbage collector finds it (Python issue 109564).

Makes the system notice a peer that has gone without a word: a machine without power, a cable.

A connection without traffic is silent by nature, and unconfirmed bytes are sent again for a quarter
of an hour before TCP gives up. Both are too long for whoever waits for an answer.
"""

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


def close_listener(listener: asyncio.Server) -> asyncio.Future[None]:
    """Accepts nothing more from now on, and closes at the loop's next turn.

    Open connections stay. What was accepted in this very turn still gets its `connection_made`,
    before the returned future is done: the protocols have to refuse by themselves from now on.

    Args:
        listener: Serving, or closed already, which is no error.

    Returns:
        Done when the address is free. It need not be awaited.
    """
    loop = asyncio.get_running_loop()
    closed: asyncio.Future[None] = loop.create_future()

    def close() -> None:
        listener.close()
        if not closed.done():
            closed.set_result(None)

    if listener.is_serving():
        for listening in listener.sockets:
            loop.remove_reader(listening.fileno())
        # Behind the tasks that make the transports of what was accepted.
        loop.call_soon(close)
    else:
        close()
    return closed


DIALED_SILENT_S = 10.0
# Clients may stop reading for a while, and a peer that takes nothing looks like one that is gone.
ACCEPTED_SILENT_S = 20.0
_INTERNET = (socket.AF_INET, socket.AF_INET6)


def keep_alive(connection: socket.socket | None, silent_s: float) -> None:
    """Lets a TCP connection end when its peer has confirmed nothing for so long.

    Args:
        connection: Connected; None does nothing (a transport without a socket).
        silent_s: At least 2. What nobody has to confirm is asked for three times in this time.
    """
    # A simulated one has no family.
    if connection is None or getattr(connection, "family", None) not in _INTERNET:
        return
    pause_s = max(1, int(silent_s / 4))
    # macOS has another name for the first, and not the last.
    idle = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"
    options = {
        idle: pause_s,
        "TCP_KEEPINTVL": pause_s,
        "TCP_KEEPCNT": 3,
        "TCP_USER_TIMEOUT": int(silent_s * 1000),
    }
    with suppress(OSError, ValueError):  # it may be closed already; uvloop raises the second
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in options.items():
            number = getattr(socket, name, None)
            if number is not None:
                connection.setsockopt(socket.IPPROTO_TCP, number, value)
