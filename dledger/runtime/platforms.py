"""What depends on the operating system. `docs/platforms.md` says what runs where."""

from __future__ import annotations

import os
import signal
import sys
from typing import Final

# Without its /proc, Linux is treated like any other Unix.
IS_LINUX: Final = sys.platform == "linux" and os.path.isdir("/proc/self")
RUNS_SERVERS: Final = sys.platform != "win32"

# What a process gets when its terminal closes. Windows sends the same signal for Ctrl-Break.
if sys.platform == "win32":
    HANGUP: Final = signal.SIGBREAK
else:
    HANGUP: Final = signal.SIGHUP


def no_servers_text(what: str) -> str:
    """Return the error message for something that needs servers on a Windows machine."""
    return (
        f"{what} is not available on Windows, where dledger's servers do not run: use WSL, or "
        "connect to a cluster that runs in a container or on another machine"
    )
