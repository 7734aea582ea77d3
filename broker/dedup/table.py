"""Lookup and expiry of the deduplication ids that this broker group has stored."""

from __future__ import annotations

import asyncio
from collections import OrderedDict, defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cache, lru_cache, partial
from hashlib import blake2b
from typing import Final

from broker.context import BrokerContext
from broker.dedup.index import StateRowIndex
from broker.dedup.log_rows import EntryRows, LoggedRow, is_live, rows_at
from broker.replicated import dedup_table, id_ranges
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.commands import encode_entry
from broker.replicated.dedup_table import DIGEST_BYTES, ExpireIds, IdRow
from broker.task_health import FATAL_ERRORS
from dledger.errors import DLedgerError, FlowControlError
from dledger.message import RecallHandle, offset_message_id
from dledger.remoting.bodies.dedup import StoredSend
from store.state.id_file import DamagedIdFileError

CHECK_S: Final = 1.0
ENTRIES_CACHED: Final = 2
ENTRIES_PER_ITERATION: Final = 8  # of the event loop; a duplicate costs the read of a whole entry
# Lookups that shared the time evenly would all miss their deadlines under overload.
ENTRIES_PER_TURN: Final = 256
RECENT_IDS_MAX: Final = 32_768  # about 600 bytes each
_SCATTERED_IDS_MAX: Final = 256  # in one entry; more share its cost well enough
_LOADING: Final = "the deduplication ids are still being loaded; try again"

# What a log entry records about an id, by the entry's index and the id's digest.
Prefetched = dict[tuple[int, bytes], LoggedRow | None]


class PrefetchNeededError(Exception):
    """A lookup needs more log entries than this iteration of the event loop may still read."""


def digests_of(scope: str, ids: Iterable[bytes]) -> list[bytes]:
    """Return the digests of ids. `scope` is their topic, or another name without 0x00."""
    scoped = blake2b(scope.encode() + b"\0", digest_size=DIGEST_BYTES).copy
    digests = []
    for each in ids:
        hasher = scoped()
        hasher.update(each)
        digests.append(hasher.digest())
    return digests


class IdTable:
    """A reader of the applied ids, whose `run` indexes the state rows and deletes expired ids."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context
        self._rows = context.store.rows
        self._index = StateRowIndex(self._rows)
        self._rows.on_replaced(self._index.reset)
        # A producer that repeats its messages one by one hits the same large entry each time.
        self._rows_at = lru_cache(ENTRIES_CACHED)(partial(rows_at, context))
        # The attempt that follows a timeout continues where the earlier one stopped.
        self._recent: OrderedDict[tuple[int, bytes], LoggedRow | None] = OrderedDict()
        self._rows.on_replaced(self._recent.clear)
        self._turn = asyncio.Lock()  # lets one call of `prefetch` read in each iteration
        self._read_count = 0  # of the entries that `find` has read in this iteration
        self.first_gap()  # before the next entry is applied

    @property
    def count(self) -> int:
        """The number of stored ids."""
        return dedup_table.id_count(self._rows)

    def applied(self, effects: AppliedEffects) -> None:
        """Update the index of the state rows after log entries were applied."""
        if effects.ids_added:
            self._index.rows_added()
        for number, digests in effects.ids_deleted:
            self._index.row_deleted(number, digests)

    def first_gap(self) -> tuple[int, int] | None:
        """Return the first and last of the oldest entries with ids that the id index lacks."""
        ids, start = self._context.store.ids, self._context.log.first_index
        if not ids.may_have_gaps:
            return None
        # A state that was restored from a snapshot may have ranges that the log has outlived.
        ranges = id_ranges.ranges(self._rows)
        gap = ids.first_gap((max(start, each.first_index), each.last_index) for each in ranges)
        if gap is None:
            ids.confirm_complete()
        return gap

    async def prefetch(self, digests: Sequence[bytes]) -> Prefetched:
        """Read the entries that `find` will need, a few per iteration. `find` reports any error."""
        prefetched, recent = Prefetched(), self._recent
        by_index: defaultdict[int, list[bytes]] = defaultdict(list)
        with suppress(DamagedIdFileError):
            for digest, indexes in self._context.store.ids.candidates(digests).items():
                for index in indexes:
                    by_index[index].append(digest)
        unread = []
        for index, own in sorted(by_index.items()):
            if all((index, digest) in recent for digest in own):
                prefetched |= {(index, digest): recent[index, digest] for digest in own}
            else:
                unread.append(index)
        for start in range(0, len(unread), ENTRIES_PER_TURN):
            async with self._turn:
                turn = unread[start : start + ENTRIES_PER_TURN]
                for count, index in enumerate(turn, 1):
                    prefetched |= self._read(index, by_index[index])
                    if count % ENTRIES_PER_ITERATION == 0 or count == len(turn):
                        await asyncio.sleep(0)
        return prefetched

    def _read(self, index: int, digests: Sequence[bytes]) -> Prefetched:
        """Return what an entry records about ids. Remember it if it was read for just a few."""
        rows = self._readable_rows(index)
        found = {} if rows is None else {(index, digest): rows.get(digest) for digest in digests}
        if len(found) <= _SCATTERED_IDS_MAX:
            for key, each in found.items():
                found[key] = self._recent[key] = each and each._replace(row=each.row.only(key[1]))
            while len(self._recent) > RECENT_IDS_MAX:
                self._recent.popitem(last=False)
        return found

    def _readable_rows(self, index: int) -> EntryRows | None:
        first = id_ranges.first_index(self._rows)
        if not self._context.raft.is_serving or first is None or index < first:
            return None
        try:
            return self._rows_at(index)
        except FATAL_ERRORS:
            raise
        except DLedgerError:
            return None  # only the requests that need this entry should fail

    def find(
        self, digests: Sequence[bytes], prefetched: Prefetched | None
    ) -> dict[bytes, StoredSend]:
        """Return the messages stored under these ids within their windows, by digest. Leader only.

        Raises:
            FlowControlError: An index is being rebuilt.
            RepairPendingError: The log is damaged.
            PrefetchNeededError: Only if `prefetched` is None.
        """
        if not self._index.is_complete or self.first_gap() is not None:
            raise FlowControlError(_LOADING)
        rows = self._find_in_state(digests) if dedup_table.counts(self._rows)[1] else {}
        try:
            rows |= self._find_in_log(digests, prefetched)
        except DamagedIdFileError as error:
            raise FlowControlError(_LOADING) from error
        found = {}
        for digest, row in rows.items():
            if (topic := self._context.store.topic_by_id(row.topic_id)) is not None:
                number = row.digests.index(digest) // DIGEST_BYTES
                found[digest] = self.stored_send(topic.name, row, number)
        return found

    def _find_in_state(self, digests: Sequence[bytes]) -> dict[bytes, IdRow]:
        read = cache(partial(dedup_table.id_row, self._rows))
        return {
            digest: row
            for digest, number in self._index.candidates(digests)
            if (row := read(number)) and digest in row.digests and is_live(self._context, row)
        }

    def _find_in_log(
        self, digests: Sequence[bytes], prefetched: Prefetched | None
    ) -> dict[bytes, IdRow]:
        context, found = self._context, dict[bytes, IdRow]()
        candidates = context.store.ids.candidates(digests)
        if not candidates or (first := id_ranges.first_index(self._rows)) is None:
            return found
        if prefetched is None:
            self._count_reads(len({index for indexes in candidates.values() for index in indexes}))
        known, read = prefetched or {}, cache(self._rows_at)
        for digest, indexes in candidates.items():
            rows = (
                known[index, digest] if (index, digest) in known else read(index).get(digest)
                for index in indexes
                if index >= first
            )
            for row, is_copy in filter(None, rows):
                newest = found.get(digest)
                if is_live(context, row) and (newest is None or newest.expires_ms < row.expires_ms):
                    found[digest] = row
                if not is_copy:
                    break  # it supersedes all earlier rows
        return found

    def _count_reads(self, count: int) -> None:
        if self._read_count + count > ENTRIES_PER_ITERATION:
            raise PrefetchNeededError
        if not self._read_count:
            asyncio.get_running_loop().call_soon(self._reset_read_count)
        self._read_count += count

    def _reset_read_count(self) -> None:
        self._read_count = 0

    def stored_send(
        self, topic: str, row: IdRow, number: int, *, is_duplicate: bool = True
    ) -> StoredSend:
        """Return the location of a row's message."""
        key = row.unique_keys.split(b"\x02", number + 1)[number].decode(errors="replace")
        broker_name = row.broker_name or self._context.config.broker_name
        handle = RecallHandle(topic, broker_name, row.deliver_ms, key)
        return StoredSend(
            key,
            offset_message_id(row.store_host, row.physical_offset + sum(row.sizes[:number])),
            broker_name,
            row.queue_id,
            row.queue_offset + number,
            handle.encode() if row.deliver_ms else "",
            is_duplicate,
        )

    async def run(self) -> None:
        """Rebuild the index when necessary and, on the leader, delete expired ids."""
        while True:
            while not self._index.is_complete:
                self._index.step()
                await asyncio.sleep(0)
            await asyncio.sleep(CHECK_S)
            with self._context.tasks.health.attempt("dedup-ids"):
                await self._expire()

    async def _expire(self) -> None:
        raft, clock = self._context.raft, self._context.group_clock
        while raft.is_serving and dedup_table.has_expired(self._rows, clock.now_ms()):
            await raft.submit(encode_entry(ExpireIds(clock.now_ms())))
