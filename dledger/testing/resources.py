"""Ports and directories reserved for a test cluster, with cleanup after crashes."""

from __future__ import annotations

import contextlib
import errno
import os
import random
import shutil
import socket
import stat
import tempfile
from collections.abc import Set
from pathlib import Path

from dledger.runtime import forks
from dledger.runtime.file_locks import try_lock, wait_for_lock
from dledger.runtime.platforms import IS_LINUX

HOST = "127.0.0.1"
_PREFIX = "dledger-test-"
_LOCK = "in-use"
_QUIET_PORTS = range(20_000, 32_000)  # below the ports that outgoing connections get
_ATTEMPTS = 1000


class Ports:
    """Free local ports, reserved until `release`."""

    def __init__(self) -> None:
        self._held: list[socket.socket] = []
        self.taken: set[int] = set()

    def __repr__(self) -> str:
        return f"<Ports held={len(self._held)}>"

    def take(self) -> int:
        """Reserve and return a free port, which a stopped replica can get back."""
        held = _hold_port() if IS_LINUX else _claim_quiet_port()
        self._held.append(held)
        port = int(held.getsockname()[1])
        self.taken.add(port)
        return port

    def release(self) -> None:
        """Release all reserved ports."""
        for held in self._held:
            held.close()
        self._held.clear()
        self.taken.clear()


def _hold_port() -> socket.socket:
    """Return a socket that is bound to a free port but does not listen.

    With SO_REUSEADDR on both sockets, Linux lets a server bind the port, but does not assign it as
    an ephemeral port.
    """
    held = socket.socket()
    held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    held.bind((HOST, 0))
    return held


def _claim_quiet_port() -> socket.socket:
    """Return a UDP socket whose port number is free for TCP and is not an ephemeral port.

    On macOS, a TCP socket would keep the server out too. This one keeps out other test clusters.
    """
    for port in random.SystemRandom().sample(_QUIET_PORTS, _ATTEMPTS):
        claim = socket.socket(type=socket.SOCK_DGRAM)
        try:
            claim.bind((HOST, port))
            with socket.socket() as probe:
                probe.bind((HOST, port))
        except OSError:
            claim.close()
        else:
            return claim
    raise OSError(errno.EADDRINUSE, f"no free port from {_QUIET_PORTS[0]} to {_QUIET_PORTS[-1]}")


class TemporaryDataDirectory:
    """A temporary data directory, locked for the lifetime of its cluster.

    If the test process is killed, the lock is released. The next cluster that the same user starts
    then removes the directory.
    """

    def __init__(self, parent: str | Path | None = None) -> None:
        root = Path(parent) if parent is not None else Path(tempfile.gettempdir())
        remove_orphans(root)
        made = Path(tempfile.mkdtemp(prefix=f".{_PREFIX}", dir=root))
        flags = os.O_RDWR | os.O_CREAT
        self._handle: int | None = os.open(made / _LOCK, flags, 0o600)
        wait_for_lock(self._handle)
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
    directory would stay locked.
    """
    files = _files_in(home)
    for number in map(int, os.listdir("/dev/fd") if os.path.isdir("/dev/fd") else []):
        with contextlib.suppress(OSError):  # the listing's own descriptor is already closed
            status = os.fstat(number)
            is_socket = stat.S_ISSOCK(status.st_mode) and not ports.isdisjoint(_ports_of(number))
            if is_socket or (status.st_dev, status.st_ino) in files:
                forks.release_descriptor(number)


def _files_in(home: Path) -> set[tuple[int, int]]:
    """Return the device and inode number of each file below a directory."""
    found: set[tuple[int, int]] = set()
    for folder, _, names in os.walk(home):
        for name in names:
            with contextlib.suppress(FileNotFoundError):  # the parent's servers keep running
                status = Path(folder, name).stat()
                found.add((status.st_dev, status.st_ino))
    return found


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
        with contextlib.suppress(OSError):  # owned by another user, or being removed
            handle = os.open(path / _LOCK, os.O_RDWR)
            try:
                if try_lock(handle):
                    shutil.rmtree(path)
                    removed.append(path)
            finally:
                os.close(handle)
    return removed
