"""Loops that limit the time that they take in one event loop iteration."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Iterator
from typing import Final

from broker.scheduling.scheduler import SHARED_SLICE_S
from dledger.clock import Clock

READ_S: Final = 0.02  # per event loop iteration
ITEMS_PER_ITERATION: Final = 32


async def paced[T](items: Iterable[T]) -> AsyncIterator[T]:
    """Yield the items that there are now, and let the event loop run after every few."""
    now = asyncio.get_running_loop().time
    began_s = now()
    for number, item in enumerate(list(items), 1):
        yield item
        if number % ITEMS_PER_ITERATION == 0 or now() - began_s >= SHARED_SLICE_S:
            await asyncio.sleep(0)
            began_s = now()


def until_deadline[T](items: Iterable[T], clock: Clock) -> Iterator[T]:
    """Yield the first item, and further ones until `READ_S` have passed.

    A count is no limit if an item may take a read from the disk, or a decompression.
    """
    deadline_s = clock.monotonic() + READ_S
    for item in items:
        yield item
        if clock.monotonic() >= deadline_s:
            return
