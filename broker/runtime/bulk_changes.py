"""Requests that ask for several changes, which are made one after the other."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from dledger.codes import ResponseCode
from dledger.errors import DLedgerError, RequestError

_NAMES_LENGTH_MAX: Final = 1000


class PartlyDoneError(RequestError):
    """A part of the request has taken effect; it can be repeated."""

    definite = False
    retryable = True
    response_code = ResponseCode.SERVICE_NOT_AVAILABLE


async def change_in_turn(names: Iterable[str], change: Callable[[str], Awaitable[None]]) -> None:
    """Makes a change to each of several things, up to the first that fails.

    Raises:
        PartlyDoneError: Some are as asked for, another one is not; it says which.
        DLedgerError: As `change`. If it is definite, nothing was changed.
    """
    done: list[str] = []
    for name in names:
        try:
            await change(name)
        except DLedgerError as error:
            if not done or not error.definite:
                raise
            raise PartlyDoneError(
                f"{name} and what follows it is not done: {error}; done before: "
                f"{', '.join(done)[:_NAMES_LENGTH_MAX]}"
            ) from error
        done.append(name)
