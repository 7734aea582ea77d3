"""Cost of TLS or authentication in throughput, latency and CPU time.

    .venv/bin/python benchmarks/tls.py --messages 100000 --rounds 3 [--users]

Two three-replica clusters run at once and are loaded alternately: one with TLS between replicas and
to the client, and one without. With `--users`, both use plaintext, and one authenticates the client
and authorizes its topic and consumer groups. Each ratio is the median of the per-round ratios, so
that machine noise affects both sides.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Coroutine
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks.machine import processor_s
from cli.cluster import LocalCluster, free_port_base
from cli.cluster.layout import ClusterSpec
from dledger.access.credentials import make_credentials, write_credentials
from dledger.bench import Figures, Load, prepare, read_backlog, send, send_sequentially
from dledger.client.admin.client import AsyncAdmin
from dledger.client.admin.users import UserRule
from dledger.client.credentials import (
    ACCESS_KEY_VARIABLE,
    CREDENTIALS_VARIABLE,
    SECRET_KEY_VARIABLE,
)
from dledger.tls.certificates import make_ca, make_certificate
from dledger.tls.config import VARIABLE

Measure = Callable[[Load], Coroutine[Any, Any, Figures]]
PLAIN, TLS, USERS = "plain", "TLS", "users"
USER, SECRET = "bench", "what only the load knows"


def tls_settings(directory: Path) -> dict[str, Any]:
    """Create certificates for a loopback cluster and return the brokers' TLS settings."""
    issuer = make_ca("benchmark")
    certificate, ca = directory / "server.pem", directory / "ca.pem"
    certificate.write_bytes(make_certificate(issuer, "server", ["127.0.0.1"]).pem)
    ca.write_bytes(issuer.certificate)
    # Permissive mode admits the harness's plaintext readiness probes. Replicas still use TLS with
    # each other.
    return {"tls": {"mode": "permissive", "certificate": str(certificate), "ca": str(ca)}}


def users_settings(directory: Path) -> dict[str, Any]:
    """Return settings that enable authentication. The harness uses cluster credentials."""
    path = directory / "credentials.toml"
    write_credentials(path, make_credentials())
    os.environ[CREDENTIALS_VARIABLE] = str(path)
    return {"tls": {"mode": "disabled"}, "access": {"credentials": str(path)}}


async def make_user(nameserver: str, topic: str) -> None:
    """Create the user that runs the load."""
    rules = [
        UserRule(resource=f"Topic:{topic}", actions=("Pub", "Sub")),
        UserRule(resource="Group:*", actions=("Sub",)),
    ]
    async with AsyncAdmin(nameserver=nameserver) as admin:
        await admin.users().create(USER, SECRET)
        await admin.users().grant(USER, rules)


def servers_s(cluster: LocalCluster) -> float:
    """Return the total CPU time of all servers."""
    pids = [cluster.pid(plan.name) for plan in cluster.plans()]
    return processor_s(*(pid for pid in pids if pid is not None))


def measure(kind: str, cluster: LocalCluster, work: Measure, load: Load) -> dict[str, Any]:
    # The nameserver's certificate is self-signed. Verifying affects only the handshake.
    os.environ[VARIABLE] = "unverified" if kind == TLS else "0"
    user = {ACCESS_KEY_VARIABLE: USER, SECRET_KEY_VARIABLE: SECRET} if kind == USERS else {}
    os.environ.update(user)
    load = replace(load, nameserver=cluster.nameserver)
    servers, client = servers_s(cluster), time.process_time()
    figures = asyncio.run(work(load)).as_dict()
    figures["servers_us"] = round((servers_s(cluster) - servers) / load.messages * 1e6, 1)
    figures["client_us"] = round((time.process_time() - client) / load.messages * 1e6, 1)
    for name in user:
        del os.environ[name]
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--messages", type=int, default=100_000)
    parser.add_argument("--size", type=int, default=1024)
    parser.add_argument("--window", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--users", action="store_true", help="measure authentication, not TLS")
    options = parser.parse_args()
    other = USERS if options.users else TLS
    kinds = (PLAIN, other)
    load = Load(
        nameserver="-", messages=options.messages, size_bytes=options.size, window=options.window
    )
    cases: list[tuple[Measure, Load]] = [
        (send, load),
        (send_sequentially, replace(load, messages=max(1, options.messages // 200))),
        (read_backlog, load),
    ]
    found: dict[tuple[str, str], list[dict[str, Any]]] = {}
    with tempfile.TemporaryDirectory(prefix="dledger-tls-") as name, ExitStack() as stack:
        directory = Path(name)
        make_settings = users_settings if options.users else tls_settings
        settings = {PLAIN: {"tls": {"mode": "disabled"}}, other: make_settings(directory)}
        clusters: dict[str, LocalCluster] = {}
        for kind in kinds:
            spec = ClusterSpec(replicas=3, port_base=free_port_base(10), settings=settings[kind])
            clusters[kind] = stack.enter_context(LocalCluster(directory / kind, spec))
            asyncio.run(prepare(replace(load, nameserver=clusters[kind].nameserver)))
            if kind == USERS:
                asyncio.run(make_user(clusters[kind].nameserver, load.topic))
        for number in range(options.rounds):
            for work, sized in cases:
                # Alternate the order, so that each kind runs first equally often.
                for kind in kinds if number % 2 else reversed(kinds):
                    figures = measure(kind, clusters[kind], work, sized)
                    found.setdefault((str(figures["case"]), kind), []).append(figures)
                    print(f"{kind:5}", json.dumps(figures), flush=True)
    print()
    for case in dict.fromkeys(case for case, _ in found):
        for what in ("messages_per_s", "p50_ms", "p99_ms", "servers_us", "client_us"):
            if what in found[case, PLAIN][0]:
                turns = [[each[what] for each in found[case, kind]] for kind in kinds]
                plain, safe = (statistics.median(figures) for figures in turns)
                ratio = statistics.median(b / a if a else 0.0 for a, b in zip(*turns, strict=True))
                print(f"{case:10} {what:15} plain {plain:>10}  {other} {safe:>10}  {ratio:.2f}")


if __name__ == "__main__":
    main()
