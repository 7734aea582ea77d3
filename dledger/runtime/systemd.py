"""systemd integration: readiness and watchdog notifications, and journal formatting.

Notifications are datagrams as in sd_notify(3). Everything here is a no-op unless systemd's
environment variables are set.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from collections.abc import Callable, Mapping
from contextlib import suppress

from dledger.runtime.logs import JsonFormatter, TextFormatter, wants_json

NOTIFY_VARIABLE = "NOTIFY_SOCKET"
WATCHDOG_VARIABLE, WATCHDOG_PID_VARIABLE = "WATCHDOG_USEC", "WATCHDOG_PID"
JOURNAL_VARIABLE = "JOURNAL_STREAM"

REPORT_S = 5.0
START_EXTENSION_S = 3600
_STANDARD_ERROR = 2
# Syslog priorities, which the journal reads from a line prefix.
_PRIORITIES = {logging.CRITICAL: 2, logging.ERROR: 3, logging.WARNING: 4, logging.INFO: 6}
_DEBUG_PRIORITY = 7


class ServiceManager:
    """Sender of sd_notify messages."""

    def __init__(self, environ: Mapping[str, str] | None = None) -> None:
        """Read the socket and watchdog interval from `environ`, by default `os.environ`."""
        environ = os.environ if environ is None else environ
        address = environ.get(NOTIFY_VARIABLE, "")
        self._address = "\0" + address[1:] if address.startswith("@") else address
        interval = environ.get(WATCHDOG_VARIABLE, "")
        is_meant = environ.get(WATCHDOG_PID_VARIABLE, str(os.getpid())) == str(os.getpid())
        self._watchdog_s = int(interval) / 1e6 if interval.isdigit() and is_meant else 0.0

    def starting(self, status: str) -> None:
        """Report the progress of a long start, and restart systemd's timeout for it."""
        self._notify(f"EXTEND_TIMEOUT_USEC={START_EXTENSION_S * 1_000_000}", f"STATUS={status}")

    def ready(self) -> None:
        """Report that the server is ready."""
        self._notify("READY=1")

    def stopping(self) -> None:
        """Report that the server is shutting down."""
        self._notify("STOPPING=1")

    async def report(self, describe: Callable[[], str]) -> None:
        """Send watchdog pings and status updates until cancelled.

        The pings come from the event loop, so systemd restarts a server whose loop is stuck.

        Args:
            describe: Returns a line for `systemctl status`.
        """
        while self._address:
            self._notify("WATCHDOG=1", f"STATUS={describe()}")
            await asyncio.sleep(min(REPORT_S, self._watchdog_s / 3 or REPORT_S))

    def _notify(self, *lines: str) -> None:
        if not self._address:
            return
        # A failed notification must not stop the server.
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.setblocking(False)
            sender.sendto("\n".join(lines).encode(), self._address)


class JournalFormatter(TextFormatter):
    """Journal format: a priority prefix, and no timestamp since the journal adds its own."""

    def __init__(self, lines: logging.Formatter | None = None) -> None:
        """Create a formatter. `lines` overrides the default text format."""
        super().__init__("%(name)s %(message)s")
        self._lines = lines

    def format(self, record: logging.LogRecord) -> str:
        """Format a record, prefixing each line with its priority."""
        priority = _PRIORITIES.get(record.levelno, _DEBUG_PRIORITY)
        text = super().format(record) if self._lines is None else self._lines.format(record)
        return "\n".join(f"<{priority}>{line}" for line in text.splitlines())


def log_to_journal() -> bool:
    """Switch to the journal format if standard error is the journal. Return whether it is."""
    found = os.fstat(_STANDARD_ERROR)
    if os.environ.get(JOURNAL_VARIABLE) != f"{found.st_dev}:{found.st_ino}":
        return False
    for handler in logging.getLogger().handlers:
        handler.setFormatter(JournalFormatter(JsonFormatter() if wants_json() else None))
    return True
