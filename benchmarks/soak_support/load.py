"""Load process of `benchmarks/soak.py`: `python load.py NAMESERVER RATE SEED FOLDER`.

Prints counters as JSON every few seconds. When stdin is closed, it stops sending, waits for
outstanding deliveries and prints the problems in its last line.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Awaitable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.soak_support.traffic import (
    CHANGING,
    DELAYED,
    ORDERED,
    PLAIN,
    REQUESTS,
    TRANSACTIONAL,
    Traffic,
)
from dledger import AsyncAdmin
from dledger.errors import DLedgerError

REPORT_S = 5.0
DRAIN_S = 150.0  # a queue lock outlives its owner by a minute; some messages are delayed
_TOPICS = (PLAIN, ORDERED, DELAYED, TRANSACTIONAL, REQUESTS, CHANGING)


async def run(nameserver: str, rate: float, seed: int, folder: Path) -> dict[str, Any]:
    """Run the load and return the final counters, including `problems`."""
    traffic = Traffic(nameserver, rate, seed, folder)
    async with AsyncAdmin(nameserver=nameserver) as admin:
        for topic in _TOPICS:
            # Sends that cannot be batched go one at a time per queue, so use many queues.
            await admin.create_topic(topic, queue_count=4 if topic == CHANGING else 12)
        listening = asyncio.create_task(_wait_for_end(traffic.stopping))
        reporting = asyncio.create_task(_report(traffic))
        async with asyncio.TaskGroup() as tasks:
            for activity in (*traffic.consumers(), *traffic.producers()):
                tasks.create_task(_as_coroutine(activity))
            await traffic.stopping.wait()
            problems = await _drained(traffic, admin)
            traffic.done.set()
        listening.cancel()
        reporting.cancel()
    return {**figures(traffic), "problems": problems}


async def _as_coroutine(activity: Awaitable[None]) -> None:
    await activity


async def _wait_for_end(stopping: asyncio.Event) -> None:
    reader = asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    await reader.read()
    stopping.set()


async def _drained(traffic: Traffic, admin: AsyncAdmin) -> list[str]:
    """Wait until all messages are delivered and committed. Return the problems."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + DRAIN_S
    lags: dict[str, int] = {}
    while loop.time() < deadline:
        await asyncio.sleep(1)
        if any(stream.missing for stream in traffic.streams.values()):
            continue
        try:
            lags = await _lags(traffic, admin)
        except DLedgerError:
            continue
        if not lags:
            break
    problems = [text for stream in traffic.streams.values() for text in stream.verdict()]
    return problems + [f"{group} is {lag} messages behind" for group, lag in lags.items()]


async def _lags(traffic: Traffic, admin: AsyncAdmin) -> dict[str, int]:
    """Return the lag of each consumer group that has any."""
    found = {}
    for stream in traffic.streams.values():
        for group in stream.groups:
            if group == "soak-broadcast":
                continue  # broadcasting consumers store their offsets locally
            progress = await admin.consumer_progress(group, stream.name)
            lag = sum(queue.lag for queue in progress)
            if lag:
                found[group] = lag
    return found


async def _report(traffic: Traffic) -> None:
    while True:
        await asyncio.sleep(REPORT_S)
        _print_json(figures(traffic))


def figures(traffic: Traffic) -> dict[str, Any]:
    """Return the counters."""
    streams = {name: stream.figures() for name, stream in traffic.streams.items()}
    return {
        "acknowledged": sum(stream["acknowledged"] for stream in streams.values()),
        "missing": sum(stream.missing for stream in traffic.streams.values()),
        "failed": traffic.failures.total(),
        "failures": dict(traffic.failures),
        "answered": traffic.answered,
        "topic_changes": traffic.changes,
        "streams": streams,
    }


def _print_json(line: dict[str, Any]) -> None:
    sys.stdout.write(json.dumps(line) + "\n")
    sys.stdout.flush()


def main() -> None:
    nameserver, rate, seed, folder = sys.argv[1:]
    _print_json(asyncio.run(run(nameserver, float(rate), int(seed), Path(folder))))


if __name__ == "__main__":
    main()
