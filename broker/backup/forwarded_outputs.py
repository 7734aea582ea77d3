"""Recovery of the outputs of ack-and-send that the backups of other broker groups may lack.

A restore to a point in time cuts each log by its own leaders' clocks. One log can therefore say
that an output was forwarded, while the log of its broker group ends before it arrived. So the
outputs that were forwarded just before that time become pending again. Those that did arrive have
their ids, and are not stored twice.

The result depends only on one broker group's backup and the time, so all replicas get the same log.
"""

from __future__ import annotations

from itertools import groupby, takewhile
from typing import Final

from broker.backup.files import BackupError, moment_text
from broker.backup.manifest import Manifest
from broker.backup.point_in_time import OutOfReachError
from broker.backup.replay import Replay, batches
from broker.replicated import pending_outputs
from broker.replicated.command_types import CommandType
from broker.replicated.commands import decode_entry, encode_entry
from broker.replicated.pending_outputs import CompleteInput, Destination, OutputsForwarded
from broker.replicated.state_machine import Entry
from store.log.commit_log import CommitLog

SKEW_MAX_MS: Final = 2000  # between the wall clocks of the leaders


class UnknownCopyTimeError(BackupError):
    """A backup does not say how far the backups of the other broker groups reach."""

    def __init__(self, broker_name: str) -> None:
        super().__init__(
            f"{broker_name} has sent outputs of ack-and-send to other broker groups, whose backups "
            "may lack them, because no single run of `dledger backup` has copied all broker groups"
        )


def last_usable_index(manifest: Manifest, until_ms: int | None) -> int:
    """Return the index up to which a snapshot has the outputs that a restore to a time resends.

    Raises:
        UnknownCopyTimeError: The time is None, and outputs were forwarded.
        OutOfReachError: The backup no longer has these outputs.
    """
    times = {index: facts.forwarded_ms for index, facts in manifest.snapshots.items()}
    if not any(times.values()):
        return manifest.last_index
    if until_ms is None:
        raise UnknownCopyTimeError(manifest.broker_name)
    early = [index for index, at_ms in times.items() if at_ms <= until_ms - SKEW_MAX_MS]
    if early or manifest.first_index == 1:
        return max(early, default=0)
    raise OutOfReachError(
        "the backup no longer has the outputs of ack-and-send from the requested time: choose "
        f"{moment_text(min(times.values()) + SKEW_MAX_MS)} or later"
    )


def has_forwarded(log: CommitLog, first: int, until_ms: int) -> bool:
    """Return whether the entries from `first` on delete outputs that must be sent again."""
    entries = (entry for batch in batches(log, first, log.last_index) for entry in batch)
    return any(_is_recent(entry, until_ms) for entry in entries)


def resend(replay: Replay, until_ms: int) -> None:
    """Append entries that make the outputs forwarded just before a time pending, in order."""
    rows, destinations = replay.store.rows, set[Destination]()
    for batch in replay.unapplied():
        for is_recent, entries in groupby(batch, lambda entry: _is_recent(entry, until_ms)):
            if not is_recent:
                replay.apply([*entries])
                continue
            for entry in entries:
                command: OutputsForwarded = decode_entry(entry.body)
                destinations.add(command.destination)
                _append_sets(replay, command.destination, command.number)
                replay.apply([entry])
    # The outputs that are still pending move behind the older ones.
    newest = pending_outputs.counts(rows)[0]
    for destination in sorted(destinations):
        _append_sets(replay, destination, newest)
        replay.append(encode_entry(OutputsForwarded(destination, newest)))


def _append_sets(replay: Replay, destination: Destination, last: int) -> None:
    """Append an entry that adds a copy of each pending set, up to the number `last`."""
    waiting = pending_outputs.sets(replay.store.rows, destination)
    for _, data in takewhile(lambda each: each[0] <= last, waiting):
        pieces = pending_outputs.attached_outputs(destination, data)
        replay.append(encode_entry(CompleteInput(0, pieces)))


def _is_recent(entry: Entry, until_ms: int) -> bool:
    if entry.body[0] != CommandType.OUTPUTS_FORWARDED:
        return False
    command: OutputsForwarded = decode_entry(entry.body)
    return command.wall_ms > max(0, until_ms - SKEW_MAX_MS)
