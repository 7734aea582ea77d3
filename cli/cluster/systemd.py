"""systemd on this host: its units for our servers, and its tools."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from cli.cluster.systemd_units import instance
from cli.errors import CommandError

UNIT_FOLDER: Final = Path("/etc/systemd/system")
_RUNS: Final = Path("/run/systemd/system")
_START_TIMEOUT_S = 120.0


def is_running() -> bool:
    """Whether systemd runs this host."""
    return _RUNS.is_dir()


def unit_of(module: str, name: str) -> str | None:
    """Returns the unit that runs a server of this host, None if there is none."""
    unit = instance(module, name)
    wanted = UNIT_FOLDER / "multi-user.target.wants" / unit
    return unit if is_running() and wanted.is_symlink() else None


def unit_user(module: str, folder: Path = UNIT_FOLDER) -> str | None:
    """Returns whose processes the servers of a host are, as their units in a folder say."""
    template = folder / instance(module, "")
    try:
        lines = template.read_text(encoding="utf-8").splitlines()
    except OSError:
        return None
    return next((line.partition("=")[2] for line in lines if line.startswith("User=")), None)


def systemctl(*arguments: str) -> None:
    """Runs `systemctl`.

    Raises:
        CommandError: As `run_tool`.
    """
    run_tool(["systemctl", *arguments])


def run_tool(command: Sequence[str]) -> None:
    """Runs a tool of the system.

    Raises:
        CommandError: It failed, with what it said.
    """
    try:
        done = subprocess.run(
            list(command), capture_output=True, text=True, timeout=_START_TIMEOUT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise CommandError(f"{command[0]}: {error}") from error
    if done.returncode:
        reason = (done.stderr or done.stdout).strip() or f"exit code {done.returncode}"
        raise CommandError(f"{' '.join(command)}: {reason}")
