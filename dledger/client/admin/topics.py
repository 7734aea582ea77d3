"""The part of the admin client that is about topics."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

import msgspec

from dledger.client.admin.requests import Asking
from dledger.client.admin.topology import Topology
from dledger.client.cluster.fan_out import everywhere
from dledger.client.cluster.routes import TopicRoute
from dledger.client.consumer.offsets import Offsets
from dledger.client.results import QueueBounds, TopicDescription
from dledger.codes import Permission, RequestCode, ResponseCode
from dledger.errors import (
    BrokerResponseError,
    RouteNotFoundError,
    TopicNotFoundError,
)
from dledger.message import (
    validate_topic,
)
from dledger.model import MessageQueue, TopicConfig
from dledger.remoting.admin_headers import topic_header
from dledger.remoting.bodies import (
    decode_topic_config,
    decode_topic_list,
    decode_topic_table,
)
from dledger.remoting.headers import (
    DeleteTopicHeader,
    GetTopicConfigHeader,
)
from dledger.remoting.nameserver_headers import DeleteTopicInNameserverHeader

_COUNTS = ("read_queue_count", "write_queue_count")
_VISIBLE_S = 5.0  # how long a new topic may take to show in the nameservers


class TopicAdmin(Asking):
    """Manages topics."""

    _offsets: Offsets

    async def create_topic(
        self,
        name: str,
        *,
        queue_count: int | None = None,
        permission: int | None = None,
        broker_names: Sequence[str] | None = None,
        wait_visible: bool = True,
    ) -> None:
        """Creates a topic, or changes what is given of an existing one and nothing else.

        Args:
            name: The topic.
            queue_count: Queues to write and read, in each broker group; 4 for a new topic. A queue
                that goes away is written no more, and read until every group has consumed it.
            permission: 2 write, 4 read, 6 both; 6 for a new topic.
            broker_names: Groups to create it in; by default all.
            wait_visible: Return only when a nameserver shows it in all these groups, so that a
                send finds every queue; after 5 s in any case.

        Durability:
            On return the topic is committed by a majority of each group.
        """
        validate_topic(name)
        groups = await self._groups(broker_names)
        known = await self._configs(name, groups)
        model = next(iter(known.values()), TopicConfig(name=name))
        given = {
            **({} if queue_count is None else dict.fromkeys(_COUNTS, queue_count)),
            **({} if permission is None else {"permission": permission}),
        }
        configs = {
            group: msgspec.structs.replace(known.get(group, model), **given) for group in groups
        }

        async def create(group: str) -> None:
            if given or group not in known:
                await self._session.call_leader(
                    group, RequestCode.UPDATE_AND_CREATE_TOPIC, topic_header(configs[group])
                )

        await everywhere(groups, create)
        if wait_visible:
            await self._wait_visible(name, configs)

    async def update_topic(self, config: TopicConfig) -> None:
        """Changes all settings of a topic, in all broker groups that have it."""
        groups = await self.topic(config.name)
        await self._tell(groups, RequestCode.UPDATE_AND_CREATE_TOPIC, topic_header(config))

    async def delete_topic(self, name: str) -> None:
        """Deletes a topic with its messages, everywhere. Deleting none is no error."""

        async def delete(group: str) -> None:
            try:
                await self._session.call_leader(
                    group, RequestCode.DELETE_TOPIC_IN_BROKER, DeleteTopicHeader(topic=name)
                )
            except BrokerResponseError as error:
                if error.code != ResponseCode.TOPIC_NOT_EXIST:
                    raise

        await everywhere(await self._groups(None), delete)
        header = DeleteTopicInNameserverHeader(topic=name)
        try:
            await self._session.every_nameserver(RequestCode.DELETE_TOPIC_IN_NAMESRV, header)
        except BrokerResponseError as error:
            # Only the cluster's own user may; for others the brokers tell them, a little later.
            if error.code != ResponseCode.NO_PERMISSION:
                raise
        self._session.routes.forget(name)

    async def topics(self) -> list[str]:
        """Returns the names of all topics a nameserver knows, sorted."""
        response = await self._session.ask_nameserver(
            RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER
        )
        return sorted(decode_topic_list(response.body).topics)

    async def topic(self, name: str) -> dict[str, TopicConfig]:
        """Returns a topic's settings by broker group.

        Raises:
            TopicNotFoundError: (definite) No group has it.
        """
        found = await self._configs(name, await self._groups(None))
        if not found:
            raise TopicNotFoundError(f"no broker has topic {name}")
        return found

    async def describe_topics(self) -> list[TopicDescription]:
        """Returns all topics of all groups, by name and group."""
        described: list[TopicDescription] = []
        for group in await self._groups(None):
            response = await self._session.call_leader(group, RequestCode.GET_ALL_TOPIC_CONFIG)
            described += [
                TopicDescription(
                    topic.name,
                    group,
                    topic.read_queue_count,
                    topic.write_queue_count,
                    topic.permission,
                )
                for topic in decode_topic_table(response.body).topics.values()
            ]
        return sorted(described, key=lambda topic: (topic.name, topic.broker_name))

    async def queues(self, topic: str) -> list[MessageQueue]:
        """Returns a topic's readable queues, sorted.

        Raises:
            RouteNotFoundError: (definite) No nameserver knows the topic.
        """
        route = await self._session.route(topic, refresh=True)
        return list(route.subscribe_queues)

    async def bounds(self, topic: str) -> list[QueueBounds]:
        """Returns the offsets each readable queue of a topic holds."""
        queues = await self.queues(topic)
        pairs = await asyncio.gather(
            *(
                asyncio.gather(self._offsets.minimum(queue), self._offsets.maximum(queue))
                for queue in queues
            )
        )
        return [
            QueueBounds(queue, offset_min, offset_max)
            for queue, (offset_min, offset_max) in zip(queues, pairs, strict=True)
        ]

    async def _configs(self, name: str, groups: Sequence[str]) -> dict[str, TopicConfig]:
        """Returns a topic's settings in those broker groups that have it."""
        found: dict[str, TopicConfig] = {}
        for group in groups:
            try:
                response = await self._session.call_leader(
                    group, RequestCode.GET_TOPIC_CONFIG, GetTopicConfigHeader(topic=name)
                )
            except BrokerResponseError as error:
                if error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:  # before 5.0
                    config = (await Topology(self._session).topics(group)).get(name)
                    found.update({} if config is None else {group: config})
                elif error.code != ResponseCode.TOPIC_NOT_EXIST:
                    raise
                continue
            found[group] = decode_topic_config(response.body)
        return found

    async def _wait_visible(self, topic: str, configs: Mapping[str, TopicConfig]) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _VISIBLE_S
        while loop.time() < deadline:
            try:
                route = await self._session.route(topic, refresh=True)
            except RouteNotFoundError:
                pass
            else:
                if all(_shows(route, group, config) for group, config in configs.items()):
                    return
            await asyncio.sleep(0.02)


def _shows(route: TopicRoute, group: str, config: TopicConfig) -> bool:
    """Whether a route has the queues that a broker group has of its topic."""
    if not config.permission & Permission.READ:
        return group in route.groups
    count = sum(queue.broker_name == group for queue in route.subscribe_queues)
    return count >= config.read_queue_count
