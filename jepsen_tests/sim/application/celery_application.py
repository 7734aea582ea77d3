"""The Celery side of the application: publishers, and the owner and worker of each queue."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, Final

from dledger.errors import DLedgerError
from jepsen_tests.sim.application import scenario as steps
from jepsen_tests.sim.application.celery_process import CeleryProcess
from jepsen_tests.sim.application.cluster import SimulatedCluster
from jepsen_tests.sim.application.ledger.journal import QueueChange, Receipt, Task
from jepsen_tests.sim.world import LivenessError, definite

_RETRY_S: Final = 0.5
_BOUND_S: Final = 90.0


class CeleryApplication:
    """Runs the steps of a Celery application in the background."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._journal = cluster.journal
        self._process = cluster.process("operator")
        self._numbers = itertools.count(1)
        self._publisher: CeleryProcess | None = None
        self._work: list[asyncio.Task[None]] = []
        self._owners = {
            queue: _QueueOwner(cluster, queue, partial(self._connect, "consumer-0"))
            for queue in cluster.scenario.queues
        }

    def _connect(self, machine: str) -> CeleryProcess:
        return CeleryProcess(self._cluster, machine, f"celery@{next(self._numbers)}")

    def begin(self, step: steps.Publish | steps.QueueStep) -> None:
        """Begin a step. Those of one queue wait for each other."""
        if isinstance(step, steps.QueueStep):
            self._work.append(self._process.spawn(self._owners[step.queue].run(step)))
            return
        if step.is_new_process:
            publisher = self._connect("producer")
        else:
            publisher = self._publisher = self._publisher or self._connect("producer")
        self._work.append(self._process.spawn(self._publish(publisher, step)))

    def start_workers(self) -> None:
        """Begin to start the workers that do not run."""
        for queue in self._owners:
            self.begin(steps.StartWorker(at_s=0.0, number=0, queue=queue))

    async def wait_idle(self) -> None:
        """Wait until all steps have ended.

        Raises:
            LivenessError: A change of a queue has not succeeded in time.
        """
        work, self._work = self._work, []
        if work and (await asyncio.wait(work, timeout=_BOUND_S))[1]:
            errors = [owner.error for owner in self._owners.values() if owner.error]
            raise LivenessError(f"Celery is stuck at {errors}")
        for task in work:
            task.result()

    async def _publish(self, publisher: CeleryProcess, step: steps.Publish) -> None:
        for number in range(step.count):
            task = Task(
                id=f"t{step.number}.{number}",
                exchange=step.exchange,
                routing_key=step.routing_key,
                begin_s=self._journal.tick(),
            )
            self._journal.tasks[task.id] = task
            try:
                await _call(publisher, publisher.publish(task.id, task.exchange, task.routing_key))
            except DLedgerError as error:
                task.status, task.error = "refused" if definite(error) else "unknown", str(error)
            else:
                task.status = "acknowledged"
            task.end_s = self._journal.tick()
            self._cluster.trace.note("celery", f"sent {task.id}: {task.status} {task.error}")
        self._journal.done.append(step)
        if step.is_new_process:
            publisher.kill()


class _QueueOwner:
    """Changes a queue: in its worker's process if that runs, and otherwise in a new one.

    Attributes:
        error: Why the present change has yet to succeed.
    """

    def __init__(
        self, cluster: SimulatedCluster, queue: str, connect: Callable[[], CeleryProcess]
    ) -> None:
        self.error = ""
        self._cluster = cluster
        self._journal = cluster.journal
        self._queue = queue
        self._connect = connect
        self._turn = asyncio.Lock()
        self._bindings: list[tuple[str, str]] = []  # those that a new worker declares
        self._worker: CeleryProcess | None = None

    async def run(self, step: steps.QueueStep) -> None:
        async with self._turn:
            self._note(steps.describe(step))
            if isinstance(step, steps.StartWorker):
                self._worker = self._worker or await self._start_worker()
                return
            if isinstance(step, steps.StopWorker | steps.DeleteQueue) and self._worker:
                self._worker.kill()
                self._worker = None
            if not isinstance(step, steps.StopWorker):
                client = self._worker or self._connect()
                await self._change(client, step)
                if client is not self._worker:
                    client.kill()

    async def _change(self, client: CeleryProcess, step: steps.QueueStep) -> None:
        if not isinstance(step, steps.Bind | steps.Unbind):
            self._bindings.clear()
            await self._record("delete", ("", ""), client, partial(client.delete, self._queue))
            return
        binding = step.exchange, step.routing_key
        self._bindings = [each for each in self._bindings if each != binding]
        if isinstance(step, steps.Bind):
            self._bindings.append(binding)
            await self._bind(client, binding)
        else:
            await self._record(
                "unbind", binding, client, partial(client.unbind, self._queue, *binding)
            )

    async def _bind(self, client: CeleryProcess, binding: tuple[str, str]) -> None:
        await self._record("bind", binding, client, partial(client.bind, self._queue, *binding))

    async def _start_worker(self) -> CeleryProcess:
        worker, started_s = self._connect(), self._journal.tick()

        def run_task(task_id: str) -> None:
            receipt = Receipt(started_s, self._journal.tick())
            self._journal.receipts[self._queue, task_id].append(receipt)
            self._note(f"got {task_id}")

        for binding in self._bindings:
            await self._bind(worker, binding)
        await self._repeat(lambda: _call(worker, worker.consume(self._queue, run_task)))
        return worker

    async def _record(
        self,
        action: Any,
        binding: tuple[str, str],
        client: CeleryProcess,
        call: Callable[[], Coroutine[Any, Any, None]],
    ) -> None:
        """Repeat a change until it succeeds, and record each attempt."""
        journal = self._journal

        async def attempt() -> None:
            change = QueueChange(action, self._queue, *binding, begin_s=journal.tick())
            journal.queue_changes.append(change)
            try:
                await _call(client, call())
            except DLedgerError as error:
                change.end_s = journal.tick() if definite(error) else math.inf
                raise
            change.end_s = change.done_s = journal.tick()
            self._note(f"done: {action} {' '.join(binding)}")

        await self._repeat(attempt)

    async def _repeat(self, attempt: Callable[[], Awaitable[None]]) -> None:
        while True:
            try:
                await attempt()
            except DLedgerError as error:
                self.error = f"{self._queue}: {type(error).__name__}: {error}"
                self._note(f"failed: {type(error).__name__}: {error}")
                await asyncio.sleep(_RETRY_S)
            else:
                self.error = ""
                return

    def _note(self, text: str) -> None:
        self._cluster.trace.note(f"queue {self._queue}", text)


async def _call(client: CeleryProcess, work: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine of a client in its process."""

    async def run() -> None:
        await client.start()
        await work

    await client.process.spawn(run())
