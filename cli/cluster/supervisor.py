"""Starts, recognises, signals and stops the processes of a local cluster.

A process is known by the pid in its file *and* by its command line or the folder it runs in: a pid
alone may by now belong to somebody else, and we never signal a process that we cannot prove to be
ours.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from cli.cluster.processes import ServerProcess, command_line, runs_in
from cli.errors import CommandError
from dledger.clock import Clock
from dledger.programs import HOME
from dledger.runtime.logs import LOG_FILE_VARIABLE, put_aside
from dledger.runtime.private_files import (
    close_to_others,
    make_folder,
    narrow,
    open_private,
    write_file,
)

LOG_TAIL_BYTES = 8 * 1024
_POLL_S = 0.01


@dataclass(frozen=True, kw_only=True)
class ProcessPlan:
    """How one process is started and recognised.

    Attributes:
        name: For people: a replica id or `nameserver-0`.
        module: Package that is run with `python -P -m`.
        arguments: Its arguments; `marker` is one of them.
        marker: Absolute path that only this process has on its command line.
        directory: Holds its `pid` file and its log.
        prefix: Stands before the command, e.g. to run it in a namespace; must replace itself by
            the command (exec), so that the pid stays.
        fixed: Variables that it does not get: what they would change has been decided.
    """

    name: str
    module: str
    arguments: tuple[str, ...]
    marker: str
    directory: Path
    prefix: tuple[str, ...] = ()
    fixed: frozenset[str] = frozenset()

    @property
    def pid_path(self) -> Path:
        """The file with the process id."""
        return self.directory / "pid"

    @property
    def log_path(self) -> Path:
        """Where standard output and error go."""
        return self.directory / f"{self.module.rpartition('.')[2]}.log"


def nameserver_process(
    home: Path, listen: str, options: Sequence[str] = (), *, prefix: tuple[str, ...] = ()
) -> ProcessPlan:
    """Returns how a nameserver is started.

    Args:
        home: Its folder, which has its name.
        listen: Where it listens, `host:port`.
        options: Further ones.
        prefix: As that of a `ProcessPlan`.
    """
    return ProcessPlan(
        name=home.name,
        module="nameserver",
        arguments=(*options, "--listen", listen, "--data", str(home)),
        marker=str(home),
        directory=home,
        prefix=prefix,
    )


def broker_process(
    home: Path, source: Sequence[str], *, fixed: frozenset[str] = frozenset()
) -> ProcessPlan:
    """Returns how a broker is started.

    Args:
        home: Its folder, which has its name.
        source: Options that say where its settings are; the last word is a path that only it has.
        fixed: As that of a `ProcessPlan`.
    """
    return ProcessPlan(
        name=home.name,
        module="broker",
        arguments=tuple(source),
        marker=source[-1],
        directory=home,
        fixed=fixed,
    )


def stray_plan(found: ServerProcess) -> ProcessPlan:
    """Returns how a server is recognised that nobody has planned."""
    return ProcessPlan(
        name=found.folder.name,
        module=found.module,
        arguments=(),
        marker=str(found.folder),
        directory=found.folder,
    )


class Supervisor:
    """Starts processes and looks after those it started. One thread at a time."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._children: dict[int, subprocess.Popen[bytes]] = {}
        self._adopted: dict[Path, int] = {}  # by folder, without a pid file

    def start(self, plan: ProcessPlan) -> int:
        """Starts a process in a session of its own; returns its pid.

        A session of its own keeps Ctrl-C on the terminal from reaching it: the foreground command
        stops its processes in order instead.

        Raises:
            CommandError: Its files cannot be written or it cannot be started. It does not run.
        """
        command = [*plan.prefix, sys.executable, "-P", "-m", plan.module, *plan.arguments]
        environment = server_environment(plan.log_path)
        for name in plan.fixed:
            environment.pop(name, None)
        child: subprocess.Popen[bytes] | None = None
        try:
            make_folder(plan.directory)
            close_to_others(plan.directory)
            narrow(plan.directory / name for name in ("broker.toml", plan.log_path.name + ".1"))
            with contextlib.suppress(FileNotFoundError):
                put_aside(plan.log_path)
            with open_private(plan.log_path, "ab") as log:
                child = subprocess.Popen(
                    command,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    cwd=plan.directory,
                    env=environment,
                    start_new_session=True,
                )
            self._wait_command_line(plan, child)
            write_file(plan.pid_path, b"%d\n" % child.pid)
        except BaseException as error:
            if child is not None:  # nobody could find it
                child.kill()
                child.wait()
            if not isinstance(error, OSError):
                raise
            raise CommandError(f"cannot start {plan.name}: {error}") from error
        self._children[child.pid] = child
        return child.pid

    def adopt(self, plan: ProcessPlan, pid: int) -> None:
        """Takes a process that runs as planned, but of which no pid file tells."""
        self._adopted[plan.directory] = pid
        with contextlib.suppress(OSError):
            write_file(plan.pid_path, b"%d\n" % pid)

    def has_started(self, plan: ProcessPlan) -> bool:
        """Returns whether the process that runs was started here."""
        return self.running_pid(plan) in self._children

    def _wait_command_line(self, plan: ProcessPlan, child: subprocess.Popen[bytes]) -> None:
        """Waits until others can recognise a new process.

        Its command line is empty for a moment after the start, while the kernel sets it up.
        """
        deadline = self._clock.monotonic() + 1.0
        while not is_ours(plan, command_line(child.pid)):
            if child.poll() is not None or self._clock.monotonic() >= deadline:
                return
            time.sleep(0.001)

    def running_pid(self, plan: ProcessPlan) -> int | None:
        """Returns the pid of a process that runs and is provably the planned one."""
        for pid in (read_pid(plan), self._adopted.get(plan.directory)):
            if pid is not None and self.is_running(plan, pid):
                return pid
        return None

    def is_running(self, plan: ProcessPlan, pid: int) -> bool:
        """Returns whether this pid is the planned process and has not ended."""
        child = self._children.get(pid)
        if child is not None:
            # Nobody else can have its pid before we have waited for it.
            return child.poll() is None
        arguments = command_line(pid)
        # It runs in its folder, under another name if the folder was moved meanwhile.
        return is_ours(plan, arguments) or (
            plan.module in arguments and runs_in(pid, plan.directory)
        )

    def missing(self, plans: Iterable[ProcessPlan]) -> list[ProcessPlan]:
        """Returns the processes that do not run."""
        return [plan for plan in plans if self.running_pid(plan) is None]

    def failures(self, plans: Iterable[ProcessPlan]) -> dict[str, str]:
        """Returns the processes that do not run, with how they ended and their last log lines."""
        return {plan.name: self.describe_end(plan) for plan in self.missing(plans)}

    def describe_end(self, plan: ProcessPlan) -> str:
        """Returns how a process ended, as far as that is known, and the last lines of its log."""
        pid = read_pid(plan)
        code = self.exit_code(pid) if pid is not None else None
        how = "does not run"
        if code is not None:
            how = f"was killed by {signal.Signals(-code).name}" if code < 0 else f"exited ({code})"
        tail = log_tail(plan)
        if tail:
            return f"{plan.name} {how}; {plan.log_path}:\n{tail}"
        return f"{plan.name} {how}; its log is {plan.log_path}"

    def last_pid(self, plan: ProcessPlan) -> int | None:
        """Returns the recorded pid, whether or not that process still runs."""
        return read_pid(plan)

    def exit_code(self, pid: int) -> int | None:
        """Returns how a process started here ended (negative: by a signal), `None` if not."""
        child = self._children.get(pid)
        return child.poll() if child is not None else None

    def signal(self, plan: ProcessPlan, number: signal.Signals) -> int | None:
        """Sends a signal to the planned process; returns its pid, `None` if it does not run."""
        pid = self.running_pid(plan)
        if pid is None:
            return None
        try:
            os.kill(pid, number)
        except ProcessLookupError:
            return None
        except PermissionError as error:
            raise CommandError(f"not allowed to signal {plan.name} (pid {pid})") from error
        return pid

    def wait_gone(self, plan: ProcessPlan, pid: int, timeout_s: float) -> bool:
        """Waits until a process has ended; returns whether it has."""
        deadline = self._clock.monotonic() + timeout_s
        while self.is_running(plan, pid):
            if self._clock.monotonic() >= deadline:
                return False
            time.sleep(_POLL_S)
        return True

    def stop_servers(self, plans: Sequence[ProcessPlan], grace_s: float) -> list[StopResult]:
        """Stops the brokers, then the nameservers, to which they say goodbye; as `stop_all`."""
        results: list[StopResult] = []
        for are_nameservers in (False, True):
            chosen = [plan for plan in plans if (plan.module == "nameserver") is are_nameservers]
            results += self.stop_all(chosen, grace_s)
        return results

    def stop_all(self, plans: Sequence[ProcessPlan], grace_s: float) -> list[StopResult]:
        """Stops processes: SIGTERM to all, then SIGKILL to those that stay beyond the grace.

        Returns:
            One result for each process that ran.
        """
        asked: list[tuple[ProcessPlan, int]] = []
        for plan in plans:
            pid = self.signal(plan, signal.SIGTERM)
            if pid is not None:
                asked.append((plan, pid))
                # A stopped (SIGSTOP) process acts on SIGTERM only when it goes on.
                self.signal(plan, signal.SIGCONT)
        deadline = self._clock.monotonic() + grace_s
        results: list[StopResult] = []
        for plan, pid in asked:
            left = max(0.0, deadline - self._clock.monotonic())
            clean = self.wait_gone(plan, pid, left)
            if not clean:
                self.signal(plan, signal.SIGKILL)
                if not self.wait_gone(plan, pid, 5.0):
                    raise CommandError(f"{plan.name} (pid {pid}) does not end even by SIGKILL")
            if read_pid(plan) == pid:  # or another command has started it anew
                plan.pid_path.unlink(missing_ok=True)
            results.append(StopResult(name=plan.name, pid=pid, killed=not clean))
        return results


@dataclass(frozen=True, kw_only=True)
class StopResult:
    """How a process was stopped; `killed` if SIGKILL was needed."""

    name: str
    pid: int
    killed: bool


def read_pid(plan: ProcessPlan) -> int | None:
    """Returns the recorded process id, `None` if there is none that makes sense."""
    try:
        text = plan.pid_path.read_text(encoding="ascii").strip()
    except (OSError, UnicodeDecodeError):
        return None
    return int(text) if text.isdigit() and 1 < int(text) < 2**31 else None


def is_ours(plan: ProcessPlan, arguments: Sequence[str]) -> bool:
    """Returns whether a command line is that of the planned process."""
    return plan.module in arguments and plan.marker in arguments


def log_tail(plan: ProcessPlan, lines_max: int = 3) -> str:
    """Returns the last lines of a process's log, for an error message."""
    try:
        with plan.log_path.open("rb") as file:
            file.seek(0, os.SEEK_END)
            file.seek(max(0, file.tell() - LOG_TAIL_BYTES))
            text = file.read(LOG_TAIL_BYTES).decode("utf-8", "replace")
    except OSError:
        return ""
    lines = [line for line in text.splitlines() if line.strip()]
    return "\n".join(lines[-lines_max:])


def server_environment(log: Path | None = None) -> dict[str, str]:
    """The environment of a server process: it finds our packages whatever the folder it is in.

    Args:
        log: The file that its standard error goes to, for it to keep small.
    """
    environment = dict(os.environ)
    environment.pop(LOG_FILE_VARIABLE, None)
    if log is not None:
        environment[LOG_FILE_VARIABLE] = log.name
    environment["PYTHONSAFEPATH"] = "1"
    environment["PYTHONUNBUFFERED"] = "1"
    others = environment.get("PYTHONPATH")
    environment["PYTHONPATH"] = f"{HOME}{os.pathsep}{others}" if others else str(HOME)
    return environment
