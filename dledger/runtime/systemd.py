"""What a server has to say to systemd: that it is ready, that it lives, and lines for the journal.

Without systemd, which names itself in the environment, all of this does nothing. The protocol is
that of sd_notify(3): texts to a datagram socket.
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
_STANDARD_ERROR = 2
# As syslog numbers them; the journal takes them from the beginning of a line.
_PRIORITIES = {logging.CRITICAL: 2, logging.ERROR: 3, logging.WARNING: 4, logging.INFO: 6}
_DEBUG_PRIORITY = 7


class ServiceManager:
    """Tells systemd about this process."""

    def __init__(self, environ: Mapping[str, str] | None = None) -> None:
        """Reads who wants to know, and how often.

        Args:
            environ: That of the process if None.
        """
        environ = os.environ if environ is None else environ
        address = environ.get(NOTIFY_VARIABLE, "")
        self._address = "\0" + address[1:] if address.startswith("@") else address
        interval = environ.get(WATCHDOG_VARIABLE, "")
        is_meant = environ.get(WATCHDOG_PID_VARIABLE, str(os.getpid())) == str(os.getpid())
        self._watchdog_s = int(interval) / 1e6 if interval.isdigit() and is_meant else 0.0

    def ready(self) -> None:
        """Says that the server serves."""
        self._tell("READY=1")

    def stopping(self) -> None:
        """Says that the server has begun to stop."""
        self._tell("STOPPING=1")

    async def report(self, describe: Callable[[], str]) -> None:
        """Gives signs of life, and says what the server does, for ever.

        Signs come from the event loop: when that is stuck, systemd starts the server anew.

        Args:
            describe: Returns a line for `systemctl status`.
        """
        while self._address:
            self._tell("WATCHDOG=1", f"STATUS={describe()}")
            await asyncio.sleep(min(REPORT_S, self._watchdog_s / 3 or REPORT_S))

    def _tell(self, *lines: str) -> None:
        if not self._address:
            return
        # A server works on if nobody listens.
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.setblocking(False)
            sender.sendto("\n".join(lines).encode(), self._address)


class JournalFormatter(TextFormatter):
    """Lines as the journal wants them: with a priority, without the time, which it notes itself."""

    def __init__(self, lines: logging.Formatter | None = None) -> None:
        """Takes what makes the lines, if they are to be others than usual."""
        super().__init__("%(name)s %(message)s")
        self._lines = lines

    def format(self, record: logging.LogRecord) -> str:
        """Returns a record, each of its lines with the priority."""
        priority = _PRIORITIES.get(record.levelno, _DEBUG_PRIORITY)
        text = super().format(record) if self._lines is None else self._lines.format(record)
        return "\n".join(f"<{priority}>{line}" for line in text.splitlines())


def log_to_journal() -> bool:
    """Lets this process's log handlers write for the journal, if standard error leads there."""
    found = os.fstat(_STANDARD_ERROR)
    if os.environ.get(JOURNAL_VARIABLE) != f"{found.st_dev}:{found.st_ino}":
        return False
    for handler in logging.getLogger().handlers:
        handler.setFormatter(JournalFormatter(JsonFormatter() if wants_json() else None))
    return True
