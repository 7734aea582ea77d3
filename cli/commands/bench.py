"""`dledger bench`: throughput and latency as measured by a client."""

from __future__ import annotations

import asyncio
import dataclasses
import gc
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Annotated

import typer

from cli.errors import UsageError
from cli.options import JsonOption, NameserverOption, nameservers
from cli.output import print_json, print_notice, print_table

if TYPE_CHECKING:
    from dledger.bench import Figures, Load

_CASES = {
    "send": "many tasks, each sending sequentially; batched automatically",
    "batch": "explicit batches",
    "latency": "one send at a time",
    "paced": "sends at a steady rate",
    "end-to-end": "from a send at a steady rate to the handler of a push consumer",
    "read": "one consumer reads and decodes the topic's backlog, committing every 100 ms",
    "raw": "one consumer reads the backlog without decoding or committing",
    "fan-out": "several consumer groups tail the topic while messages are sent",
}
_SLOW = {"latency": 20, "paced": 10, "end-to-end": 10, "fan-out": 5}


BenchCases = Annotated[
    list[str] | None,
    typer.Argument(metavar="CASE", help=f"Cases to run: {', '.join(_CASES)}. Default: all."),
]
BenchMessages = Annotated[
    int, typer.Option(min=1, help="Number of messages; slow cases send fewer.")
]
Rate = Annotated[
    float,
    typer.Option(min=0.001, help=("Messages per second in the cases that send at a fixed rate.")),
]


def bench(
    cases: BenchCases = None,
    nameserver: NameserverOption = None,
    topic: Annotated[str, typer.Option(help="Topic to use; created if missing.")] = "dledger_bench",
    queues: Annotated[int, typer.Option(min=1, help="Queues of the topic, if it is created.")] = 4,
    messages: BenchMessages = 100_000,
    size: Annotated[int, typer.Option(min=1, help="Message body size in bytes.")] = 1024,
    window: Annotated[int, typer.Option(min=1, help="Maximum messages in flight.")] = 1000,
    rate: Rate = 1000.0,
    batch: Annotated[int, typer.Option(min=1, help="Messages per batch.")] = 100,
    groups: Annotated[int, typer.Option(min=1, help="Consumer groups in the fan-out case.")] = 10,
    as_json: JsonOption = False,
) -> None:
    """Measure a cluster's throughput and latency for sending and consuming.

    The messages stay in the topic: delete it afterwards with `dledger topic delete`. The client
    runs in this process, so on a small machine it competes with the brokers for CPU.
    """
    from dledger.bench import Load

    chosen = cases or list(_CASES)
    unknown = [name for name in chosen if name not in _CASES]
    if unknown:
        raise UsageError(f"unknown case {unknown[0]!r}; choose from {', '.join(_CASES)}")
    load = Load(
        nameserver=nameservers(nameserver),
        topic=topic,
        queues=queues,
        messages=messages,
        size_bytes=size,
        window=window,
        rate_per_s=rate,
        batch=batch,
        groups=groups,
    )
    results = run_cases(chosen, load)
    if as_json:
        print_json([figures.as_dict() for figures in results])
        return
    columns = ("case", "messages", "messages/s", "MB/s", "p50 ms", "p99 ms", "max ms")
    rows = [
        (
            *(figures.case, figures.messages, round(figures.messages_per_s)),
            *(round(figures.megabytes_per_s, 1), figures.p50_ms, figures.p99_ms, figures.max_ms),
        )
        for figures in results
    ]
    print_table(columns, rows)


def run_cases(cases: list[str], load: Load) -> list[Figures]:
    """Run the cases in order and return their results.

    Raises:
        DLedgerError: A request failed. Messages already sent stay in the topic.
    """
    from dledger import bench as loads

    run: dict[str, Callable[[Load], Awaitable[Figures]]] = {
        "send": loads.send,
        "batch": loads.send_batches,
        "latency": loads.send_sequentially,
        "paced": loads.send_paced,
        "end-to-end": loads.end_to_end,
        "read": loads.read_backlog,
        "raw": loads.read_raw,
        "fan-out": loads.fan_out,
    }

    async def one(case: str) -> Figures:
        await loads.prepare(load)
        fewer = max(1, load.messages // _SLOW.get(case, 1))
        # Keep 20 ms garbage collections of the imported modules out of the latencies.
        gc.collect()
        gc.freeze()
        return await run[case](dataclasses.replace(load, messages=fewer))

    results = []
    for case in cases:
        print_notice(f"{case}: {_CASES[case]} ...")
        results.append(_runner()(one(case)))
    return results


def _runner() -> Callable[[Awaitable[Figures]], Figures]:
    try:
        import uvloop
    except ImportError:
        return asyncio.run  # type: ignore[return-value]
    return uvloop.run  # type: ignore[return-value]
