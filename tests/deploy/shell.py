"""Commands and daemons inside the isolated machine."""

import os
import shlex
import subprocess
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]


def run(
    *command: object,
    input: str | None = None,  # noqa: A002
    check: bool = True,
    timeout_s: float = 600,
    env: Mapping[str, str] | None = None,
    cwd: Path | None = None,
) -> str:
    """Run a command with additional variables, and return its stripped standard output."""
    words = [str(word) for word in command]
    done = subprocess.run(
        words,
        input=input or "",
        capture_output=True,
        text=True,
        timeout=timeout_s,
        env={**os.environ, **(env or {})},
        cwd=cwd,
    )
    assert not (check and done.returncode), (
        f"{shlex.join(words)} exited with {done.returncode}:\n{done.stdout}\n{done.stderr}"
    )
    return done.stdout.strip()


def succeeds(*command: object) -> bool:
    """Return whether a command exits with 0."""
    words = [str(word) for word in command]
    return not subprocess.run(words, input=b"", capture_output=True, timeout=600).returncode


def eventually(
    condition: Callable[[], Any], what: str | Callable[[], object] = "", within_s: float = 300
) -> Any:
    """Like `wait_until`, but poll once a second, for conditions that start processes."""
    deadline = time.monotonic() + within_s
    while not (value := condition()):
        assert time.monotonic() < deadline, (
            f"not within {within_s:g} s: {what() if callable(what) else what or condition}"
        )
        time.sleep(1)
    return value


def daemon(name: str, *command: object) -> None:
    """Start a program that runs until the machine stops, unless it is already running."""
    once = ["flock", "--nonblock", "--close", f"/run/{name}.daemon"]
    with Path(f"/var/log/{name}.log").open("ab") as log:
        subprocess.run(
            ["setsid", "--fork", *once, *map(str, command)],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            check=True,
        )


def daemon_log(name: str) -> str:
    """Return the end of a daemon's log."""
    return Path(f"/var/log/{name}.log").read_text()[-4000:]
