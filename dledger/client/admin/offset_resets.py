"""Offset resets, with fallbacks for Apache RocketMQ brokers.

Apache's brokers only notify online members. If there are none, they respond with
CONSUMER_NOT_ONLINE and the client commits the offsets itself, as Apache's tools do. Before 5.0 they
ignore the queue id and reset the whole topic, so they never get a request for a single queue.
"""

from __future__ import annotations

from collections.abc import Mapping

from dledger.client.cluster.broker_versions import BrokerVersions
from dledger.client.cluster.fan_out import fan_out
from dledger.client.cluster.session import ClientSession
from dledger.client.consumer.offset_requests import Offsets
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import BrokerResponseError, InvalidParameterError
from dledger.model import ConsumeFrom, MessageQueue
from dledger.remoting.admin_headers import ResetOffsetHeader
from dledger.remoting.bodies.queue_stats import decode_offset_table
from dledger.remoting.headers import GetConsumerConnectionsHeader, to_ext

_EARLIEST, _LATEST = 0, -1  # sentinel timestamps
_OFFLINE_CODES = (ResponseCode.CONSUMER_NOT_ONLINE, ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST)


class OffsetResets:
    """Implementation of the offset resets of `AsyncAdmin`."""

    def __init__(self, session: ClientSession, offsets: Offsets) -> None:
        self._session = session
        self._offsets = offsets
        self._versions = BrokerVersions(session)

    async def reset(
        self,
        group: str,
        topic: str,
        timestamp_ms: int,
        queue: MessageQueue | None = None,
        offset: int | None = None,
        audit: Mapping[str, str] | None = None,
    ) -> dict[MessageQueue, int]:
        """Reset a consumer group's offsets to a time, or one queue's offset to a given value.

        Args:
            group, topic: The consumer group and the topic to reset.
            timestamp_ms: The target time; 0 selects the earliest offset and -1 the latest.
            queue: Reset only this queue.
            offset: The target offset, instead of a time. Requires `queue`.
            audit: The result of `Operation.fields`, if the reset is part of another operation.

        Returns:
            The next offset to consume, by queue.
        """
        route = await self._session.route(topic, refresh=True)
        header = ResetOffsetHeader(
            group=group,
            topic=topic,
            timestamp_ms=timestamp_ms,
            queue_id=None if queue is None else queue.queue_id,
            offset=offset,
        )

        async def move(name: str) -> dict[MessageQueue, int]:
            if queue is not None and await self._versions.is_before_5(name):
                await self._check_offline(group, name)
                return await self._commit(group, [queue], timestamp_ms, offset)
            try:
                response = await self._session.call_leader(
                    name,
                    RequestCode.INVOKE_BROKER_TO_RESET_OFFSET,
                    {**to_ext(header), **(audit or {})},
                )
            except BrokerResponseError as error:
                if error.code != ResponseCode.CONSUMER_NOT_ONLINE:
                    raise
                chosen = [found for found in route.subscribe_queues if found.broker_name == name]
                return await self._commit(group, [queue] if queue else chosen, timestamp_ms, offset)
            return decode_offset_table(response.body)

        if queue is not None:
            return await move(queue.broker_name)
        names = sorted({found.broker_name for found in route.subscribe_queues})
        moved = await self._session.change_groups(move, names)
        return dict(sorted(pair for table in moved.values() for pair in table.items()))

    async def _commit(
        self, group: str, queues: list[MessageQueue], timestamp_ms: int, offset: int | None
    ) -> dict[MessageQueue, int]:
        """Commit the target offsets directly, for a consumer group with no online member."""
        start = {_EARLIEST: ConsumeFrom.EARLIEST, _LATEST: ConsumeFrom.LATEST}.get(
            timestamp_ms, ConsumeFrom.TIMESTAMP
        )

        async def move(queue: MessageQueue) -> int:
            target = offset
            if target is None:
                target = await self._offsets.first(queue, start, timestamp_ms)
            await self._offsets.commit(group, queue, target)
            return target

        named = {f"queue {queue.queue_id}": queue for queue in queues}
        moved = await fan_out(named, lambda name: move(named[name]))
        return {named[name]: target for name, target in moved.items()}

    async def _check_offline(self, group: str, broker_name: str) -> None:
        header = GetConsumerConnectionsHeader(consumer_group=group)
        try:
            await self._session.call_leader(
                broker_name, RequestCode.GET_CONSUMER_CONNECTION_LIST, header
            )
        except BrokerResponseError as error:
            if error.code in _OFFLINE_CODES:
                return
            raise
        raise InvalidParameterError(
            f"broker group {broker_name} can reset the offset of a single queue only "
            f"while no member of {group} is online"
        )
