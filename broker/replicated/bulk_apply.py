"""Bulk application of log entries that contain one message each.

A producer that waits for each response creates one entry per message. After a reboot, millions of
such entries may have to be replayed before a leader serves. Their fields are at fixed positions, so
a sequence of them is parsed in one pass and written queue by queue. The result is the same as
applying each entry separately.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import lru_cache
from struct import Struct
from typing import Final, Protocol

from broker.replicated import lite_commands, timer_commands
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.command_types import CommandType
from broker.replicated.digest import after_messages
from broker.replicated.messages_command import (
    HEAD,
    VERSION,
    VERSION_WITH_SENDS,
    decode_limits,
)
from store.log.record import StoredEntries
from store.state import keys
from store.state.producer_state import SingleSend
from store.state.write_batch import WriteBatch

Buffer = bytes | bytearray | memoryview

# A MESSAGES command of one message with one index key of n bytes:
#
#    0                       16      24       32       40  44     64       66  70    70+n
#    +-----------------------+-------+--------+--------+---+------+--------+---+-----+-------+----
#    | type, version, 0;     | store | topic, | queue  | 1 | unit | length | 1 | key | store |
#    | 1 run, message, group | time  | queue  | offset |   |      | n      |   |     | time  |
#    +-----------------------+-------+--------+--------+---+------+--------+---+-----+-------+----
#
# If its producer numbers its messages, there follow the limits and the send.
_LAYOUT: Final = ">16sQ8sQI20sHI{}s8s"
_SEND_LAYOUT: Final = "16s8sQ8x12xQ"
_PLAIN, _NUMBERED = (
    HEAD.pack(CommandType.MESSAGES, version, 0, 1, 1, 1, 0)[:16]
    for version in (VERSION, VERSION_WITH_SENDS)
)
_LEAST: Final = Struct(_LAYOUT.format(0))


class _HasBody(Protocol):
    @property
    def body(self) -> Buffer: ...


class _Run:
    """The ConsumeQueue units collected for one queue, and the next queue offset."""

    __slots__ = ("stop", "units")

    def __init__(self, stop: int) -> None:
        self.stop = stop
        self.units: list[bytes] = []


def apply_single_messages(
    batch: WriteBatch,
    entries: Sequence[_HasBody],
    positions: range,
    index: int,
    effects: AppliedEffects,
) -> int:
    """Apply single-message entries, stopping at the first entry of any other kind.

    Delayed messages and messages of lite topics or deleted topics also stop it. Such entries must
    be applied one by one.

    Args:
        batch: Receives the writes.
        entries: Consecutive log entries.
        positions: The positions in `entries` that may be applied.
        index: The log index of the entry at the first position.
        effects: Receives the queues that were written.

    Returns:
        The number of entries applied.

    Cost: about a microsecond per entry.
    """
    runs: dict[bytes, _Run] = {}
    producers: dict[bytes, list[SingleSend]] = {}
    records: dict[int, list[bytes]] = defaultdict(list)  # by key length
    applied = 0
    stored: list[bytes] = []
    head, key_bytes, limits = b"", 0, b""
    unpack, size = _LEAST.unpack_from, _LEAST.size
    clock_ms = effects.clock_ms  # producer state expires by the group clock, once it runs
    for body, at in _bodies(entries, positions):
        if at + size > len(body):
            break
        row = unpack(body, at)
        if row[0] != head or row[6] != key_bytes:
            head, _, _, _, _, _, key_bytes, *_ = row
            layout = _layout(head, key_bytes)
            if layout is None or at + layout.size > len(body):
                break
            unpack, size = layout.unpack_from, layout.size
            row = unpack(body, at)
        _, now_ms, queue, offset, count, unit, _, key_count, key, stored_at, *send = row
        run = runs.get(queue)
        if run is None:
            if not _is_next_offset(batch, queue, offset):
                break
            run = runs[queue] = _Run(offset)
        if run.stop != offset or count != 1 or key_count != 1:
            break
        if send:
            if send[0] != limits:
                if producers:
                    break  # the following entries have different limits
                limits = send[0]
            sends = producers.get(send[1] + queue)
            if sends is None:
                sends = producers[send[1] + queue] = []
            sends.append((index + applied, clock_ms or now_ms, send[2], offset, send[3]))
        run.stop = offset + 1
        run.units.append(unit)
        records[key_bytes] += (key, stored_at)
        applied += 1
        stored += (queue, unit)
    if applied:
        _append_runs(batch, runs, effects)
        for key_bytes, pieces in records.items():
            batch.put_keys(key_bytes, b"".join(pieces))
        if producers:
            batch.record_single_sends(producers, decode_limits(limits))
        batch.set_digest(after_messages(batch.digest, stored))
    return applied


def _append_runs(batch: WriteBatch, runs: dict[bytes, _Run], effects: AppliedEffects) -> None:
    for queue, run in runs.items():
        if run.units:
            topic_id, queue_id = keys.QUEUE_KEY.unpack(queue)
            batch.append_units(topic_id, queue_id, run.stop - len(run.units), b"".join(run.units))
            effects.queues[topic_id, queue_id] = run.stop


@lru_cache
def _layout(head: bytes, key_bytes: int) -> Struct | None:
    """Return the layout of a single-message command with this head, or None for other heads."""
    if not keys.INDEX_KEY_BYTES_MIN <= key_bytes <= keys.INDEX_KEY_BYTES_MAX:
        return None
    if head == _PLAIN:
        return Struct(_LAYOUT.format(key_bytes))
    return Struct(_LAYOUT.format(key_bytes) + _SEND_LAYOUT) if head == _NUMBERED else None


def _bodies(entries: Sequence[_HasBody], positions: range) -> Iterable[tuple[Buffer, int]]:
    """Return, for each entry, the buffer that contains it and the position of its body."""
    if isinstance(entries, StoredEntries):
        return entries.bodies(positions.start, positions.stop)
    return [(entries[position].body, 0) for position in positions]


def _is_next_offset(batch: WriteBatch, queue: bytes, offset: int) -> bool:
    """Return whether `offset` is the next offset of a queue.

    Return False if the topic does not exist, is an internal topic for delayed messages, or is a
    parent of lite topics.
    """
    topic_id, queue_id = keys.QUEUE_KEY.unpack(queue)
    return (
        batch.has_topic(topic_id)
        and topic_id not in timer_commands.delay_topic_ids(batch)
        and not lite_commands.is_parent(batch, topic_id)
        and batch.queue_bounds(topic_id, queue_id)[1] == offset
    )
