"""Baselines for the goals, besides peers: a dledger release, fdatasync, limit program."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks import disk_ceiling, durability, machine
from benchmarks.checkouts import CheckoutCluster, unpack
from benchmarks.peers import goals
from benchmarks.peers.report import Sample

SINGLE_SENDS = 2000
AT_MOST_MESSAGES = 100_000
PACED_S = 4.0
# `dledger bench` divides `--messages` by these.
LATENCY_DIVISOR, PACED_DIVISOR = 20, 10


def measure(*, is_release_first: bool) -> Iterator[Sample]:
    """Yield the samples of one round."""
    with tempfile.TemporaryDirectory(prefix="dledger-release-") as name:
        directory = Path(name)
        release = unpack(goals.RELEASE_COMMIT, directory / "checkout")
        sides = [(goals.US, machine.ROOT), (goals.RELEASE, release)]
        for peer, checkout in reversed(sides) if is_release_first else sides:
            with CheckoutCluster(peer, checkout, directory / peer) as side:
                yield Sample(peer, *goals.REQUEST_COST, _request_cost_us(side))
                yield Sample(peer, *goals.HALF_RATE, _p99_at_half_rate_ms(side))
    synced_ms, unsynced_ms, sync_ms = durability.measure()
    yield Sample(goals.US, *goals.DURABILITY, (synced_ms - unsynced_ms) * 1000)
    yield Sample(goals.LIMIT, *goals.DURABILITY, sync_ms * 1000)
    lone = disk_ceiling.measure(1, 1024, 1024)
    for figure in ("p50_ms", "p99_ms"):
        yield Sample(goals.LIMIT, goals.END_TO_END, figure, lone[f"group_{figure}"])


def _request_cost_us(side: CheckoutCluster) -> float:
    """Return client plus server CPU time per single send, excluding startup."""
    side.bench("latency", SINGLE_SENDS * LATENCY_DIVISOR // 10)  # warm-up
    few, many = (side.bench("latency", count * LATENCY_DIVISOR) for count in (1, 1 + SINGLE_SENDS))
    return sum(many[who] - few[who] for who in ("client_s", "servers_s")) / SINGLE_SENDS * 1e6


def _p99_at_half_rate_ms(side: CheckoutCluster) -> float:
    rate = side.bench("send", AT_MOST_MESSAGES)["messages_per_s"] / 2
    return side.bench("paced", round(rate * PACED_S) * PACED_DIVISOR, "--rate", str(rate))["p99_ms"]
