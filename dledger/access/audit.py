"""Audit log of denied requests, administrative requests and permission changes.

Records go to the logger `dledger.audit`, which a server writes to a separate file. Repeated
identical denials are suppressed for a minute and then logged as one line with their count.

Administrative operations on messages and offsets use the same request codes as producers and
consumers, so the admin client names the `Operation` in an extension field. The name grants no
permission, and brokers that do not know the field ignore it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from logging.handlers import RotatingFileHandler
from pathlib import Path
from typing import Final

from dledger.clock import Clock
from dledger.runtime.private_files import make_folder, open_private

logger = logging.getLogger("dledger.audit")

EXT_OPERATION: Final = "dlOperation"
EXT_OPERATION_MESSAGE: Final = "dlOperationMessage"


class Operation(StrEnum):
    """Name of an administrative operation in the audit log."""

    RETRY = "retry"
    SKIP = "skip"
    GIVE_UP = "give-up"
    REPLAY = "replay"
    SEND = "send"
    RESEND = "resend"
    RESET = "reset"
    CANCEL = "cancel"
    SNOOZE = "snooze"
    PURGE = "purge"

    def fields(self, message_id: str = "") -> dict[str, str]:
        """Return the extension fields that name this operation and the message it concerns."""
        fields = {EXT_OPERATION: self.value}
        return {**fields, EXT_OPERATION_MESSAGE: message_id} if message_id else fields


FILE_NAME: Final = "audit.log"
FILES_KEPT: Final = 4
SILENCE_S: Final = 60.0
_REPEATS_MAX: Final = 1000
_TEXT_MAX: Final = 300
_CHANGE_MAX: Final = 2000
_NAME_MAX: Final = 64


@dataclass(slots=True)
class _Window:
    """The period after an audit line is written during which duplicates are only counted."""

    level: int
    line: str  # the latest occurrence
    ends_s: float
    suppressed: int = 0


class Audit:
    """Writer of audit records. They never contain secrets or message contents."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._windows: dict[str, _Window] = {}
        self._timer: asyncio.TimerHandle | None = None

    def refused(self, user: str, source: str, request: str, why: str, *, passes: bool) -> None:
        """Record a request that failed the permission check.

        `passes` is true if the server only logs the denial and still executes the request.
        """
        kind = "would be refused" if passes else "refused"
        self._write_throttled(
            logging.WARNING,
            f"{kind}: user={shown_name(user)} from={_word(source)} request={_word(request)} "
            f"reason={_shown(why, _TEXT_MAX)}",
        )

    def allowed(
        self,
        user: str,
        source: str,
        request: str,
        needs: Iterable[object],
        details: Mapping[str, str] | None = None,
    ) -> None:
        """Record an administrative request that passed the permission check.

        Repeated records of dead-letter replays are suppressed and counted. A line for every
        replayed message could push older records out of the rotating log.
        """
        text = _shown("; ".join(map(str, needs)) or "nothing", _TEXT_MAX)
        fields = {"request": request, **(details or {})}
        named = " ".join(f"{name}={_word(value)}" for name, value in fields.items())
        line = _line("allowed", user, source, f"{named} needs={text}")
        if fields.get("operation") == Operation.REPLAY:
            self._write_throttled(logging.INFO, line, key=_line("replay", user, source, text))
        else:
            logger.info("%s", line)

    def changed(self, user: str, source: str, what: str, *, series: str = "") -> None:
        """Record a committed change. A long description continues in further records.

        A user's changes with the same `series` are suppressed and counted, as denials are. That is
        for changes that applications make at a high rate.
        """
        for at in range(0, len(what), _CHANGE_MAX):
            text = "... " * bool(at) + _shown(what[at:], _CHANGE_MAX)
            line = _line("changed", user, source, text)
            if series:
                self._write_throttled(
                    logging.INFO, line, key=_line("changed", user, source, series)
                )
            else:
                logger.info("%s", line)

    def flush(self) -> None:
        """Write the counts of all suppressed lines. Call this when the server stops."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for window in self._windows.values():
            if window.suppressed:
                # As in every line, `repeated` counts the occurrences besides the line itself.
                _write(window.level, window.line, window.suppressed - 1)
                window.suppressed = 0

    def _write_throttled(self, level: int, line: str, *, key: str = "") -> None:
        """Write a line unless one with the same key, by default its text, was written recently."""
        key = key or line
        now_s = self._clock.monotonic()
        window = self._windows.get(key)
        if window is not None and now_s < window.ends_s:
            window.line = line
            window.suppressed += 1
            if self._timer is None:
                with contextlib.suppress(RuntimeError):  # no event loop is running
                    self._timer = asyncio.get_running_loop().call_later(SILENCE_S, self.flush)
            return
        if window is None and len(self._windows) >= _REPEATS_MAX:
            self.flush()
            self._windows.clear()
        self._windows[key] = _Window(level, line, now_s + SILENCE_S)
        _write(level, line, window.suppressed if window else 0)


def _line(kind: str, user: str, source: str, text: str) -> str:
    return f"{kind}: user={_word(user)} from={_word(source)} {text}"


def _write(level: int, line: str, repeated: int) -> None:
    logger.log(level, "%s%s", line, f" repeated={repeated}" if repeated else "")


def log_audit(directory: Path, bytes_max: int) -> None:
    """Direct this process's audit log to a private, rotating file in `directory`.

    Raises:
        OSError: The file cannot be opened.
    """
    make_folder(directory)
    path = directory / FILE_NAME
    handler = _PrivateFile(path, maxBytes=bytes_max, backupCount=FILES_KEPT, encoding="utf-8")
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    logger.propagate = False


class _PrivateFile(RotatingFileHandler):
    def _open(self):  # type: ignore[no-untyped-def] # as its base class
        return open_private(Path(self.baseFilename), self.mode, encoding=self.encoding)


def refusal_text(request: str, name: str, why: str) -> str:
    """Return the error for a refused client. One that named no user is told how to name one."""
    remedy = "" if name else ": set DLEDGER_CREDENTIALS, or pass an access key and a secret key"
    return f"{request} is refused for user {shown_name(name)}: {why}{remedy}"


def shown_name(name: str) -> str:
    """Return a client-supplied user name escaped for display, or a placeholder if it is empty."""
    return _word(name) or "(nobody)"


def _word(text: str) -> str:
    """Escape an audit field's value, including spaces, so that it cannot forge other fields."""
    return _shown(text, _NAME_MAX).replace(" ", "\\x20")


def _shown(text: str, length_max: int) -> str:
    """Truncate client-supplied text and escape it to one line of printable ASCII."""
    return ascii(text[:length_max])[1:-1]
