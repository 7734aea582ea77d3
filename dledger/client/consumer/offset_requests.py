"""Requests for the committed offsets of consumer groups and for the bounds of queues."""

from __future__ import annotations

import datetime
from functools import partial
from typing import ClassVar, NamedTuple

from dledger.client.cluster.session import ClientSession
from dledger.codes import (
    EXT_BY_HAND,
    EXT_CLAIM,
    EXT_KEPT,
    EXT_ONLY,
    EXT_WALL_MS,
    ONLY_HIGHER,
    RequestCode,
    ResponseCode,
)
from dledger.errors import BrokerResponseError, InvalidParameterError
from dledger.model import ConsumeFrom, MessageQueue
from dledger.remoting.admin_headers import TranslateOffsetHeader
from dledger.remoting.bodies.crashes import CrashReport, decode_crash_report
from dledger.remoting.bodies.topic_groups import SubscriptionTime
from dledger.remoting.headers import (
    GetMaxOffsetHeader,
    GetMinOffsetHeader,
    OffsetResponse,
    QueryConsumerOffsetHeader,
    SearchOffsetHeader,
    UpdateConsumerOffsetHeader,
    to_ext,
)


class CommittedOffset(NamedTuple):
    """A consumer group's offset in a queue, and its epoch unless the offset is local."""

    offset: int
    epoch: int | None = None
    crashes: CrashReport | None = None


class Offsets:
    """The broker-side offset store. Requests go to the leader and follow failovers.

    Every request raises `BrokerResponseError` if the leader refuses it, and `ConnectFailedError`,
    `ConnectionLostError` or `RequestTimeoutError` if no leader responds in time.
    """

    are_shared: ClassVar[bool] = True  # with the other members of the group

    def __init__(self, session: ClientSession) -> None:
        self._session = session

    async def committed(self, group: str, queue: MessageQueue) -> int | None:
        """Return the group's committed offset in a queue, or `None` if there is none."""
        found = await self.lookup(group, queue)
        return None if found is None else found.offset

    async def lookup(
        self, group: str, queue: MessageQueue, *, claims: bool = False
    ) -> CommittedOffset | None:
        """Like `committed`, but also return the offset's epoch.

        A member that `claims` the queue as its new owner also learns of earlier owners' crashes.
        """
        return await self._query(group, queue, claims=claims)

    async def epoch(self, group: str, queue: MessageQueue) -> int | None:
        """Return the epoch of a group's offset in a dead-letter queue, even if it has none."""
        found = await self._query(group, queue, or_start=True)
        return None if found is None else found.epoch

    async def _query(
        self, group: str, queue: MessageQueue, *, claims: bool = False, or_start: bool = False
    ) -> CommittedOffset | None:
        header = QueryConsumerOffsetHeader(
            consumer_group=group,
            topic=queue.topic,
            queue_id=queue.queue_id,
            set_zero_if_not_found=or_start,
        )
        ext = {**to_ext(header), EXT_CLAIM: "1"} if claims else header
        try:
            response = await self._session.call_leader(
                queue.broker_name, RequestCode.QUERY_CONSUMER_OFFSET, ext
            )
        except BrokerResponseError as error:
            if error.code == ResponseCode.QUERY_NOT_FOUND:
                return None
            raise
        found = response.header(OffsetResponse)
        crashes = decode_crash_report(response.body) if claims else None
        # An older broker reports none, but may be upgraded while the caller keeps the queue.
        return CommittedOffset(found.offset, found.offset_epoch or 0, crashes)

    async def commit(
        self,
        group: str,
        queue: MessageQueue,
        offset: int,
        *,
        timeout_s: float | None = None,
        only: str = "",
        epoch: int | None = None,
    ) -> None:
        """Commit a group's offset in a queue. The offset may also be lowered.

        An attempt that timed out can still arrive after later commits. The first request therefore
        only raises the offset. A second request lowers it if the broker reports a higher one.

        Args:
            group: The consumer group.
            queue: The queue to commit.
            offset: The offset of the next message to consume.
            timeout_s: The timeout of each request, including retries. Defaults to the session's.
            only: `ONLY_FIRST` commits only if the group has no offset, `ONLY_HIGHER` only if the
                offset increases. Older brokers and Apache RocketMQ ignore the condition.
            epoch: An epoch from `lookup`. The commit has no effect if the offset was reset since.

        Durability:
            On return, a majority of replicas has the offset. After an error, the outcome is
            unknown.
        """
        await self._commit(_commit_fields(group, queue, offset, epoch), queue, only, timeout_s)

    async def commit_by_hand(self, group: str, queue: MessageQueue, offset: int) -> None:
        """Commit for an operator, who gets an error if a pending reset would undo the commit."""
        await self._commit(_commit_fields(group, queue, offset) | {EXT_BY_HAND: "1"}, queue)

    async def _commit(
        self,
        ext: dict[str, object],
        queue: MessageQueue,
        only: str = "",
        timeout_s: float | None = None,
    ) -> None:
        code = RequestCode.UPDATE_CONSUMER_OFFSET
        request = partial(self._session.call_leader, queue.broker_name, code, timeout_s=timeout_s)
        response = await request(ext | {EXT_ONLY: only or ONLY_HIGHER})
        if not only and EXT_KEPT in response.ext:
            await request(ext)

    async def flush(self) -> None:
        """Do nothing: the brokers persist each offset when it is committed."""

    def close(self) -> None:
        """Release the store's resources. The broker-side store has none."""

    async def translate(self, queue: MessageQueue, offset: int) -> int:
        """Return what an offset from before a forced switch or a restore is now.

        The offset of a lost message becomes that of the first message after the loss.
        """
        header = TranslateOffsetHeader(topic=queue.topic, queue_id=queue.queue_id, offset=offset)
        try:
            response = await self._session.call_leader(
                queue.broker_name, RequestCode.TRANSLATE_OFFSET, header
            )
        except BrokerResponseError as error:
            if error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                return offset  # such a broker never renumbers
            raise
        return response.header(OffsetResponse).offset

    async def minimum(self, queue: MessageQueue) -> int:
        """Return the offset of the oldest retained message."""
        header = GetMinOffsetHeader(topic=queue.topic, queue_id=queue.queue_id)
        response = await self._session.call_leader(
            queue.broker_name, RequestCode.GET_MIN_OFFSET, header
        )
        return response.header(OffsetResponse).offset

    async def maximum(self, queue: MessageQueue) -> int:
        """Return the end offset, which the next message will get."""
        return (await self.end(queue))[0]

    async def end(self, queue: MessageQueue) -> tuple[int, int | None]:
        """Return a queue's end offset and the leader's wall-clock time in ms, if it reports one."""
        header = GetMaxOffsetHeader(topic=queue.topic, queue_id=queue.queue_id)
        response = await self._session.call_leader(
            queue.broker_name, RequestCode.GET_MAX_OFFSET, header
        )
        time_ms = response.ext.get(EXT_WALL_MS, "")
        is_reported = time_ms.isascii() and time_ms.isdigit()
        return response.header(OffsetResponse).offset, int(time_ms) if is_reported else None

    async def subscription_time(self, group: str, queue: MessageQueue) -> SubscriptionTime | None:
        """Return when a group first subscribed to a queue's topic, if the broker reports that."""
        header = QueryConsumerOffsetHeader(
            consumer_group=group, topic=queue.topic, queue_id=queue.queue_id
        )
        try:
            response = await self._session.call_leader(
                queue.broker_name, RequestCode.GET_SUBSCRIPTION_TIME, header
            )
        except BrokerResponseError as error:
            if error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                return None
            raise
        return response.header(SubscriptionTime)

    async def at_time(self, queue: MessageQueue, timestamp_ms: int) -> int:
        """Return the offset of the first message stored at or after a time, or the end offset."""
        header = SearchOffsetHeader(
            topic=queue.topic, queue_id=queue.queue_id, timestamp_ms=timestamp_ms
        )
        response = await self._session.call_leader(
            queue.broker_name, RequestCode.SEARCH_OFFSET_BY_TIMESTAMP, header
        )
        return response.header(OffsetResponse).offset

    async def first(self, queue: MessageQueue, start: ConsumeFrom, timestamp_ms: int) -> int:
        """Return the offset in a queue that the policy `start`, such as `LATEST`, selects now."""
        match start:
            case ConsumeFrom.EARLIEST:
                return await self.minimum(queue)
            case ConsumeFrom.LATEST:
                return await self.maximum(queue)
            case ConsumeFrom.TIMESTAMP:
                return await self.at_time(queue, timestamp_ms)


def epoch_ms(time: int | datetime.datetime) -> int:
    """Convert a time to milliseconds since the epoch.

    Raises:
        InvalidParameterError: The datetime has no time zone, or the time is before the epoch.
    """
    if isinstance(time, datetime.datetime):
        if time.tzinfo is None:
            raise InvalidParameterError(
                f"invalid time {time}: expected a datetime with a time zone"
            )
        time = int(time.timestamp() * 1000)
    if time < 0:
        raise InvalidParameterError(f"invalid time {time} ms: must not be before the epoch")
    return time


def _commit_fields(
    group: str, queue: MessageQueue, offset: int, epoch: int | None = None
) -> dict[str, object]:
    header = UpdateConsumerOffsetHeader(
        consumer_group=group,
        topic=queue.topic,
        queue_id=queue.queue_id,
        commit_offset=offset,
        offset_epoch=epoch,
        has_own_start=epoch is None or None,
    )
    return dict(to_ext(header))
