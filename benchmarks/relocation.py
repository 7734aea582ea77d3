"""Effect on clients of relocating, restarting and upgrading a cluster.

    .venv/bin/python benchmarks/relocation.py

Each scenario gets new hosts, as network namespaces: three replicas, a nameserver, two DNS servers,
and a client that sends and consumes throughout. Needs root and takes about three minutes.
"""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.checkouts import unpack
from benchmarks.netns_cluster.hosts import CLIENT, DNS, HOSTS, NAMESERVERS, REPLICAS, Clients, Site
from dledger.errors import DLedgerError
from jepsen_tests.hosts.cleanup import CleanUp

ROOT = Path(__file__).resolve().parents[1]
RELEASED = "19a7b61f"


@dataclass(frozen=True, kw_only=True)
class Row:
    """One scenario.

    Attributes:
        title: Row label in the table.
        act: Runs the scenario and returns when the cluster has recovered.
        by_name: Whether replicas address each other by DNS name.
        released: Whether the cluster starts on the released version.
    """

    title: str
    act: Callable[[Site, Clients], None]
    by_name: bool = False
    released: bool = False


def lose_host(site: Site, clients: Clients) -> None:
    """Disconnect the leader's host and kill its processes at the same time."""
    leader = site.leader()
    _cut_off(site, leader)
    clients.wait_more()


def replace_host(site: Site, clients: Clients) -> None:
    """Bring the leader back on a new address that only its own configuration has."""
    leader = site.leader()
    _cut_off(site, leader)
    clients.wait_more()
    site.replica_hosts[leader] = HOSTS[-1]
    site.configure([leader])
    site.start_replica(leader)
    site.wait_ready(leader)
    address = site.host(leader)
    known = [name for name in REPLICAS if name != leader]
    site.wait(
        lambda: all(address in site.table(name).get("raftMembers", "") for name in known),
        f"the others know {address}",
    )


def move_all(site: Site, _clients: Clients) -> None:
    """Stop all replicas and start them on new addresses."""
    for name in REPLICAS:
        site.stop(name)
    for name, host in zip(REPLICAS, HOSTS[3:], strict=True):
        site.replica_hosts[name] = host
    site.configure()
    for name in REPLICAS:
        site.start_replica(name)
    for name in REPLICAS:
        site.wait_ready(name)


def move_nameserver(site: Site, clients: Clients) -> None:
    """Kill the nameserver, point its name at a new host, then restart the leader."""
    old, new = NAMESERVERS
    site.stop(f"nameserver-{old}", signal.SIGKILL)
    clients.wait_more()
    site.start_nameserver(new)
    site.wait(lambda: len(site.registered(new)) == len(REPLICAS), "all have registered")
    restart(site, site.leader())


def restart(site: Site, *names: str) -> None:
    """Do a rolling restart of the named replicas, or of all."""
    for name in names or REPLICAS:
        site.stop(name)
        site.start_replica(name)
        site.wait_ready(name)


def lose_dns(site: Site, clients: Clients) -> None:
    """Suspend the first DNS server, then kill and restart the leader."""
    site.pause(DNS[0])
    leader = site.leader()
    site.stop(leader, signal.SIGKILL)
    clients.wait_more()
    site.start_replica(leader)
    site.wait_ready(leader)


ROWS = (
    Row(title="the leader's host is lost", act=lose_host),
    Row(title="… and comes back with another address", act=replace_host),
    Row(title="all replicas are stopped and get other addresses", act=move_all),
    Row(title="the nameserver's name moves to another host", act=move_nameserver),
    Row(title="one replica after the other is restarted", act=lambda site, _clients: restart(site)),
    Row(
        title="one replica after the other is upgraded from 0.3",
        act=lambda site, _clients: restart(site),
        released=True,
    ),
    Row(
        title="the first DNS server is silent, and the leader is killed and started again",
        act=lose_dns,
        by_name=True,
    ),
)


def measure(row: Row, folder: Path) -> dict[str, Any]:
    """Run a scenario on a cluster under load and return the clients' summary."""
    with CleanUp() as clean_up:
        site = Site(folder, clean_up, by_name=row.by_name)
        site.configure()
        program = unpack(RELEASED, folder / "released") if row.released else ROOT
        for name in REPLICAS:
            site.start_replica(name, program)
        site.leader()
        clients = Clients(site)
        clients.wait_more()
        row.act(site, clients)
        clients.wait_more()
        return clients.finish()


def table(results: dict[str, dict[str, Any]]) -> str:
    """Format the results as a Markdown table."""
    lines = [
        "| While messages are sent and consumed … | acknowledged | lost | longest pause |",
        "|---|---|---|---|",
    ]
    for title, found in results.items():
        pause = f"{found['pause_ms'] / 1000:.1f} s"
        lines.append(f"| {title} | {found['acknowledged']:,} | {found['lost']} | {pause} |")
    return "\n".join(lines)


def _cut_off(site: Site, name: str) -> None:
    host = site.replica_hosts[name]
    others = [other for other in (*HOSTS, *NAMESERVERS, CLIENT) if other != host]
    site.network.cut([pair for other in others for pair in ((host, other), (other, host))])
    site.stop(name, signal.SIGKILL)


def main() -> int:
    """Run the scenarios. Return 1 if one did not complete or a message was lost."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument(
        "--only", metavar="TEXT", default="", help=("run only rows with TEXT in the title")
    )
    options = parser.parse_args()
    results: dict[str, dict[str, Any]] = {}
    bad = False
    for row in ROWS:
        if options.only not in row.title:
            continue
        with tempfile.TemporaryDirectory(prefix="moves-") as folder:
            try:
                found = measure(row, Path(folder))
            except (DLedgerError, OSError) as error:
                print(f"{row.title}: {error}", file=sys.stderr)
                for log in sorted(Path(folder).glob("*.log")):
                    print(f"--- {log.name}\n{log.read_text()[-1500:]}", file=sys.stderr)
                bad = True
                continue
        print(row.title, found, flush=True)
        bad |= bool(found["lost"] or found["failed"])
        results[row.title] = found
    print(table(results))
    return int(bad)


if __name__ == "__main__":
    sys.exit(main())
