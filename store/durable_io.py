"""Portable primitives for syncing, allocating and atomically replacing files."""

from __future__ import annotations

import contextlib
import errno
import os
import sys
from collections.abc import Callable
from pathlib import Path

from dledger.errors import DiskFailureError
from dledger.runtime.private_files import PRIVATE, make_folder
from store.reserved_descriptors import RESERVED_DESCRIPTORS

if sys.platform != "win32":
    import fcntl

NO_SPACE_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
# Transient shortages of descriptors or memory. They do not indicate a disk failure.
SHORTAGE_ERRNOS = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM})
_CANNOT_ALLOCATE_ERRNOS = frozenset({errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL})
_ZEROS = bytes(1 << 20)
_flushes_drive = True


def skip_drive_flushes() -> None:
    """Let syncs on macOS stop at the drive's cache, which a power loss erases.

    Only for the test cluster, which has a private copy of this module and temporary data. A flush
    takes tens of milliseconds, so that a few in a row would exceed its election timeout.
    """
    global _flushes_drive
    _flushes_drive = False


def open_file(path: Path, flags: int) -> int:
    """Open a file, using a reserved descriptor if the process has run out."""
    return RESERVED_DESCRIPTORS.use(lambda: os.open(path, flags | os.O_CLOEXEC, PRIVATE))


def sync_file(file: int) -> None:
    """Make the file's content and length durable."""
    _sync(file, getattr(os, "fdatasync", os.fsync))


def _sync(file: int, plain_sync: Callable[[int], None]) -> None:
    full = getattr(fcntl, "F_FULLFSYNC", None)
    if full is not None and _flushes_drive:
        fcntl.fcntl(file, full)  # on macOS, fsync does not flush the drive's cache
    else:
        plain_sync(file)


def sync_directory(path: Path) -> None:
    """Make the directory's entries durable."""
    directory = _open_directory(path)
    try:
        _sync(directory, os.fsync)
    finally:
        os.close(directory)


def allocate(file: int, size_bytes: int) -> None:
    """Extend a file with zeros to at least `size_bytes` and allocate its blocks."""
    length = os.fstat(file).st_size
    if hasattr(os, "posix_fallocate") and size_bytes:
        try:
            os.posix_fallocate(file, 0, size_bytes)
        except OSError as error:
            if error.errno not in _CANNOT_ALLOCATE_ERRNOS:
                raise
        else:
            return
    # Fallback for macOS and for file systems without fallocate: write the zeros.
    while length < size_bytes:
        length += os.pwrite(file, _ZEROS[: size_bytes - length], length)


def make_directory(path: Path) -> None:
    """Create a directory and any missing parents, and sync their directory entries."""
    path = path.absolute()
    missing = [level for level in (path, *path.parents) if not level.exists()]
    make_folder(path)
    for level in missing:
        sync_directory(level.parent)
    if not missing:
        # An earlier process may have crashed between mkdir and the sync, so sync again. The parent
        # may belong to another user and be unreadable.
        with contextlib.suppress(PermissionError):
            sync_directory(path.parent)


def write_file(path: Path, data: bytes) -> None:
    """Write a new file and sync its content, but not its directory entry."""
    file = open_file(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    with open(file, "wb") as stream:
        stream.write(data)
        stream.flush()
        sync_file(file)


def replace_file(path: Path, data: bytes) -> None:
    """Replace a file atomically.

    Raises:
        OSError: The old content is still in place.
        DiskFailureError: The directory sync failed. Either version may survive a power loss.

    Durability: synced on return. A crash leaves either the old or the new content.
    """
    temporary = path.with_name(path.name + ".new")
    directory = _open_directory(path.parent)
    try:
        try:
            write_file(temporary, data)
            temporary.replace(path)
        except OSError:
            temporary.unlink(missing_ok=True)
            raise
        try:
            _sync(directory, os.fsync)
        except OSError as error:
            raise DiskFailureError(f"the new {path} could not be made durable: {error}") from error
    finally:
        os.close(directory)


def _open_directory(path: Path) -> int:
    return open_file(path, os.O_RDONLY | os.O_DIRECTORY)
