"""Celery and Taskiq throughput on dledger, Redis and RabbitMQ.

    benchmarks/peers/setup.sh
    build/peers/venv/bin/python benchmarks/celery_tasks.py [--case CASE ...] [BROKER ...]

In the case `backlog`, one process calls `apply_async` for an empty task, first from one thread and
then from eight. A worker then drains the backlog, once with two processes and once with two
threads. Its timing starts after a tenth of the tasks.

The other cases are end to end: one process sends while a worker with two processes runs, and the
time is from the first send to the last completed task. A number in a case's name is the prefetch on
every broker. All other settings are defaults.

The output lists every round, then the medians and the ratio of dledger to each broker in the same
round.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final

ROOT: Final = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))

from celery import Celery  # noqa: E402

from benchmarks import task_count  # noqa: E402
from benchmarks.machine import describe, facts, interrupt_on_sigterm, processor_s  # noqa: E402

SENDERS: Final = 8
PROCESSES: Final = 2
WARM_UP: Final = 25 * SENDERS
STOP_S: Final = 120.0
BACKLOG: Final = "backlog"
# Case -> framework and prefetch. 128 and 32 are the most that dledger's workers fetch at a time.
END_TO_END: Final = {
    "celery": ("celery", None),
    "celery-128": ("celery", 128),
    "taskiq": ("taskiq", None),
    "taskiq-32": ("taskiq", 32),
}

Figures = dict[str, float]


# --- Celery application (sender and worker processes) ---


count = task_count.Count()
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
        _send_from(threads, tasks)  # open each thread's connection
        found = _measured("send", tasks, lambda: [nothing.apply_async() for _ in range(tasks)])
        found |= _measured(f"send, {SENDERS} threads", tasks, lambda: _send_from(threads, tasks))
    return found


def send_to_worker(framework: str, tasks: int) -> float:
    """Send tasks to a running worker and return the end-to-end rate."""
    if framework == "taskiq":
        from benchmarks import taskiq_app

        return taskiq_app.send_to_worker(WARM_UP, tasks)
    with ThreadPoolExecutor(SENDERS) as threads:
        return task_count.end_to_end_rate(partial(_send_from, threads), WARM_UP, tasks)


def _send_from(threads: ThreadPoolExecutor, tasks: int) -> None:
    def send_share(first: int) -> None:
        for _ in range(first, tasks, SENDERS):
            nothing.apply_async()

    list(threads.map(send_share, range(SENDERS)))


def _measured(name: str, tasks: int, work: Callable[[], object]) -> Figures:
    began_s, used_s = time.perf_counter(), time.process_time()
    work()
    rate = tasks / (time.perf_counter() - began_s)
    return {name: rate, f"{name}, µs": (time.process_time() - used_s) / tasks * 1e6}


# --- brokers --------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Broker:
    """URL and Celery settings of a broker under test, and whether Taskiq is measured on it."""

    url: str
    settings: Mapping[str, Any] = field(default_factory=dict)
    has_taskiq: bool = False

    def environment(self, counts: Path, prefetch: int | None = None) -> dict[str, str]:
        """Return the environment for a sender or worker process."""
        settings = dict(self.settings)
        if prefetch:
            settings["worker_prefetch_multiplier"] = prefetch // PROCESSES
        return os.environ | {
            "CELERY_TASKS_BROKER": self.url,
            "CELERY_TASKS_SETTINGS": json.dumps(settings),
            "CELERY_TASKS_PREFETCH": json.dumps(prefetch),
            task_count.VARIABLE: str(counts),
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
    "rabbitmq-cluster": "three nodes, quorum queue, confirmed",
}


@contextmanager
def running(names: list[str], directory: Path) -> Iterator[dict[str, Broker]]:
    """Start the named brokers and keep them all running for the whole block."""
    from interop.celery.servers import Dledger, RabbitMQ, RabbitMQCluster, Redis

    found = {}
    with ExitStack() as stack:
        if "dledger" in names:
            url = stack.enter_context(Dledger(directory / "dledger")).url
            found["dledger"] = Broker(url, has_taskiq=True)
        if "redis" in names:
            server = stack.enter_context(Redis(directory / "redis"))
            found["redis"] = Broker(server.url)
        if "redis-synced" in names:
            synced = Redis(directory / "redis-synced", synced="always")
            found["redis-synced"] = Broker(stack.enter_context(synced).url)
        if "rabbitmq" in names or "rabbitmq-synced" in names:
            url = stack.enter_context(RabbitMQ(directory / "rabbitmq")).url
            found["rabbitmq"] = Broker(url)
            found["rabbitmq-synced"] = Broker(url, {**QUORUM, "task_default_queue": "quorum"})
        if "rabbitmq-cluster" in names:
            url = stack.enter_context(RabbitMQCluster(directory / "rabbitmq-cluster")).url
            found["rabbitmq-cluster"] = Broker(url, QUORUM, has_taskiq=True)
        yield {name: found[name] for name in names}


# --- measuring ------------------------------------------------------------------------------------


def measure(broker: Broker, cases: list[str], tasks: int, directory: Path) -> Figures:
    """Run the cases that one broker supports."""
    figures: Figures = {}
    for case in cases:
        if case == BACKLOG:
            figures |= backlog(broker, tasks, directory)
        elif broker.has_taskiq or END_TO_END[case][0] != "taskiq":
            figures[f"end to end, {case}"] = end_to_end(broker, case, tasks, directory)
    return figures


def end_to_end(broker: Broker, case: str, tasks: int, directory: Path) -> float:
    """Return the rate of a sender and a worker that run at the same time."""
    framework, prefetch = END_TO_END[case]
    counts = Path(tempfile.mkdtemp(dir=directory))
    environment = broker.environment(counts, prefetch)
    with _worker(_celery("prefork") if framework == "celery" else _taskiq(), environment):
        rate: float = _run_sender(framework, tasks, environment)
    if (done := task_count.completed(counts)) != WARM_UP + tasks:
        raise RuntimeError(f"{case}: {done} tasks ran, but {WARM_UP + tasks} were sent")
    return rate


def backlog(broker: Broker, tasks: int, directory: Path) -> Figures:
    """Measure Celery's sender and worker separately."""
    figures: Figures = {}
    for pool in ("prefork", "threads"):
        for name, value in _run_sender(BACKLOG, tasks, broker.environment(directory)).items():
            figures[name] = max(value, figures.get(name, 0.0))
        figures |= work(broker, pool, WARM_UP + 3 * tasks, directory)
    return figures


def work(broker: Broker, pool: str, waiting: int, directory: Path) -> Figures:
    """Return the rate and CPU time per task of a worker that drains the backlog."""
    counts = Path(tempfile.mkdtemp(dir=directory))
    with _worker(_celery(pool), broker.environment(counts)) as worker:
        first = _wait(counts, waiting // 10, worker)
        last = _wait(counts, waiting, worker)
    done = last[0] - first[0]
    rate = done / (last[1] - first[1])
    return {pool: rate, f"{pool}, µs": (last[2] - first[2]) / done * 1e6}


def _run_sender(kind: str, tasks: int, environment: Mapping[str, str]) -> Any:
    command = [sys.executable, __file__, "--send", kind, "--tasks", str(tasks)]
    return json.loads(subprocess.check_output(command, env=environment))


def _celery(pool: str) -> str:
    return f"celery -q -A benchmarks.celery_tasks worker -c {PROCESSES} -P {pool} -l ERROR"


def _taskiq() -> str:
    return f"taskiq worker benchmarks.taskiq_app:broker --workers {PROCESSES} --log-level ERROR"


@contextmanager
def _worker(arguments: str, environment: Mapping[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-W", "ignore", "-m", *arguments.split()]
    worker = subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL)
    try:
        yield worker
    finally:
        worker.send_signal(signal.SIGTERM)
        worker.wait(STOP_S)


def _wait(counts: Path, wanted: int, worker: subprocess.Popen[bytes]) -> tuple[int, float, float]:
    """Wait for `wanted` completed tasks. Return the count, time and worker CPU time."""
    done = task_count.wait_completed(counts, wanted, lambda: worker.poll() is None)
    now_s = time.monotonic()
    pids = {worker.pid, *(int(file.name) for file in counts.iterdir())}
    return done, now_s, processor_s(*pids)


def table(rounds: list[dict[str, Figures]]) -> str:
    """Return a Markdown table of medians and of per-round ratios to dledger."""
    names = list(rounds[0])
    lines = ["| tasks/s | " + " | ".join(names) + " |", "|---" * (len(names) + 1) + "|"]
    for row in dict.fromkeys(row for figures in rounds[0].values() for row in figures):
        cells = []
        for name in names:
            if row not in rounds[0][name]:
                cells.append("-")
                continue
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
    cases = [BACKLOG, *END_TO_END]
    parser.add_argument("--case", action="append", choices=cases, help="default: all")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--tasks", type=int, default=5000)
    parser.add_argument("--send", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.send:
        sender = send if options.send == BACKLOG else partial(send_to_worker, options.send)
        print(json.dumps(sender(options.tasks)))
        return
    if unknown := set(options.brokers) - set(BROKERS):
        parser.error(f"unknown broker {min(unknown)}: pass any of {', '.join(BROKERS)}")
    cases = options.case or cases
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
                    found[each] = measure(brokers[each], cases, options.tasks, directory)
                    print(json.dumps({each: found[each]}), file=sys.stderr, flush=True)
                rounds.append({each: found[each] for each in brokers})
    print(table(rounds))


if __name__ == "__main__":
    main()
