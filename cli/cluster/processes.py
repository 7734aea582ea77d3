"""Discovery of server processes by command line and working directory.

A server of `dledger up` runs in its own subdirectory of the data directory. That identifies it even
if its pid file was never written or the directory was moved or deleted. This needs Linux's `/proc`;
other systems rely on pid files.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

SERVERS = frozenset({"broker", "nameserver"})  # the modules run with `python -m`
_DELETED = " (deleted)"


@dataclass(frozen=True, kw_only=True)
class ServerProcess:
    """A running server.

    Attributes:
        module: `broker` or `nameserver`.
        folder: The working directory.
        is_orphaned: Whether the working directory was deleted, even if it was created again.
    """

    pid: int
    module: str
    folder: Path
    is_orphaned: bool


def servers_in(directory: Path) -> Iterator[ServerProcess]:
    """Yield the servers running in the subdirectories of a data directory."""
    for entry in Path("/proc").glob("[0-9]*"):
        folder, is_orphaned = _working_folder(int(entry.name))
        if folder is None or folder.parent != directory:
            continue
        for module in SERVERS.intersection(command_line(int(entry.name))):
            yield ServerProcess(
                pid=int(entry.name), module=module, folder=folder, is_orphaned=is_orphaned
            )


def runs_in(pid: int, folder: Path) -> bool:
    """Return whether `folder` is a process's working directory, even if it was deleted."""
    return _working_folder(pid)[0] == folder


def command_line(pid: int) -> list[str]:
    """Return a process's arguments, or [] if it has exited, is a zombie or is unreadable."""
    try:
        raw = Path(f"/proc/{pid}/cmdline").read_bytes()
        return [os.fsdecode(part) for part in raw.split(b"\0") if part]
    except OSError:
        if Path("/proc/self/cmdline").exists():
            return []
    done = subprocess.run(
        ["/bin/ps", "-ww", "-o", "command=", "-p", str(pid)], capture_output=True, check=False
    )
    return os.fsdecode(done.stdout).split()


def _working_folder(pid: int) -> tuple[Path | None, bool]:
    """Return a process's working directory, or None, and whether it was deleted.

    A process in a container may have the same path for a different directory, which yields None.
    """
    link = f"/proc/{pid}/cwd"
    try:
        path, folder = os.readlink(link), os.stat(link)
        is_deleted = folder.st_nlink == 0
        if not is_deleted and not os.path.samestat(folder, os.stat(path)):
            return None, False
    except OSError:
        return None, False
    return Path(path.removesuffix(_DELETED) if is_deleted else path), is_deleted
