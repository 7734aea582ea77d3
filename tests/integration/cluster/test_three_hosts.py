"""Test of the operations guide's commands on three simulated hosts with empty disks."""

from __future__ import annotations

import json
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

from jepsen_tests.hosts.network import NamespaceNetwork
from tests.support.hosts import Machine, network_of
from tests.support.waiting import wait_until

ROOT = Path(__file__).resolve().parents[3]
GUIDE = ROOT / "docs" / "operations" / "set-up.md"
SECURITY = ROOT / "docs" / "security" / "tls.md"
HOSTS = ("a", "b", "c")
COMMANDS_MAX = 3
# `dledger status` fails while an election is running.
AWAIT_LEADER = "until dledger status >/dev/null; do sleep 1; done"


@pytest.fixture
def network() -> Iterator[NamespaceNetwork]:
    with network_of(HOSTS, with_files=True) as network:
        yield network


def blocks(title: str) -> list[list[str]]:
    """Return the shell commands in a section of the guide, grouped by code block."""
    section = GUIDE.read_text().partition(f"\n## {title}\n")[2].partition("\n## ")[0]
    return [text.strip().splitlines() for text in re.findall(r"```sh\n(.*?)```", section, re.S)]


def move_to_tls(machine: Machine, address: str) -> None:
    """Follow the guide's TLS steps on one machine while the others have no certificates."""
    section = SECURITY.read_text().partition("\n## Move a running cluster to TLS\n")[2]
    create, table, again = (
        textwrap.dedent(text) for text in re.findall(r"```\w+\n(.*?)```", section, re.S)[:3]
    )
    machine.run(create.replace("10.0.0.1 10.0.0.2 10.0.0.3", address))
    machine.run(f"cp certificates/{address}.pem host.pem && cp certificates/ca.pem .")
    own = machine.home
    with (own / "dledger.toml").open("a") as plan:
        plan.write("\n" + table.replace("/etc/dledger", str(own)))
    # The test has no systemd.
    install, restart, wait = again.strip().splitlines()
    assert (install, restart) == (
        "dledger service install",
        "systemctl restart --all 'dledger-*@*'",
    )
    machine.run("dledger cluster stop && dledger cluster start --detach --timeout 1")
    assert "ready: broker-a-2" in machine.run(wait)
    assert "broker-a-2 leads" in machine.run(
        "dledger group transfer-leader broker-a broker-a-2 >/dev/null"
        " && until dledger doctor; do sleep 1; done"
    )
    machine.run("echo tls | dledger produce hello")


def test_the_guide_leads_from_empty_disks_to_the_first_message(
    network: NamespaceNetwork, tmp_path: Path
) -> None:
    machines = {name: Machine(network, name, tmp_path / name) for name in HOSTS}
    on_each, once = blocks("Install on three hosts")
    assert len(on_each) <= COMMANDS_MAX
    *install, start = on_each
    assert "venv" in install[0]
    assert "pip install" in install[1]
    # Substitute the test's addresses and the guide's alternative to systemd.
    own = ",".join(network.address(name) for name in HOSTS)
    start = start.replace("10.0.0.1,10.0.0.2,10.0.0.3", own)
    start = start.replace("service install", "cluster start --detach --timeout 1")
    assert own in start
    try:
        for machine in machines.values():
            machine.install()
            machine.run(start)
        machines["b"].run(AWAIT_LEADER)
        shown = [machines["b"].run(command) for command in once]
        assert shown[0].count("voter") == 3
        assert shown[-1] == "world\n"
        move_to_tls(machines["c"], network.address("c"))
        # This stops only the host's own processes, although all hosts use the same paths.
        machines["a"].run("dledger cluster stop")
        status = "dledger status --json || test $? = 4"  # the election may still be running

        def alive() -> dict[str, bool]:
            [group] = json.loads(machines["b"].run(status))["groups"]
            return {replica["id"]: replica["alive"] for replica in group["replicas"]}

        wanted = {"broker-a-0": False, "broker-a-1": True, "broker-a-2": True}
        wait_until(lambda: alive() == wanted, "one is down")
        # One command rebuilds the replica after its disk is replaced.
        machines["a"].lose_disk()
        assert "broker-a-0 was rebuilt" in machines["a"].run("dledger replica rebuild")
        assert machines["b"].run(f"{AWAIT_LEADER}; dledger status").count("voter") == 3
        # A removed replica is not shown as down, even if a cluster plan still lists it.
        machines["a"].run("dledger group remove-replica broker-a broker-a-0")
        machines["a"].run("dledger cluster stop")
        assert "broker-a-0" not in machines["b"].run(status)
    finally:
        for machine in machines.values():
            machine.run("dledger cluster stop")
