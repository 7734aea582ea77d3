"""Requests from the leader to producers that may be connected to another replica.

After a leadership transfer, clients that use the broker group's shared address stay connected to
the former leader for as long as it responds. The new leader does not know them, so it sends
PASS_TO_PRODUCER to the other replicas, and the replica with the connection relays the request.
"""

from __future__ import annotations

import asyncio
from itertools import takewhile

from broker.access.permissions import SERVERS
from broker.clients.heartbeats import ClientHandlers
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from dledger.codes import RequestCode, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.errors import DLedgerError, NotFoundError
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import Command
from dledger.remoting.headers import PassToProducerHeader, to_ext
from dledger.remoting.server import Connection

RESPONSE_TIMEOUT_S = 3.0
RELAY_TIMEOUT_S = RESPONSE_TIMEOUT_S + 0.5  # leaves the relaying replica time to report a timeout
STANDBY_PAUSE_S = 10.0  # before standbys are asked again for a producer group that none had
_OWN_FIELDS = "dl"  # prefix of dledger's internal fields, which are not relayed
_NOT_THERE = (ResponseCode.QUERY_NOT_FOUND, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)


class RemoteProducers:
    """Sender of requests to producers on any replica of the broker group."""

    def __init__(
        self, context: BrokerContext, clients: ClientHandlers, remoting: RemotingClient
    ) -> None:
        self._context = context
        self._clients = clients
        self._remoting = remoting
        self._missed_s: dict[tuple[str, str], float] = {}  # by group and opener, oldest first

    @handles(Code.PASS_TO_PRODUCER, at=HandledBy.HERE, requires=[SERVERS])
    async def relay(self, connection: Connection, command: Command) -> None:
        """Relay the leader's request to a producer connected to this replica.

        Raises:
            NotFoundError: No matching producer is connected here.
        """
        header = command.header(PassToProducerHeader)
        ext: dict[str, object] = {
            name: value for name, value in command.ext.items() if not name.startswith(_OWN_FIELDS)
        }
        if header.group:
            code = RequestCode(header.code)
            clients = self._clients
            if not clients.send_check_back(header.group, code, ext, command.body, header.opener):
                raise NotFoundError(
                    f"no member of producer group {header.group} is connected to this replica"
                )
            connection.reply(command)
            return
        target = self._clients.connection_of_producer(header.client_id)
        if target is None:
            raise NotFoundError(f"producer {header.client_id} is not connected to this replica")
        self._check_replier(target, header)
        response = await target.request(header.code, ext, command.body, RESPONSE_TIMEOUT_S)
        connection.reply(
            command, response.code, response.ext, response.remark or None, response.body
        )

    async def check_back(
        self, group: str, code: RequestCode, ext: dict[str, object], body: bytes, opener: str
    ) -> bool:
        """Ask a producer of a producer group for a transaction's outcome. False if none is live."""
        if self._clients.send_check_back(group, code, ext, body, opener):
            return True
        header = PassToProducerHeader(code=code, group=group, opener=opener)
        # Check-backs wait for each other, so those of an offline group must not all cross sites.
        clock, missed_s, key = self._context.clock, self._missed_s, (group, opener)
        expired_s = clock.monotonic() - STANDBY_PAUSE_S
        for each in list(takewhile(lambda it: missed_s[it] <= expired_s, missed_s)):
            del missed_s[each]
        addresses = self._followers(standbys=False)
        if key not in missed_s:
            addresses += self._followers(standbys=True)
        response = await self._relay_through(addresses, header, ext, body)
        if response is None:
            missed_s.setdefault(key, clock.monotonic())
        return response is not None

    async def reply(
        self, client_id: str, ext: dict[str, object], body: bytes, replier: tuple[str, str]
    ) -> Command | None:
        """Push a reply message to the producer that sent the request message.

        Args:
            client_id: The producer's client ID.
            ext: The header fields of the reply.
            body: The body of the reply.
            replier: The user name and address of the reply's sender. The name may be empty.

        Returns:
            The producer's response, or None if it is not connected to any replica.

        Raises:
            PermissionDeniedError: The replier lacks the permission to have consumed the request.
            DLedgerError: The producer did not respond.
        """
        name, host = replier
        header = PassToProducerHeader(
            code=RequestCode.PUSH_REPLY_MESSAGE_TO_CLIENT,
            client_id=client_id,
            replier=name,
            replier_host=host,
        )
        target = self._clients.connection_of_producer(client_id)
        if target is not None:
            self._check_replier(target, header)
            return await target.request(header.code, ext, body, RESPONSE_TIMEOUT_S)
        response = await self._relay_through(self._followers(standbys=False), header, ext, body)
        if response is not None:
            return response
        # One round trip between the sites. A producer that gets a reply twice ignores the second.
        standbys = self._followers(standbys=True)
        relays = (self._relay_through([address], header, ext, body) for address in standbys)
        return next((each for each in await asyncio.gather(*relays) if each is not None), None)

    def _check_replier(self, target: Connection, header: PassToProducerHeader) -> None:
        authorizer = self._context.authorizer
        if authorizer is not None and header.replier:  # leaders of older versions omit it
            topics = self._context.store.topics
            authorizer.check_reply(header.replier, header.replier_host, target, topics)

    def _followers(self, *, standbys: bool) -> list[str]:
        """Return the addresses of the connected standbys, or of the other connected followers.

        A standby is far away, and has only the producers that have yet to notice a switch.
        """
        raft = self._context.raft
        addresses = (
            self._context.address_of(replica_id)
            for replica_id, progress in sorted(raft.peer_progress().items())
            if progress["connected"] and (replica_id in raft.configuration.standbys) == standbys
        )
        return [address for address in addresses if address is not None]

    async def _relay_through(
        self,
        addresses: list[str],
        header: PassToProducerHeader,
        ext: dict[str, object],
        body: bytes,
    ) -> Command | None:
        """Try some replicas in turn, and return the response of the first that has the producer."""
        fields = {**ext, **to_ext(header)}
        for address in addresses:
            try:
                response = await self._remoting.request(
                    address, Code.PASS_TO_PRODUCER, fields, body, RELAY_TIMEOUT_S
                )
            except DLedgerError:
                continue  # the replica is unreachable, and so are its producers
            if header.group and response.code != ResponseCode.SUCCESS:
                continue  # the replica has not passed the check on, whatever the reason
            if response.code not in _NOT_THERE:
                return response
        return None
