"""The map from a queue's offsets to the index files that hold their units. No I/O."""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import NamedTuple


class Extent(NamedTuple):
    """The offsets [first, stop) of a queue, whose messages are in log order.

    Attributes:
        part: The first log index of the index file or buffer that holds the units.
        known_bytes: The total size of the messages, or 0 if it has to be read from the index
            (`MessageIndex.message_bytes`).
    """

    first: int
    stop: int
    part: int
    known_bytes: int = 0

    def within(self, first: int, stop: int) -> Extent:
        """Return the part of the extent that overlaps [first, stop), which must not be empty."""
        if first <= self.first and self.stop <= stop:
            return self
        return Extent(max(first, self.first), min(stop, self.stop), self.part)


class QueueExtents:
    """The sorted, disjoint extents of one queue.

    There is one extent per queue and index file, so they are kept in arrays: 32 bytes each.
    """

    __slots__ = ("_firsts", "_parts", "_sizes", "_stops")

    def __init__(self) -> None:
        self._firsts, self._stops = array("Q"), array("Q")
        self._parts, self._sizes = array("Q"), array("Q")

    def __len__(self) -> int:
        return len(self._parts)

    def put(self, new: Extent) -> None:
        """Add an extent, cutting it out of the extents that it overlaps."""
        low, high = bisect_right(self._stops, new.first), bisect_left(self._firsts, new.stop)
        extents = [new]
        if low < high and self._firsts[low] < new.first:
            extents.insert(0, self._at(low).within(0, new.first))
        if low < high and self._stops[high - 1] > new.stop:
            extents.append(self._at(high - 1).within(new.stop, self._stops[high - 1]))
        for column, values in zip(self._columns(), zip(*extents, strict=True), strict=True):
            column[low:high] = array("Q", values)

    def first_from(self, offset: int) -> Extent | None:
        """Return the extent that holds an offset, or else the next extent, or None."""
        at = bisect_right(self._stops, offset)
        return self._at(at) if at < len(self) else None

    def drop_before(self, part: int) -> None:
        """Drop the leading extents of older index files."""
        count = 0
        while count < len(self) and self._parts[count] < part:
            count += 1
        for column in self._columns():
            del column[:count]

    def restrict(self, part: int, spans: Sequence[tuple[int, int]]) -> None:
        """Keep of one index file's extents only what lies within sorted spans [first, stop)."""
        found = [at for at, each in enumerate(self._parts) if each == part]
        removed = [self._at(at) for at in found]
        for at in reversed(found):
            for column in self._columns():
                del column[at]
        for extent in removed:
            for first, stop in spans:
                if first < extent.stop and extent.first < stop:
                    self.put(extent.within(first, stop))

    def _at(self, at: int) -> Extent:
        return Extent(self._firsts[at], self._stops[at], self._parts[at], self._sizes[at])

    def _columns(self) -> tuple[array[int], ...]:
        return self._firsts, self._stops, self._parts, self._sizes
