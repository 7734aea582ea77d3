"""Deletions in all broker groups. One of them records a deletion for those that are down."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress

from dledger.client.cluster.session import ClientSession
from dledger.codes import EXT_MISSED_BY
from dledger.errors import RECORDED, DLedgerError, PartlyDoneError

# Sends the idempotent request to a broker group, with further extension fields, and returns those
# of the response.
type Delete = Callable[[str, Mapping[str, str]], Awaitable[Mapping[str, str]]]


async def delete_everywhere(session: ClientSession, delete: Delete) -> dict[str, Mapping[str, str]]:
    """Return the response of each broker group. Raises like `ClientSession.change_groups`."""
    try:
        found = await session.change_groups(lambda name: delete(name, {}))
    except PartlyDoneError as error:
        silent = [name for name, it in error.failures.items() if it.retryable or not it.definite]
        recorded = await _record(session, delete, error.done[0], silent)
        raise PartlyDoneError(error.done, error.failures, recorded) from None
    await _record(session, delete, min(found), ())
    return found


async def _record(
    session: ClientSession, delete: Delete, recorder: str, silent: Collection[str]
) -> list[str]:
    """Return the broker groups that will receive the deletion."""
    recorded: list[str] = []
    if missed := sorted({*silent, *session.missing}):
        with suppress(DLedgerError):  # the caller then repeats the deletion
            response = await delete(recorder, {EXT_MISSED_BY: ",".join(missed)})
            recorded = [it for it in missed if it in response.get(EXT_MISSED_BY, "").split(",")]
    session.missing = {
        name: why.removesuffix(RECORDED) + RECORDED * (name in recorded)
        for name, why in session.missing.items()
    }
    return recorded
