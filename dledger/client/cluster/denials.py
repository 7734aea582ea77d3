"""Logging of the refusals that a client retries until an administrator removes their cause."""

from __future__ import annotations

import logging
from collections.abc import Callable

from dledger.codes import ResponseCode
from dledger.errors import BrokerResponseError, DLedgerError, NotPermittedError

logger = logging.getLogger(__name__)

_SILENCE_MS = 60_000
_TEXTS_MAX = 100


class DenialLog:
    """Log of refusals that reports each distinct error at most once a minute.

    Attributes:
        last: The latest permission error, or None if a read has succeeded since.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._logged_ms: dict[str, int] = {}
        self.last: NotPermittedError | None = None

    def record(self, error: DLedgerError) -> None:
        """Record the error if a permission or the consumer group is missing."""
        if isinstance(error, NotPermittedError):
            self.last = error
            self._warn("permission denied, retrying until it is granted: error=%s", error)
        elif (
            isinstance(error, BrokerResponseError)
            and error.code == ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST
        ):
            self._warn("cannot consume until the consumer group is created: error=%s", error)

    def _warn(self, message: str, error: BrokerResponseError) -> None:
        now_ms = self._now_ms()
        logged_ms = self._logged_ms.get(error.remark)
        if logged_ms is None or now_ms - logged_ms >= _SILENCE_MS:
            if len(self._logged_ms) >= _TEXTS_MAX:
                self._logged_ms.clear()
            self._logged_ms[error.remark] = now_ms
            logger.warning(message, error)
