"""What log and state need of a disk on every system: durable names, small files, allocation."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
from pathlib import Path

from dledger.errors import DiskFailureError
from dledger.runtime.private_files import PRIVATE, make_folder
from store.reserved_descriptors import SPARE

NO_SPACE_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
# Other things of which there may be too few for the moment, disk intact.
SHORTAGE_ERRNOS = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM})
_CANNOT_ALLOCATE_ERRNOS = frozenset({errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL})
_ZEROS = bytes(1 << 20)


def open_file(path: Path, flags: int) -> int:
    """Opens a file, with a spare descriptor if there is no other."""
    return SPARE.use(lambda: os.open(path, flags | os.O_CLOEXEC, PRIVATE))


def sync_file(file: int) -> None:
    """Makes content and length durable."""
    full = getattr(fcntl, "F_FULLFSYNC", None)
    if full is not None:
        fcntl.fcntl(file, full)  # macOS, where fsync leaves it in the drive's cache
    else:
        os.fdatasync(file)


def sync_directory(path: Path) -> None:
    """Makes the names in a directory durable."""
    directory = _open_directory(path)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


def allocate(file: int, size_bytes: int) -> None:
    """Extends a file with zeros to at least this length, its space allocated."""
    length = os.fstat(file).st_size
    if hasattr(os, "posix_fallocate") and size_bytes:
        try:
            os.posix_fallocate(file, 0, size_bytes)
        except OSError as error:
            if error.errno not in _CANNOT_ALLOCATE_ERRNOS:
                raise
        else:
            return
    # macOS, and file systems that cannot: it has to be written.
    while length < size_bytes:
        length += os.pwrite(file, _ZEROS[: size_bytes - length], length)


def make_directory(path: Path) -> None:
    """Creates a directory and its parents if missing. Durability: their names are synced."""
    path = path.absolute()
    missing = [level for level in (path, *path.parents) if not level.exists()]
    make_folder(path)
    for level in missing:
        sync_directory(level.parent)
    if not missing:
        # Whoever made it may have died before the sync. Somebody else's parent may be unreadable.
        with contextlib.suppress(PermissionError):
            sync_directory(path.parent)


def write_file(path: Path, data: bytes) -> None:
    """Writes a new file. Durability: its content is synced, its name is not."""
    file = open_file(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    with open(file, "wb") as stream:
        stream.write(data)
        stream.flush()
        sync_file(file)


def replace_file(path: Path, data: bytes) -> None:
    """Replaces a file.

    Raises:
        OSError: The old content still stands.
        DiskFailureError: It is not known which of the two would survive a loss of power.

    Durability: synced on return; after a crash it is the old or the new one.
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
            os.fsync(directory)
        except OSError as error:
            raise DiskFailureError(f"the new {path} could not be made durable: {error}") from error
    finally:
        os.close(directory)


def _open_directory(path: Path) -> int:
    return open_file(path, os.O_RDONLY | os.O_DIRECTORY)
