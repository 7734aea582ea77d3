"""Requests to the leaders of other broker groups."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from broker.context import BrokerContext
from dledger.codes import EXT_NO_FORWARD, RequestCode, ResponseCode
from dledger.errors import DLedgerError, InvalidParameterError, NotAdmittedError, RequestError
from dledger.remoting.bodies import decode_cluster_info
from dledger.remoting.bodies.migration import encode_body
from dledger.remoting.client import RemotingClient

NAMESERVER_TIMEOUT_S: Final = 1.0
LEADER_TIMEOUT_S: Final = 5.0
_LEADER_ID: Final = 0
_TRANSIENT: Final = (ResponseCode.SERVICE_NOT_AVAILABLE, ResponseCode.SYSTEM_BUSY)


class TargetUnavailableError(DLedgerError):
    """Another broker group did not confirm a request, which may still take effect there."""

    retryable = True
    response_code = ResponseCode.SYSTEM_BUSY


class OtherGroups:
    """Client for the leaders of the cluster's other broker groups."""

    def __init__(self, context: BrokerContext, client: RemotingClient) -> None:
        self._context = context
        self._client = client

    async def call(self, name: str, code: RequestCode, body: object) -> bytes:
        """Send a request to a broker group's leader once, and return the response's body.

        Raises:
            InvalidParameterError: `name` is this broker group.
            RequestError: The broker group rejected the request.
            TargetUnavailableError: The broker group has no leader, is busy or did not respond.
        """
        if name == self._context.config.broker_name:
            raise InvalidParameterError(f"the target {name} must be another broker group")
        address = await self._leader(name)
        try:
            response = await self._client.request(
                address, code, {EXT_NO_FORWARD: "1"}, encode_body(body), LEADER_TIMEOUT_S
            )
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
            raise RequestError(f"{name} runs an older version: upgrade it first")
        if response.code != ResponseCode.SUCCESS:
            raise RequestError(f"{name} rejected {code.name}: {response.remark}")
        return bytes(response.body)

    async def _leader(self, name: str) -> str:
        for nameserver in self._context.config.nameservers:
            with suppress(DLedgerError):
                response = await self._client.request(
                    nameserver, RequestCode.GET_BROKER_CLUSTER_INFO, timeout_s=NAMESERVER_TIMEOUT_S
                )
                group = decode_cluster_info(response.body).brokers.get(name)
                if group is not None and _LEADER_ID in group.addresses:
                    return group.addresses[_LEADER_ID]
        raise TargetUnavailableError(f"no nameserver knows a leader of broker group {name[:80]}")
