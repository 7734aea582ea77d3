"""Construction of the gRPC service, on the first gRPC connection."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import cast

from google.protobuf.message import Message

from broker.cluster.peer_status import PeerQuestions
from broker.grpc.ack import Acknowledging
from broker.grpc.authorization import Access, user_of
from broker.grpc.clients import ClientTable, GrpcClient
from broker.grpc.health import DESCRIPTION, HealthService
from broker.grpc.heartbeats import Membership
from broker.grpc.lease_renewal import Renewal
from broker.grpc.listener import SERVICE_NAME
from broker.grpc.offsets import Offsets
from broker.grpc.receive import Receiving
from broker.grpc.reflection import Method, ReflectionService, describe
from broker.grpc.routes import Routes
from broker.grpc.send import Sending
from broker.grpc.service import TELEMETRY, GrpcService, Handle, called
from broker.grpc.telemetry import Telemetry
from broker.grpc.topic_locations import Groups
from broker.monitoring.health import Health
from broker.monitoring.metrics_server import always_ready
from broker.send.grpc_fast_path import LoneSends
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
    renewal = Renewal(context, services.holds, services.client)

    def lost(client: GrpcClient) -> None:
        connection_lost(cast("Connection", client))

    access = None if context.guard is None else Access(context.guard)
    table = ClientTable(lost, renewal.connection_lost)
    groups = Groups(context, services.client)
    routes = Routes(context, services.catalog, groups)
    membership = Membership(services.clients, table, renewal, context.clock)
    families = (
        routes,
        membership,
        Sending(context, LoneSends(context, services.intake, message_ids), groups),
        Receiving(context, services.pops, renewal, routes),
        Acknowledging(context, renewal),
        Offsets(context),
    )
    questions = PeerQuestions(services.client, context.address_of)
    ready = Health(context, questions).why_not_ready
    health = HealthService({"": always_ready, SERVICE_NAME: ready}, context.tasks)

    def admit(call: Call) -> None:
        if access is not None:
            access.admit(table.of(call, user_of(call.metadata)), call)

    reflection = ReflectionService([describe(SERVICE_NAME, _methods(families)), DESCRIPTION], admit)
    return GrpcService(
        families,
        Telemetry(context, membership, access),
        table,
        access,
        others={**health.methods, **reflection.methods},
        handle=handle,
        apply_answered=context.raft.apply_answered,
        tasks=context.tasks,
        on_fatal=context.on_fatal,
    )


def _methods(families: Iterable[object]) -> Iterator[Method]:
    """Yield the signatures of the served methods, for reflection."""
    for family in families:
        for each in called(type(family)):
            response = cast("type[Message]", each.response)
            # Exactly the streaming responses have a oneof named "content".
            is_stream = "content" in response.DESCRIPTOR.oneofs_by_name
            yield Method(each.name, each.request, response, answers_often=is_stream)
    yield Method(TELEMETRY, TelemetryCommand, TelemetryCommand, asks_often=True, answers_often=True)
