"""The replicated producer state, which is used to deduplicate sends. No I/O.

The table has one row per producer and queue. A producer numbers its messages per queue and has one
request in flight per queue. A retry can therefore only match one of the last few requests. Any
other request with an old sequence number is a delayed duplicate.

The table is bounded: idle rows expire, and the least recently used rows are evicted above a size
limit. Eviction runs entry by entry and depends only on the log (its order, and the leader's
timestamps and limits), never on a local clock or setting. All replicas thus keep the same rows,
however they group entries into transactions.

    key      producer id u64, topic id u32, queue id u32
    value    log index of the last use u64, its number in that entry u32, store timestamp u64,
             then the last batches, oldest first: first sequence u64, message count u32,
             first queue offset u64, physical offset of the first message u64

Settings and the LMDB database name call a row a "lane".
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum
from itertools import chain
from struct import Struct
from typing import Final, NamedTuple

from dledger.errors import ConfigError

PRODUCER_KEY: Final = Struct(">QII")
PRODUCER_HEAD: Final = Struct(">QIQ")
PRODUCER_BATCH: Final = Struct(">QIQQ")
# Rows that one send may evict. With two, the table shrinks after its limit is lowered.
DROPPED_PER_SEND_MAX: Final = 2
_USED_MS: Final = slice(PRODUCER_HEAD.size - 8, PRODUCER_HEAD.size)

ProducerTable = OrderedDict[bytes, bytes]
# The send of a single-message log entry: log index, store timestamp in ms, sequence, queue offset,
# physical offset. A plain tuple, because a replay can create millions.
SingleSend = tuple[int, int, int, int, int]


@dataclass(frozen=True, kw_only=True)
class DeduplicationLimits:
    """Limits for deduplicating sends. The leader's values apply to the whole broker group.

    Attributes:
        lanes_max: Maximum number of producer and queue pairs that a broker group tracks. The least
            recently used are evicted first. Each takes about 400 bytes of memory and 150 on disk.
        idle_s: A pair is evicted after this time without a send.
        batches_max: Number of recent requests that are tracked for each pair.
    """

    lanes_max: int = 65_536
    idle_s: int = 86_400
    batches_max: int = 4

    def __post_init__(self) -> None:
        for name, ceiling in (("lanes_max", 10_000_000), ("idle_s", 2**31), ("batches_max", 64)):
            value = getattr(self, name)
            if not 1 <= value <= ceiling:
                raise ConfigError(name, value, f"must be from 1 to {ceiling}")


class SendRecord(NamedTuple):
    """A stored send request. Its messages have consecutive sequences and queue offsets.

    Attributes:
        sequence: Sequence number of the first message.
        queue_offset: Queue offset of the first message.
        physical_offset: Physical offset of the first message.
    """

    producer_id: int
    sequence: int
    topic_id: int
    queue_id: int
    queue_offset: int
    message_count: int
    physical_offset: int


class RecordedBatch(NamedTuple):
    """A request as recorded in the producer state. See `SendRecord` for the fields."""

    sequence: int
    message_count: int
    queue_offset: int
    physical_offset: int


class DuplicateStatus(Enum):
    """The result of the duplicate check for a send that matches no recorded request."""

    NO = "newer than all that is stored"
    TOO_OLD = "older than the newest stored, and not remembered"


def find_batch(row: bytes | None, sequence: int, count: int) -> RecordedBatch | DuplicateStatus:
    """Return the recorded request that a send duplicates, or else its `DuplicateStatus`.

    Args:
        row: The row for the producer and queue, or None.
        sequence: The send's first sequence number.
        count: The number of messages in the send.
    """
    if row is None:
        return DuplicateStatus.NO
    next_sequence = 0
    for batch in PRODUCER_BATCH.iter_unpack(row[PRODUCER_HEAD.size :]):
        if batch[0] == sequence and batch[1] == count:
            return RecordedBatch._make(batch)
        next_sequence = batch[0] + batch[1]
    return DuplicateStatus.NO if sequence >= next_sequence else DuplicateStatus.TOO_OLD


def load_producer_table(pairs: Iterator[tuple[bytes, bytes]]) -> ProducerTable:
    """Build the table from unordered rows, least recently used first."""
    return OrderedDict(sorted(pairs, key=lambda pair: pair[1][: PRODUCER_HEAD.size]))


class ProducerStateChanges:
    """One transaction's changes to the producer state. `apply` merges them into the table.

    Attributes:
        changed: Updated rows in order of last use. None marks an evicted row.
    """

    def __init__(self, base: ProducerTable) -> None:
        self._base = base
        self.changed: dict[bytes, bytes | None] = {}
        self._size = len(base)
        # A single pass over the base suffices: every row it has passed was updated or evicted.
        self._unused: Iterator[tuple[bytes, bytes]] = iter(base.items())
        self._oldest: tuple[bytes, bytes] | None = None

    def record(
        self,
        sends: Iterable[SendRecord],
        *,
        limits: DeduplicationLimits,
        index: int,
        timestamp_ms: int,
        without: Collection[int] = (),
    ) -> None:
        """Record the sends of one log entry and evict rows according to `limits`.

        Args:
            sends: All requests in the entry, in order.
            limits: The leader's limits, from the entry.
            index: The entry's log index.
            timestamp_ms: The entry's store timestamp.
            without: Ids of deleted topics, whose sends are skipped.

        Cost: about two microseconds per send.
        """
        base_get, changed = self._base.get, self.changed
        pack_key, pack_head, pack_batch = PRODUCER_KEY.pack, PRODUCER_HEAD.pack, PRODUCER_BATCH.pack
        head_bytes, kept_bytes = PRODUCER_HEAD.size, PRODUCER_BATCH.size * (limits.batches_max - 1)
        lanes_max, used_min_ms = limits.lanes_max, timestamp_ms - limits.idle_s * 1000
        for number, send in enumerate(sends):
            producer_id, sequence, topic_id, queue_id, queue_offset, count, physical_offset = send
            if topic_id in without:
                continue
            key = pack_key(producer_id, topic_id, queue_id)
            row = changed.pop(key) if key in changed else base_get(key)
            head = pack_head(index, number, timestamp_ms)
            batch = pack_batch(sequence, count, queue_offset, physical_offset)
            if row is None:
                self._size += 1
                changed[key] = head + batch
            else:
                changed[key] = head + row[max(head_bytes, len(row) - kept_bytes) :] + batch
            for _ in range(DROPPED_PER_SEND_MAX):
                oldest = self._oldest
                if oldest is None or oldest[0] in changed:
                    oldest = self._find_oldest()
                if oldest is None or oldest[0] == key:
                    break
                if self._size <= lanes_max and _used_ms(oldest[1]) >= used_min_ms:
                    break
                self._drop(oldest[0])

    def record_singles(
        self, sends_by_key: Mapping[bytes, list[SingleSend]], limits: DeduplicationLimits
    ) -> None:
        """Record single-message entries in bulk, with the same result as `record` on each.

        Args:
            sends_by_key: The sends for each row key, in log order.
            limits: The leader's limits, from the entries.

        Cost: a fraction of a microsecond per send, unless a row must be evicted.
        """
        if self._may_drop(sends_by_key, limits):
            sends = [(*send, key) for key, row_sends in sends_by_key.items() for send in row_sends]
            for index, timestamp_ms, sequence, offset, physical_offset, key in sorted(sends):
                producer_id, topic_id, queue_id = PRODUCER_KEY.unpack(key)
                location = (topic_id, queue_id, offset, 1, physical_offset)
                record = SendRecord(producer_id, sequence, *location)
                self.record([record], limits=limits, index=index, timestamp_ms=timestamp_ms)
            return
        kept_bytes = PRODUCER_BATCH.size * limits.batches_max
        for key in sorted(sends_by_key, key=lambda key: sends_by_key[key][-1]):
            before = self.changed.pop(key) if key in self.changed else self._base.get(key)
            self._size += before is None
            batches = b"" if before is None else before[PRODUCER_HEAD.size :]
            for _, _, sequence, offset, physical_offset in sends_by_key[key][-limits.batches_max :]:
                batches += PRODUCER_BATCH.pack(sequence, 1, offset, physical_offset)
            index, timestamp_ms, *_ = sends_by_key[key][-1]
            self.changed[key] = PRODUCER_HEAD.pack(index, 0, timestamp_ms) + batches[-kept_bytes:]

    def _may_drop(
        self, sends_by_key: Mapping[bytes, list[SingleSend]], limits: DeduplicationLimits
    ) -> bool:
        """Return whether recording these sends one by one could evict a row."""
        if self._size + len(sends_by_key) > limits.lanes_max:
            return True
        timestamps = [send[1] for sends in sends_by_key.values() for send in sends]
        used_min_ms = max(timestamps) - limits.idle_s * 1000
        if min(timestamps) < used_min_ms:
            return True
        # Check the least recently used rows, up to the first that these sends do not update.
        passed: list[tuple[bytes, bytes]] = []
        found = False
        while not found and (oldest := self._find_oldest()) is not None:
            found = _used_ms(oldest[1]) < used_min_ms
            if oldest[0] not in sends_by_key:
                break
            if oldest[0] in self.changed:  # the base is exhausted
                used = (_used_ms(row) for row in self.changed.values() if row is not None)
                found = min(used) < used_min_ms
                break
            passed.append(oldest)
            self._oldest = None
        if found:
            left = () if self._oldest is None else (self._oldest,)
            self._unused, self._oldest = chain(passed, left, self._unused), None
        return found

    def drop_topic(self, topic_id: int) -> None:
        """Delete all rows for a topic. Scans the whole table."""
        dead = [
            key
            for table in (self._base, self.changed)
            for key in table
            if PRODUCER_KEY.unpack(key)[1] == topic_id
        ]
        for key in dict.fromkeys(dead):
            if self.changed.get(key, b"") is not None:
                self._drop(key)

    def apply(self) -> None:
        """Merge the changes into the table."""
        base = self._base
        for key, row in self.changed.items():
            base.pop(key, None)
            if row is not None:
                base[key] = row

    def _drop(self, key: bytes) -> None:
        self.changed.pop(key, None)
        self.changed[key] = None
        self._size -= 1

    def _find_oldest(self) -> tuple[bytes, bytes] | None:
        while self._oldest is None or self._oldest[0] in self.changed:
            self._oldest = next(self._unused, None)
            if self._oldest is None:
                break
        if self._oldest is not None:
            return self._oldest
        # Every row of the base was updated or evicted.
        for key, row in self.changed.items():
            if row is not None:
                return key, row
        return None


def _used_ms(row: bytes) -> int:
    return int.from_bytes(row[_USED_MS], "big")
