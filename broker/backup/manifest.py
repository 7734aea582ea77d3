"""What lies in a backup.

BACKUP/GROUP/backup.json     what this module describes; written last
BACKUP/GROUP/log/            segments of the CommitLog, as a replica has them
BACKUP/GROUP/snapshots/      copies of the state, each with its manifest
BACKUP/GROUP/staging/        files of a backup in progress
BACKUP/GROUP/LOCK            locked while a backup is in progress
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec

from dledger.errors import StoreError
from dledger.remoting.bodies.membership import GroupConfiguration
from store.durable_io import replace_file

NAME: Final = "backup.json"
VERSION: Final = 1


class SourceFile(msgspec.Struct, frozen=True, array_like=True):
    """By which a file is known again: its size and when it was changed, in ns."""

    size_bytes: int
    changed_ns: int


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """What a backup of one group holds.

    Attributes:
        version: Of this format.
        cluster_name, broker_name: Of the group.
        replica_id: The replica that it was taken from.
        taken_ms: When; what was acknowledged before is in it.
        configuration: Who belonged to the group.
        first_index, last_index, last_term: What the log holds.
        log_end: Physical offset behind it.
        segments: The segments of the backup by name, each with the file it was copied from.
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


def read_manifest(directory: Path) -> Manifest | None:
    """Returns what a folder holds, None if it is no finished backup.

    Raises:
        StoreError: The file is damaged, or a newer program has written it.
    """
    path = directory / NAME
    try:
        found = msgspec.json.decode(path.read_bytes(), type=Manifest)
    except FileNotFoundError:
        return None
    except (msgspec.DecodeError, OSError) as error:
        raise StoreError(f"{path} cannot be read: {error}") from error
    if found.version != VERSION:
        raise StoreError(f"{path} has version {found.version}; this program knows {VERSION}")
    return found


def write_manifest(directory: Path, manifest: Manifest) -> None:
    """Says that a backup is whole. Durability: synced on return."""
    text = msgspec.json.format(msgspec.json.encode(manifest), indent=2)
    replace_file(directory / NAME, text + b"\n")
