"""Access to systemd and to the installed dledger units on this host."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from cli.cluster.systemd_units import instance
from cli.errors import CommandError

UNIT_FOLDER: Final = Path("/etc/systemd/system")
_RUNS: Final = Path("/run/systemd/system")
_TOOL_TIMEOUT_S = 120.0


def is_running() -> bool:
    """Return whether this host runs systemd."""
    return _RUNS.is_dir()


def unit_of(module: str, name: str) -> str | None:
    """Return the enabled unit of a server on this host, or None."""
    unit = instance(module, name)
    wanted = UNIT_FOLDER / "multi-user.target.wants" / unit
    return unit if is_running() and wanted.is_symlink() else None


def unit_user(module: str, folder: Path = UNIT_FOLDER) -> str | None:
    """Return the `User=` of the unit template in `folder`, or None."""
    template = folder / instance(module, "")
    try:
        lines = template.read_text(encoding="utf-8").splitlines()
    except OSError:
        return None
    return next((line.partition("=")[2] for line in lines if line.startswith("User=")), None)


def systemctl(*arguments: str) -> None:
    """Run `systemctl`. Only the timeouts of the units limit it, since a start can be long.

    Raises:
        CommandError: The command failed.
    """
    run_tool(["systemctl", *arguments], timeout_s=None)


def run_tool(command: Sequence[str], timeout_s: float | None = _TOOL_TIMEOUT_S) -> None:
    """Run a system command.

    Raises:
        CommandError: The command failed. The message includes its output.
    """
    try:
        done = subprocess.run(
            list(command), capture_output=True, text=True, timeout=timeout_s, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise CommandError(f"{command[0]}: {error}") from error
    if done.returncode:
        reason = (done.stderr or done.stdout).strip() or f"exit code {done.returncode}"
        raise CommandError(f"{' '.join(command)}: {reason}")
