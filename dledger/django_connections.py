"""Renewal of Django's database connections around handlers, as Django does around requests."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import close_old_connections


def with_fresh_connections[M](handler: Callable[[M], object]) -> Callable[[M], object]:
    """Return a handler that drops its thread's broken and expired connections."""

    def call(message: M) -> object:
        close_old_connections()
        try:
            return handler(message)
        finally:
            close_old_connections()

    return call if settings.configured else handler


def with_fresh_connections_async[M](
    handler: Callable[[M], Awaitable[object]],
) -> Callable[[M], Awaitable[object]]:
    """Do the same for a coroutine function, whose queries run in asgiref's thread."""

    async def call(message: M) -> object:
        await sync_to_async(close_old_connections)()
        return await handler(message)

    return call if settings.configured else handler
