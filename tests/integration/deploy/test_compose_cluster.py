"""Tests that the services of deploy/compose.yaml recover when a container is killed.

No container engine is used. Each service runs as PID 1 in its own network, mount, PID and UTS
namespaces, with the cluster plan, a volume and a hosts file. It is restarted when it exits.
"""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from jepsen_tests.hosts.cleanup import CleanUp
from tests.support.hosts import network_of

yaml = pytest.importorskip("yaml")
ROOT = Path(__file__).resolve().parents[3]
DEPLOY = ROOT / "deploy"
SERVICES = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
WAIT_S = 120


class Container:
    """One Compose service with `restart: unless-stopped`."""

    def __init__(self, name, network, folder):
        self.name = name
        self._command = [*network.command_prefix(name), "unshare", "--mount", "--uts"]
        self._folder = folder
        self._is_stopped = threading.Event()
        self._process = None
        self._thread = threading.Thread(target=self._keep_running)
        (folder / name / "dledger").mkdir(parents=True)

    def _script(self, arguments):
        mounts = {self._folder / "etc": "/etc", self._folder / self.name: "/var/lib"}
        lines = [f"mount --bind {source} {target}" for source, target in mounts.items()]
        lines += [f"hostname {self.name}", "cd /var/lib/dledger", f"exec {shlex.join(arguments)}"]
        return ["sh", "-ec", " && ".join(lines)]

    def _keep_running(self):
        command = [*self._command, "--pid", "--fork", "--kill-child", "--mount-proc"]
        arguments = ["dledger", *SERVICES[self.name]["command"]]
        with (self._folder / f"{self.name}.log").open("ab") as log:
            while not self._is_stopped.is_set():
                self._process = subprocess.Popen(
                    [*command, *self._script(arguments)], stdout=log, stderr=log, env=self.env
                )
                self._process.wait()

    @property
    def env(self):
        path = f"{self._folder}/bin:{os.environ['PATH']}"
        return {"PATH": path, "DLEDGER_BROKER__LISTEN_HOST": "0.0.0.0"}  # as in the Dockerfile

    def first_process(self):
        """Return the host pid of the container's PID 1."""
        pid = self._process.pid
        [child] = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        return int(child)

    def run(self, *arguments, stdin=b"", codes=(0,)):
        """Run a command in this container's network namespace and return its stdout."""
        done = subprocess.run(
            [*self._command, *self._script(arguments)],
            input=stdin,
            capture_output=True,
            env=self.env,
            timeout=WAIT_S,
        )
        assert done.returncode in codes, done.stderr.decode()
        return done.stdout.decode()

    def is_healthy(self):
        """Run the image's HEALTHCHECK and return whether it passes."""
        inside = ["nsenter", "--target", str(self.first_process()), "--all", sys.executable]
        return subprocess.run([*inside, str(DEPLOY / "healthy.py")]).returncode == 0

    def start(self):
        self._thread.start()

    def stop(self):
        self._is_stopped.set()
        if self._process is not None:
            self._process.kill()  # also kills its children
        self._thread.join()


@pytest.fixture
def containers(tmp_path):
    etc, program = tmp_path / "etc", tmp_path / "bin" / "dledger"
    shutil.copytree(
        "/etc/ssl", etc / "ssl", symlinks=True, ignore=shutil.ignore_patterns("private")
    )
    for name in ("passwd", "group", "nsswitch.conf"):
        shutil.copy(f"/etc/{name}", etc)
    (etc / "dledger").mkdir()
    shutil.copy(DEPLOY / "compose.toml", etc / "dledger" / "dledger.toml")
    program.parent.mkdir()
    program.write_text(f'#!/bin/sh\nPYTHONPATH={ROOT} exec {sys.executable} -P -m cli "$@"\n')
    program.chmod(0o755)
    with network_of(SERVICES, with_files=True) as network, CleanUp() as clean_up:
        hosts = [f"{network.address(name)} {name}" for name in SERVICES]
        (etc / "hosts").write_text("\n".join(["127.0.0.1 localhost", *hosts, ""]))
        made = {name: Container(name, network, tmp_path) for name in SERVICES}
        for name, container in made.items():
            if "command" in SERVICES[name]:
                container.start()
                clean_up.add(name, container.stop)
        yield made


def wait(condition, what):
    deadline = time.monotonic() + WAIT_S
    while not (value := condition()):
        assert time.monotonic() < deadline, f"not in time: {what}"
        time.sleep(0.2)
    return value


def test_a_killed_container_restarts_without_losing_messages(containers):
    cli = containers["cli"]

    def replicas():
        status = cli.run("dledger", "status", "--json", codes=(0, 4))  # 4: no leader
        [group] = json.loads(status)["groups"] or [{}]
        return group.get("leader"), [each["alive"] for each in group.get("replicas", ())]

    def whole():
        leader, alive = replicas()
        return alive == [True] * 3 and leader

    leader = containers[wait(whole, "three replicas, and one leads")]
    cli.run("dledger", "topic", "create", "hello")
    cli.run("dledger", "produce", "hello", stdin=b"before\n")
    wait(leader.is_healthy, "it is healthy")
    killed = leader.first_process()
    os.kill(killed, signal.SIGKILL)
    cli.run("dledger", "produce", "hello", stdin=b"after\n")
    wait(lambda: replicas()[1] == [True] * 3, "the container is back")
    assert leader.first_process() != killed
    wait(leader.is_healthy, "and healthy")
    # The two checks of the documented rolling upgrade.
    assert leader.run("dledger", "replica", "wait").strip() == f"ready: {leader.name}"
    wait(lambda: "\nhealthy" in cli.run("dledger", "doctor", codes=(0, 4)), "healthy")
    read = cli.run(
        *("dledger", "consume", "hello", "--group", "g", "--from", "earliest", "--count", "2")
    )
    assert sorted(read.split()) == ["after", "before"]
