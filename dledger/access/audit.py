"""The audit log: who did, was refused or was granted what.

Its lines go to the logger `dledger.audit`; a server writes them to a file of their own. Who keeps
trying the same in vain gets one line a minute, which says how often.

Names of administrative operations on messages and offsets, for the audit log.

These operations use the same request codes as producers and consumers, so the admin client names
them in an extension field. The name grants nothing, and brokers that do not know it ignore it.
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
    """An operation, as the audit log names it."""

    RETRY = "retry"
    SKIP = "skip"
    GIVE_UP = "give-up"
    REPLAY = "replay"
    SEND = "send"
    RESEND = "resend"
    RESET = "reset"

    def fields(self, message_id: str = "") -> dict[str, str]:
        """Returns the extension fields that name this operation and the message it concerns."""
        fields = {EXT_OPERATION: self.value}
        return {**fields, EXT_OPERATION_MESSAGE: message_id} if message_id else fields


FILE_NAME: Final = "audit.log"
FILES_KEPT: Final = 4
SILENCE_S: Final = 60.0
_REPEATS_MAX: Final = 1000
_TEXT_MAX: Final = 300
_NAME_MAX: Final = 64


class Audit:
    """Writes what people may want to look up later. Neither secrets nor messages."""

    def __init__(self, clock: Clock) -> None:
        """Takes the clock by which repeated refusals are left out."""
        self._clock = clock
        # By kind of line: when it was last written, and how many were suppressed since.
        self._repeats: dict[tuple[str, ...], tuple[float, int]] = {}

    def refused(self, user: str, source: str, request: str, why: str, *, passes: bool) -> None:
        """Notes a refusal, or with `passes` what would be one if it were not only reported."""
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
        """Records an administrative request that passed the permission check.

        Replays are throttled like refusals: a line per dead letter could rotate the log away.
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
        self._note("allowed", user, source, f"{named} needs={text}")

    def changed(self, user: str, source: str, what: str) -> None:
        """Notes a change of users or of what they may do, once it holds."""
        self._note("changed", user, source, _shown(what, _TEXT_MAX))

    def _throttle(self, key: tuple[str, ...]) -> int | None:
        """Returns None to suppress a line, otherwise the number suppressed since the last one."""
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
    def _note(kind: str, user: str, source: str, text: str) -> None:
        logger.info("%s: user=%s from=%s %s", kind, _word(user), _word(source), text)


def log_audit(directory: Path, bytes_max: int) -> None:
    """Has the audit log of this process go to a file of its own, which only its user can read.

    Raises:
        OSError: It cannot be written.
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
    """Returns a user's name, as a client gave it, for people; also that of nobody."""
    return _word(name) or "(nobody)"


def _word(text: str) -> str:
    """Returns a field value without spaces, so that it cannot forge the fields after it."""
    return _shown(text, _NAME_MAX).replace(" ", "\\x20")


def _shown(text: str, length_max: int) -> str:
    """Returns what a client sent as one line of letters that a terminal shows as they are."""
    return ascii(text[:length_max])[1:-1]
