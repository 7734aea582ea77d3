"""A group's offsets at the brokers: committed ones, and the bounds of queues."""

from __future__ import annotations

import datetime
from functools import partial
from typing import ClassVar

from dledger.client.cluster.session import ClientSession
from dledger.codes import EXT_KEPT, EXT_ONLY, EXT_WALL_MS, ONLY_HIGHER, RequestCode, ResponseCode
from dledger.errors import BrokerResponseError, InvalidParameterError
from dledger.model import ConsumeFrom, MessageQueue
from dledger.remoting.headers import (
    GetMaxOffsetHeader,
    GetMinOffsetHeader,
    OffsetResponse,
    QueryConsumerOffsetHeader,
    SearchOffsetHeader,
    UpdateConsumerOffsetHeader,
    to_ext,
)


class Offsets:
    """Asks the leaders, following fail-overs.

    Every method raises `BrokerResponseError` if the leader refuses, and `ConnectFailedError`,
    `ConnectionLostError` or `RequestTimeoutError` if no leader answers in time.
    """

    are_shared: ClassVar[bool] = True  # with the other members of the group

    def __init__(self, session: ClientSession) -> None:
        self._session = session

    async def committed(self, group: str, queue: MessageQueue) -> int | None:
        """Returns the next offset the group will consume; `None` if it never committed one."""
        header = QueryConsumerOffsetHeader(
            consumer_group=group,
            topic=queue.topic,
            queue_id=queue.queue_id,
            set_zero_if_not_found=False,
        )
        try:
            response = await self._session.call_leader(
                queue.broker_name, RequestCode.QUERY_CONSUMER_OFFSET, header
            )
        except BrokerResponseError as error:
            if error.code == ResponseCode.QUERY_NOT_FOUND:
                return None
            raise
        return response.header(OffsetResponse).offset

    async def commit(
        self,
        group: str,
        queue: MessageQueue,
        offset: int,
        *,
        timeout_s: float | None = None,
        only: str = "",
    ) -> None:
        """Sets the next offset the group will consume, in either direction.

        An attempt that was given up may still arrive, behind later commits. So it first asks only
        to raise the offset, and lowers it by a second request when the broker has a higher one.

        Args:
            group: The consumer group.
            queue: The queue.
            offset: The next one to consume.
            timeout_s: Limit of a request with its attempts; by default that of the session.
            only: `ONLY_FIRST`: if the group has none yet; `ONLY_HIGHER`: if that raises it. Older
                brokers, and those of Apache, set it all the same.

        Durability:
            On return it is committed by a majority. After an error it may be set all the same.
        """
        header = UpdateConsumerOffsetHeader(
            consumer_group=group,
            topic=queue.topic,
            queue_id=queue.queue_id,
            commit_offset=offset,
        )
        ext, code = to_ext(header), RequestCode.UPDATE_CONSUMER_OFFSET
        ask = partial(self._session.call_leader, queue.broker_name, code, timeout_s=timeout_s)
        answer = await ask(ext | {EXT_ONLY: only or ONLY_HIGHER})
        if not only and EXT_KEPT in answer.ext:
            await ask(ext)

    async def flush(self) -> None:
        """Makes what was committed as durable as it gets; brokers have done so already."""

    def close(self) -> None:
        """Ends it; there is nothing to end where brokers keep the offsets."""

    async def minimum(self, queue: MessageQueue) -> int:
        """Returns the offset of the oldest message held."""
        header = GetMinOffsetHeader(topic=queue.topic, queue_id=queue.queue_id)
        response = await self._session.call_leader(
            queue.broker_name, RequestCode.GET_MIN_OFFSET, header
        )
        return response.header(OffsetResponse).offset

    async def maximum(self, queue: MessageQueue) -> int:
        """Returns the offset of the next message to come."""
        return (await self.end(queue))[0]

    async def end(self, queue: MessageQueue) -> tuple[int, int | None]:
        """Returns the offset of the next message to come, and the time there, if it is said."""
        header = GetMaxOffsetHeader(topic=queue.topic, queue_id=queue.queue_id)
        response = await self._session.call_leader(
            queue.broker_name, RequestCode.GET_MAX_OFFSET, header
        )
        time_ms = response.ext.get(EXT_WALL_MS, "")
        is_said = time_ms.isascii() and time_ms.isdigit()
        return response.header(OffsetResponse).offset, int(time_ms) if is_said else None

    async def at_time(self, queue: MessageQueue, timestamp_ms: int) -> int:
        """Returns the offset of the first message stored at or after a time; else the maximum."""
        header = SearchOffsetHeader(
            topic=queue.topic, queue_id=queue.queue_id, timestamp_ms=timestamp_ms
        )
        response = await self._session.call_leader(
            queue.broker_name, RequestCode.SEARCH_OFFSET_BY_TIMESTAMP, header
        )
        return response.header(OffsetResponse).offset

    async def first(self, queue: MessageQueue, start: ConsumeFrom, timestamp_ms: int) -> int:
        """Returns the offset of such a place in a queue as it is now."""
        match start:
            case ConsumeFrom.EARLIEST:
                return await self.minimum(queue)
            case ConsumeFrom.LATEST:
                return await self.maximum(queue)
            case ConsumeFrom.TIMESTAMP:
                return await self.at_time(queue, timestamp_ms)


def epoch_ms(time: int | datetime.datetime) -> int:
    """Returns milliseconds since the epoch.

    Raises:
        InvalidParameterError: A datetime that does not know its zone, or a negative number.
    """
    if isinstance(time, datetime.datetime):
        if time.tzinfo is None:
            raise InvalidParameterError("a time to seek to needs a time zone")
        time = int(time.timestamp() * 1000)
    if time < 0:
        raise InvalidParameterError(f"{time} ms lies before the epoch")
    return time
