"""A client's nameservers. Queries go to any one of them, and changes go to all.

A nameserver that is cut off from a forced switch or a restore still lists the former generation of
a broker group (`dledger.group_origin`). A client that went back there would send messages that are
lost, and would return with offsets that skip new ones. Such responses are therefore refused.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from dledger.client.cluster.fan_out import fan_out
from dledger.codes import EXT_GENERATIONS, RequestCode, ResponseCode
from dledger.errors import (
    ConnectFailedError,
    ConnectionLostError,
    DLedgerError,
    RequestTimeoutError,
)
from dledger.group_origin import Generation, decode_generations
from dledger.net.dns import dns_timeout_reason
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import Command, Ext
from dledger.remoting.error_responses import response_error
from dledger.remoting.staggered_requests import CLIENT_SILENCE_S, ask_in_turn

logger = logging.getLogger(__name__)

_ROUNDS_MAX = 5
_LISTS_GROUPS = (RequestCode.GET_ROUTEINFO_BY_TOPIC, RequestCode.GET_BROKER_CLUSTER_INFO)
_OF_ANY_VERSION = (*_LISTS_GROUPS, RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER)
_CHECK_PORT = "check that `nameserver` has a nameserver's port (9876 by default), not a broker's"
_UNREACHABLE = (ConnectFailedError, ConnectionLostError, RequestTimeoutError)
# The addresses that all clients of this process ask in place of others. Only the pytest fixture
# sets any, because an application may have read its address before the test's cluster existed.
REDIRECTS: dict[str, str] = {}


class Nameservers:
    """Nameserver client that fails over to the next address and logs outages.

    Attributes:
        is_unreachable: The last attempt to reach any of them has failed.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        remoting: RemotingClient,
        on_superseded: Callable[[str], None] = lambda _name: None,
    ) -> None:
        """`on_superseded` receives the name of a broker group whose generation has changed."""
        self._configured = tuple(addresses)
        self._on_superseded = on_superseded
        self._remoting = remoting
        self._at = 0
        self._generations: dict[str, Generation] = {}  # the greatest, by broker group
        self._behind: dict[str, set[str]] = {}  # the nameservers that have listed a lower one since
        self._has_responded = False
        self.is_unreachable = False

    def __repr__(self) -> str:
        return f"<Nameservers {' '.join(self.addresses)}>"

    @property
    def addresses(self) -> list[str]:
        """The addresses to ask."""
        return [REDIRECTS.get(address, address) for address in self._configured]

    async def request_any(self, code: RequestCode, ext: Ext = None, body: bytes = b"") -> Command:
        """Send a request to a nameserver, trying the next if it is unreachable, busy or outdated.

        The response of one without registered brokers counts only if there is no other.

        Raises:
            BrokerResponseError: The nameserver responded with an error.
            ConnectFailedError, ConnectionLostError, RequestTimeoutError: No nameserver responded,
                or only outdated ones.
        """
        failure: DLedgerError = ConnectFailedError("no nameserver is known")
        refusal: DLedgerError | None = None
        addresses = self.addresses
        order = addresses[self._at :] + addresses[: self._at]

        async def request(address: str) -> Command:
            try:
                response = await self._remoting.request(address, code, ext, body)
            except (ConnectionLostError, RequestTimeoutError) as error:
                if self._has_responded:
                    raise
                raise type(error)(f"{error}; {_CHECK_PORT}") from error  # another protocol, perhaps
            if response.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED and code in _OF_ANY_VERSION:
                raise ConnectFailedError(f"{address} is not a nameserver; {_CHECK_PORT}")
            return response

        for _ in range(_ROUNDS_MAX):
            async with ask_in_turn(order, request, CLIENT_SILENCE_S) as outcomes:
                async for address, response in outcomes:
                    if isinstance(response, _UNREACHABLE):
                        failure = response
                        continue
                    if isinstance(response, DLedgerError):
                        raise response
                    self._record_reachable()
                    if (reason := self._refusal(address, response)) is not None:
                        refusal = reason
                        continue
                    if response.code != ResponseCode.SUCCESS:
                        raise response_error(response, address)
                    if code in _LISTS_GROUPS:  # no other response shows that it is not outdated
                        self._at = addresses.index(address)
                    return response
            # Make further rounds while a DNS lookup is pending. Otherwise a one-off request would
            # always fail with a slow resolver.
            if not any(map(dns_timeout_reason, self.addresses)):
                break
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

    def _refusal(self, address: str, response: Command) -> DLedgerError | None:
        """Return why another nameserver must be asked after this response, or None."""
        if response.code == ResponseCode.SYSTEM_BUSY:
            return response_error(response, address)
        if response.code == ResponseCode.SUCCESS and (
            outdated := self._outdated_groups(address, response)
        ):
            return ConnectFailedError(
                f"nameserver {address} has missed a forced switch or a restore of "
                f"{', '.join(outdated)}: start a nameserver that the current replicas reach"
            )
        return None

    def _outdated_groups(self, address: str, response: Command) -> list[str]:
        """Record a response's generations, and return the broker groups with a former one.

        If all nameservers list a lower generation, the broker group was created again.
        """
        outdated = []
        for name, generation in decode_generations(response.ext.get(EXT_GENERATIONS)).items():
            known = self._generations.get(name, generation)
            if known.outranks(generation):
                self._behind.setdefault(name, set()).add(address)
                if not self._behind[name].issuperset(self.addresses):
                    outdated.append(name)
                    continue
            if known.outranks(generation) or generation.outranks(known):
                self._on_superseded(name)
            self._generations[name] = generation
            self._behind.pop(name, None)
        return outdated

    def _record_reachable(self) -> None:
        self._has_responded = True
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
