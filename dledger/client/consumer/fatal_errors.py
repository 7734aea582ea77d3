"""Exceptions that end the process with an error status, for which a message may be to blame."""

from __future__ import annotations

import asyncio
import sys
from typing import Final

_ATTRIBUTED: Final = "_dledger_attributed"


def is_fatal(error: BaseException) -> bool:
    """Return whether an exception that is no `Exception` is an error, as a Rust panic is."""
    if isinstance(error, SystemExit):
        return bool(error.code)
    return type(error).__name__ not in ("GeneratorExit", "GreenletExit")


def is_shutdown(error: BaseException | None) -> bool:
    """Return whether an exception ends the program on request, so that no message is to blame."""
    if error is None or isinstance(error, Exception):
        return False
    return isinstance(error, KeyboardInterrupt | asyncio.CancelledError) or not is_fatal(error)


def mark_attributed(error: BaseException) -> None:
    """Tell all consumers of the process that the message behind an exception is known."""
    setattr(error, _ATTRIBUTED, True)


def is_exiting_unattributed() -> bool:
    """Return whether `asyncio.run` cancels its tasks after an unknown one has called `sys.exit`.

    Call outside `except`, which hides that exception.
    """
    error = sys.exception()
    return isinstance(error, SystemExit) and is_fatal(error) and not hasattr(error, _ATTRIBUTED)
