"""Redirection of a test process's outgoing connections to its proxies.

All processes know each other by their real addresses, so routes, message ids and identities agree
everywhere. Only the destination of the TCP connection differs per host.
"""

from __future__ import annotations

import asyncio
from asyncio.base_events import BaseEventLoop
from collections.abc import Mapping
from typing import Any


def redirect_dialing(addresses: Mapping[str, str]) -> None:
    """Patch the event loops of this process to redirect outgoing connections.

    `addresses` maps `host:port` to `host:port`. Other addresses are not redirected.
    """
    if not addresses:
        return
    kinds: list[type[asyncio.AbstractEventLoop]] = [BaseEventLoop]
    try:
        import uvloop
    except ImportError:
        pass
    else:
        kinds.append(uvloop.Loop)
    for kind in kinds:
        _redirect(kind, dict(addresses))


def _redirect(kind: Any, addresses: Mapping[str, str]) -> None:
    plain = kind.create_connection

    async def create_connection(
        self: Any, factory: Any, host: Any = None, port: Any = None, **more: Any
    ) -> Any:
        found = addresses.get(f"{host}:{port}")
        if found is not None:
            host, _, text = found.rpartition(":")
            port = int(text)
        return await plain(self, factory, host, port, **more)

    kind.create_connection = create_connection
