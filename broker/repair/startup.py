"""Repair of damage that keeps a replica from opening its data directory.

The replica cannot know which entries it has acknowledged, so it takes no part in Raft until its log
is whole. It does serve the repair requests of its peers, which may all be in the same state.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Final

from broker.repair.exchange import GIVE_UP_AFTER_S, RETRY_S, Exchange, Outcome, write_entries
from broker.repair.rules import Damage, Offer, follow_leader, follow_peer, proven_entries
from dledger.errors import ConfigError, CorruptRecordError
from dledger.raft.membership import configurations_in
from dledger.raft.repair_only_node import RepairOnlyNode
from dledger.runtime.start_progress import StartProgress
from store.filesystem import FileSystem
from store.log.commit_log import LOCK_NAME
from store.log.config import StoreConfig
from store.log.durable_mark import DurableMark
from store.log.members_file import load_members
from store.log.raw_records import RawRecords
from store.log.record import LogEntry
from store.log.segment import parse_segment_name
from store.log.verify import open_error
from store.log.vote_file import load_vote

logger = logging.getLogger(__name__)

PROGRESS_S: Final = 5.0


async def repair_closed_log(
    error: CorruptRecordError,
    fs: FileSystem,
    directory: Path,
    make_node: Callable[[bytes], RepairOnlyNode],
    retained_offset: Callable[[], int] = lambda: 0,
) -> int:
    """Repair the damage that an attempt to open a log has found. Wait for unreachable peers.

    Args:
        error: The damage.
        fs: The file system.
        directory: The log directory.
        make_node: Builds the connection to the peers from the content of the members file.
        retained_offset: Returns the offset below which retention has released the log.

    Returns:
        The number of repairs. The next attempt to open the log may find further damage.

    Raises:
        CorruptRecordError: `error`, if no peer has a retained record or the damage is in no record.
        ConfigError: The Raft address cannot be bound.
        StoreError: The disk failed.
        ReplicationError: This replica was removed from its broker group, or has missed a
            forced switch, after which its peers have another log.
    """
    path = Path(error.path)
    if path.parent != directory or parse_segment_name(path.name) is None:
        raise error
    try:
        with contextlib.ExitStack() as stack:
            stack.callback(fs.lock(directory / LOCK_NAME).release)
            members = load_members(fs, directory)
            if members is None:
                raise error
            log = _ClosedLog(fs, directory, make_node(members), retained_offset)
            return await log.repair(error)
    except OSError as failure:
        raise open_error(directory, failure) from failure


class _ClosedLog:
    """The repair of one damaged range of a log that is locked, but not open."""

    def __init__(
        self,
        fs: FileSystem,
        directory: Path,
        node: RepairOnlyNode,
        retained_offset: Callable[[], int],
    ) -> None:
        self._node = node
        self._retained_offset = cache(retained_offset)  # it opens the state
        self._files = RawRecords(fs, directory, StoreConfig().record_bytes_max)
        self._exchange = Exchange(node, lambda: self._files, lambda _damage, _has_record: (0, 0))
        vote = load_vote(fs, directory)
        self._term = None if vote is None else vote.term
        self._synced_offset = DurableMark.peek(fs, directory) or 0
        self._damage: Damage | None = None  # what is left to repair

    async def repair(self, error: CorruptRecordError) -> int:
        offset, files = error.physical_offset, self._files
        is_intact = files.record_at(offset) is not None  # the files do not fit together
        has_segments = files.covers(offset) or files.next_base(offset) is not None
        if is_intact or not has_segments or not self._node.peer_ids():
            raise error
        logger.error(
            "found damage in the commit log, and cannot start until a peer has sent a copy: "
            "file=%s physical_offset=%d reason=%s",
            error.path,
            offset,
            error.reason.value,
        )
        self._damage = Damage(offset, files.intact_before(offset), files.intact_after(offset))
        try:
            try:
                await self._node.start()
            except OSError as failure:
                address = self._node.identity.raft_address
                raise ConfigError("raft_address", address, f"cannot listen: {failure}") from failure
            return await self._ask_until_repaired(error)
        finally:
            await self._node.stop()

    async def _ask_until_repaired(self, error: CorruptRecordError) -> int:
        loop, count = asyncio.get_running_loop(), 0
        progress = StartProgress("waiting for a peer to repair the log", 1, PROGRESS_S)
        give_up_at = loop.time() + GIVE_UP_AFTER_S
        while self._damage is not None:
            outcome = await self._exchange.ask(self._damage, self._use)
            # Only a record that is still needed is worth waiting for a peer that is down.
            if outcome is Outcome.REPAIRED or (outcome is Outcome.UNANSWERED and self._is_needed()):
                give_up_at = loop.time() + GIVE_UP_AFTER_S
            if outcome is Outcome.REPAIRED:
                count += 1
            elif self._node.refusal is not None:
                raise self._node.refusal
            elif loop.time() >= give_up_at:
                if not self._skip_if_released(self._damage):
                    raise error
                give_up_at = loop.time() + GIVE_UP_AFTER_S
                count += self._damage is None
            else:
                await asyncio.sleep(RETRY_S)
            progress.advance(0)
        return count

    def _is_needed(self) -> bool:
        return self._damage is None or self._damage.offset >= self._retained_offset()

    def _skip_if_released(self, damage: Damage) -> bool:
        """Delete a damaged part of the log that retention has released. Return False if it has not.

        The peers have deleted it already. This is the last resort, because the snapshot may not
        cover these entries, and the state then has no copy until the next snapshot. If the damage
        includes the first retained record, that is what must be repaired first.
        """
        files, retained = self._files, self._retained_offset()
        if damage.offset >= retained:
            return False
        end = min(files.next_base(damage.offset) or retained, retained)
        if end != files.next_base(damage.offset) and files.record_at(end) is None:
            self._damage = Damage(end, None, files.intact_after(end))
            return True
        files.remove_before(end)
        self._damage = None
        logger.warning(
            "deleted a damaged part of the commit log that retention has released; "
            "check this disk: physical_offset=%d offset_min=%d",
            damage.offset,
            end,
        )
        return True

    def _use(self, peer_id: str, offer: Offer) -> bool:
        """Act on an offer. Return whether it has changed the log."""
        damage, files = self._damage, self._files
        assert damage is not None
        entries = proven_entries(damage, offer, 0, files.read)
        if not entries:
            if self._term is None:
                return False
            decision = follow_leader(damage, offer, self._term, self._may_have_had)
            if decision is None:
                decision = follow_peer(damage, offer, self._term, self._may_have_had)
            if decision is None:
                return False
            if isinstance(decision, int):
                self._truncate(damage, decision, peer_id)
                return True
            # The peer's records may be of other sizes, and no later segment has a record.
            files.remove_segments_after(damage.offset)
            entries = decision
        files.cover(damage.offset, sum(len(entry.record) for entry in entries))
        end = write_entries(files, entries, files.next_base(damage.offset), peer_id)
        limit = self._synced_offset if damage.after is None else damage.after.offset
        self._damage = Damage(end, files.intact_before(end), damage.after) if end < limit else None
        return True

    def _truncate(self, damage: Damage, offset: int, peer_id: str) -> None:
        logger.warning(
            "discarding uncommitted log entries at or after the damage, which a peer's log "
            "overrules: physical_offset=%d peer=%s",
            offset,
            peer_id,
        )
        self._files.truncate(offset)
        self._synced_offset = min(self._synced_offset, offset)
        is_left = damage.offset < self._synced_offset
        self._damage = damage._replace(after=None) if is_left else None

    def _may_have_had(self, entry: LogEntry) -> bool:
        """Return False if the entry's term or configuration, which are stored first, is unknown."""
        return entry.term <= (self._term or 0) and all(
            map(self._node.has_stored, configurations_in([entry]))
        )
