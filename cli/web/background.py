"""The background console process that `dledger up` starts and `dledger down` stops."""

from __future__ import annotations

import time
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from cli.cluster.layout import HOST
from cli.cluster.processes import ProcessPlan, StopResult, Supervisor, log_tail
from cli.errors import CommandError
from dledger.clock import SystemClock
from dledger.net.addresses import join_address

NEEDED: Final = ("starlette", "uvicorn", "jinja2")
PORT_OFFSET: Final = 6  # the console's port is the cluster's base port minus this
READY_S: Final = 15.0
STOP_S: Final = 5.0
_POLL_S: Final = 0.02


def is_installed() -> bool:
    """Return whether the console's optional dependencies are installed."""
    return all(find_spec(name) is not None for name in NEEDED)


class BackgroundConsole:
    """The console process for a data directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory.resolve()
        self._supervisor = Supervisor(SystemClock())

    def start(self, port_base: int) -> str:
        """Start the console unless it is running, and return its URL.

        Raises:
            CommandError: The console exited or did not become ready in time.
        """
        address = join_address(HOST, port_base - PORT_OFFSET)
        plan, supervisor = self._plan(address), self._supervisor
        if supervisor.running_pid(plan) is None:
            supervisor.start(plan)
        deadline = time.monotonic() + READY_S
        while address not in log_tail(plan):  # the console logs its address when ready
            if supervisor.running_pid(plan) is None:
                raise CommandError(
                    log_tail(plan, 1).removeprefix("error: ") or ("the console process exited")
                )
            if time.monotonic() > deadline:
                raise CommandError(f"the console was not ready after {READY_S:g} s")
            time.sleep(_POLL_S)
        return f"http://{address}/"

    def stop(self) -> list[StopResult]:
        """Stop the console if it is running."""
        return self._supervisor.stop_all([self._plan("")], STOP_S)

    def _plan(self, address: str) -> ProcessPlan:
        return ProcessPlan(
            name="console",
            module="cli",
            arguments=("console", "--data", str(self._directory), "--listen", address),
            marker=str(self._directory),
            directory=self._directory / "console",
        )
