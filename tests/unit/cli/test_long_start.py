"""`dledger up` and systemd wait for a replica that reports the progress of a long start."""

import logging
import socket
import threading
from types import SimpleNamespace

import pytest

from cli.cluster import LocalCluster, local
from cli.cluster.layout import ClusterSpec
from cli.commands import up
from cli.errors import CommandError
from dledger.runtime import start_progress
from dledger.runtime.logs import JsonFormatter, TextFormatter
from dledger.runtime.start_progress import StartProgress

STEP = "rebuilding the message index"


@pytest.mark.parametrize("formatter", [TextFormatter("%(name)s %(message)s"), JsonFormatter()])
def test_up_shows_progress_and_times_out_only_after_it_ends(
    tmp_path, monkeypatch, capsys, formatter
):
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    cluster = LocalCluster(tmp_path, ClusterSpec(replicas=1), clock=clock)
    cluster.log_path("broker-a-0").parent.mkdir()
    handler = logging.FileHandler(cluster.log_path("broker-a-0"))
    handler.setFormatter(formatter)
    monkeypatch.setattr(start_progress.logger, "handlers", [handler])
    progress = StartProgress(STEP, 20, interval_s=0)

    def status(_timeout_s):
        clock.now += 10
        if clock.now <= 100:
            progress.advance(1)
        return SimpleNamespace(is_serving=False, groups=[], nameservers=[])

    monkeypatch.setattr(local, "_POLL_S", 0)
    monkeypatch.setattr(cluster, "status", status)
    monkeypatch.setattr(cluster, "failures", dict)
    monkeypatch.setattr(cluster, "pid", lambda _name: 2)
    with pytest.raises(CommandError, match="not ready after 30 s"):
        up._wait(cluster, 30, threading.Event())
    handler.close()
    assert clock.now == 130
    expected = [f"broker-a-0: {STEP}, {percent}%" for percent in range(5, 55, 5)]
    assert capsys.readouterr().err.splitlines() == expected


def test_progress_extends_the_timeout_of_systemd(tmp_path, monkeypatch):
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(tmp_path / "notify"))
        manager.setblocking(False)
        StartProgress(STEP, 8, interval_s=0).advance(2)
        assert manager.recv(200).decode() == f"EXTEND_TIMEOUT_USEC=3600000000\nSTATUS={STEP}, 25%"
