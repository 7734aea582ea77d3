"""The cut of a restored log at a point in time.

Only *dated* entries can end a log at a time: those with messages, those of ack-and-send, whose
outputs may be messages in another broker group, and the leader's periodic readings of its clock.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from typing import NamedTuple

from broker.backup.files import BackupError
from broker.backup.replay import batches
from broker.replicated.command_types import CommandType
from broker.replicated.commands import decode_entry
from broker.replicated.entry_times import time_of
from broker.replicated.fence import SetFenced
from broker.replicated.move_command import MoveBuilder, decode_move, restamped
from dledger.message import stored_physical_offset
from store.log.commit_log import CommitLog
from store.state.snapshots import Snapshots

_NEAR_ENTRIES = 1000


class OutOfReachError(BackupError):
    """A backup cannot be restored to the requested time."""


def is_dated_from(log: CommitLog, index: int) -> bool:
    """Return whether a log has a dated entry at or after an index."""
    return _stored_ms(log, index) is not None


class Departures(NamedTuple):
    """What a part of a log says about broker groups that left the cluster.

    Attributes:
        retired: The index of the first entry at which each other broker group left.
        fences: The changes of this broker group's fence, by index.
    """

    retired: dict[str, int]
    fences: dict[int, SetFenced]

    def learns_of_fence(self, index: int, until_ms: int) -> bool:
        """Return whether entries from an index on say that this one was forgotten by a time."""
        first = next((each for at, each in self.fences.items() if at >= index), None)
        return first is not None and first.is_fenced and first.forgotten_ms <= until_ms


def departures_from(log: CommitLog, index: int) -> Departures:
    """Return the departures in the entries from an index on."""
    found = Departures({}, {})
    for entry in (entry for batch in batches(log, index, log.last_index) for entry in batch):
        if entry.body[0] == CommandType.SET_FENCED:
            found.fences[entry.index] = decode_entry(entry.body)
        elif entry.body[0] == CommandType.REMOVE_DEDUP_PEER:
            found.retired.setdefault(decode_entry(entry.body).name, entry.index)
    found.retired.pop("", None)
    return found


def is_undated(log: CommitLog, first: int, last: int) -> bool:
    """Return whether no time separates two entries, of which the last is not dated."""
    return _stored_ms(log, first) == _stored_ms(log, last)


def cut(log: CommitLog, snapshots: Snapshots, low: int) -> bool:
    """Drop the entries from the index `low` on, and the snapshots that include them.

    Returns:
        Whether the log had such entries.

    Raises:
        OutOfReachError: The log or the snapshots begin after that index.
    """
    snapshots.keep_only(lambda info: info.applied_index < low, warns=False)
    if low <= log.first_index == 1:
        raise OutOfReachError(
            "the backup does not go back to the requested time: if this broker group was added "
            "later, move its folder out of the backup and restore the others"
        )
    if (snapshots.newest is None and log.first_index > 1) or low <= log.first_index:
        raise OutOfReachError(
            "the backup does not go back to the requested time: it has no snapshot from before "
            "the last message up to that time; take backups more often"
        )
    if low > log.last_index:
        return False
    # Messages that were stored earlier may have been moved later, out of segments that are gone.
    with tempfile.TemporaryFile(dir=snapshots.directory) as spool:
        sizes = [spool.write(command) for command in _moves_from(log, low)]
        log.truncate_from(low)
        spool.seek(0)
        for size_bytes in sizes:
            command = restamped(spool.read(size_bytes), log.offset_end + log.record_header_bytes)
            log.append(log.last_index + 1, log.last_term, command)
    return True


def index_after(log: CommitLog, until_ms: int, first: int, last: int) -> int:
    """Return the index after the last entry from `first` to `last` that is dated up to a time.

    Without such an entry, return `first`, or the log's first index if that is greater.
    """
    found = max(first, log.first_index)
    for index, at_ms in dated_entries(log, first, last):
        if at_ms <= until_ms:
            found = index + 1
    return found


def last_dated_index(log: CommitLog, last: int) -> int | None:
    """Return the index of the last dated entry at or before an index, or None."""
    for end in range(min(last, log.last_index), log.first_index - 1, -_NEAR_ENTRIES):
        if dated := [*dated_entries(log, end - _NEAR_ENTRIES + 1, end)]:
            return dated[-1][0]
    return None


def _moves_from(log: CommitLog, first: int) -> Iterator[bytes]:
    """Yield MOVE_MESSAGES commands for the messages that only entries from `first` on contain."""
    for entries in batches(log, first, log.last_index):
        for entry in entries:
            if entry.body[0] == CommandType.MOVE_MESSAGES:
                command = MoveBuilder()
                for _, message in decode_move(entry.body):
                    if stored_physical_offset(message.stored) < log.offset_min:
                        command.add(message)
                if command.count:
                    yield command.encode(0)


def _stored_ms(log: CommitLog, index: int) -> int | None:
    """Return the time of the first dated entry at or after an index, or None."""
    return next((at_ms for _, at_ms in dated_entries(log, index)), None)


def dated_entries(log: CommitLog, first: int, last: int | None = None) -> Iterator[tuple[int, int]]:
    """Yield the index and the time of each dated entry from `first` to `last`, inclusive."""
    last = log.last_index if last is None else min(last, log.last_index)
    for entries in batches(log, max(first, log.first_index), last):
        for entry in entries:
            if (at_ms := time_of(entry.body)) is not None:
                yield entry.index, at_ms
