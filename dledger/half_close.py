"""Ending our direction of a connection whose peer may have gone a moment ago."""

from __future__ import annotations

import asyncio


def half_close(transport: asyncio.WriteTransport) -> None:
    """Tells the peer that nothing more comes; cuts the connection if the peer has reset it.

    asyncio raises for a reset that its loop has not seen yet. Our last bytes cause one themselves
    when the peer has closed just before.
    """
    try:
        transport.write_eof()
    except OSError:
        transport.abort()
