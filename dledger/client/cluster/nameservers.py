"""A client's nameservers. Queries go to any one of them, and changes go to all."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from dledger.client.cluster.fan_out import fan_out
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import (
    ConnectFailedError,
    ConnectionLostError,
    DLedgerError,
    RequestTimeoutError,
)
from dledger.net.dns import dns_timeout_reason
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import Command, Ext
from dledger.remoting.error_responses import response_error

logger = logging.getLogger(__name__)

_ROUNDS_MAX = 5


class Nameservers:
    """Nameserver client that fails over to the next address and logs outages.

    Attributes:
        is_unreachable: The last attempt to reach any of them has failed.
    """

    def __init__(self, addresses: Sequence[str], remoting: RemotingClient) -> None:
        self.addresses = list(addresses)
        self._remoting = remoting
        self._at = 0
        self.is_unreachable = False

    def __repr__(self) -> str:
        return f"<Nameservers {' '.join(self.addresses)}>"

    async def request_any(self, code: RequestCode, ext: Ext = None, body: bytes = b"") -> Command:
        """Send a request to a nameserver, trying the next if the current is unreachable or busy.

        Raises:
            BrokerResponseError: The nameserver responded with an error.
            ConnectFailedError, ConnectionLostError, RequestTimeoutError: No nameserver responded.
        """
        failure: DLedgerError = ConnectFailedError("no nameserver is known")
        refusal: DLedgerError | None = None
        first = self._at  # concurrent requests change it
        for attempt in range(_ROUNDS_MAX * len(self.addresses)):
            # Make further rounds while a DNS lookup is pending. Otherwise a one-off request would
            # always fail with a slow resolver.
            if attempt >= len(self.addresses) and not any(map(dns_timeout_reason, self.addresses)):
                break
            address = self.addresses[(first + attempt) % len(self.addresses)]
            try:
                response = await self._remoting.request(address, code, ext, body)
            except (ConnectFailedError, ConnectionLostError, RequestTimeoutError) as error:
                failure = error
                self._at = first + attempt + 1
                continue
            self._record_reachable()
            if response.code == ResponseCode.SYSTEM_BUSY:
                refusal = response_error(response, address)
                self._at = first + attempt + 1
                continue
            if response.code != ResponseCode.SUCCESS:
                raise response_error(response, address)
            return response
        if refusal is not None:
            raise refusal
        self._record_unreachable(failure)
        raise failure

    async def request_all(self, code: RequestCode, ext: Ext = None, body: bytes = b"") -> None:
        """Send a request to all nameservers, which do not replicate to each other.

        Raises:
            PartlyDoneError, DLedgerError: As for `fan_out`.
        """

        async def change(address: str) -> None:
            response = await self._remoting.request(address, code, ext, body)
            if response.code != ResponseCode.SUCCESS:
                raise response_error(response, address)

        await fan_out(self.addresses, change)

    async def check_reachable(self) -> None:
        """Log a warning if no nameserver is reachable. An idle consumer would not notice."""
        for address in self.addresses:
            try:
                await self._remoting.connect(address)
                return
            except ConnectFailedError as error:
                failure = error
        self._record_unreachable(failure)

    def _record_reachable(self) -> None:
        if self.is_unreachable:
            self.is_unreachable = False
            logger.warning(
                "a nameserver is responding again: addresses=%s", " ".join(self.addresses)
            )

    def _record_unreachable(self, error: DLedgerError) -> None:
        if not self.is_unreachable:
            self.is_unreachable = True
            logger.warning(
                "no nameserver responds, trying again: addresses=%s error=%s",
                " ".join(self.addresses),
                error,
            )
