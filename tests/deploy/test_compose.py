"""deploy/compose.yaml under load, with the commands of docs/operations/containers.md."""

import re
import resource
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from dledger.version import VERSION
from tests.deploy import images
from tests.deploy.containers import PAGE, follow, inspect, on_loopback, python_in
from tests.deploy.load import Load
from tests.deploy.manual import blocks
from tests.deploy.shell import ROOT, eventually, run

BROKERS = ["broker-a-0", "broker-a-1", "broker-a-2"]
COMPOSE_FILE = Path("deploy/compose.yaml")


@pytest.fixture(autouse=True)
def checkout(image: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Work in a copy of the repository, with the image already built."""
    images.copy_build_context(ROOT, tmp_path)
    shutil.copytree(ROOT / "deploy", tmp_path / "deploy", dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COMPOSE_FILE", str(COMPOSE_FILE))
    run("docker", "tag", image, "dledger")
    yield
    print(compose("logs", "--tail=30"))
    compose("down", "--volumes", "--timeout=0")
    run("docker", "volume", "rm", "--force", "dledger-backup", "dledger-rescue")


def compose(*arguments: str) -> str:
    return run("docker", "compose", *arguments)


def cli(*arguments: str) -> str:
    return compose("run", "--rm", "cli", *arguments)


def start() -> None:
    follow("Start with Compose")
    cli("topic", "create", "load")


def load_from(image: str) -> Load:
    return Load(python_in("dledger_default", image, "nameserver-0:9876;nameserver-1:9876"))


def test_the_first_start_builds_the_image(image: str) -> None:
    run("docker", "rmi", "dledger")
    start()
    with load_from(image) as load:
        assert "Usage" in cli()
    load.check()
    limits = compose("exec", "broker-a-0", "cat", "/proc/1/limits")
    soft, hard = map(int, re.search(r"open files +(\d+) +(\d+)", limits).groups())
    assert soft >= min(hard, 1 << 20)
    compose("stop")
    assert compose("ps", "--all", "--format={{.ExitCode}}").split() == ["0"] * 5


def test_an_upgrade_from_the_previous_release_fails_no_send(
    old_image: str, old_source: Path
) -> None:
    run("docker", "tag", old_image, "dledger")
    allowed = str(resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    COMPOSE_FILE.write_text((old_source / COMPOSE_FILE).read_text().replace("1048576", allowed))
    start()
    with load_from(old_image) as load:
        shutil.copy(ROOT / COMPOSE_FILE, COMPOSE_FILE)
        follow("Upgrade with Compose")
        load.wait_acknowledged()
        containers = compose("ps", "--quiet").split()
        assert len(containers) == 5
        for container in containers:
            assert VERSION in run("docker", "exec", container, "dledger", "--version")
        follow("Upgrade with Compose")
        assert compose("ps", "--quiet").split() == containers
    assert not load.failed
    load.check()

    compose("stop", "broker-a-1")
    with pytest.raises(AssertionError, match="exited with 4"):
        follow("Upgrade with Compose")


def test_an_upgrade_does_not_drop_the_retention() -> None:
    plan = Path("deploy/compose.toml")
    plan.write_text(f'{plan.read_text()}\n[broker.store]\nretention_hours = "30d"\n')
    start()
    shutil.copy(ROOT / plan, plan)  # in place, so the running containers see the new file too
    with pytest.raises(AssertionError, match=r"retention_hours:720.0\] to "):
        follow("Upgrade with Compose")
    variable = "  environment: {DLEDGER_BROKER__STORE__RETENTION_HOURS: 30d}\n  read_only:"
    COMPOSE_FILE.write_text(COMPOSE_FILE.read_text().replace("  read_only:", variable))
    follow("Upgrade with Compose")


def test_a_lost_volume_is_rebuilt(image: str) -> None:
    start()
    compose("exec", "broker-a-1", "dledger", "replica", "wait")
    with load_from(image) as load:
        run("docker", "rm", "--force", "dledger-broker-a-1-1")
        run("docker", "volume", "rm", "dledger_broker-a-1")
        compose("up", "--detach", "broker-a-1")
        eventually(lambda: inspect("dledger-broker-a-1-1", "RestartCount") != "0", "a refusal")
        follow("Replace a lost volume")
        cli("doctor")
        compose("stop", "broker-a-0")  # the majority now needs the rebuilt replica
        load.wait_acknowledged()
    assert not load.failed
    load.check()


def test_a_backup_under_load_is_restored(image: str) -> None:
    start()
    with load_from(image) as load:
        with pytest.raises(AssertionError, match="/backup/mq"):  # and the cluster keeps its data
            follow("Back up and restore", 1)
        follow("Back up and restore")
        load.wait_acknowledged()
        before_update = set(load.acknowledged)
        follow("Back up and restore")
        load.wait_acknowledged()
    assert not load.failed
    follow("Back up and restore", 1)
    assert not compose("ps", "--quiet")  # the operator reads the warnings first
    follow("Back up and restore", 2)
    load.check(numbers=before_update)
    with pytest.raises(AssertionError, match="are lost"):  # those after the backup
        load.check()


def test_a_lost_majority_is_recovered_from_the_survivor(image: str) -> None:
    file = yaml.safe_load(COMPOSE_FILE.read_text())
    file["services"]["database"] = file["services"]["nameserver-1"] | {
        "hostname": "database",
        "volumes": ["database:/var/lib/dledger"],
    }
    file["volumes"]["database"] = None
    COMPOSE_FILE.write_text(yaml.safe_dump(file))
    start()
    compose("exec", "database", "touch", "orders")
    cli("topic", "order", "load", "--queues", "broker-a:2")
    compose("exec", "broker-a-2", "dledger", "replica", "wait")
    cli("broker-group", "transfer-leader", "broker-a", "broker-a-2")
    with load_from(image) as load:
        load.wait_acknowledged()
    for name in BROKERS[:2]:
        run("docker", "rm", "--force", f"dledger-{name}-1")
        run("docker", "volume", "rm", f"dledger_{name}")
    compose("up", "--detach")
    follow("Recover from a lost majority")
    for block in blocks(PAGE, "Back up and restore")[1:]:
        run("bash", "-ec", block.replace("dledger-backup", "dledger-rescue"))
    load.check()
    assert "orders" in compose("exec", "database", "ls")
    assert "2 of broker-a" in cli("topic", "order", "load")


def test_a_client_outside_the_network_follows_the_leader() -> None:
    start()
    plan, file = Path("deploy/compose.toml"), yaml.safe_load(COMPOSE_FILE.read_text())
    for name, port in zip(BROKERS, (10911, 10921, 10931), strict=True):
        plan.write_text(plan.read_text().replace(f"{name}:10911", f"{name}:{port}"))
        file["services"][name]["ports"] = [f"127.0.0.1:{port}:{port}"]
    for number in range(2):
        file["services"][f"nameserver-{number}"]["ports"] = [f"127.0.0.1:{9876 + number}:9876"]
    COMPOSE_FILE.write_text(yaml.safe_dump(file))
    compose("up", "--detach", "--wait")
    python = ["env", "DLEDGER_NAMESERVER=127.0.0.1:9876;127.0.0.1:9877", "python"]
    with on_loopback(*BROKERS):
        with Load(python) as load:
            for name in BROKERS:
                compose("restart", name)
                compose("exec", name, "dledger", "replica", "wait")
                load.wait_acknowledged()
        assert not load.failed
        load.check()
