"""QueryRoute: where a topic's queues are, and what they take.

Which addresses a 5.x client is sent to. Pure.

All replicas of a group take all calls, so a client gets them all, the leader first: when one dies
it goes on with the next by itself. What is equal must look equal, or clients begin anew: the order
depends on nothing but who leads.

Not every client can use several addresses, and nobody who reads a list may find names in it. They
are sent back the way they came, which is one that they can go, and which may lead over a balancer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_address
from typing import Final, NamedTuple

from broker import names
from broker.context import BrokerContext
from broker.grpc.authorization import TOPIC_IN_USE
from broker.grpc.heartbeats import OK
from broker.grpc.message_types import accepted_types
from broker.grpc.resources import topic_name
from broker.grpc.service import ServiceCall, rpc
from broker.grpc.topic_locations import Groups, Holder
from broker.topics.catalog import Catalog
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
from dledger.remoting.bodies import decode_topic_config
from dledger.remoting.headers import GetTopicConfigHeader

# As they call themselves in their calls: C++, Go, Java, Python and Rust.
_READ_SEVERAL: Final = frozenset({"CPP", "GO", "JAVA", "PYTHON", "RUST"})
# In TLS this one looks for the whole list, as if it were one name, in the certificate.
_CHECK_ONE: Final = "PYTHON"

Place = tuple[str, int]


class Visitor(NamedTuple):
    """Who asks for a way.

    Attributes:
        language: As the client calls its own.
        host: Where it calls from.
        access_point: Whom its user has told it to ask.
        is_private: Whether it speaks TLS.
    """

    language: str
    host: str
    access_point: pb.Endpoints
    is_private: bool = False


def endpoints(
    addresses: Mapping[int, str], visitor: Visitor, *, is_own_group: bool
) -> pb.Endpoints | None:
    """Returns the way to a broker group, None if it has none.

    Args:
        addresses: Of the replicas' listeners, by broker id: 0 leads.
        visitor: Who asks.
        is_own_group: Whether it is the group of the replica that is asked.
    """
    found = [split_address(addresses[broker_id]) for broker_id in sorted(addresses)]
    places = [place for place in found if place is not None]
    if not places:
        return None
    if _can_use(places, visitor):
        return _endpoints(places)
    if is_own_group and visitor.access_point.addresses:
        return visitor.access_point
    return _endpoints(places[:1])


def _can_use(places: Sequence[Place], visitor: Visitor) -> bool:
    if len(places) > 1 and (
        visitor.language not in _READ_SEVERAL
        or (visitor.is_private and visitor.language == _CHECK_ONE)
    ):
        return False
    schemes = {scheme_of(host) for host, _ in places}
    if len(schemes) > 1 or AddressScheme.DOMAIN_NAME in schemes:
        return False
    # Whoever calls from elsewhere finds itself at such an address.
    return _is_loopback(visitor.host) or not any(_is_loopback(host) for host, _ in places)


def scheme_of(host: str) -> AddressScheme:
    """Returns what a host is."""
    try:
        version = ip_address(host).version
    except ValueError:
        return AddressScheme.DOMAIN_NAME
    return AddressScheme.IPV6 if version == 6 else AddressScheme.IPV4


def _endpoints(places: Sequence[Place]) -> pb.Endpoints:
    scheme = scheme_of(places[0][0])
    # Clients put a colon between host and port, whatever the host is.
    form = "[{}]" if scheme == AddressScheme.IPV6 else "{}"
    return pb.Endpoints(
        scheme=scheme,
        addresses=[pb.Address(host=form.format(host), port=port) for host, port in places],
    )


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


# Clients do not start without queues in the answer, so an election is worth waiting for.
ELECTION_S: Final = 2.0
_LOOK_S: Final = 0.05
_READ, _WRITE = int(Permission.READ), int(Permission.WRITE)


class Routes:
    """Tells clients where to go."""

    def __init__(self, context: BrokerContext, catalog: Catalog, groups: Groups) -> None:
        self._context = context
        self._catalog = catalog
        self._groups = groups

    @rpc("QueryRoute", pb.QueryRouteRequest, pb.QueryRouteResponse, needs=[TOPIC_IN_USE])
    async def query(self, call: ServiceCall, request: pb.QueryRouteRequest) -> None:
        """Answers with the queues that can be used now."""
        queues = await self.queues(call, request.topic, request.endpoints)
        call.reply(pb.QueryRouteResponse(status=OK, message_queues=queues))

    async def queues(
        self, call: ServiceCall, topic: pb.Resource, access_point: pb.Endpoints
    ) -> list[pb.MessageQueue]:
        """Returns the queues of a topic that can be used now, at least one, in a stable order.

        Args:
            call: Who asks.
            topic: As the client calls it.
            access_point: Whom the client's user has told it to ask.

        Raises:
            CallRefusedError: It is no name of a topic.
            TopicNotFoundError: There is no such topic, and a send would not create it.
            PermissionDeniedError: Nobody may use it.
            NotLeaderError: Its only broker group has no leader, for longer than an election takes.
        """
        name = topic_name(topic)
        settings = await self._settings(call, name)
        holders = await self._groups.others(name, settings)
        if settings is None and not holders:
            settings = self._future(name)
        if settings is not None:
            if await self._has_leader():
                holders.append(await self._groups.own(settings))
            elif not holders:
                raise NotLeaderError(None, self._context.raft.term)
        own_name = self._context.config.broker_name
        client = call.client
        visitor = Visitor(client.language, client.peer_host, access_point, client.is_private)
        queues: list[pb.MessageQueue] = []
        for holder in sorted(holders):
            way = endpoints(holder.addresses, visitor, is_own_group=holder.broker_name == own_name)
            if way is not None:
                queues.extend(_queues_of(holder, topic, way))
        if not queues:
            raise PermissionDeniedError(f"topic {name} can be neither written nor read")
        return queues

    async def _settings(self, call: ServiceCall, name: str) -> TopicConfig | None:
        """Returns this group's settings of a topic, None if it is not here."""
        topic = self._context.store.topic(name)
        if topic is not None or self._context.raft.is_serving:
            return topic
        try:  # the leader may know one that is younger than what this replica has heard
            header = GetTopicConfigHeader(topic=name)
            answer = await call.request(RequestCode.GET_TOPIC_CONFIG, header)
        except BrokerResponseError as error:
            if error.code == ResponseCode.TOPIC_NOT_EXIST:
                return None
            raise
        return decode_topic_config(b"".join(answer.pieces))

    def _future(self, name: str) -> TopicConfig:
        """Returns how a topic will be that the first send creates."""
        config = self._context.config
        template = self._catalog.template(AUTO_CREATE_TOPIC)
        if template is None or names.is_system_topic(
            name, cluster_name=config.cluster_name, broker_name=config.broker_name
        ):
            raise TopicNotFoundError(f"topic {name} does not exist; create it first")
        count = template.write_queue_count
        return TopicConfig(
            name=name,
            read_queue_count=count,
            write_queue_count=count,
            permission=template.permission,
        )

    async def _has_leader(self) -> bool:
        """Whether this group has a leader, now or soon."""
        raft = self._context.raft
        for _ in range(int(ELECTION_S / _LOOK_S)):
            if raft.leader_id is not None:
                return True
            await asyncio.sleep(_LOOK_S)
        return raft.leader_id is not None


def _queues_of(holder: Holder, topic: pb.Resource, way: pb.Endpoints) -> Iterator[pb.MessageQueue]:
    settings = holder.topic
    readable = settings.read_queue_count if settings.permission & _READ else 0
    writable = settings.write_queue_count if settings.permission & _WRITE else 0
    # Some clients do not look at the permission, so there are no queues without any.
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
            broker=pb.Broker(name=holder.broker_name, id=0, endpoints=way),
            accept_message_types=accepted_types(settings),
        )
