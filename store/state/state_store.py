"""The state store: topics, consumer groups, queue bounds, consumer offsets and the message index.

`StateStore` serves reads, and `write_batch.WriteBatch` makes changes. Every LMDB transaction
includes the applied index, so an entry takes effect exactly once across crashes. `keys` documents
the layouts.

Durability: a flushed batch survives a process crash. If the page cache may have been lost (see
`clean_shutdown`), `open` discards the state, which is then rebuilt from a snapshot and the log.
The same happens after a damaged page was found, which raises a `DiskFailureError` from any method.

Not thread-safe: use a store only on the event loop.
"""

from __future__ import annotations

import hashlib
import logging
from array import array
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from types import MappingProxyType
from typing import Final, NamedTuple

import msgspec

from dledger.errors import (
    DiskFailureError,
    DiskFullError,
    OffsetOutOfRangeError,
    StoreClosedError,
    StoreError,
    invariant,
)
from dledger.model import GroupConfig, QueueUnit, TopicConfig
from store.durable_io import make_directory
from store.state import keys
from store.state.checked_file import SUMS_FILE
from store.state.clean_shutdown import CleanMark, page_cache_id, read_mark, write_mark
from store.state.feature_tables import CONSUMER_OFFSETS, RowReader
from store.state.id_index import IdIndex
from store.state.lmdb_env import (
    DATA_FILE,
    LOCK_FILE,
    MAP_BYTES_MAX,
    LmdbEnvironment,
    UnusableStateError,
    WriteTransaction,
    store_errors,
)
from store.state.memory_tables import StateTables, UnwrittenRows
from store.state.message_index import MessageIndex
from store.state.migration import migrate
from store.state.producer_state import (
    PRODUCER_KEY,
    DuplicateStatus,
    RecordedBatch,
    find_batch,
    load_producer_table,
)
from store.state.snapshots import NEW_DATA_FILE, replace_data_file
from store.state.timer_table import TimerReader
from store.state.write_batch import DATABASE_NAMES, WriteBatch

_logger = logging.getLogger(__name__)

MARK_FILE: Final = "state.mark"
INDEX_DIRECTORY: Final = "index"
IDS_DIRECTORY: Final = "ids"
MAP_BYTES: Final = 1 << 30
UNITS_READ_MAX: Final = 100_000
CANDIDATES_MAX: Final = 65_536  # per step of a key lookup
_RECENT_CANDIDATES_MAX: Final = 32
# Damage that is found later costs a restart, so `open` verifies this much, usually everything.
_VERIFIED_AT_OPEN_BYTES: Final = 64 << 20

_decode_topic = msgspec.msgpack.Decoder(TopicConfig).decode
_decode_group = msgspec.msgpack.Decoder(GroupConfig).decode


class StateStatistics(NamedTuple):
    """Counts and sizes of a state store."""

    applied_index: int
    topic_count: int
    group_count: int
    queue_count: int
    producer_state_count: int
    used_bytes: int
    map_bytes: int


class StateStore:
    """A replica's state in one LMDB environment, and its message index. Create it with `open`.

    Attributes:
        index: The message index. After `open` and `replace` it may be behind the applied index, and
            must be completed from the log.
        ids: The id index, which may have gaps.
        was_damaged: Whether `open` discarded a state that was damaged.
    """

    def __init__(self, path: Path, environment: LmdbEnvironment, cache_id: str) -> None:
        self._path = path
        self._environment = environment
        self._cache_id = cache_id
        self._batch_open = False
        self._closed = False
        self.was_damaged = False
        self.rows = RowReader(environment)
        # Invariant: equals the last LMDB transaction plus `_unwritten`.
        self._tables = _load_tables(environment)
        self._unwritten = UnwrittenRows()
        self.index = MessageIndex(path / INDEX_DIRECTORY, self._tables.applied_index)
        self.ids = IdIndex(path / IDS_DIRECTORY, self._tables.applied_index)
        self.timers = TimerReader(environment)

    @classmethod
    def open(
        cls,
        path: str | Path,
        *,
        map_bytes: int = MAP_BYTES,
        map_bytes_max: int = MAP_BYTES_MAX,
        boot_id: Callable[[], str] | None = None,
        restore: Callable[[Path], object] | None = None,
        applied_min: int = 0,
    ) -> StateStore:
        """Open or create the store.

        A store that is untrusted (see the module docstring), damaged or of a newer format
        is discarded and restored from a snapshot. Its applied index is then the snapshot's, or 0
        without a snapshot. An older format is converted. After a crash, the next call repeats these
        steps.

        Args:
            path: A directory used only by the store, created if missing. The caller must have
                locked the enclosing data directory.
            map_bytes: Initial size of the memory map.
            map_bytes_max: Maximum size of the memory map.
            boot_id: Replaces `page_cache_id` in simulations and tests.
            restore: Called with the emptied directory, in which it may create a data file.
            applied_min: Also discard and restore a store whose applied index is lower.

        Raises:
            DiskFullError: There is no space for an empty store.
            DiskFailureError: The directory is unusable.

        Cost:
            Proportional to the number of topics, queues and index files.
        """
        path = Path(path)
        with store_errors(path):
            make_directory(path)
            cache_id = page_cache_id(path) if boot_id is None else boot_id()
            (path / NEW_DATA_FILE).unlink(missing_ok=True)  # left by an interrupted copy
            mark = read_mark(path / MARK_FILE)
            was_damaged = False
            if not (path / DATA_FILE).exists():
                # The store is new, or a crash occurred between discarding and restoring it.
                _restore(path, restore)
            elif mark is None:
                was_damaged = True
                _discard(path, "it was found damaged, or its mark is unreadable", restore)
                (path / MARK_FILE).unlink(missing_ok=True)  # a write to a bad sector must read it
            elif not mark.trusts(cache_id):
                # The page cache was lost with unsynced commits in it. The file may mix pages of
                # different transactions, which LMDB cannot detect.
                _discard(path, "unsynced, and machine stopped or volume remounted", restore)
            elif not mark.has_checksums:
                (path / SUMS_FILE).unlink(missing_ok=True)  # out of date after a rollback
            # Invariant: the mark on disk never says clean while LMDB has unsynced writes. Sync it
            # before the first write, or a power loss would leave a torn file that is trusted.
            write_mark(path / MARK_FILE, CleanMark(cache_id, clean=False, has_checksums=True))

        def opened() -> StateStore:
            # An empty file is left by a crash while LMDB created it.
            has_data = (path / DATA_FILE).exists() and (path / DATA_FILE).stat().st_size
            if has_data and not (path / SUMS_FILE).exists():  # else it has the current format
                migrate(path / DATA_FILE)
            environment = LmdbEnvironment(
                path,
                database_names=DATABASE_NAMES,
                map_bytes=map_bytes,
                map_bytes_max=map_bytes_max,
            )
            try:
                environment.verify(0, _VERIFIED_AT_OPEN_BYTES)
                _check_format(environment)
                store = cls(path, environment, cache_id)
                store.was_damaged = was_damaged
                if mark is not None and not mark.has_checksums:
                    store.index.rebuilt_count = 0  # the files were only of an earlier release
                return store
            except BaseException:
                environment.close()
                raise

        try:
            store = opened()
            if store.applied_index >= applied_min:
                return store
            store.close(clean=False)
            reason = (
                f"the state has applied entries only up to index {store.applied_index}, "
                f"but must have reached {applied_min}"
            )
        except UnusableStateError as exc:
            reason, was_damaged = str(exc), True
        with store_errors(path):
            _discard(path, reason, restore)
        return opened()

    def close(self, *, clean: bool = True) -> None:
        """Close the store. Idempotent.

        Args:
            clean: Sync the store and mark it as clean, so that it is trusted after a reboot.
                If False, closing is equivalent to a process crash.

        Raises:
            DiskFailureError: The sync failed. The store is closed but not marked as clean.
        """
        if self._closed:
            return
        self._closed = True
        try:
            if clean:
                self._write_memory()
                self._environment.sync()
        except DiskFailureError:
            self.distrust()
            raise
        finally:
            self.rows.reset()
            self.index.close()
            self.ids.close()
            self._environment.close()
        if clean:
            with store_errors(self._path):
                mark = CleanMark(self._cache_id, clean=True, has_checksums=True)
                write_mark(self._path / MARK_FILE, mark)

    def _write_memory(self) -> None:
        """Write out everything that the next start would otherwise rebuild from the log."""
        with suppress(DiskFullError):
            self.flush()
            self.index.roll(self.index.last_index + 1)
            with suppress(StoreError):
                self.index.seal()

    def repair_mark(self) -> None:
        """Rewrite a damaged mark, which would make the next start discard an intact state.

        A missing mark stays missing: see `distrust`.

        Raises:
            StoreError: The disk failed or is full.
        """
        path = self._path / MARK_FILE
        with store_errors(self._path):
            if path.exists() and read_mark(path) is None:
                write_mark(path, CleanMark(self._cache_id, clean=False, has_checksums=True))
                _logger.warning("rewrote a damaged file; check this disk: file=%s", path)

    def distrust(self) -> None:
        """Force the next start to rebuild the state. Call after a disk failure.

        Linux marks pages that it failed to write as clean. A later read may return their old
        content, and a later sync succeeds without writing them.
        """
        with suppress(OSError):  # if this fails, the next start cannot write its mark either
            (self._path / MARK_FILE).unlink(missing_ok=True)

    # --- tables -----------------------------------------------------------------------------

    @property
    def applied_index(self) -> int:
        """The index of the last applied log entry, initially 0."""
        return self._tables.applied_index

    @property
    def applied_term(self) -> int:
        """The term of the last applied log entry, initially 0."""
        return self._tables.applied_term

    @property
    def level(self) -> int:
        """The broker group's feature level, initially 0."""
        return self._tables.level

    @property
    def retained_offset(self) -> int:
        """The physical offset below which retention has deleted all messages, initially 0."""
        return self._tables.retained_offset

    @property
    def queues(self) -> Mapping[tuple[int, int], tuple[int, int]]:
        """A live view of every queue's offset bounds, by (topic id, queue id)."""
        return MappingProxyType(self._tables.bounds)

    @property
    def topics(self) -> Mapping[str, TopicConfig]:
        """An immutable snapshot of all topics, by name."""
        return MappingProxyType(self._tables.topics)

    def topic(self, name: str) -> TopicConfig | None:
        """Return the topic, or None."""
        return self._tables.topics.get(name)

    def topic_by_id(self, topic_id: int) -> TopicConfig | None:
        """Return the topic with this id, or None."""
        name = self._tables.topic_names.get(topic_id)
        return None if name is None else self._tables.topics[name]

    @property
    def groups(self) -> Mapping[str, GroupConfig]:
        """An immutable snapshot of all consumer groups, by name."""
        return MappingProxyType(self._tables.groups)

    def group(self, name: str) -> GroupConfig | None:
        """Return the consumer group, or None."""
        return self._tables.groups.get(name)

    # --- ConsumeQueue -----------------------------------------------------------------------

    def queue_bounds(self, topic_id: int, queue_id: int) -> tuple[int, int]:
        """Return a queue's offset range `[min, max)`, or (0, 0) if it never had a message."""
        return self._tables.bounds.get((topic_id, queue_id), (0, 0))

    def read_unit_bytes(self, topic_id: int, queue_id: int, start: int, count: int) -> bytes:
        """Return up to `count` packed ConsumeQueue units (`keys.UNIT`) from offset `start`.

        The result is shorter at the end of the queue, and empty if `start` is the maximum offset.

        Raises:
            OffsetOutOfRangeError: `start` is outside `[min, max]`, or this replica's log does not
                have the messages, as while it catches up with an installed snapshot.
            IndexRebuildingError: An index file is damaged.
        """
        offset_min, offset_max = self.queue_bounds(topic_id, queue_id)
        if not offset_min <= start <= offset_max:
            raise OffsetOutOfRangeError(start, offset_min, offset_max)
        stop = min(start + max(0, min(count, UNITS_READ_MAX)), offset_max)
        units = self.index.read((topic_id, queue_id), start, stop)
        if len(units) != (stop - start) * keys.UNIT_BYTES:
            raise OffsetOutOfRangeError(start, offset_min, offset_max)
        return units

    def read_units(self, topic_id: int, queue_id: int, start: int, count: int) -> list[QueueUnit]:
        """Return decoded ConsumeQueue units in queue order. See `read_unit_bytes`."""
        data = self.read_unit_bytes(topic_id, queue_id, start, count)
        return [QueueUnit(*fields) for fields in keys.UNIT.iter_unpack(data)]

    # --- consumer offsets -------------------------------------------------------------------

    def consumer_offset(self, group: str, topic: str, queue_id: int) -> int | None:
        """Return the next offset that the consumer group will read, or None if none is stored."""
        config = self._tables.topics.get(topic)
        name = group.encode()
        if config is None or not 0 < len(name) <= keys.NAME_BYTES_MAX or queue_id < 0:
            return None
        key = keys.consumer_offset_key(name, config.topic_id, queue_id)
        value = self.rows.get(CONSUMER_OFFSETS, key)
        return None if value is None else int(keys.CONSUMER_OFFSET.unpack(value)[0])

    def consumer_offsets(self, group: str, topic: str = "") -> dict[tuple[str, int], int]:
        """Return a consumer group's stored offsets by (topic, queue id), in one topic or all."""
        name, config = group.encode(), self._tables.topics.get(topic)
        if not 0 < len(name) <= keys.NAME_BYTES_MAX or (topic and config is None):
            return {}
        prefix = keys.group_prefix(name) + (keys.TOPIC_ID.pack(config.topic_id) if config else b"")
        offsets, names = {}, self._tables.topic_names
        for key, value in self.rows.scan(CONSUMER_OFFSETS, prefix):
            _, topic_id, queue_id = keys.split_consumer_offset_key(key)
            offsets[names[topic_id], queue_id] = int(keys.CONSUMER_OFFSET.unpack(value)[0])
        return offsets

    def topics_with_offsets(self, group: str) -> set[str]:
        """Return the topics in which a consumer group has offsets. Cost: one seek per topic."""
        name, topics = group.encode(), set[str]()
        if 0 < len(name) <= keys.NAME_BYTES_MAX:
            start = prefix = keys.group_prefix(name)
            while found := self.rows.scan(CONSUMER_OFFSETS, prefix, start=start, limit=1):
                _, topic_id, _ = keys.split_consumer_offset_key(found[0][0])
                topics.add(self._tables.topic_names[topic_id])
                start = keys.consumer_offset_key(name, topic_id + 1, 0)
        return topics

    def groups_in(self, topic: str) -> list[str]:
        """Return the consumer groups that have offsets in a topic. Cost: two seeks per group."""
        if (config := self._tables.topics.get(topic)) is None:
            return []
        topic_id = keys.TOPIC_ID.pack(config.topic_id)
        return [
            group
            for group in self.groups_with_offsets()
            if self.rows.scan(
                CONSUMER_OFFSETS, keys.group_prefix(group.encode()) + topic_id, limit=1
            )
        ]

    def groups_with_offsets(self) -> list[str]:
        """Return the names of all consumer groups with stored offsets, in key order."""
        unwritten = self.rows.unwritten.values[CONSUMER_OFFSETS]
        names = {keys.split_consumer_offset_key(key)[0] for key in unwritten}
        with self._environment.read() as transaction:
            cursor = transaction.cursor(self._environment.databases[CONSUMER_OFFSETS])
            found = cursor.first()
            while found:
                name = keys.split_consumer_offset_key(cursor.key())[0]
                names.add(name)
                found = cursor.set_range(keys.group_prefix(name) + b"\xff" * keys.QUEUE_KEY.size)
        return [name.decode() for name in sorted(names, key=keys.group_prefix)]

    # --- producers --------------------------------------------------------------------------

    def find_send(
        self, producer_id: int, topic_id: int, queue_id: int, sequence: int, count: int
    ) -> RecordedBatch | DuplicateStatus:
        """Return the stored request that a send duplicates, or else its `DuplicateStatus`.

        `sequence` is the sequence number of the send's first message, and `count` is its number of
        messages.
        """
        row = self._tables.producers.get(PRODUCER_KEY.pack(producer_id, topic_id, queue_id))
        return find_batch(row, sequence, count)

    # --- key index --------------------------------------------------------------------------

    def find_by_key(
        self, topic_id: int, key: str, *, unique: bool, begin_ms: int = 0, end_ms: int = 1 << 62
    ) -> Iterator[list[int]]:
        """Yield the physical offsets that may have a key, newest first, in short steps.

        The caller must check each message's topic, key and store timestamp. See
        `MessageIndex.find`.

        Args:
            topic_id: The topic's id.
            key: A unique key or a user key.
            unique: Whether `key` is a unique key.
            begin_ms, end_ms: The inclusive range of store timestamps that the caller wants.
        """
        stem = keys.key_stem(topic_id, key.encode(), unique=unique)
        return self.index.find(
            topic_id, stem, begin_ms=begin_ms, end_ms=end_ms, count_max=CANDIDATES_MAX
        )

    def find_recent(self, topic_id: int, unique_key: str) -> list[int]:
        """Return the physical offsets of recent messages that may have a unique key.

        The caller must check the messages. See `MessageIndex.find_recent`.
        """
        stem = keys.key_stem(topic_id, unique_key.encode(), unique=True)
        return self.index.find_recent(topic_id, stem, _RECENT_CANDIDATES_MAX)

    # --- writing ----------------------------------------------------------------------------

    @contextmanager
    def write(self) -> Iterator[WriteBatch]:
        """Yield a batch and commit it when the block ends.

        An exception in the block or a failed commit leaves the store unchanged. Within the
        block, `rows` includes the batch's changes.

        Raises:
            DiskFullError: The commit found no space. Nothing was written.
            DiskFailureError: The disk failed, and the replica must stop.

        Durability: none before `flush`.
        """
        invariant(not self._batch_open, "two write batches at once")
        if self._closed:
            raise StoreClosedError(f"the state in {self._path} is closed")
        self._batch_open = True
        try:
            batch = self._new_batch()
            yield batch
            self._tables = batch.commit()
        except BaseException:
            self.rows.reset()
            raise
        finally:
            self._batch_open = False

    def flush(self) -> None:
        """Write the batches that LMDB does not have yet. Raises like `write`.

        Durability: in the page cache on return.
        """
        invariant(not self._batch_open, "cannot flush during a write batch")
        if self._unwritten.exists:
            self._tables = self._new_batch().commit(flush=True)

    def _new_batch(self) -> WriteBatch:
        return WriteBatch(self._environment, self._tables, self._unwritten, self.rows, self.index)

    # --- copies -----------------------------------------------------------------------------

    @contextmanager
    def copying(self) -> Iterator[Callable[[Path], None]]:
        """Yield a function that copies the state. Call it at most once, on any thread.

        The copy is a consistent view of one moment during that call. Writes continue meanwhile.
        """
        self.flush()
        self._environment.begin_copy()
        try:
            yield self._environment.copy_to
        finally:
            self._environment.end_copy()

    def release_pages(self) -> None:
        """Release the pages that a running copy has made resident. Call periodically."""
        self._environment.release_pages()

    def check_intact(self) -> None:
        """Raise `DiskFailureError` if any call has found the state damaged."""
        self._environment.check_intact()

    def verify(self, first_page: int, size_bytes: int) -> int:
        """Verify a part of the data file. Return the next page, or 0 after the last one.

        Raises:
            DiskFailureError: The state is damaged, here or where an earlier call has read.
        """
        return self._environment.verify(first_page, size_bytes)

    def replace(self, checksums: array[int] | None = None) -> None:
        """Switch to the data file that `snapshots.copy_checked` and `migrate` have prepared.

        The `rows.on_replaced` callbacks run before this method returns.

        Args:
            checksums: The file's page checksums, which are otherwise computed here.

        Raises:
            DiskFailureError: The file is unusable, and the replica must stop.

        Durability: synced on return. A crash leaves either the old or the new file.
        """
        invariant(not self._batch_open, "cannot replace the state during a write batch")
        with store_errors(self._path):
            self._environment.replace_file(lambda: replace_data_file(self._path), checksums)
        _check_format(self._environment)
        self._tables = _load_tables(self._environment)
        self._unwritten = UnwrittenRows()
        self.rows.unwritten.clear()
        self.rows.reset()
        self.ids.skip_to(self._tables.applied_index)
        self.rows.replaced()

    # --- inspection -------------------------------------------------------------------------

    def statistics(self) -> StateStatistics:
        """Return the store's counts and sizes."""
        tables = self._tables
        return StateStatistics(
            applied_index=tables.applied_index,
            topic_count=len(tables.topics),
            group_count=len(tables.groups),
            queue_count=len(tables.bounds),
            producer_state_count=len(tables.producers),
            used_bytes=self._environment.used_bytes(),
            map_bytes=self._environment.map_bytes,
        )

    def snapshot_bytes(self) -> int:
        """Return the approximate size of a snapshot that would be taken now."""
        return self._environment.live_bytes()

    def digest(self) -> str:
        """Return a hash of the visible state, for comparing replicas.

        Cost: reads the whole state. The message index is not part of it.
        """
        hasher, tables = hashlib.sha256(), self._tables
        # These tables are written behind, so take them from memory.
        written_behind = ("meta", "queues", "producer_lanes")
        meta = msgspec.structs.replace(tables, topics={}, topic_names={}, groups={}, bounds={})
        meta.producers = OrderedDict(sorted(tables.producers.items()))
        hasher.update(msgspec.msgpack.encode(meta))
        hasher.update(msgspec.msgpack.encode(sorted(tables.bounds.items())))
        for name in DATABASE_NAMES:
            if name not in written_behind:
                hasher.update(msgspec.msgpack.encode((name, self.rows.scan(name, b""))))
        return hasher.hexdigest()

    def __repr__(self) -> str:
        tables = self._tables
        return (
            f"<StateStore {self._path} applied={tables.applied_index}/{tables.applied_term} "
            f"topics={len(tables.topics)} queues={len(tables.bounds)}>"
        )


def _check_format(environment: LmdbEnvironment) -> None:
    """Write the format version to a new environment, or check it in an existing one."""
    database = environment.databases["meta"]
    with environment.read() as transaction:
        value = transaction.get(keys.FORMAT_KEY, db=database)
    expected = keys.FORMAT.pack(keys.FORMAT_VERSION)
    if value is None:

        def put_format(transaction: WriteTransaction) -> None:
            transaction.put(keys.FORMAT_KEY, expected, db=database)

        environment.write(put_format, bytes_estimate=0)
    elif value != expected:
        raise UnusableStateError(
            f"the LMDB state has format version {value.hex()}, expected {expected.hex()}"
        )


def _load_tables(environment: LmdbEnvironment) -> StateTables:
    databases = environment.databases
    tables = StateTables()
    with environment.read() as transaction:
        applied = transaction.get(keys.APPLIED_KEY, db=databases["meta"])
        if applied is not None:
            tables.applied_index, tables.applied_term = keys.APPLIED.unpack(applied)
        next_id = transaction.get(keys.NEXT_TOPIC_ID_KEY, db=databases["meta"])
        if next_id is not None:
            tables.next_topic_id = keys.TOPIC_ID.unpack(next_id)[0]
        for _, value in transaction.cursor(databases["topics"]):
            topic = _decode_topic(value)
            tables.topics[topic.name] = topic
            tables.topic_names[topic.topic_id] = topic.name
        for _, value in transaction.cursor(databases["subscription_groups"]):
            group = _decode_group(value)
            tables.groups[group.name] = group
        for key, value in transaction.cursor(databases["queues"]):
            topic_id, queue_id = keys.QUEUE_KEY.unpack(key)
            offset_min, offset_max = keys.QUEUE_BOUNDS.unpack(value)
            tables.bounds[topic_id, queue_id] = (offset_min, offset_max)
        digest = transaction.get(keys.DIGEST_KEY, db=databases["meta"])
        if digest is not None:
            tables.digest = digest[: keys.DIGEST_BYTES]
            packed = keys.CHECKPOINT.iter_unpack(digest[keys.DIGEST_BYTES :])
            tables.checkpoints = tuple((index, value) for index, value in packed)
        retained = transaction.get(keys.RETAINED_KEY, db=databases["meta"])
        if retained is not None:
            tables.retained_offset = keys.RETAINED.unpack(retained)[0]
        level = transaction.get(keys.LEVEL_KEY, db=databases["meta"])
        if level is not None:
            tables.level = keys.LEVEL.unpack(level)[0]
        tables.producers = load_producer_table(
            iter(transaction.cursor(databases["producer_lanes"]))
        )
    return tables


def _discard(path: Path, reason: str, restore: Callable[[Path], object] | None) -> None:
    _logger.warning(
        "broker state discarded, rebuilding it from the commit log: path=%s reason=%s", path, reason
    )
    (path / DATA_FILE).unlink(missing_ok=True)
    _restore(path, restore)


def _restore(path: Path, restore: Callable[[Path], object] | None) -> None:
    for name in (LOCK_FILE, SUMS_FILE):  # they refer to the old data file
        (path / name).unlink(missing_ok=True)
    if restore is not None:
        restore(path)
