"""Makes one change in several places: in all that can, whatever becomes of the others."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar

from dledger.errors import DLedgerError, PartlyDoneError

T = TypeVar("T")


async def everywhere(places: Iterable[str], change: Callable[[str], Awaitable[T]]) -> dict[str, T]:
    """Makes a change in each place, in all at the same time.

    Args:
        places: Names of broker groups, or addresses.
        change: Makes it in one of them.

    Returns:
        What each answered.

    Raises:
        PartlyDoneError: It was made in some and not in others.
        DLedgerError: It was made in none: the first error that leaves a doubt, or else the first.
    """
    names = list(places)
    answers = await asyncio.gather(*map(change, names), return_exceptions=True)
    done: dict[str, T] = {}
    failures: dict[str, DLedgerError] = {}
    for name, answer in zip(names, answers, strict=True):
        if isinstance(answer, DLedgerError):
            failures[name] = answer
        elif isinstance(answer, BaseException):
            raise answer
        else:
            done[name] = answer
    if failures and done:
        raise PartlyDoneError(list(done), failures)
    if failures:
        raise next((e for e in failures.values() if not e.definite), next(iter(failures.values())))
    return done
