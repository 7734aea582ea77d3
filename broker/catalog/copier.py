"""Fetching of a greater copy of the catalog from another member.

A delta is one log entry, which has no effect unless it follows the stored version. A member fetches
a snapshot instead in a new epoch, if the delta is too large, or if it has missed a dropped
tombstone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from broker.catalog import rules
from broker.catalog.peers import Peers
from broker.context import BrokerContext
from broker.other_groups import TargetUnavailableError
from broker.replicated.catalog_commands import LeaveCatalog, StorePage, SweepSpare
from broker.replicated.catalog_table import has_spare_rows
from broker.replicated.catalog_topics import check_rows
from dledger.catalog import Status, Version
from dledger.codes import RequestCode as Code
from dledger.remoting.bodies.catalog import FetchRequest, Response


class Copier:
    """The writer of a copy that this member does not own."""

    def __init__(self, context: BrokerContext, peers: Peers) -> None:
        self._context = context
        self._peers = peers
        self._lock = asyncio.Lock()  # there is one spare
        self._catching_up = asyncio.Lock()  # in a round, many members state the same greater copy

    async def fetch(self, name: str, wait_s: float = 0.0) -> Status:
        """Take a member's copy if it is greater, and return that member's status.

        Raises:
            DLedgerError: The copy is unchanged, or has a later whole version.
        """
        peers = self._peers
        response = await self._request(name, peers.status().version, None, wait_s)
        async with self._lock:
            while (page := response.page) and rules.has_greater_copy(
                peers.status(), other := response.status
            ):
                check_rows({row.key: row.value for row in page.rows})
                if page.cursor == 0:
                    await self._sweep()
                if not await peers.commit(StorePage(other.catalog_id, other.promise, page)):
                    raise TargetUnavailableError(
                        f"the catalog changed while it was fetched from {name}"
                    )
                if not page.is_last:
                    response = await self._request(name, page.since, page.rows[-1].version.sequence)
            await self._sweep()
        return response.status

    async def fetch_greatest(self, statuses: Iterable[Status]) -> None:
        """Take the greatest of some members' copies, unless this member's is as great."""
        own = self._peers.status()
        greater = [it for it in statuses if it.version > own.version]
        if usable := [it for it in greater if not rules.is_foreign(own, it)]:
            greatest = max(usable, key=lambda it: it.version)
            async with self._catching_up:
                if greatest.version > self._peers.status().version:
                    await self.fetch(greatest.name)

    async def join(self, other: Status) -> None:
        """Drop the copy, and belong to the catalog of another member."""
        async with self._lock:
            await self._sweep()
            if not await self._peers.commit(LeaveCatalog(other.catalog_id, other.promise)):
                raise TargetUnavailableError("a snapshot of the catalog is arriving: try again")

    async def _request(
        self, name: str, since: Version, cursor: int | None, wait_s: float = 0.0
    ) -> Response:
        request = FetchRequest(self._peers.status(), since, cursor, int(wait_s * 1000))
        return await self._peers.call(name, Code.FETCH_CATALOG, request, wait_s)

    async def _sweep(self) -> None:
        while has_spare_rows(self._context.store.rows):
            await self._peers.commit(SweepSpare())
