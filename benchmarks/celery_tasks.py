"""Celery task throughput on dledger, Redis and RabbitMQ.

    python benchmarks/celery_tasks.py [--rounds 3] [--tasks 5000] [BROKER ...]

For each broker and round, one process calls `apply_async` for an empty task, first from one thread
and then from eight. A worker then drains the backlog, once with two processes and once with two
threads. Its timing starts after a tenth of the tasks. All other Celery settings are defaults. The
output lists every round, then the medians and the ratio of dledger to each broker in the same
round.
"""

from __future__ import annotations

import argparse
import json
import mmap
import os
import signal
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any, Final

ROOT: Final = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))

from celery import Celery  # noqa: E402

from benchmarks.machine import describe, facts, interrupt_on_sigterm, processor_s  # noqa: E402

SENDERS: Final = 8
WARM_UP: Final = 100
STOP_S: Final = 120.0
_NUMBER: Final = struct.Struct("<Q")

Figures = dict[str, float]


# --- Celery application (sender and worker processes) ---


class Count:
    """Per-process count of completed tasks, in a file that other processes can read."""

    def __init__(self) -> None:
        self._pid = 0
        self._lock = threading.Lock()

    def add(self) -> None:
        """Count one completed task."""
        with self._lock:
            if self._pid != os.getpid():  # forked
                self._pid, self._done = os.getpid(), 0
                path = Path(os.environ["CELERY_TASKS_COUNTS"]) / str(self._pid)
                path.write_bytes(bytes(_NUMBER.size))
                with path.open("r+b") as file:
                    self._memory = mmap.mmap(file.fileno(), _NUMBER.size)
            self._done += 1
            _NUMBER.pack_into(self._memory, 0, self._done)


count = Count()
app = Celery("tasks", broker=os.environ.get("CELERY_TASKS_BROKER"))
app.conf.update(json.loads(os.environ.get("CELERY_TASKS_SETTINGS", "{}")))


@app.task(name="nothing", ignore_result=True)  # type: ignore[untyped-decorator]
def nothing() -> None:
    """Increment the task counter."""
    count.add()


def send(tasks: int) -> Figures:
    """Send `tasks` tasks from one thread, then as many from several threads."""
    for _ in range(WARM_UP):
        nothing.apply_async()
    with ThreadPoolExecutor(SENDERS) as threads:

        def send_share(_: int) -> None:
            for _ in range(tasks // SENDERS):
                nothing.apply_async()

        list(threads.map(send_share, range(SENDERS)))  # open each thread's connection
        found = _measured("send", tasks, lambda: [nothing.apply_async() for _ in range(tasks)])
        found |= _measured(
            f"send, {SENDERS} threads", tasks, lambda: list(threads.map(send_share, range(SENDERS)))
        )
    return found


def _measured(name: str, tasks: int, work: Callable[[], object]) -> Figures:
    began_s, used_s = time.perf_counter(), time.process_time()
    work()
    rate = tasks / (time.perf_counter() - began_s)
    return {name: rate, f"{name}, µs": (time.process_time() - used_s) / tasks * 1e6}


# --- brokers --------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Broker:
    """URL and Celery settings of a broker under test."""

    url: str
    settings: Mapping[str, Any] = field(default_factory=dict)

    def environment(self, counts: Path) -> dict[str, str]:
        """Return the environment for a sender or worker process."""
        return os.environ | {
            "CELERY_TASKS_BROKER": self.url,
            "CELERY_TASKS_SETTINGS": json.dumps(dict(self.settings)),
            "CELERY_TASKS_COUNTS": str(counts),
            "PYTHONPATH": str(ROOT),
        }


CONFIRMED: Final = {"broker_transport_options": {"confirm_publish": True}}
QUORUM: Final = {**CONFIRMED, "task_default_queue_type": "quorum"}
BROKERS: Final = {
    "dledger": "three replicas, on a majority's disks before `apply_async` returns",
    "redis": "one server, in memory only",
    "redis-synced": "one server, on its disk (`appendfsync always`)",
    "rabbitmq": "one server, nothing confirmed, as Celery has it by default",
    "rabbitmq-synced": "one server, quorum queue, confirmed",
}


@contextmanager
def running(names: list[str], directory: Path) -> Iterator[dict[str, Broker]]:
    """Start the named brokers and keep them all running for the whole block."""
    from interop.celery.servers import Dledger, RabbitMQ, Redis

    found = {}
    with ExitStack() as stack:
        if "dledger" in names:
            found["dledger"] = Broker(stack.enter_context(Dledger(directory / "dledger")).url)
        if "redis" in names:
            server = stack.enter_context(Redis(directory / "redis"))
            found["redis"] = Broker(server.url)
        if "redis-synced" in names:
            synced = Redis(directory / "redis-synced", synced="always")
            found["redis-synced"] = Broker(stack.enter_context(synced).url)
        if any(name.startswith("rabbitmq") for name in names):
            url = stack.enter_context(RabbitMQ(directory / "rabbitmq")).url
            found["rabbitmq"] = Broker(url)
            found["rabbitmq-synced"] = Broker(url, {**QUORUM, "task_default_queue": "quorum"})
        yield {name: found[name] for name in names}


# --- measuring ------------------------------------------------------------------------------------


def measure(broker: Broker, tasks: int, directory: Path) -> Figures:
    """Measure send and worker throughput on one broker."""
    figures: Figures = {}
    for pool in ("prefork", "threads"):
        command = [sys.executable, __file__, "--send", str(tasks)]
        environment = broker.environment(directory)
        sent = subprocess.run(command, env=environment, check=True, stdout=subprocess.PIPE)
        for name, value in json.loads(sent.stdout).items():
            figures[name] = max(value, figures.get(name, 0.0))
        figures |= work(broker, pool, WARM_UP + 3 * (tasks // SENDERS * SENDERS), directory)
    return figures


def work(broker: Broker, pool: str, waiting: int, directory: Path) -> Figures:
    """Return the rate and CPU time per task of a worker that drains the backlog."""
    with tempfile.TemporaryDirectory(dir=directory) as name:
        counts = Path(name)
        command = [sys.executable, "-W", "ignore", "-m", "celery", "-q", "-A", "celery_tasks"]
        command += ["worker", "-c", "2", "-P", pool, "-l", "ERROR"]
        worker = subprocess.Popen(
            command,
            cwd=Path(__file__).parent,
            env=broker.environment(counts),
            stdout=subprocess.DEVNULL,
        )
        try:
            first = _wait(counts, waiting // 10, worker)
            last = _wait(counts, waiting, worker)
        finally:
            worker.send_signal(signal.SIGTERM)
            worker.wait(STOP_S)
    done = last[0] - first[0]
    rate = done / (last[1] - first[1])
    return {pool: rate, f"{pool}, µs": (last[2] - first[2]) / done * 1e6}


def _wait(counts: Path, wanted: int, worker: subprocess.Popen[bytes]) -> tuple[int, float, float]:
    """Wait for `wanted` completed tasks. Return the count, time and worker CPU time."""
    changed_s, seen = time.monotonic(), -1
    while True:
        done = sum(int.from_bytes(file.read_bytes(), "little") for file in counts.iterdir())
        now_s = time.monotonic()
        if done >= wanted:
            pids = {worker.pid, *(int(file.name) for file in counts.iterdir())}
            return done, now_s, processor_s(*pids)
        if done != seen:
            changed_s, seen = now_s, done
        if now_s > changed_s + STOP_S or worker.poll() is not None:
            raise RuntimeError(f"the worker stalled or exited after {done} of {wanted} tasks")
        time.sleep(0.005)


def table(rounds: list[dict[str, Figures]]) -> str:
    """Return a Markdown table of medians and of per-round ratios to dledger."""
    names = list(rounds[0])
    lines = ["| tasks/s | " + " | ".join(names) + " |", "|---" * (len(names) + 1) + "|"]
    for row in rounds[0][names[0]]:
        cells = []
        for name in names:
            cell = f"{median(one[name][row] for one in rounds):,.0f}"
            if "dledger" in names and name != "dledger":
                ratios = [one["dledger"][row] / one[name][row] for one in rounds]
                cell += f" ({median(ratios):.2f})"
            cells.append(cell)
        lines.append(f"| {row} | " + " | ".join(cells) + " |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "brokers", nargs="*", metavar="BROKER", help=f"any of {', '.join(BROKERS)} (default: all)"
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--tasks", type=int, default=5000)
    parser.add_argument("--send", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.send:
        print(json.dumps(send(options.send)))
        return
    interrupt_on_sigterm()
    print(describe(facts()), flush=True)
    rounds = []
    with tempfile.TemporaryDirectory(prefix="dledger-celery-") as name:
        directory = Path(name)
        with running(options.brokers or list(BROKERS), directory) as brokers:
            for number in range(options.rounds):
                first = number % len(brokers)
                order = [*brokers][first:] + [*brokers][:first]
                found = {}
                for each in order:
                    found[each] = measure(brokers[each], options.tasks, directory)
                    print(json.dumps({each: found[each]}), file=sys.stderr, flush=True)
                rounds.append({each: found[each] for each in brokers})
    print(table(rounds))


if __name__ == "__main__":
    main()
