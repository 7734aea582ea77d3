"""How the parts of the admin client ask the servers of a cluster."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from dledger.client.cluster.fan_out import everywhere
from dledger.client.cluster.session import ClientSession
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import (
    InvalidParameterError,
    RouteNotFoundError,
)
from dledger.remoting.commands import Command
from dledger.remoting.errors import response_error
from dledger.remoting.headers import (
    ViewMessageHeader,
)


class Asking:
    """Asks the leaders of broker groups, or one replica."""

    _session: ClientSession

    async def _tell(
        self,
        groups: Iterable[str],
        code: RequestCode,
        header: msgspec.Struct | None,
        body: bytes = b"",
    ) -> None:
        """Asks the leaders of broker groups for a change.

        Raises:
            PartlyDoneError, DLedgerError: As `everywhere`.
        """
        call, doubt = self._session.call_leader, self._note_doubt
        await everywhere(groups, lambda name: call(name, code, header, body, on_doubt=doubt))

    def _note_doubt(self) -> None:
        """For subclasses: an attempt of `_tell` may have had an effect, and was not answered."""

    async def _groups(self, names: Sequence[str] | None) -> list[str]:
        known = await self._session.broker_names()
        if names is None:
            if not known:
                raise RouteNotFoundError("no nameserver knows a broker")
            return known
        unknown = sorted(set(names) - set(known))
        if unknown:
            raise InvalidParameterError(
                f"no nameserver knows a running broker group {', '.join(unknown)}; "
                f"known: {', '.join(known) or 'none'}"
            )
        return sorted(set(names))

    async def _call_address(
        self, address: str, code: RequestCode, header: ViewMessageHeader | None = None
    ) -> Command:
        response = await self._session.remoting.request(address, code, header)
        if response.code != ResponseCode.SUCCESS:
            raise response_error(response, address)
        return response
