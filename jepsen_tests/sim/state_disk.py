"""The real part of a machine's disk: LMDB state, snapshots and markers, in a directory in memory.

What the CommitLog writes goes to a simulated file system. The rest is made of small files which the
product opens, renames and removes itself, so the faults of the machine's disk have to come between
it and the operating system: Python tells an audit hook of each such call before it is made, and the
hook may raise. So a crash point or a full disk can hit any step of an installation, of a snapshot
or of a start, and a process that is dead changes nothing any more.
"""

from __future__ import annotations

import errno
import os
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NoReturn

from store.state import lmdb_env
from store.state.lmdb_env import DATA_FILE, LmdbEnvironment

# Event, and which of its arguments is the path that changes.
_EVENTS: Final = {
    "open": 0,
    "os.mkdir": 0,
    "os.rename": 1,
    "os.remove": 0,
    "os.rmdir": 0,
    "shutil.rmtree": 0,
}
_WRITING: Final = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC

Called = Callable[[str, Path], None]


class _Gate:
    """Who is asked before something below a directory changes; one run at a time has one."""

    def __init__(self) -> None:
        self.root = ""
        self.called: Called | None = None
        self.is_hooked = False

    def hook(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Is told by Python of everything that may be worth it."""
        at = _EVENTS.get(event)
        if at is None or self.called is None:
            return
        path = arguments[at]
        if event == "open" and not arguments[2] & _WRITING:
            return
        text = os.fspath(path) if isinstance(path, str | os.PathLike) else ""
        if isinstance(text, str) and text.startswith(self.root):
            self.called(event, Path(text))


_gate = _Gate()


@contextmanager
def watched(root: Path, called: Called) -> Iterator[None]:
    """Has every change below a directory announced, for the time of the block.

    How full the real disk is stays hidden meanwhile: replicas tell each other, and it is no seed's.
    """
    if not _gate.is_hooked:
        _gate.is_hooked = True
        sys.addaudithook(_gate.hook)  # for good: there is no way to remove one
    before, state = (_gate.root, _gate.called), vars(lmdb_env)
    allocate, disk_usage = state["allocate"], shutil.disk_usage
    _gate.root, _gate.called = f"{root}{os.sep}", called
    state["allocate"], vars(shutil)["disk_usage"] = _extend, _unknown_usage
    try:
        yield
    finally:
        state["allocate"], vars(shutil)["disk_usage"] = allocate, disk_usage
        _gate.root, _gate.called = before


def _extend(file: int, size_bytes: int) -> None:
    """Extends a file but takes no space, which is faster: a simulated disk says what is full."""
    os.ftruncate(file, max(size_bytes, os.fstat(file).st_size))


def _unknown_usage(path: Path) -> NoReturn:
    """Fails, so that a broker reckons with what the simulated disk of its log says."""
    raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS), str(path))


@contextmanager
def unwatched() -> Iterator[None]:
    """Lets the harness itself change files."""
    before, _gate.called = _gate.called, None
    try:
        yield
    finally:
        _gate.called = before


def needs_room(event: str, path: Path) -> bool:
    """Whether a full disk hinders a change: new names and longer files, not what is overwritten."""
    if event == "os.mkdir":
        return True
    return event == "open" and (path.name == DATA_FILE or not path.exists())


def no_room(path: Path) -> OSError:
    """Returns what the operating system says then."""
    return OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))


def guard(environment: LmdbEnvironment, called: Callable[[], None]) -> None:
    """Has `called` before each write transaction, whose pages no audit hook sees.

    It may raise `DiskFullError`, as when the file has to grow just then, or `PowerLossError`.
    """
    write = environment.write

    def guarded(operations: Any, *, bytes_estimate: int) -> None:
        called()
        write(operations, bytes_estimate=bytes_estimate)

    environment.write = guarded  # type: ignore[method-assign]
