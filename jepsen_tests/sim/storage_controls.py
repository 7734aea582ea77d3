"""Faults planted in the message index, its migration, retention and compaction."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec

from broker.disk import indexer
from broker.disk.compaction import Compactor
from broker.disk.retention import Retention
from broker.reading.message_ages import MessageAges
from broker.send.backlog_limits import Backlog
from broker.topics.consumption import Consumption, Unconsumed
from dledger.message import stored_store_timestamp
from jepsen_tests.sim.regression_controls import (
    FORGETFUL,
    Regression,
    aimed,
    application_fault,
    patched,
)
from store.log import commit_log, record
from store.log.segment import Segment
from store.state import migration
from store.state.index_buffer import IndexBuffer
from store.state.index_file import Summary, write_index_file
from store.state.message_index import MessageIndex

_detach_before: Any = MessageIndex.detach_before
_count_deletable: Any = commit_log.count_deletable
_put_all: Any = migration.put_all
_messages_before: Any = Compactor._messages_before
_policies: Any = Retention._policies
_age_ms: Any = MessageAges.age_ms


def _write_one_entry_ahead(directory: Path, buffer: IndexBuffer) -> Summary:
    """Write a file that also claims the next entry, which only the next buffer has."""
    covered = buffer.range
    buffer.range = msgspec.structs.replace(covered, last_index=covered.last_index + 1)
    try:
        return msgspec.structs.replace(write_index_file(directory, buffer), range=covered)
    finally:
        buffer.range = covered


def _detach_started_files(self: MessageIndex, first_index: int) -> list[Path]:
    """Delete an index file as soon as the log has lost its first entry."""
    started = [each.last_index + 1 for each in self.files if each.first_index < first_index]
    return _detach_before(self, max([first_index, *started]))  # type: ignore[no-any-return]


def _count_one_entry_early(segments: Sequence[Segment], *, index_max: int, **limits: int) -> int:
    return _count_deletable(segments, index_max=index_max + 1, **limits)  # type: ignore[no-any-return]


def _put_all_but_offsets(environment: Any, name: str, rows: Any) -> None:
    if name != "consumer_offsets":
        _put_all(environment, name, rows)


def _all_but_the_last(self: Compactor, queue: tuple[int, int], end: int) -> Iterator[Any]:
    return iter(list(_messages_before(self, queue, end))[:-1])


def _all_consumed(self: Consumption, topic: Any, queue_id: int, *_: Any) -> Unconsumed:
    return Unconsumed(self._store.queue_bounds(topic.topic_id, queue_id)[1], None)


def _only_kept_policies(self: Retention) -> dict[int, Any]:
    return {key: each for key, each in _policies(self).items() if each.keep_until_consumed}


def _forget_stored_sends(self: Backlog, count: int, size_bytes: int, *, is_stored: bool) -> None:
    self.begin_send(-count, -size_bytes)


def _half_a_second_older(self: MessageAges, stored: memoryview) -> int:
    return int(_age_ms(self, stored)) + 500


def _half_as_old(self: MessageAges, stored: memoryview) -> int:
    return int(_age_ms(self, stored)) // 2


def _age_by_wall_clock(self: MessageAges, stored: memoryview) -> int:
    return max(int(_age_ms(self, stored)), self._clock.wall_ms() - stored_store_timestamp(stored))


def _unchecked_starts(view: memoryview, _physical_offset: int, _index: int) -> list[int]:
    """Find the records by their lengths alone."""
    starts = [0]
    while starts[-1] + record.HEADER_BYTES <= len(view):
        body_bytes = record.HEADER.unpack_from(view, starts[-1])[2]
        starts.append(starts[-1] + record.HEADER_BYTES + body_bytes)
    return starts


STORAGE_FAULTS: dict[str, Regression] = {
    "sealed-ahead": Regression(
        text="an index file claims an entry that a crash loses with the next buffer",
        patches=patched((indexer, "write_index_file", _write_one_entry_ahead)),
        aim=aimed(weights={"crash-sealing": 1.0}, gap_s=0.5, retention_s=0.0),
    ),
    "index-deleted-early": Regression(
        text="an index file is deleted with the first of its segments",
        patches=patched((MessageIndex, "detach_before", _detach_started_files)),
        aim=aimed(weights={"crash-deleting": 1.0}, gap_s=0.5, **FORGETFUL),
    ),
    "segment-deleted-early": Regression(
        text="a segment is deleted although its last entry is needed",
        layer="raft",
        patches=patched((commit_log, "count_deletable", _count_one_entry_early)),
    ),
    "unverified-reads": Regression(
        text="records are verified at startup, but not when they are read",
        patches=patched(
            (Segment, "_check", lambda *_: None), (record, "checked_starts", _unchecked_starts)
        ),
        aim=aimed(
            weights={"bit-flip": 3.0, "kill-leader": 1.0},
            gap_s=0.5,
            retention_s=0.0,
            body_bytes=3000,
            rate=30.0,
            seconds=6.0,
        ),
    ),
    "offsets-not-migrated": Regression(
        text="the migration leaves out the consumer offsets",
        patches=patched((migration, "put_all", _put_all_but_offsets)),
        aim=aimed(weights={"upgrade": 1.0}, gap_s=1.0, features=("offsets",)),
    ),
    "move-incomplete": application_fault(
        "compaction leaves a queue's last message behind",
        "keep-until-consumed short-retention offline-members",
        (Compactor, "_messages_before", _all_but_the_last),
    ),
    "backlog-expires": application_fault(
        "unconsumed messages of a topic that is kept until consumed expire",
        "keep-until-consumed short-retention offline-members",
        (Consumption, "first_unconsumed", _all_consumed),
    ),
    "backlog-miscounted": application_fault(
        "stored messages count toward the backlog limit only at the next measurement",
        "backlog-limit offline-members",
        (Backlog, "end_send", _forget_stored_sends),
    ),
    "expired-early": application_fault(
        "messages are skipped before their time to live ends",
        "topic-ttl",
        (MessageAges, "age_ms", _half_a_second_older),
    ),
    "expired-late": application_fault(
        "messages are delivered after their time to live has ended",
        "topic-ttl",
        (MessageAges, "age_ms", _half_as_old),
    ),
    "expired-by-wall-clock": application_fault(
        "a wall clock that is days off ends the time to live",
        "topic-ttl clock-faults",
        (MessageAges, "age_ms", _age_by_wall_clock),
    ),
    "own-retention-ignored": application_fault(
        "a topic's longer retention is ignored",
        "topic-retention short-retention",
        (Retention, "_policies", _only_kept_policies),
    ),
}
