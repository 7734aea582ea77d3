"""Repair of the damage that a running replica finds in its log.

A read that finds damage reports it here and fails with `RepairPendingError`. The replica keeps its
role meanwhile: the indexes and terms with which it votes are in memory.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from broker.activity.statistics import Counters
from broker.disk.maintenance_thread import Maintenance
from broker.disk.snapshot_scheduler import Snapshotter
from broker.repair.exchange import GIVE_UP_AFTER_S, RETRY_S, Exchange, Outcome, write_entries
from broker.repair.former_log import FormerLog, as_former_log
from broker.repair.rules import Damage, Offer, proven_entries
from broker.replicated.feature_levels import Level
from broker.scheduling.background_reads import is_background_read
from broker.task_health import TaskHealth
from dledger.errors import CorruptRecordError, DiskFullError, RepairPendingError
from dledger.group_origin import GroupOrigin
from dledger.model import Role
from dledger.raft.node import RaftNode
from store.log.commit_log import CommitLog
from store.log.raw_records import RecordId, identify

logger = logging.getLogger(__name__)

TASK: Final = "log-repair"
PENDING_MAX: Final = 64  # a forgotten record is reported again by its next read
UNNEEDED_RETRY_S: Final = 5.0
_SEARCH_BYTES_MAX: Final = 8 << 20  # for an intact record after the damage


@dataclass(slots=True)
class _Pending:
    """A damaged record. `is_needed` means that a reader cannot do without it."""

    error: CorruptRecordError
    is_needed: bool
    truncation_count: int
    damage: Damage | None = None
    declined_since: float | None = None


class Repairer:
    """The service that replaces damaged records with a peer's, and serves the peers' requests."""

    def __init__(
        self,
        log: CommitLog,
        raft: RaftNode,
        counters: Counters,
        health: TaskHealth,
        on_fatal: Callable[[BaseException], None],
        *,
        retained_offset: Callable[[], int],
        remove_head: Callable[[RecordId], Awaitable[None]],
        former_log: Callable[[GroupOrigin | None], FormerLog | None],
    ) -> None:
        """`remove_head` deletes the oldest segment's records before a given one."""
        self._remove_head = remove_head
        self._log = log
        self._raft = raft
        self._counters = counters
        self._health = health
        self._on_fatal = on_fatal
        self._retained_offset = retained_offset
        self._open_former_log = former_log
        self._exchange = Exchange(raft, log.raw_records, self._standing, self._former_log)
        self._pending: dict[int, _Pending] = {}  # by physical offset
        self._reported = asyncio.Event()
        log.on_damage = self._on_failed_read
        log.is_irreparable = self._is_irreparable

    def report(self, error: CorruptRecordError, *, is_needed: bool) -> None:
        """Schedule the repair of a record.

        If no peer has it, the replica stops if it `is_needed` and retained, and else keeps asking.
        """
        offset = error.physical_offset
        known = self._pending.get(offset)
        if known is not None and self._is_current(known):
            if is_needed and not known.is_needed:
                known.is_needed = True
                self._reported.set()
            return
        logger.error(
            "found damage in the commit log, asking the peers for a copy: "
            "file=%s physical_offset=%d reason=%s",
            error.path,
            offset,
            error.reason.value,
        )
        self._pending[offset] = _Pending(error, is_needed, self._log.truncation_count)
        if len(self._pending) > PENDING_MAX:
            del self._pending[next(iter(self._pending))]
        self._counters.log_damaged = len(self._pending)
        self._reported.set()

    async def run(self) -> None:
        """Repair the reported records, forever."""
        while True:
            delay_s = None
            if self._pending:
                is_needed = any(pending.is_needed for pending in self._pending.values())
                delay_s = RETRY_S if is_needed else UNNEEDED_RETRY_S
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay_s):
                    await self._reported.wait()
            self._reported.clear()
            with self._health.attempt(TASK):
                for pending in sorted(self._pending.values(), key=lambda it: not it.is_needed):
                    try:
                        await self._repair(pending)
                    except (OSError, DiskFullError, RepairPendingError) as error:
                        self._health.record_failure(TASK, error)
                    await asyncio.sleep(0)

    def _on_failed_read(self, error: CorruptRecordError) -> bool:
        is_needed = not is_background_read()
        if is_needed and not self._raft.peer_ids():
            return False
        self.report(error, is_needed=is_needed)
        return True

    def _is_irreparable(self, error: CorruptRecordError) -> bool:
        """Report damage, and return whether every peer has stated that it has no copy."""
        self.report(error, is_needed=False)
        is_declined = self._pending[error.physical_offset].declined_since is not None
        levels = map(self._raft.peer_level, self._raft.peer_ids())
        return all(is_declined and (level or 0) >= Level.DATA_IN_LOG for level in levels)

    def _is_current(self, pending: _Pending) -> bool:
        """Return whether the log still has the record that was reported."""
        return (
            pending.truncation_count == self._log.truncation_count
            and pending.error.physical_offset >= self._log.offset_min
        )

    async def _repair(self, pending: _Pending) -> None:
        offset, outcome = pending.error.physical_offset, Outcome.REPAIRED
        if self._is_current(pending):
            if pending.damage is None:
                after = self._log.raw_records().intact_after(offset, _SEARCH_BYTES_MAX)
                pending.damage = Damage(offset, None, after)
            damage = pending.damage
            outcome = await self._exchange.ask(
                damage, lambda peer_id, offer: self._use(pending, damage, peer_id, offer)
            )
        is_released = offset < self._retained_offset()
        if is_released and outcome is not Outcome.REPAIRED and self._is_current(pending):
            pending.is_needed = False  # until the next read
            await self._skip(pending)
        if outcome is Outcome.REPAIRED or not self._is_current(pending):
            if self._pending.get(offset) is pending:
                del self._pending[offset]
            self._counters.log_damaged = len(self._pending)
            self._raft.wake()
            return
        text = f"{pending.error.path} is damaged at physical offset {offset}, and {outcome.value}"
        self._health.record_failure(TASK, text)
        now = asyncio.get_running_loop().time()
        if outcome is Outcome.UNANSWERED or is_released:
            pending.declined_since = None
        elif pending.declined_since is None:
            pending.declined_since = now
        elif (
            pending.is_needed
            and now - pending.declined_since >= GIVE_UP_AFTER_S
            and not self._is_needed_for_majority()
        ):
            self._on_fatal(pending.error)

    def _is_needed_for_majority(self) -> bool:
        """Return whether there are other voters, but too few to serve without this replica."""
        configuration = self._raft.configuration
        others = set(configuration.voters) - {self._raft.replica_id}
        return 0 < len(others) < configuration.majority

    async def _skip(self, pending: _Pending) -> None:
        """Delete a released record that the peers have deleted too, if its segment must stay."""
        log, retained = self._log, self._retained_offset()
        oldest = log.oldest_segment()
        if oldest is not None and oldest.end <= retained:
            return  # retention deletes it whole
        if (record := log.raw_records().record_at(retained)) is None:
            self._report_more(pending, retained)
        else:
            await self._remove_head(identify(record))

    def _use(self, pending: _Pending, damage: Damage, peer_id: str, offer: Offer) -> bool:
        """Write the proven entries of an offer. Return whether there were any."""
        if not self._is_current(pending):
            return False
        log = self._log
        files = log.raw_records()
        entries = proven_entries(damage, offer, self._raft.commit_index, files.read)
        if not entries:
            return False
        if (base := log.recreate_if_lost(damage.offset)) is not None:
            files = log.raw_records()
            if base < damage.offset:
                self._report_more(pending, base)
        with log.repairing():
            # The files cannot tell where the segment ends, because the next one may be lost too.
            end = write_entries(files, entries, log.segment_end(damage.offset), peer_id)
        self._counters.log_repairs += 1
        if end < log.offset_end and files.record_at(end) is None:  # the damage goes on
            self._report_more(pending, end)
        return True

    def _report_more(self, pending: _Pending, offset: int) -> None:
        error = pending.error
        self.report(CorruptRecordError(error.path, offset, error.reason), is_needed=False)

    def _former_log(self) -> FormerLog | None:
        raft, origin = self._raft, self._raft.identity.origin
        moved_aside = self._open_former_log(origin)
        return moved_aside or as_former_log(self._log.raw_records(), raft.position, origin)

    def _standing(self, damage: Damage, has_record: bool) -> tuple[int, int]:
        """Return this replica's commit index and `Offer.leader_term`."""
        raft, log = self._raft, self._log
        if raft.role is not Role.LEADER or damage.offset < log.offset_min:
            return raft.commit_index, 0
        files = log.raw_records()
        # The files also lack what is damaged or deleted here, so the log must confirm an absence.
        is_certain = all(
            files.holds(wanted)
            or (wanted.index >= log.first_index and log.term_at(wanted.index) != wanted.term)
            for wanted in (damage.before, damage.after)
            if wanted is not None
        )
        continues = damage.before is not None and files.holds(damage.before)
        is_damaged_here = continues and not has_record and damage.offset < log.offset_end
        return raft.commit_index, raft.term if is_certain and not is_damaged_here else 0


async def remove_released_head(
    log: CommitLog, snapshotter: Snapshotter, maintenance: Maintenance, first: RecordId
) -> None:
    """Remove damaged records that retention has released, from a segment that is still needed.

    `first`, an intact record of the oldest segment, becomes the first of the log.
    Nothing changes if the segment is deleted or truncated meanwhile.

    Raises:
        DiskFullError: There is no space for a snapshot or a new segment.
        OSError: The copy failed.
        DiskFailureError: The log has failed permanently.
    """
    # After a crash, the state is rebuilt from the newest snapshot and the log after it.
    await snapshotter.covering(first.index)
    if (deletion := await log.detach_head(first, maintenance.run)) is not None:
        await maintenance.run(deletion.run)
        logger.warning(
            "deleted a damaged part of the commit log that retention has released; "
            "check this disk: offset_min=%d",
            first.offset,
        )
