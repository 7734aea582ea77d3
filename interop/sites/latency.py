"""Send latency with healthy, slow and absent standbys, relative to a cluster without any.

Both clusters run at the same time, and one client in the east sends to them in alternating turns.
Other work on the machine therefore slows both alike.
"""

from __future__ import annotations

import statistics
import time
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Final

from dledger import AsyncProducer, Message
from interop.sites.cluster import EAST, WEST, Cluster, Sites
from interop.sites.report import Report

RATIO_MAX: Final = 1.1
NARROW_RATE: Final = "256kbit"
TURN_S: Final = 0.5
_TOPIC: Final = "latency"
_BODY: Final = bytes(1024)
_WARM_UP_SENDS: Final = 50


def run(sites: Sites, directory: Path, turns: int, report: Report) -> None:
    """Measure each state of the standbys for `turns` turns of each cluster."""
    report.step("latency: starting one cluster without standbys and one with them")
    plain = Cluster(sites, directory / "plain", has_standbys=False, first_port=11_000)
    tested = Cluster(sites, directory / "standbys", first_port=12_000)
    for cluster in (plain, tested):
        cluster.start(EAST, WEST)
        cluster.create_topics(_TOPIC)
    tested.wait_standbys(WEST)

    def measure(state: str, *, has_target: bool = True) -> list[float | None]:
        report.step(f"latency: {state} standbys")
        without, with_them = sites.run(EAST, partial(_alternate, [plain, tested], turns))
        _compare(without, with_them, has_target, report)
        return list(tested.standby_lags().values())

    # Healthy standbys store every message with the voters' cores and disk, unlike on real hosts.
    lags = measure("healthy", has_target=False)
    report.check(all(lag is not None and lag < 2 for lag in lags), f"they kept up: {_text(lags)}")
    sites.network.set_rate(EAST, NARROW_RATE)
    lags = measure("slow")
    report.check(all(lag is None or lag > 2 for lag in lags), f"they fell behind: {_text(lags)}")
    sites.network.set_rate(EAST, "")
    tested.wait_standbys(WEST)
    sites.cut((EAST, WEST))
    lags = measure("absent")
    report.check(all(lag is None for lag in lags), f"they were absent: {_text(lags)}")
    sites.cut()
    for cluster in (plain, tested):
        cluster.close()


async def _alternate(clusters: list[Cluster], turns: int) -> list[list[float]]:
    """Send one message at a time, and return each cluster's latencies in milliseconds."""
    async with AsyncExitStack() as stack:
        series: list[tuple[AsyncProducer, list[float]]] = []
        for cluster in clusters:
            producer = AsyncProducer(nameserver=cluster.nameserver, tls=cluster.tls)
            series.append((await stack.enter_async_context(producer), []))
            for _ in range(_WARM_UP_SENDS):
                await producer.send(Message(_TOPIC, _BODY))
        for turn in range(turns):
            for producer, latencies in reversed(series) if turn % 2 else series:
                end = time.perf_counter() + TURN_S
                while (began := time.perf_counter()) < end:
                    await producer.send(Message(_TOPIC, _BODY))
                    latencies.append(1000 * (time.perf_counter() - began))
        return [latencies for _, latencies in series]


def _compare(
    without: list[float], with_them: list[float], has_target: bool, report: Report
) -> None:
    def ratio(name: str, percent: int) -> tuple[float, str]:
        base, own = (statistics.quantiles(it, n=100)[percent - 1] for it in (without, with_them))
        return own / base, f"{name}: {own:.2f} ms / {base:.2f} ms without = {own / base:.2f}"

    median, text = ratio("median", 50)
    if has_target:
        report.check(median <= RATIO_MAX, f"{text}, at most {RATIO_MAX}")
    else:
        report.note(text)
    report.note(f"{ratio('p99', 99)[1]}; sends: {len(with_them)} and {len(without)}")


def _text(lags: list[float | None]) -> str:
    return ", ".join("not connected" if lag is None else f"{lag:.1f} s" for lag in lags)
