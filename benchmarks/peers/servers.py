"""Management of a peer's servers as child processes on loopback."""

from __future__ import annotations

import ctypes
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Mapping
from pathlib import Path

READY_S = 90.0
_PR_SET_PDEATHSIG = 1


class StartError(Exception):
    """A server failed to start. The message includes the end of its output."""


class Servers:
    """The processes of one peer and their working directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(
        self, name: str, command: list[str], environment: Mapping[str, str] | None = None
    ) -> None:
        """Start a process, with its output in NAME.out in the working directory."""
        library = ctypes.CDLL(None)

        def die_with_parent() -> None:
            # Kill the server when the harness exits, for whatever reason.
            library.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)

        with (self.directory / f"{name}.out").open("ab") as output:
            self._processes[name] = subprocess.Popen(
                command,
                cwd=self.directory,
                env=None if environment is None else {**_plain_environment(), **environment},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # the harness handles Ctrl-C and stops the servers
                preexec_fn=die_with_parent,
            )

    def wait(self, name: str, ready: Callable[[], bool], timeout_s: float = READY_S) -> None:
        """Wait until a server is ready.

        Raises:
            StartError: The server exited or the wait timed out.
        """
        deadline = time.monotonic() + timeout_s
        while not ready():
            if self._processes[name].poll() is not None:
                raise StartError(f"{name} ended:\n{self.output(name)[-1500:]}")
            if time.monotonic() > deadline:
                text = f"{name} is not ready after {timeout_s:g} s:\n{self.output(name)[-1500:]}"
                raise StartError(text)
            time.sleep(0.03)

    def wait_port(self, name: str, port: int) -> None:
        """Wait until a server listens on its port."""
        self.wait(name, lambda: listens(port))

    def output(self, name: str) -> str:
        """Return a server's output."""
        return (self.directory / f"{name}.out").read_text(errors="replace")

    def pid(self, name: str) -> int:
        """Return a server's pid."""
        return self._processes[name].pid

    def ended(self) -> list[str]:
        """Return the names of the servers that have exited."""
        return [name for name, process in self._processes.items() if process.poll() is not None]

    def kill(self, name: str) -> None:
        """Kill a server with SIGKILL and wait for it to exit."""
        self._processes[name].kill()
        self._processes[name].wait()

    def stop(self) -> None:
        """Kill all servers. Their data is not needed any more."""
        for process in self._processes.values():
            process.kill()
        for process in self._processes.values():
            process.wait()
        self._processes.clear()


def _plain_environment() -> dict[str, str]:
    """Return a minimal environment, without variables for Python or other servers."""
    kept = ("PATH", "LANG", "LC_ALL", "JAVA_HOME", "TMPDIR")
    return {name: os.environ[name] for name in kept if name in os.environ}


def listens(port: int) -> bool:
    """Return whether a loopback port accepts connections."""
    with socket.socket() as probe:
        probe.settimeout(0.5)
        return probe.connect_ex(("127.0.0.1", port)) == 0


def memory_mb(pid: int, *, peak: bool = False) -> float:
    """Return a process's current or peak resident memory in MB (10^6 bytes)."""
    wanted = "VmHWM:" if peak else "VmRSS:"
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith(wanted):
            return int(line.split()[1]) * 1024 / 1e6
    raise ProcessLookupError(pid)
