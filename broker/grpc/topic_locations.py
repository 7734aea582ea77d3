"""In which broker groups a topic is, and where these serve 5.x clients.

Nameservers know the groups of a topic and the addresses of their replicas for remoting clients.
Where a replica serves 5.x clients it says itself; it is asked now and then.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from typing import Final, NamedTuple

import msgspec

from broker.context import BrokerContext
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import DLedgerError, NotFoundError
from dledger.model import TopicConfig
from dledger.remoting.bodies import (
    TopicRouteData,
    decode_kv_table,
    decode_topic_config,
    decode_topic_route,
)
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import Command
from dledger.remoting.errors import response_error
from dledger.remoting.headers import GetTopicConfigHeader
from dledger.remoting.nameserver_headers import GetRouteHeader

logger = logging.getLogger(__name__)

LEADER_ID: Final = 0
ASK_S: Final = 0.5
REQUEST_S: Final = 3.0
FRESH_S: Final = 10.0
# What is remembered for when nobody answers; beyond it, everything is asked anew.
REMEMBERED_MAX: Final = 4096


class Holder(NamedTuple):
    """A broker group that holds a topic.

    Attributes:
        broker_name: The group.
        topic: Its settings of the topic.
        addresses: Where its replicas serve 5.x clients, by broker id; 0 leads.
    """

    broker_name: str
    topic: TopicConfig
    addresses: Mapping[int, str]


class Groups:
    """Finds the groups of topics. Loop only."""

    def __init__(self, context: BrokerContext, client: RemotingClient) -> None:
        self._context = context
        self._client = client
        self._nameservers = list(context.config.nameservers)
        self._routes: dict[str, TopicRouteData] = {}
        # By remoting address: where 5.x clients are served, and when that was asked.
        self._served: dict[str, tuple[str, float]] = {}
        self._asked: dict[str, asyncio.Task[None]] = {}

    async def own(self, topic: TopicConfig) -> Holder:
        """Returns this replica's own group."""
        raft, config = self._context.raft, self._context.config
        addresses = {
            LEADER_ID if member.id == raft.leader_id else member.number + 1: member.address
            for member in raft.configuration.members
        }
        return Holder(config.broker_name, topic, await self._serving(addresses))

    async def others(self, name: str, topic: TopicConfig | None) -> list[Holder]:
        """Returns the other groups that hold a topic, by name.

        Args:
            name: The topic.
            topic: Its settings in this group, None if it is not here.
        """
        route = await self._route(name)
        if route is None:
            return []
        own_name = self._context.config.broker_name
        places = {group.broker_name: group.addresses for group in route.broker_datas}
        holders = []
        for queues in sorted(route.queue_datas, key=lambda data: data.broker_name):
            addresses = places.get(queues.broker_name, {})
            if queues.broker_name == own_name or LEADER_ID not in addresses:
                continue  # nobody can send to a group without a leader, nor pop
            if topic is None:
                topic = await self._settings(name, addresses[LEADER_ID])
            settings = TopicConfig(
                name=name,
                read_queue_count=queues.read_queue_count,
                write_queue_count=queues.write_queue_count,
                permission=queues.permission,
                attributes=topic.attributes if topic is not None else {},
            )
            serving = await self._serving(addresses)
            if serving:
                holders.append(Holder(queues.broker_name, settings, serving))
        return holders

    async def request(
        self, broker_name: str, topic: str, code: RequestCode, header: msgspec.Struct
    ) -> Command:
        """Asks another group that holds a topic for something.

        Raises:
            NotFoundError: There is no such group, or it has no leader.
            BrokerResponseError: It refused.
            DLedgerError: It did not answer.
        """
        route = await self._route(topic)
        places = (
            {group.broker_name: group.addresses for group in route.broker_datas} if route else {}
        )
        address = places.get(broker_name, {}).get(LEADER_ID)
        if address is None:
            raise NotFoundError(f"no broker group {broker_name} with topic {topic} is there")
        answer = await self._client.request(address, code, header, timeout_s=REQUEST_S)
        if answer.code != ResponseCode.SUCCESS:
            raise response_error(answer, address)
        return answer

    async def _route(self, topic: str) -> TopicRouteData | None:
        """Returns what a nameserver says of a topic, or said last if none answers."""
        header = GetRouteHeader(topic=topic, own_addresses=True)
        for nameserver in list(self._nameservers):
            try:
                answer = await self._client.request(
                    nameserver, RequestCode.GET_ROUTEINFO_BY_TOPIC, header, timeout_s=ASK_S
                )
                if answer.code == ResponseCode.TOPIC_NOT_EXIST:
                    self._routes.pop(topic, None)
                    return None
                if answer.code == ResponseCode.SUCCESS:
                    if len(self._routes) >= REMEMBERED_MAX:
                        self._routes.clear()
                    route = self._routes[topic] = decode_topic_route(answer.body)
                    return route
            except DLedgerError as error:
                logger.debug("no route: nameserver=%s reason=%s", nameserver, error)
                self._nameservers.remove(nameserver)  # the next one is asked first from now on
                self._nameservers.append(nameserver)
        return self._routes.get(topic)

    async def _settings(self, topic: str, address: str) -> TopicConfig | None:
        """Asks a broker for its settings of a topic."""
        header = GetTopicConfigHeader(topic=topic)
        try:
            code = RequestCode.GET_TOPIC_CONFIG
            answer = await self._client.request(address, code, header, timeout_s=ASK_S)
            return decode_topic_config(answer.body) if answer.code == 0 else None
        except DLedgerError:
            return None

    # --- where replicas serve 5.x clients ---

    async def _serving(self, addresses: Mapping[int, str]) -> dict[int, str]:
        """Returns where replicas serve 5.x clients; waits only for those never asked before."""
        now_s = asyncio.get_running_loop().time()
        unknown = []
        for address in addresses.values():
            known = self._served.get(address)
            if address != self._context.address and (known is None or now_s > known[1] + FRESH_S):
                asked = self._asked.get(address)
                if asked is None:
                    name = f"grpc-address-{address}"
                    asked = self._context.tasks.spawn(self._ask(address), name)
                    self._asked[address] = asked
                if known is None:
                    unknown.append(asked)
        if unknown:
            await asyncio.wait(unknown)
        found = {broker_id: self._served_at(address) for broker_id, address in addresses.items()}
        return {broker_id: address for broker_id, address in found.items() if address}

    def _served_at(self, address: str) -> str:
        if address == self._context.address:
            return self._context.grpc_address
        return self._served.get(address, ("", 0.0))[0]

    async def _ask(self, address: str) -> None:
        served = self._served_at(address)  # one that does not answer is where it was
        try:
            code = RequestCode.GET_BROKER_RUNTIME_INFO
            answer = await self._client.request(address, code, timeout_s=ASK_S)
            if answer.code == ResponseCode.SUCCESS:
                served = decode_kv_table(answer.body).get("grpcAddress", "")
        except DLedgerError as error:
            logger.debug("cannot tell 5.x clients an address: replica=%s reason=%s", address, error)
        finally:
            del self._asked[address]
        if len(self._served) >= REMEMBERED_MAX:
            self._served.clear()
        self._served[address] = (served, asyncio.get_running_loop().time())
