"""Tests of the supervisor, which signals a process only if pid and command line match."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from cli.cluster.processes import ProcessPlan, Supervisor, command_line, is_ours, log_tail, read_pid
from dledger.clock import SystemClock
from dledger.runtime.logs import LOG_BYTES_MAX
from tests.support.waiting import DEADLINE_S

# A standard library module that runs until it receives a signal.
LONG_RUNNING_MODULE = "http.server"


def plan_in(directory: Path, module: str = LONG_RUNNING_MODULE, *more: str) -> ProcessPlan:
    return ProcessPlan(
        name="one",
        module=module,
        arguments=("0", "--bind", "127.0.0.1", "--directory", str(directory), *more),
        marker=str(directory),
        directory=directory,
    )


@pytest.fixture
def supervisor() -> Iterator[Supervisor]:
    yield Supervisor(SystemClock())


def test_start_recognise_and_stop(tmp_path: Path, supervisor: Supervisor) -> None:
    plan = plan_in(tmp_path)
    assert supervisor.running_pid(plan) is None
    pid = supervisor.start(plan)
    assert supervisor.running_pid(plan) == pid
    assert os.getsid(pid) == pid  # own session: Ctrl-C in the terminal does not reach it
    # A second supervisor, as in another terminal, also finds the process.
    assert Supervisor(SystemClock()).running_pid(plan) == pid
    [result] = supervisor.stop_all([plan], grace_s=DEADLINE_S)
    assert (result.pid, result.killed) == (pid, False)
    assert supervisor.running_pid(plan) is None
    assert supervisor.exit_code(pid) == -signal.SIGTERM
    assert not plan.pid_path.exists()
    assert supervisor.stop_all([plan], grace_s=1) == []


def test_a_suspended_process_exits_on_sigterm(tmp_path: Path, supervisor: Supervisor) -> None:
    plan = plan_in(tmp_path)
    supervisor.start(plan)
    supervisor.signal(plan, signal.SIGSTOP)
    [result] = supervisor.stop_all([plan], grace_s=DEADLINE_S)
    assert not result.killed


def test_process_that_ignores_sigterm_is_killed(tmp_path: Path, supervisor: Supervisor) -> None:
    (tmp_path / "stubborn.py").write_text(
        "import pathlib, signal, sys\n"
        "signal.signal(signal.SIGTERM, signal.SIG_IGN)\n"
        "pathlib.Path(sys.argv[1], 'ready').touch()\n"
        "while True: signal.pause()\n"
    )
    plan = ProcessPlan(
        name="one",
        module="stubborn",
        arguments=(str(tmp_path),),
        marker=str(tmp_path),
        directory=tmp_path,
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(tmp_path))
        pid = supervisor.start(plan)
    while not (tmp_path / "ready").exists():
        assert supervisor.is_running(plan, pid)
    [result] = supervisor.stop_all([plan], grace_s=0.05)
    assert result.killed
    assert supervisor.exit_code(pid) == -signal.SIGKILL


def test_an_unrelated_process_with_the_recorded_pid_is_not_signalled(
    tmp_path: Path, supervisor: Supervisor
) -> None:
    plan = plan_in(tmp_path)
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as stranger:
        plan.pid_path.write_text(str(stranger.pid))
        assert supervisor.running_pid(plan) is None
        assert supervisor.signal(plan, signal.SIGKILL) is None
        assert supervisor.stop_all([plan], grace_s=1) == []
        assert stranger.poll() is None
        stranger.communicate(b"\n")


@pytest.mark.parametrize("text", ["", "x", "-5", "0", "1", "99999999999", "é"])
def test_an_invalid_pid_file_is_ignored(text: str, tmp_path: Path) -> None:
    plan = plan_in(tmp_path)
    plan.pid_path.write_text(text, encoding="utf-8")
    assert read_pid(plan) is None


def test_zombies_and_absent_processes_have_no_command_line(tmp_path: Path) -> None:
    child = subprocess.Popen([sys.executable, "-c", ""])
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    assert command_line(child.pid) == []
    child.wait()
    assert command_line(child.pid) == []
    own = command_line(os.getpid())
    assert own
    assert not is_ours(plan_in(tmp_path), own)


def test_log_tail_and_rotation(tmp_path: Path, supervisor: Supervisor) -> None:
    plan = plan_in(tmp_path, "timeit")
    assert log_tail(plan) == ""
    plan.log_path.write_bytes(b"x" * (LOG_BYTES_MAX + 1) + b"\none\n\ntwo\nthree\nfour\n")
    assert log_tail(plan) == "two\nthree\nfour"
    pid = supervisor.start(plan)  # timeit rejects these arguments and exits
    supervisor.wait_gone(plan, pid, DEADLINE_S)
    assert plan.log_path.stat().st_size < LOG_BYTES_MAX
    assert plan.log_path.with_suffix(".log.1").exists()
    assert supervisor.exit_code(pid)
