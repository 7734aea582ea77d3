"""The mark on a topic or consumer group that accepted work needs, and that may exceed a quota."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from dledger.codes import RequestCode

_CODES: Final = (
    RequestCode.UPDATE_AND_CREATE_TOPIC,
    RequestCode.UPDATE_AND_CREATE_SUBSCRIPTION_GROUP,
)
_is_output: Final = ContextVar("dledger_creates_for_output", default=False)


@contextmanager
def for_output(is_output: bool = True) -> Iterator[None]:
    """Have the creations within the block carry `EXT_OUTPUT`, if `is_output`."""
    token = _is_output.set(is_output)
    try:
        yield
    finally:
        _is_output.reset(token)


def is_for_output(code: RequestCode) -> bool:
    """Return whether a request is a creation within `for_output`."""
    return _is_output.get() and code in _CODES
