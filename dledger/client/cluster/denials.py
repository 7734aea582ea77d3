"""What brokers refuse a client that goes on all the same, and may be allowed again later."""

from __future__ import annotations

import logging
from collections.abc import Callable

from dledger.errors import DLedgerError, NotPermittedError

logger = logging.getLogger(__name__)

_SILENCE_MS = 60_000
_TEXTS_MAX = 100


class Refusals:
    """Writes each missing right into the log, once a minute while it is missed.

    Attributes:
        last: What was refused last; None once something was read after that.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._logged_ms: dict[str, int] = {}
        self.last: NotPermittedError | None = None

    def note(self, error: DLedgerError) -> None:
        """Takes note of a failure, if it is for want of a right."""
        if not isinstance(error, NotPermittedError):
            return
        self.last = error
        now_ms = self._now_ms()
        logged_ms = self._logged_ms.get(error.remark)
        if logged_ms is None or now_ms - logged_ms >= _SILENCE_MS:
            if len(self._logged_ms) >= _TEXTS_MAX:
                self._logged_ms.clear()
            self._logged_ms[error.remark] = now_ms
            logger.warning("refused, trying again until it is allowed: %s", error)
