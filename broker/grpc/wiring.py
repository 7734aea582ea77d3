"""Construction of the gRPC service, on the first gRPC connection."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import cast

from google.protobuf.message import Message

from broker.cluster.peer_status import PeerStatusClient
from broker.grpc.ack import GrpcAckHandlers
from broker.grpc.authorization import CallAuthorizer, user_of
from broker.grpc.client_adapters import ClientTable, GrpcClient
from broker.grpc.health import DESCRIPTION, HealthService
from broker.grpc.heartbeats import GrpcHeartbeatHandlers
from broker.grpc.lease_renewal import LeaseReporter
from broker.grpc.listener import SERVICE_NAME
from broker.grpc.lite import GrpcLiteHandlers
from broker.grpc.offsets import GrpcOffsetHandlers
from broker.grpc.receive import GrpcReceiveHandlers
from broker.grpc.reflection import Method, ReflectionService, describe
from broker.grpc.remote_retries import RemoteRetries
from broker.grpc.routes import GrpcRouteHandlers
from broker.grpc.send import GrpcSendHandlers
from broker.grpc.service import TELEMETRY, GrpcService, Handle, rpc_declarations
from broker.grpc.telemetry import Telemetry
from broker.grpc.topic_locations import TopicLocator
from broker.monitoring.metrics_server import always_ready
from broker.monitoring.readiness import Health
from broker.send.grpc_fast_path import GrpcFastPath
from broker.wiring import Services
from dledger.errors import InvariantError
from dledger.grpc.calls import Call
from dledger.grpc.definitions_pb2 import TelemetryCommand
from dledger.remoting.server import Connection


def make_service(
    services: Services, *, handle: Handle, connection_lost: Callable[[Connection], None]
) -> GrpcService:
    """Build the gRPC service.

    Args:
        services: The broker components that the handlers use.
        handle: The dispatcher's entry point for remoting requests.
        connection_lost: Called for each lost client, as for a remoting connection.
    """
    context = services.context
    message_ids = context.appender.message_ids
    if message_ids is None:
        raise InvariantError("the appender has no message id table for deduplication")
    renewal = LeaseReporter(context, services.leases, services.client)

    def lost(client: GrpcClient) -> None:
        connection_lost(cast("Connection", client))

    access = None if context.authorizer is None else CallAuthorizer(context.authorizer)
    table = ClientTable(lost, renewal.connection_lost)
    groups = TopicLocator(context, services.client)
    routes = GrpcRouteHandlers(context, services.creator, groups)
    membership = GrpcHeartbeatHandlers(services.clients, table, renewal, context.clock)
    retries = RemoteRetries(context, services.other_groups)
    handler_objects = (
        routes,
        membership,
        GrpcSendHandlers(context, GrpcFastPath(context, services.encoder, message_ids), groups),
        GrpcReceiveHandlers(
            context, services.pops.polls, services.lite.polls, renewal, routes, retries
        ),
        GrpcLiteHandlers(context, groups),
        GrpcAckHandlers(context, renewal),
        GrpcOffsetHandlers(context),
    )
    peers = PeerStatusClient(services.client, context.address_of)
    ready = Health(context, peers).why_not_ready
    health = HealthService({"": always_ready, SERVICE_NAME: ready}, context.tasks)

    def admit(call: Call) -> None:
        if access is not None:
            access.admit(table.of(call, user_of(call.metadata)), call)

    reflection = ReflectionService(
        [describe(SERVICE_NAME, _methods(handler_objects)), DESCRIPTION], admit
    )
    return GrpcService(
        handler_objects,
        Telemetry(context, membership, access),
        table,
        access,
        others={**health.methods, **reflection.methods},
        handle=handle,
        apply_deferred=context.raft.apply_deferred,
        tasks=context.tasks,
        scheduler=context.scheduler,
        on_fatal=context.on_fatal,
    )


def _methods(handler_objects: Iterable[object]) -> Iterator[Method]:
    """Yield the signatures of the served methods, for reflection."""
    for handlers in handler_objects:
        for each in rpc_declarations(type(handlers)):
            response = cast("type[Message]", each.response)
            # Exactly the streaming responses have a oneof named "content".
            is_stream = "content" in response.DESCRIPTOR.oneofs_by_name
            yield Method(each.name, each.request, response, server_streaming=is_stream)
    yield Method(
        TELEMETRY, TelemetryCommand, TelemetryCommand, client_streaming=True, server_streaming=True
    )
