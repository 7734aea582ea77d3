"""Producers that are connected to another replica of the group.

Clients at a group's shared address stay connected to a leader that hands over, and do not look for
another one as long as it answers. Its successor does not know them. So what it wants of a producer
it asks of the other replicas, and whoever holds the connection passes that on.
"""

from __future__ import annotations

from broker.access.permissions import SERVERS
from broker.clients.heartbeats import ClientProcessor
from broker.context import BrokerContext
from broker.handler_registry import Place, answers
from dledger.codes import RequestCode, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.errors import DLedgerError, NotFoundError
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import Command
from dledger.remoting.headers import PassToProducerHeader, to_ext
from dledger.remoting.server import Connection

ANSWER_S = 3.0
PASS_S = ANSWER_S + 0.5  # the replica in between has to say that nobody answered
_OWN_FIELDS = "dl"  # what is ours in the request is not for the client
_NOT_THERE = (ResponseCode.QUERY_NOT_FOUND, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)


class ProducersElsewhere:
    """Reaches producers wherever in the group they are connected."""

    def __init__(
        self, context: BrokerContext, clients: ClientProcessor, remoting: RemotingClient
    ) -> None:
        self._context = context
        self._clients = clients
        self._remoting = remoting

    @answers(Code.PASS_TO_PRODUCER, at=Place.HERE, needs=[SERVERS])
    async def pass_on(self, connection: Connection, command: Command) -> None:
        """30062: sends the leader's request to a producer that is connected here.

        Raises:
            NotFoundError: There is none.
        """
        header = command.header(PassToProducerHeader)
        ext: dict[str, object] = {
            name: value for name, value in command.ext.items() if not name.startswith(_OWN_FIELDS)
        }
        if header.group:
            code = RequestCode(header.code)
            clients = self._clients
            if not clients.ask_producer(header.group, code, ext, command.body, header.opener):
                raise NotFoundError(f"no producer of {header.group} is connected here")
            connection.reply(command)
            return
        target = self._clients.connection_of_producer(header.client_id)
        if target is None:
            raise NotFoundError(f"{header.client_id} is not connected here")
        self._check_replier(target, header)
        answer = await target.request(header.code, ext, command.body, ANSWER_S)
        connection.reply(command, answer.code, answer.ext, answer.remark or None, answer.body)

    async def ask_any(
        self, group: str, code: RequestCode, ext: dict[str, object], body: bytes, opener: str
    ) -> bool:
        """Asks a live producer of a group about a transaction; returns whether there is one."""
        if self._clients.ask_producer(group, code, ext, body, opener):
            return True
        header = PassToProducerHeader(code=code, group=group, opener=opener)
        return await self._ask_replicas(header, ext, body) is not None

    async def reply(
        self, client_id: str, ext: dict[str, object], body: bytes, replier: tuple[str, str]
    ) -> Command | None:
        """Hands a producer the answer to its request, and returns what it says to that.

        Args:
            client_id: The producer. None is returned if it is nowhere.
            ext: Fields of the answer.
            body: Its body.
            replier: Whose answer it is, user and address; users may be nobody's concern.

        Raises:
            PermissionDeniedError: The replier cannot have got the request.
            DLedgerError: It did not answer.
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
            return await target.request(header.code, ext, body, ANSWER_S)
        return await self._ask_replicas(header, ext, body)

    def _check_replier(self, target: Connection, header: PassToProducerHeader) -> None:
        guard = self._context.guard
        if guard is not None and header.replier:  # an older leader names none
            topics = self._context.store.topics
            guard.check_reply(header.replier, header.replier_host, target, topics)

    async def _ask_replicas(
        self, header: PassToProducerHeader, ext: dict[str, object], body: bytes
    ) -> Command | None:
        fields = {**ext, **to_ext(header)}
        for replica_id, progress in sorted(self._context.raft.peer_progress().items()):
            address = self._context.address_of(replica_id)
            if address is None or not progress["connected"]:
                continue
            try:
                answer = await self._remoting.request(
                    address, Code.PASS_TO_PRODUCER, fields, body, PASS_S
                )
            except DLedgerError:
                continue  # it went away meanwhile, and the producer with it
            if answer.code not in _NOT_THERE:
                return answer
        return None
