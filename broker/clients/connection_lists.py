"""Handlers for GET_CONSUMER_CONNECTION_LIST and GET_PRODUCER_CONNECTION_LIST."""

from __future__ import annotations

from broker.access.permissions import GET, SEE, on_cluster, on_group
from broker.clients.heartbeats import ConsumerNotOnlineError, GroupOfflineError, connections_of
from broker.clients.replica_fan_out import OtherReplicas
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from dledger.codes import RequestCode as Code
from dledger.remoting.bodies.clients import (
    ConnectionList,
    SubscriptionData,
    decode_connection_list,
    encode_connection_list,
)
from dledger.remoting.commands import Command
from dledger.remoting.headers import GetConsumerConnectionsHeader, GetProducerConnectionsHeader
from dledger.remoting.server import Connection

REPLICA_TIMEOUT_S = 1.0


class ConnectionLists:
    """Handlers that list the members of a producer or consumer group across all replicas."""

    def __init__(self, context: BrokerContext, others: OtherReplicas) -> None:
        self._context = context
        self._others = others

    @handles(Code.GET_CONSUMER_CONNECTION_LIST, at=HandledBy.HERE, requires=[on_group(SEE)])
    async def consumers(self, connection: Connection, command: Command) -> None:
        """Respond with a consumer group's members and subscriptions.

        Raises:
            ConsumerNotOnlineError: No member is connected.
        """
        name = command.header(GetConsumerConnectionsHeader).consumer_group
        found = await self._joined(self._own_consumers(name), command)
        if not found.connections:
            raise ConsumerNotOnlineError(f"the consumer group[{name}] not online")
        connection.reply(command, body=encode_connection_list(found))

    @handles(Code.GET_PRODUCER_CONNECTION_LIST, at=HandledBy.HERE, requires=[on_cluster(GET)])
    async def producers(self, connection: Connection, command: Command) -> None:
        """Respond with a producer group's members.

        Raises:
            GroupOfflineError: No member is connected.
        """
        name = command.header(GetProducerConnectionsHeader).producer_group
        own = ConnectionList(
            connections=connections_of(self._context.clients.producer_members(name))
        )
        found = await self._joined(own, command)
        if not found.connections:
            raise GroupOfflineError(f"the producer group[{name}] not exist or not online")
        connection.reply(command, body=encode_connection_list(found))

    def _own_consumers(self, name: str) -> ConnectionList:
        group = self._context.clients.consumer_group(name)
        if group is None:
            return ConnectionList()
        return ConnectionList(
            connections=connections_of(self._context.clients.consumer_members(name)),
            subscriptions={
                topic: wanted
                for topic, wanted in sorted(group.subscriptions.items())
                if isinstance(wanted, SubscriptionData)
            },
            consume_type=group.consume_type,
            message_model=group.message_model,
            consume_from=group.consume_from,
        )

    async def _joined(self, own: ConnectionList, command: Command) -> ConnectionList:
        """Merge the local members with the members reported by the other replicas."""
        found = own
        for response in await self._others.all(command, REPLICA_TIMEOUT_S):
            other = decode_connection_list(response.body)
            if not found.connections:
                found = other
                continue
            known = {member.client_id for member in found.connections}
            found.connections += [m for m in other.connections if m.client_id not in known]
            found.subscriptions = {**other.subscriptions, **found.subscriptions}
        return found
