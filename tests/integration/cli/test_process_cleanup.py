"""Tests that `dledger up` leaves no orphan processes, even if its directory is lost."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from cli.cluster import LocalCluster, probe
from cli.cluster.layout import ClusterSpec
from cli.cluster.processes import servers_in
from cli.errors import CommandError
from cli.main import run
from dledger.codes import RequestCode
from tests.support.ports import free_port_base
from tests.support.waiting import wait_until

ROOT = Path(__file__).resolve().parents[3]


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path / "data"
    for folder in tmp_path.iterdir():
        for found in servers_in(folder):
            os.kill(found.pid, signal.SIGKILL)


def up(directory: Path, *more: str, **streams: int) -> subprocess.Popen[bytes]:
    """Start `dledger up` in a subprocess."""
    shape = ["--replicas", "1", "--port-base", str(free_port_base()), "--data", str(directory)]
    environment = {k: v for k, v in os.environ.items() if k != "DLEDGER_NAMESERVER"}
    return subprocess.Popen(
        [sys.executable, "-P", "-m", "cli", "up", *shape, *more],
        env={**environment, "PYTHONPATH": str(ROOT)},
        stderr=subprocess.PIPE,
        **streams,  # type: ignore[arg-type]
    )


def start(directory: Path, *more: str) -> None:
    with up(directory, "--detach", *more, stdout=subprocess.DEVNULL) as command:
        assert command.wait(200) == 0


def running(directory: Path) -> list[str]:
    return sorted(found.folder.name for found in servers_in(directory))


def test_processes_are_found_without_pid_files_or_a_layout(directory: Path) -> None:
    start(directory)
    pids = {path: path.read_text() for path in directory.glob("*/pid")}
    assert len(pids) == 2
    for path in pids:
        path.unlink()
    cluster = LocalCluster(directory)
    assert cluster.start() == [], "they were found"
    assert {path: path.read_text() for path in directory.glob("*/pid")} == pids
    shutil.rmtree(directory)
    with pytest.raises(CommandError, match="still runs on data that was deleted"):
        LocalCluster(directory, cluster.layout.spec).start()
    assert run(["down", "--data", str(directory)]) == 0
    assert running(directory) == []


def test_processes_are_stopped_after_their_directory_is_moved(directory: Path) -> None:
    start(directory)
    moved = directory.rename(directory.with_name("moved"))
    assert sorted(result.name for result in LocalCluster(moved).stop()) == [
        "broker-a-0",
        "nameserver-0",
    ]


def test_down_during_up_stops_all_processes(directory: Path) -> None:
    with up(directory, "--detach", stdout=subprocess.DEVNULL) as starting:
        wait_until(lambda: running(directory) != [])
        assert run(["down", "--data", str(directory)]) == 0
        starting.wait(200)
    assert running(directory) == []


def test_a_closed_stdout_pipe_stops_the_cluster(directory: Path) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    with up(directory, stdout=writing) as command:
        os.close(writing)
        assert command.wait(200) == 1
    assert running(directory) == []


def test_repeated_ctrl_c_leaves_no_processes(directory: Path) -> None:
    with up(directory, stdout=subprocess.DEVNULL) as command:
        wait_until(lambda: len(running(directory)) == 2)
        for _ in range(2):
            command.send_signal(signal.SIGINT)
        assert command.wait(200) in (0, 1, 130)
    assert running(directory) == []


def test_a_partially_failed_start_leaves_no_processes(directory: Path) -> None:
    spec = ClusterSpec(replicas=1, port_base=free_port_base())
    (directory / "broker-a-0" / "broker.log").mkdir(parents=True)
    with pytest.raises(CommandError, match="cannot start broker-a-0"):
        LocalCluster(directory, spec).start()
    assert running(directory) == []


def test_an_explicit_option_overrides_the_environment(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DLEDGER_BROKER__STORE__FLUSH", "async")
    monkeypatch.setenv("DLEDGER_BROKER__TIMING__DRAIN_S", "1")
    start(directory, "--flush", "sync")
    cluster = LocalCluster(directory)
    [(_, replica)] = cluster.layout.replicas()
    answer = probe.call(replica.address, RequestCode.GET_BROKER_CONFIG)
    cluster.stop()
    assert answer is not None
    assert {"store.flush=sync", "timing.drain_s=1.0"} <= set(bytes(answer.body).decode().split())
    # A restarted replica keeps the setting that the cluster was created with.
    assert "DLEDGER_BROKER__STORE__FLUSH" in cluster.plans()[-1].fixed
