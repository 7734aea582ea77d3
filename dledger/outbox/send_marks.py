"""The mark in a row's `error` column that says that a relay is sending the row. No I/O.

A hold alone does not tell a send from the wait for a retry, and may end before the send does. The
mark names the last relay that claimed the row, and only that relay removes it.
"""

from __future__ import annotations

import re
import uuid
from typing import Final

_MARK: Final = re.compile(r"\[sending [0-9a-f]{8}\] ")


def new_mark() -> str:
    """Return the mark of one relay."""
    return f"[sending {uuid.uuid4().hex[:8]}] "


def split(column: str) -> tuple[str, str]:
    """Return the mark, or an empty string, and the error of the last attempt."""
    found = _MARK.match(column)
    return (found[0], column[found.end() :]) if found else ("", column)
