"""Lookup of stored messages by queue offset, store time, key or physical offset."""

from __future__ import annotations

import asyncio
import struct
from bisect import insort
from collections.abc import Callable

from broker.interfaces import LogView
from broker.system_topics import CARRIER_TOPICS
from dledger.errors import OffsetOutOfRangeError, RemoteProtocolError
from dledger.message import (
    STORED_SIZE_MIN,
    Property,
    decode_properties,
    decode_stored,
    stored_physical_offset,
    stored_properties,
    stored_store_timestamp,
    stored_topic,
)
from dledger.model import TopicConfig
from store.state.keys import UNIT
from store.state.state_store import StateStore

_SIZE = struct.Struct(">I")
_SIZE_MAX = 8 * 1024 * 1024
CANDIDATES_MAX = 65_536  # messages that one key lookup reads
_CANDIDATES_PER_ITERATION = 64


def real_topic(stored: memoryview | bytes) -> str:
    """Return a stored message's topic: the destination topic for a delayed or half message."""
    topic = stored_topic(stored)
    if topic in CARRIER_TOPICS:
        return decode_properties(stored_properties(stored)).get(Property.REAL_TOPIC, topic)
    return topic


class MessageReader:
    """Reader of the messages that are committed and applied on this replica."""

    def __init__(self, store: StateStore, log: LogView) -> None:
        self._store = store
        self._log = log

    def store_timestamp(self, topic_id: int, queue_id: int, queue_offset: int) -> int | None:
        """Return a message's store time for a report; None if it is missing or irreparable."""
        place = self._place(topic_id, queue_id, queue_offset)
        stored = None if place is None else self._log.read_optional(*place)
        return None if stored is None else stored_store_timestamp(stored)

    def required_timestamp(self, topic_id: int, queue_id: int, queue_offset: int) -> int | None:
        """Like `store_timestamp`, but raise for damage, which would mislead a search."""
        stored = self.stored(topic_id, queue_id, queue_offset)
        return None if stored is None else stored_store_timestamp(stored)

    def stored(self, topic_id: int, queue_id: int, queue_offset: int) -> memoryview | None:
        """Return a stored message, or None if the offset is outside the queue."""
        place = self._place(topic_id, queue_id, queue_offset)
        return None if place is None else self._log.read(*place)

    def _place(self, topic_id: int, queue_id: int, queue_offset: int) -> tuple[int, int] | None:
        offset_min, offset_max = self._store.queue_bounds(topic_id, queue_id)
        if not offset_min <= queue_offset < offset_max:
            return None
        unit = self._store.read_units(topic_id, queue_id, queue_offset, 1)[0]
        return unit.physical_offset, unit.size_bytes

    def search_by_time(
        self, topic: TopicConfig, queue_id: int, timestamp_ms: int, *, upper: bool
    ) -> int:
        """Return the queue offset for a store timestamp.

        By default, find the first message stored at or after the time. With `upper`, find the last
        message stored at or before it.

        Returns:
            The queue's end offset if all messages are older, or its first offset if all are newer.
        """

        def read(offset: int) -> int:
            return self.required_timestamp(topic.topic_id, queue_id, offset) or 0

        offset_min, offset_max = self._store.queue_bounds(topic.topic_id, queue_id)
        if not upper:
            return first_at_or_after(offset_min, offset_max, timestamp_ms, read)
        after = first_at_or_after(offset_min, offset_max, timestamp_ms + 1, read)
        return after if after == offset_max else max(offset_min, after - 1)

    def is_young_queue(
        self, topic_id: int, queue_id: int, young_bytes: int, *, first: int = 0
    ) -> bool:
        """Return whether a queue still has its first message, near the end of the log.

        Args:
            topic_id, queue_id: The queue.
            young_bytes: The maximum distance from the end of the log. With 0, no queue is young.
            first: The queue offset of the queue's first message.
        """
        if young_bytes == 0 or queue_id < 0:
            return False
        offset_min, offset_max = self._store.queue_bounds(topic_id, queue_id)
        if offset_min > first:
            return False
        if offset_max == first:
            return True
        unit = self._store.read_units(topic_id, queue_id, first, 1)[0]
        origin = stored_physical_offset(self._log.read(unit.physical_offset, unit.size_bytes))
        return self._log.offset_end - origin <= young_bytes

    async def find_by_key(
        self,
        topic: TopicConfig,
        key: str,
        *,
        unique: bool,
        limit: int,
        begin_ms: int = 0,
        end_ms: int = 1 << 62,
    ) -> list[memoryview]:
        """Return a topic's stored messages with a key, newest first.

        Args:
            topic: The topic.
            key: A unique key or a user key.
            unique: Whether `key` is a unique key.
            limit: Maximum number of messages. At most `CANDIDATES_MAX` messages are checked.
            begin_ms, end_ms: The inclusive range of store timestamps.

        Cost: one read of every index file that has the topic and overlaps the time range.
        """
        found: list[memoryview] = []
        checked = 0
        steps = self._store.find_by_key(
            topic.topic_id, key, unique=unique, begin_ms=begin_ms, end_ms=end_ms
        )
        for candidates in steps:
            for physical_offset in candidates:
                data = self._at(physical_offset)
                if (
                    data is not None
                    and begin_ms <= stored_store_timestamp(data) <= end_ms
                    and stored_topic(data) == topic.name
                    and _has_key(data, key, unique=unique)
                ):
                    insort(found, data, key=lambda each: -stored_physical_offset(each))
                    del found[limit:]
                checked += 1
                # Compaction moves old messages ahead of newer ones. The result is complete once
                # the search has passed the place where its oldest message was first appended.
                if checked >= CANDIDATES_MAX or (
                    len(found) == limit and stored_physical_offset(found[-1]) >= physical_offset
                ):
                    return found
                if not checked % _CANDIDATES_PER_ITERATION:
                    await asyncio.sleep(0)
            await asyncio.sleep(0)
        return found

    def view(self, physical_offset: int) -> memoryview | None:
        """Return the stored message that was appended at a physical offset, or None.

        The message is also found after compaction has moved it.
        """
        data = self._at(physical_offset)
        if data is not None:
            return data
        for moved_offset in self._store.index.find_moved(physical_offset):
            data = self._at(moved_offset)
            if data is not None and stored_physical_offset(data) == physical_offset:
                return data
        return None

    def _at(self, physical_offset: int) -> memoryview | None:
        """Return the stored message that now starts at a physical offset, or None.

        The offset comes from a client and may point anywhere, even into a body that looks like a
        message. So the bytes must decode as a message, and that message's ConsumeQueue unit must
        point back to the offset. This also proves that the message has been applied here.
        """
        try:
            head = self._log.read(physical_offset, STORED_SIZE_MIN)
            (size,) = _SIZE.unpack_from(head)
            if not STORED_SIZE_MIN <= size <= _SIZE_MAX:
                return None
            data = self._log.read(physical_offset, size)
            message = decode_stored(data, decompress=False)
        except OffsetOutOfRangeError, RemoteProtocolError:
            return None
        topic = self._store.topic(message.topic)
        if topic is None:
            return None
        offset_min, offset_max = self._store.queue_bounds(topic.topic_id, message.queue_id)
        if not offset_min <= message.queue_offset < offset_max:
            return None
        queue, offset = (topic.topic_id, message.queue_id), message.queue_offset
        unit = self._store.index.read(queue, offset, offset + 1)
        return data if unit and UNIT.unpack(unit)[:2] == (physical_offset, size) else None


def _has_key(data: memoryview, key: str, *, unique: bool) -> bool:
    properties = decode_properties(stored_properties(data))
    if unique:
        return properties.get(Property.UNIQUE_KEY) == key
    return key in properties.get(Property.KEYS, "").split(" ")


def first_at_or_after(start: int, stop: int, time_ms: int, read: Callable[[int], int]) -> int:
    """Return the first offset in [start, stop) with a time of at least `time_ms`, or `stop`.

    This is a binary search with one read per step. Times increase with the offset unless a new
    leader's clock is behind its predecessor's. In that case the result is approximate.
    """
    low, high = start, stop
    while low < high:
        middle = (low + high) // 2
        if read(middle) < time_ms:
            low = middle + 1
        else:
            high = middle
    return low
