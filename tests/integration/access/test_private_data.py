"""Tests that a cluster's new and existing files are private to their owner under any umask."""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

import pytest

from cli.cluster import LocalCluster
from cli.cluster.layout import ClusterSpec
from tests.support.ports import free_port_base

BROADCASTING = """
from dledger import ConsumeFrom, MessageModel, PushConsumer
with PushConsumer("g", subscriptions={"t": "*"}, message_model=MessageModel.BROADCASTING,
                  consume_from=ConsumeFrom.EARLIEST) as consumer:
    next(iter(consumer))
"""


def run(mask: int, *command: object, nameserver: str = "", home: Path, stdin: bytes = b"") -> None:
    environment = {**os.environ, "DLEDGER_NAMESERVER": nameserver, "HOME": str(home)}
    done = subprocess.run(
        [sys.executable, "-P", *map(str, command)],
        input=stdin,
        env=environment,
        capture_output=True,
        timeout=100,
        umask=mask,
        check=False,
    )
    assert done.returncode == 0, (done.stdout[-1000:], done.stderr[-1000:])


def open_to_others(directory: Path) -> list[str]:
    found = []
    for path in (directory, *directory.rglob("*")):
        with contextlib.suppress(FileNotFoundError):  # running servers delete files
            if (mode := path.stat().st_mode) & 0o077:
                found.append(f"{path.relative_to(directory)} {mode & 0o777:o}")
    return sorted(found)


@pytest.mark.parametrize("mask", [0o000, 0o077])
def test_cluster_files_are_accessible_only_to_their_owner(tmp_path: Path, mask: int) -> None:
    home, data, backup = tmp_path / "home", tmp_path / "x" / "data", tmp_path / "backup"
    home.mkdir(mode=0o700)
    ports = str(free_port_base(4))
    up = ("-m", "cli", "up", "--detach", "--replicas", 1, "--port-base", ports, "--data", data)
    nameserver = f"127.0.0.1:{ports}"
    run(mask, *up, home=home)
    try:
        run(mask, "-m", "cli", "produce", "t", nameserver=nameserver, home=home, stdin=b"1\n")
        run(mask, "-c", BROADCASTING, nameserver=nameserver, home=home)
        run(mask, "-m", "cli", "backup", backup, "--data", data, home=home)
        assert (data / "broker-a-0" / "state" / "data.mdb").exists()
        assert list((home / ".dledger" / "offsets").glob("*.json"))
        assert (backup / "broker-a" / "backup.json").exists()
        for directory in (data.parent, home, backup):
            assert open_to_others(directory) == []
    finally:
        run(mask, "-m", "cli", "down", "--data", data, home=home)


def test_existing_data_is_made_private_but_top_folders_keep_group_access(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with LocalCluster(data, ClusterSpec(replicas=1, port_base=free_port_base())) as cluster:
        cluster.wait(lambda status: status.is_serving)
    for path in (data, *data.rglob("*")):
        path.chmod(0o755 if path.is_dir() else 0o644)
    data.chmod(0o750)
    (data / "broker-a-0").chmod(0o750)
    with LocalCluster(data) as cluster:
        cluster.wait(lambda status: status.is_serving)
        assert open_to_others(data) == [". 750", "broker-a-0 750", "nameserver-0 750"]
