"""Ports and directories reserved for a test cluster, with cleanup after crashes."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import socket
import sys
import tempfile
from collections.abc import Set
from pathlib import Path

from dledger.runtime import forks

HOST = "127.0.0.1"
_PREFIX = "dledger-test-"
_LOCK = "in-use"


class Ports:
    """Free local ports, reserved until `release`."""

    def __init__(self) -> None:
        self._held: list[socket.socket] = []
        self.taken: set[int] = set()

    def __repr__(self) -> str:
        return f"<Ports held={len(self._held)}>"

    def take(self) -> int:
        """Reserve and return a free port."""
        held = socket.socket()
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind((HOST, 0))
        port = int(held.getsockname()[1])
        self.taken.add(port)
        if sys.platform == "linux":
            # Keep the socket bound but not listening. With SO_REUSEADDR on both sockets, Linux lets
            # the server bind the port but does not assign it as an ephemeral port. A stopped
            # replica can therefore get its port back.
            self._held.append(held)
        else:
            held.close()
        return port

    def release(self) -> None:
        """Release all reserved ports."""
        for held in self._held:
            held.close()
        self._held.clear()
        self.taken.clear()


class TemporaryDataDirectory:
    """A temporary data directory, locked for the lifetime of its cluster.

    If the test process is killed, the lock is released. The next cluster that the same user starts
    then removes the directory.
    """

    def __init__(self, parent: str | Path | None = None) -> None:
        root = Path(parent) if parent is not None else Path(tempfile.gettempdir())
        remove_orphans(root)
        made = Path(tempfile.mkdtemp(prefix=f".{_PREFIX}", dir=root))
        flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
        self._handle: int | None = os.open(made / _LOCK, flags, 0o600)
        fcntl.flock(self._handle, fcntl.LOCK_EX)
        # Rename only after locking, so that `remove_orphans` never finds it unlocked.
        self.path = made.rename(root / made.name[1:])

    def __repr__(self) -> str:
        return f"<TemporaryHome {self.path}>"

    def remove(self) -> None:
        """Delete the directory. Calling this again has no effect."""
        if self._handle is not None:
            shutil.rmtree(self.path, ignore_errors=True)
            os.close(self._handle)
            self._handle = None


def release_server_descriptors(ports: Set[int], home: Path) -> None:
    """Release the servers' sockets and files that a forked child inherited.

    Otherwise, for as long as the child lives, peers would not notice a killed replica and its
    directory would stay locked. This needs Linux's /proc and does nothing elsewhere.
    """
    descriptors = Path("/proc/self/fd")
    for entry in list(descriptors.iterdir()) if descriptors.is_dir() else []:
        with contextlib.suppress(OSError):  # the listing's own descriptor is already closed
            what, number = str(entry.readlink()), int(entry.name)
            is_socket = what.startswith("socket:") and not ports.isdisjoint(_ports_of(number))
            if is_socket or what.startswith(f"{home}/"):
                forks.release_descriptor(number)


def _ports_of(descriptor: int) -> set[int]:
    """Return the local and remote port of a socket."""
    found: set[int] = set()
    with socket.socket(fileno=os.dup(descriptor)) as either:
        if either.family == socket.AF_INET:
            found.add(either.getsockname()[1])
            with contextlib.suppress(OSError):  # a listening socket has no peer
                found.add(either.getpeername()[1])
    return found


def remove_orphans(root: Path) -> list[Path]:
    """Delete the directories of clusters whose processes have exited, and return their paths."""
    removed: list[Path] = []
    for path in root.glob(f"{_PREFIX}*"):
        with contextlib.suppress(OSError):  # in use, owned by another user, or being removed
            handle = os.open(path / _LOCK, os.O_RDWR | os.O_CLOEXEC)
            try:
                fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(path)
                removed.append(path)
            finally:
                os.close(handle)
    return removed
