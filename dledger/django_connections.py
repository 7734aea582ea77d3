"""Django's database connections, scoped to a job as Django scopes them to a request."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django.conf import settings
from django.db import close_old_connections, connections


def renewing_connections[M](handler: Callable[[M], object]) -> Callable[[M], object]:
    """Wrap a handler whose thread runs many jobs: drop its broken and expired connections."""

    def call(message: M) -> object:
        close_old_connections()
        try:
            return handler(message)
        finally:
            close_old_connections()

    return call if settings.configured else handler


def closing_connections[M](handler: Callable[[M], object]) -> Callable[[M], object]:
    """Wrap a handler whose thread ends with its job."""

    def call(message: M) -> object:
        try:
            return handler(message)
        finally:
            connections.close_all()

    return call if settings.configured else handler


def with_own_connections[M](
    handler: Callable[[M], Awaitable[object]],
) -> Callable[[M], Awaitable[object]]:
    """Wrap a coroutine function, so that the queries of each job run in a thread of their own."""

    async def call(message: M) -> object:
        async with ThreadSensitiveContext():  # type: ignore[no-untyped-call]
            try:
                return await handler(message)
            finally:
                await sync_to_async(connections.close_all)()

    return call if settings.configured else handler
