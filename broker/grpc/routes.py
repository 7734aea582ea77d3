"""Handler for QueryRoute, and selection of the endpoints given to 5.x clients.

Every replica of a broker group accepts every call, so a client gets all their addresses, leader
first, and fails over by itself. Clients reconnect when the list changes, so its order depends only
on which replica leads.

Some clients cannot use several addresses, and no client accepts host names in a list. In these
cases the route contains the client's access point: the address that it was configured with. That
address is known to be reachable and may be a load balancer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_address
from typing import Final, NamedTuple

import msgspec

from broker.context import BrokerContext
from broker.grpc.authorization import TOPIC_IN_USE
from broker.grpc.heartbeats import OK
from broker.grpc.message_types import accepted_types
from broker.grpc.message_validation import topic_name
from broker.grpc.service import ServiceCall, rpc
from broker.grpc.topic_locations import TopicLocation, TopicLocator
from broker.topics.auto_creation import AutoCreator
from dledger.codes import AUTO_CREATE_TOPIC, Permission, RequestCode, ResponseCode
from dledger.errors import (
    BrokerResponseError,
    NotLeaderError,
    PermissionDeniedError,
    TopicNotFoundError,
)
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import AddressScheme, QueuePermission
from dledger.model import TopicConfig
from dledger.net.addresses import split_address
from dledger.remoting.bodies.config_tables import decode_topic_config
from dledger.remoting.headers import GetTopicConfigHeader

# Clients that support several addresses, by the language name in their calls.
_MULTI_ADDRESS_LANGUAGES: Final = frozenset({"CPP", "GO", "JAVA", "PYTHON", "RUST"})
# With TLS, this client matches the whole address list against the certificate as one name.
_SINGLE_TLS_ADDRESS_LANGUAGE: Final = "PYTHON"

HostPort = tuple[str, int]


class RouteRequester(NamedTuple):
    """The client that requests a route.

    Attributes:
        language: The language name that the client sent.
        host: The client's address.
        access_point: The endpoints that the client was configured with.
        is_private: Whether the connection uses TLS.
    """

    language: str
    host: str
    access_point: pb.Endpoints
    is_private: bool = False


def endpoints(
    addresses: Mapping[int, str], requester: RouteRequester, *, is_own_group: bool
) -> pb.Endpoints | None:
    """Return the endpoints of a broker group for a client, or None if there are none.

    Args:
        addresses: The replicas' gRPC addresses by broker id; 0 is the leader.
        requester: The requesting client.
        is_own_group: Whether this replica belongs to the broker group.
    """
    found = [split_address(addresses[broker_id]) for broker_id in sorted(addresses)]
    host_ports = [host_port for host_port in found if host_port is not None]
    if not host_ports:
        return None
    if _can_use(host_ports, requester):
        return _endpoints(host_ports)
    if is_own_group and requester.access_point.addresses:
        return requester.access_point
    return _endpoints(host_ports[:1])


def _can_use(host_ports: Sequence[HostPort], requester: RouteRequester) -> bool:
    if len(host_ports) > 1 and (
        requester.language not in _MULTI_ADDRESS_LANGUAGES
        or (requester.is_private and requester.language == _SINGLE_TLS_ADDRESS_LANGUAGE)
    ):
        return False
    schemes = {scheme_of(host) for host, _ in host_ports}
    if len(schemes) > 1 or AddressScheme.DOMAIN_NAME in schemes:
        return False
    # A loopback address would lead a remote client to its own machine.
    return _is_loopback(requester.host) or not any(_is_loopback(host) for host, _ in host_ports)


def scheme_of(host: str) -> AddressScheme:
    """Return the address scheme of a host: IPv4, IPv6 or domain name."""
    try:
        version = ip_address(host).version
    except ValueError:
        return AddressScheme.DOMAIN_NAME
    return AddressScheme.IPV6 if version == 6 else AddressScheme.IPV4


def _endpoints(host_ports: Sequence[HostPort]) -> pb.Endpoints:
    scheme = scheme_of(host_ports[0][0])
    # Clients join host and port with a colon, so an IPv6 host needs brackets.
    form = "[{}]" if scheme == AddressScheme.IPV6 else "{}"
    return pb.Endpoints(
        scheme=scheme,
        addresses=[pb.Address(host=form.format(host), port=port) for host, port in host_ports],
    )


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


# Clients fail to start if the route has no queues, so wait this long for an election.
ELECTION_S: Final = 2.0
_LEADER_POLL_S: Final = 0.05
_READ, _WRITE = int(Permission.READ), int(Permission.WRITE)


class GrpcRouteHandlers:
    """Handler for QueryRoute."""

    def __init__(self, context: BrokerContext, creator: AutoCreator, groups: TopicLocator) -> None:
        self._context = context
        self._creator = creator
        self._groups = groups

    @rpc("QueryRoute", pb.QueryRouteRequest, pb.QueryRouteResponse, requires=[TOPIC_IN_USE])
    async def query(self, call: ServiceCall, request: pb.QueryRouteRequest) -> None:
        """Respond with the topic's available queues."""
        queues = await self.queues(call, request.topic, request.endpoints)
        call.reply(pb.QueryRouteResponse(status=OK, message_queues=queues))

    async def queues(
        self, call: ServiceCall, topic: pb.Resource, access_point: pb.Endpoints
    ) -> list[pb.MessageQueue]:
        """Return a topic's available queues, at least one, in a stable order.

        Args:
            call: The current call.
            topic: The topic as the client names it.
            access_point: The endpoints that the client was configured with.

        Raises:
            CallRefusedError: The topic name is invalid.
            TopicNotFoundError: The topic does not exist, and a send would not create it.
            PermissionDeniedError: The topic is neither readable nor writable.
            NotLeaderError: The topic's only broker group elected no leader within `ELECTION_S`.
        """
        name = topic_name(topic)
        settings = await self._settings(call, name)
        locations = await self._groups.others(name, settings)
        if settings is None and not locations:
            settings = self._auto_created_config(name)
        if settings is not None:
            if await self._has_leader():
                locations.append(await self._groups.own(settings))
            elif not locations:
                raise NotLeaderError(None, self._context.raft.term)
        if any(each.topic.is_lite for each in locations):
            # A forgotten broker group can return with a former parent of this name.
            locations = [each for each in locations if each.topic.permission & _WRITE] or locations
        own_name = self._context.config.broker_name
        client = call.client
        requester = RouteRequester(
            client.language, client.peer_host, access_point, client.is_private
        )
        order = self._groups.order(name)
        if order and locations:
            locations = await self._ordered(locations, order)
        queues: list[pb.MessageQueue] = []
        for location in sorted(locations):
            broker_endpoints = endpoints(
                location.addresses, requester, is_own_group=location.broker_name == own_name
            )
            if broker_endpoints is not None:
                queues.extend(_queues_of(location, topic, broker_endpoints))
        if not queues:
            raise PermissionDeniedError(f"topic {name} can be neither written nor read")
        return queues

    async def _ordered(
        self, locations: Sequence[TopicLocation], order: Mapping[str, int]
    ) -> list[TopicLocation]:
        """Return the locations of an order topic, with exactly the fixed queues writable.

        Clients map a message group to a position in the list of writable queues. A broker group
        without a leader therefore stays in the list. If its address is unknown, no queue is
        writable, because a shorter list would move keys.
        """
        found = {location.broker_name: location for location in locations}
        model = locations[0].topic
        for broker_name in sorted(order.keys() - found.keys()):
            addresses = await self._groups.last_addresses(model.name, broker_name)
            if not addresses:
                return [_with_write_count(location, 0) for location in locations]
            unreadable = msgspec.structs.replace(model, read_queue_count=0)
            found[broker_name] = TopicLocation(broker_name, unreadable, addresses)
        return [_with_write_count(location, order.get(name, 0)) for name, location in found.items()]

    async def _settings(self, call: ServiceCall, name: str) -> TopicConfig | None:
        """Return a topic's configuration in this broker group, or None if it has none."""
        topic = self._context.store.topic(name)
        if topic is not None or self._context.raft.is_serving:
            return topic
        try:  # the leader may have a new topic that this follower has not applied yet
            header = GetTopicConfigHeader(topic=name)
            response = await call.request(RequestCode.GET_TOPIC_CONFIG, header)
        except BrokerResponseError as error:
            if error.code == ResponseCode.TOPIC_NOT_EXIST:
                return None
            raise
        return decode_topic_config(b"".join(response.pieces))

    def _auto_created_config(self, name: str) -> TopicConfig:
        """Return the configuration that a topic would get if a send created it."""
        template = self._creator.template(AUTO_CREATE_TOPIC)
        if template is None or self._context.is_system_topic(name):
            raise TopicNotFoundError(f"topic {name} does not exist; create it first")
        count = template.write_queue_count
        return TopicConfig(
            name=name,
            read_queue_count=count,
            write_queue_count=count,
            permission=template.permission,
        )

    async def _has_leader(self) -> bool:
        """Return whether this broker group has a leader, waiting up to `ELECTION_S`."""
        raft = self._context.raft
        for _ in range(int(ELECTION_S / _LEADER_POLL_S)):
            if raft.leader_id is not None:
                return True
            await asyncio.sleep(_LEADER_POLL_S)
        return raft.leader_id is not None


def _with_write_count(location: TopicLocation, count: int) -> TopicLocation:
    topic = location.topic
    changed = msgspec.structs.replace(
        topic, write_queue_count=count, permission=topic.permission | _WRITE
    )
    return location._replace(topic=changed)


def _queues_of(
    location: TopicLocation, topic: pb.Resource, broker_endpoints: pb.Endpoints
) -> Iterator[pb.MessageQueue]:
    settings = location.topic
    readable = settings.read_queue_count if settings.permission & _READ else 0
    writable = settings.write_queue_count if settings.permission & _WRITE else 0
    # Some clients ignore the permission, so omit queues that are neither readable nor writable.
    for queue_id in range(max(readable, writable)):
        if queue_id >= writable:
            permission = QueuePermission.READ
        elif queue_id >= readable:
            permission = QueuePermission.WRITE
        else:
            permission = QueuePermission.READ_WRITE
        yield pb.MessageQueue(
            topic=topic,
            id=queue_id,
            permission=permission,
            broker=pb.Broker(name=location.broker_name, id=0, endpoints=broker_endpoints),
            accept_message_types=accepted_types(settings),
        )
