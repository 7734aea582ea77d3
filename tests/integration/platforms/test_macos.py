"""What a developer does on macOS, in a directory whose name has a space.

On Linux, the programs of these tests run with the Linux-only interfaces hidden.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from cli.cluster.processes import servers_in
from tests.support.pages import README_OUTPUT, follow, steps
from tests.support.ports import free_port_base
from tests.support.programs import run_alone

pytestmark = pytest.mark.real_disk  # macOS has no /dev/shm

ROOT = Path(__file__).resolve().parents[3]
emulated = pytest.mark.skipif(sys.platform != "linux", reason="looks into the emulation")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    folder = tmp_path / "My Project"
    folder.mkdir()
    monkeypatch.setenv("TMPDIR", str(folder))
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests/platforms/without_linux"), os.pathsep)
    yield folder
    for data in folder.iterdir():
        for server in servers_in(data):
            os.kill(server.pid, signal.SIGKILL)


def dledger(project, *arguments):
    command = [sys.executable, "-m", "dledger", *arguments]
    done = subprocess.run(command, cwd=project, capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stderr
    return done.stderr


@emulated
def test_the_interfaces_are_hidden():
    program = """
import selectors
from dledger.runtime.platforms import IS_LINUX
tell(IS_LINUX, os.path.exists("/proc/self"), os.path.exists("/sys/fs"), hasattr(os, "O_DIRECT"),
     hasattr(selectors, "EpollSelector"), hasattr(socket, "TCP_USER_TIMEOUT"))
"""
    assert run_alone(program) == [[False] * 6]


def test_the_quick_start(project):
    port = free_port_base(12)
    text = (ROOT / "README.md").read_text(encoding="utf-8")
    text = re.sub(r"(?m)^(python3 -m venv|pip install) .*\n", "", text)
    text = text.replace("dledger up --detach", f"dledger up --detach --port-base {port}")
    follow(text + README_OUTPUT, project, f"127.0.0.1:{port}")
    assert "world" in (project / "step-0.log").read_text().splitlines()
    assert dledger(project, "down").count(" stopped") == 4
    assert list(servers_in(project / "dledger-data")) == []


def test_the_test_of_the_tutorial(project):
    page = "".join(
        f"```{step.language}\n{step.code}```\n"
        for step in steps((ROOT / "docs/tutorial.md").read_text(encoding="utf-8"))
        if step.code.startswith(("# ", "pytest"))
    )
    follow(page + "```text\n…\n1 passed in …\n```", project, "127.0.0.1:1")


def test_servers_are_found_without_pid_files_in_a_moved_or_deleted_directory(project):
    dledger(project, "up", "--detach", "--replicas", "1", "--port-base", str(free_port_base()))
    for server in servers_in(project / "dledger-data"):
        os.kill(server.pid, signal.SIGSTOP)  # or it could notice the move and exit by itself
    moved = (project / "dledger-data").rename(project / "moved data")
    (moved / "broker-a-0/pid").unlink()
    shutil.rmtree(moved / "nameserver-0")
    assert dledger(project, "down", "--data", str(moved)).count(" stopped") == 2
    assert list(servers_in(moved)) == []


def test_a_replica_restarts_while_a_forked_child_lives():
    program = """
import warnings
warnings.simplefilter("ignore", DeprecationWarning)  # about forks with threads
with LocalCluster(1) as cluster:
    ours, theirs = socket.socketpair()
    child = fork(lambda: (ours.close(), theirs.send(b"!"), theirs.recv(1), os._exit(0)))
    ours.recv(1)
    cluster.kill_leader()
    cluster.restart()
    tell(cluster.leader())
    ours.close()
    wait([child])
"""
    assert run_alone(program) == [["broker-a-0"]]


def test_two_test_clusters_never_get_the_same_port():
    program = """
from dledger.testing import resources
first, second = resources.Ports(), resources.Ports()
port = first.take()
resources._QUIET_PORTS, resources._ATTEMPTS = [port], 1
try:
    second.take()
except OSError:
    first.release()
    tell(second.take() == port)
"""
    assert run_alone(program) == [[True]]


def test_a_test_cluster_is_not_held_to_256_open_files():
    program = """
files = [open(os.devnull) for _ in range(230)]
with LocalCluster(1) as cluster, Producer(nameserver=cluster.nameserver) as producer:
    tell(producer.send(Message("orders", b"")).queue_offset)
"""
    assert run_alone(program) == [[0]]


@emulated
def test_only_the_test_cluster_skips_the_flush_of_the_drive(project):
    program = """
import pathlib, sitecustomize
from store import durable_io
with LocalCluster(1) as cluster, Producer(nameserver=cluster.nameserver) as producer:
    producer.send(Message("orders", b""))
    tell(sitecustomize.drive_flushes)
    durable_io.replace_file(pathlib.Path(sys.argv[1]), b"")
    tell(sitecustomize.drive_flushes)
"""
    assert run_alone(program, str(project / "vote")) == [[0], [2]], "the file and its directory"
