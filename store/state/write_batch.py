"""A batch of state changes that is buffered in memory and committed as one LMDB transaction.

Buffering has three benefits. A transaction that runs out of map or disk space can be retried or
dropped without an undo step. Units and index entries of many log entries reach LMDB sorted, through
one cursor. The in-memory tables change only after a successful commit.

Deleting a topic removes its configuration, queue bounds and consumer offsets immediately. Its
ConsumeQueue and key index, possibly millions of rows, merely become unreachable, because topic ids
are never reused. Later transactions delete them incrementally, as they do the rows of expired
messages (`garbage_collection`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from struct import Struct
from typing import Final, NamedTuple

import msgspec

from dledger.errors import invariant
from dledger.model import GroupConfig, TopicConfig
from store.state import keys, timer_table
from store.state.feature_tables import ROW_DATABASES, RowChanges
from store.state.garbage_collection import CleanupProgress, clean, delete_prefix
from store.state.lmdb_env import Database, LmdbEnvironment, ReadCursor, WriteTransaction
from store.state.memory_tables import StateTables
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
    "consume_queue",
    "consumer_offsets",
    "key_index",
    "producer_lanes",
    "garbage",
    *timer_table.DATABASE_NAMES,
    *ROW_DATABASES,
)

Buffer = bytes | bytearray | memoryview
_encode = msgspec.msgpack.Encoder().encode
_CHANGE_ESTIMATE_BYTES: Final = 4096  # estimate: each small change dirties one page


class ConsumerOffset(NamedTuple):
    """The next queue offset that a consumer group will consume from a queue."""

    group: str
    topic: str
    queue_id: int
    queue_offset: int


class _PendingUnits:
    """ConsumeQueue units to be appended to one queue."""

    __slots__ = ("first", "offset_min", "parts", "stop")

    def __init__(self, offset_min: int, first: int) -> None:
        self.offset_min = offset_min
        self.first = first
        self.stop = first
        self.parts: list[Buffer] = []


class WriteBatch:
    """State changes that are committed atomically. Created by `StateStore.write`.

    All read methods include the batch's pending changes. The proposer of a log entry has already
    validated its names: 1 to 255 bytes of UTF-8.
    """

    def __init__(self, environment: LmdbEnvironment, tables: StateTables) -> None:
        self._environment = environment
        self._base = tables
        self._tables = msgspec.structs.replace(tables)
        self._changed_topics: set[str] = set()
        self._changed_groups: set[str] = set()
        self._dead_topics: list[int] = []
        self._dead_offset_groups: list[bytes] = []
        self._offsets: dict[bytes, bytes] = {}
        self._pending_units: dict[tuple[int, int], _PendingUnits] = {}
        self._minimums: dict[tuple[int, int], int] = {}
        self._index_pairs: list[tuple[bytes, bytes]] = []
        self._producers = ProducerStateChanges(tables.producers)
        self._bytes_estimate = 0
        self.timers = timer_table.TimerChanges(environment)
        self.rows = RowChanges(environment)

    # --- topics and groups ------------------------------------------------------------------

    def topic(self, name: str) -> TopicConfig | None:
        """Return the topic, or None."""
        return self._tables.topics.get(name)

    def has_topic(self, topic_id: int) -> bool:
        """Return whether a topic with this id exists."""
        return topic_id in self._tables.topic_names

    def group(self, name: str) -> GroupConfig | None:
        """Return the consumer group, or None."""
        return self._tables.groups.get(name)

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
        self._tables.garbage = (*self._tables.garbage, topic_id)
        self._pending_units = {
            queue: run for queue, run in self._pending_units.items() if queue[0] != topic_id
        }
        self._minimums = {
            queue: minimum for queue, minimum in self._minimums.items() if queue[0] != topic_id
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
            database = self._environment.databases["consumer_offsets"]
            with self._environment.read() as transaction:
                value = transaction.get(key, db=database)
        return None if value is None else int(keys.CONSUMER_OFFSET.unpack(value)[0])

    def groups_in(self, topic_id: int) -> list[str]:
        """Return the sorted names of the consumer groups with offsets in a topic.

        Cost: one seek for every consumer group with offsets in any topic.
        """
        keys_of = keys.split_consumer_offset_key
        names = {name for name, of, _ in map(keys_of, self._offsets) if of == topic_id}
        topic = keys.TOPIC_ID.pack(topic_id)
        with self._environment.read() as transaction:
            cursor = transaction.cursor(self._environment.databases["consumer_offsets"])
            found = cursor.first()
            while found:
                name = keys_of(cursor.key())[0]
                prefix = keys.group_prefix(name)
                if name not in self._dead_offset_groups and cursor.set_range(prefix + topic):
                    names.update([name] if cursor.key().startswith(prefix + topic) else [])
                found = cursor.set_range(prefix + b"\xff" * keys.QUEUE_KEY.size)
        return sorted(name.decode() for name in names)

    def queue_bounds(self, topic_id: int, queue_id: int) -> tuple[int, int]:
        """Return a queue's minimum and maximum offset."""
        queue = (topic_id, queue_id)
        run = self._pending_units.get(queue)
        low, high = self._base.bounds.get(queue, (0, 0))
        if run is not None:
            low, high = run.offset_min, run.stop
        return self._minimums.get(queue, low), high

    def queue_ids(self, topic_id: int) -> list[int]:
        """Return the sorted ids of a topic's queues that have ever had messages."""
        found = {
            queue_id
            for of, queue_id in (*self._base.bounds, *self._pending_units)
            if of == topic_id
        }
        return sorted(found)

    def begin_queue(self, topic_id: int, queue_id: int, offset: int) -> None:
        """Set the first offset of an unused queue. `offset` must be at a chunk boundary."""
        invariant(
            self.queue_bounds(topic_id, queue_id) == (0, 0) and not offset % keys.CHUNK_UNITS,
            "a queue's first offset requires an unused queue and a chunk boundary",
            topic_id=topic_id,
            queue_id=queue_id,
            offset=offset,
        )
        self._pending_units[topic_id, queue_id] = _PendingUnits(offset, offset)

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
        if topic_id not in self._tables.topic_names:
            return None
        queue = (topic_id, queue_id)
        run = self._pending_units.get(queue)
        if run is None:
            run = self._pending_units[queue] = _PendingUnits(*self._base.bounds.get(queue, (0, 0)))
        size = len(units)
        count = size // keys.UNIT_BYTES
        if first_offset != run.stop or count * keys.UNIT_BYTES != size or not size:
            invariant(  # behind the `if` to keep the call off the hot path
                False,
                "queue offsets not contiguous",
                topic_id=topic_id,
                queue_id=queue_id,
                first_offset=first_offset,
                expected=run.stop,
                units_bytes=size,
            )
        run.parts.append(units)
        run.stop += count
        self._bytes_estimate += 2 * size + _CHANGE_ESTIMATE_BYTES
        return run.stop

    def trim_queue(self, topic_id: int, queue_id: int, offset_min: int) -> None:
        """Raise a queue's minimum offset, at most to its maximum. Never lower it."""
        queue = (topic_id, queue_id)
        if topic_id not in self._tables.topic_names:
            return
        low, high = self._base.bounds.get(queue, (0, 0))
        run = self._pending_units.get(queue)
        low = self._minimums.get(queue, low)
        offset_min = min(offset_min, high if run is None else run.stop)
        if offset_min > low:
            self._minimums[queue] = offset_min

    @property
    def level(self) -> int:
        """The broker group's feature level."""
        return self._tables.level

    def raise_level(self, level: int) -> None:
        """Raise the feature level. A lower value is ignored."""
        self._tables.level = max(level, self._tables.level)

    def set_retained(self, physical_offset: int) -> None:
        """Record that messages below `physical_offset` have expired. Ignore a lower value."""
        if physical_offset > self._tables.retained_offset:
            self._tables.retained_offset = physical_offset

    def put_keys(self, key_bytes: int, records: Buffer) -> None:
        """Add packed key index entries whose keys all have the same length.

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
        pairs = Struct(f"{key_bytes}s{keys.KEY_VALUE_BYTES}s").iter_unpack(records)
        self.put_index(list(pairs))

    def put_index(self, pairs: Sequence[tuple[bytes, bytes]]) -> None:
        """Add key index entries, given as (index key, store timestamp)."""
        self._index_pairs += pairs
        # Nearly sequential keys share pages, but each scattered key dirties its own page.
        self._bytes_estimate += 768 * len(pairs) + _CHANGE_ESTIMATE_BYTES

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

    def commit(self) -> StateTables:
        """Write all changes in one transaction and return the new in-memory tables.

        Raises:
            DiskFullError: Nothing was written.
        """
        small = len(self._changed_topics) + len(self._changed_groups) + len(self._dead_topics)
        small += len(self._minimums)
        estimate = self._bytes_estimate + _CHANGE_ESTIMATE_BYTES * (8 + small)
        # Producer ids are random, so each producer state row dirties its own page.
        estimate += 256 * len(self._offsets) + _CHANGE_ESTIMATE_BYTES * len(self._producers.changed)
        estimate += self.timers.bytes_estimate
        estimate += self.rows.bytes_estimate
        new_bounds = self._new_bounds()
        tables = self._tables
        databases = self._environment.databases
        cleaned = CleanupProgress(tables.garbage, tables.trimmed, tables.sweep)

        def bounds_of(queue: tuple[int, int]) -> tuple[int, int]:
            return new_bounds.get(queue) or self._base.bounds.get(queue, (0, 0))

        def operations(transaction: WriteTransaction) -> None:
            nonlocal cleaned
            self._execute(transaction, new_bounds)
            cleaned = clean(
                transaction,
                databases,
                tables,
                self._minimums,
                bounds_of,
                index_put_count=len(self._index_pairs),
            )

        self._environment.write(operations, bytes_estimate=estimate)
        # Update shared in-memory state only after the commit, so that a batch that failed on a full
        # disk can be applied again.
        tables.garbage, tables.trimmed, tables.sweep = cleaned
        self._producers.apply()
        bounds = self._base.bounds
        bounds.update(new_bounds)
        if self._dead_topics:
            dead = set(self._dead_topics)
            for queue in [queue for queue in bounds if queue[0] in dead]:
                del bounds[queue]
        return self._tables

    def _new_bounds(self) -> dict[tuple[int, int], tuple[int, int]]:
        """Return the new bounds of every queue that this batch has changed."""
        changed = {queue: (run.offset_min, run.stop) for queue, run in self._pending_units.items()}
        for queue, minimum in self._minimums.items():
            _, high = changed.get(queue) or self._base.bounds.get(queue, (0, 0))
            changed[queue] = (minimum, high)
        return changed

    def _execute(
        self,
        transaction: WriteTransaction,
        new_bounds: dict[tuple[int, int], tuple[int, int]],
    ) -> None:
        databases = self._environment.databases
        for topic_id in self._dead_topics:
            transaction.put(keys.TOPIC_ID.pack(topic_id), b"", db=databases["garbage"])
            _delete_topic_pairs(transaction, databases["queues"], topic_id)
            self._delete_topic_offsets(transaction, topic_id)
        for group in self._dead_offset_groups:
            cursor = transaction.cursor(databases["consumer_offsets"])
            delete_prefix(cursor, keys.group_prefix(group), None)
        _put_table(transaction, databases["topics"], self._changed_topics, self._tables.topics)
        _put_table(
            transaction,
            databases["subscription_groups"],
            self._changed_groups,
            self._tables.groups,
        )
        if self._pending_units:
            self._put_units(transaction)
        if new_bounds:
            pairs = [
                (keys.QUEUE_KEY.pack(*queue), keys.QUEUE_BOUNDS.pack(*bounds))
                for queue, bounds in sorted(new_bounds.items())
            ]
            transaction.cursor(databases["queues"]).putmulti(pairs)
        for queue in self._minimums:
            transaction.put(keys.QUEUE_KEY.pack(*queue), b"", db=databases["garbage"])
        if self._index_pairs:
            _put_index(transaction.cursor(databases["key_index"]), self._index_pairs)
        self.timers.execute(transaction)
        if self._offsets:
            offsets = sorted(self._offsets.items())
            transaction.cursor(databases["consumer_offsets"]).putmulti(offsets)
        self.rows.execute(transaction)
        if self._producers.changed:
            self._put_producer_state(transaction)
        meta = databases["meta"]
        tables = self._tables
        if tables.next_topic_id != self._base.next_topic_id:
            next_id = keys.TOPIC_ID.pack(tables.next_topic_id)
            transaction.put(keys.NEXT_TOPIC_ID_KEY, next_id, db=meta)
        if tables.level != self._base.level:
            transaction.put(keys.LEVEL_KEY, keys.LEVEL.pack(tables.level), db=meta)
        if tables.retained_offset != self._base.retained_offset:
            retained = keys.RETAINED.pack(tables.retained_offset)
            transaction.put(keys.RETAINED_KEY, retained, db=meta)
        if (tables.digest, tables.checkpoints) != (self._base.digest, self._base.checkpoints):
            packed = [keys.CHECKPOINT.pack(*checkpoint) for checkpoint in tables.checkpoints]
            transaction.put(keys.DIGEST_KEY, b"".join([tables.digest, *packed]), db=meta)
        # Invariant: the applied index is committed in the same transaction as the entries' effects.
        # Replay after a crash then neither skips nor repeats an entry.
        if tables.applied_index != self._base.applied_index:
            applied = keys.APPLIED.pack(tables.applied_index, tables.applied_term)
            transaction.put(keys.APPLIED_KEY, applied, db=meta)

    def _put_units(self, transaction: WriteTransaction) -> None:
        database = self._environment.databases["consume_queue"]
        chunks: list[tuple[bytes, bytes]] = []
        pack = keys.CHUNK_KEY.pack
        size = keys.CHUNK_BYTES
        for (topic_id, queue_id), run in sorted(self._pending_units.items()):
            if not run.parts:
                continue
            chunk, held = divmod(run.first, keys.CHUNK_UNITS)
            key = pack(topic_id, queue_id, chunk)
            units = b"".join(run.parts)
            if held:
                tail = transaction.get(key, b"", db=database)
                if len(tail) != held * keys.UNIT_BYTES:
                    invariant(
                        False,
                        "last ConsumeQueue chunk does not match the queue's maximum",
                        topic_id=topic_id,
                        queue_id=queue_id,
                        offset_max=run.first,
                        tail_bytes=len(tail),
                    )
                units = tail + units
            chunks.append((key, units[:size]))
            if len(units) > size:
                chunks.extend(
                    (pack(topic_id, queue_id, chunk + at // size), units[at : at + size])
                    for at in range(size, len(units), size)
                )
        transaction.cursor(database).putmulti(chunks)

    def _put_producer_state(self, transaction: WriteTransaction) -> None:
        database = self._environment.databases["producer_lanes"]
        kept: list[tuple[bytes, bytes]] = []
        for key, row in sorted(self._producers.changed.items()):
            if row is None:
                transaction.delete(key, db=database)
            else:
                kept.append((key, row))
        transaction.cursor(database).putmulti(kept)

    def _delete_topic_offsets(self, transaction: WriteTransaction, topic_id: int) -> None:
        cursor = transaction.cursor(self._environment.databases["consumer_offsets"])
        topic = keys.TOPIC_ID.pack(topic_id)
        found = cursor.first()
        while found:
            group = keys.group_prefix(keys.split_consumer_offset_key(cursor.key())[0])
            delete_prefix(cursor, group + topic, None)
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


def _put_index(cursor: ReadCursor, pairs: list[tuple[bytes, bytes]]) -> None:
    """Insert key index entries, whose keys must be distinct, in key order.

    If all keys sort after the existing keys, use LMDB's append mode, which skips the search and
    fills pages completely.
    """
    pairs.sort()
    is_behind = not cursor.last() or cursor.key() < pairs[0][0]
    cursor.putmulti(pairs, append=is_behind)


def _delete_topic_pairs(transaction: WriteTransaction, database: Database, topic_id: int) -> None:
    delete_prefix(transaction.cursor(database), keys.TOPIC_ID.pack(topic_id), None)


def _check_name(name: str) -> None:
    size = len(name.encode())
    invariant(0 < size <= keys.NAME_BYTES_MAX, "name out of range", name=name, size_bytes=size)
