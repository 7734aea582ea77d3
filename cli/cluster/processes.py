"""Starting, finding, signalling and stopping server processes.

A process is identified by its pid file *and* by its command line or working directory. The pid
alone may have been reused, and an unrelated process must never be signalled.

A server of `dledger up` runs in its own subdirectory of the data directory. That identifies it even
if its pid file was never written or the directory was moved or deleted.

psutil is imported on first use, because most commands look at no process.
"""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from cli.errors import CommandError
from dledger.clock import Clock
from dledger.programs import HOME
from dledger.runtime.logs import LOG_FILE_VARIABLE, rotate_if_full
from dledger.runtime.platforms import IS_LINUX
from dledger.runtime.private_files import (
    close_to_others,
    make_folder,
    make_private,
    open_private,
    write_file,
)

SERVERS = frozenset({"broker", "nameserver"})  # the modules run with `python -m`
_DELETED = " (deleted)"


@dataclass(frozen=True, kw_only=True)
class ServerProcess:
    """A running server.

    Attributes:
        module: `broker` or `nameserver`.
        folder: The working directory.
        is_orphaned: Whether the working directory was deleted. Linux notices that even if it was
            created again.
    """

    pid: int
    module: str
    folder: Path
    is_orphaned: bool


def servers_in(directory: Path) -> Iterator[ServerProcess]:
    """Yield the servers running in the subdirectories of a data directory."""
    import psutil

    for pid in psutil.pids():
        folder, is_orphaned = _working_folder(pid)
        if folder is None or folder.parent != directory:
            continue
        for module in SERVERS.intersection(command_line(pid)):
            yield ServerProcess(pid=pid, module=module, folder=folder, is_orphaned=is_orphaned)


def server_on(port: int) -> ServerProcess | None:
    """Return the server that listens on a port, if this user may inspect it."""
    import psutil

    for pid in psutil.pids():
        for module in SERVERS.intersection(command_line(pid)):
            folder, is_orphaned = _working_folder(pid)
            with contextlib.suppress(psutil.Error, OSError):
                sockets = psutil.Process(pid).net_connections("tcp")
                if folder and any(each.laddr.port == port and not each.raddr for each in sockets):
                    return ServerProcess(
                        pid=pid, module=module, folder=folder, is_orphaned=is_orphaned
                    )
    return None


def runs_in(pid: int, folder: Path) -> bool:
    """Return whether `folder` is a process's working directory, even if it was deleted."""
    return _working_folder(pid)[0] == folder


def command_line(pid: int) -> list[str]:
    """Return a process's arguments, or [] if it has exited, is a zombie or is unreadable."""
    import psutil

    try:
        return psutil.Process(pid).cmdline()
    except psutil.Error, OSError:
        return []


def _working_folder(pid: int) -> tuple[Path | None, bool]:
    """Return a process's working directory, or None, and whether it was deleted."""
    import psutil

    if IS_LINUX:
        return _working_folder_by_inode(pid)
    try:
        path = psutil.Process(pid).cwd()
    except psutil.Error, OSError:
        return None, False
    return (Path(path), not os.path.exists(path)) if path else (None, False)


def _working_folder_by_inode(pid: int) -> tuple[Path | None, bool]:
    """Return the same on Linux, where two directories with one path can be told apart.

    A process in a container may have the same path for a different directory, which yields None.
    """
    link = f"/proc/{pid}/cwd"
    try:
        path, folder = os.readlink(link), os.stat(link)
        is_deleted = folder.st_nlink == 0
        if not is_deleted and not os.path.samestat(folder, os.stat(path)):
            return None, False
    except OSError:
        return None, False
    return Path(path.removesuffix(_DELETED) if is_deleted else path), is_deleted


LOG_TAIL_BYTES = 8 * 1024
_POLL_S = 0.01


@dataclass(frozen=True, kw_only=True)
class ProcessPlan:
    """The specification for launching and identifying one process.

    Attributes:
        name: The display name: a replica ID or `nameserver-0`.
        module: The package to run with `python -P -m`.
        arguments: The module's arguments, which include `marker`.
        marker: An absolute path that appears on this process's command line only.
        directory: The directory of its pid file and log.
        prefix: A wrapper command, for example to enter a namespace. It must exec the server so
            that the pid stays the same.
        fixed: Environment variables to withhold because they would override explicit settings.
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
        """The file that receives standard output and standard error."""
        return self.directory / f"{self.module.rpartition('.')[2]}.log"


def nameserver_process(
    home: Path, listen: str, options: Sequence[str] = (), *, prefix: tuple[str, ...] = ()
) -> ProcessPlan:
    """Return the launch specification of a nameserver.

    Args:
        home: The nameserver's directory, which is named after it.
        listen: The `host:port` to bind.
        options: Additional command-line options.
        prefix: See `ProcessPlan`.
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
    """Return the launch specification of a broker.

    Args:
        home: The replica's directory, which is named after it.
        source: Options that locate its settings. The last one must be a path unique to it.
        fixed: See `ProcessPlan`.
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
    """Return a specification that identifies a running server missing from the layout."""
    return ProcessPlan(
        name=found.folder.name,
        module=found.module,
        arguments=(),
        marker=str(found.folder),
        directory=found.folder,
    )


def spawn(
    command: Sequence[str], log: IO[bytes], directory: Path, environment: Mapping[str, str]
) -> subprocess.Popen[bytes]:
    """Start a process in a new session, with `log` as both of its outputs."""
    return subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=log,
        stderr=log,
        cwd=directory,
        env=environment,
        start_new_session=True,
    )


class Supervisor:
    """A launcher and monitor of server processes. Not thread-safe."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._children: dict[int, subprocess.Popen[bytes]] = {}
        self._adopted: dict[Path, int] = {}  # pids found without a pid file

    def start(self, plan: ProcessPlan) -> int:
        """Start a process in a new session and return its pid.

        The new session shields it from Ctrl-C, so the foreground command can stop the processes in
        order.

        Raises:
            CommandError: The process could not be started or its files could not be written. It
                is not running.
        """
        command = [*plan.prefix, sys.executable, "-P", "-m", plan.module, *plan.arguments]
        environment = server_environment(plan.log_path)
        for name in plan.fixed:
            environment.pop(name, None)
        child: subprocess.Popen[bytes] | None = None
        try:
            make_folder(plan.directory)
            close_to_others(plan.directory)
            make_private(
                plan.directory / name for name in ("broker.toml", plan.log_path.name + ".1")
            )
            with contextlib.suppress(FileNotFoundError):
                rotate_if_full(plan.log_path)
            with open_private(plan.log_path, "ab") as log:
                child = spawn(command, log, plan.directory, environment)
            self._wait_command_line(plan, child)
            write_pid(plan, child.pid)
        except BaseException as error:
            if child is not None:  # without a pid file it could not be found later
                child.kill()
                child.wait()
            if not isinstance(error, OSError):
                raise
            raise CommandError(f"cannot start {plan.name}: {error}") from error
        self._children[child.pid] = child
        return child.pid

    def adopt(self, plan: ProcessPlan, pid: int) -> None:
        """Track a running process that has no pid file."""
        self._adopted[plan.directory] = pid
        with contextlib.suppress(OSError):
            write_pid(plan, pid)

    def has_started(self, plan: ProcessPlan) -> bool:
        """Return whether this supervisor started the running process."""
        return self.running_pid(plan) in self._children

    def _wait_command_line(self, plan: ProcessPlan, child: subprocess.Popen[bytes]) -> None:
        """Wait until a new process can be identified by its command line.

        The command line is briefly empty while the kernel sets the process up.
        """
        deadline = self._clock.monotonic() + 1.0
        while not is_ours(plan, command_line(child.pid)):
            if child.poll() is not None or self._clock.monotonic() >= deadline:
                return
            time.sleep(0.001)

    def running_pid(self, plan: ProcessPlan) -> int | None:
        """Return the pid of the process that `plan` describes, or None if it is not running."""
        for pid in (read_pid(plan), self._adopted.get(plan.directory)):
            if pid is not None and self.is_running(plan, pid):
                return pid
        return None

    def is_running(self, plan: ProcessPlan, pid: int) -> bool:
        """Return whether `pid` is still running and is the process that `plan` describes."""
        child = self._children.get(pid)
        if child is not None:
            # A child's pid cannot be reused until it is reaped.
            return child.poll() is None
        arguments = command_line(pid)
        # If the directory was moved, the marker is stale but the working directory matches.
        return is_ours(plan, arguments) or (
            plan.module in arguments and runs_in(pid, plan.directory)
        )

    def missing(self, plans: Iterable[ProcessPlan]) -> list[ProcessPlan]:
        """Return the processes that are not running."""
        return [plan for plan in plans if self.running_pid(plan) is None]

    def failures(self, plans: Iterable[ProcessPlan]) -> dict[str, str]:
        """Return the exit status and last log lines of each process that is not running."""
        return {plan.name: self.describe_end(plan) for plan in self.missing(plans)}

    def describe_end(self, plan: ProcessPlan) -> str:
        """Return a process's exit status, if known, and the last lines of its log."""
        pid = read_pid(plan)
        code = self.exit_code(pid) if pid is not None else None
        how = "does not run"
        if code is not None:
            how = f"was killed by {signal.Signals(-code).name}" if code < 0 else f"exited ({code})"
        tail = log_tail(plan)
        if tail:
            return f"{plan.name} {how}; {plan.log_path}:\n{tail}"
        return f"{plan.name} {how}; its log is {plan.log_path}"

    def exit_code(self, pid: int) -> int | None:
        """Return a child's exit code (negative for a signal), or None if running or unknown."""
        child = self._children.get(pid)
        return child.poll() if child is not None else None

    def signal(self, plan: ProcessPlan, number: signal.Signals) -> int | None:
        """Send a signal to a process. Return its pid, or None if it is not running."""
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
        """Wait for a process to exit, and return whether it did in time."""
        deadline = self._clock.monotonic() + timeout_s
        while self.is_running(plan, pid):
            if self._clock.monotonic() >= deadline:
                return False
            time.sleep(_POLL_S)
        return True

    def stop_servers(self, plans: Sequence[ProcessPlan], grace_s: float) -> list[StopResult]:
        """Stop the brokers first, so that they can unregister, and then the nameservers."""
        results: list[StopResult] = []
        for are_nameservers in (False, True):
            chosen = [plan for plan in plans if (plan.module == "nameserver") is are_nameservers]
            results += self.stop_all(chosen, grace_s)
        return results

    def stop_all(self, plans: Sequence[ProcessPlan], grace_s: float) -> list[StopResult]:
        """Send SIGTERM to the processes, then SIGKILL to any that outlast the grace period.

        Returns:
            One result for each process that was running.
        """
        signalled: list[tuple[ProcessPlan, int]] = []
        for plan in plans:
            pid = self.signal(plan, signal.SIGTERM)
            if pid is not None:
                signalled.append((plan, pid))
                # A process suspended by SIGSTOP handles SIGTERM only after it resumes.
                self.signal(plan, signal.SIGCONT)
        deadline = self._clock.monotonic() + grace_s
        results: list[StopResult] = []
        for plan, pid in signalled:
            left = max(0.0, deadline - self._clock.monotonic())
            clean = self.wait_gone(plan, pid, left)
            if not clean:
                self.signal(plan, signal.SIGKILL)
                if not self.wait_gone(plan, pid, 5.0):
                    raise CommandError(f"{plan.name} (pid {pid}) is still running after SIGKILL")
            if read_pid(plan) == pid:  # otherwise another command has restarted it
                plan.pid_path.unlink(missing_ok=True)
            results.append(StopResult(name=plan.name, pid=pid, killed=not clean))
        return results


@dataclass(frozen=True, kw_only=True)
class StopResult:
    """The result of stopping a process. `killed` is true if SIGKILL was needed."""

    name: str
    pid: int
    killed: bool


def write_pid(plan: ProcessPlan, pid: int) -> None:
    """Write the pid file. On a full disk it is a symbolic link to the pid, which needs no block.

    A replica must be able to start on a full disk, because only its retention frees the space.
    """
    if plan.pid_path.is_symlink():
        plan.pid_path.unlink()
    try:
        write_file(plan.pid_path, b"%d\n" % pid)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        plan.pid_path.unlink(missing_ok=True)
        plan.pid_path.symlink_to(str(pid))


def read_pid(plan: ProcessPlan) -> int | None:
    """Return the pid in the pid file, or None if the file is missing or invalid."""
    path = plan.pid_path
    try:
        text = os.readlink(path) if path.is_symlink() else path.read_text(encoding="ascii").strip()
    except OSError, UnicodeDecodeError:
        return None
    return int(text) if text.isdigit() and 1 < int(text) < 2**31 else None


def is_ours(plan: ProcessPlan, arguments: Sequence[str]) -> bool:
    """Return whether a command line belongs to the process that `plan` describes."""
    return plan.module in arguments and plan.marker in arguments


def log_tail(plan: ProcessPlan, lines_max: int = 3) -> str:
    """Return the last lines of a process's log, for an error message."""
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
    """Return a server's environment, in which dledger is importable from any directory.

    Args:
        log: The file that receives the server's standard error. The server rotates it.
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
