"""Deletions in all broker groups. They record a deletion for those that are down."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress

from dledger.client.cluster.fan_out import fan_out
from dledger.client.cluster.session import ClientSession
from dledger.client.results import QueueProgress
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
        recorded = await _record(session, delete, error.done, silent)
        raise PartlyDoneError(error.done, error.failures, recorded) from None
    await _record(session, delete, found, ())
    return found


async def find_copies(progress: Awaitable[list[QueueProgress]]) -> list[str]:
    """Return the broker groups that have a consumer group again, given its progress once deleted.

    A topic that is created during the deletion inherits the consumer group from a broker group
    that has yet to delete it. The topic would keep its messages for that consumer group.
    """
    try:
        return sorted({each.queue.broker_name for each in await progress})
    except DLedgerError:  # the deletion itself has succeeded
        return []


async def _record(
    session: ClientSession, delete: Delete, done: Collection[str], silent: Collection[str]
) -> list[str]:
    """Return the broker groups that will receive the deletion."""
    missed, recorded = sorted({*silent, *session.missing}), set[str]()

    async def record(name: str) -> None:
        response = await delete(name, {EXT_MISSED_BY: ",".join(missed)})
        recorded.update(response.get(EXT_MISSED_BY, "").split(","))

    with suppress(DLedgerError):  # without any record, the caller repeats the deletion
        await fan_out(done if missed else (), record)
    session.missing = {
        name: why.removesuffix(RECORDED) + RECORDED * (name in recorded)
        for name, why in session.missing.items()
    }
    return [name for name in missed if name in recorded]
