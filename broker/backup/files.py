"""File operations that backup and restore share."""

from __future__ import annotations

import os
from contextlib import closing
from datetime import datetime
from pathlib import Path
from typing import Final

from broker.backup.manifest import SnapshotFacts
from broker.replicated.group_clock import snapshot_clock_ms
from broker.replicated.pending_outputs import snapshot_forwarded_ms
from dledger.errors import StoreError
from dledger.runtime.private_files import open_private
from store.durable_io import make_directory, sync_directory, sync_file
from store.log.record import HEADER, HEADER_BYTES
from store.state import keys
from store.state.lmdb_env import ReadOnlyFile

STEP_BYTES: Final = 4 * 1024 * 1024


class BackupError(StoreError):
    """A backup cannot be taken or restored."""

    definite = True


def group_folders(root: Path) -> list[Path]:
    """Return the folders of the broker groups in a backup, also those of unfinished copies."""
    # The backup may be at the top of a volume, where only root may enter lost+found.
    folders = (path for path in root.iterdir() if path.name != "lost+found")
    return sorted(path for path in folders if (path / "log").is_dir())


def moment_text(time_ms: int) -> str:
    """Format a time in the local time zone, as `restore --until` accepts it."""
    return datetime.fromtimestamp(time_ms / 1000).astimezone().isoformat(timespec="milliseconds")


def copy_file(source: Path, target: Path, size_bytes: int | None = None) -> None:
    """Copy a file or its first bytes, skipping runs of zeros. Durability: content is synced."""
    left = source.stat().st_size if size_bytes is None else size_bytes
    with source.open("rb") as old, open_private(target, "wb") as new:
        while left and (data := old.read(min(left, STEP_BYTES))):
            if data == bytes(len(data)):  # usually the preallocated end of the active segment
                new.seek(len(data), os.SEEK_CUR)
            else:
                new.write(data)
            left -= len(data)
        new.truncate()
        new.flush()
        sync_file(new.fileno())


def copy_snapshot(source: Path, target: Path) -> None:
    """Copy a snapshot's directory. Durability: synced on return, including its name."""
    make_directory(target)
    for path in source.iterdir():
        copy_file(path, target / path.name)
    sync_directory(target)


def read_first_index(segment: Path) -> int:
    """Return the index in a segment's first header, which is not verified."""
    with segment.open("rb") as file:
        header = file.read(HEADER_BYTES)
    if len(header) < HEADER_BYTES:
        raise BackupError(f"{segment} is damaged: it holds no record")
    return int(HEADER.unpack(header)[5])


def read_facts(data_file: Path) -> SnapshotFacts:
    """Describe a snapshot whose data file has been verified."""
    with closing(ReadOnlyFile(data_file)) as file:
        retained = file.get(keys.RETAINED_KEY, "meta")
        return SnapshotFacts(
            clock_ms=snapshot_clock_ms(file) or 0,
            retained_offset=0 if retained is None else keys.RETAINED.unpack(retained)[0],
            forwarded_ms=snapshot_forwarded_ms(file),
        )
