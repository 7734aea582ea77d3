"""Creation of files and directories that only their owner can read, regardless of the umask.

Server data includes messages, topic and user names, and consumer offsets, so files are created with
restricted permissions. The umask is not changed, because it is shared by all threads of the
process, which may be an application or its tests.

Existing directories keep their mode. An administrator, systemd or Kubernetes may have granted a
group access to one; new files inside it are still private.

Windows has no such modes. There, a file inherits the access rules of its directory.
"""

from __future__ import annotations

import contextlib
import os
import stat
import sys
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import IO, Any, Final

PRIVATE: Final = 0o600
PUBLIC: Final = 0o644  # for certificates and cluster plans, which contain no secrets
_FOLDER: Final = 0o700
_OTHERS: Final = 0o007
_ALL_BUT_OWNER: Final = 0o077


def make_folder(path: Path, *, exist_ok: bool = True) -> None:
    """Create a private directory and any missing parents.

    Raises:
        OSError: A directory cannot be created.
    """
    try:
        path.mkdir(_FOLDER, exist_ok=exist_ok)
    except FileNotFoundError:
        if path.parent == path:
            raise
        make_folder(path.parent)
        path.mkdir(_FOLDER, exist_ok=exist_ok)


def open_private(path: Path, mode: str, *, encoding: str | None = None) -> IO[Any]:
    """Open a file for writing. If it is world-accessible, restrict it to its owner.

    World access is assumed to be an accident of the umask. If only the file's Unix group has
    access, the mode is unchanged, because tools such as logrotate set that deliberately.

    Raises:
        OSError: The file cannot be opened.
    """
    return open(path, mode, encoding=encoding, opener=_open)


def write_file(path: Path, content: bytes, mode: int = PRIVATE) -> None:
    """Write a file, neither atomically nor durably. See `write_atomic`.

    Raises:
        OSError: The file cannot be written.
    """
    with open(path, "wb", opener=_open if mode == PRIVATE else partial(os.open, mode=mode)) as file:
        file.write(content)


def write_atomic(path: Path, content: bytes, mode: int = PRIVATE) -> None:
    """Replace a file atomically. The mode is set before any content is written.

    Raises:
        OSError: The file cannot be written. The old file is unchanged.
    """
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    temporary.unlink(missing_ok=True)
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, PRIVATE)
    try:
        with open(descriptor, "wb") as file:
            if sys.platform != "win32" and mode != PRIVATE:
                # ignore the umask: the server's user must be able to read it
                os.fchmod(descriptor, mode)
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise


def is_secret(path: Path) -> bool:
    """Return whether a file's permissions are strict enough for a secret.

    A file owned by root may be group-readable, which is how Kubernetes mounts secrets.

    Raises:
        OSError: The file does not exist.
    """
    if sys.platform == "win32":
        return True
    status = path.stat()
    is_handed = status.st_uid == 0 and os.geteuid() != 0
    return not status.st_mode & (_ALL_BUT_OWNER & ~stat.S_IRGRP if is_handed else _ALL_BUT_OWNER)


def make_private(paths: Iterable[Path]) -> None:
    """Recursively remove group and world permissions, for data written by earlier versions.

    Symbolic links and files of other users are skipped.
    """
    for path in paths:
        _clear_mode_bits(path, _ALL_BUT_OWNER)
        for folder, folders, files in os.walk(path):
            for name in (*folders, *files):
                _clear_mode_bits(Path(folder, name), _ALL_BUT_OWNER)


def chown_to_parent(path: Path) -> None:
    """If running as root, recursively give `path` the owner of its parent directory.

    This lets a service user take over data that root has prepared.
    """
    if sys.platform == "win32" or os.geteuid() != 0:
        return
    owner = path.parent.stat()
    if owner.st_uid != 0:
        for folder, folders, files in os.walk(path):
            for name in (*folders, *files):
                os.chown(Path(folder, name), owner.st_uid, owner.st_gid, follow_symlinks=False)
        os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


def close_to_others(folder: Path) -> None:
    """Remove world permissions from a directory.

    Earlier versions of dledger created directories with the umask's permissions. Access for the
    directory's Unix group is unchanged, as it may be deliberate.
    """
    _clear_mode_bits(folder, _OTHERS)


def _clear_mode_bits(path: Path, bits: int) -> None:
    with contextlib.suppress(OSError):  # not ours, deleted, or no permission support
        mode = path.lstat().st_mode
        if mode & bits and not stat.S_ISLNK(mode):
            path.chmod(stat.S_IMODE(mode) & ~bits)


def _open(path: str, flags: int) -> int:
    descriptor = os.open(path, flags, PRIVATE)
    mode = os.fstat(descriptor).st_mode
    if sys.platform != "win32" and mode & _OTHERS and stat.S_ISREG(mode):
        with contextlib.suppress(OSError):
            os.fchmod(descriptor, stat.S_IMODE(mode) & ~_ALL_BUT_OWNER)
    return descriptor
