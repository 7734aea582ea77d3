"""Fork server that starts programs in milliseconds, with their imports preloaded.

Each child runs its program as the main program and goes through normal interpreter shutdown.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import select
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

_REQUEST_BYTES = 4096


class Child:
    """A running program and the connection that reports its exit status."""

    def __init__(self, connection: socket.socket, pid: int) -> None:
        self._connection = connection
        self.pid = pid

    def send_signal(self, number: int) -> None:
        """Send a signal. Safe after exit, because the pid is reserved until `wait`."""
        os.kill(self.pid, number)

    def wait(self) -> int:
        """Return the exit status as `subprocess` does. Call only on an exiting child."""
        with self._connection as connection:
            connection.sendall(b"wait")
            return int(connection.recv(16))


class ForkServer:
    """Handle to the fork server process. Thread-safe."""

    def __init__(self, directory: Path) -> None:
        self._address = str(directory / "forks")
        root = Path(__file__).resolve().parents[2]
        self._process = subprocess.Popen(
            [sys.executable, "-m", "benchmarks.shutdown_support.fork_server", self._address],
            env={**os.environ, "PYTHONPATH": str(root)},
            stdout=subprocess.PIPE,
        )
        assert self._process.stdout is not None
        self._process.stdout.readline()

    def start(self, job: dict[str, Any], streams: tuple[int, int, int]) -> Child:
        """Start a program with these descriptors as stdin, stdout and stderr."""
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        connection.connect(self._address)
        socket.send_fds(connection, [json.dumps(job).encode()], list(streams))
        return Child(connection, int(connection.recv(16)))

    def close(self) -> None:
        """Stop the fork server."""
        self._process.terminate()
        self._process.wait()


def serve(address: str) -> dict[str, Any]:
    """Fork for each request. Return the job, in the child only."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(address)
    listener.listen(64)
    os.write(1, b"ready\n")
    waiting: dict[socket.socket, int] = {}

    while True:
        ready, _, _ = select.select([listener, *waiting], [], [])
        for connection in ready:
            if connection is not listener:
                pid = waiting.pop(connection)
                if connection.recv(16):
                    _, status = os.waitpid(pid, 0)
                    connection.send(b"%d" % os.waitstatus_to_exitcode(status))
                connection.close()
                continue
            client, _ = listener.accept()
            request, streams, _, _ = socket.recv_fds(client, _REQUEST_BYTES, 3)
            pid = os.fork()
            if pid == 0:
                for number, stream in enumerate(streams):
                    os.dup2(stream, number)
                # The pid is reported only now, because an earlier SIGINT would be ignored.
                signal.signal(signal.SIGINT, signal.default_int_handler)
                client.send(b"%d" % os.getpid())
                for held in (*streams, client.fileno(), listener.fileno()):
                    os.close(held)
                for other in (client, listener, *waiting):
                    other.detach()
                return dict(json.loads(request))
            for stream in streams:
                os.close(stream)
            waiting[client] = pid


if __name__ == "__main__":
    from benchmarks.shutdown_support.programs import PROGRAMS, Job
    from cli.main import run

    with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
        run(["produce", "--help"])  # preload the modules that a command imports
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # leave the terminal's Ctrl-C to the parent
    job = Job(**serve(sys.argv[1]))
    PROGRAMS[job.kind](job)
