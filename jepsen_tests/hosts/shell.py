"""Wrappers for running system tools such as `ip`, `nft` and `mount`."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence

from dledger.errors import DLedgerError

# The sbin directories are often missing from a service account's PATH.
_TOOL_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class HarnessError(DLedgerError):
    """A failure of the harness itself, such as a failed tool or a host that did not start."""

    definite = True


def run_tool(arguments: Sequence[str], *, stdin: str = "", timeout_s: float = 20.0) -> str:
    """Run a tool and return its standard output.

    Raises:
        HarnessError: The tool is missing, failed or timed out.
    """
    shown = " ".join(arguments)
    try:
        done = subprocess.run(
            list(arguments),
            input=stdin,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
            env=tool_environment(),
        )
    except FileNotFoundError as error:
        raise HarnessError(f"{arguments[0]} is not installed") from error
    except (OSError, subprocess.TimeoutExpired) as error:
        raise HarnessError(f"{shown}: {error}") from error
    if done.returncode:
        reason = (done.stderr or done.stdout).strip().splitlines()
        raise HarnessError(f"{shown}: {reason[0] if reason else f'exit {done.returncode}'}")
    return done.stdout


def try_tool(arguments: Sequence[str], *, stdin: str = "", timeout_s: float = 20.0) -> str | None:
    """Run a tool and return its error message, or None on success."""
    try:
        run_tool(arguments, stdin=stdin, timeout_s=timeout_s)
    except HarnessError as error:
        return str(error)
    return None


def tool_environment() -> dict[str, str]:
    """Return this process's environment with the sbin directories on PATH and the C locale."""
    environment = dict(os.environ)
    environment["PATH"] = f"{environment.get('PATH', '')}:{_TOOL_PATH}"
    environment["LC_ALL"] = "C"
    return environment
