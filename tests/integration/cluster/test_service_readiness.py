"""Tests of the servers' systemd integration: notifications, watchdog and journal format."""

import os
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from cli.cluster.plan_builder import PlanSpec, make_plan, plan_text
from dledger.testing import LocalCluster
from tests.integration.cli.test_sites import write_plan
from tests.integration.sites.test_forced_switch import cut_off_west, lose_east, send

ROOT = Path(__file__).resolve().parents[3]


@pytest.fixture
def plan(tmp_path):
    """Write a single-host cluster plan with a loopback address derived from the pid."""
    number = os.getpid()
    host = f"127.{100 + number % 100}.{number // 100 % 250}.1"
    path = tmp_path / "dledger.toml"
    path.write_text(plan_text(make_plan(PlanSpec(hosts=[host], data_directory=str(tmp_path)))))
    return path


class Systemd:
    """A fake systemd that starts a server and receives its notifications."""

    def __init__(self, directory, arguments):
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(str(directory / "notify"))
        self._socket.settimeout(60)
        log = directory / "journal"
        with log.open("wb") as journal:
            found = os.fstat(journal.fileno())
            environment = {
                **os.environ,
                "PYTHONPATH": str(ROOT),
                "NOTIFY_SOCKET": str(directory / "notify"),
                # One ping per second. The socket buffers ten if the test is delayed.
                "WATCHDOG_USEC": "3000000",
                "JOURNAL_STREAM": f"{found.st_dev}:{found.st_ino}",
            }
            command = [sys.executable, "-P", "-m", "cli", *arguments]
            self.process = subprocess.Popen(command, stderr=journal, env=environment)
        self.log = log

    def __enter__(self):
        return self

    def __exit__(self, *exc):
        self.process.kill()
        self.process.wait()
        self._socket.close()

    def wait(self, what):
        """Return the next notification that contains the given text."""
        while True:
            message = self._socket.recv(4096).decode()
            if what in message:
                return message


def test_a_server_with_a_log_file_writes_nothing_to_the_journal(tmp_path, plan):
    log = tmp_path / "logs" / "nameserver.log"
    command = ["nameserver", "start", "--cluster", str(plan), "--log-file", str(log)]
    with Systemd(tmp_path, command) as systemd:
        systemd.wait("READY=1")
        systemd.process.terminate()
        assert systemd.process.wait(30) == 0
        assert re.match(r"20\d\d-.* INFO nameserver nameserver ready", log.read_text())
        assert systemd.log.read_text() == ""


@pytest.mark.parametrize(
    ("server", "status"),
    [("broker", "STATUS=broker-a-0: leader of broker-a"), ("nameserver", "STATUS=nameserver at")],
)
def test_a_server_notifies_systemd_of_its_state(tmp_path, plan, server, status):
    with Systemd(tmp_path, [server, "start", "--cluster", str(plan)]) as systemd:
        systemd.wait("READY=1")
        assert "WATCHDOG=1" in systemd.wait(status)
        systemd.process.send_signal(signal.SIGTERM)
        systemd.wait("STOPPING=1")
        assert systemd.process.wait(30) == 0
        lines = systemd.log.read_text().splitlines()
        assert len(lines) > 1
        assert all(re.match(r"<[2-7]>[a-z]", line) for line in lines), lines


def test_a_replica_feeds_the_watchdog_while_it_waits_to_rejoin(tmp_path):
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        cut_off_west(cluster)
        send(cluster, [0])
        lose_east(cluster)
        cluster.kill_site("west")
        plan = write_plan(cluster, tmp_path / "plan.toml", {"west": cluster.nameserver})
        command = ["broker", "start", "--cluster", str(plan), "--replica", "broker-a-0"]
        with Systemd(tmp_path, command) as systemd:
            systemd.wait("READY=1")
            for _ in range(2):
                assert "WATCHDOG=1" in systemd.wait("STATUS=broker-a-0: rejoining")
