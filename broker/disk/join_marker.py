"""The join file, which prepares a data directory to join an existing broker group.

    DATA/join        JSON: this replica's identity, and the membership as reported by the leader
    DATA/rejoin      the same, while the replica's former data has yet to be moved aside

The commands that add, rebuild or restore a replica write the file. It gives the identity only while
the log is new; afterwards the log's own files do. Any previous data stays in `DATA/old-<time>/`
until an operator removes it.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec

from broker.disk.install_marker import DONE_MARKER, MARKER
from dledger.checksum import crc32
from dledger.errors import StoreError
from dledger.remoting.bodies.membership import GroupConfiguration
from dledger.runtime.private_files import chown_to_parent, make_folder
from store.durable_io import make_directory, replace_file, sync_directory
from store.state.lmdb_env import store_errors

JOIN_FILE: Final = "join"
REJOIN_FILE: Final = "rejoin"
STAGING: Final = "staging"  # where a restore builds the data, and a backup its new files
# The entries of a data directory that hold a replica's data.
DATA_NAMES: Final = ("log", "state", "snapshots", MARKER, DONE_MARKER, JOIN_FILE)


class FormerData(msgspec.Struct, frozen=True):
    """The data in `old-<stamp>/`, of whose log a forced switch kept the entries up to an index.

    It has a checksum, because a higher index would pass lost entries off as committed ones.
    """

    stamp: str
    kept_index: int
    checksum: int = 0

    @classmethod
    def of(cls, stamp: str, kept_index: int) -> FormerData:
        """Return an instance with a valid checksum."""
        return cls(stamp, kept_index, crc32(f"{stamp} {kept_index}".encode()))

    @property
    def is_intact(self) -> bool:
        """Whether the checksum is valid."""
        return self == self.of(self.stamp, self.kept_index)


class Joining(msgspec.Struct, frozen=True):
    """The identity and membership with which a replica joins an existing broker group."""

    replica_id: str
    incarnation: int
    configuration: GroupConfiguration
    has_started: bool = False  # if so, the members file has replaced this one
    former: FormerData | None = None


def read_joining(directory: Path, name: str = JOIN_FILE) -> Joining | None:
    """Return the contents of a data directory's join file, or None if there is none.

    Raises:
        StoreError: The file is corrupt.
    """
    try:
        data = (directory / name).read_bytes()
    except FileNotFoundError:
        return None
    try:
        return msgspec.json.decode(data, type=Joining)
    except msgspec.DecodeError as error:
        raise StoreError(
            f"{directory / name} is damaged: {error}; this replica must be rebuilt"
        ) from error


def aside_directory(directory: Path, stamp: str) -> Path:
    """Return where `move_aside` puts the data."""
    return directory / f"old-{stamp}"


def move_aside(directory: Path, stamp: str) -> Path | None:
    """Move a replica's data to `old-<stamp>/` and return that path, or None if it has none.

    The data must not be in use. An interrupted call can be repeated.
    """
    found = [directory / name for name in (*DATA_NAMES, STAGING) if (directory / name).exists()]
    if not found:
        return None
    aside = aside_directory(directory, stamp)
    with store_errors(directory):
        make_folder(aside)
        chown_to_parent(aside)
        for path in found:
            path.rename(aside / path.name)
        sync_directory(aside)
        sync_directory(directory)
    return aside


def write_joining(directory: Path, joining: Joining) -> None:
    """Write the join file into an empty data directory. Durability: synced on return."""
    is_new = not directory.exists()
    with store_errors(directory):
        make_directory(directory)
        (directory / REJOIN_FILE).unlink(missing_ok=True)  # its incarnation is outdated
        replace_file(directory / JOIN_FILE, msgspec.json.encode(joining))
        chown_to_parent(directory if is_new else directory / JOIN_FILE)


def begin_rejoining(directory: Path, joining: Joining, former: FormerData) -> None:
    """Record the identity with which a replica starts anew. Durability: synced on return."""
    joining = msgspec.structs.replace(joining, former=former)
    with store_errors(directory):
        replace_file(directory / REJOIN_FILE, msgspec.json.encode(joining))


def finish_rejoining(directory: Path) -> Path | None:
    """Complete `begin_rejoining`, if it was called. Return where the former data was moved."""
    joining = read_joining(directory, REJOIN_FILE)
    if joining is None or joining.former is None:
        return None
    aside = move_aside(directory, joining.former.stamp)
    with store_errors(directory):
        (directory / REJOIN_FILE).rename(directory / JOIN_FILE)
        sync_directory(directory)
    return aside


def record_start(directory: Path) -> None:
    """Record in the join file, if any, that it must not give its identity to another log.

    Raises:
        StoreError: The file is corrupt or cannot be written.
    """
    joining = read_joining(directory)
    if joining is not None and not joining.has_started:
        write_joining(directory, msgspec.structs.replace(joining, has_started=True))
