"""Audit log of denied requests, administrative requests and permission changes.

Records go to the logger `dledger.audit`, which a server writes to a separate file. Repeated
identical denials are logged once a minute, with a count.

Administrative operations on messages and offsets use the same request codes as producers and
consumers, so the admin client names the `Operation` in an extension field. The name grants no
permission, and brokers that do not know the field ignore it.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Mapping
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

    def fields(self, message_id: str = "") -> dict[str, str]:
        """Return the extension fields that name this operation and the message it concerns."""
        fields = {EXT_OPERATION: self.value}
        return {**fields, EXT_OPERATION_MESSAGE: message_id} if message_id else fields


FILE_NAME: Final = "audit.log"
FILES_KEPT: Final = 4
SILENCE_S: Final = 60.0
_REPEATS_MAX: Final = 1000
_TEXT_MAX: Final = 300
_NAME_MAX: Final = 64


class Audit:
    """Writer of audit records. They never contain secrets or message contents."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        # By kind of line: when it was last written, and how many were suppressed since.
        self._repeats: dict[tuple[str, ...], tuple[float, int]] = {}

    def refused(self, user: str, source: str, request: str, why: str, *, passes: bool) -> None:
        """Record a denial. `passes` means that the request was only reported, not blocked."""
        left_out = self._throttle((user, source, request, why))
        if left_out is None:
            return
        logger.warning(
            "%s: user=%s from=%s request=%s reason=%s%s",
            "would be refused" if passes else "refused",
            shown_name(user),
            _word(source),
            _word(request),
            _shown(why, _TEXT_MAX),
            f" repeated={left_out}" if left_out else "",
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

        Replays are throttled like denials, because a line per dead letter could rotate the log
        away.
        """
        text = _shown("; ".join(map(str, needs)), _TEXT_MAX)
        fields = {"request": request, **(details or {})}
        if fields.get("operation") == Operation.REPLAY:
            left_out = self._throttle((user, source, request, Operation.REPLAY, text))
            if left_out is None:
                return
            if left_out:
                fields["repeated"] = str(left_out)
        named = " ".join(f"{name}={_word(value)}" for name, value in fields.items())
        self._record("allowed", user, source, f"{named} needs={text}")

    def changed(self, user: str, source: str, what: str) -> None:
        """Record a committed change to users or permissions."""
        self._record("changed", user, source, _shown(what, _TEXT_MAX))

    def _throttle(self, key: tuple[str, ...]) -> int | None:
        """Return None to suppress a line, otherwise the number suppressed since the last one."""
        now_s = self._clock.monotonic()
        since_s, left_out = self._repeats.get(key, (-math.inf, 0))
        if now_s - since_s < SILENCE_S:
            self._repeats[key] = (since_s, left_out + 1)
            return None
        if key not in self._repeats and len(self._repeats) >= _REPEATS_MAX:
            self._repeats.clear()
        self._repeats[key] = (now_s, 0)
        return left_out

    @staticmethod
    def _record(kind: str, user: str, source: str, text: str) -> None:
        logger.info("%s: user=%s from=%s %s", kind, _word(user), _word(source), text)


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


def shown_name(name: str) -> str:
    """Return a client-supplied user name escaped for display, or a placeholder if it is empty."""
    return _word(name) or "(nobody)"


def _word(text: str) -> str:
    """Return a field value without spaces, so that it cannot forge the fields after it."""
    return _shown(text, _NAME_MAX).replace(" ", "\\x20")


def _shown(text: str, length_max: int) -> str:
    """Truncate client-supplied text and escape it to one line of printable ASCII."""
    return ascii(text[:length_max])[1:-1]
