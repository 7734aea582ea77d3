"""The part of the admin client that is about consumer groups and their offsets.

A consumer group's settings in one broker group.
"""

from __future__ import annotations

import msgspec

from dledger.client.admin.offset_resets import OffsetResets
from dledger.client.admin.requests import Asking
from dledger.client.cluster.fan_out import everywhere
from dledger.client.cluster.session import ClientSession
from dledger.client.config import one_of
from dledger.client.consumer.offsets import Offsets
from dledger.client.results import QueueProgress
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import (
    BrokerResponseError,
    InvalidParameterError,
)
from dledger.message import (
    validate_group,
)
from dledger.model import ConsumeFrom, GroupConfig, MessageQueue
from dledger.remoting.admin_headers import CloneGroupOffsetHeader
from dledger.remoting.bodies import (
    ConnectionList,
    decode_connection_list,
    decode_consume_stats,
    decode_group_config,
    decode_group_list,
    decode_group_table,
    encode_group_config,
)
from dledger.remoting.headers import (
    DeleteGroupHeader,
    GetConsumerConnectionsHeader,
    GetConsumeStatsHeader,
    GetGroupConfigHeader,
    QueryTopicConsumersHeader,
)

_ABSENT = (
    ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
    ResponseCode.REQUEST_CODE_NOT_SUPPORTED,  # RocketMQ before 5.0 does not say
)


async def group_config(
    session: ClientSession, broker_name: str, name: str, *, timeout_s: float | None = None
) -> GroupConfig | None:
    """Returns a consumer group's settings, None if the broker group does not have it."""
    code, header = RequestCode.GET_SUBSCRIPTION_GROUP_CONFIG, GetGroupConfigHeader(group=name)
    try:
        answer = await session.call_leader(broker_name, code, header, timeout_s=timeout_s)
    except BrokerResponseError as error:
        if error.code not in _ABSENT:
            raise
        return None
    return decode_group_config(answer.body)


_PUT_GROUP = RequestCode.UPDATE_AND_CREATE_SUBSCRIPTION_GROUP


class ConsumerAdmin(Asking):
    """Manages consumer groups, and moves them."""

    _offsets: Offsets
    _resets: OffsetResets

    # --- offsets ------------------------------------------------------------------------------

    async def offset_min(self, queue: MessageQueue) -> int:
        """Returns the offset of the oldest message held."""
        return await self._offsets.minimum(queue)

    async def offset_max(self, queue: MessageQueue) -> int:
        """Returns the offset of the next message to come."""
        return await self._offsets.maximum(queue)

    async def offset_at(self, queue: MessageQueue, timestamp_ms: int) -> int:
        """Returns the offset of the first message stored at or after a time."""
        return await self._offsets.at_time(queue, timestamp_ms)

    async def committed(self, group: str, queue: MessageQueue) -> int | None:
        """Returns a group's committed offset of a queue; `None` if there is none."""
        return await self._offsets.committed(group, queue)

    async def set_committed(self, group: str, queue: MessageQueue, offset: int) -> None:
        """Sets a group's committed offset. Members that are running may overwrite it."""
        await self._offsets.commit(group, queue, offset)

    # --- groups -------------------------------------------------------------------------------

    async def create_group(self, config: GroupConfig) -> None:
        """Creates a consumer group or changes an existing one, in all broker groups.

        A group keeps its attributes, such as quotas, if none are given.
        """
        validate_group(config.name)

        async def put(group: str) -> None:
            wanted = config
            if not config.attributes:
                known = await group_config(self._session, group, config.name)
                attributes = {} if known is None else known.attributes
                wanted = msgspec.structs.replace(config, attributes=attributes)
            code, body = _PUT_GROUP, encode_group_config(wanted)
            await self._session.call_leader(group, code, None, body)

        await everywhere(await self._groups(None), put)

    async def delete_group(self, name: str, *, clean_offsets: bool = True) -> None:
        """Deletes a consumer group, with its committed offsets if so wished."""
        header = DeleteGroupHeader(group=name, clean_offset=clean_offsets)
        await self._tell(await self._groups(None), RequestCode.DELETE_SUBSCRIPTION_GROUP, header)

    async def groups(self) -> list[GroupConfig]:
        """Returns all consumer groups, by name."""
        found: dict[str, GroupConfig] = {}
        for group in await self._groups(None):
            response = await self._session.call_leader(
                group, RequestCode.GET_ALL_SUBSCRIPTION_GROUP_CONFIG
            )
            found.update(decode_group_table(response.body).groups)
        return [found[name] for name in sorted(found)]

    async def topic_consumers(self, topic: str) -> list[str]:
        """Returns the names of groups that consume a topic, sorted."""
        found: set[str] = set()
        for group in await self._groups(None):
            response = await self._session.call_leader(
                group,
                RequestCode.QUERY_TOPIC_CONSUME_BY_WHO,
                QueryTopicConsumersHeader(topic=topic),
            )
            found.update(decode_group_list(response.body))
        return sorted(found)

    async def consumer_progress(self, group: str, topic: str = "") -> list[QueueProgress]:
        """Returns how far a consumer group has come in each queue it has offsets for."""
        header = GetConsumeStatsHeader(consumer_group=group, topic=topic)
        progress: list[QueueProgress] = []
        for name in await self._groups(None):
            response = await self._session.call_leader(name, RequestCode.GET_CONSUME_STATS, header)
            progress += [
                QueueProgress(
                    queue,
                    entry.broker_offset,
                    entry.consumer_offset,
                    entry.last_timestamp_ms,
                    entry.waiting_since_ms,
                )
                for queue, entry in decode_consume_stats(response.body).offsets.items()
            ]
        return sorted(progress, key=lambda entry: entry.queue)

    async def reset_offsets(
        self,
        group: str,
        topic: str,
        to: ConsumeFrom | int | str,
        *,
        queue: MessageQueue | None = None,
    ) -> dict[MessageQueue, int]:
        """Moves a consumer group in all queues of a topic, or in one; members follow by themselves.

        Args:
            group: The group; none of its members need be online.
            topic: The topic.
            to: `EARLIEST`, `LATEST`, or a time in ms since the epoch: the first message stored at
                or after it.
            queue: Only this queue.

        Returns:
            The next offset to consume, by queue.

        Raises:
            BrokerResponseError: No such topic or queue, or a group that broadcasts.
            InvalidParameterError: (definite) One queue of a group with members online, at an Apache
                RocketMQ before 5.0, which cannot do that.

        Durability:
            On return the move is committed by a majority of each broker group concerned; members
            that run follow within moments, and what they commit from before is ignored.
        """
        if not isinstance(to, int):
            to = one_of(ConsumeFrom, to, "to")
            if to is ConsumeFrom.TIMESTAMP:
                raise InvalidParameterError("give the time itself")
            to = 0 if to is ConsumeFrom.EARLIEST else -1
        elif to < 0:
            raise InvalidParameterError(f"{to} is not a time")
        return await self._resets.reset(group, topic, to, queue)

    async def move_offset(self, group: str, queue: MessageQueue, offset: int) -> None:
        """Moves a consumer group to an offset of one queue. Otherwise as `reset_offsets`."""
        await self._resets.reset(group, queue.topic, 0, queue, offset)

    async def clone_offsets(
        self, source: str, target: str, topic: str = "", *, offline: bool = True
    ) -> None:
        """Moves a consumer group to where another one is.

        Args:
            source: The group to look at.
            target: The group to move, as by `reset_offsets`.
            topic: Only this topic; by default all that the source has offsets of.
            offline: Also topics that the source's members online do not subscribe to.
        """
        header = CloneGroupOffsetHeader(
            source_group=source, target_group=target, topic=topic, offline=offline
        )
        await self._tell(await self._groups(None), RequestCode.CLONE_GROUP_OFFSET, header)

    async def consumer_connections(self, group: str) -> ConnectionList | None:
        """Returns the members of a consumer group that are online; `None` if there are none."""
        header = GetConsumerConnectionsHeader(consumer_group=group)
        for name in await self._groups(None):
            try:
                response = await self._session.call_leader(
                    name, RequestCode.GET_CONSUMER_CONNECTION_LIST, header
                )
            except BrokerResponseError as error:
                if error.code not in (
                    ResponseCode.CONSUMER_NOT_ONLINE,
                    ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
                ):
                    raise
                continue
            return decode_connection_list(response.body)
        return None
