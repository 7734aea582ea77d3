"""The in-memory hash index of the deduplication ids that were recorded at feature level 3.

The first two bytes of an id's digest select one of 65,536 buckets. A bucket holds 8-byte slots:

    0                      3                 8
    +----------------------+-----------------+
    | next bytes of digest | row number      |
    +----------------------+-----------------+

A match is only a candidate: the caller must check the row. Every replica keeps the index, so that
a new leader has it at once. After a start or a snapshot, it is rebuilt from the table in steps.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from struct import Struct
from typing import Final

from broker.replicated.dedup_table import DIGEST_BYTES, pack_number, rows_after
from store.state.feature_tables import RowReader

ROWS_PER_STEP: Final = 64  # at most 16,384 ids, a few milliseconds
_BUCKET_COUNT: Final = 1 << 16
_MARK_BYTES: Final = 3
_SLOT_BYTES: Final = 8
_DIGEST: Final = Struct(f">H{_MARK_BYTES}s{DIGEST_BYTES - 2 - _MARK_BYTES}x")


class StateRowIndex:
    """A map from the digest of an id to the numbers of the rows that may have it.

    Attributes:
        is_complete: Whether all rows are indexed.
    """

    def __init__(
        self, rows: RowReader, count: Callable[[int, int], None] = lambda _id, _added: None
    ) -> None:
        """`count` receives a topic ID, and the change in the number of its indexed ids."""
        self._count = count
        self._rows = rows
        self.reset()

    def reset(self) -> None:
        """Discard the index and start to rebuild it."""
        self._buckets: list[bytearray] = []  # 4 MB, so not before the first id
        self._newest = 0
        self.is_complete = False
        self.step()

    def step(self) -> None:
        """Index the next rows."""
        found = rows_after(self._rows, self._newest, ROWS_PER_STEP)
        if found and not self._buckets:
            self._buckets = [bytearray() for _ in range(_BUCKET_COUNT)]
        buckets = self._buckets
        for self._newest, row in found:
            number = pack_number(self._newest)
            self._count(row.topic_id, row.count)
            for bucket, mark in _DIGEST.iter_unpack(row.digests):
                buckets[bucket] += mark + number
        self.is_complete = len(found) < ROWS_PER_STEP

    def rows_added(self) -> None:
        """Index new rows at once, unless the index is still being rebuilt."""
        if self.is_complete:
            self.step()
            while not self.is_complete:
                self.step()

    def row_deleted(self, number: bytes, topic_id: int, digests: bytes) -> None:
        """Remove the slots of a deleted row."""
        removed = 0
        for bucket, mark in _DIGEST.iter_unpack(digests) if self._buckets else ():
            slots = self._buckets[bucket]
            if (at := next(_positions(slots, mark + number), None)) is not None:
                del slots[at : at + _SLOT_BYTES]
                removed += 1
        self._count(topic_id, -removed)

    def candidates(self, digests: Sequence[bytes]) -> Iterator[tuple[bytes, bytes]]:
        """Yield (digest, packed row number) for the rows that may have one of the digests."""
        buckets = self._buckets
        parts = _DIGEST.iter_unpack(b"".join(digests)) if buckets else iter(())
        for digest, (bucket, mark) in zip(digests, parts, strict=False):
            slots = buckets[bucket]
            if slots.find(mark) >= 0:
                for at in _positions(slots, mark):
                    yield digest, bytes(slots[at + _MARK_BYTES : at + _SLOT_BYTES])


def _positions(slots: bytearray, prefix: bytes) -> Iterator[int]:
    """Yield the positions of the slots that start with `prefix`."""
    at = slots.find(prefix)
    while at >= 0:
        if not at % _SLOT_BYTES:
            yield at
        at = slots.find(prefix, at + 1)
