"""Baselines for the goals, besides peers: a dledger release, fdatasync, limit program."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks import disk_ceiling, durability, machine
from benchmarks.checkouts import Side, unpack
from benchmarks.peers import goals
from benchmarks.peers.report import Sample

LONE_SENDS = 2000
AT_MOST_MESSAGES = 100_000
PACED_S = 4.0
# `dledger bench` divides `--messages` by these.
LONE_FEWER, PACED_FEWER = 20, 10


def measure(*, is_release_first: bool) -> Iterator[Sample]:
    """Yield the samples of one round."""
    with tempfile.TemporaryDirectory(prefix="dledger-release-") as name:
        place = Path(name)
        release = unpack(goals.RELEASE_COMMIT, place / "checkout")
        sides = [(goals.US, machine.ROOT), (goals.RELEASE, release)]
        for peer, checkout in reversed(sides) if is_release_first else sides:
            with Side(peer, checkout, place / peer) as side:
                yield Sample(peer, *goals.REQUEST_COST, _request_cost_us(side))
                yield Sample(peer, *goals.HALF_RATE, _p99_at_half_rate_ms(side))
    synced_ms, unsynced_ms, sync_ms = durability.measure()
    yield Sample(goals.US, *goals.DURABILITY, (synced_ms - unsynced_ms) * 1000)
    yield Sample(goals.LIMIT, *goals.DURABILITY, sync_ms * 1000)
    lone = disk_ceiling.measure(1, 1024, 1024)
    for figure in ("p50_ms", "p99_ms"):
        yield Sample(goals.LIMIT, goals.END_TO_END, figure, lone[f"group_{figure}"])


def _request_cost_us(side: Side) -> float:
    """Return client plus server CPU time per single send, excluding startup."""
    side.bench("latency", LONE_SENDS * LONE_FEWER // 10)  # warm-up
    few, many = (side.bench("latency", count * LONE_FEWER) for count in (1, 1 + LONE_SENDS))
    return sum(many[who] - few[who] for who in ("client_s", "servers_s")) / LONE_SENDS * 1e6


def _p99_at_half_rate_ms(side: Side) -> float:
    rate = side.bench("send", AT_MOST_MESSAGES)["messages_per_s"] / 2
    return side.bench("paced", round(rate * PACED_S) * PACED_FEWER, "--rate", str(rate))["p99_ms"]
