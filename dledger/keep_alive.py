"""Makes the system notice a peer that has gone without a word: a machine without power, a cable.

A connection without traffic is silent by nature, and unconfirmed bytes are sent again for a quarter
of an hour before TCP gives up. Both are too long for whoever waits for an answer.
"""

from __future__ import annotations

import socket
from contextlib import suppress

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
