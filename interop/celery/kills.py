"""Run numbered tasks, half of them with a countdown, while killing workers and servers.

    python -m interop.celery.kills [--tasks 10000] [--every 10] [--broker redis]

Reports how many tasks ran, how many runs were duplicates, and how late they were. Kills alternate
between a worker and a server, which is restarted immediately. The server is the leader of three
dledger replicas, a single Redis with `appendfsync always`, or a single RabbitMQ with publisher
confirms. Exit codes: 0 if all tasks ran, 1 otherwise.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from interop.celery.servers import Dledger, RabbitMQ, Redis, Server

ROOT: Final = Path(__file__).resolve().parents[2]
COUNTDOWN_MAX_S: Final = 30.0
SILENCE_MAX_S: Final = 120.0  # give up if no task runs for this long
SENDERS: Final = 8
BROKERS: Final[dict[str, Callable[[Path], Dledger | Server]]] = {
    "dledger": Dledger,
    "redis": partial(Redis, synced="always"),
    "rabbitmq": RabbitMQ,
}


class Workers:
    """A pool of Celery workers in which killed or exited workers are replaced."""

    def __init__(self, count: int) -> None:
        self._made = 0
        self.failed = 0
        self._running = [self._start() for _ in range(count)]

    def _start(self) -> subprocess.Popen[bytes]:
        self._made += 1
        arguments = ["-A", "interop.celery.numbered", "worker", "-c", "2", "-l", "ERROR"]
        name = ["-n", f"worker{self._made}@here", "--without-gossip", "--without-mingle"]
        command = [sys.executable, "-W", "ignore", "-m", "celery", "-q", *arguments, *name]
        return subprocess.Popen(command, cwd=ROOT, start_new_session=True)

    def kill_one(self) -> None:
        """Kill a random worker and its child processes, and start a replacement."""
        place = random.randrange(len(self._running))
        self._kill(self._running[place])
        self._running[place] = self._start()

    def replace_ended(self) -> None:
        """Replace workers that exited on their own, as a supervisor would."""
        for place, worker in enumerate(self._running):
            if worker.poll() is not None:
                self.failed += 1
                self._kill(worker)
                self._running[place] = self._start()

    def close(self) -> None:
        """Kill all workers."""
        for worker in self._running:
            self._kill(worker)

    @staticmethod
    def _kill(worker: subprocess.Popen[bytes]) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(worker.pid, signal.SIGKILL)
        worker.wait()


def send(count: int) -> None:
    """Send the tasks, retrying each until the broker accepts it."""
    from kombu.exceptions import OperationalError

    from interop.celery.numbered import app, note

    def send_one(number: int) -> None:
        wait_s = random.uniform(1, COUNTDOWN_MAX_S) if number % 2 else 0
        due = time.time() + wait_s
        give_up = time.monotonic() + SILENCE_MAX_S
        while True:
            try:
                note.apply_async((number, due), countdown=wait_s or None)
                return
            except (OperationalError, *app.connection().connection_errors):
                if time.monotonic() > give_up:
                    raise
                time.sleep(0.1)

    with ThreadPoolExecutor(SENDERS) as threads:
        list(threads.map(send_one, range(count)))


def kill(
    workers: Workers, kill_server: Callable[[], None], every_s: float, end: threading.Event
) -> None:
    """Kill a worker and a server alternately, on the same random schedule for every broker."""
    chance = random.Random(0)
    kills, next_s = 0, time.monotonic() + every_s * chance.uniform(0.5, 1.5)
    while not end.wait(0.5):
        workers.replace_ended()
        if time.monotonic() < next_s:
            continue
        kills, next_s = kills + 1, time.monotonic() + every_s * chance.uniform(0.5, 1.5)
        if kills % 2:
            workers.kill_one()
        else:
            kill_server()
    print(f"killed: {kills - kills // 2} workers, {kills // 2} servers")


def ran(file: Path) -> tuple[Counter[int], list[float]]:
    """Return the run count of each task and the sorted delays in seconds."""
    lines = [line.split() for line in file.read_text().splitlines()] if file.exists() else []
    return Counter(int(number) for number, _ in lines), sorted(float(late) for _, late in lines)


def wait(file: Path, count: int) -> None:
    """Wait until all tasks have run or progress stops."""
    size, since = -1, time.monotonic()
    while len(ran(file)[0]) < count and time.monotonic() < since + SILENCE_MAX_S:
        now = file.stat().st_size if file.exists() else 0
        if now != size:
            size, since = now, time.monotonic()
        time.sleep(0.5)


def main() -> int:
    """Run the test and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=300)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--every", type=float, default=8.0, help="mean seconds between kills")
    parser.add_argument("--broker", choices=BROKERS, default="dledger")
    given = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as place,
        BROKERS[given.broker](Path(place) / "server") as server,
    ):
        file = Path(place) / "ran"
        os.environ |= {"KILLS_BROKER": server.url, "KILLS_FILE": str(file), "PYTHONPATH": str(ROOT)}
        workers, end = Workers(given.workers), threading.Event()
        killer = threading.Thread(target=kill, args=(workers, server.restart, given.every, end))
        began = time.monotonic()
        try:
            killer.start()
            send(given.tasks)
            wait(file, given.tasks)
        finally:
            end.set()
            killer.join()
            workers.close()
        times, late = ran(file)
        took_s = time.monotonic() - began
    repeats = sum(times.values()) - len(times)
    print(f"{len(times)} of {given.tasks} tasks ran in {took_s:.0f} s; repeats: {repeats}")
    print(f"workers that ended by themselves: {workers.failed}")
    if late:
        print(f"late by {late[len(late) // 2]:.2f} s (median), {late[-1]:.1f} s at most")
    return 0 if len(times) == given.tasks else 1


if __name__ == "__main__":
    sys.exit(main())
