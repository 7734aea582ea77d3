"""Two distant sites, and clusters of real servers in them.

    apps ──── east ──── 80 ms ──── west
      └─────────────── 80 ms ───────┘

Each site is one network namespace, so that traffic within a site does not pass the packet switch.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from cli.cluster.processes import ProcessPlan, Supervisor, broker_process, nameserver_process
from dledger import AsyncAdmin, AsyncPullConsumer, ReceivedMessage, TlsConfig
from dledger.clock import SystemClock
from dledger.config import render_toml
from dledger.errors import DLedgerError
from dledger.tls.certificates import make_ca, make_certificate
from jepsen_tests.hosts.cleanup import CleanUp, RunStoppedError
from jepsen_tests.hosts.cluster import new_run_id
from jepsen_tests.hosts.link_shape import LinkShape
from jepsen_tests.hosts.namespace_thread import NamespaceThread
from jepsen_tests.hosts.network import CONTROL, NamespaceNetwork
from jepsen_tests.hosts.shell import HarnessError

ROOT: Final = Path(__file__).resolve().parents[2]
EAST: Final = "east"
WEST: Final = "west"
APPS: Final = "apps"  # the clients' host, next to the east site
GROUPS: Final = ("broker-a", "broker-b")
REPLICAS_PER_SITE: Final = 3
QUEUES_PER_GROUP: Final = 2
WAIT_S: Final = 120.0


def wait_for(description: str, condition: Callable[[], object], timeout_s: float = WAIT_S) -> None:
    """Poll until a condition holds. An error of the cluster counts as "not yet".

    Raises:
        HarnessError: The timeout expired.
    """
    deadline, reason = time.monotonic() + timeout_s, ""
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except RunStoppedError:
            raise
        except DLedgerError as error:
            reason = f": {error}"
        time.sleep(0.5)
    raise HarnessError(f"not within {timeout_s:g} s: {description}{reason}")


class Sites:
    """The network of both sites and the clients, and the certificates of the servers."""

    def __init__(self, directory: Path, round_trip_ms: float, clean_up: CleanUp) -> None:
        self.clean_up = clean_up
        self.network = NamespaceNetwork(new_run_id(), (EAST, WEST, APPS), clean_up)
        far = _both_ways([(EAST, WEST), (APPS, WEST)])
        self.network.set_links(dict.fromkeys(far, LinkShape(delay_ms=round_trip_ms / 2)), "sites")
        self._threads = {}
        for host in (EAST, CONTROL):
            self._threads[host] = NamespaceThread(Path("/run/netns", self.network.namespace(host)))
            clean_up.add(f"thread of {host}", self._threads[host].close)
        authority = make_ca("sites")
        self.ca = directory / "ca.pem"
        self.ca.write_bytes(authority.certificate)
        self.certificate = directory / "servers.pem"
        addresses = [self.network.address(site) for site in (EAST, WEST)]
        self.certificate.write_bytes(make_certificate(authority, "servers", addresses).pem)

    def cut(self, *links: tuple[str, str]) -> None:
        """Drop all packets on these links, and heal the others."""
        self.network.cut(_both_ways(links))

    def run[T](self, host: str, function: Callable[[], Awaitable[T]]) -> T:
        """Run a coroutine function in the east site or on the control host."""

        async def main() -> T:
            return await function()

        return self._threads[host].call(lambda: asyncio.run(main()))


def _both_ways(links: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
    return [pair for a, b in links for pair in ((a, b), (b, a))]


class Cluster:
    """Broker groups that vote in the east, and a nameserver in each site."""

    def __init__(
        self,
        sites: Sites,
        directory: Path,
        *,
        groups: Sequence[str] = GROUPS,
        has_standbys: bool = True,
        has_tls: bool = True,
        first_port: int = 10_000,
    ) -> None:
        """Write the cluster plan."""
        self.sites = sites
        self.directory = directory
        self.plan = directory / "dledger.toml"
        self.tls = TlsConfig(ca=sites.ca) if has_tls else None
        self._first_port = first_port
        self._supervisor = Supervisor(SystemClock())
        self._processes: dict[str, list[ProcessPlan]] = {EAST: [], WEST: []}
        self._nameservers = {site: self._address(site, 0) for site in (EAST, WEST)}
        self.nameserver = ";".join(self._nameservers.values())
        self._replicas = {
            group: [
                {
                    "id": f"{group}-{site}-{number}",
                    "address": self._address(site, 100 * place + 10 * number),
                    "raft_address": self._address(site, 100 * place + 10 * number + 1),
                    "grpc_port": first_port + 100 * place + 10 * number + 2,
                    "site": site,
                    "standby": site == WEST,
                }
                for site in ((EAST, WEST) if has_standbys else (EAST,))
                for number in range(REPLICAS_PER_SITE)
            ]
            for place, group in enumerate(groups, start=1)
        }
        self.grpc_endpoints = ";".join(self._address(site, 102) for site in (EAST, WEST))
        directory.mkdir()
        self.plan.write_text(render_toml(self._plan()), encoding="utf-8")
        self._describe_processes()
        sites.clean_up.add(f"servers of {directory.name}", self.close)

    def _address(self, site: str, port_offset: int) -> str:
        return f"{self.sites.network.address(site)}:{self._first_port + port_offset}"

    def _plan(self) -> dict[str, Any]:
        files = {"certificate": str(self.sites.certificate), "ca": str(self.sites.ca)}
        return {
            "data_directory": str(self.directory),
            "nameservers": [
                {"id": f"nameserver-{site}", "address": address, "site": site}
                for site, address in self._nameservers.items()
            ],
            "groups": [
                {"broker_name": group, "replicas": replicas}
                for group, replicas in self._replicas.items()
            ],
            "broker": {"tls": {**files, "mode": "enforcing"}} if self.tls else {},
        }

    def _describe_processes(self) -> None:
        tls = ["--tls", "enforcing", "--tls-certificate", str(self.sites.certificate)]
        tls = tls if self.tls else []
        for site, processes in self._processes.items():
            prefix = self.sites.network.command_prefix(site)
            home = self.directory / f"nameserver-{site}"
            processes.append(nameserver_process(home, self._nameservers[site], tls, prefix=prefix))
            for name in self.replica_ids(site):
                home = self.directory / name
                source = ["--cluster", str(self.plan), "--replica", name, "--data", str(home)]
                processes.append(replace(broker_process(home, source), prefix=prefix))

    def replica_ids(self, site: str) -> list[str]:
        """Return the replicas of all broker groups in a site."""
        replicas = (replica for group in self._replicas.values() for replica in group)
        return [str(replica["id"]) for replica in replicas if replica["site"] == site]

    # --- processes --------------------------------------------------------------------------------

    def start(self, *sites: str) -> None:
        """Start the servers of these sites."""
        for site in sites:
            for process in self._processes[site]:
                self._supervisor.start(process)

    def kill(self, *sites: str) -> None:
        """Kill the servers of these sites with SIGKILL, and wait until they are gone."""
        processes = [process for site in sites for process in self._processes[site]]
        pids = [self._supervisor.signal(process, signal.SIGKILL) for process in processes]
        for process, pid in zip(processes, pids, strict=True):
            if pid is not None:
                self._supervisor.wait_gone(process, pid, 10.0)

    def restore(self, backup: Path) -> None:
        """Replace the data of all servers, which must have ended, with a backup."""
        for site, processes in self._processes.items():
            for process in processes:
                shutil.rmtree(process.directory)
            self.command("restore", str(backup), "--cluster", str(self.plan), host=site)

    def close(self) -> None:
        """Kill all servers."""
        self.kill(EAST, WEST)

    def failures(self) -> dict[str, str]:
        """Return the last log lines of each server that is not running."""
        return self._supervisor.failures([*self._processes[EAST], *self._processes[WEST]])

    # --- clients ----------------------------------------------------------------------------------

    def environment(self) -> dict[str, str]:
        """Return the environment of a client."""
        inherited = {name: value for name, value in os.environ.items() if "DLEDGER" not in name}
        tls = {"DLEDGER_TLS_CA": str(self.sites.ca)} if self.tls else {}
        return inherited | tls | {"DLEDGER_NAMESERVER": self.nameserver, "PYTHONPATH": str(ROOT)}

    def command(self, *arguments: str, host: str = CONTROL) -> str:
        """Run `dledger` on a host, and return its output.

        Raises:
            HarnessError: The command failed.
        """
        program = Path(sys.executable).with_name("dledger")
        done = subprocess.run(
            [*self.sites.network.command_prefix(host), program, *arguments],
            env=self.environment(),
            capture_output=True,
            text=True,
            timeout=2 * WAIT_S,
            check=False,
        )
        if done.returncode:
            raise HarnessError(f"dledger {' '.join(arguments)}: {done.stdout}{done.stderr}")
        return done.stdout

    def recover(self) -> dict[str, Any]:
        """Run `dledger site recover`, and return its result."""
        result: dict[str, Any] = json.loads(self.command("site", "recover", "--yes", "--json"))
        return result

    def switch(self, site: str, *options: str) -> list[dict[str, Any]]:
        """Run `dledger site switch`, and return the result of each broker group."""
        fixed = ["--cluster", str(self.plan), "--timeout", f"{WAIT_S:g}", "--json"]
        groups: list[dict[str, Any]] = json.loads(
            self.command("site", "switch", site, *fixed, *options)
        )["groups"]
        return groups

    def admin[T](
        self, function: Callable[[AsyncAdmin], Awaitable[T]], site: str = "", host: str = CONTROL
    ) -> T:
        """Call a function with a new admin, which uses the nameserver of one site or both."""

        async def call() -> T:
            nameserver = self.nameserver_of(site) if site else self.nameserver
            async with AsyncAdmin(nameserver=nameserver, tls=self.tls) as admin:
                return await function(admin)

        return self.sites.run(host, call)

    def read(self, topics: Iterable[str], site: str = "") -> list[ReceivedMessage]:
        """Read every queue of these topics, none of which is empty, up to its current end."""
        stored: list[ReceivedMessage] = []

        async def read() -> None:
            nameserver = self.nameserver_of(site) if site else self.nameserver
            async with AsyncPullConsumer("audit", nameserver=nameserver, tls=self.tls) as reader:
                for queue in [queue for topic in topics for queue in await reader.queues(topic)]:
                    end, offset = await reader.offset_max(queue), 0
                    reader.seek(queue, 0)
                    while offset < end:
                        batch = await reader.pull(queue, count_max=1000, timeout_s=10)
                        if not batch:
                            raise HarnessError(f"{queue} has no message at offset {offset}")
                        offset = batch[-1].queue_offset + 1
                        stored.extend(batch)

        self.sites.run(CONTROL, read)
        return stored

    def nameserver_of(self, site: str) -> str:
        """Return the address of a site's nameserver."""
        return self._nameservers[site]

    def create_topics(self, *topics: str) -> None:
        """Create topics in all broker groups, as soon as these have leaders."""

        async def create(admin: AsyncAdmin) -> bool:
            groups = list(self._replicas)
            for topic in topics:
                await admin.create_topic(topic, queue_count=QUEUES_PER_GROUP, broker_names=groups)
            return True

        wait_for("the topics are created", lambda: self.admin(create))

    def standby_lags(self) -> dict[str, float | None]:
        """Return the leaders' view of each standby: its lag in seconds, or None if it is absent."""

        async def ask(admin: AsyncAdmin) -> dict[str, float | None]:
            lags = {}
            for group in (await admin.cluster()).brokers.values():
                if leader := group.addresses.get(0):
                    info = await admin.broker_runtime_info(leader)
                    for name, lag in json.loads(info["standbyLags"]).items():
                        lags[name] = lag["seconds"] if lag["is_connected"] else None
            return lags

        return self.admin(ask, host=EAST)  # the link out of the east may be narrow

    def wait_standbys(self, site: str) -> None:
        """Wait until the standbys are exactly the replicas of a site, and have caught up."""

        def is_done() -> bool:
            lags = self.standby_lags()
            current = {name for name, lag in lags.items() if lag is not None and lag < 1}
            return current == lags.keys() == {*self.replica_ids(site)}

        wait_for(f"the replicas in the {site} are standbys without a lag", is_done)
