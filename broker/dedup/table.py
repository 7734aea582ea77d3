"""Lookup and expiry of the deduplication ids that this broker group has stored."""

from __future__ import annotations

import asyncio
from collections import OrderedDict, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, lru_cache, partial
from hashlib import blake2b
from itertools import accumulate, groupby
from typing import Final

from broker.context import BrokerContext
from broker.dedup.index import StateRowIndex
from broker.dedup.log_rows import EntryRows, LoggedRow, is_live, keys_in, rows_at
from broker.replicated import dedup_table, id_ranges
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.commands import encode_entry
from broker.replicated.dedup_table import DIGEST_BYTES, ExpireIds, IdRow, pointer_key
from broker.service import Service
from broker.task_health import FATAL_ERRORS
from dledger.errors import DLedgerError, FlowControlError
from dledger.message import RecallHandle, offset_message_id
from dledger.remoting.bodies.dedup import StoredSend
from store.state.id_file import DamagedIdFileError

CHECK_S: Final = 1.0
ENTRIES_CACHED: Final = 2
ENTRIES_PER_ITERATION: Final = 8  # of the event loop; a duplicate costs the read of a whole entry
IDS_PER_STEP: Final = 256
_IDS_PER_ENTRY: Final = 128  # duplicates that take as long as the read of an entry
_COST_PER_ITERATION: Final = ENTRIES_PER_ITERATION * _IDS_PER_ENTRY
# Lookups that shared the time evenly would all miss their deadlines under overload.
ENTRIES_PER_TURN: Final = 256
RECENT_IDS_MAX: Final = 32_768  # about 600 bytes each
_SCATTERED_IDS_MAX: Final = 256  # in one entry; more share its cost well enough
_LOADING: Final = "the deduplication ids are still being loaded; try again"

# What a log entry records about an id, by the entry's index and the id's digest.
_Logged = dict[tuple[int, bytes], LoggedRow | None]
_Candidates = dict[bytes, list[int]]  # the entries that may record an id, newest first


@dataclass(slots=True)
class Prefetched:
    """The part of a lookup that was done ahead, in small steps.

    Attributes:
        term: The term in which `found` is valid.
        logged: What was read from the log.
        found: Ids that are known to be stored. The others must be looked up again.
    """

    term: int = 0
    logged: _Logged = field(default_factory=dict)
    found: dict[bytes, StoredSend] = field(default_factory=dict)


class PrefetchNeededError(Exception):
    """A lookup has more duplicates than this iteration of the event loop has time for."""


def digests_of(scope: str, ids: Iterable[bytes]) -> list[bytes]:
    """Return the digests of ids. `scope` is their topic, or another name without 0x00."""
    scoped = blake2b(scope.encode() + b"\0", digest_size=DIGEST_BYTES).copy
    digests = []
    for each in ids:
        hasher = scoped()
        hasher.update(each)
        digests.append(hasher.digest())
    return digests


def _steps(digests: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
    return (digests[at : at + IDS_PER_STEP] for at in range(0, len(digests), IDS_PER_STEP))


class IdTable(Service):
    """A reader of the applied ids, whose `run` indexes the state rows and deletes expired ids."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context
        self._rows = context.store.rows
        self._index = StateRowIndex(self._rows, context.usage.add_state_ids)
        self._rows.on_replaced(self._index.reset)
        # A producer that repeats its messages one by one hits the same large entry each time.
        self._rows_at = lru_cache(ENTRIES_CACHED)(partial(rows_at, context))
        # The attempt that follows a timeout continues where the earlier one stopped.
        self._recent: OrderedDict[tuple[int, bytes], LoggedRow | None] = OrderedDict()
        self._rows.on_replaced(self._recent.clear)
        self._turn = asyncio.Lock()  # lets one call of `prefetch` read in each iteration
        self._cost = 0  # of the calls of `find` in this iteration, in duplicates
        self.first_gap()  # before the next entry is applied

    @property
    def count(self) -> int:
        """The number of stored ids."""
        return dedup_table.id_count(self._rows)

    def on_applied(self, effects: AppliedEffects) -> None:
        """Update the index of the state rows after log entries were applied."""
        if effects.ids_added:
            self._index.rows_added()
        for number, topic_id, digests in effects.ids_deleted:
            self._index.row_deleted(number, topic_id, digests)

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
        """Do the slow part of `find`, a little in each iteration. `find` reports any error."""
        raft, candidates = self._context.raft, _Candidates()
        prefetched = Prefetched(raft.term)
        with suppress(DamagedIdFileError):
            for number, some in enumerate(_steps(digests)):
                if number:
                    await asyncio.sleep(0)
                candidates |= self._context.store.ids.candidates(some)
        prefetched.logged = await self._read_entries(candidates)
        suspects = digests if self._has_state_rows() else list(candidates)
        if len(suspects) > IDS_PER_STEP:
            async with self._turn:
                for some in _steps(suspects):
                    if not raft.is_serving:
                        break
                    own = {digest: candidates[digest] for digest in some if digest in candidates}
                    try:
                        prefetched.found |= self._find(some, own, prefetched.logged)
                    except FATAL_ERRORS:
                        raise
                    except DLedgerError:
                        break
                    await asyncio.sleep(0)
        return prefetched

    async def _read_entries(self, candidates: _Candidates) -> _Logged:
        logged, recent = _Logged(), self._recent
        by_index: defaultdict[int, list[bytes]] = defaultdict(list)
        for digest, indexes in candidates.items():
            for index in indexes:
                by_index[index].append(digest)
        unread = []
        for index, own in sorted(by_index.items()):
            if all((index, digest) in recent for digest in own):
                logged |= {(index, digest): recent[index, digest] for digest in own}
            else:
                unread.append(index)
        for start in range(0, len(unread), ENTRIES_PER_TURN):
            async with self._turn:
                turn, cost = unread[start : start + ENTRIES_PER_TURN], 0
                for index in turn:
                    rows = self._readable_rows(index)
                    logged |= self._pick(index, rows, by_index[index])
                    # Decoding one of an entry's ids costs far less than a duplicate.
                    cost += max(_IDS_PER_ENTRY, 0 if rows is None else rows.id_count // 16)
                    if cost >= _COST_PER_ITERATION or index == turn[-1]:
                        cost = 0
                        await asyncio.sleep(0)
        return logged

    def _pick(self, index: int, rows: EntryRows | None, digests: Sequence[bytes]) -> _Logged:
        """Return what an entry records about ids. Remember it if it was read for just a few."""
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

    @property
    def is_loaded(self) -> bool:
        """Whether the indexes cover all ids, which a lookup requires."""
        return self._index.is_complete and self.first_gap() is None

    def find(
        self, digests: Sequence[bytes], prefetched: Prefetched | None
    ) -> dict[bytes, StoredSend]:
        """Return the messages stored under these ids within their windows, by digest. Leader only.

        Raises:
            FlowControlError: An index is being rebuilt.
            RepairPendingError: The log is damaged.
            PrefetchNeededError: Only if `prefetched` is None.
        """
        if not self.is_loaded:
            raise FlowControlError(_LOADING)
        ahead, found = prefetched or Prefetched(), {}
        if ahead.found and ahead.term == self._context.raft.term:
            found = {digest: ahead.found[digest] for digest in digests if digest in ahead.found}
            digests = [digest for digest in digests if digest not in found]
        for some in _steps(digests):
            candidates = self._candidates(some)
            if prefetched is None and candidates:
                entries = {index for indexes in candidates.values() for index in indexes}
                self._spend(_IDS_PER_ENTRY * len(entries))
            step = self._find(some, candidates, ahead.logged)
            if prefetched is None and step:
                self._spend(len(step))
            found |= step
        return found

    async def pointers(self, digests: Sequence[bytes]) -> dict[bytes, dict[str, int]]:
        """Return the broker groups to which ids point, with the expiries. Raises like `find`.

        The result is complete at the instant of the return.
        """
        keys, read = [*map(pointer_key, digests)], set[int]()
        found: dict[bytes, dict[str, int]] = defaultdict(dict)
        while True:
            by_index, first = defaultdict(set), id_ranges.first_index(self._rows)
            for key, indexes in self._candidates(keys).items():
                for index in indexes:
                    if first is not None and index >= first and index not in read:
                        by_index[index].add(key)
            for number, (index, own) in enumerate(by_index.items(), 1):
                # Compaction may have moved the entry's rows, which the next pass finds.
                is_kept = index >= self._context.log.first_index
                for row in self._rows_at(index).pointers if is_kept else ():
                    if is_live(self._context, row):
                        for key in keys_in(row, own):
                            names = found[pointer_key(key)]
                            names[row.broker_name] = max(
                                row.expires_ms, names.get(row.broker_name, 0)
                            )
                if number % ENTRIES_PER_ITERATION == 0:
                    await asyncio.sleep(0)
            if len(by_index) < ENTRIES_PER_ITERATION:
                return dict(found)
            read.update(by_index)

    def _candidates(self, digests: Sequence[bytes]) -> _Candidates:
        with suppress(DamagedIdFileError):
            if self.is_loaded:
                return self._context.store.ids.candidates(digests)
        raise FlowControlError(_LOADING)

    def _has_state_rows(self) -> bool:
        return dedup_table.counts(self._rows)[1] > 0

    def _find(
        self, digests: Sequence[bytes], candidates: _Candidates, logged: _Logged
    ) -> dict[bytes, StoredSend]:
        rows = self._find_in_state(digests) if self._has_state_rows() else {}
        rows |= self._find_in_log(candidates, logged)
        found: dict[bytes, StoredSend] = {}
        for row, group in groupby(rows, rows.__getitem__):
            if (topic := self._context.store.topic_by_id(row.topic_id)) is not None:
                own = list(group)
                numbers = [row.digests.index(digest) // DIGEST_BYTES for digest in own]
                found.update(zip(own, self.stored_sends(topic.name, row, numbers), strict=True))
        return found

    def _find_in_state(self, digests: Sequence[bytes]) -> dict[bytes, IdRow]:
        read = cache(partial(dedup_table.id_row, self._rows))
        return {
            digest: row
            for digest, number in self._index.candidates(digests)
            if (row := read(number)) and digest in row.digests and is_live(self._context, row)
        }

    def _find_in_log(self, candidates: _Candidates, known: _Logged) -> dict[bytes, IdRow]:
        context, found = self._context, dict[bytes, IdRow]()
        if not candidates or (first := id_ranges.first_index(self._rows)) is None:
            return found
        read = cache(self._rows_at)
        for digest, indexes in candidates.items():
            for index in (each for each in indexes if each >= first):
                key = index, digest
                if (logged := known[key] if key in known else read(index).get(digest)) is None:
                    continue
                (row, is_copy), newest = logged, found.get(digest)
                is_newest = newest is None or newest.expires_ms < row.expires_ms
                if is_newest and is_live(context, row, index):
                    found[digest] = row
                if not is_copy:
                    break  # it supersedes all earlier rows
        return found

    def _spend(self, cost: int) -> None:
        if self._cost + cost > _COST_PER_ITERATION:
            raise PrefetchNeededError
        if not self._cost:
            asyncio.get_running_loop().call_soon(self._reset_cost)
        self._cost += cost

    def _reset_cost(self) -> None:
        self._cost = 0

    def stored_sends(
        self, topic: str, row: IdRow, numbers: Sequence[int], *, is_duplicate: bool = True
    ) -> Iterator[StoredSend]:
        """Yield the locations of some of a row's messages, which are numbered from 0."""
        count = max(numbers) + 1
        keys = row.unique_keys.split(b"\x02", count)
        positions = list(accumulate(row.sizes[:count], initial=row.physical_offset))
        broker_name = row.broker_name or self._context.config.broker_name
        first = row.queue_offset + (0 if row.broker_name else self._context.numbering.base)
        for number in numbers:
            key = keys[number].decode(errors="replace")
            yield StoredSend(
                key,
                offset_message_id(row.store_host, positions[number]),
                broker_name,
                row.queue_id,
                first + number,
                RecallHandle(topic, broker_name, row.deliver_ms, key).encode()
                if row.deliver_ms
                else "",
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
