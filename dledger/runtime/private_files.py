"""Files and folders that only their owner can read, whatever the umask.

What a server keeps holds messages, names of topics and users, and how far somebody has read. So
the product makes its files here, with their mode from the first byte. The umask stays as it is: it
belongs to all threads of a process, which may be an application or its tests.

Folders that exist are left alone. Whoever has opened one to a group, as an administrator, systemd
or Kubernetes do, lets it in up to there; what is made inside is private.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import IO, Any, Final

PRIVATE: Final = 0o600
PUBLIC: Final = 0o644  # certificates, and plans, which only name the files with secrets
_FOLDER: Final = 0o700
_OTHERS: Final = 0o007
_ALL_BUT_OWNER: Final = 0o077


def make_folder(path: Path, *, exist_ok: bool = True) -> None:
    """Creates a folder, and those above it that are missing.

    Raises:
        OSError: It cannot be made.
    """
    try:
        path.mkdir(_FOLDER, exist_ok=exist_ok)
    except FileNotFoundError:
        if path.parent == path:
            raise
        make_folder(path.parent)
        path.mkdir(_FOLDER, exist_ok=exist_ok)


def open_private(path: Path, mode: str, *, encoding: str | None = None) -> IO[Any]:
    """Opens a file to write to; takes it from others if it was open to everybody.

    That was an umask's doing. One that only a group may read was opened to it on purpose: a log,
    say, by the program that rotates logs.

    Raises:
        OSError: It cannot be opened.
    """
    return open(path, mode, encoding=encoding, opener=_open)


def write_file(path: Path, content: bytes, mode: int = PRIVATE) -> None:
    """Writes a file. Not durable, and others may see a part of it: for that is `write_whole`.

    Raises:
        OSError: It cannot be written.
    """
    with open(path, "wb", opener=_open if mode == PRIVATE else partial(os.open, mode=mode)) as file:
        file.write(content)


def write_whole(path: Path, content: bytes, mode: int = PRIVATE) -> None:
    """Writes a file that others see as it was, or whole; from the first byte with its mode.

    Raises:
        OSError: It cannot be written; the old one stays.
    """
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    temporary.unlink(missing_ok=True)
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, PRIVATE)
    try:
        with open(descriptor, "wb") as file:
            if mode != PRIVATE:
                os.fchmod(descriptor, mode)  # whatever the umask: the servers' user has to read it
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise


def is_secret(path: Path) -> bool:
    """Whether nobody else can read a file with a secret.

    One of root's may be open to a group: that is how Kubernetes hands secrets to a service.

    Raises:
        OSError: There is no such file.
    """
    if os.name != "posix":
        return True
    status = path.stat()
    is_handed = status.st_uid == 0 and os.geteuid() != 0
    return not status.st_mode & (_ALL_BUT_OWNER & ~stat.S_IRGRP if is_handed else _ALL_BUT_OWNER)


def narrow(paths: Iterable[Path]) -> None:
    """Takes files and folders, with all that is in them, from everybody but their owner.

    For data of earlier versions. What belongs to somebody else stays as it is, as do links.
    """
    for path in paths:
        _take(path, _ALL_BUT_OWNER)
        for folder, folders, files in os.walk(path):
            for name in (*folders, *files):
                _take(Path(folder, name), _ALL_BUT_OWNER)


def hand_over(path: Path) -> None:
    """Gives what root has made in somebody's folder to him, with all that is in it.

    Root prepares data; a service, which is another user, has to go on with it.
    """
    if os.geteuid() != 0:
        return
    owner = path.parent.stat()
    if owner.st_uid != 0:
        for folder, folders, files in os.walk(path):
            for name in (*folders, *files):
                os.chown(Path(folder, name), owner.st_uid, owner.st_gid, follow_symlinks=False)
        os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


def close_to_others(folder: Path) -> None:
    """Takes a folder of ours from everybody but its owner and its group.

    Earlier versions made it as the umask said; the group may have been let in on purpose.
    """
    _take(folder, _OTHERS)


def _take(path: Path, bits: int) -> None:
    with contextlib.suppress(OSError):  # not ours, gone meanwhile, or on a disk without modes
        mode = path.lstat().st_mode
        if mode & bits and not stat.S_ISLNK(mode):
            path.chmod(stat.S_IMODE(mode) & ~bits)


def _open(path: str, flags: int) -> int:
    descriptor = os.open(path, flags | os.O_CLOEXEC, PRIVATE)
    mode = os.fstat(descriptor).st_mode
    if mode & _OTHERS and stat.S_ISREG(mode):
        with contextlib.suppress(OSError):
            os.fchmod(descriptor, stat.S_IMODE(mode) & ~_ALL_BUT_OWNER)
    return descriptor
