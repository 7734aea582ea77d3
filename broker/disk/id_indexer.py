"""Upkeep of the id index (`store.state.id_index`): filling gaps, merging and deleting parts.

All of it runs on the event loop in short steps, except syncs. A busy thread would make each of a
lookup's many small reads wait for the interpreter lock.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from typing import Final

from broker.context import BrokerContext
from broker.dedup.log_rows import read_some, rows_of
from broker.dedup.table import IdTable
from broker.disk.maintenance_thread import Maintenance
from broker.replicated import id_ranges
from broker.replicated.dedup_table import split_digests
from dledger.errors import DiskFullError
from store.durable_io import make_directory
from store.state.id_file import (
    Coverage,
    DamagedIdFileError,
    IdFile,
    IdFileWriter,
    file_bytes,
)
from store.state.id_index import IdBuffer, IdIndex, Part, key_ranges
from store.state.lmdb_env import store_errors

logger = logging.getLogger(__name__)

TASK: Final = "id-index"
MERGE_TASK: Final = "id-index-merge"
INTERVAL_S: Final = 0.2
RETRY_S: Final = 5.0
ROLL_S: Final = 10.0  # a restart reads the log of at most about this long
TRANSFER_AFTER_S: Final = 3.0
FILE_IDS_MAX: Final = 1 << 26  # 1 GB
SMALL_FILE_IDS: Final = 1 << 15  # cheaper to merge than to search separately
SIZE_RATIO: Final = 3  # a lookup in one more file costs as much as ten merges of an id
BUFFERED_IDS_MAX: Final = 1 << 18  # filling a gap waits while this many are not written


def merge_bytes_max(ids: IdIndex) -> int:
    """Return the disk space that the largest possible merge takes."""
    return file_bytes(min(ids.id_count, FILE_IDS_MAX)) if ids.parts else 0


def next_merge(
    parts: Sequence[Part],
    may_join: Callable[[Part, Part], bool],
    is_busy: Callable[[Part], bool],
    count_max: int,
) -> list[Part]:
    """Return the newest parts that should become one file, oldest first, or none. No I/O.

    A part joins the newer ones once it has at most `SIZE_RATIO` times as many ids as they have.
    """
    group: list[Part] = []
    for part in reversed(parts):
        total = sum(each.id_count for each in group)
        if (
            group
            and not is_busy(part)
            and may_join(part, group[0])
            and part.id_count <= max(SMALL_FILE_IDS, SIZE_RATIO * total)
            and total + part.id_count <= count_max
        ):
            group.insert(0, part)
        elif _is_work(group):
            break
        else:
            group = [] if is_busy(part) else [part]
    return group if _is_work(group) else []


def _is_work(group: Sequence[Part]) -> bool:
    return len(group) > 1 or any(isinstance(part, IdBuffer) for part in group)


class IdIndexer:
    """The service that keeps a replica's id index complete and small."""

    def __init__(self, context: BrokerContext, table: IdTable, maintenance: Maintenance) -> None:
        self._context = context
        self._table = table
        self._maintenance = maintenance
        self._ids = context.store.ids
        self._merging: set[Part] = set()
        self._merge_after_s = 0.0
        self._roll_s = context.clock.monotonic() + ROLL_S
        self._transfer_s: float | None = None  # set while there are gaps

    async def run(self) -> None:
        """Maintain the index forever."""
        while True:
            is_filling = False
            with self._context.tasks.health.attempt(TASK):
                self._delete_expired()
                self._start_merges()
                is_filling = await self._fill_gap()
            with self._context.tasks.health.attempt("id-index-handover"):
                await self._hand_over()
            await asyncio.sleep(0 if is_filling else INTERVAL_S)

    def _first_needed(self) -> int:
        store = self._context.store
        return id_ranges.first_index(store.rows) or store.applied_index + 1

    def _delete_expired(self) -> None:
        first = self._first_needed() if self._ids.parts else 0
        expired = [part for part in self._ids.parts if part.last_index < first]
        self._ids.remove(part for part in expired if part not in self._merging)

    # --- gaps -------------------------------------------------------------------------------

    async def _fill_gap(self) -> bool:
        """Index the start of the oldest gap, up to one buffer. Return whether that advanced."""
        log, ids, gap = self._context.log, self._ids, self._table.first_gap()
        buffered = sum(part.id_count for part in ids.parts if isinstance(part, IdBuffer))
        if gap is None or buffered >= BUFFERED_IDS_MAX:
            return False
        buffer = IdBuffer(gap[0])
        # After a snapshot installation, the log may not have reached the gap yet.
        last = min(gap[1], self._context.raft.durable_index)
        while not buffer.is_full and buffer.last_index < last:
            if not (entries := read_some(log, buffer.last_index + 1, last)):
                return False  # the log was reset, or has deleted these entries
            for entry in entries:
                digests = b"".join(
                    row.digests for row, _ in rows_of(entry, self._context.store.rows)
                )
                buffer.add(entry.index, entry.term, split_digests(digests))
            await asyncio.sleep(0)
        if buffer.last_index < buffer.first_index:
            return False
        # A merge may have covered the entries meanwhile, if their ids no longer count.
        if ids.first_gap([(gap[0], buffer.last_index)]) == (gap[0], buffer.last_index):
            ids.insert(buffer)
        return True

    async def _hand_over(self) -> None:
        """Transfer leadership once if gaps last, because another replica probably has none."""
        raft, now_s = self._context.raft, self._context.clock.monotonic()
        if self._table.first_gap() is None:
            self._transfer_s = None
        elif self._transfer_s is None:
            self._transfer_s = now_s + TRANSFER_AFTER_S
        elif now_s >= self._transfer_s and raft.is_serving and raft.peer_progress():
            self._transfer_s = float("inf")
            logger.warning("this leader is rebuilding its id index, transferring leadership")
            await raft.transfer_leadership()

    # --- merges -----------------------------------------------------------------------------

    def _start_merges(self) -> None:
        context, ids, now_s = self._context, self._ids, self._context.clock.monotonic()
        if now_s < self._merge_after_s:
            return
        if now_s >= self._roll_s:
            self._roll_s = now_s + ROLL_S
            ids.roll()
        if not ids.parts:
            return
        first, is_complete = self._first_needed(), self._table.first_gap() is None

        def may_join(older: Part, newer: Part) -> bool:
            # The entries between two parts must not be a gap, now or when they are applied.
            is_seamless = older.last_index + 1 == newer.first_index or (
                is_complete and newer.first_index <= context.store.applied_index
            )
            # A part that has begun to expire stops growing, or it would never be deleted.
            return is_seamless and older.first_index >= first

        while group := next_merge(
            ids.parts, may_join, self._merging.__contains__, self._fitting_count()
        ):
            self._merging.update(group)
            context.tasks.spawn(self._merge(group), MERGE_TASK)

    def _fitting_count(self) -> int:
        """Return the number of ids for which a merge has room, beside the running merges."""
        context = self._context
        room_bytes = context.gate.free_bytes - 2 * context.config.store.disk_free_min_bytes
        room_bytes -= context.store.snapshot_bytes()
        count = room_bytes * FILE_IDS_MAX // file_bytes(FILE_IDS_MAX)
        return min(FILE_IDS_MAX, count - sum(part.id_count for part in self._merging))

    async def _merge(self, parts: Sequence[Part]) -> None:
        """Replace consecutive parts with one file."""
        context, ids = self._context, self._ids
        try:
            with store_errors(ids.directory):
                if not ids.directory.exists():
                    await self._maintenance.run(partial(make_directory, ids.directory))
                ids.insert(await self._write(parts))
            context.tasks.health.record_success(MERGE_TASK)
        except DamagedIdFileError as error:
            ids.discard(error)
        except DiskFullError as error:
            context.tasks.health.record_failure(MERGE_TASK, error)
            self._merge_after_s = context.clock.monotonic() + RETRY_S
        finally:
            self._merging.difference_update(parts)

    async def _write(self, parts: Sequence[Part]) -> IdFile:
        ids, count = self._ids, sum(part.id_count for part in parts)
        coverage = Coverage(parts[0].first_index, parts[-1].last_index, parts[-1].last_term, count)
        writer, written_bytes = IdFileWriter(ids.directory, coverage), 0
        try:
            for start, stop in key_ranges(count):
                await asyncio.sleep(0)
                slots = sorted(chain(*(part.slots_between(start, stop) for part in parts)))
                size_bytes = writer.add(slots, stop)
                written_bytes += size_bytes
                ids.merge_bytes += size_bytes
            await self._maintenance.run(writer.publish)
            return IdFile(writer.path)
        finally:
            ids.merge_bytes -= written_bytes
            writer.close()
