"""Measurement of what the topics hold in the replicated state. See `broker.capacity.usage`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import ClassVar, Final, NamedTuple

from broker.interfaces import LogView
from broker.messages.retention_policy import policy_of
from broker.reading.message_reader import real_topic
from broker.replicated import id_ranges
from broker.replicated.lite_table import LiteTable
from broker.replicated.transaction_table import COPY_AMPLIFICATION, kept_message, open_half
from broker.system_topics import CARRIER_TOPICS, POINTER_TOPIC
from broker.task_health import FATAL_ERRORS
from dledger.errors import DLedgerError, OffsetOutOfRangeError, StoreError
from dledger.model import TopicConfig
from dledger.resources import Resource
from store.state.index_buffer import Queue
from store.state.state_store import StateStore

Report = Callable[[Resource, str, int], None]  # receives the change of a topic's amount


class Reading(NamedTuple):
    """What one item holds: an amount for each of its meter's resources."""

    topic: str
    amounts: tuple[int, ...]


_NOTHING: Final = Reading("", ())


class Meter[Key](ABC):
    """The latest readings of one kind of item, such as queues. Only changed items are read again.

    Attributes:
        stale: The items that may have changed, as keys.
    """

    resources: ClassVar[tuple[Resource, ...]]

    def __init__(self, store: StateStore, report: Report) -> None:
        self._store = store
        self._report = report
        self._readings: dict[Key, Reading] = {}
        self._failed: list[Key] = []
        self.stale: dict[Key, object] = {}

    def invalidate(self, keys: Iterable[Key]) -> None:
        """Record that items may have changed."""
        self.stale.update(dict.fromkeys(keys))

    def invalidate_readings(self) -> None:
        """Record that any item which held something may have changed."""
        self.stale.update(self._readings)

    def retry_failed(self) -> None:
        """Let the items be read again that were unreadable. They keep their amounts meanwhile."""
        self.invalidate(self._failed)
        self._failed.clear()

    def update_some(self, count: int) -> None:
        """Read up to `count` stale items."""
        for _ in range(min(count, len(self.stale))):
            self._update(self.stale.popitem()[0])

    def update(self, keys: Iterable[Key]) -> None:
        """Read those of the items that are stale."""
        for key in keys:
            if key in self.stale:
                del self.stale[key]
                self._update(key)

    @abstractmethod
    def keys_of(self, topic: TopicConfig) -> Iterable[Key]:
        """Return the items of a topic, as far as they are known without a read."""

    @abstractmethod
    def _read(self, key: Key) -> Reading:
        """Measure an item, which may no longer exist."""

    def _update(self, key: Key) -> None:
        try:
            new = self._read(key)
        except FATAL_ERRORS:
            raise
        except DLedgerError:
            self._failed.append(key)  # the repair of the log or the index reports it
            return
        old = self._readings.pop(key, _NOTHING)
        if any(new.amounts):
            self._readings[key] = new
        zeros = (0,) * len(self.resources)
        changes = zip(self.resources, old.amounts or zeros, new.amounts or zeros, strict=True)
        for resource, before, after in changes:
            if after != before:
                self._report(resource, new.topic or old.topic, after - before)


class _Span(NamedTuple):
    """The size of a queue's messages [start, stop)."""

    start: int = 0
    stop: int = 0
    size_bytes: int = 0


class QueueMeter(Meter[Queue]):
    """The messages in each queue."""

    resources = (Resource.STORED_BYTES, Resource.KEPT_BYTES)

    def __init__(self, store: StateStore, report: Report) -> None:
        super().__init__(store, report)
        self._first_kept: Mapping[Queue, int] = {}
        self._spans: dict[Queue, tuple[_Span, _Span]] = {}
        self._former_counts: dict[int, int] = {}  # of queues, by topic ID

    def observe_kept(self, first_kept: Mapping[Queue, int]) -> None:
        """Record from which offsets on messages must stay. Other kept queues count in full."""
        old, self._first_kept = self._first_kept, first_kept
        self.invalidate(queue for queue, _ in old.items() ^ first_kept.items())

    def keys_of(self, topic: TopicConfig) -> Iterable[Queue]:
        """Return the topic's queues, including removed ones that have held messages."""
        count = max(topic.queue_count, self._former_counts.get(topic.topic_id, 0))
        return [(topic.topic_id, queue_id) for queue_id in range(count)]

    def _read(self, key: Queue) -> Reading:
        store = self._store
        topic, (low, high) = store.topic_by_id(key[0]), store.queue_bounds(*key)
        stored, kept = self._spans.pop(key, (_Span(), _Span()))
        if topic is None:
            self._former_counts.pop(key[0], None)
        if topic is None or low == high or topic.name in CARRIER_TOPICS:
            return _NOTHING
        if store.index.last_index < store.applied_index:
            raise StoreError("the message index is incomplete")
        first_kept = self._first_kept.get(key, 0 if policy_of(topic).keep_until_consumed else high)
        stored = self._measure(key, low, high, stored)
        kept = stored if first_kept <= low else self._measure(key, first_kept, high, kept)
        self._spans[key] = stored, kept
        if key[1] >= max(topic.queue_count, self._former_counts.get(key[0], 0)):
            self._former_counts[key[0]] = key[1] + 1
        return Reading(topic.name, (stored.size_bytes, kept.size_bytes))

    def _measure(self, queue: Queue, start: int, stop: int, known: _Span) -> _Span:
        """Measure a span. If it has only grown, the cost does not depend on its length."""
        if known.start != start:
            known = _Span(start, start)
        added_bytes = self._store.index.message_bytes(queue, known.stop, stop)
        return _Span(start, stop, known.size_bytes + added_bytes)


class TimerMeter(Meter[bytes]):
    """The delayed messages for each topic."""

    resources = (
        Resource.DELAYED_MESSAGES,
        Resource.DELAYED_BYTES,
        Resource.STORED_BYTES,
        Resource.KEPT_BYTES,
    )

    def keys_of(self, topic: TopicConfig) -> Iterable[bytes]:
        """Return the topic's name."""
        return (topic.name.encode(),)

    def _read(self, key: bytes) -> Reading:
        count, size_bytes = self._store.timers.usage_of(key)
        return Reading(key.decode(errors="replace"), (count, size_bytes, size_bytes, size_bytes))


class RowMeter(Meter[int]):
    """The deduplication ids and the lite topics of each topic.

    Attributes:
        state_ids: The number of ids in state rows, by topic ID. The state does not count these.
    """

    resources = (Resource.DEDUP_IDS, Resource.LITE_TOPICS)

    def __init__(self, store: StateStore, report: Report) -> None:
        super().__init__(store, report)
        self.state_ids = Counter[int]()
        store.rows.on_replaced(self.state_ids.clear)

    def keys_of(self, topic: TopicConfig) -> Iterable[int]:
        """Return the topic's ID."""
        return (topic.topic_id,)

    def _read(self, key: int) -> Reading:
        if (topic := self._store.topic_by_id(key)) is None or topic.name == POINTER_TOPIC:
            return _NOTHING
        rows = self._store.rows
        lite_count = LiteTable(rows, key).parent().topic_count if topic.is_lite else 0
        id_count = id_ranges.count_of(rows, key) + self.state_ids[key]
        return Reading(topic.name, (id_count, lite_count))


class TransactionMeter(Meter[int]):
    """Each open transaction, by the queue offset of its half message."""

    resources = (Resource.TRANSACTIONS, Resource.STORED_BYTES, Resource.KEPT_BYTES)

    def __init__(self, store: StateStore, log: LogView, report: Report) -> None:
        super().__init__(store, report)
        self._log = log

    def keys_of(self, topic: TopicConfig) -> Iterable[int]:
        """Return nothing, because only its half message tells a transaction's topic."""
        return ()

    def _read(self, key: int) -> Reading:
        rows = self._store.rows
        if (half := open_half(rows, key)) is None:
            return _NOTHING
        if key in self._readings:
            return self._readings[key]
        size_bytes = half.size_bytes
        try:
            stored = kept_message(rows, key) or self._log.read(half.physical_offset, size_bytes)
        except OffsetOutOfRangeError:
            return _NOTHING  # deleted by an earlier dledger version
        return Reading(real_topic(stored), (1, size_bytes, COPY_AMPLIFICATION * size_bytes))
