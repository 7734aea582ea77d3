"""The client processes of the switches, and what they have recorded."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from interop.programs import PROGRAMS
from interop.sites import python_clients
from interop.sites.cluster import APPS, Cluster
from interop.sites.events import EVENTS_VARIABLE, Event, parse

JAVA: Final = PROGRAMS["java-5.3.3"]
# The topic of each kind of producer.
TOPICS: Final = {"python": python_clients.TOPIC, "celery": "celery", "java": "java-sites"}
# The kind of producer whose messages each consumer group reads.
CONSUMERS: Final = {
    python_clients.GROUP: "python",
    "celery": "celery",
    "java-sites-ordered": "java",
    "java-sites-concurrent": "java",
}
ORDERED: Final = (python_clients.GROUP, "java-sites-ordered")


class Load:
    """Producers and consumers in Python, Celery and Java, which know both nameservers."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        """Start the clients."""
        self._cluster = cluster
        self._directory = directory
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        directory.mkdir()
        cluster.sites.clean_up.add("clients", self.close)
        module = python_clients.__name__
        for role in ("python", "celery", "consumer"):
            self._start(role, [sys.executable, "-m", module, role])
        worker = ["worker", "--concurrency", "2", "--loglevel", "WARNING"]
        self._start("worker", [sys.executable, "-m", "celery", "-A", module, *worker])
        self._start("java", [*JAVA.command(directory), cluster.nameserver, "java", "sites"])

    def _start(self, name: str, command: Sequence[str]) -> None:
        output = self._directory / f"{name}.jsonl"
        variables = {EVENTS_VARIABLE: str(output), "TLS": "true"}
        with output.open("ab") as events, output.with_suffix(".log").open("ab") as log:
            self._processes[name] = subprocess.Popen(
                [*self._cluster.sites.network.command_prefix(APPS), *command],
                stdin=subprocess.DEVNULL,
                stdout=events if name == "java" else log,
                stderr=log,
                cwd=self._directory,
                env=self._cluster.environment() | variables,
                start_new_session=True,
            )

    def events(self, *kinds: str) -> list[Event]:
        """Return the events of some kinds so far, in the order in which each client wrote them."""
        texts = (path.read_text(encoding="utf-8") for path in self._directory.glob("*.jsonl"))
        return [event for text in texts for event in parse(text) if event.event in kinds]

    def ended(self) -> list[str]:
        """Return the clients that have exited."""
        return [name for name, process in self._processes.items() if process.poll() is not None]

    def close(self) -> None:
        """Kill all clients."""
        while self._processes:
            _, process = self._processes.popitem()
            if process.poll() is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
            process.wait()
