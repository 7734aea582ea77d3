"""Typical user programs, one per kind of client, that run until they are signalled.

Producers send numbered messages and print the outcome of each at exit. Consumers print each message
after handling it.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from cli.main import run as run_command
from dledger import (
    AsyncProducer,
    AsyncPullConsumer,
    AsyncPushConsumer,
    AsyncSimpleConsumer,
    DLedgerError,
    Message,
    Producer,
    PullConsumer,
    PushConsumer,
    SimpleConsumer,
)

BEGUN = "begun"
_PAUSE_S = 0.0005  # between sends
_HANDLING_S = 0.002
_INVISIBLE_S = 3.0


@dataclass(frozen=True, kw_only=True)
class Job:
    """Parameters of one program.

    Attributes:
        name: Prefix of each body that a producer sends, or a consumer's group.
    """

    kind: str
    topic: str
    name: str
    nameserver: str


def print_line(text: str) -> None:
    """Write a line to stdout, unbuffered."""
    os.write(1, text.encode() + b"\n")


# --- producers ----------------------------------------------------------------------------------


def print_outcomes(sends: dict[int, Any]) -> None:
    """Print each send's outcome: stored, refused, unknown, or nothing if pending."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    for number, send in sends.items():
        outcome = "nothing"
        if send.done():
            error = send.exception()
            definite = isinstance(error, DLedgerError) and error.definite
            outcome = "stored" if error is None else "refused" if definite else "unknown"
        print_line(f"{number} {outcome}")


def send_in_threads(job: Job) -> None:
    """Send until `SystemExit` or `KeyboardInterrupt` is raised at an arbitrary point."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    sends: dict[int, Any] = {}
    try:
        with Producer("ends", nameserver=job.nameserver) as producer:
            print_line(BEGUN)
            for number in itertools.count():
                sends[number] = producer.submit(Message(job.topic, b"%s-%d" % (_own(job), number)))
                time.sleep(_PAUSE_S)
    finally:
        print_outcomes(sends)


def send_on_loop(job: Job) -> None:
    """Send until the task is cancelled."""
    sends: dict[int, Any] = {}

    async def work() -> None:
        async with AsyncProducer("ends", nameserver=job.nameserver) as producer:
            print_line(BEGUN)
            for number in itertools.count():
                sends[number] = producer.send(Message(job.topic, b"%s-%d" % (_own(job), number)))
                await asyncio.sleep(_PAUSE_S)

    try:
        _run_task(work)
    finally:
        print_outcomes(sends)


def _own(job: Job) -> bytes:
    return job.name.encode()


def _run_task(work: Callable[[], Any]) -> None:
    """Run `work` in a separate task, which SIGTERM and SIGUSR1 cancel."""

    async def main() -> None:
        task = asyncio.create_task(work())
        for number in (signal.SIGTERM, signal.SIGUSR1):
            asyncio.get_running_loop().add_signal_handler(number, task.cancel)
        await asyncio.wait({task})

    asyncio.run(main())


# --- consumers ----------------------------------------------------------------------------------


def handle(message: Any) -> None:
    """Simulate work, then print the message body."""
    time.sleep(_HANDLING_S)
    print_line(message.body.decode())


def _settings(job: Job) -> dict[str, Any]:
    return {
        "subscriptions": {job.topic: "*"},
        "nameserver": job.nameserver,
        "consume_from": "earliest",
    }


def push_in_threads(job: Job) -> None:
    """Run a push consumer that the SIGTERM handler closes."""
    consumer = PushConsumer(job.name, **_settings(job))
    signal.signal(signal.SIGTERM, lambda *_: consumer.close())
    with consumer:
        consumer.run(handle, concurrency=2)


def push_on_loop(job: Job) -> None:
    """Run a push consumer with concurrent coroutine handlers."""

    async def take(message: Any) -> None:
        await asyncio.sleep(_HANDLING_S)
        print_line(message.body.decode())

    async def work() -> None:
        async with AsyncPushConsumer(job.name, **_settings(job)) as consumer:
            await consumer.run(take, concurrency=2)

    _run_task(work)


def iterate(job: Job) -> None:
    """Iterate over an ordered consumer with a `for` loop."""
    consumer = PushConsumer(job.name, ordered=True, **_settings(job))
    signal.signal(signal.SIGTERM, lambda *_: consumer.stop())
    with consumer:
        for message in consumer:
            handle(message)


def receive_in_threads(job: Job) -> None:
    """Run a simple consumer that acknowledges each message after handling it."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    with SimpleConsumer(job.name, **_settings(job)) as consumer:
        while True:
            for message in consumer.receive(16, invisible_s=_INVISIBLE_S, wait_s=1):
                handle(message)
                consumer.ack(message)


def receive_on_loop(job: Job) -> None:
    """Run an async simple consumer that acknowledges each message after handling it."""

    async def work() -> None:
        async with AsyncSimpleConsumer(job.name, **_settings(job)) as consumer:
            while True:
                for message in await consumer.receive(16, invisible_s=_INVISIBLE_S, wait_s=1):
                    handle(message)
                    await consumer.ack(message)

    _run_task(work)


def pull_in_threads(job: Job) -> None:
    """Run a pull consumer that commits after each batch."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    with PullConsumer(job.name, nameserver=job.nameserver) as consumer:
        for queue in _round(consumer.queues(job.topic)):
            for message in consumer.pull(queue, count_max=16, timeout_s=0.05):
                handle(message)
            consumer.commit(queue)


def pull_on_loop(job: Job) -> None:
    """Run an async pull consumer that commits after each batch."""

    async def work() -> None:
        async with AsyncPullConsumer(job.name, nameserver=job.nameserver) as consumer:
            for queue in _round(await consumer.queues(job.topic)):
                for message in await consumer.pull(queue, count_max=16, timeout_s=0.05):
                    handle(message)
                await consumer.commit(queue)

    _run_task(work)


def _round(queues: list[Any]) -> Iterator[Any]:
    return itertools.cycle(queues)


# --- commands -----------------------------------------------------------------------------------


def produce(job: Job) -> None:
    """Run `dledger produce` with input from a pipe."""
    _command("produce", job.topic, "--nameserver", job.nameserver)


def consume(job: Job) -> None:
    """Run `dledger consume` with output to a pipe."""
    place = ("--nameserver", job.nameserver)
    _command("consume", job.topic, "--group", job.name, "--from", "earliest", *place)


def _command(*arguments: str) -> None:
    sys.exit(run_command(arguments))


PRODUCERS = {"Producer": send_in_threads, "AsyncProducer": send_on_loop}
CONSUMERS = {
    "PushConsumer": push_in_threads,
    "PushConsumer, ordered": iterate,
    "AsyncPushConsumer": push_on_loop,
    "SimpleConsumer": receive_in_threads,
    "AsyncSimpleConsumer": receive_on_loop,
    "PullConsumer": pull_in_threads,
    "AsyncPullConsumer": pull_on_loop,
    "dledger consume": consume,
}
PROGRAMS = {**PRODUCERS, **CONSUMERS, "dledger produce": produce}
