"""Helpers that unpack another dledger version from Git and run it through its own CLI."""

from __future__ import annotations

import json
import os
import resource
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

from benchmarks.machine import ROOT, processor_s
from cli.cluster import free_port_base


def unpack(commit: str, folder: Path) -> Path:
    """Extract the files of a commit into `folder` and return the folder."""
    command = ["git", "-C", str(ROOT), "archive", commit]
    archive = subprocess.run(command, capture_output=True, check=True).stdout
    folder.mkdir(exist_ok=True)
    subprocess.run(["tar", "-x", "-C", str(folder)], input=archive, check=True)
    return folder


class CheckoutCluster:
    """Context manager that runs a three-replica cluster from one checkout."""

    def __init__(self, name: str, checkout: Path, directory: Path) -> None:
        self.name = name
        self.nameserver = ""  # its address, once the cluster runs
        self._environment = os.environ | {"PYTHONPATH": str(checkout), "PYTHONSAFEPATH": "1"}
        self._environment.pop("DLEDGER_NAMESERVER", None)  # never use another cluster
        self._directory = directory
        self._pids: list[int] = []

    def __enter__(self) -> Self:
        self._directory.mkdir()
        port_base = free_port_base(20)
        self._layout = "--replicas", "3", "--port-base", str(port_base)
        self.nameserver = f"127.0.0.1:{port_base}"
        self._start()
        return self

    def restore(self) -> None:
        """Replace the cluster with a restored backup of it, whose offsets have a base."""
        self._run("backup", "backup")
        self._run("down")
        shutil.rmtree(self._directory / "dledger-data")
        self._run("restore", "backup", "--data", "dledger-data", *self._layout)
        self._start()

    def _start(self) -> None:
        self._run("up", "--detach", *self._layout)
        self._pids = []
        # Every version puts the data directory on its servers' command lines.
        marker = f"{self._directory}/".encode()
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            with suppress(OSError):
                if marker in path.read_bytes():
                    self._pids.append(int(path.parent.name))

    def __exit__(self, *_: object) -> None:
        self._run("down")

    def bench(self, case: str, messages: int, *options: str) -> dict[str, Any]:
        """Return the result of `dledger bench`, plus CPU times `client_s` and `servers_s`."""
        client_s, servers_s = _children_s(), processor_s(*self._pids)
        output = self._run("bench", case, "--messages", str(messages), "--json", *options)
        return json.loads(output)[0] | {
            "client_s": _children_s() - client_s,
            "servers_s": processor_s(*self._pids) - servers_s,
        }

    def replica_pids(self) -> list[int]:
        """Return the pids of the replicas."""
        [group] = json.loads(self._run("status", "--json"))["groups"]
        return [replica["pid"] for replica in group["replicas"]]

    def _run(self, *arguments: str) -> str:
        return self.python("-m", "cli", *arguments)

    def python(self, *arguments: str) -> str:
        """Run this interpreter with the checkout's packages, and return its output."""
        return subprocess.run(
            [sys.executable, *arguments],
            cwd=self._directory,
            env=self._environment,
            check=True,
            stdout=subprocess.PIPE,
            text=True,
            timeout=600,
        ).stdout


def _children_s() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime
