"""Placement of topics: extension to a new broker group, and fixed queue lists ("order topics")."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress

from msgspec.structs import replace

from dledger.attributes import claiming
from dledger.client.cluster.routes import parse_order
from dledger.client.cluster.session import ClientSession
from dledger.codes import EXT_COPY, ORDER_TOPIC_NAMESPACE, RequestCode, ResponseCode
from dledger.errors import BrokerResponseError, DLedgerError, InvalidParameterError
from dledger.message import validate_topic
from dledger.model import GroupConfig, TopicConfig
from dledger.remoting.admin_headers import topic_header
from dledger.remoting.bodies.config_tables import (
    decode_group_table,
    decode_topic_table,
    encode_group_config,
)
from dledger.remoting.headers import CreateTopicHeader, DeleteTopicHeader
from dledger.remoting.nameserver_headers import (
    DeleteKvConfigHeader,
    DeleteTopicInNameserverHeader,
    GetKvConfigHeader,
    GetKvConfigResponse,
    PutKvConfigHeader,
)

_QUEUES_MAX = 65_536


def header_with_attributes(config: TopicConfig) -> CreateTopicHeader:
    """Return the UPDATE_AND_CREATE_TOPIC header that also sets a topic's attributes."""
    # Older versions stored the sign with an attribute's name.
    added = (f"+{name.lstrip('+')}={value}" for name, value in config.attributes.items())
    return topic_header(config, ",".join(added))


async def delete_route(session: ClientSession, topic: str) -> None:
    """Have the nameservers and a session forget a topic that the brokers have deleted."""
    header = DeleteTopicInNameserverHeader(topic=topic)
    try:
        await session.request_all_nameservers(RequestCode.DELETE_TOPIC_IN_NAMESRV, header)
    except BrokerResponseError as error:
        # Only the cluster user may send this request. For other users, the brokers update the
        # nameservers shortly afterwards.
        if error.code != ResponseCode.NO_PERMISSION:
            raise
    session.routes.forget(topic)


class Topology:
    """Interface for placing topics in broker groups, from `AsyncAdmin.topology`.

    Methods raise the same errors as `AsyncAdmin`.
    """

    def __init__(self, session: ClientSession) -> None:
        self._session = session

    async def topics(self, broker_name: str) -> dict[str, TopicConfig]:
        """Return the topics of one broker group by name, including system topics."""
        response = await self._session.call_leader(broker_name, RequestCode.GET_ALL_TOPIC_CONFIG)
        return dict(decode_topic_table(response.body).topics)

    async def groups(self, broker_name: str) -> dict[str, GroupConfig]:
        """Return the consumer groups of one broker group by name."""
        code = RequestCode.GET_ALL_SUBSCRIPTION_GROUP_CONFIG
        response = await self._session.call_leader(broker_name, code)
        return dict(decode_group_table(response.body).groups)

    async def update(
        self, broker_name: str, config: TopicConfig, *, force: bool = False, is_copy: bool = False
    ) -> None:
        """Create or change a topic in one broker group. Its other attributes are kept.

        `force` is as for `AsyncAdmin.create_topic`. For `is_copy`, see `EXT_COPY`.
        """
        header = replace(header_with_attributes(config), force=force)
        if is_copy:
            header = replace(header, is_copy=True)
        await self._session.call_leader(broker_name, RequestCode.UPDATE_AND_CREATE_TOPIC, header)

    async def change(
        self, broker_name: str, config: TopicConfig, attributes: Mapping[str, str | None]
    ) -> None:
        """Like `update`, but set only the given attributes, or remove those that are `None`."""
        attributes = claiming(config.attributes, attributes)
        parts = (f"-{of}" if to is None else f"+{of}={to}" for of, to in attributes.items())
        header = topic_header(config, ",".join(parts))
        await self._session.call_leader(broker_name, RequestCode.UPDATE_AND_CREATE_TOPIC, header)

    async def delete(self, broker_name: str, topic: str) -> None:
        """Delete a topic with its messages in one broker group only."""
        header = DeleteTopicHeader(topic=topic)
        await self._session.call_leader(broker_name, RequestCode.DELETE_TOPIC_IN_BROKER, header)

    async def extend(self, broker_name: str, configs: Iterable[TopicConfig]) -> list[str]:
        """Create topics with their attributes in a broker group, leaving existing ones unchanged.

        Running clients see the new queues at their next route refresh, within 30 s by default.
        Unless the topic is an order topic, keys then map to different queues, so a message sent
        before the change may be consumed after a later message with the same key.

        Returns:
            The names of the created topics.

        Durability:
            On return, a majority of the broker group has committed the topics.
        """
        there = await self.topics(broker_name)
        missing = [config for config in configs if config.name not in there]
        for config in missing:
            await self.copy_topic(broker_name, config)
        return [config.name for config in missing]

    async def copy_topic(self, broker_name: str, config: TopicConfig) -> None:
        """Create one topic as `extend` does, in a broker group that is known to lack it."""
        count = config.read_queue_goal or config.read_queue_count
        header = header_with_attributes(replace(config, read_queue_count=count))
        await self._session.call_leader(
            broker_name, RequestCode.UPDATE_AND_CREATE_TOPIC, replace(header, is_copy=True)
        )

    async def extend_groups(
        self, broker_name: str, configs: Iterable[GroupConfig], *, is_copy: bool = False
    ) -> None:
        """Create or update consumer groups in one broker group. For `is_copy`, see `EXT_COPY`."""
        for config in configs:
            await self._session.call_leader(
                broker_name,
                RequestCode.UPDATE_AND_CREATE_SUBSCRIPTION_GROUP,
                {EXT_COPY: True} if is_copy else None,
                encode_group_config(config),
            )

    async def set_order(self, topic: str, queues: Mapping[str, int]) -> None:
        """Make a topic an order topic, whose keys always map to a fixed set of queues.

        This favors order over availability. While a broker group is down, sends with keys that map
        to its queues fail instead of going to other queues. Adding a broker group does not change
        the mapping.

        Args:
            topic: The topic's name.
            queues: Number of queues by broker group. If empty, the topic becomes an ordinary topic
                again.

        Raises:
            InvalidParameterError: A broker group name or a queue count is invalid, or the topic is
                a parent of lite topics. Nothing took effect.

        Durability:
            On return, every nameserver with a data directory has the setting on disk.
        """
        validate_topic(topic)
        if not queues:
            header = DeleteKvConfigHeader(namespace=ORDER_TOPIC_NAMESPACE, key=topic)
            await self._session.request_all_nameservers(RequestCode.DELETE_KV_CONFIG, header)
            return
        for name, count in queues.items():
            if not name or set(name) & set(":; ") or not 0 < count <= _QUEUES_MAX:
                raise InvalidParameterError(
                    f"invalid queue specification {name}:{count}: expected "
                    f"BROKER_GROUP:COUNT, with COUNT from 1 to {_QUEUES_MAX}"
                )
        if await self._is_lite(topic):
            raise InvalidParameterError(
                f"topic {topic} is a parent of lite topics: each of them is ordered already"
            )
        value = ";".join(f"{name}:{count}" for name, count in queues.items())
        await self._session.request_all_nameservers(
            RequestCode.PUT_KV_CONFIG,
            PutKvConfigHeader(namespace=ORDER_TOPIC_NAMESPACE, key=topic, value=value),
        )

    async def _is_lite(self, topic: str) -> bool:
        # Queues may be pinned before the topic exists, and while its broker groups are down.
        with suppress(DLedgerError):
            queues = (await self._session.route(topic, refresh=True)).subscribe_queues
            if len(queues) == 1:
                config = (await self.topics(queues[0].broker_name)).get(topic)
                return config is not None and config.is_lite
        return False

    async def order(self, topic: str) -> dict[str, int]:
        """Return the queue counts that `set_order` fixed, by broker group; empty if none."""
        header = GetKvConfigHeader(namespace=ORDER_TOPIC_NAMESPACE, key=topic)
        try:
            response = await self._session.request_nameserver(RequestCode.GET_KV_CONFIG, header)
        except BrokerResponseError as error:
            if error.code == ResponseCode.QUERY_NOT_FOUND:
                return {}
            raise
        return parse_order(response.header(GetKvConfigResponse).value)
