"""Queue locks for ordered consumption: one member of a consumer group per queue.

Locks are granted, renewed and released by log entries. A new leader therefore knows every granted
lock, and a deposed leader cannot grant any.

Locks expire by the *lock clock*. The leader puts its reading into each lock command, and applying
the command advances the stored value. Within a term, the clock runs from the stored value at the
rate of the leader's monotonic clock. Wall clock skew cannot end a lock early, and the time of an
election does not count. A lock thus lasts for at least 60 s after its last renewal. A client that
treats its lock as lost 30 s after requesting a renewal never overlaps with the next owner.

Row in `locks`: group name and topic, each preceded by its length (u8), queue id u32 -> msgpack
[client id, lock clock of the last renewal in ms]. The row whose key is a single zero byte holds the
clock, u64.

Source: RocketMQ `RebalanceLockManager`, whose table exists only in one broker's memory.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from struct import Struct
from typing import Annotated, Final

import msgspec

from dledger.clock import Clock
from store.state.feature_tables import LOCKS, RowChanges, RowReader
from store.state.keys import group_prefix

EXPIRY_MS: Final = 60_000
QUEUES_PER_COMMAND_MAX: Final = 10_000
_PRUNE_AFTER_MS: Final = 600_000
_PRUNED_MAX: Final = 256
_CLOCK_KEY: Final = b"\0"
_CLOCK: Final = Struct(">Q")
_QUEUE_ID: Final = Struct(">I")

_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
_Client = Annotated[str, msgspec.Meta(min_length=1, max_length=512)]
_Queue = tuple[_Name, Annotated[int, msgspec.Meta(ge=0, le=0x7FFF_FFFF)]]
_Ms = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]


class LockQueues(msgspec.Struct, frozen=True, array_like=True):
    """Command that acquires or renews a client's locks. Result: the queues granted."""

    group: _Name
    client_id: _Client
    now_ms: _Ms
    queues: list[_Queue]


class UnlockQueues(msgspec.Struct, frozen=True, array_like=True):
    """Command that releases a client's own locks. Result: the number released."""

    group: _Name
    client_id: _Client
    queues: list[_Queue]


class LockRow(msgspec.Struct, frozen=True, array_like=True):
    """The owner of a lock and the time of its last renewal."""

    client_id: str
    renewed_ms: int


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(LockRow).decode


def apply_lock(rows: RowChanges, command: LockQueues) -> list[tuple[str, int]]:
    """Grant each requested lock that is free, expired or already owned by the client."""
    now_ms = max(command.now_ms, _clock(rows.get(LOCKS, _CLOCK_KEY)))
    rows.put(LOCKS, _CLOCK_KEY, _CLOCK.pack(now_ms))
    granted: list[tuple[str, int]] = []
    is_new = False
    value = _encode(LockRow(command.client_id, now_ms))
    for topic, queue_id in command.queues:
        key = lock_key(command.group, topic, queue_id)
        raw = rows.get(LOCKS, key)
        row = None if raw is None else _decode(raw)
        if row is None or row.client_id != command.client_id:
            if row is not None and now_ms - row.renewed_ms < EXPIRY_MS:
                continue
            is_new = True
        rows.put(LOCKS, key, value)
        granted.append((topic, queue_id))
    if is_new:
        _prune(rows, command.group, now_ms)
    return granted


def apply_unlock(rows: RowChanges, command: UnlockQueues) -> int:
    """Release the requested locks that the client owns."""
    count = 0
    for topic, queue_id in command.queues:
        key = lock_key(command.group, topic, queue_id)
        raw = rows.get(LOCKS, key)
        if raw is not None and _decode(raw).client_id == command.client_id:
            rows.delete(LOCKS, key)
            count += 1
    return count


def lock_key(group: str, topic: str, queue_id: int) -> bytes:
    """Return the key of a queue's lock."""
    return group_prefix(group.encode()) + group_prefix(topic.encode()) + _QUEUE_ID.pack(queue_id)


def _prune(rows: RowChanges, group: str, now_ms: int) -> None:
    """Delete a consumer group's long-expired locks, which might otherwise remain forever."""
    for key, raw in rows.scan(LOCKS, group_prefix(group.encode()), limit=_PRUNED_MAX):
        if now_ms - _decode(raw).renewed_ms >= _PRUNE_AFTER_MS:
            rows.delete(LOCKS, key)


def _clock(raw: bytes | None) -> int:
    return 0 if raw is None else int(_CLOCK.unpack(raw)[0])


class LockClock:
    """The leader's reading of the replicated clock by which queue locks expire.

    Implements `RaftListener`.
    """

    def __init__(self, rows: RowReader, clock: Clock) -> None:
        self._rows = rows
        self._clock = clock
        self._base_ms = 0
        self._base_s = clock.monotonic()

    def now_ms(self) -> int:
        """Return the time on the clock by which queue locks expire.

        The value is meaningful only on the leader, once it has applied an entry of its own term.
        """
        return self._base_ms + int((self._clock.monotonic() - self._base_s) * 1000)

    def any_held(self, group: str) -> bool:
        """Return whether a consumer group has unexpired locks, and thus consumes in order."""
        held, now_ms = self._rows.scan(LOCKS, group_prefix(group.encode())), self.now_ms()
        return any(now_ms - _decode(raw).renewed_ms < EXPIRY_MS for _, raw in held)

    def on_serving(self, term: int) -> None:
        """Run the clock as the new leader, from its stored value.

        All committed lock commands have been applied by now.
        """
        self._base_ms = _clock(self._rows.get(LOCKS, _CLOCK_KEY))
        self._base_s = self._clock.monotonic()

    def on_stopped_serving(self) -> None:
        """Do nothing."""

    def on_leader_changed(self, leader_id: str | None, term: int) -> None:
        """Ignore this Raft event: which replica is the leader does not matter here."""


def holder(rows: RowReader, group: str, topic: str, queue_id: int, now_ms: int) -> str | None:
    """Return the client that owns a queue's lock at `now_ms` (a `LockClock` time), or None."""
    lock = lock_of(rows, group, topic, queue_id, now_ms)
    return None if lock is None else lock.client_id


def lock_of(rows: RowReader, group: str, topic: str, queue_id: int, now_ms: int) -> LockRow | None:
    """Return a queue's lock, unless it has expired at `now_ms` (a `LockClock` time)."""
    raw = rows.get(LOCKS, lock_key(group, topic, queue_id))
    if raw is None:
        return None
    row = _decode(raw)
    return row if now_ms - row.renewed_ms < EXPIRY_MS else None


def lockable_queues(
    queues: Sequence[tuple[str, str, int]],
    *,
    broker_name: str,
    queue_count: Callable[[str], int],
) -> list[tuple[str, int]]:
    """Return the requested queues that exist in this broker group, in order, without repeats.

    Args:
        queues: The requested (topic, broker name, queue ID) tuples.
        broker_name: The name of this broker group.
        queue_count: Returns the number of queues of a topic, or 0 if it does not exist.
    """
    wanted = {
        (topic, queue_id): None
        for topic, broker, queue_id in queues
        if broker == broker_name and 0 <= queue_id < queue_count(topic)
    }
    return list(wanted)
