"""Lookup of a topic's broker groups and their gRPC addresses.

Nameservers know a topic's broker groups, but only the remoting addresses of their replicas. A
replica's gRPC address is read from its runtime info and cached.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from functools import partial
from typing import Final, NamedTuple

import msgspec

from broker.context import BrokerContext
from dledger.codes import Permission, RequestCode, ResponseCode
from dledger.errors import DLedgerError, NotFoundError
from dledger.model import TopicConfig
from dledger.remoting.bodies.config_tables import decode_topic_config
from dledger.remoting.bodies.lists import decode_kv_table
from dledger.remoting.bodies.routes import TopicRouteData, decode_topic_route, parse_order
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import Command
from dledger.remoting.error_responses import response_error
from dledger.remoting.headers import GetTopicConfigHeader
from dledger.remoting.nameserver_headers import GetRouteHeader
from dledger.remoting.staggered_requests import ask_in_turn

logger = logging.getLogger(__name__)

LEADER_ID: Final = 0
LOOKUP_TIMEOUT_S: Final = 0.5
REQUEST_S: Final = 3.0
CACHE_TTL_S: Final = 10.0
# Size of each cache. A full cache is cleared.
CACHE_ENTRIES_MAX: Final = 4096
_WRITE: Final = int(Permission.WRITE)


class TopicLocation(NamedTuple):
    """A broker group that hosts a topic.

    Attributes:
        broker_name: The name of the broker group.
        topic: The topic's configuration in that group.
        addresses: The replicas' gRPC addresses by broker id; 0 is the leader.
    """

    broker_name: str
    topic: TopicConfig
    addresses: Mapping[int, str]


class TopicLocator:
    """Locator of the broker groups that host a topic. Call on the event loop."""

    def __init__(self, context: BrokerContext, client: RemotingClient) -> None:
        self._context = context
        self._client = client
        self._nameservers = list(context.config.nameservers)
        self._routes: dict[str, TopicRouteData] = {}
        # By remoting address: the gRPC address and the time it was fetched.
        self._grpc_addresses: dict[str, tuple[str, float]] = {}
        self._lookups: dict[str, asyncio.Task[None]] = {}
        self._last_addresses: dict[str, Mapping[int, str]] = {}  # gRPC addresses by broker group

    async def own(self, topic: TopicConfig) -> TopicLocation:
        """Return a topic's location in this replica's broker group."""
        raft, config = self._context.raft, self._context.config
        if self._context.fence.refuses_sends:
            topic = msgspec.structs.replace(topic, permission=topic.permission & ~_WRITE)
        addresses = {
            LEADER_ID if member.id == raft.leader_id else member.number + 1: member.address
            for member in raft.configuration.members
            if member.id not in raft.configuration.standbys
        }
        return TopicLocation(
            config.broker_name, topic, await self._resolve_grpc_addresses(addresses)
        )

    async def others(self, name: str, topic: TopicConfig | None) -> list[TopicLocation]:
        """Return a topic's locations in other broker groups, sorted by group name.

        Args:
            name: The topic name.
            topic: The topic's configuration in this broker group, if it has one.
        """
        route = await self._route(name)
        if route is None:
            return []
        own_name = self._context.config.broker_name
        group_addresses = {group.broker_name: group.addresses for group in route.broker_datas}
        locations = []
        for queues in sorted(route.queue_datas, key=lambda data: data.broker_name):
            addresses = group_addresses.get(queues.broker_name, {})
            if queues.broker_name == own_name or LEADER_ID not in addresses:
                continue  # a broker group without a leader serves neither sends nor pops
            if topic is None:
                topic = await self._settings(name, addresses[LEADER_ID])
            settings = TopicConfig(
                name=name,
                read_queue_count=queues.read_queue_count,
                write_queue_count=queues.write_queue_count,
                permission=queues.permission,
                attributes=topic.attributes if topic is not None else {},
            )
            serving = await self._resolve_grpc_addresses(addresses)
            if serving:
                self._last_addresses[queues.broker_name] = serving
                locations.append(TopicLocation(queues.broker_name, settings, serving))
        return locations

    def order(self, name: str) -> dict[str, int]:
        """Return an order topic's fixed queue counts by broker group, as `others` last saw them.

        Raises:
            RemoteProtocolError: The order configuration is malformed.
        """
        route = self._routes.get(name)
        return {} if route is None else parse_order(route.order_topic_conf)

    async def last_addresses(self, name: str, broker_name: str) -> Mapping[int, str]:
        """Return any known gRPC addresses of a topic's broker group that has no leader."""
        route = self._routes.get(name)
        groups = {data.broker_name: data.addresses for data in route.broker_datas} if route else {}
        found = await self._resolve_grpc_addresses(groups.get(broker_name, {}))
        return found or self._last_addresses.get(broker_name, {})

    async def request(
        self,
        broker_name: str,
        topic: str,
        code: RequestCode,
        header: msgspec.Struct,
        body: bytes = b"",
    ) -> Command:
        """Send a request to the leader of another broker group that hosts `topic`.

        Raises:
            NotFoundError: The broker group is not in the topic's route or has no leader.
            BrokerResponseError: The request was refused.
            DLedgerError: No response arrived.
        """
        route = await self._route(topic)
        group_addresses = (
            {group.broker_name: group.addresses for group in route.broker_datas} if route else {}
        )
        address = group_addresses.get(broker_name, {}).get(LEADER_ID)
        if address is None:
            raise NotFoundError(f"no leader found for broker group {broker_name} of topic {topic}")
        response = await self._client.request(address, code, header, body, REQUEST_S)
        if response.code != ResponseCode.SUCCESS:
            raise response_error(response, address)
        return response

    async def _route(self, topic: str) -> TopicRouteData | None:
        """Fetch a topic's route. Return the cached route if no nameserver responds."""
        header = GetRouteHeader(topic=topic, own_addresses=True)
        code = RequestCode.GET_ROUTEINFO_BY_TOPIC
        request = partial(self._client.request, code=code, ext=header, timeout_s=LOOKUP_TIMEOUT_S)
        async with ask_in_turn(self._nameservers, request) as outcomes:
            async for nameserver, response in outcomes:
                try:
                    if isinstance(response, DLedgerError):
                        raise response
                    return self._record_route(nameserver, topic, response)
                except DLedgerError as error:
                    logger.debug(
                        "cannot fetch a topic's route from a nameserver: nameserver=%s reason=%s",
                        nameserver,
                        error,
                    )
        return self._routes.get(topic)

    def _record_route(
        self, nameserver: str, topic: str, response: Command
    ) -> TopicRouteData | None:
        """Cache and return the route in a response, and ask its nameserver first from now on.

        Raises:
            DLedgerError: The response is a refusal, or is malformed.
        """
        if response.code not in (ResponseCode.SUCCESS, ResponseCode.TOPIC_NOT_EXIST):
            raise response_error(response, nameserver)
        self._nameservers.sort(key=lambda address: address != nameserver)
        if response.code == ResponseCode.TOPIC_NOT_EXIST:
            self._routes.pop(topic, None)
            return None
        if len(self._routes) >= CACHE_ENTRIES_MAX:
            self._routes.clear()
        route = self._routes[topic] = decode_topic_route(response.body)
        return route

    async def _settings(self, topic: str, address: str) -> TopicConfig | None:
        """Fetch a topic's configuration from a broker, or return None on failure."""
        header = GetTopicConfigHeader(topic=topic)
        try:
            code = RequestCode.GET_TOPIC_CONFIG
            response = await self._client.request(address, code, header, timeout_s=LOOKUP_TIMEOUT_S)
            return decode_topic_config(response.body) if response.code == 0 else None
        except DLedgerError:
            return None

    # --- gRPC addresses of replicas ---

    async def _resolve_grpc_addresses(self, addresses: Mapping[int, str]) -> dict[int, str]:
        """Map remoting addresses to gRPC addresses, waiting only for uncached ones."""
        now_s = asyncio.get_running_loop().time()
        unknown = []
        for address in addresses.values():
            known = self._grpc_addresses.get(address)
            if address != self._context.address and (
                known is None or now_s > known[1] + CACHE_TTL_S
            ):
                lookup = self._lookups.get(address)
                if lookup is None:
                    name = f"grpc-address-{address}"
                    lookup = self._context.tasks.spawn(self._fetch_address(address), name)
                    self._lookups[address] = lookup
                if known is None:
                    unknown.append(lookup)
        if unknown:
            await asyncio.wait(unknown)
        found = {
            broker_id: self._grpc_address_of(address) for broker_id, address in addresses.items()
        }
        return {broker_id: address for broker_id, address in found.items() if address}

    def _grpc_address_of(self, address: str) -> str:
        if address == self._context.address:
            return self._context.grpc_address
        return self._grpc_addresses.get(address, ("", 0.0))[0]

    async def _fetch_address(self, address: str) -> None:
        served = self._grpc_address_of(address)  # keep the cached address if the request fails
        try:
            code = RequestCode.GET_BROKER_RUNTIME_INFO
            response = await self._client.request(address, code, timeout_s=LOOKUP_TIMEOUT_S)
            if response.code == ResponseCode.SUCCESS:
                served = decode_kv_table(response.body).get("grpcAddress", "")
        except DLedgerError as error:
            logger.debug(
                "cannot fetch another replica's gRPC address for a topic route: replica=%s "
                "reason=%s",
                address,
                error,
            )
        finally:
            del self._lookups[address]
        if len(self._grpc_addresses) >= CACHE_ENTRIES_MAX:
            self._grpc_addresses.clear()
        self._grpc_addresses[address] = (served, asyncio.get_running_loop().time())
