"""A client's nameservers: any of them answers a question, and all of them are told of a change."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from dledger.client.cluster.fan_out import everywhere
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import (
    ConnectFailedError,
    ConnectionLostError,
    DLedgerError,
    RequestTimeoutError,
)
from dledger.net.dns import unanswered
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import Command, Ext
from dledger.remoting.errors import response_error

logger = logging.getLogger(__name__)

_TURNS_MAX = 5


class Nameservers:
    """Asks one until it fails, then the next. Says in the log when none answers any more."""

    def __init__(self, addresses: Sequence[str], remoting: RemotingClient) -> None:
        self.addresses = list(addresses)
        self._remoting = remoting
        self._at = 0
        self._is_silent = False

    def __repr__(self) -> str:
        return f"<Nameservers {' '.join(self.addresses)}>"

    async def ask(self, code: RequestCode, ext: Ext = None, body: bytes = b"") -> Command:
        """Returns an answer; goes to the next nameserver if one cannot be reached.

        Raises:
            BrokerResponseError: The answer is an error.
            ConnectFailedError, ConnectionLostError, RequestTimeoutError: None answers.
        """
        failure: DLedgerError = ConnectFailedError("no nameserver is known")
        for turn in range(_TURNS_MAX * len(self.addresses)):
            # Who asks but once would never learn a name for which the resolver takes its time.
            if turn >= len(self.addresses) and not any(map(unanswered, self.addresses)):
                break
            address = self.addresses[self._at % len(self.addresses)]
            try:
                response = await self._remoting.request(address, code, ext, body)
            except (ConnectFailedError, ConnectionLostError, RequestTimeoutError) as error:
                failure = error
                self._at += 1
                continue
            self._heard()
            if response.code != ResponseCode.SUCCESS:
                raise response_error(response, address)
            return response
        self._missed(failure)
        raise failure

    async def tell_all(self, code: RequestCode, ext: Ext = None, body: bytes = b"") -> None:
        """Sends a request to all nameservers; they do not tell each other.

        Raises:
            PartlyDoneError, DLedgerError: As `everywhere`.
        """

        async def tell(address: str) -> None:
            response = await self._remoting.request(address, code, ext, body)
            if response.code != ResponseCode.SUCCESS:
                raise response_error(response, address)

        await everywhere(self.addresses, tell)

    async def look(self) -> None:
        """Looks whether one can be reached: a client that waits for messages would not notice."""
        for address in self.addresses:
            try:
                await self._remoting.connect(address)
                return
            except ConnectFailedError as error:
                failure = error
        self._missed(failure)

    def _heard(self) -> None:
        if self._is_silent:
            self._is_silent = False
            logger.warning("a nameserver answers again addresses=%s", " ".join(self.addresses))

    def _missed(self, error: DLedgerError) -> None:
        if not self._is_silent:
            self._is_silent = True
            logger.warning(
                "no nameserver answers, trying again addresses=%s error=%s",
                " ".join(self.addresses),
                error,
            )
