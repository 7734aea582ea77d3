"""Support for Java servers, whose jars `setup.sh` downloads into one folder each."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from pathlib import Path

from benchmarks.peers.peer import INSTALL_DIR
from benchmarks.peers.servers import Servers


def _jars(name: str) -> Path | None:
    return max(INSTALL_DIR.glob(f"{name}-*[0-9]"), default=None)


def missing(name: str) -> str | None:
    """Return the reason why a server cannot run here, or None."""
    if shutil.which("java") is None:
        return "no java installed"
    return None if _jars(name) else f"no {name} in build/peers (no mvn?)"


def version(name: str) -> str:
    """Return the version of a server."""
    jars = _jars(name)
    return "" if jars is None else jars.name.rpartition("-")[2]


def command(name: str, heap: str, *more: str) -> list[str]:
    """Return the start of a `java` command line with the server's class path."""
    return ["java", f"-Xms{heap}", f"-Xmx{heap}", *more, "-cp", f"{_jars(name)}/*"]


class Nodes:
    """Mixin for a peer with three Java nodes, named `n` plus the node number."""

    numbers: Sequence[int]
    _servers: Servers
    _killed: str | None = None

    def _start(self, number: int) -> None:
        """Start a node."""
        raise NotImplementedError

    def _wait_healthy(self) -> None:
        """Wait until all nodes have joined the cluster."""
        raise NotImplementedError

    def stop(self) -> None:
        self._servers.stop()

    def nodes(self) -> dict[str, int]:
        return {f"n{number}": self._servers.pid(f"n{number}") for number in self.numbers}

    def kill(self, node: str) -> None:
        self._servers.kill(node)
        self._killed = node

    def restart_killed(self) -> None:
        if self._killed is not None:
            self._start(int(self._killed[1:]))
            self._killed = None
            self._wait_healthy()
