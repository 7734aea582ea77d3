"""Lookup and expiry of the deduplication ids that this broker group has stored."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from functools import cache, lru_cache, partial
from hashlib import blake2b
from typing import Final

from broker.context import BrokerContext
from broker.dedup.index import StateRowIndex
from broker.dedup.log_rows import is_live, rows_at
from broker.replicated import dedup_table, id_ranges
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.commands import encode_entry
from broker.replicated.dedup_table import DIGEST_BYTES, ExpireIds, IdRow
from dledger.errors import FlowControlError
from dledger.message import RecallHandle, offset_message_id
from dledger.remoting.bodies.dedup import StoredSend
from store.state.id_file import DamagedIdFileError

CHECK_S: Final = 1.0
ENTRIES_CACHED: Final = 2
_LOADING: Final = "the deduplication ids are still being loaded; try again"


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

    def find(self, digests: Sequence[bytes]) -> dict[bytes, StoredSend]:
        """Return the messages stored under these ids within their windows, by digest. Leader only.

        Raises:
            FlowControlError: An index is being rebuilt.
            RepairPendingError: The log is damaged.
        """
        if not self._index.is_complete or self.first_gap() is not None:
            raise FlowControlError(_LOADING)
        rows = self._find_in_state(digests) if dedup_table.counts(self._rows)[1] else {}
        try:
            rows |= self._find_in_log(digests)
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

    def _find_in_log(self, digests: Sequence[bytes]) -> dict[bytes, IdRow]:
        context, found = self._context, dict[bytes, IdRow]()
        candidates = context.store.ids.candidates(digests)
        if not candidates or (first := id_ranges.first_index(self._rows)) is None:
            return found
        read = cache(self._rows_at)
        for digest, indexes in candidates.items():
            entries = (read(index) for index in indexes if index >= first)
            for row, is_copy in (each[digest] for each in entries if digest in each):
                newest = found.get(digest)
                if is_live(context, row) and (newest is None or newest.expires_ms < row.expires_ms):
                    found[digest] = row
                if not is_copy:
                    break  # it supersedes all earlier rows
        return found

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
