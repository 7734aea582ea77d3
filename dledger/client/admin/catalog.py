"""Showing and moving the catalog, which one broker group owns and all others copy."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from dledger.arguments import checked_methods
from dledger.client.admin.backlogs import Parts, query_leaders
from dledger.client.cluster.session import ClientSession
from dledger.codes import RequestCode as Code
from dledger.errors import InvalidParameterError
from dledger.remoting.bodies.catalog import CatalogCopy, Move
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.commands import Command

TIMEOUT_S: Final = 60.0
_ATTEMPT_S: Final = 20.0  # the leader waits for silent broker groups before it names them


@checked_methods
class Catalog:
    """Interface for the catalog, from `AsyncAdmin.catalog`. Methods raise like `AsyncAdmin`."""

    def __init__(self, session: ClientSession) -> None:
        self._session = session

    async def show(self) -> Parts[CatalogCopy]:
        """Return each broker group's copy in `found`, or why it is unknown in `missing`."""
        return await query_leaders(
            self._session, Code.GET_CATALOG, None, lambda body: decode_body(body, CatalogCopy)
        )

    async def move(
        self, broker_name: str, *, force: bool = False, without: Sequence[str] = ()
    ) -> None:
        """Make a broker group the owner. All others must respond, unless retired or forgotten.

        Args:
            broker_name: The new owner.
            force: Do not require a majority of the nameservers.
            without: Broker groups to skip if they have no leader. Requires `force`. Changes
                that only they have are lost.
        """
        if without and not force:
            raise InvalidParameterError("skipping a broker group can lose changes: also pass force")
        if broker_name not in (running := await self._session.broker_names()):
            raise InvalidParameterError(
                f"no broker group {broker_name} is running: choose one of {', '.join(running)}"
            )
        await self._call(broker_name, Code.MOVE_CATALOG, Move(force, tuple(without)))

    async def join(self, broker_name: str) -> bool:
        """Make a broker group drop its catalog if more of the others have a different one.

        Returns:
            Whether it did.
        """
        return decode_body((await self._call(broker_name, Code.JOIN_CATALOG, None)).body, bool)

    async def _call(self, broker_name: str, code: Code, body: object) -> Command:
        session = self._session

        async def attempt(*request: Any, timeout_s: float) -> Command:
            return await session.request_leader(*request, timeout_s=max(timeout_s, _ATTEMPT_S))

        return await session.call_leader(
            broker_name, code, None, encode_body(body), timeout_s=TIMEOUT_S, first_attempt=attempt
        )
