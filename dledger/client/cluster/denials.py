"""Logging of permission errors that a client retries until the permission is granted."""

from __future__ import annotations

import logging
from collections.abc import Callable

from dledger.errors import DLedgerError, NotPermittedError

logger = logging.getLogger(__name__)

_SILENCE_MS = 60_000
_TEXTS_MAX = 100


class DenialLog:
    """Log of permission errors that reports each distinct error at most once a minute.

    Attributes:
        last: The latest permission error, or None if a read has succeeded since.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._logged_ms: dict[str, int] = {}
        self.last: NotPermittedError | None = None

    def record(self, error: DLedgerError) -> None:
        """Record the error if it is a permission error."""
        if not isinstance(error, NotPermittedError):
            return
        self.last = error
        now_ms = self._now_ms()
        logged_ms = self._logged_ms.get(error.remark)
        if logged_ms is None or now_ms - logged_ms >= _SILENCE_MS:
            if len(self._logged_ms) >= _TEXTS_MAX:
                self._logged_ms.clear()
            self._logged_ms[error.remark] = now_ms
            logger.warning("permission denied, retrying until it is granted: error=%s", error)
