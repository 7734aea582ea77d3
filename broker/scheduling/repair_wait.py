"""Waiting of client requests for the repair of a damaged log record."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from broker.tasks import Tasks
from dledger.errors import RepairPendingError

WAIT_S: Final = 1.5  # within the request timeouts of all clients
_RETRY_S: Final = 0.05


def retry_during_repair(
    tasks: Tasks, action: Callable[[], None], fail: Callable[[Exception], object]
) -> None:
    """Repeat an action that has raised `RepairPendingError`, for up to `WAIT_S`.

    Args:
        tasks: Runs the retries.
        action: Must be safe to repeat after that error.
        fail: Receives any other error, or that error if the time is up.
    """

    async def retry() -> None:
        for tries_left in reversed(range(round(WAIT_S / _RETRY_S))):
            await asyncio.sleep(_RETRY_S)
            try:
                action()
            except Exception as error:
                if tries_left and isinstance(error, RepairPendingError):
                    continue
                fail(error)
            return

    tasks.spawn(retry(), "repair-wait")
