"""Requests to the leaders of other broker groups."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from broker.context import BrokerContext
from dledger.codes import EXT_NO_FORWARD, WRITE_WIPED_NAMESPACE, RequestCode, ResponseCode
from dledger.errors import DLedgerError, InvalidParameterError, NotAdmittedError, RequestError
from dledger.remoting.bodies.migration import encode_body
from dledger.remoting.bodies.routes import decode_cluster_info
from dledger.remoting.broker_groups import key_values, remembered_groups, tombstones
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import Command, Ext
from dledger.remoting.error_responses import response_error
from dledger.remoting.staggered_requests import ask_in_turn

NAMESERVER_TIMEOUT_S: Final = 1.0
LEADER_TIMEOUT_S: Final = 5.0
_LEADER_ID: Final = 0
_TARGET: Final = "brokerName"
_TRANSIENT: Final = (ResponseCode.SERVICE_NOT_AVAILABLE, ResponseCode.SYSTEM_BUSY)


class TargetUnavailableError(DLedgerError):
    """Another broker group did not confirm a request, which may still take effect there."""

    retryable = True
    response_code = ResponseCode.SYSTEM_BUSY


class OlderVersionError(RequestError):
    """Another broker group does not know a request."""


class OtherGroups:
    """Client for the leaders of the cluster's other broker groups."""

    def __init__(self, context: BrokerContext, client: RemotingClient) -> None:
        self._context = context
        self._client = client
        self._leaders: dict[str, str] = {}  # the address that responded last, by broker group
        self._remembered: set[str] = set()  # by a nameserver at any time, and not forgotten since

    async def names(self) -> list[str]:
        """Return the other broker groups, including those that are down.

        Nameservers can lose their tables, so one that they listed stays until it is forgotten.

        Raises:
            TargetUnavailableError: No nameserver responds.
        """
        config = self._context.config
        found = await asyncio.gather(*map(self._names_at, config.nameservers))
        known = [names for names in found if names is not None]
        if found and not known:
            raise TargetUnavailableError("no nameserver lists the broker groups")
        return sorted(self._remembered.union(*known) - {config.broker_name})

    def remember(self, present: Iterable[str], forgotten: Iterable[str]) -> None:
        """Record what the catalog states about the broker groups."""
        self._remembered.update(present)
        for name in forgotten:
            self._remembered.discard(name)
            self._leaders.pop(name, None)

    def last_known_names(self) -> list[str]:
        """Return the other broker groups that are known without asking a nameserver."""
        return sorted({*self._remembered, *self._leaders} - {self._context.config.broker_name})

    async def is_own_routed(self) -> bool:
        """Return whether the first nameserver to respond offers this broker group to producers."""
        config = self._context.config
        for nameserver in config.nameservers:
            with suppress(DLedgerError):
                request = partial(self.request_nameserver, nameserver)
                return config.broker_name not in await key_values(request, WRITE_WIPED_NAMESPACE)
        return False

    def check_target(self, command: Command) -> None:
        """Raise `RequestError` if another broker group's request is not meant for this one.

        Its sender may have an outdated address, which now belongs to this replica.
        """
        own = self._context.config.broker_name
        if command.ext.get(_TARGET) != own:
            raise RequestError(f"the address belongs to broker group {own} now")

    async def call(
        self,
        name: str,
        code: RequestCode,
        request: object,
        *,
        timeout_s: float = LEADER_TIMEOUT_S,
        ext: Mapping[str, str] | None = None,
    ) -> bytes:
        """Send a request to a broker group's leader once, and return the response's body.

        Raises:
            InvalidParameterError: `name` is this broker group.
            RequestError: The broker group refused the request.
            TargetUnavailableError: The broker group has no leader, is busy or did not confirm it.
        """
        if name == self._context.config.broker_name:
            raise InvalidParameterError(f"the target {name} must be another broker group")
        address = self._leaders.get(name) or await self._leader(name)
        ext = {**(ext or {}), EXT_NO_FORWARD: "1", _TARGET: name}
        try:
            body = await self._request(name, address, code, ext, request, timeout_s)
        except DLedgerError:
            self._leaders.pop(name, None)
            raise
        self._leaders[name] = address
        return body

    async def _request(
        self, name: str, address: str, code: RequestCode, ext: Ext, body: object, timeout_s: float
    ) -> bytes:
        try:
            response = await self._client.request(address, code, ext, encode_body(body), timeout_s)
        except NotAdmittedError as error:
            raise RequestError(
                f"{name} does not admit this server: {error}; give all broker groups the same "
                "access.credentials and certificate authority"
            ) from error
        except DLedgerError as error:
            raise TargetUnavailableError(f"{name} did not respond: {error}") from error
        if response.code in _TRANSIENT:
            raise TargetUnavailableError(f"{name} is unavailable: {response.remark}")
        if response.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            raise OlderVersionError(f"{name} runs an older version: upgrade it first")
        if response.code == ResponseCode.SUCCESS:
            return bytes(response.body)
        if response_error(response).definite:
            raise RequestError(f"{name} refused {code.name}: {response.remark}")
        raise TargetUnavailableError(f"{name} did not confirm {code.name}: {response.remark}")

    async def _names_at(self, nameserver: str) -> set[str] | None:
        request = partial(self.request_nameserver, nameserver)
        with suppress(DLedgerError):
            running = decode_cluster_info((await request(RequestCode.GET_BROKER_CLUSTER_INFO)).body)
            remembered = await remembered_groups(request)
            self._remembered |= remembered
            own = self._context.config.broker_name
            if self._remembered - {own}:
                forgotten = await tombstones(request)
                self._remembered -= forgotten.keys() - remembered
                if own in forgotten and remembered - {own}:  # the next registration may be later
                    self._context.fence.observe(nameserver, forgotten[own])
            return {*running.brokers, *remembered}
        return None

    async def request_nameserver(
        self, nameserver: str, code: RequestCode, ext: Ext = None
    ) -> Command:
        """Send a request to a nameserver, and raise the error of an unsuccessful response."""
        response = await self._client.request(nameserver, code, ext, timeout_s=NAMESERVER_TIMEOUT_S)
        if response.code != ResponseCode.SUCCESS:
            raise response_error(response, nameserver)
        return response

    async def _leader(self, name: str) -> str:
        nameservers = self._context.config.nameservers
        request = partial(self.request_nameserver, code=RequestCode.GET_BROKER_CLUSTER_INFO)
        async with ask_in_turn(nameservers, request) as outcomes:
            async for _, response in outcomes:
                if isinstance(response, DLedgerError):
                    continue
                with suppress(DLedgerError):
                    group = decode_cluster_info(response.body).brokers.get(name)
                    if group is not None and _LEADER_ID in group.addresses:
                        return group.addresses[_LEADER_ID]
        raise TargetUnavailableError(f"no nameserver knows a leader of broker group {name[:80]}")
