"""StateStore: tables, atomic write batches, and the trust check on opening."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from pathlib import Path

import pytest

from dledger.errors import (
    DiskFailureError,
    DiskFullError,
    InvariantError,
    OffsetOutOfRangeError,
    StoreClosedError,
)
from dledger.model import GroupConfig, QueueUnit, TopicConfig
from store.state import keys
from store.state.feature_tables import LOCKS
from store.state.lmdb_env import DATA_FILE, LmdbEnvironment, WriteTransaction
from store.state.state_store import MARK_FILE, StateStore
from store.state.write_batch import UNWRITTEN_ROWS_MAX, ConsumerOffset, WriteBatch


def opened(path: Path, *, boot: str = "boot-1", map_bytes: int = 1 << 20) -> StateStore:
    return StateStore.open(path, map_bytes=map_bytes, boot_id=lambda: boot)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[StateStore]:
    made = opened(tmp_path)
    yield made
    made.close()


def units(first: int, count: int) -> list[QueueUnit]:
    return [QueueUnit(1000 * n, 100 + n % 7, n - 5) for n in range(first, first + count)]


def packed(rows: list[QueueUnit]) -> bytes:
    return b"".join(keys.UNIT.pack(*row) for row in rows)


def append(batch: WriteBatch, topic_id: int, queue_id: int, first: int, count: int) -> None:
    assert batch.append_units(topic_id, queue_id, first, packed(units(first, count)))


def put_key(
    batch: WriteBatch, topic_id: int, key: str, at: int, ms: int, *, unique: bool = False
) -> None:
    stem = keys.key_stem(topic_id, key.encode(), unique=unique)
    batch.put_keys(len(stem) + 8, stem + keys.KEY_TAIL.pack(at, ms))


def found(store: StateStore, topic_id: int, key: str, *, unique: bool = False) -> list[int]:
    return [at for step in store.find_by_key(topic_id, key, unique=unique) for at in step]


def pair_count(store: StateStore, name: str) -> int:
    environment: LmdbEnvironment = store._environment
    with environment.read() as transaction:
        return int(transaction.stat(environment.databases[name])["entries"])


# --- tables -------------------------------------------------------------------------------------


def test_topic_ids_are_never_reused(store: StateStore) -> None:
    with store.write() as batch:
        a = batch.put_topic(TopicConfig(name="a"))
        b = batch.put_topic(TopicConfig(name="b", topic_id=99, permission=4))
    assert (a.topic_id, b.topic_id) == (1, 2)
    assert store.topic("b") == b == store.topic_by_id(2)
    with store.write() as batch:
        changed = batch.put_topic(TopicConfig(name="b", write_queue_count=16))
        assert batch.delete_topic("a")
        assert not batch.delete_topic("a")
        again = batch.put_topic(TopicConfig(name="a"))
    assert (changed.topic_id, changed.write_queue_count) == (2, 16)
    assert again.topic_id == 3
    assert dict(store.topics) == {"a": again, "b": changed}
    assert store.topic_by_id(1) is None


def test_ids_are_not_reused_after_reopening(tmp_path: Path) -> None:
    store = opened(tmp_path)
    with store.write() as batch:
        batch.put_topic(TopicConfig(name="a"))
        batch.delete_topic("a")
    store.close()
    store = opened(tmp_path)
    with store.write() as batch:
        assert batch.put_topic(TopicConfig(name="a")).topic_id == 2
    store.close()


def test_snapshots_of_the_tables_never_change(store: StateStore) -> None:
    topics, groups = store.topics, store.groups
    with store.write() as batch:
        batch.put_topic(TopicConfig(name="a"))
        batch.put_group(GroupConfig(name="g", retry_max=3))
        assert store.topic("a") is None
    assert not topics
    assert not groups
    assert store.group("g") == GroupConfig(name="g", retry_max=3)
    with pytest.raises(TypeError):
        store.topics["x"] = TopicConfig(name="x")  # type: ignore[index]


def test_names_of_invalid_length_raise_invariant_error(store: StateStore) -> None:
    for name in ("", "x" * 256):
        with pytest.raises(InvariantError), store.write() as batch:
            batch.put_topic(TopicConfig(name=name))
        with pytest.raises(InvariantError), store.write() as batch:
            batch.put_group(GroupConfig(name=name))
    with store.write() as batch:
        batch.put_topic(TopicConfig(name="x" * 255))


# --- ConsumeQueue -------------------------------------------------------------------------------


@pytest.mark.parametrize("sizes", [[1] * 70, [32, 32, 1], [31, 2, 64], [100], [33, 31, 5]])
def test_units_are_read_as_appended(store: StateStore, sizes: list[int]) -> None:
    with store.write() as batch:
        topic_id = batch.put_topic(TopicConfig(name="a")).topic_id
    total = 0
    for size in sizes:
        with store.write() as batch:
            append(batch, topic_id, 3, total, size)
        total += size
    assert store.queue_bounds(topic_id, 3) == (0, total)
    expected = units(0, total)
    for start in range(total + 1):
        for count in (0, 1, 31, 32, 33, total, 10**9):
            assert store.read_units(topic_id, 3, start, count) == expected[start : start + count]


def test_a_queue_written_several_times_in_one_batch(store: StateStore) -> None:
    with store.write() as batch:
        topic_id = batch.put_topic(TopicConfig(name="a")).topic_id
        append(batch, topic_id, 0, 0, 40)
        append(batch, topic_id, 1, 0, 1)
        append(batch, topic_id, 0, 40, 30)
    assert store.read_units(topic_id, 0, 0, 99) == units(0, 70)
    assert store.read_units(topic_id, 1, 0, 99) == units(0, 1)


def test_reads_outside_the_queue(store: StateStore) -> None:
    with store.write() as batch:
        topic_id = batch.put_topic(TopicConfig(name="a")).topic_id
        append(batch, topic_id, 0, 0, 5)
    assert store.read_units(topic_id, 0, 5, 10) == []
    for start in (-1, 6):
        with pytest.raises(OffsetOutOfRangeError):
            store.read_units(topic_id, 0, start, 1)
    assert store.queue_bounds(topic_id, 7) == (0, 0)
    assert store.read_units(topic_id, 7, 0, 1) == []


@pytest.mark.parametrize(("first", "size"), [(1, 20), (0, 19), (0, 0)])
def test_non_contiguous_or_partial_units_raise_invariant_error(
    store: StateStore, first: int, size: int
) -> None:
    with pytest.raises(InvariantError, match="contiguous"), store.write() as batch:
        topic_id = batch.put_topic(TopicConfig(name="a")).topic_id
        batch.append_units(topic_id, 0, first, bytes(size))
    assert not store.topics


def test_units_for_an_unknown_topic_are_rejected(store: StateStore) -> None:
    with store.write() as batch:
        assert batch.append_units(1, 0, 0, packed(units(0, 1))) is None


def test_an_index_that_is_behind_the_state_reports_its_units_as_missing(tmp_path: Path) -> None:
    store = opened(tmp_path)
    with store.write() as batch:
        fill(batch)
    store.close(clean=False)
    store = opened(tmp_path)
    with store.write() as batch:
        fill(batch)
    assert (store.applied_index, store.index.last_index) == (2, 0)
    for start in (0, 5):
        with pytest.raises(OffsetOutOfRangeError):
            store.read_units(1, 0, start, 1)
    store.close()


# --- consumer offsets ---------------------------------------------------------------------------


def test_consumer_offsets(store: StateStore) -> None:
    with store.write() as batch:
        batch.put_topic(TopicConfig(name="a"))
        batch.put_topic(TopicConfig(name="b"))
        stored = batch.put_consumer_offsets(
            [
                ConsumerOffset("g", "a", 0, 5),
                ConsumerOffset("g", "a", 0, 3),
                ConsumerOffset("g", "b", 1, 7),
                ConsumerOffset("gg", "a", 0, 9),
                ConsumerOffset("g", "none", 0, 1),
            ]
        )
    assert stored == 4
    assert store.consumer_offset("g", "a", 0) == 3
    assert store.consumer_offset("g", "a", 1) is None
    assert store.consumer_offset("g", "none", 0) is None
    assert store.consumer_offset("", "a", 0) is None
    assert store.consumer_offset("x" * 300, "a", 0) is None
    assert store.consumer_offset("g", "a", -1) is None
    assert store.consumer_offsets("g") == {("a", 0): 3, ("b", 1): 7}
    assert store.consumer_offsets("gg") == {("a", 0): 9}
    assert store.consumer_offsets("") == {}
    assert store.groups_with_offsets() == ["g", "gg"]


def test_a_batch_lists_a_groups_offsets_with_its_own_changes(store: StateStore) -> None:
    with store.write() as batch:
        for name in ("a", "b"):
            batch.put_topic(TopicConfig(name=name))
        for group, name, queue_id in (("g", "a", 0), ("g", "a", 1), ("g", "b", 2), ("gg", "a", 3)):
            batch.put_consumer_offsets([ConsumerOffset(group, name, queue_id, 0)])
    with store.write() as batch:
        topic = batch.topic("a")
        batch.put_consumer_offsets([ConsumerOffset("g", "a", 1, 7)])
        assert batch.consumer_offsets("g", topic) == {0: 0, 1: 7}
        batch.delete_group("g", delete_offsets=True)
        batch.put_consumer_offsets([ConsumerOffset("g", "a", 2, 4)])
        assert batch.consumer_offsets("g", topic) == {2: 4}


def test_deleting_a_topic_deletes_its_offsets(store: StateStore) -> None:
    names = ["a", "b"]
    with store.write() as batch:
        for name in names:
            batch.put_topic(TopicConfig(name=name))
        for group in ("g", "h", "hh"):
            batch.put_consumer_offsets(
                [ConsumerOffset(group, name, queue, 1) for name in names for queue in range(3)]
            )
    with store.write() as batch:
        batch.put_consumer_offsets([ConsumerOffset("new", "a", 0, 1)])
        batch.delete_topic("a")
        batch.put_topic(TopicConfig(name="a"))
        batch.put_consumer_offsets([ConsumerOffset("h", "a", 2, 8)])
    assert store.consumer_offsets("g") == {("b", queue): 1 for queue in range(3)}
    assert store.consumer_offsets("h") == {("b", 0): 1, ("b", 1): 1, ("b", 2): 1, ("a", 2): 8}
    assert store.consumer_offsets("new") == {}
    assert pair_count(store, "consumer_offsets") == 10


@pytest.mark.parametrize("delete_offsets", [True, False])
def test_deleting_a_group(store: StateStore, delete_offsets: bool) -> None:
    with store.write() as batch:
        batch.put_topic(TopicConfig(name="a"))
        for group in ("g", "gg"):
            batch.put_group(GroupConfig(name=group))
            batch.put_consumer_offsets([ConsumerOffset(group, "a", 0, 1)])
    with store.write() as batch:
        batch.put_consumer_offsets([ConsumerOffset("g", "a", 1, 1)])
        assert batch.delete_group("g", delete_offsets=delete_offsets)
        assert not batch.delete_group("g", delete_offsets=delete_offsets)
        batch.put_consumer_offsets([ConsumerOffset("g", "a", 2, 1)])
    assert list(store.groups) == ["gg"]
    expected = {("a", 2): 1} if delete_offsets else {("a", queue): 1 for queue in range(3)}
    assert store.consumer_offsets("g") == expected
    assert store.consumer_offsets("gg") == {("a", 0): 1}


# --- key index ----------------------------------------------------------------------------------


def test_keys_are_found_newest_first(store: StateStore) -> None:
    with store.write() as batch:
        topic_id = batch.put_topic(TopicConfig(name="a")).topic_id
        other = batch.put_topic(TopicConfig(name="b")).topic_id
        append(batch, topic_id, 0, 0, 1)
        for at in (1, 255, 256, 70_000, 2**39):
            put_key(batch, topic_id, "k", at, 1000 + at % 1000)
            put_key(batch, topic_id, "kk", at + 1, 5)
            put_key(batch, topic_id, "k", at + 2, 6, unique=True)
            put_key(batch, other, "k", at + 3, 7)
        put_key(batch, topic_id, "\xff" * 40, 9, 9)
    assert found(store, topic_id, "k") == [2**39, 70_000, 256, 255, 1]
    assert found(store, topic_id, "k", unique=True) == [2**39 + 2, 70_002, 258, 257, 3]
    assert store.find_recent(topic_id, "k") == found(store, topic_id, "k", unique=True)
    assert found(store, topic_id, "\xff" * 40) == [9]
    for missing in ("", "x", "kkk"):
        assert found(store, topic_id, missing) == []
    assert found(store, 77, "k") == []


@pytest.mark.parametrize("length", [63, 64, 65, 5000])
def test_long_keys(store: StateStore, length: int) -> None:
    first, second = "x" * length, "x" * (length - 1) + "y"
    with store.write() as batch:
        topic_id = batch.put_topic(TopicConfig(name="a")).topic_id
        append(batch, topic_id, 0, 0, 1)
        put_key(batch, topic_id, first, 1, 1)
        put_key(batch, topic_id, second, 2, 1)
        put_key(batch, topic_id, first, 3, 1)
    assert found(store, topic_id, first) == [3, 1]
    assert found(store, topic_id, second) == [2]


def test_raw_and_hashed_keys_do_not_collide() -> None:
    stem = keys.key_stem(1, b"x" * 65, unique=False)
    assert keys.key_stem(1, stem[6:], unique=False) != stem


@pytest.mark.parametrize(("key_bytes", "size"), [(46, 53), (14, 22), (79, 87)])
def test_malformed_key_records_raise_invariant_error(
    store: StateStore, key_bytes: int, size: int
) -> None:
    with pytest.raises(InvariantError), store.write() as batch:
        batch.put_keys(key_bytes, bytes(size))


# --- writing behind -----------------------------------------------------------------------------


def test_messages_and_offsets_reach_lmdb_with_the_next_flush_or_transaction(tmp_path: Path) -> None:
    def store_messages(first: int) -> None:
        with store.write() as batch:
            append(batch, 1, 1, first, 5)
            batch.set_applied(store.applied_index + 1, 7)

    def after_crash() -> StateStore:
        store.close(clean=False)
        return opened(tmp_path)

    store = opened(tmp_path)
    with store.write() as batch:
        fill(batch)
    store_messages(0)
    store = after_crash()
    assert (store.applied_index, store.queue_bounds(1, 1)) == (1, (0, 0))
    store_messages(0)
    store.flush()
    store = after_crash()
    assert (store.applied_index, store.queue_bounds(1, 1)) == (2, (0, 5))
    store_messages(5)
    with store.write() as batch:
        batch.put_consumer_offsets([ConsumerOffset("g", "a", 1, 10)])
        batch.set_applied(4, 7)
    store = after_crash()
    assert (store.applied_index, store.consumer_offset("g", "a", 1)) == (2, None)
    store_messages(5)
    with store.write() as batch:
        batch.put_consumer_offsets([ConsumerOffset("g", "a", 1, 10)])
        batch.set_applied(4, 7)
    with store.write() as batch:
        batch.put_group(GroupConfig(name="other"))
    store = after_crash()
    assert (store.applied_index, store.queue_bounds(1, 1)) == (4, (0, 10))
    assert store.consumer_offset("g", "a", 1) == 10
    store_messages(10)
    with store.write() as batch:
        batch.delete_topic("a")
    store = after_crash()
    assert not store.queues
    store.close()


def put_lock(store: StateStore, number: int) -> None:
    with store.write() as batch:
        batch.rows.put(LOCKS, b"%d" % number, b"x")


def test_the_rows_that_are_written_behind_are_bounded(store: StateStore) -> None:
    for number in range(UNWRITTEN_ROWS_MAX):
        put_lock(store, number)
    assert pair_count(store, LOCKS) == 0
    put_lock(store, -1)
    assert pair_count(store, LOCKS) == UNWRITTEN_ROWS_MAX + 1


def test_unwritten_rows_do_not_hold_up_a_batch_on_a_full_disk(store, monkeypatch) -> None:
    """There is room for either the earlier rows or the new batch."""
    for number in range(100):
        put_lock(store, number)
    write = store._environment.write

    def write_small(operations, *, bytes_estimate):
        if bytes_estimate > 150 * 4096:
            raise DiskFullError("full")
        write(operations, bytes_estimate=bytes_estimate)

    monkeypatch.setattr(store._environment, "write", write_small)
    with store.write() as batch:
        batch.set_retained(5)
        for number in range(100):
            batch.rows.delete(LOCKS, b"%d" % number)
    assert (store.retained_offset, store.rows.scan(LOCKS, b"")) == (5, [])


def test_a_row_without_space_is_refused_when_it_is_committed(store, monkeypatch) -> None:
    def refuse(_bytes_estimate):
        raise DiskFullError("full")

    put_lock(store, 1)
    monkeypatch.setattr(store._environment, "reserve", refuse)
    with pytest.raises(DiskFullError):
        put_lock(store, 2)
    assert store.rows.scan(LOCKS, b"") == [(b"1", b"x")]


# --- transactions -------------------------------------------------------------------------------


def fill(batch: WriteBatch) -> None:
    topic_id = batch.put_topic(TopicConfig(name="a")).topic_id
    first = batch._tables.applied_index
    batch.put_group(GroupConfig(name="g"))
    append(batch, topic_id, 0, first * 5, 5)
    batch.put_consumer_offsets([ConsumerOffset("g", "a", 0, first)])
    put_key(batch, topic_id, "k", first, 1)
    batch.set_applied(first + 1, 7)


def visible(store: StateStore) -> object:
    return (
        dict(store.topics),
        dict(store.groups),
        store.queue_bounds(1, 0),
        store.consumer_offsets("g"),
        store.applied_index,
        store.applied_term,
        store.digest(),
    )


def test_an_aborted_batch_leaves_everything_as_it_was(store: StateStore) -> None:
    with store.write() as batch:
        fill(batch)
    before = visible(store)
    with pytest.raises(ZeroDivisionError), store.write() as batch:
        fill(batch)
        batch.delete_topic("a")
        raise ZeroDivisionError
    assert visible(store) == before
    with store.write() as batch:
        fill(batch)
    assert store.applied_index == 2


def test_a_failed_commit_leaves_everything_as_it_was(
    store: StateStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    with store.write() as batch:
        fill(batch)
    before = visible(store)

    def full(*_: object, **__: object) -> None:
        raise DiskFullError("full")

    with monkeypatch.context() as patch:
        patch.setattr(LmdbEnvironment, "write", full)
        with pytest.raises(DiskFullError), store.write() as batch:
            fill(batch)
            batch.delete_topic("a")
            batch.put_topic(TopicConfig(name="c"))
    assert visible(store) == before
    with store.write() as batch:
        fill(batch)
    assert store.queue_bounds(1, 0) == (0, 10)


def test_a_batch_is_run_again_when_the_map_must_grow(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LmdbEnvironment, "_reserve_space", lambda *_: None)
    store = opened(tmp_path)
    with store.write() as batch:
        topic_id = batch.put_topic(TopicConfig(name="a")).topic_id
        for number in range(30_000):
            batch.rows.put(LOCKS, b"%060d" % number, b"")
        append(batch, topic_id, 0, 0, 40)
    assert store.statistics().map_bytes > 1 << 20
    assert pair_count(store, LOCKS) == 30_000
    assert store.read_units(topic_id, 0, 0, 99) == units(0, 40)
    store.close()


def test_many_small_rows_do_not_allocate_a_page_each(store: StateStore, tmp_path: Path) -> None:
    with store.write() as batch:
        for number in range(30_000):
            batch.rows.put(LOCKS, b"%020d" % number, b"row")
    assert pair_count(store, LOCKS) == 30_000
    assert next(tmp_path.rglob("data.mdb")).stat().st_size <= 8 << 20


def test_one_batch_at_a_time(store: StateStore) -> None:
    with store.write(), pytest.raises(InvariantError), store.write():
        pass


# --- opening ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("clean", "boot", "kept"),
    [
        pytest.param(False, "boot-1", True, id="process killed"),
        pytest.param(True, "boot-2", True, id="closed, machine restarted"),
        pytest.param(False, "boot-2", False, id="machine stopped"),
        pytest.param(False, "", False, id="killed, boot unknown"),
    ],
)
def test_state_is_kept_only_after_a_clean_stop_or_in_the_same_boot(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, clean: bool, boot: str, kept: bool
) -> None:
    store = opened(tmp_path)
    with store.write() as batch:
        fill(batch)
    before = visible(store)
    store.close(clean=clean)
    with caplog.at_level(logging.WARNING):
        store = opened(tmp_path, boot=boot)
    assert (visible(store) == before) is kept
    assert store.applied_index == int(kept)
    assert ("state discarded" in caplog.text) is not kept
    store.close()


def test_after_a_failed_sync_nothing_is_trusted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The page cache may show written pages although the disk has older versions."""
    store = opened(tmp_path)
    with store.write() as batch:
        fill(batch)

    def fail(*_: object) -> None:
        raise DiskFailureError("a sync failed")

    monkeypatch.setattr(LmdbEnvironment, "sync", fail)
    with pytest.raises(DiskFailureError):
        store.close()
    monkeypatch.undo()
    store = opened(tmp_path)
    assert store.applied_index == 0
    store.close()


def test_a_clean_mark_does_not_outlive_the_next_opening(tmp_path: Path) -> None:
    opened(tmp_path).close()
    store = opened(tmp_path, boot="boot-1")
    with store.write() as batch:
        fill(batch)
    store.close(clean=False)
    store = opened(tmp_path, boot="boot-2")
    assert store.applied_index == 0
    store.close()


@pytest.mark.parametrize(
    "damage", ["mark lost", "mark torn", "data garbage", "data truncated", "other format"]
)
def test_damaged_files_are_discarded(tmp_path: Path, damage: str) -> None:
    store = opened(tmp_path)
    with store.write() as batch:
        fill(batch)
    if damage == "other format":

        def put(transaction: WriteTransaction) -> None:
            database = store._environment.databases["meta"]
            transaction.put(keys.FORMAT_KEY, b"\0\0\0\x63", db=database)

        store._environment.write(put, bytes_estimate=0)
    store.close()
    if damage == "mark lost":
        (tmp_path / MARK_FILE).unlink()
    elif damage == "mark torn":
        (tmp_path / MARK_FILE).write_bytes((tmp_path / MARK_FILE).read_bytes()[:-3])
    elif damage == "data garbage":
        (tmp_path / DATA_FILE).write_bytes(b"\x55" * 65536)
    elif damage == "data truncated":
        (tmp_path / DATA_FILE).write_bytes((tmp_path / DATA_FILE).read_bytes()[:12288])
    store = opened(tmp_path)
    assert store.applied_index == 0
    with store.write() as batch:
        fill(batch)
    store.close()
    store = opened(tmp_path)
    assert store.applied_index == 1
    store.close()


def test_an_unusable_directory(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(DiskFailureError, match="file"):
        opened(tmp_path / "file")


def test_a_closed_store_rejects_reads_and_writes(tmp_path: Path) -> None:
    store = opened(tmp_path)
    store.close()
    store.close()
    with pytest.raises(StoreClosedError):
        store.consumer_offsets("g")
    with pytest.raises(StoreClosedError), store.write():
        pass


def test_statistics_and_repr(store: StateStore) -> None:
    with store.write() as batch:
        fill(batch)
    statistics = store.statistics()
    assert statistics[:4] == (1, 1, 1, 1)
    assert 0 < statistics.used_bytes <= statistics.map_bytes
    assert "applied=1/7 topics=1 queues=1" in repr(store)


def test_an_empty_store_is_small_on_disk(tmp_path: Path) -> None:
    store = StateStore.open(tmp_path, boot_id=lambda: "b")
    with store.write() as batch:
        fill(batch)
    assert (tmp_path / DATA_FILE).stat().st_size <= 4 << 20
    store.close()


def test_layouts_are_golden() -> None:
    assert keys.UNIT.pack(2**40, 300, -2).hex() == "00000100000000000000012cfffffffffffffffe"
    assert keys.consumer_offset_key(b"ab", 1, 2).hex() == "0261620000000100000002"
    assert keys.key_stem(7, b"k1", unique=True).hex() == "0000000701026b31"
    assert keys.key_stem(7, b"k1", unique=False).hex() == "0000000702026b31"
    assert keys.key_stem(7, b"k" * 65, unique=False).hex() == (
        "00000007822027a33ab5f962e81b85ecfb44e4571282b63a5b66f71dcee1dfd51eebbcdf8e18"
    )
