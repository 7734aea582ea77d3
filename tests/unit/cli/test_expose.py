"""The files and arguments behind `dledger up --expose`. tests/deploy runs exposed clusters."""

from pathlib import Path

import pytest

from broker.config import load_broker_config
from cli.cluster import LocalCluster
from cli.cluster.layout import ClusterSpec, plan, with_group
from cli.cluster.local_files import save_layout
from store.filesystem import OsFileSystem
from store.log.commit_log import LOCK_NAME
from tests.support.commands import run_command
from tests.support.ports import free_port_base


@pytest.fixture
def stopped(tmp_path: Path) -> LocalCluster:
    save_layout(tmp_path, plan(ClusterSpec()))
    return LocalCluster(tmp_path)


def test_exposing_moves_only_the_client_addresses_and_is_undone(stopped: LocalCluster) -> None:
    path = stopped.directory / "broker-a-1/broker.toml"
    path.write_text(f"# mine\ndefault_queue_count = 2\n{path.read_text()}")
    before, layout = load_broker_config(path), stopped.layout

    stopped.expose("mq")
    config = load_broker_config(path)
    assert (config.listen_host, config.shared_address) == ("0.0.0.0", None)
    assert [each.address for each in config.replicas] == ["mq:9877", "mq:9879", "mq:9881"]
    assert config.replica.raft_address == before.replica.raft_address
    assert "0.0.0.0:9876" in LocalCluster(stopped.directory).plans()[0].arguments

    stopped.expose(None)
    assert load_broker_config(path) == before
    assert LocalCluster(stopped.directory).layout == layout
    assert path.read_text().startswith("# mine\n")


def test_added_replicas_and_broker_groups_are_exposed_too(stopped: LocalCluster) -> None:
    stopped.expose("mq")
    stopped.plan_replica("broker-a")
    save_layout(stopped.directory, with_group(stopped.layout, 1), new_replicas=["broker-b-0"])
    for name in ("broker-a-3", "broker-b-0"):
        config = load_broker_config(stopped.directory / name / "broker.toml")
        assert (config.listen_host, config.shared_address) == ("0.0.0.0", None)
        assert config.replica.address.startswith("mq:")


@pytest.mark.parametrize("host", ["", "0.0.0.0", "::1", "127.0.0.1:9876"])
def test_a_host_that_clients_cannot_use_is_refused(tmp_path: Path, host: str) -> None:
    done = run_command("up", "--detach", f"--data={tmp_path}", f"--expose={host}", code=2)
    assert b"is invalid" in done.stderr
    assert not list(tmp_path.iterdir())


def test_a_running_cluster_keeps_its_addresses(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, ClusterSpec(replicas=1, port_base=free_port_base())):
        done = run_command("up", "--detach", f"--data={tmp_path}", "--expose=127.0.0.1", code=2)
    assert b"dledger down" in done.stderr
    assert LocalCluster(tmp_path).layout.exposed_host is None


def test_the_variables_shape_only_a_new_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DLEDGER_UP_BROKER_GROUPS", "2")
    up = ["up", "--detach", f"--data={tmp_path}"]
    with LocalCluster(tmp_path, ClusterSpec(replicas=1, port_base=free_port_base())):
        run_command(*up)
        run_command(*up, "--broker-groups=2", code=2)
    assert len(LocalCluster(tmp_path).layout.groups) == 1


def test_a_cluster_that_runs_in_another_container_is_left_alone(tmp_path: Path) -> None:
    save_layout(tmp_path, plan(ClusterSpec(replicas=1, port_base=free_port_base())))
    (tmp_path / "broker-a-0/log").mkdir()
    lock = OsFileSystem().lock(tmp_path / "broker-a-0/log" / LOCK_NAME)
    try:
        done = run_command("up", "--detach", f"--data={tmp_path}", "--expose=127.0.0.1", code=1)
        added = run_command("broker-group", "add", f"--data={tmp_path}", "--timeout=1", code=1)
    finally:
        lock.release()
        LocalCluster(tmp_path).stop()
    assert b"same volume" in done.stderr and b"same volume" in added.stderr
    assert LocalCluster(tmp_path).layout.exposed_host is None
