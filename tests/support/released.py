"""The released version, extracted from git history, for compatibility tests."""

from __future__ import annotations

import io
import json
import os
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Any

import pytest

from cli.cluster import LocalCluster

ROOT = Path(__file__).resolve().parents[2]
# Versions by commit, oldest first.
RELEASES = {"67fe892": "0.1.0", "46f6c5da": "0.2.0", "19a7b61f": "0.3.0"}
COMMIT, V0_2, *_, NEWEST = RELEASES
COMMAND = "from cli.main import main; main()"
CREATE = """
import json, sys
from cli.cluster import LocalCluster
from cli.layout import ClusterSpec
spec = ClusterSpec(port_base=int(sys.argv[2]), settings=json.loads(sys.argv[3]))
LocalCluster(sys.argv[1], spec).__enter__()  # and nobody stops it
"""
START = """
import sys
from cli.cluster import LocalCluster
LocalCluster(sys.argv[1]).start_one(sys.argv[2])
"""


class Released:
    """Runner for the released version. Both versions find processes via the data directory."""

    def __init__(self, directory: Path, commit: str = COMMIT) -> None:
        """Extract the release, or skip the test if its commit is not available."""
        command = ["git", "-C", str(ROOT), "archive", commit]
        try:
            done = subprocess.run(command, capture_output=True, check=False)
        except OSError as error:
            pytest.skip(f"no git: {error}")
        if done.returncode:
            pytest.skip(f"the history has no {commit}: {done.stderr.decode().strip()}")
        with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
            archive.extractall(directory, filter="data")
        version = RELEASES[commit]
        installed = directory / f"dledger_mq-{version}.dist-info"  # for the version lookup
        installed.mkdir()
        about = f"Metadata-Version: 2.1\nName: dledger-mq\nVersion: {version}\n"
        (installed / "METADATA").write_text(about)
        self._environment = {**os.environ, "PYTHONPATH": str(directory), "PYTHONSAFEPATH": "1"}

    def run(self, program: str, *arguments: object) -> None:
        """Run a Python program against the released packages."""
        subprocess.run(
            [sys.executable, "-c", program, *map(str, arguments)],
            env=self._environment,
            check=True,
            timeout=60,
        )

    def dledger(self, *arguments: object) -> None:
        """Run the released `dledger` command."""
        self.run(COMMAND, *arguments)

    def create(self, directory: Path, port_base: int, settings: dict[str, Any]) -> LocalCluster:
        """Create a cluster as `dledger up` does and return it once it is serving."""
        self.run(CREATE, directory, port_base, json.dumps(settings))
        return LocalCluster(directory)

    def start(self, cluster: LocalCluster, name: str) -> None:
        """Start one process of a cluster."""
        self.run(START, cluster.directory, name)
