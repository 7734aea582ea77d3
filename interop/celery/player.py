"""The Celery application of the comparison with RabbitMQ, and the player of its scenarios.

    python -m interop.celery.player SEED ROUNDS

Prints the observations as JSON. The environment names the `BROKER` and the Redis `BACKEND`.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from typing import Any, Final

from celery import Celery, chord
from kombu import Exchange, Queue

from interop.celery.scenarios import COUNTDOWN_S, QUEUES, Step, scenario

SETTLE_S: Final = 120.0
PREFIX: Final = os.environ.get("SCENARIO", "")
EXCHANGES: Final = {kind: Exchange(PREFIX + kind, kind) for kind in ("topic", "fanout")}
DECLARED: Final = {
    name: Queue(
        PREFIX + name,
        Exchange(PREFIX + name),
        PREFIX + name,
        max_priority=9 if name == "ranked" else None,
    )
    for name in QUEUES
}

app = Celery("player", broker=os.environ.get("BROKER"), backend=os.environ.get("BACKEND"))
app.conf.update(
    task_queues=list(DECLARED.values()),
    task_default_queue=f"{PREFIX}plain",
    task_acks_late=True,
    worker_prefetch_multiplier=1,
    broker_transport_options={"confirm_publish": True},
    broker_connection_retry_on_startup=True,
    control_queue_exclusive=True,  # RabbitMQ 4 refuses other transient queues
)


@app.task(name="job")  # type: ignore[untyped-decorator]
def job(name: str) -> None:
    """Record a run."""
    app.backend.client.rpush(f"{PREFIX}runs", name)


def runs() -> list[str]:
    """Return the names of the tasks that ran, in order."""
    return [name.decode() for name in app.backend.client.lrange(f"{PREFIX}runs", 0, -1)]


class Player:
    """The player of one scenario on one broker."""

    def __init__(self, channel: Any) -> None:
        self.seen: dict[str, Any] = {}
        self._channel = channel
        self._queues = {name: queue(channel) for name, queue in DECLARED.items()}
        self._worker: subprocess.Popen[bytes] | None = None
        self._results: dict[str, Any] = {}
        self._ranked: dict[str, int] = {}  # the priorities of the backlog in `ranked`
        self._due_s = 0.0
        for entity in (*EXCHANGES.values(), *DECLARED.values()):
            entity(channel).declare()
        for name in ("plain", "bound"):
            self._queues[name].bind_to(EXCHANGES["fanout"])

    def play(self, steps: list[Step]) -> None:
        """Run the steps, then record each task's state and number of runs."""
        try:
            for step in steps:
                getattr(self, f"_{step.action}")(step)
        finally:
            self._end_worker()
        ran = runs()
        for name, result in self._results.items():
            self.seen[name] = [result.state, ran.count(name)]

    def _signature(self, step: Step) -> Any:
        options: dict[str, Any] = {"task_id": step.name, "priority": step.priority}
        if step.route in EXCHANGES:
            options |= {"exchange": EXCHANGES[step.route], "routing_key": step.key}
        else:
            options["queue"] = PREFIX + step.route
        if step.fate in ("later", "expires later", "revoked"):
            options["countdown"] = COUNTDOWN_S
            self._due_s = time.monotonic() + COUNTDOWN_S
        if step.fate.startswith("expires"):
            options["expires"] = 0.2 if step.fate == "expires" else COUNTDOWN_S - 1
        if self._worker is None and step.route == "ranked" and step.fate == "now":
            self._ranked[step.name] = step.priority or 0
        return job.si(step.name).set(**options)

    def _send(self, step: Step) -> None:
        self._results[step.name] = self._signature(step).apply_async()
        if step.fate == "revoked":
            app.control.revoke(step.name)

    def _chord(self, step: Step) -> None:
        members = [self._signature(step), job.si(f"{step.name} sibling")]
        self._results[step.name] = app.AsyncResult(step.name)
        self._results[f"{step.name} body"] = chord(members)(job.si(f"{step.name} body"))
        if step.fate == "revoked":
            app.control.revoke(step.name)

    def _bind(self, step: Step) -> None:
        self._queues[step.route].bind_to(EXCHANGES["topic"], step.key)

    def _unbind(self, step: Step) -> None:
        self._queues[step.route].unbind_from(EXCHANGES["topic"], step.key)

    def _length(self, step: Step) -> None:
        time.sleep(0.1)  # the bindings are not in `task_queues`, so nothing waits for the routing
        self.seen[step.name] = self._queues[step.route].queue_declare(passive=True).message_count

    def _purge(self, step: Step) -> None:
        time.sleep(0.1)
        count = self._queues[step.route].purge()
        if step.name:
            self.seen[step.name] = count

    def _start(self, step: Step) -> None:
        time.sleep(0.3)  # lets tasks expire in the queue
        self._start_worker()
        self._settle()
        self.seen[f"{step.name} order"] = [self._ranked[n] for n in runs() if n in self._ranked]
        self._ranked.clear()

    def _restart(self, _step: Step) -> None:
        self._end_worker()
        self._start_worker()

    def _stop(self, _step: Step) -> None:
        self._settle()
        self._end_worker()

    def _start_worker(self) -> None:
        command = [sys.executable, "-m", "celery", "-q", "-A", __spec__.name, "worker", "-c", "1"]
        options = ["--without-mingle", "--without-gossip", "-l", "critical"]
        self._worker = subprocess.Popen([*command, *options], stdout=subprocess.DEVNULL)

    def _end_worker(self) -> None:
        worker, self._worker = self._worker, None
        if worker is not None:
            worker.terminate()
            try:
                worker.wait(SETTLE_S)
            finally:
                worker.kill()

    def _settle(self) -> None:
        """Wait until all tasks are due, and then until the worker has run everything."""
        time.sleep(max(0.0, self._due_s + 0.5 - time.monotonic()))
        before = -1
        while before != (count := len([name for name in runs() if name])):
            before = count
            for queue in DECLARED:
                job.apply_async(("",), queue=PREFIX + queue).get(timeout=SETTLE_S)
            time.sleep(0.5)


def main() -> None:
    """Play a scenario and print the observations."""
    with app.connection_for_write() as connection:
        player = Player(connection.default_channel)
        player.play(scenario(int(sys.argv[1]), int(sys.argv[2])))
    print(json.dumps(player.seen))


if __name__ == "__main__":
    main()
