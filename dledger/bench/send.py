"""Benchmark workloads that send messages."""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import AsyncIterator

from dledger.bench.load import Load, run_all
from dledger.bench.statistics import Figures
from dledger.client.admin.client import AsyncAdmin
from dledger.client.config import ProducerConfig
from dledger.client.producer.producer import AsyncProducer
from dledger.client.results import SendResult
from dledger.message import Message

_GROUP = "dledger_bench_producer"


async def prepare(load: Load) -> None:
    """Create the workload's topic if it does not exist.

    Raises:
        DLedgerError: The cluster does not respond.
    """
    async with AsyncAdmin(nameserver=load.nameserver) as admin:
        if load.topic not in await admin.topics():
            await admin.create_topic(load.topic, queue_count=load.queues)


def producer(load: Load) -> AsyncProducer:
    """Return a producer whose in-flight limit matches the workload.

    Compression is off, because the repetitive bodies would shrink to almost nothing.
    """
    config = ProducerConfig(in_flight_max=max(load.window, load.batch), compress_min_bytes=0)
    return AsyncProducer(_GROUP, nameserver=load.nameserver, config=config)


async def send(load: Load) -> Figures:
    """Measure throughput with `load.window` tasks, each awaiting one send at a time."""
    return await _send_from_tasks("send", load, load.window)


async def send_sequentially(load: Load) -> Figures:
    """Measure the latency of single sends, one at a time."""
    return await _send_from_tasks("latency", load, 1)


async def _send_from_tasks(case: str, load: Load, tasks: int) -> Figures:
    message = Message(load.topic, b"x" * load.size_bytes)
    latencies: list[float] = []
    clock = time.perf_counter
    async with producer(load) as sender:
        await sender.send(message)  # connect before timing

        async def work(share: int) -> None:
            for _ in range(share):
                begun = clock()
                await sender.send(message)
                latencies.append(clock() - begun)

        share, more = divmod(load.messages, tasks)
        started = clock()
        await run_all(work(share + (number < more)) for number in range(tasks))
        seconds = clock() - started
    return _figures(case, load, len(latencies), seconds, latencies)


async def send_batches(load: Load) -> Figures:
    """Measure the throughput of batch sends.

    About `load.window` messages are in flight, but at least two batches per queue.
    """
    messages = [Message(load.topic, b"x" * load.size_bytes) for _ in range(load.batch)]
    tasks = max(2 * load.queues, load.window // load.batch)
    left = max(1, load.messages // load.batch)
    sent = 0
    latencies: list[float] = []
    clock = time.perf_counter
    async with producer(load) as sender:
        await sender.send(messages[0])

        async def work() -> None:
            nonlocal left, sent
            while left > 0:
                left -= 1
                begun = clock()
                await sender.send_batch(messages)
                latencies.append(clock() - begun)
                sent += len(messages)

        started = clock()
        await run_all(work() for _ in range(tasks))
        seconds = clock() - started
    return _figures("batch", load, sent, seconds, latencies)


async def send_paced(load: Load) -> Figures:
    """Measure latency at a fixed send rate, without waiting for earlier acknowledgements.

    Latency counts from the scheduled send time, so a stall of the cluster shows in every message
    that it delays.
    """
    message = Message(load.topic, b"x" * load.size_bytes)
    latencies: list[float] = []
    failures: list[BaseException] = []
    clock = time.perf_counter
    async with producer(load) as sender:
        await sender.send(message)
        started = clock()

        # Keep no futures: garbage collection of that many objects would distort the latency.
        def on_done(due: float, sent: asyncio.Future[SendResult]) -> None:
            failure = sent.exception()
            if failure is not None:
                failures.append(failure)
            latencies.append(clock() - due)

        async for due in ticks(load, started):
            sender.send(message).add_done_callback(functools.partial(on_done, due))
        await sender.wait_idle()
        seconds = clock() - started
    if failures:
        raise failures[0]
    return _figures("paced", load, len(latencies), seconds, latencies)


async def ticks(load: Load, started: float) -> AsyncIterator[float]:
    """Yield each message's scheduled send time, once that time has come.

    Args:
        load: Supplies the rate and the number of messages.
        started: The start time, from `time.perf_counter`.
    """
    for number in range(load.messages):
        due = started + number / load.rate_per_s
        pause = due - time.perf_counter()
        if pause > 0:
            # Timers are coarse, but sending early would understate the latency.
            await asyncio.sleep(pause)
        elif number % 64 == 0:
            await asyncio.sleep(0)  # behind schedule: let the loop process responses
        yield due


def _figures(
    case: str, load: Load, messages: int, seconds: float, latencies: list[float]
) -> Figures:
    return Figures.of(
        case,
        messages=messages,
        payload_bytes=messages * load.size_bytes,
        seconds=seconds,
        latencies_s=latencies,
    )
