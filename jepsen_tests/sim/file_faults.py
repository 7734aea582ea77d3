"""Fault injection for real files: LMDB state, snapshots and markers.

The CommitLog uses a simulated file system. All other files are real, in an in-memory directory, and
the production code opens, renames and removes them directly. A Python audit hook intercepts each of
these calls and may raise. A crash or a full disk can therefore hit any step of a snapshot, an
installation or a startup, and a dead process can no longer change files.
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

# Audit events, each with the index of the argument that names the changed path.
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


class _AuditHook:
    """The audit hook and its current directory and callback; one run at a time."""

    def __init__(self) -> None:
        self.root = ""
        self.called: Called | None = None
        self.is_hooked = False

    def hook(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Invoke the callback if the audit event changes a watched path."""
        # The hook also runs while the interpreter exits, when the module's globals are gone.
        if self.called is None or (at := _EVENTS.get(event)) is None:
            return
        path = arguments[at]
        if event == "open" and not arguments[2] & _WRITING:
            return
        text = os.fspath(path) if isinstance(path, str | os.PathLike) else ""
        if isinstance(text, str) and text.startswith(self.root):
            self.called(event, Path(text))


_audit = _AuditHook()


@contextmanager
def watched(root: Path, called: Called) -> Iterator[None]:
    """Invoke `called` before each change under `root` while the context is active.

    Real disk usage is hidden meanwhile, because replicas exchange it and it is not deterministic.
    """
    if not _audit.is_hooked:
        _audit.is_hooked = True
        sys.addaudithook(_audit.hook)  # audit hooks cannot be removed
    before, state = (_audit.root, _audit.called), vars(lmdb_env)
    allocate, disk_usage = state["allocate"], shutil.disk_usage
    _audit.root, _audit.called = f"{root}{os.sep}", called
    state["allocate"], vars(shutil)["disk_usage"] = _extend, _unknown_usage
    try:
        yield
    finally:
        state["allocate"], vars(shutil)["disk_usage"] = allocate, disk_usage
        _audit.root, _audit.called = before


def _extend(file: int, size_bytes: int) -> None:
    """Extend a file sparsely, which is faster; the simulated disk accounts for space."""
    os.ftruncate(file, max(size_bytes, os.fstat(file).st_size))


def _unknown_usage(path: Path) -> NoReturn:
    """Fail, so that the broker uses the free space of its simulated log disk."""
    raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS), str(path))


@contextmanager
def unwatched() -> Iterator[None]:
    """Suspend the hook so that the harness can change files."""
    before, _audit.called = _audit.called, None
    try:
        yield
    finally:
        _audit.called = before


def needs_space(event: str, path: Path) -> bool:
    """Return whether a change needs free space: it creates a name or grows a file."""
    if event == "os.mkdir":
        return True
    return event == "open" and (path.name == DATA_FILE or not path.exists())


def no_space_error(path: Path) -> OSError:
    """Return the ENOSPC error for a path."""
    return OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))


def intercept_writes(environment: LmdbEnvironment, called: Callable[[], None]) -> None:
    """Invoke `called` before each LMDB write or reservation, which audit hooks miss.

    The callback may raise `DiskFullError` or `PowerLossError`.
    """
    write, reserve = environment.write, environment.reserve

    def guarded(operations: Any, *, bytes_estimate: int) -> None:
        called()
        write(operations, bytes_estimate=bytes_estimate)

    def guarded_reserve(bytes_estimate: int) -> None:
        called()
        reserve(bytes_estimate)

    environment.write = guarded  # type: ignore[method-assign]
    environment.reserve = guarded_reserve  # type: ignore[method-assign]
