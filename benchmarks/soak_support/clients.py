"""Client processes of the soak tests. They report in JSON lines and stop when stdin is closed."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from pathlib import Path
from typing import IO, Any


class InconclusiveError(Exception):
    """The run was inconclusive."""


class Clients:
    """A client process from `benchmarks/soak_support` and its latest status line."""

    def __init__(self, program: str, *arguments: str) -> None:
        self.name = program
        self.newest: dict[str, Any] = {}
        self._process = subprocess.Popen(
            [sys.executable, str(Path(__file__).with_name(f"{program}.py")), *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,  # the harness handles Ctrl-C and stops the clients
        )
        self._reader = threading.Thread(target=self._read, args=(self._process.stdout,))
        self._reader.start()

    @property
    def pid(self) -> int | None:
        """The process id, or None after exit."""
        return None if self._process.poll() is not None else self._process.pid

    def _read(self, lines: IO[bytes]) -> None:
        for line in lines:
            self.newest = json.loads(line)

    def finish(self, timeout_s: float) -> int | None:
        """Stop the process. Return its exit code, or None if it had to be killed."""
        if self._process.stdin is not None:
            self._process.stdin.close()
        try:
            code = self._process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
            code = None
        self._reader.join()
        return code
