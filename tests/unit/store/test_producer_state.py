"""Producer state table: duplicate detection, eviction and persistence."""

from __future__ import annotations

from collections import OrderedDict
from pathlib import Path

import pytest

from dledger.errors import ConfigError
from dledger.model import TopicConfig
from store.state.producer_state import (
    PRODUCER_HEAD,
    PRODUCER_KEY,
    DeduplicationLimits,
    DuplicateStatus,
    ProducerStateChanges,
    ProducerTable,
    RecordedBatch,
    SendRecord,
    SingleSend,
    find_batch,
    load_producer_table,
)
from store.state.state_store import StateStore

LIMITS = DeduplicationLimits(lanes_max=3, idle_s=10, batches_max=2)


def send(producer: int, sequence: int, count: int = 1, *, topic: int = 1, queue: int = 0):
    return SendRecord(producer, sequence, topic, queue, sequence + 100, count, sequence + 5000)


def record(
    lanes: ProducerTable, index: int, *sends: SendRecord, at_ms: int = 0, limits=LIMITS
) -> None:
    changes = ProducerStateChanges(lanes)
    changes.record(sends, limits=limits, index=index, timestamp_ms=at_ms)
    changes.apply()


def producers(lanes: ProducerTable) -> list[int]:
    return [PRODUCER_KEY.unpack(key)[0] for key in lanes]


def found(
    lanes: ProducerTable, producer: int, sequence: int, count: int = 1
) -> RecordedBatch | DuplicateStatus:
    return find_batch(lanes.get(PRODUCER_KEY.pack(producer, 1, 0)), sequence, count)


def test_recent_batches_are_deduplicated_and_older_ones_rejected() -> None:
    lanes: ProducerTable = OrderedDict()
    assert found(lanes, 1, 0) is DuplicateStatus.NO
    for index, (sequence, count) in enumerate([(0, 3), (3, 1), (10, 5)]):
        record(lanes, index, send(1, sequence, count))
    assert found(lanes, 1, 10, 5) == RecordedBatch(10, 5, 110, 5010)
    assert found(lanes, 1, 3, 1) == RecordedBatch(3, 1, 103, 5003)
    for sequence, count in [(0, 3), (3, 2), (10, 4), (11, 4), (14, 1)]:
        assert found(lanes, 1, sequence, count) is DuplicateStatus.TOO_OLD
    assert found(lanes, 1, 15) is DuplicateStatus.NO
    assert found(lanes, 2, 0) is DuplicateStatus.NO
    record(lanes, 9, send(1, 20), limits=DeduplicationLimits(batches_max=1))
    assert found(lanes, 1, 10, 5) is DuplicateStatus.TOO_OLD


def test_least_recently_used_producer_states_are_evicted() -> None:
    lanes: ProducerTable = OrderedDict()
    record(lanes, 1, send(1, 0), send(2, 0), send(3, 0))
    record(lanes, 2, send(1, 1), send(4, 0))
    assert producers(lanes) == [3, 1, 4]
    # One transaction that touches every row of the table.
    record(lanes, 3, send(3, 1), send(1, 2), send(4, 1), send(5, 0), send(6, 0), send(3, 2))
    assert producers(lanes) == [5, 6, 3]
    record(lanes, 4, send(7, 0), limits=DeduplicationLimits(lanes_max=1))
    assert producers(lanes) == [3, 7], "two with every send"
    record(lanes, 5, send(7, 1), limits=DeduplicationLimits(lanes_max=1))
    assert producers(lanes) == [7]


def test_idle_producer_states_expire_by_log_time() -> None:
    lanes: ProducerTable = OrderedDict()
    record(lanes, 1, send(1, 0), send(2, 0), at_ms=1_000)
    record(lanes, 2, send(2, 1), at_ms=11_000)
    assert producers(lanes) == [1, 2]
    record(lanes, 3, send(2, 2), at_ms=11_001)
    assert producers(lanes) == [2]
    record(lanes, 4, send(2, 3), at_ms=0)
    assert producers(lanes) == [2], "a leader whose clock is behind"


def test_loading_restores_the_order() -> None:
    lanes: ProducerTable = OrderedDict()
    record(lanes, 300, send(9, 0), send(1, 0))
    record(lanes, 301, send(5, 0))
    loaded = load_producer_table(iter(sorted(lanes.items())))
    assert list(loaded.items()) == list(lanes.items())


@pytest.mark.parametrize("field", ["lanes_max", "idle_s", "batches_max"])
def test_limits_are_checked(field: str) -> None:
    with pytest.raises(ConfigError, match=field):
        DeduplicationLimits(**{field: 0})


def test_sends_to_deleted_topics_leave_a_gap_in_the_numbering() -> None:
    lanes: ProducerTable = ProducerTable()
    changes = ProducerStateChanges(lanes)
    sends = [send(1, 0), send(2, 0, topic=8), send(3, 0)]
    changes.record(sends, limits=LIMITS, index=5, timestamp_ms=9, without=[8])
    changes.apply()
    assert producers(lanes) == [1, 3]
    # Sends are numbered by position in the entry, regardless of deleted topics.
    assert [PRODUCER_HEAD.unpack_from(lane) for lane in lanes.values()] == [(5, 0, 9), (5, 2, 9)]


def test_producer_state_is_persisted_and_deleted_with_its_topic(tmp_path: Path) -> None:
    def opened() -> StateStore:
        return StateStore.open(tmp_path, map_bytes=1 << 20, boot_id=lambda: "b")

    def put(store: StateStore, index: int, *sends: SendRecord) -> None:
        with store.write() as batch:
            batch.record_sends(sends, limits=LIMITS, index=index, timestamp_ms=0)
            batch.set_applied(index, 1)

    store = opened()
    with store.write() as batch:
        for name in ("t", "u"):
            batch.put_topic(TopicConfig(name=name))
    put(store, 2, send(1, 0, 2), send(1, 0, topic=2), send(2, 0, queue=5))
    with pytest.raises(RuntimeError), store.write() as batch:
        batch.record_sends([send(1, 2)], limits=LIMITS, index=3, timestamp_ms=0)
        raise RuntimeError
    assert store.find_send(1, 1, 0, 2, 1) is DuplicateStatus.NO
    store.flush()
    store.close(clean=False)

    store = opened()
    assert store.find_send(1, 1, 0, 0, 2) == RecordedBatch(0, 2, 100, 5000)
    assert store.statistics().producer_state_count == 3
    put(store, 3, send(3, 0))  # evicts the least recently used state
    assert store.find_send(1, 1, 0, 0, 2) is DuplicateStatus.NO
    with store.write() as batch:
        batch.record_sends([send(4, 0, topic=2)], limits=LIMITS, index=4, timestamp_ms=0)
        batch.delete_topic("t")
        batch.set_applied(4, 1)
    assert store.find_send(3, 1, 0, 0, 1) is DuplicateStatus.NO
    assert store.find_send(2, 1, 5, 0, 1) is DuplicateStatus.NO
    assert store.find_send(4, 2, 0, 0, 1) == RecordedBatch(0, 1, 100, 5000)
    digest = store.digest()
    store.close()
    store = opened()
    assert store.digest() == digest
    assert store.statistics().producer_state_count == 1
    store.close()


@pytest.mark.parametrize(
    "limits",
    [
        LIMITS,
        *(DeduplicationLimits(lanes_max=9, idle_s=idle_s, batches_max=2) for idle_s in (10, 1000)),
    ],
)
def test_bulk_recording_matches_recording_one_by_one(limits: DeduplicationLimits) -> None:
    """The results must match even with eviction and idle expiry."""
    one_by_one: ProducerTable = OrderedDict()
    together: ProducerTable = OrderedDict()
    for lanes in (one_by_one, together):
        record(lanes, 1, send(1, 0), send(2, 0), limits=limits)
    sends = [(index, 4000 * index, send(index % 5, index)) for index in range(2, 9)]
    lone: dict[bytes, list[SingleSend]] = {}
    for index, at_ms, each in sends:
        record(one_by_one, index, each, at_ms=at_ms, limits=limits)
        place = (index, at_ms, each.sequence, each.queue_offset, each.physical_offset)
        lone.setdefault(PRODUCER_KEY.pack(each.producer_id, 1, 0), []).append(place)
    changes = ProducerStateChanges(together)
    changes.record_singles(lone, limits)
    changes.apply()
    assert list(together.items()) == list(one_by_one.items())
