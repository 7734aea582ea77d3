"""The marks that tell brokers why a topic or consumer group is created."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import Final

from dledger.codes import EXT_DECLARED, EXT_OUTPUT, RequestCode

_CODES: Final = (
    RequestCode.UPDATE_AND_CREATE_TOPIC,
    RequestCode.UPDATE_AND_CREATE_SUBSCRIPTION_GROUP,
)
_marks: Final = ContextVar("dledger_creation_marks", default=frozenset[str]())


def for_output(is_output: bool = True) -> AbstractContextManager[None]:
    """Have the creations within the block carry `EXT_OUTPUT`, if `is_output`.

    Accepted work needs them, so they may exceed a quota.
    """
    return _marked(EXT_OUTPUT, is_set=is_output)


def declaring() -> AbstractContextManager[None]:
    """Have the creations within the block carry `EXT_DECLARED`."""
    return _marked(EXT_DECLARED, is_set=True)


def creation_marks(code: RequestCode) -> frozenset[str]:
    """Return the marks that a request must carry."""
    return _marks.get() if code in _CODES else frozenset()


@contextmanager
def _marked(mark: str, *, is_set: bool) -> Iterator[None]:
    with _marks.set(_marks.get() | {mark} if is_set else _marks.get() - {mark}):
        yield
