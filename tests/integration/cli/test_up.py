"""`dledger up` where a cluster is running already, and commands on a malformed plan."""

import signal
import threading

import pytest

from cli.cluster import LocalCluster
from cli.cluster.layout import ClusterSpec
from cli.cluster.processes import Supervisor
from tests.support.commands import run_command
from tests.support.ports import free_port_base
from tests.support.process_cluster import whole


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(
        tmp_path_factory.mktemp("up"), ClusterSpec(port_base=free_port_base())
    ) as made:
        yield made


def test_a_second_cluster_on_the_same_ports_names_the_first(cluster, tmp_path):
    port = str(cluster.layout.spec.port_base)
    done = run_command("up", "--detach", "--data", str(tmp_path), "--port-base", port, code=1)
    assert f"the cluster that runs in {cluster.directory};" in done.stderr.decode()
    assert f"dledger down --data {cluster.directory}" in done.stderr.decode()


@pytest.mark.parametrize(("timeout", "state"), [("100", "follower"), ("1", "starting")])
def test_up_waits_for_a_replica_that_restarts_slowly(cluster, monkeypatch, timeout, state):
    replicas = cluster.wait(whole).groups[0].replicas
    victim = next(each.id for each in replicas if each.role == "follower")
    cluster.kill(victim)
    start, resume = Supervisor.start, threading.Timer(3, cluster.kill, [victim, signal.SIGCONT])

    def start_slowly(supervisor, process):
        pid = start(supervisor, process)
        cluster.kill(victim, signal.SIGSTOP)
        if state == "follower":
            resume.start()
        return pid

    monkeypatch.setattr(Supervisor, "start", start_slowly)
    try:
        done = run_command("up", "--detach", "--data", str(cluster.directory), "--timeout", timeout)
    finally:
        resume.cancel()
        cluster.kill(victim, signal.SIGCONT)
    [line] = [each for each in done.stdout.decode().splitlines() if each.startswith(victim)]
    assert line.split()[-1] == state


@pytest.mark.parametrize(
    "command",
    [
        "config set log_level=INFO",
        "config show",
        "cluster start",
        "cluster stop",
        "service install",
    ],
)
def test_a_syntax_error_in_the_plan_is_named(tmp_path, command):
    plan = tmp_path / "dledger.toml"
    plan.write_text("[broker.store]\nretention_hours = 7d\n")
    error = run_command(*command.split(), "--cluster", str(plan), code=2).stderr.decode()
    assert "is not valid TOML" in error
    assert "line 2" in error
