"""Leak check for the embedded cluster under different ways of exiting.

    python benchmarks/embedded_cluster_leaks.py --runs 200 [KIND ...]

The cluster runs under pytest-xdist (`xdist`), under pytest-asyncio or else a plain event loop
(`asyncio`), with a Ctrl-C at a random time (`interrupted`), and with a failing start (`failing`).
After each run the leaked processes, server threads, ports and folders are counted. Exit code 1
means that something leaked.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from importlib.util import find_spec
from pathlib import Path

_PORT_RELEASE_TIMEOUT_S = 30.0  # an unrelated connection may briefly take a released port

# Each program records its server ports and, at exit, its remaining server threads.
_NOTES = """
import os, threading, time
from pathlib import Path

def note(kind, *values):
    with open(Path(os.environ["NOTES"]) / kind, "a") as file:
        file.writelines(f"{value}\\n" for value in values)

def note_ports(cluster):
    note("ports", cluster.nameserver.rpartition(":")[2])
    note("ports", *(cluster.address(name).rpartition(":")[2] for name in cluster.replicas()))

def server_threads():
    return [t.name for t in threading.enumerate() if t.name.startswith("dledger-test")]

def note_threads():
    deadline = time.monotonic() + 10  # a thread whose start was interrupted ends by itself
    while server_threads() and time.monotonic() < deadline:
        time.sleep(0.01)
    note("threads", *server_threads())
"""
_CONFTEST = "from notes import note_threads\ndef pytest_unconfigure(): note_threads()\n"
_FIXTURE = """
from dledger import Message, Producer
from notes import note_ports

def test_it(dledger_cluster, dledger_topic):
    note_ports(dledger_cluster)
    with Producer("p", nameserver=dledger_cluster.nameserver) as producer:
        producer.send(Message(dledger_topic, b"x"))
"""
_ASYNC = """
import asyncio
from dledger import AsyncProducer, Message
from dledger.testing import AsyncLocalCluster
from notes import note_ports

async def use():
    async with AsyncLocalCluster() as cluster:
        note_ports(cluster.cluster)
        async with AsyncProducer("p", nameserver=cluster.nameserver) as producer:
            await producer.send(Message("t", b"x"))
"""
_WITH_PLUGIN = "\nimport pytest\n\n@pytest.mark.asyncio\nasync def test_it(): await use()\n"
_WITHOUT_PLUGIN = "\ndef test_it(): asyncio.run(use())\n"
_INTERRUPTED = """
import time
from dledger.testing import LocalCluster
from notes import note_ports, note_threads

print("ready", flush=True)
try:
    with LocalCluster() as cluster:
        note_ports(cluster)
        time.sleep(60)
finally:
    note_threads()
"""
_FAILING = """
from dledger.testing import LocalCluster
from dledger.testing.server_threads import ReplicaHost
from notes import note_threads

def fail(host):
    raise OSError("the cause")

start = ReplicaHost.start
ReplicaHost.start = lambda h: fail(h) if h.config.replica_id.endswith("2") else start(h)
try:
    LocalCluster().start()
except OSError as error:
    assert str(error) == "the cause"
note_threads()
"""
KINDS = ("xdist", "asyncio", "interrupted", "failing")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "kinds", nargs="*", metavar="KIND", help=f"any of {', '.join(KINDS)} (default: all)"
    )
    parser.add_argument("--runs", type=int, default=3)
    options = parser.parse_args()
    good = True
    for kind in options.kinds or KINDS:
        left: Counter[str] = Counter()
        for number in range(options.runs):
            with tempfile.TemporaryDirectory() as folder:
                left += run(kind, Path(folder))
            if (number + 1) % 20 == 0:
                print(f"{kind}: {number + 1} of {options.runs}", file=sys.stderr, flush=True)
        names = ("failed", "processes", "threads", "ports", "folders")
        print(json.dumps({"kind": kind, "runs": options.runs, **{n: left[n] for n in names}}))
        good &= not left
    return 0 if good else 1


def run(kind: str, folder: Path) -> Counter[str]:
    """Run one program in `folder` and return its leak counts."""
    command = _prepare(kind, folder)
    notes, temporary = folder / "notes", folder / "tmp"
    notes.mkdir()
    temporary.mkdir()
    environment = {**os.environ, "NOTES": str(notes), "TMPDIR": str(temporary)}
    process = subprocess.Popen(
        [sys.executable, *command],
        cwd=folder,
        env={**environment, "PYTHONPATH": str(folder)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,
    )
    if kind == "interrupted" and process.stdout is not None:
        process.stdout.readline()
        time.sleep(random.uniform(0, 1.5))
        process.send_signal(signal.SIGINT)
    output, _ = process.communicate(timeout=120)
    expected = -signal.SIGINT if kind == "interrupted" else 0
    left: Counter[str] = Counter()
    if process.returncode != expected:
        left["failed"] = 1
        print(output.decode(errors="replace"), file=sys.stderr)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, 0)
        left["processes"] = 1
    if kind in ("xdist", "asyncio") and not _lines(notes / "ports"):
        left["failed"] = 1  # no cluster was started
    left["threads"] = len(_lines(notes / "threads"))
    left["ports"] = sum(not _gets_free(int(port)) for port in _lines(notes / "ports"))
    left["folders"] = sum(path.name.startswith("dledger-test") for path in temporary.iterdir())
    return +left


def _prepare(kind: str, folder: Path) -> list[str]:
    (folder / "notes.py").write_text(_NOTES)
    if kind in ("interrupted", "failing"):
        (folder / "program.py").write_text(_INTERRUPTED if kind == "interrupted" else _FAILING)
        return ["program.py"]
    (folder / "conftest.py").write_text(_CONFTEST)
    if kind == "xdist":
        for name in ("test_one.py", "test_two.py"):
            (folder / name).write_text(_FIXTURE)
        return ["-m", "pytest", "-q", "-n", "2"]
    has_plugin = find_spec("pytest_asyncio") is not None
    (folder / "test_it.py").write_text(_ASYNC + (_WITH_PLUGIN if has_plugin else _WITHOUT_PLUGIN))
    return ["-m", "pytest", "-q"]


def _lines(path: Path) -> list[str]:
    return path.read_text().splitlines() if path.exists() else []


def _gets_free(port: int) -> bool:
    """Return whether the port can be bound, allowing time for an unrelated user of it."""
    deadline = time.monotonic() + _PORT_RELEASE_TIMEOUT_S
    while not (free := _is_free(port)) and time.monotonic() < deadline:
        time.sleep(0.1)
    return free


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


if __name__ == "__main__":
    sys.exit(main())
