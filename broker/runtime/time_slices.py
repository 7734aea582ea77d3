"""The limits on the work of one task or request in one event loop iteration."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, TypeVar

from dledger.clock import Clock

READ_S: Final = 0.02  # per event loop iteration
REJECTED_BYTES_MAX: Final = 8 << 20  # of the messages that one scan reads and does not select

T = TypeVar("T")


def until_deadline(items: Iterable[T], clock: Clock) -> Iterator[T]:
    """Yield the first item, and further ones until `READ_S` have passed.

    A count is no limit if an item may take a read from the disk, or a decompression.
    """
    deadline_s = clock.monotonic() + READ_S
    for item in items:
        yield item
        if clock.monotonic() >= deadline_s:
            return
