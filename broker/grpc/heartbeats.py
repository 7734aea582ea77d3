"""Handlers for Heartbeat and NotifyClientTermination, which register and unregister 5.x clients.

5.x clients are recorded in the same registry as remoting clients. They send their subscriptions and
the topics that they publish to in a Settings message on the Telemetry stream. That message may
arrive late or never; until then the broker knows only the contents of the heartbeat.

5.x producers do not name a producer group. The broker puts them in one producer group per topic,
named after the topic. The members receive the topic's transaction checks while their Telemetry
stream is open.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from broker.clients.heartbeats import ClientHandlers
from broker.consumers.client_registry import ClientIdentity
from broker.filters import tags
from broker.grpc.authorization import GROUP_IF_NAMED
from broker.grpc.client_adapters import ClientTable, GrpcClient
from broker.grpc.lease_renewal import LeaseReporter
from broker.grpc.message_validation import topic_name
from broker.grpc.service import ServiceCall, rpc
from broker.tasks import finish
from dledger.clock import Clock
from dledger.codes import PROTOCOL_VERSION, RequestCode
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import ClientType, Code, FilterType
from dledger.net.addresses import join_address
from dledger.remoting.bodies.clients import ConsumerData, HeartbeatData, SubscriptionData
from dledger.remoting.bodies.topic_groups import GroupMemberHeader
from dledger.remoting.commands import LANGUAGES
from dledger.remoting.server import Connection

OK = pb.Status(code=Code.OK, message="OK")
LITE_CONSUMERS = (ClientType.LITE_PUSH_CONSUMER, ClientType.LITE_SIMPLE_CONSUMER)
_PUSH_CONSUMERS = (ClientType.PUSH_CONSUMER, ClientType.LITE_PUSH_CONSUMER)


class GrpcHeartbeatHandlers:
    """Handlers that keep 5.x clients up to date in the client registry."""

    def __init__(
        self, clients: ClientHandlers, table: ClientTable, renewal: LeaseReporter, clock: Clock
    ) -> None:
        """Create the handlers.

        Args:
            clients: The broker's client registry.
            table: The connected gRPC clients.
            renewal: Renews the leases of live push consumers.
            clock: Source of subscription versions.
        """
        self._clients = clients
        self._clock = clock
        self._table = table
        self._renewal = renewal

    @rpc("Heartbeat", pb.HeartbeatRequest, pb.HeartbeatResponse, requires=[GROUP_IF_NAMED])
    def heartbeat(self, call: ServiceCall, request: pb.HeartbeatRequest) -> None:
        """Record a heartbeat. A call without a client id is only a connectivity probe."""
        client = call.client
        if client.client_id:
            if client.groups is None and request.group.name:
                # Register without subscriptions until its Settings arrive.
                group = ConsumerData(group=request.group.name, consume_type="CONSUME_POP")
                self._register(client, _heartbeat_of(client, consumers=[group], is_complete=False))
            else:
                self.refresh(client)
            _report(call, request.group.name, has_left=False)
            client.is_lite |= request.client_type in LITE_CONSUMERS
            is_push = request.client_type in _PUSH_CONSUMERS
            self._renewal.seen(client.client_id, call.call.connection, is_push=is_push)
        call.reply(pb.HeartbeatResponse(status=OK))

    @rpc(
        "NotifyClientTermination",
        pb.NotifyClientTerminationRequest,
        pb.NotifyClientTerminationResponse,
        requires=[GROUP_IF_NAMED],
    )
    def terminate(self, call: ServiceCall, request: pb.NotifyClientTerminationRequest) -> None:
        """Unregister a client."""
        self._renewal.left(call.client.client_id)
        _report(call, request.group.name, has_left=True)
        self._clients.on_client_closed(call.client.id)
        self._table.leave(call.client)
        call.reply(pb.NotifyClientTerminationResponse(status=OK))

    def publishes(self, client: GrpcClient, topics: Sequence[str]) -> None:
        """Register a client as a producer for `topics`.

        Raises:
            DLedgerError: A limit of the client registry is reached, or a topic name is invalid.
        """
        self._set_groups(client, _heartbeat_of(client, producers=topics))

    def subscribes(self, client: GrpcClient, settings: pb.Subscription) -> None:
        """Register a client as a member of its consumer group.

        Raises:
            DLedgerError: A limit of the client registry is reached, or a name or filter is invalid.
                Also raised if the consumer group requires identical subscriptions and the client's
                subscription differs from the other members'.
        """
        group = ConsumerData(
            group=settings.group.name,
            consume_type="CONSUME_POP",
            subscriptions=[
                _subscription_of(entry, self._clock.wall_ms()) for entry in settings.subscriptions
            ],
        )
        self._set_groups(client, _heartbeat_of(client, consumers=[group]))

    def refresh(self, client: GrpcClient) -> None:
        """Renew a client's registration."""
        if client.groups is not None:
            self._register(client, client.groups)

    def on_stream_closed(self, client: GrpcClient) -> None:
        """Unregister a producer that can no longer receive transaction checks."""
        if client.groups is not None and client.groups.producers:
            self._clients.on_connection_lost(client.id)
            client.groups = None

    def _set_groups(self, client: GrpcClient, groups: HeartbeatData) -> None:
        if client.client_id:
            self._register(client, groups)
            client.groups = groups

    def _register(self, client: GrpcClient, groups: HeartbeatData) -> None:
        identity = ClientIdentity(
            connection_id=client.id,
            client_id=client.client_id,
            address=join_address(client.peer_host, client.peer_port),
            language=client.language if client.language in LANGUAGES else "OTHER",
            version=PROTOCOL_VERSION,
        )
        finish(self._clients.register(cast("Connection", client), identity, groups))


def _report(call: ServiceCall, group: str, *, has_left: bool) -> None:
    """Tell the leader about a consumer, because it decides which filters are in use."""
    if group:
        header = GroupMemberHeader(group=group, client_id=call.client.client_id, has_left=has_left)
        call.submit(RequestCode.REPORT_GROUP_MEMBER, header, done=lambda _response: None)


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
