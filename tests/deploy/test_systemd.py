"""The life of a cluster on hosts with systemd, under load and with the manual's own commands."""

import contextlib
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from broker.replicated.feature_levels import NEWEST
from dledger.version import VERSION
from tests.deploy.load import Load
from tests.deploy.manual import blocks, section
from tests.deploy.shell import eventually
from tests.deploy.systemd_hosts import Host, running

A, B, C, SPARE, CLIENT = HOSTS = [Host(number) for number in range(1, 6)]
REPLICAS = [A, B, C]
SERVERS = [*REPLICAS, SPARE]
NAMESERVERS = [SPARE, B, C]  # after the replacement
PLAN = "/etc/dledger/dledger.toml"
WHEEL = f"dledger_mq-{VERSION}-py3-none-any.whl"
TLS, USER = "DLEDGER_TLS_CA=ca.pem", "DLEDGER_CREDENTIALS=shop.toml"
LOADS: list[Load] = []  # those that have ended, for the checks after later procedures


def inline_commands(page: str, title: str) -> list[str]:
    return re.findall(r"`((?:dledger|systemctl) [^`]+)`", section(page, title))


INSTALL, FIRST_MESSAGE = blocks("operations/set-up.md", "Install on three hosts")
INSTALL_PACKAGE = INSTALL.rpartition("\n")[0]
[RESTART] = blocks("operations/upgrade.md", "Restart without downtime")
UPGRADE, CHECK_UPGRADE = blocks("operations/upgrade.md", "Upgrade")


def client(nameservers: Sequence[Host], *variables: str) -> list[str]:
    """Return the Python of an application, which stays on the previous release."""
    addresses = ";".join(f"{host.address}:9876" for host in nameservers)
    environment = ["env", f"DLEDGER_NAMESERVER={addresses}", *variables]
    return [*CLIENT.prefix, *environment, "/opt/dledger/bin/python"]


def client_sends(*variables: str) -> bool:
    produce = f"/opt/dledger/bin/dledger produce orders --nameserver {B.address}:9876"
    return CLIENT.exit_code(f"echo probe | {' '.join(variables)} {produce}") == 0


@contextlib.contextmanager
def without_downtime(python: Sequence[str]) -> Iterator[Load]:
    """Send during a procedure. No send may fail, and the cluster must end up healthy."""
    with Load(python, topic="orders") as load:
        yield load
        wait_healthy()
        load.wait_acknowledged()
    assert not load.failed
    print(f"acknowledged: {len(load.acknowledged)}; longest gap: {load.longest_gap_s():.1f} s")
    LOADS.append(load)


def wait_healthy() -> None:
    def is_healthy() -> bool:
        report = B.json("dledger doctor")
        routes = {f["level"] for f in report.get("findings", []) if f["check"] == "route"}
        return routes == {"good"} and report["healthy"]

    eventually(is_healthy, lambda: B.sh("dledger doctor 2>&1", check=False), within_s=120)


def leader_last() -> list[Host]:
    [group] = B.json("dledger status")["groups"]
    return sorted(REPLICAS, key=lambda host: f"broker-a-{REPLICAS.index(host)}" == group["leader"])


def install(old_wheel: str) -> None:
    CLIENT.sh(INSTALL_PACKAGE.replace(WHEEL, old_wheel))
    for host in REPLICAS:
        host.sh(INSTALL.replace(WHEEL, old_wheel))
        host.sh("rm dledger.toml")
    wait_healthy()
    assert A.sh(FIRST_MESSAGE).endswith("world")
    A.sh("dledger topic create orders")


def upgrade(old_wheel: str) -> None:
    with without_downtime(client(REPLICAS)):
        first, *others = leader_last()
        first.sh(UPGRADE)
        first.sh(UPGRADE.replace(WHEEL, old_wheel))  # a rollback
        wait_healthy()  # `replica wait` of 0.2 does not wait for the restarted nameserver
        assert VERSION not in first.sh(CHECK_UPGRADE)
        # Another build that already has the new version number must be replaced too.
        first.sh(
            "cd /opt/dledger/lib/python*/site-packages\n"
            f"sed -i 's/^Version: .*/Version: {VERSION}/' dledger_mq-*/METADATA\n"
            f"sed -i 's/^dledger_mq-[^-]*dist/dledger_mq-{VERSION}.dist/' dledger_mq-*/RECORD\n"
            f"mv dledger_mq-* dledger_mq-{VERSION}.dist-info"
        )
        for host in (first, *others):
            host.sh(UPGRADE)
        eventually(lambda: f"at feature level {NEWEST:d}" in A.sh(CHECK_UPGRADE), "the level", 60)
        assert f"all replicas run version {VERSION}" in A.sh(CHECK_UPGRADE)


def restart_with_a_stopped_replica() -> None:
    with without_downtime(client(REPLICAS)) as load:
        A.sh("systemctl stop dledger-broker@broker-a-0")
        load.wait_acknowledged()
        assert B.exit_code(RESTART) == 4
        A.sh(RESTART.partition("&&")[2])
        for host in (B, C):
            host.sh(RESTART)


def replace_a_nameserver() -> None:
    stop, start, *_ = inline_commands("operations/replicas.md", "Replace a nameserver")
    pin = "dledger topic order hello --queues broker-a:1"
    B.sh(pin)
    SPARE.sh(INSTALL_PACKAGE)
    with without_downtime(client(REPLICAS)):
        A.sh(stop)
        for host in REPLICAS:
            host.sh(f"sed -i s/{A.address}:9876/{SPARE.address}:9876/ {PLAN}")
        A.copy(PLAN, SPARE, PLAN)
        SPARE.sh(f"/opt/dledger/bin/{start}")
        for host in REPLICAS:
            host.sh(RESTART)
        B.sh(pin)
    assert A.sh("systemctl is-active dledger-nameserver@nameserver-0", check=False) == "inactive"
    LOADS[-1].check(client([SPARE]))


def move_to_tls() -> None:
    create, table, restart = blocks("security/tls.md", "Move a running cluster to TLS")
    A.sh(f"{create} {SPARE.address}")
    A.copy("certificates/ca.pem", CLIENT, "ca.pem")
    with without_downtime(client(NAMESERVERS)):
        for host in SERVERS:
            A.copy(f"certificates/{host.address}.pem", host, "/etc/dledger/host.pem")
            A.copy("certificates/ca.pem", host, "/etc/dledger/ca.pem")
            host.append(PLAN, table)
        for host in SERVERS:
            host.sh(restart)
    assert client_sends()
    with without_downtime(client(NAMESERVERS, TLS)):
        for host in SERVERS:
            host.append(PLAN, 'mode = "enforcing"')
        for host in SERVERS:
            host.sh(restart)
    assert not client_sends()


def turn_on_authentication() -> None:
    page = "security/users.md"
    create, table = blocks(page, "Turn on authentication")
    chown, brokers, wait, nameservers, missing, *_ = inline_commands(page, "On a running cluster")
    A.sh(f"/opt/dledger/bin/{create}")
    with without_downtime(client(NAMESERVERS, TLS)):
        for host in SERVERS:
            A.copy("cluster.toml", host, "/etc/dledger/cluster.toml")
            host.append(PLAN, f"{table}\nreport_only = true")
            host.sh(chown)
        for host in REPLICAS:
            host.sh(f"{brokers} && {wait}")
        for host in NAMESERVERS:
            host.sh(nameservers)
        A.sh(blocks(page, "Create a user")[0])
        A.copy("shop.toml", CLIENT, "shop.toml")
    assert client_sends(TLS)
    with without_downtime(client(NAMESERVERS, TLS, USER)) as load:
        load.check()  # with a consumer group for which the user has no permission yet
        reported = "\n".join(host.sh(missing) for host in REPLICAS)
        grants = re.findall(r"^dledger acl grant .*", reported, re.MULTILINE)
        assert grants, reported
        A.sh("\n".join(grants))
        for host in SERVERS:
            host.sh(f"sed -i /report_only/d {PLAN}")
        for host in SERVERS:
            host.sh(RESTART)
    assert not client_sends(TLS)


def lose_a_volume() -> None:
    rebuild, _ = blocks("operations/runbooks.md", "A replica is damaged or empty")
    python = client(NAMESERVERS, TLS, USER)
    lead = "dledger broker-group transfer-leader broker-a broker-a-2"
    with without_downtime(python) as load:
        C.sh(lead)
        C.sh("systemctl kill --signal STOP 'dledger-*@*'; rm -r /var/lib/dledger")
        C.sh("systemctl kill --signal KILL 'dledger-*@*'")  # systemd restarts them, now empty
        load.wait_acknowledged()
        assert "broker-a-2 was rebuilt" in C.sh(rebuild)
        C.sh("dledger topic order hello --queues broker-a:1")
        C.sh(lead)
    for load in LOADS:
        load.check(python)


def back_up_and_restore() -> None:
    [back_up] = blocks("operations/backup.md", "Take a backup")
    restore, start = blocks("operations/backup.md", "Restore a backup")
    python, earlier = client(NAMESERVERS, TLS, USER), list(LOADS)
    with without_downtime(python) as load:
        A.sh(back_up)
        load.wait_acknowledged()
        before_update = set(load.acknowledged)
        A.sh(back_up)
    for host in SERVERS:
        host.sh(f"systemctl stop 'dledger-*@*'; rm -r /var/lib/dledger; cp {PLAN} new.toml")
    for host in (B, C):
        A.copy("/backups/mq", host, "/backups/mq")
    for host in REPLICAS:
        host.sh(restore)
    for host in SERVERS:
        host.sh(start)
    wait_healthy()
    load.check(python, numbers=before_update)
    for each in earlier:
        each.check(python)
    assert client_sends(TLS, USER)


@pytest.mark.timeout(3600)
def test_the_procedures_lose_nothing(host_image: str, wheel: Path, old_wheel: Path) -> None:
    with running(HOSTS, host_image, [wheel, old_wheel]):
        install(old_wheel.name)
        upgrade(old_wheel.name)
        restart_with_a_stopped_replica()
        replace_a_nameserver()
        move_to_tls()
        turn_on_authentication()
        lose_a_volume()
        back_up_and_restore()
