"""Atomic replacement of small files that also works on a full disk.

New content is written to a preallocated spare file, which is then renamed over the old file. A
replica with a full disk can therefore still vote, become leader and serve reads.
"""

from __future__ import annotations

import contextlib
import logging
from pathlib import Path

from dledger.errors import DiskFailureError
from store.filesystem import FileSystem

logger = logging.getLogger(__name__)


def read_file(fs: FileSystem, path: Path, bytes_max: int) -> bytes | None:
    """Return the first `bytes_max` bytes of a file, or None if it does not exist."""
    if path.name not in fs.list_directory(path.parent):
        return None
    file = fs.open(path)
    try:
        return fs.read(file, 0, bytes_max)
    finally:
        fs.close(file)


def replace_file(fs: FileSystem, path: Path, data: bytes, capacity_bytes: int) -> None:
    """Replace a file's content atomically. The bytes after `data` are undefined.

    Args:
        fs: The file system.
        path: The file. Its spare has the same name plus `.spare`.
        data: The new content, at most `capacity_bytes` long.
        capacity_bytes: Preallocated size of the spare.

    Raises:
        OSError: The old content is still in place.
        DiskFailureError: The directory sync failed. Either version may survive a power loss.

    Durability: synced on return.
    """
    spare = path.with_name(path.name + ".spare")
    try:
        file = fs.open(spare)
    except FileNotFoundError:
        file = fs.create(spare, capacity_bytes)
    try:
        fs.allocate(file, capacity_bytes)  # a crash may have interrupted its creation
        fs.write(file, 0, [data])
        fs.sync(file)
    finally:
        fs.close(file)
    # The content is synced before the rename. Otherwise a power loss could persist the new name
    # with stale content.
    fs.rename(spare, path)
    try:
        fs.sync_directory(path.parent)
    except OSError as error:
        raise DiskFailureError(f"the new {path.name} could not be made durable: {error}") from error
    # Prepare the next spare now, while the blocks of the replaced file are still free.
    with contextlib.suppress(OSError):
        fs.close(fs.create(spare, capacity_bytes))


def repair_file(fs: FileSystem, path: Path, data: bytes, size_bytes: int) -> None:
    """Call `replace_file` unless the file begins with `data`."""
    if not (read_file(fs, path, size_bytes) or b"").startswith(data):
        replace_file(fs, path, data, size_bytes)
        logger.warning("rewrote a missing or damaged file; check this disk: file=%s", path)
