"""The replicated summary of the deduplication ids in the log. No I/O.

From `Level.DATA_IN_LOG` on, an id is stored only in the log entry that records it. The state says
which parts of the log hold ids within their windows, and how many. Its size does not depend on the
number of ids.

A *range* is a run of log entries. A *tally* counts the ids of one topic in one range that expire at
about the same time. A range ends when its last tally has expired or lost its topic, or when
compaction has moved its ids. The log before the oldest range holds no ids that count.

Rows in `dedup_ids`, beside those of `dedup_table`:

    "g", range u64                            -> msgpack IdRange; the number is its first entry
    "h"                                       -> the newest range, all ids, their bytes: u64 each
    "t", range u64, topic id u32, expiry u64  -> ids u64, bytes u64
    "u", topic id u32                         -> the ids of all the topic's tallies u64
    "v", entry u64, topic id u32              -> empty: the entry's rows for this topic are void
    "x", expiry u64, key of a "t" or "v" row  -> empty: index by expiry, on the group clock
"""

from __future__ import annotations

from collections.abc import Sequence
from struct import Struct
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from store.state.feature_tables import DEDUP_IDS, RowChanges, RowReader

# A range is closed at this age, or when it has this share of all ids' bytes, but not below a size.
RANGE_AGE_MS: Final = 3_600_000
RANGE_SHARE: Final = 16
RANGE_BYTES_MIN: Final = 64 * 1024
TALLIES_PER_WINDOW: Final = 64  # an id counts for at most 1/64 longer than its window
_TALLY_STEP_MIN_MS: Final = 1024
_EXPIRED_MAX: Final = 256  # per command
_ALL: Final = 1 << 30
_TOTALS: Final = Struct(">QQQ")
_TALLY_KEY: Final = Struct(">cQIQ")
_TALLY: Final = Struct(">QQ")
_VOID_KEY: Final = Struct(">cQI")


class IdRange(msgspec.Struct, frozen=True, array_like=True):
    """The log entries from `first_index` to `last_index`, and the size of their ids.

    Attributes:
        number: The first entry before compaction began to move the ids.
    """

    number: int
    first_index: int
    last_index: int
    opened_ms: int
    size_bytes: int = 0


class Totals(NamedTuple):
    """The number of the newest range, and the number and the size of all ids."""

    newest: int = 0
    id_count: int = 0
    size_bytes: int = 0


class Ids(NamedTuple):
    """A number of ids with the same topic and expiry, and their size in the log."""

    topic_id: int
    expires_ms: int
    id_count: int
    size_bytes: int


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(IdRange).decode


# --- reading --------------------------------------------------------------------------------------


def totals(rows: RowReader | RowChanges) -> Totals:
    """Return the totals, including the ids whose tallies are about to expire."""
    raw = rows.get(DEDUP_IDS, b"h")
    return Totals() if raw is None else Totals(*_TOTALS.unpack(raw))


def count_of(rows: RowReader | RowChanges, topic_id: int) -> int:
    """Return one topic's part of the ids in `totals`."""
    return int.from_bytes(rows.get(DEDUP_IDS, _count_key(topic_id)) or b"")


def changed_topics(rows: RowChanges) -> list[int]:
    """Return the IDs of the topics whose `count_of` a write batch has changed."""
    return [int.from_bytes(key[1:]) for key in rows.changed_keys(DEDUP_IDS, b"u")]


def ranges(rows: RowReader | RowChanges, limit: int = _ALL) -> list[IdRange]:
    """Return the oldest ranges, in log order."""
    return [_decode(raw) for _, raw in rows.scan(DEDUP_IDS, b"g", limit=limit)]


def first_index(rows: RowReader) -> int | None:
    """Return the oldest log entry that may hold an id that counts, or None."""
    return next((each.first_index for each in ranges(rows, 1)), None)


def expiry(rows: RowReader, topic_id: int) -> int:
    """Return a time by which all ids of a topic have expired."""
    prefixes = [_TALLY_KEY.pack(b"t", each.number, topic_id, 0)[:-8] for each in ranges(rows)]
    keys = [key for prefix in prefixes for key, _ in rows.scan(DEDUP_IDS, prefix, limit=_ALL)]
    return max((int.from_bytes(key[-8:]) for key in keys), default=0)


def bytes_before(all_ranges: Sequence[IdRange], index: int) -> int:
    """Estimate the size of the ids in the entries before `index`. It is 0 only if there is none."""
    size_bytes = 0
    for each in all_ranges:
        if each.first_index >= index:
            break
        count = min(index, each.last_index + 1) - each.first_index
        size_bytes += max(1, each.size_bytes * count // (each.last_index + 1 - each.first_index))
    return size_bytes


def is_void(rows: RowReader, index: int, topic_id: int) -> bool:
    """Return whether the rows that an entry attaches to a topic's messages took no effect."""
    return rows.get(DEDUP_IDS, _VOID_KEY.pack(b"v", index, topic_id)) is not None


def has_expired(rows: RowReader, now_ms: int) -> bool:
    """Return whether `expire` would delete a row."""
    return any(_expiry_of(key) <= now_ms for key, _ in rows.scan(DEDUP_IDS, b"x", limit=1))


# --- changing -------------------------------------------------------------------------------------


def add(rows: RowChanges, index: int, now_ms: int, ids: Ids) -> None:
    """Count ids of the entry that is being applied."""
    newest, id_count, size_bytes = totals(rows)
    range_ = _range(rows, newest)
    if range_ is None or (range_.last_index < index and _is_closed(range_, now_ms, size_bytes)):
        range_ = IdRange(index, index, index, now_ms)
    _put_range(
        rows, replace(range_, last_index=index, size_bytes=range_.size_bytes + ids.size_bytes)
    )
    new = _TOTALS.pack(range_.number, id_count + ids.id_count, size_bytes + ids.size_bytes)
    rows.put(DEDUP_IDS, b"h", new)
    _count(rows, ids.topic_id, ids.id_count)
    expires_ms = _rounded_up(ids.expires_ms, now_ms)
    key = _TALLY_KEY.pack(b"t", range_.number, ids.topic_id, expires_ms)
    if (raw := rows.get(DEDUP_IDS, key)) is None:
        rows.put(DEDUP_IDS, _expiry_key(expires_ms, key), b"")
    id_count, size_bytes = (0, 0) if raw is None else _TALLY.unpack(raw)
    rows.put(DEDUP_IDS, key, _TALLY.pack(id_count + ids.id_count, size_bytes + ids.size_bytes))


def void(rows: RowChanges, index: int, topic_id: int, expires_ms: int) -> None:
    """Record that rows took no effect, because their messages' topic had been deleted."""
    key = _VOID_KEY.pack(b"v", index, topic_id)
    rows.put(DEDUP_IDS, key, b"")
    rows.put(DEDUP_IDS, _expiry_key(expires_ms, key), b"")


def release(rows: RowChanges, first: int, stop: int, moved: Sequence[Ids]) -> None:
    """Remove the entries [first, stop) from the oldest range, if it starts with them."""
    oldest = next(iter(ranges(rows, 1)), None)
    if oldest is None or oldest.first_index != first:
        return
    if stop > oldest.last_index:
        _delete_tallies(rows, b"t" + oldest.number.to_bytes(8))
        return
    _put_range(rows, replace(oldest, first_index=stop))
    for ids in moved:
        # Tallies of different precision may overlap, so this is not always the one that counted
        # the ids. Only counts depend on that: no tally is deleted because it has become empty.
        start = _TALLY_KEY.pack(b"t", oldest.number, ids.topic_id, ids.expires_ms)
        for key, raw in rows.scan(DEDUP_IDS, start[:-8], start=start, limit=1):
            id_count, size_bytes = _TALLY.unpack(raw)
            fewer, smaller = min(id_count, ids.id_count), min(size_bytes, ids.size_bytes)
            rows.put(DEDUP_IDS, key, _TALLY.pack(id_count - fewer, size_bytes - smaller))
            _subtract(rows, oldest.number, ids.topic_id, fewer, smaller)


def expire(rows: RowChanges, now_ms: int) -> int:
    """Delete a bounded number of expired rows. Return the number of their ids."""
    before = totals(rows).id_count
    for key, _ in rows.scan(DEDUP_IDS, b"x", limit=_EXPIRED_MAX):
        if _expiry_of(key) > now_ms:
            break
        if key[9:10] == b"t":
            _delete_tallies(rows, key[9:])
        else:
            rows.delete(DEDUP_IDS, key[9:])
            rows.delete(DEDUP_IDS, key)
    return before - totals(rows).id_count


def drop_topic(rows: RowChanges, topic_id: int) -> None:
    """Stop counting the ids of a deleted topic."""
    for each in ranges(rows):
        _delete_tallies(rows, _TALLY_KEY.pack(b"t", each.number, topic_id, 0)[:-8])


def _is_closed(range_: IdRange, now_ms: int, total_bytes: int) -> bool:
    return (
        range_.first_index != range_.number
        or now_ms - range_.opened_ms >= RANGE_AGE_MS
        or range_.size_bytes >= max(RANGE_BYTES_MIN, total_bytes // RANGE_SHARE)
    )


def _rounded_up(expires_ms: int, now_ms: int) -> int:
    """Round up to a multiple of a power of two, so that ids of similar expiry share a tally."""
    step_max_ms = max(_TALLY_STEP_MIN_MS, (expires_ms - now_ms) // TALLIES_PER_WINDOW)
    return expires_ms + -expires_ms % (1 << step_max_ms.bit_length() - 1)


def _delete_tallies(rows: RowChanges, prefix: bytes) -> None:
    """Delete the tallies of one range that have a key prefix, and the range if none is left."""
    for key, raw in rows.scan(DEDUP_IDS, prefix, limit=_ALL):
        _, number, topic_id, expires_ms = _TALLY_KEY.unpack(key)
        rows.delete(DEDUP_IDS, key)
        rows.delete(DEDUP_IDS, _expiry_key(expires_ms, key))
        _subtract(rows, number, topic_id, *_TALLY.unpack(raw))
    if not rows.scan(DEDUP_IDS, prefix[:9], limit=1):
        rows.delete(DEDUP_IDS, b"g" + prefix[1:9])


def _count(rows: RowChanges, topic_id: int, added: int) -> None:
    if (count := count_of(rows, topic_id) + added) > 0:
        rows.put(DEDUP_IDS, _count_key(topic_id), count.to_bytes(8))
    else:
        rows.delete(DEDUP_IDS, _count_key(topic_id))


def _count_key(topic_id: int) -> bytes:
    return b"u" + topic_id.to_bytes(4)


def _subtract(rows: RowChanges, number: int, topic_id: int, id_count: int, size_bytes: int) -> None:
    _count(rows, topic_id, -id_count)
    old = totals(rows)
    new = _TOTALS.pack(old.newest, old.id_count - id_count, old.size_bytes - size_bytes)
    rows.put(DEDUP_IDS, b"h", new)
    if (range_ := _range(rows, number)) is not None:
        _put_range(rows, replace(range_, size_bytes=range_.size_bytes - size_bytes))


def _range(rows: RowChanges, number: int) -> IdRange | None:
    raw = rows.get(DEDUP_IDS, b"g" + number.to_bytes(8))
    return None if raw is None else _decode(raw)


def _put_range(rows: RowChanges, range_: IdRange) -> None:
    rows.put(DEDUP_IDS, b"g" + range_.number.to_bytes(8), _encode(range_))


def _expiry_key(expires_ms: int, key: bytes) -> bytes:
    return b"x" + expires_ms.to_bytes(8) + key


def _expiry_of(key: bytes) -> int:
    return int.from_bytes(key[1:9])
