"""A batch of state changes that is buffered in memory and committed atomically.

A transaction that runs out of map or disk space can thus be retried or dropped without an undo
step. The in-memory tables and the message index change only after a successful commit.

A batch that only changes messages, consumer offsets and rows is *written behind*: LMDB gets its
changes with the next batch that needs a transaction, or at the next `StateStore.flush`. A
transaction dirties about 30 KB, far more than a small entry adds to the log, and most rows of
leased messages are deleted before then. The space for these changes is reserved when they are
committed, so they never hold up a later batch. LMDB is always at some applied index, from which a
restart replays the log.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final, NamedTuple

import msgspec

from dledger.errors import DiskFullError, invariant
from dledger.model import GroupConfig, TopicConfig
from store.state import keys, timer_table
from store.state.changed_rows import ChangedRows
from store.state.feature_tables import (
    ACCESS,
    CONSUMER_OFFSETS,
    ROW_DATABASES,
    SETTINGS,
    RowChanges,
    RowReader,
    write_rows,
)
from store.state.index_buffer import IndexChanges
from store.state.lmdb_env import Database, LmdbEnvironment, ReadCursor, WriteTransaction
from store.state.memory_tables import StateTables, UnwrittenRows
from store.state.message_index import MessageIndex
from store.state.producer_state import (
    DeduplicationLimits,
    ProducerStateChanges,
    SendRecord,
    SingleSend,
)

DATABASE_NAMES: Final = (
    "meta",
    "topics",
    "subscription_groups",
    "queues",
    CONSUMER_OFFSETS,
    "producer_lanes",
    *timer_table.DATABASE_NAMES,
    *ROW_DATABASES,
)

Buffer = bytes | bytearray | memoryview
_encode = msgspec.msgpack.Encoder().encode
_CHANGE_ESTIMATE_BYTES: Final = 4096  # estimate: each small change dirties one page
_SMALL_ESTIMATE_BYTES: Final = 1 << 20
_PAGE_AMPLIFICATION: Final = 3  # half-full leaf pages, and their branch pages
_OFFSET_ESTIMATE_BYTES: Final = 256
# Limits of the rows and offsets that are written behind, and so of the time to write them.
UNWRITTEN_ROWS_MAX: Final = 2048
UNWRITTEN_BYTES_MAX: Final = 256 << 10


class ConsumerOffset(NamedTuple):
    """The next queue offset that a consumer group will consume from a queue."""

    group: str
    topic: str
    queue_id: int
    queue_offset: int


class WriteBatch:
    """State changes that are committed atomically. Created by `StateStore.write`.

    All read methods include the batch's pending changes. The proposer of a log entry has already
    validated its names: 1 to 255 bytes of UTF-8.

    Attributes:
        indexed: The batch's additions to the message index.
    """

    def __init__(
        self,
        environment: LmdbEnvironment,
        tables: StateTables,
        unwritten: UnwrittenRows,
        rows: RowReader,
        index: MessageIndex,
    ) -> None:
        self._reader = rows
        self._environment = environment
        self._unwritten = unwritten
        self._index = index
        self._base = tables
        self._tables = msgspec.structs.replace(tables)
        self._changed_topics: set[str] = set()
        self._changed_groups: set[str] = set()
        self._dead_topics: list[int] = []
        self._dead_offset_groups: list[bytes] = []
        self._offsets: dict[bytes, bytes] = {}
        self._bounds: dict[tuple[int, int], tuple[int, int]] = {}  # of the changed queues
        self._is_trimmed = False
        self.indexed = IndexChanges()
        self._producers = ProducerStateChanges(tables.producers)
        self.timers = timer_table.TimerChanges(environment)
        self.rows = RowChanges(rows)

    # --- topics and groups ------------------------------------------------------------------

    def topic(self, name: str) -> TopicConfig | None:
        """Return the topic, or None."""
        return self._tables.topics.get(name)

    def topic_by_id(self, topic_id: int) -> TopicConfig | None:
        """Return the topic with this id, or None."""
        name = self._tables.topic_names.get(topic_id)
        return None if name is None else self._tables.topics[name]

    def has_topic(self, topic_id: int) -> bool:
        """Return whether a topic with this id exists."""
        return topic_id in self._tables.topic_names

    def group(self, name: str) -> GroupConfig | None:
        """Return the consumer group, or None."""
        return self._tables.groups.get(name)

    def groups(self) -> list[GroupConfig]:
        """Return all consumer groups, sorted by name."""
        return [group for _, group in sorted(self._tables.groups.items())]

    def put_topic(self, config: TopicConfig) -> TopicConfig:
        """Create or update a topic and return it as stored.

        `config.topic_id` is ignored: a new topic gets the next id, and an existing topic keeps its
        id.
        """
        _check_name(config.name)
        existing = self._tables.topics.get(config.name)
        topic_id = self._tables.next_topic_id if existing is None else existing.topic_id
        stored = msgspec.structs.replace(config, topic_id=topic_id)
        if stored == existing:
            return stored
        self._own_topics()
        self._tables.topics[stored.name] = stored
        if existing is None:
            self._tables.topic_names[topic_id] = stored.name
            self._tables.next_topic_id = topic_id + 1
        self._changed_topics.add(stored.name)
        return stored

    def delete_topic(self, name: str) -> bool:
        """Delete a topic with its queues and consumer offsets. Return whether it existed."""
        existing = self._tables.topics.get(name)
        if existing is None:
            return False
        topic_id = existing.topic_id
        self._own_topics()
        del self._tables.topics[name]
        del self._tables.topic_names[topic_id]
        self._changed_topics.add(name)
        self._dead_topics.append(topic_id)
        self._bounds = {
            queue: bounds for queue, bounds in self._bounds.items() if queue[0] != topic_id
        }
        self._offsets = {
            key: value
            for key, value in self._offsets.items()
            if keys.split_consumer_offset_key(key)[1] != topic_id
        }
        self._producers.drop_topic(topic_id)
        return True

    def put_group(self, config: GroupConfig) -> GroupConfig:
        """Create or update a consumer group."""
        _check_name(config.name)
        if self._tables.groups.get(config.name) != config:
            self._own_groups()
            self._tables.groups[config.name] = config
            self._changed_groups.add(config.name)
        return config

    def delete_group(self, name: str, *, delete_offsets: bool) -> bool:
        """Delete a consumer group and return whether it existed.

        With `delete_offsets`, also delete its offsets, even if the group does not exist.
        """
        _check_name(name)
        if delete_offsets:
            encoded = name.encode()
            prefix = keys.group_prefix(encoded)
            self._offsets = {
                key: value for key, value in self._offsets.items() if not key.startswith(prefix)
            }
            self._dead_offset_groups.append(encoded)
        if name not in self._tables.groups:
            return False
        self._own_groups()
        del self._tables.groups[name]
        self._changed_groups.add(name)
        return True

    # --- offsets and messages ---------------------------------------------------------------

    def put_consumer_offsets(self, offsets: Iterable[ConsumerOffset]) -> int:
        """Store consumer offsets. The last offset given for a queue wins.

        Returns:
            The number of offsets stored. Offsets for unknown topics are skipped.
        """
        topics = self._tables.topics
        count = 0
        for group, topic, queue_id, queue_offset in offsets:
            config = topics.get(topic)
            if config is None:
                continue
            name = group.encode()
            invariant(0 < len(name) <= keys.NAME_BYTES_MAX, "group name out of range", group=group)
            key = keys.consumer_offset_key(name, config.topic_id, queue_id)
            self._offsets[key] = keys.CONSUMER_OFFSET.pack(queue_offset)
            count += 1
        return count

    def consumer_offset(self, group: str, topic_id: int, queue_id: int) -> int | None:
        """Return a consumer offset, or None if none is stored."""
        name = group.encode()
        key = keys.consumer_offset_key(name, topic_id, queue_id)
        value = self._offsets.get(key)
        if value is None and name not in self._dead_offset_groups:
            value = self._reader.get(CONSUMER_OFFSETS, key)
        return None if value is None else int(keys.CONSUMER_OFFSET.unpack(value)[0])

    def consumer_offsets(self, group: str, topic: TopicConfig) -> dict[int, int]:
        """Return a consumer group's offsets in a topic, by queue ID. Cost: one scan."""
        name, stored, offsets = group.encode(), {}, {}
        if name not in self._dead_offset_groups:
            prefix = keys.group_prefix(name) + keys.TOPIC_ID.pack(topic.topic_id)
            stored = dict(self._reader.scan(CONSUMER_OFFSETS, prefix))
        for queue_id in range(topic.queue_count):
            key = keys.consumer_offset_key(name, topic.topic_id, queue_id)
            if value := self._offsets.get(key) or stored.get(key):
                offsets[queue_id] = keys.CONSUMER_OFFSET.unpack(value)[0]
        return offsets

    def groups_in(self, topic_id: int) -> list[str]:
        """Return the sorted names of the consumer groups with offsets in a topic.

        Cost: one seek for every consumer group with offsets in any topic.
        """
        keys_of = keys.split_consumer_offset_key
        names = {name for name, of, _ in map(keys_of, self._newer_offsets()) if of == topic_id}
        topic = keys.TOPIC_ID.pack(topic_id)
        with self._environment.read() as transaction:
            cursor = transaction.cursor(self._environment.databases[CONSUMER_OFFSETS])
            found = cursor.first()
            while found:
                name = keys_of(cursor.key())[0]
                prefix = keys.group_prefix(name)
                if name not in self._dead_offset_groups and cursor.set_range(prefix + topic):
                    names.update([name] if cursor.key().startswith(prefix + topic) else [])
                found = cursor.set_range(prefix + b"\xff" * keys.QUEUE_KEY.size)
        return sorted(name.decode() for name in names)

    def topics_with_offsets(self, after: bytes, limit: int) -> list[tuple[bytes, str, str]]:
        """Return the next (position, topic, consumer group) that have offsets. Cost: a seek each.

        `after` is the last position of the previous call, or empty.
        """
        keys_of, names = keys.split_consumer_offset_key, self._tables.topic_names
        pending = {keys_of(key)[:2] for key in self._newer_offsets()}
        stored: list[tuple[bytes, int]] = []
        with self._environment.read() as transaction:
            cursor = transaction.cursor(self._environment.databases[CONSUMER_OFFSETS])
            found = cursor.set_range(after) if after else cursor.first()
            while found and len(stored) < limit:
                group, topic_id, _ = keys_of(cursor.key())
                if group not in self._dead_offset_groups and topic_id in names:
                    stored.append((group, topic_id))
                found = cursor.set_range(keys.consumer_offset_key(group, topic_id + 1, 0))
        pairs = (
            (keys.consumer_offset_key(group, of + 1, 0), names[of], group.decode())
            for group, of in pending.union(stored)
            if of in names
        )
        return sorted(pair for pair in pairs if pair[0] > after)[:limit]

    def _newer_offsets(self) -> list[bytes]:
        """Return the keys of the consumer offsets that LMDB may not have yet."""
        dead = tuple(map(keys.group_prefix, self._dead_offset_groups))
        unwritten = self._reader.unwritten.values[CONSUMER_OFFSETS]
        return [*self._offsets, *(key for key in unwritten if not key.startswith(dead))]

    def queue_bounds(self, topic_id: int, queue_id: int) -> tuple[int, int]:
        """Return a queue's minimum and maximum offset."""
        queue = (topic_id, queue_id)
        return self._bounds.get(queue) or self._base.bounds.get(queue, (0, 0))

    def queue_ends(self) -> list[tuple[tuple[int, int], int]]:
        """Return the sorted (topic id, queue id) of all used queues, with their maximum offsets."""
        bounds = (self._base.bounds | self._bounds).items()
        return sorted((queue, high) for queue, (_, high) in bounds if self.has_topic(queue[0]))

    def queue_ids(self, topic_id: int) -> list[int]:
        """Return the sorted ids of a topic's queues that have ever had messages."""
        return sorted(
            {queue_id for of, queue_id in (*self._base.bounds, *self._bounds) if of == topic_id}
        )

    def begin_queue(self, topic_id: int, queue_id: int, offset: int) -> None:
        """Set the first offset of an unused queue."""
        invariant(
            self.queue_bounds(topic_id, queue_id) == (0, 0),
            "only an unused queue can be given a first offset",
            topic_id=topic_id,
            queue_id=queue_id,
            offset=offset,
        )
        self._bounds[topic_id, queue_id] = (offset, offset)

    def append_units(
        self, topic_id: int, queue_id: int, first_offset: int, units: Buffer
    ) -> int | None:
        """Append ConsumeQueue units to a queue.

        Args:
            topic_id: The topic's id.
            queue_id: The queue's id.
            first_offset: Queue offset of the first unit. Must equal the queue's maximum offset.
            units: Packed units. They are not copied and must not change before the commit.

        Returns:
            The queue's new maximum offset, or None if the topic does not exist.
        """
        queue = (topic_id, queue_id)
        # The index takes the units of a deleted topic too, as it does when it is rebuilt.
        self.indexed.units.append((queue, first_offset, units))
        if topic_id not in self._tables.topic_names:
            return None
        low, high = self._bounds.get(queue) or self._base.bounds.get(queue, (0, 0))
        count, rest = divmod(len(units), keys.UNIT_BYTES)
        if first_offset != high or rest or not count:
            invariant(  # behind the `if` to keep the call off the hot path
                False,
                "queue offsets not contiguous",
                topic_id=topic_id,
                queue_id=queue_id,
                first_offset=first_offset,
                expected=high,
                units_bytes=len(units),
            )
        self._bounds[queue] = (low, high + count)
        return high + count

    def trim_queue(self, topic_id: int, queue_id: int, offset_min: int) -> None:
        """Raise a queue's minimum offset, at most to its maximum. Never lower it."""
        low, high = self.queue_bounds(topic_id, queue_id)
        if topic_id in self._tables.topic_names and min(offset_min, high) > low:
            self._bounds[topic_id, queue_id] = (min(offset_min, high), high)
            self._is_trimmed = True

    @property
    def level(self) -> int:
        """The broker group's feature level."""
        return self._tables.level

    def raise_level(self, level: int) -> None:
        """Raise the feature level. A lower value is ignored."""
        self._tables.level = max(level, self._tables.level)

    def set_retained(self, physical_offset: int) -> None:
        """Record that messages below `physical_offset` have expired. Ignore a lower value.

        The offset never passes a message that a timer refers to, whatever the leader proposed. No
        replica deletes a segment beyond it, so a pending delayed message stays in every log.
        """
        physical_offset = self.timers.releasable(physical_offset)
        if physical_offset > self._tables.retained_offset:
            self._tables.retained_offset = physical_offset

    def put_keys(self, key_bytes: int, records: Buffer) -> None:
        """Add packed key records whose keys all have the same length.

        Args:
            key_bytes: Length of each index key.
            records: Concatenated pairs of index key and 8-byte store timestamp. See `keys`.
        """
        rest = len(records) % (key_bytes + keys.KEY_VALUE_BYTES)
        invariant(
            keys.INDEX_KEY_BYTES_MIN <= key_bytes <= keys.INDEX_KEY_BYTES_MAX and rest == 0,
            "malformed key index records",
            key_bytes=key_bytes,
            records_bytes=len(records),
        )
        self.indexed.keys[key_bytes].append(records)

    @property
    def digest(self) -> bytes:
        """The running hash of all applied entries, used to compare replicas."""
        return self._tables.digest

    def set_digest(self, digest: bytes) -> None:
        """Set the running hash of all applied entries."""
        self._tables.digest = digest

    def checkpoint(self, index: int) -> None:
        """Remember the current hash of the applied entries as the hash at log `index`."""
        kept = self._tables.checkpoints[1 - keys.CHECKPOINTS_KEPT :]
        self._tables.checkpoints = (*kept, (index, self._tables.digest))

    def digest_at(self, index: int) -> bytes | None:
        """Return the hash that `checkpoint` saved for log entry `index`, or None."""
        return dict(self._tables.checkpoints).get(index)

    def record_sends(
        self,
        sends: Iterable[SendRecord],
        *,
        limits: DeduplicationLimits,
        index: int,
        timestamp_ms: int,
        without: Collection[int] = (),
    ) -> None:
        """Record an entry's sends for deduplication. See `producer_state`."""
        self._producers.record(
            sends, limits=limits, index=index, timestamp_ms=timestamp_ms, without=without
        )

    def record_single_sends(
        self, sends_by_key: Mapping[bytes, list[SingleSend]], limits: DeduplicationLimits
    ) -> None:
        """Record the producers' sequence numbers of single-message entries, for deduplication."""
        self._producers.record_singles(sends_by_key, limits)

    def set_applied(self, index: int, term: int) -> None:
        """Set the applied index and its term."""
        self._tables.applied_index = index
        self._tables.applied_term = term

    # --- commit -----------------------------------------------------------------------------

    def commit(self, *, flush: bool = False) -> StateTables:
        """Make all changes take effect and return the new in-memory tables.

        Args:
            flush: Write to LMDB even if the batch could be written behind.

        Raises:
            DiskFullError: Nothing has changed.
        """
        tables, store = self._tables, self._write_behind
        if flush or self._needs_transaction():
            store = self._write
        try:
            store()
        except DiskFullError:
            if flush or not self._reader.unwritten.count:
                raise
            # The earlier batches have their space, and this one alone may need less.
            self._write_earlier()
            store()
        # Update shared in-memory state only after the transaction, so that a batch that failed on a
        # full disk can be applied again.
        self._producers.apply()
        bounds = self._base.bounds
        bounds.update(self._bounds)
        if self._dead_topics:
            dead = set(self._dead_topics)
            for queue in [queue for queue in bounds if queue[0] in dead]:
                del bounds[queue]
        # An index that is behind the state gets these entries from the log, after the earlier ones.
        if self._index.last_index == self._base.applied_index:
            self._index.add(self.indexed, tables.applied_index, tables.applied_term)
        return tables

    def _needs_transaction(self) -> bool:
        """Return whether the batch cannot be written behind."""
        tables, base = self._tables, self._base
        own, unwritten = self.rows.pending, self._reader.unwritten
        return bool(
            len(self._offsets) * _CHANGE_ESTIMATE_BYTES > _SMALL_ESTIMATE_BYTES
            or own.count + len(self._offsets) + unwritten.count > UNWRITTEN_ROWS_MAX
            or own.added_bytes + unwritten.added_bytes > UNWRITTEN_BYTES_MAX
            or own.values[SETTINGS]  # a replica needs these two before it has replayed its log
            or own.values[ACCESS]
            or self.timers.bytes_estimate
            or self._changed_topics
            or self._changed_groups
            or self._dead_offset_groups
            or self._is_trimmed
            or (tables.level, tables.retained_offset) != (base.level, base.retained_offset)
        )

    def _write_behind(self) -> None:
        environment, unwritten = self._environment, self._unwritten
        if self._offsets or self.rows.pending.count:
            as_rows = _CHANGE_ESTIMATE_BYTES * len(self._offsets)
            environment.reserve(self._bytes_estimate(environment.used_bytes) + as_rows)
            self._add_offset_rows()
            self._reader.write_behind()
        unwritten.exists = True
        unwritten.bounds.update(self._bounds)
        unwritten.producers.update(self._producers.changed)

    def _write(self) -> None:
        """Write this batch and those written behind in one transaction."""
        dead = set(self._dead_topics)
        bounds = {
            keys.QUEUE_KEY.pack(*queue): keys.QUEUE_BOUNDS.pack(*offsets)
            for queue, offsets in (self._unwritten.bounds | self._bounds).items()
            if queue[0] not in dead
        }
        producers = self._unwritten.producers | self._producers.changed

        def operations(transaction: WriteTransaction) -> None:
            write_rows(self._environment, transaction, self._reader.unwritten)
            self._put_tables(transaction)
            databases = self._environment.databases
            transaction.change_rows(bounds, db=databases["queues"])
            transaction.change_rows(producers, db=databases["producer_lanes"])
            self._put_meta(transaction)

        estimate = self._bytes_estimate(self._environment.live_bytes)
        self._environment.write(operations, bytes_estimate=estimate)
        self._unwritten.exists = False
        self._unwritten.bounds.clear()
        self._unwritten.producers.clear()
        self._add_offset_rows()
        self._reader.mark_written(self._reader.unwritten)
        self._reader.mark_written(self.rows.pending)
        if self._dead_topics or self._dead_offset_groups:
            self._reader.reset()  # their offsets were deleted directly

    def _write_earlier(self) -> None:
        """Write only the batches that were written behind."""
        empty = WriteBatch(
            self._environment, self._base, self._unwritten, self._reader, self._index
        )
        empty.rows.pending = ChangedRows()
        empty._write()

    def _add_offset_rows(self) -> None:
        for key, value in self._offsets.items():
            self.rows.put(CONSUMER_OFFSETS, key, value)

    def _bytes_estimate(self, state_bytes: Callable[[], int]) -> int:
        """Return the size of the pages that this batch and those written behind may dirty."""
        own, earlier, unwritten = self.rows.pending, self._reader.unwritten, self._unwritten
        # Producer ids are random, so each producer state row dirties its own page.
        pages = len(unwritten.producers) + len(self._producers.changed)
        pages += 8 + len(self._changed_topics) + len(self._changed_groups)
        offsets = len(self._offsets) + len(unwritten.bounds) + len(self._bounds)
        rows_bytes = self.timers.bytes_estimate + own.bytes_estimate + earlier.bytes_estimate
        if rows_bytes > _SMALL_ESTIMATE_BYTES:
            # Many rows share pages: at most every page is copied, which the snapshot's reserve
            # covers.
            added_bytes = self.timers.added_bytes + own.added_bytes + earlier.added_bytes
            rows_bytes = min(rows_bytes, state_bytes() + _PAGE_AMPLIFICATION * added_bytes)
        return _CHANGE_ESTIMATE_BYTES * pages + _OFFSET_ESTIMATE_BYTES * offsets + rows_bytes

    def _put_tables(self, transaction: WriteTransaction) -> None:
        databases = self._environment.databases
        for topic_id in self._dead_topics:
            _delete_prefix(transaction.cursor(databases["queues"]), keys.TOPIC_ID.pack(topic_id))
            self._delete_topic_offsets(transaction, topic_id)
        for group in self._dead_offset_groups:
            cursor = transaction.cursor(databases[CONSUMER_OFFSETS])
            _delete_prefix(cursor, keys.group_prefix(group))
        _put_table(transaction, databases["topics"], self._changed_topics, self._tables.topics)
        _put_table(
            transaction,
            databases["subscription_groups"],
            self._changed_groups,
            self._tables.groups,
        )
        self.timers.execute(transaction)
        transaction.change_rows(self._offsets, db=databases[CONSUMER_OFFSETS])
        write_rows(self._environment, transaction, self.rows.pending)

    def _put_meta(self, transaction: WriteTransaction) -> None:
        tables = self._tables
        checkpoints = [keys.CHECKPOINT.pack(*checkpoint) for checkpoint in tables.checkpoints]
        # Invariant: the applied index is committed in the same transaction as the entries' effects.
        # Replay after a crash then neither skips nor repeats an entry.
        rows = [
            (keys.APPLIED_KEY, keys.APPLIED.pack(tables.applied_index, tables.applied_term)),
            (keys.DIGEST_KEY, b"".join([tables.digest, *checkpoints])),
            (keys.LEVEL_KEY, keys.LEVEL.pack(tables.level)),
            (keys.NEXT_TOPIC_ID_KEY, keys.TOPIC_ID.pack(tables.next_topic_id)),
            (keys.RETAINED_KEY, keys.RETAINED.pack(tables.retained_offset)),
        ]
        transaction.change_rows(dict(rows), db=self._environment.databases["meta"])

    def _delete_topic_offsets(self, transaction: WriteTransaction, topic_id: int) -> None:
        cursor = transaction.cursor(self._environment.databases[CONSUMER_OFFSETS])
        topic = keys.TOPIC_ID.pack(topic_id)
        found = cursor.first()
        while found:
            group = keys.group_prefix(keys.split_consumer_offset_key(cursor.key())[0])
            _delete_prefix(cursor, group + topic)
            found = cursor.set_range(group + b"\xff" * keys.QUEUE_KEY.size)

    def _own_topics(self) -> None:
        if self._tables.topics is self._base.topics:
            self._tables.topics = dict(self._base.topics)
            self._tables.topic_names = dict(self._base.topic_names)

    def _own_groups(self) -> None:
        if self._tables.groups is self._base.groups:
            self._tables.groups = dict(self._base.groups)


def _put_table(
    transaction: WriteTransaction,
    database: Database,
    names: set[str],
    table: dict[str, TopicConfig] | dict[str, GroupConfig],
) -> None:
    for name in sorted(names):
        config = table.get(name)
        if config is None:
            transaction.delete(name.encode(), db=database)
        else:
            transaction.put(name.encode(), _encode(config), db=database)


def _delete_prefix(cursor: ReadCursor, prefix: bytes) -> None:
    """Delete the rows whose keys start with `prefix`."""
    cursor.set_range(prefix)
    # A delete moves the cursor to the next row. After the last row, the key is empty.
    while cursor.key().startswith(prefix):
        cursor.delete()


def _check_name(name: str) -> None:
    size = len(name.encode())
    invariant(0 < size <= keys.NAME_BYTES_MAX, "name out of range", name=name, size_bytes=size)
