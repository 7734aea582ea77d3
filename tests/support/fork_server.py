"""Server processes that are forked from one parent, which has already imported the servers.

A broker's imports take half a second, which is more than most tests do with it. A forked server has
its own pid, session, command line, environment and files, so that faults and commands affect it as
usual. All have the parent's hash seed. Servers that another process starts, such as those of
`dledger up` and of the fault tests, are not forked and have different ones.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from multiprocessing import forkserver
from pathlib import Path
from typing import BinaryIO
from unittest import mock

from cli.cluster.processes import SERVERS, server_environment, spawn

_COMMAND_BYTES_MAX = 1000
_CONTEXT = multiprocessing.get_context("forkserver")
# The last name is no module. It makes the parent's command line long enough to be overwritten.
_CONTEXT.set_forkserver_preload(
    [*(f"{name}.__main__" for name in sorted(SERVERS)), "uvloop", "_" * _COMMAND_BYTES_MAX]
)


class ForkedServer:
    """The part of `subprocess.Popen` that `Supervisor` uses."""

    def __init__(self, *arguments: object) -> None:
        with (
            mock.patch.dict(os.environ, server_environment()),  # selects the source tree
            mock.patch("tempfile.tempdir", "/tmp"),  # the path of its Unix socket must be short
        ):
            forkserver.ensure_running()
        ready, running = _CONTEXT.Pipe(duplex=False)
        with ready:
            with running:
                self._process = _CONTEXT.Process(
                    target=_serve, args=(running, *arguments), daemon=True
                )
                self._process.start()
            ready.recv()
        self.pid = self._process.pid

    def poll(self) -> int | None:
        return self._process.exitcode

    def kill(self) -> None:
        self._process.kill()

    def wait(self) -> None:
        self._process.join()


def _interpreter_settings(environment: Mapping[str, str]) -> dict[str, str]:
    return {key: value for key, value in environment.items() if key.startswith(("PYTHON", "LD_"))}


def fork_or_spawn(
    command: Sequence[str], log: BinaryIO, directory: Path, environment: Mapping[str, str]
) -> object:
    """Replace `spawn`. A command that needs a wrapper or another interpreter state is executed."""
    if (
        list(command[:3]) != [sys.executable, "-P", "-m"]
        or command[3] not in SERVERS
        or len(_command_line(command)) > _COMMAND_BYTES_MAX
        or _interpreter_settings(environment) != _USUAL_SETTINGS
    ):
        return spawn(command, log, directory, environment)
    log_path = os.readlink(f"/proc/self/fd/{log.fileno()}")
    return ForkedServer(command, log_path, directory, environment)


_USUAL_SETTINGS = _interpreter_settings(server_environment())


def _command_line(command: Sequence[str]) -> bytes:
    return b"".join(os.fsencode(word) + b"\0" for word in command)


def _serve(running, command, log_path, directory, environment):
    os.setsid()
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(environment)
    with open(log_path, "ab") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    _set_command_line(command)
    with running:
        running.send(None)
    sys.exit(import_module(f"{command[3]}.__main__").main(command[4:]))


def _set_command_line(command: Sequence[str]) -> None:
    """Overwrite the arguments by which `dledger` recognizes its servers; see proc_pid_stat(5)."""
    fields = Path("/proc/self/stat").read_bytes().rpartition(b") ")[2].split()
    start, end = int(fields[45]), int(fields[46])
    with open("/proc/self/mem", "r+b", buffering=0) as memory:
        memory.seek(start)
        memory.write(_command_line(command).ljust(end - start, b"\0"))
