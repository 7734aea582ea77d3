"""Management of a run's worker (client) processes."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import threading
import time
from collections import Counter
from pathlib import Path
from typing import IO, Protocol

from cli.cluster.processes import server_environment
from jepsen_tests.hosts.shell import HarnessError
from jepsen_tests.workloads.plan import WorkerPlan, save_plan
from jepsen_tests.workloads.registry import Stage, stage_of

_READY_S = 20.0


class WorkerProcess:
    """One worker process, with a thread that reads its counters."""

    def __init__(self, plan: WorkerPlan, prefix: tuple[str, ...], directory: Path) -> None:
        """Start the worker.

        Args:
            plan: The worker's configuration.
            prefix: The command prefix that runs it on its host.
            directory: The directory for its plan and log files.
        """
        self.plan = plan
        self.counts: Counter[str] = Counter()
        self.is_replaced = False
        self._ready = threading.Event()
        stem = f"worker-{plan.index}-{plan.kind}"
        path = directory / f"{stem}.json"
        save_plan(plan, path)
        self._log = directory / f"{stem}.log"
        with self._log.open("wb") as log:
            self._child = subprocess.Popen(
                [*prefix, sys.executable, "-P", "-m", "jepsen_tests.workloads.worker", str(path)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=server_environment(),
                start_new_session=True,
            )
        output = self._child.stdout
        if output is None:
            raise HarnessError("the worker has no stdout pipe")
        threading.Thread(target=self._read, args=(output,), daemon=True).start()

    @property
    def pid(self) -> int:
        """The process id."""
        return self._child.pid

    def wait_ready(self, timeout_s: float = _READY_S) -> None:
        """Wait until the worker has started.

        Raises:
            HarnessError: The worker exited or the timeout expired.
        """
        deadline = time.monotonic() + timeout_s
        while not self._ready.wait(0.05):
            if self._child.poll() is not None or time.monotonic() >= deadline:
                raise HarnessError(f"{self._log.stem} did not start: {self.tail()}")

    def request_stop(self) -> None:
        """Signal the worker to exit once its operations in flight complete."""
        if self._child.stdin is not None:
            with contextlib.suppress(OSError):
                self._child.stdin.close()

    def wait_done(self, timeout_s: float) -> int:
        """Wait for the worker to exit, killing it on timeout, and return its exit code."""
        try:
            return self._child.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self._child.kill()
            return self._child.wait(5.0)

    def kill(self) -> None:
        """Kill the worker if it is running."""
        if self._child.poll() is None:
            self._child.kill()
            self._child.wait(5.0)
        self.request_stop()  # closes the stdin pipe

    @property
    def is_running(self) -> bool:
        """Whether the process is running."""
        return self._child.poll() is None

    def tail(self) -> str:
        """Return the last line of the worker's log."""
        text = self._log.read_text(encoding="utf-8", errors="replace").strip()
        return text.splitlines()[-1] if text else "no message"

    def _read(self, output: IO[bytes]) -> None:
        with output:
            for line in output:
                if line.strip() == b"ready":
                    self._ready.set()
                    continue
                with contextlib.suppress(ValueError):
                    self.counts = Counter(json.loads(line))
        self._ready.set()


class CommandHosts(Protocol):
    """Hosts on which commands can run."""

    def command_prefix(self, host: str) -> tuple[str, ...]:
        """Return the prefix that runs a command on `host`."""
        ...


class WorkerPool:
    """All worker processes of a run."""

    def __init__(self, network: CommandHosts, directory: Path) -> None:
        self._network = network
        self._directory = directory
        directory.mkdir(parents=True, exist_ok=True)
        self.workers: list[WorkerProcess] = []

    def start(self, *plans: WorkerPlan) -> list[WorkerProcess]:
        """Start workers concurrently and wait until they are ready.

        Raises:
            HarnessError: A worker exited or did not start in time.
        """
        started = [
            WorkerProcess(plan, self._network.command_prefix(plan.host), self._directory)
            for plan in plans
        ]
        self.workers += started
        for worker in started:
            worker.wait_ready()
        return started

    def replace(self, old: WorkerProcess, plan: WorkerPlan) -> WorkerProcess:
        """Start a replacement for a killed worker, without waiting until it is ready."""
        old.is_replaced = True
        worker = WorkerProcess(plan, self._network.command_prefix(plan.host), self._directory)
        self.workers.append(worker)
        return worker

    def run(self, plan: WorkerPlan, timeout_s: float) -> None:
        """Run a worker to completion.

        Raises:
            HarnessError: The worker failed.
        """
        [worker] = self.start(plan)
        code = worker.wait_done(timeout_s)
        if code:
            raise HarnessError(f"{plan.kind} failed ({code}): {worker.tail()}")

    def pids(self) -> dict[str, int]:
        """Return the pid of the running worker on each host."""
        return {worker.plan.host: worker.pid for worker in self.workers if worker.is_running}

    def counts(self) -> Counter[str]:
        """Return the sum of all workers' counters."""
        total: Counter[str] = Counter()
        for worker in self.workers:
            total.update(worker.counts)
        return total

    def stop(self, timeout_s: float, *stages: Stage) -> dict[str, str]:
        """Stop the workers of `stages` and return an error message for each that failed.

        Workers that have not exited after `timeout_s` are killed.
        """
        running = [
            worker
            for worker in self.workers
            if worker.is_running and stage_of(worker.plan.kind) in stages
        ]
        for worker in running:
            worker.request_stop()
        deadline = time.monotonic() + timeout_s
        bad: dict[str, str] = {}
        for worker in running:
            code = worker.wait_done(max(0.1, deadline - time.monotonic()))
            if code:
                name = f"worker {worker.plan.index} ({worker.plan.kind})"
                bad[name] = f"exit code {code}: {worker.tail()}"
        return bad

    def failed(self) -> str:
        """Return an error message if a worker exited prematurely, else ""."""
        for worker in self.workers:
            if worker.is_replaced or worker.plan.kind.endswith(("setup", "final")):
                continue
            if not worker.is_running:
                return f"worker {worker.plan.index} ({worker.plan.kind}) ended: {worker.tail()}"
        return ""

    def kill(self) -> None:
        """Kill all workers."""
        for worker in self.workers:
            worker.kill()
