"""The layout and manifest of a backup.

BACKUP/GROUP/backup.json     the manifest; written last
BACKUP/GROUP/log/            CommitLog segments, in a replica's format
BACKUP/GROUP/snapshots/      snapshots of the state, each with its own manifest
BACKUP/GROUP/archive/N/      earlier generations, each with a manifest, log and snapshots
BACKUP/GROUP/staging/        files of a backup in progress
BACKUP/GROUP/LOCK            locked while a backup is in progress
BACKUP/.GROUP.lock           locked during a whole run, which may copy a broker group repeatedly
"""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from dledger.checksum import crc32
from dledger.errors import StoreError
from dledger.remoting.bodies.membership import GroupConfiguration
from store.durable_io import replace_file

NAME: Final = "backup.json"
VERSION: Final = 1
_CHECKSUM: Final = "checksum"  # the CRC-32 of the other fields, as compact JSON


class SourceFile(msgspec.Struct, frozen=True, array_like=True):
    """The size and modification time (ns) of a source file, used to detect changes."""

    size_bytes: int
    changed_ns: int


class SnapshotFacts(msgspec.Struct, frozen=True):
    """What a backup needs to know about a snapshot.

    Attributes:
        clock_ms: The group clock when the snapshot was taken, or 0 if unknown.
        retained_offset: The physical offset before which the snapshot refers to no message, or
            None if unknown.
        forwarded_ms: When outputs of ack-and-send were last forwarded before it, or 0 if never.
    """

    clock_ms: int = 0
    retained_offset: int | None = None
    forwarded_ms: int = 0


class CommitRange(NamedTuple):
    """The commit indexes that were read just before and just after an instant."""

    low: int
    high: int


class Cut(msgspec.Struct, frozen=True):
    """The entry at which a restore ends by default; see `broker.backup.consistent_cut`.

    Attributes:
        taken_ms: The log up to `index` contains every write acknowledged before this time.
        groups: The broker groups that are cut together. Empty for the copy of a survivor.
        is_archived: An unfinished run has archived the generation that reaches the cut.
    """

    taken_ms: int
    index: int
    groups: list[str]
    is_archived: bool = False


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """The description of one broker group's backup.

    Attributes:
        version: The version of this format.
        cluster_name, broker_name: The names of the cluster and the broker group.
        replica_id: The replica from which the backup was taken.
        taken_ms: The backup contains every write acknowledged before this time.
        configuration: The members of the broker group.
        first_index, last_index, last_term: The range of entries in the log.
        log_end: The physical offset of the end of the log.
        segments: The source file of each segment, by segment name.
        snapshots: The snapshots, by applied index. Released versions did not list them.
        cut: From the latest complete run, if that has copied all broker groups of the cluster.
        earlier_cuts: The index of each earlier cut within this log, by its time.
        copies: The commit index at the start of each copy within this log, by its time. A run
            that ends at a cut records only the cut.
        clock_errors: How far the replicas' clocks differed at least from the time of a copy or a
            cut, by that time. Only differences above `SKEW_MAX_MS` are listed.
        known_groups, known_ms: The cluster's broker groups at the latest finished run; its time.
        retired_ms: The time of the first backup of the cluster that records this one's retirement.
        retentions: The cluster's recent retentions, each with the latest time it may have applied.
    """

    version: int = VERSION
    cluster_name: str
    broker_name: str
    replica_id: str
    taken_ms: int
    configuration: GroupConfiguration
    first_index: int
    last_index: int
    last_term: int
    log_end: int
    segments: dict[str, SourceFile]
    snapshots: dict[int, SnapshotFacts] = {}
    cut: Cut | None = None
    earlier_cuts: dict[int, int] = {}
    copies: dict[int, CommitRange] = {}
    clock_errors: dict[int, int] = {}
    known_groups: list[str] = []
    known_ms: int = 0
    retired_ms: int | None = None
    retentions: dict[int, int] = {}

    @property
    def is_of_survivor(self) -> bool:
        """Whether the replica's broker group had lost its majority."""
        return self.cut is not None and not self.cut.groups

    @property
    def member_ms(self) -> int:
        """The latest time at which the broker group is known to have had a leader in the cluster.

        A survivor may be copied long after the others have continued without it.
        """
        return self.known_ms if self.is_of_survivor else self.taken_ms

    def commit_ranges(self) -> dict[int, CommitRange]:
        """Return the commit index at the time of each copy and each cut within this log."""
        cuts = {at_ms: CommitRange(index, index) for at_ms, index in self.cut_indexes().items()}
        return self.copies | cuts

    def cut_indexes(self) -> dict[int, int]:
        """Return the index of each cut within this log by its time, the latest cut included."""
        if self.cut is None or self.cut.is_archived or not self.cut.groups:
            return self.earlier_cuts
        return self.earlier_cuts | {self.cut.taken_ms: self.cut.index}

    def cut_index_at(self, time_ms: int | None) -> int | None:
        """Return the index of any cut at exactly this time, or without a time the latest cut's."""
        if time_ms is None:
            return None if self.cut is None else self.cut.index
        return self.cut_indexes().get(time_ms)

    def ends_at_cut(self, until_ms: int) -> bool:
        """Return whether a restore to a time ends at the cut, as the other broker groups' do.

        A survivor's cut is not an instant: it includes what arrived during the copy.
        """
        if self.cut is None or not self.cut.groups or self.retired_ms is not None:
            return False
        recorded = self.commit_ranges().get(until_ms)
        if recorded is not None and recorded.low < self.cut.index:  # the clock has gone back since
            return until_ms == self.cut.taken_ms
        return until_ms >= self.cut.taken_ms

    def reaches(self, index: int, earlier: Manifest) -> bool:
        """Return whether this update of an `earlier` copy can be restored to an entry."""
        if self.first_index == 1:
            return index <= self.last_index
        start = max((each for each in self.snapshots if each <= index), default=None)
        if start is None or index > self.last_index:
            return False
        needed = max(
            self.snapshots[start].retained_offset or 0, int(min(earlier.segments, default=0))
        )
        return int(min(self.segments)) <= needed


def read_manifest(directory: Path) -> Manifest | None:
    """Return a directory's manifest, or None if it holds no complete backup.

    Raises:
        StoreError: The manifest is corrupt or has an unsupported version.
    """
    path = directory / NAME
    try:
        text = path.read_bytes()
        found = msgspec.json.decode(text, type=Manifest)
        fields = msgspec.json.decode(text)
    except FileNotFoundError:
        return None
    except (msgspec.DecodeError, UnicodeDecodeError, OSError) as error:
        raise StoreError(f"{path} cannot be read: {error}") from error
    if found.version != VERSION:
        raise StoreError(
            f"{path} has format version {found.version}; this release supports version {VERSION}"
        )
    checksum = fields.pop(_CHECKSUM, None)  # released versions wrote none
    if checksum is not None and checksum != crc32(msgspec.json.encode(fields)):
        raise StoreError(f'{path} is damaged; to use it anyway, set its "{_CHECKSUM}" to null')
    return found


def write_manifest(directory: Path, manifest: Manifest) -> None:
    """Write the manifest, which marks the backup as complete. Durability: synced on return."""
    fields = msgspec.json.decode(msgspec.json.encode(manifest))
    fields[_CHECKSUM] = crc32(msgspec.json.encode(fields))
    text = msgspec.json.format(msgspec.json.encode(fields), indent=2)
    replace_file(directory / NAME, text + b"\n")
