"""Sequential execution of requests that change several topics or consumer groups."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from dledger.codes import ResponseCode
from dledger.errors import DLedgerError, RequestError

_NAMES_LENGTH_MAX: Final = 1000


class PartlyDoneError(RequestError):
    """Only part of the request took effect. The request can be retried."""

    definite = False
    retryable = True
    response_code = ResponseCode.SERVICE_NOT_AVAILABLE


async def change_each(names: Iterable[str], change: Callable[[str], Awaitable[None]]) -> None:
    """Apply `change` to each name in order, stopping at the first failure.

    Raises:
        PartlyDoneError: A change failed after others succeeded. The message names them.
        DLedgerError: As raised by `change`. Nothing was changed if `error.definite` is true.
    """
    done: list[str] = []
    for name in names:
        try:
            await change(name)
        except DLedgerError as error:
            if not done or not error.definite:
                raise
            raise PartlyDoneError(
                f"cannot change {name}, so the rest of the request was skipped: "
                f"{error}; already changed: {', '.join(done)[:_NAMES_LENGTH_MAX]}"
            ) from error
        done.append(name)
