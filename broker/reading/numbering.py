"""The conversion between the store's queue offsets and those that clients see. No I/O.

The store's offsets are dense. Every offset in a response has the base of the current generation
added (`broker.replicated.offset_bases`), also that of a message from a former one. An offset in a
request therefore states its generation, as the leader epoch does in Kafka's KIP-320:

* One of the current generation means what it says.
* One of a former generation names the same message as before, up to that generation's kept end.
  A consumer goes back from there in messages, but forward in numbers, so it keeps what it has
  prefetched. Its commits of such offsets are ignored.
* One of an unknown generation, which a rival switch or a restore has replaced, names nothing.

Physical offsets are not renumbered, so a request that names one must match its message.
"""

from __future__ import annotations

from bisect import bisect_right
from functools import cache
from struct import Struct
from typing import Final, get_args

import msgspec

from broker.replicated import forced_switch, offset_bases
from broker.replicated.applied_effects import AppliedEffects
from broker.service import Service
from dledger.errors import InvalidParameterError
from dledger.message import QUEUE_OFFSET_AT, ReceivedMessage, stored_size
from dledger.model import QueueOffset
from store.state.state_store import StateStore

# Every base but the first lies in this range. A client may use a larger number to mean "the end".
BASES: Final = range(10**15, 2**53)
_OFFSET: Final = Struct(">q")


class UnknownOffsetError(InvalidParameterError):
    """An offset is from a generation that this broker group's log does not continue."""

    def __init__(self, offset: int) -> None:
        super().__init__(
            f"offset {offset} is from another site or from before a restore: look it up again"
        )


class Numbering(Service):
    """The bases of a replica's generations.

    Attributes:
        base: That of the current generation. It is 0 until the first forced switch or restore.
    """

    def __init__(self, store: StateStore) -> None:
        self._store = store
        self.on_state_replaced()

    def on_state_replaced(self) -> None:
        """Read the bases."""
        self._bases = offset_bases.bases(self._store.rows)
        self.base = self._bases[-1]

    def on_applied(self, effects: AppliedEffects) -> None:
        """Read the bases after a change."""
        if effects.is_renumbered:
            self.on_state_replaced()

    def outward(self, offset: int) -> int:
        """Return the offset that clients see. A negative one means "none", and stays."""
        return offset + self.base if offset >= 0 else offset

    def report[T: msgspec.Struct](self, report: T) -> T:
        """Apply `outward` to the `QueueOffset` fields of a report and of its lists of reports."""
        if not self.base:
            return report
        changes: dict[str, object] = {}
        for name, is_offset in _fields(type(report)):
            value = getattr(report, name)
            if is_offset and value is not None:
                changes[name] = self.outward(value)
            elif isinstance(value, list) and value and isinstance(value[0], msgspec.Struct):
                changes[name] = [*map(self.report, value)]
        return msgspec.structs.replace(report, **changes)

    def messages(self, stored: bytes | bytearray | memoryview) -> memoryview:
        """Return adjacent stored messages with the offsets that clients see."""
        if not self.base:
            return memoryview(stored)
        copy, at = bytearray(stored), 0
        while at < len(copy):
            [offset] = _OFFSET.unpack_from(copy, at + QUEUE_OFFSET_AT)
            _OFFSET.pack_into(copy, at + QUEUE_OFFSET_AT, offset + self.base)
            at += stored_size(copy, at)
        return memoryview(copy)

    def without_base(self, offset: int) -> int:
        """Return the store's offset for that of a lease, which its pop time identifies too."""
        return offset - self._bases[self._generation(offset)] if self.base else offset

    def current(self, topic_id: int, queue_id: int, offset: int) -> int | None:
        """Return the store's offset for one of the current generation, or else None."""
        return None if 0 <= offset < self.base else self.position(topic_id, queue_id, offset)

    def position(self, topic_id: int, queue_id: int, offset: int) -> int | None:
        """Return the store's offset after the kept messages that precede a client's offset.

        The result is None if the generation is unknown.
        """
        if not self.base and offset < BASES.start:
            return offset
        generation = self._generation(offset)
        stored, is_current = offset - self._bases[generation], generation == len(self._bases) - 1
        if is_current:
            end = self._store.queue_bounds(topic_id, queue_id)[1]
        else:
            end = offset_bases.kept_end(self._store.rows, generation, topic_id, queue_id)
        if offset in BASES and stored > end + offset_bases.GAP // 2:
            return None
        return stored if is_current else min(stored, end)

    def inward(self, topic_id: int, queue_id: int, offset: int) -> int:
        """Like `position`, but raise `UnknownOffsetError` instead of returning None."""
        if (stored := self.position(topic_id, queue_id, offset)) is None:
            raise UnknownOffsetError(offset)
        return stored

    def of_message(self, topic_id: int, queue_id: int, offset: int) -> int | None:
        """Return the store's offset of the message that had an offset, or None if it is lost."""
        stored = self.without_base(offset)
        return stored if self.position(topic_id, queue_id, offset + 1) == stored + 1 else None

    def of_kept_message(self, topic_id: int, queue_id: int, offset: int) -> int:
        """Like `of_message`, but raise `InvalidParameterError` instead of returning None."""
        if (stored := self.of_message(topic_id, queue_id, offset)) is None:
            raise InvalidParameterError(
                f"a forced switch or a restore has lost the message at offset {offset}"
            )
        return stored

    def lowest(self, topic_id: int, queue_id: int, stored: int) -> int:
        """Return the lowest offset that any generation has had for a stored message."""
        for generation, base in enumerate(self._bases[:-1]):
            if stored < offset_bases.kept_end(self._store.rows, generation, topic_id, queue_id):
                return base + stored
        return self.base + stored

    def start_offset(self, topic_id: int, queue_id: int, latest: int) -> int:
        """Return the store's offset at which a consumer begins that asks for the latest one.

        A recent switch or restore may have lost the record of its earlier start.
        """
        rows = self._store.rows
        if (generation := forced_switch.recent_generation(rows)) is None:
            return latest
        end = offset_bases.kept_end(rows, generation, topic_id, queue_id)
        return min(latest, max(end, self._store.queue_bounds(topic_id, queue_id)[0]))

    def is_other_message(self, stored: ReceivedMessage, *message_ids: str) -> bool:
        """Return whether a request means a lost message, at whose position another is stored.

        Args:
            stored: The message at the physical offset that the request names.
            message_ids: The IDs that the request states, or "".
        """
        named = set(filter(None, message_ids))
        is_other = bool(named) and named.isdisjoint((stored.message_id, stored.offset_message_id))
        return is_other and (self.base > 0 or forced_switch.are_offsets_doubted(self._store.rows))

    def _generation(self, offset: int) -> int:
        return max(0, bisect_right(self._bases, offset) - 1)


@cache
def _fields(kind: type[msgspec.Struct]) -> list[tuple[str, bool]]:
    """Return the name of each field, and whether it is a queue offset."""
    fields = msgspec.structs.fields(kind)
    return [(each.name, QueueOffset in (each.type, *get_args(each.type))) for each in fields]
