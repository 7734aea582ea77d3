"""Who of the 5.x clients is there, and in which groups: Heartbeat and NotifyClientTermination.

The members are those of the broker's one registry. What a client subscribes to or publishes to
stands in its Settings, which may come late, or never: then its heartbeat is all there is.

Producers have no group. They join one for each topic that they publish to, under the topic's name:
its members are asked about open transactions of the topic, as long as there is a way to ask them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from broker.clients.heartbeats import ClientProcessor
from broker.filters import tags
from broker.grpc.authorization import GROUP_IF_NAMED, NOTHING
from broker.grpc.clients import ClientTable, GrpcClient
from broker.grpc.lease_renewal import Renewal
from broker.grpc.resources import topic_name
from broker.grpc.service import ServiceCall, rpc
from broker.runtime.client_registry import ClientIdentity
from dledger.clock import Clock
from dledger.codes import PROTOCOL_VERSION
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import ClientType, Code, FilterType
from dledger.net.addresses import join_address
from dledger.remoting.bodies import ConsumerData, HeartbeatData, SubscriptionData
from dledger.remoting.commands import LANGUAGES
from dledger.remoting.server import Connection

OK = pb.Status(code=Code.OK, message="OK")


class Membership:
    """Keeps the registry up to date about 5.x clients."""

    def __init__(
        self, clients: ClientProcessor, table: ClientTable, renewal: Renewal, clock: Clock
    ) -> None:
        """Takes its parts.

        Args:
            clients: The broker's members.
            table: Who is connected.
            renewal: Keeps the messages of those that are alive.
            clock: Tells newer subscriptions from older ones.
        """
        self._clients = clients
        self._clock = clock
        self._table = table
        self._renewal = renewal

    @rpc("Heartbeat", pb.HeartbeatRequest, pb.HeartbeatResponse, needs=[GROUP_IF_NAMED])
    def heartbeat(self, call: ServiceCall, request: pb.HeartbeatRequest) -> None:
        """Notes that a client is there. One that does not say who it is only tries the way here."""
        client = call.client
        if client.client_id:
            if client.groups is None and request.group.name:
                # Until it says what it subscribes to.
                group = ConsumerData(group=request.group.name, consume_type="CONSUME_POP")
                self._enrol(client, _heartbeat_of(client, consumers=[group], is_complete=False))
            else:
                self.refresh(client)
            is_push = request.client_type == ClientType.PUSH_CONSUMER
            self._renewal.seen(client.client_id, call.call.connection, is_push=is_push)
        call.reply(pb.HeartbeatResponse(status=OK))

    @rpc(
        "NotifyClientTermination",
        pb.NotifyClientTerminationRequest,
        pb.NotifyClientTerminationResponse,
        needs=[GROUP_IF_NAMED],
    )
    def terminate(self, call: ServiceCall, request: pb.NotifyClientTerminationRequest) -> None:
        """Takes leave of a client."""
        self._renewal.left(call.client.client_id)
        self._table.leave(call.client)
        call.reply(pb.NotifyClientTerminationResponse(status=OK))

    @rpc(
        "SyncLiteSubscription",
        pb.SyncLiteSubscriptionRequest,
        pb.SyncLiteSubscriptionResponse,
        needs=[NOTHING],
    )
    def subscribe_lite(self, call: ServiceCall, request: pb.SyncLiteSubscriptionRequest) -> None:
        """Refuses what only lite consumers ask for."""
        call.refuse(Code.NOT_IMPLEMENTED, "this broker has no lite topics")

    def publishes(self, client: GrpcClient, topics: Sequence[str]) -> None:
        """Takes a client in as a producer for topics.

        Raises:
            DLedgerError: A limit is reached, or a name is no name of a topic.
        """
        self._said(client, _heartbeat_of(client, producers=topics))

    def subscribes(self, client: GrpcClient, settings: pb.Subscription) -> None:
        """Takes a client in as a member of its group.

        Raises:
            DLedgerError: A limit is reached, a name or filter is wrong, or the group wants its
                members to agree.
        """
        group = ConsumerData(
            group=settings.group.name,
            consume_type="CONSUME_POP",
            subscriptions=[
                _subscription_of(entry, self._clock.wall_ms()) for entry in settings.subscriptions
            ],
        )
        self._said(client, _heartbeat_of(client, consumers=[group]))

    def refresh(self, client: GrpcClient) -> None:
        """Notes that a client is still there."""
        if client.groups is not None:
            self._enrol(client, client.groups)

    def cannot_be_asked(self, client: GrpcClient) -> None:
        """Takes note that there is no way any more to ask a client something."""
        if client.groups is not None and client.groups.producers:
            self._clients.connection_lost(cast("Connection", client))
            client.groups = None

    def _said(self, client: GrpcClient, groups: HeartbeatData) -> None:
        if client.client_id:
            self._enrol(client, groups)
            client.groups = groups

    def _enrol(self, client: GrpcClient, groups: HeartbeatData) -> None:
        identity = ClientIdentity(
            connection_id=client.id,
            client_id=client.client_id,
            address=join_address(client.peer_host, client.peer_port),
            language=client.language if client.language in LANGUAGES else "OTHER",
            version=PROTOCOL_VERSION,
        )
        self._clients.enrol(cast("Connection", client), identity, groups)


def _heartbeat_of(
    client: GrpcClient,
    *,
    producers: Sequence[str] = (),
    consumers: Sequence[ConsumerData] = (),
    is_complete: bool = True,
) -> HeartbeatData:
    return HeartbeatData(
        client_id=client.client_id,
        producers=list(producers),
        consumers=list(consumers),
        without_subscriptions=not is_complete,
    )


def _subscription_of(entry: pb.SubscriptionEntry, version: int) -> SubscriptionData:
    filter_ = entry.expression
    return SubscriptionData(
        topic=topic_name(entry.topic),
        expression=filter_.expression or "*",
        expression_type=tags.SQL if filter_.type == FilterType.SQL else tags.TAG,
        version=version,
    )
