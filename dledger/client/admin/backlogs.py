"""Queries for consumer lag, undelivered delayed messages and open transactions.

A broker group that does not respond is reported as missing instead of failing the query, because
the remaining results are most useful while part of the cluster is down.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from dledger.client.admin.group_config import group_config
from dledger.client.cluster.session import ClientSession
from dledger.client.consumer.decompression import decode_messages
from dledger.client.consumer.filters import subscribe
from dledger.client.consumer.offset_requests import Offsets
from dledger.client.consumer.pull_requests import Puller
from dledger.codes import REPLAY_GROUP, RETRY_PREFIX, RequestCode
from dledger.errors import BrokerResponseError, ConnectFailedError, DLedgerError, NotFoundError
from dledger.message import ReceivedMessage, inflate
from dledger.model import GroupConfig, MessageQueue
from dledger.remoting.admin_headers import (
    BacklogHeader,
    FindMessagesHeader,
    GetRunningInfoHeader,
    ListTimersHeader,
)
from dledger.remoting.bodies.admin import RunningInfo, decode_running_info
from dledger.remoting.bodies.backlogs import (
    Backlog,
    Backlogs,
    HalfList,
    TimerInfo,
    TimerList,
    decode_backlog,
    decode_backlogs,
    decode_half_list,
    decode_timers,
)
from dledger.remoting.bodies.clients import ConnectionList
from dledger.remoting.bodies.codec import decode_json
from dledger.remoting.bodies.lite_reports import FindLiteTopicHeader, LiteTopicStatus
from dledger.remoting.bodies.queue_stats import TopicStats, decode_topic_stats
from dledger.remoting.commands import Command, Ext
from dledger.remoting.headers import to_ext

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin

CONSUMER_TIMEOUT_S: Final = (
    2.0  # a consumer that takes longer to respond is reported as unresponsive
)
MEMBERS_QUERIED_MAX: Final = 64
RETRIES_MAX: Final = 200
READ_BYTES_MAX: Final = 1024 * 1024


class Parts[T](msgspec.Struct, frozen=True):
    """Results of a query to every broker group.

    Attributes:
        found: The result of each broker group that responded, by name.
        missing: The reason for each broker group that failed or is down, by name.
    """

    found: dict[str, T]
    missing: dict[str, str] = {}


class GroupStanding(msgspec.Struct, frozen=True, kw_only=True):
    """Status of a consumer group, with the data needed to diagnose its lag.

    Attributes:
        name: The consumer group.
        backlogs: The group's queues and members, as reported by the leaders.
        config: The group's settings, or None if the group does not exist.
        connections: The members' subscriptions, or None if no member is online.
        held: The assigned queues that each member reports, by client id. The value is None if the
            member did not respond.
        retries: Failed messages that are waiting for redelivery, by broker group.
    """

    name: str
    backlogs: Parts[Backlog]
    config: GroupConfig | None
    connections: ConnectionList | None
    held: Mapping[str, RunningInfo | None]
    retries: Parts[TimerList]


class Waiting:
    """Queries for messages that have not been consumed yet, from `AsyncAdmin.waiting`.

    Methods raise the same errors as `AsyncAdmin`. A method that returns `Parts` fails only if every
    broker group fails.
    """

    def __init__(self, session: ClientSession, admin: AsyncAdmin) -> None:
        self._session = session
        self._admin = admin

    async def backlogs(self) -> Parts[Backlogs]:
        """Return the lag of every consumer group that the authenticated user may see."""
        return await query_leaders(self._session, RequestCode.GET_BACKLOGS, None, decode_backlogs)

    async def backlog(self, group: str, message: ReceivedMessage | None = None) -> Parts[Backlog]:
        """Return a consumer group's offsets and lag in each queue, and the lease of `message`."""
        header = BacklogHeader(group=group)
        if message is not None:
            header.topic, header.queue_id = message.topic, message.queue_id
            header.offset = message.queue_offset
        return await query_leaders(
            self._session, RequestCode.GET_BACKLOG, to_ext(header), decode_backlog
        )

    async def stats(self, topic: str) -> Parts[TopicStats]:
        """Return the offset ranges of all queues of a topic, even of unreadable ones."""
        code = RequestCode.GET_TOPIC_STATS_INFO
        return await query_leaders(self._session, code, {"topic": topic}, decode_topic_stats)

    async def timers(
        self, topic: str = "", *, unique_key: str = "", key: str = "", count_max: int = 100
    ) -> Parts[TimerList]:
        """Return the delayed messages that are not due yet, earliest delivery time first.

        A search by `key` covers only the messages that are due first; see `TimerList.is_whole`.
        """
        header = ListTimersHeader(topic=topic, unique_key=unique_key, key=key, count=count_max)

        def decode(body: bytes) -> TimerList:
            found = decode_timers(body)  # older brokers ignore the key
            timers = [timer for timer in found.timers if not key or key in timer.keys.split()]
            return msgspec.structs.replace(found, timers=timers)

        return await query_leaders(self._session, RequestCode.LIST_TIMERS, to_ext(header), decode)

    async def delayed(self, topic: str, unique_key: str) -> tuple[TimerInfo, ReceivedMessage]:
        """Return a delayed message that is not due yet, with its timer.

        Raises:
            NotFoundError: No such message is waiting. Nothing took effect.
        """
        header = ListTimersHeader(topic=topic, unique_key=unique_key, count=1, with_message=True)
        parts = await query_leaders(
            self._session, RequestCode.LIST_TIMERS, to_ext(header), decode_timers
        )
        for name, each in parts.found.items():
            for timer in each.timers if unique_key else ():
                if not timer.stored:  # an older broker, whose log may still have the message
                    return timer, await self._admin.message(timer.offset_message_id)
                return timer, decode_messages(timer.stored, name)[0]
        unasked = f" in the broker groups that respond ({', '.join(parts.found)})"
        raise NotFoundError(
            f"no delayed message {unique_key} is waiting for {topic}{unasked * bool(parts.missing)}"
            "; it may have been delivered or cancelled"
        )

    async def halves(self) -> Parts[HalfList]:
        """Return the uncommitted ("half") messages of open transactions, oldest first."""
        return await query_leaders(self._session, RequestCode.LIST_HALVES, None, decode_half_list)

    async def standing(self, group: str, message: ReceivedMessage | None = None) -> GroupStanding:
        """Return a consumer group's status, including the state reported by its members.

        The status includes the queue and the lease of `message`, if one is given.
        """
        backlogs, retries, connections = await asyncio.gather(
            self.backlog(group, message),
            self.timers(RETRY_PREFIX + group, count_max=RETRIES_MAX),
            self._or_none(self._admin.consumer_connections(group)),
        )
        members = {m.client_id for backlog in backlogs.found.values() for m in backlog.members}
        queried = sorted(members)[:MEMBERS_QUERIED_MAX]
        broker_name = next(iter(backlogs.found), "")
        held = await asyncio.gather(
            *(self._running_info(broker_name, group, each) for each in queried)
        )
        config = (
            await self._or_none(group_config(self._session, broker_name, group))
            if broker_name
            else None
        )
        return GroupStanding(
            name=group,
            backlogs=backlogs,
            config=config,
            connections=connections,
            held=dict(zip(queried, held, strict=True)),
            retries=retries,
        )

    async def find(self, key: str) -> Parts[list[ReceivedMessage]]:
        """Search all topics for the newest messages whose key or unique key equals `key`."""
        header = FindMessagesHeader(key=key)
        parts = await query_leaders(self._session, RequestCode.FIND_MESSAGES, to_ext(header), bytes)
        found = {name: decode_messages(body, name) for name, body in parts.found.items()}
        return Parts(found, parts.missing)

    async def find_lite_topic(self, name: str) -> Parts[list[LiteTopicStatus]]:
        """Search all parents for a lite topic. The results have no lags."""
        code, ext = RequestCode.FIND_LITE_TOPIC, to_ext(FindLiteTopicHeader(lite_topic=name))
        return await query_leaders(
            self._session, code, ext, lambda raw: decode_json(raw, list[LiteTopicStatus])
        )

    async def message_at(self, queue: MessageQueue, offset: int) -> ReceivedMessage | None:
        """Return the message at an offset, or None if the queue has no message there."""
        for message in await self.messages_from(queue, offset, 1):
            if message.queue_offset == offset:
                return message
        now = await self.translate(queue, offset)
        is_kept = now != offset and await self.translate(queue, offset + 1) > now
        return await self.message_at(queue, now) if is_kept else None

    async def translate(self, queue: MessageQueue, offset: int) -> int:
        """Return the current offset for one that may predate a forced switch or a restore."""
        return await Offsets(self._session).translate(queue, offset)

    async def messages_from(
        self, queue: MessageQueue, offset: int, count_max: int
    ) -> list[ReceivedMessage]:
        """Read up to `count_max` messages from an offset, without committing any offset."""
        result = await Puller(self._session, REPLAY_GROUP).pull(
            queue,
            offset,
            subscribe(queue.topic, "*", 0),
            count_max=count_max,
            bytes_max=READ_BYTES_MAX,
            suspend_s=0,
        )
        for message in result.messages:
            inflate(message)
        return result.messages

    # --- internals ----------------------------------------------------------------------------

    async def _running_info(
        self, broker_name: str, group: str, client_id: str
    ) -> RunningInfo | None:
        header = GetRunningInfoHeader(group=group, client_id=client_id)
        code = RequestCode.GET_CONSUMER_RUNNING_INFO
        try:
            async with asyncio.timeout(CONSUMER_TIMEOUT_S):
                response = await self._session.call_leader(broker_name, code, header)
            return decode_running_info(response.body)
        except DLedgerError, TimeoutError:
            return None

    async def _or_none[T](self, query: Awaitable[T]) -> T | None:
        try:
            return await query
        except DLedgerError:
            return None


async def query_leaders[T](
    session: ClientSession,
    code: RequestCode,
    ext: Ext,
    decode: Callable[[bytes], T],
    body: bytes = b"",
) -> Parts[T]:
    """Send a request to every broker group's leader. Raise only if all of them fail."""
    names = await session.broker_names()

    async def request(name: str) -> Command:
        return await session.call_leader(name, code, ext, body)

    responses, down = await asyncio.gather(
        asyncio.gather(*map(request, names), return_exceptions=True),
        session.missing_groups(names),
    )
    if down and not names:
        raise ConnectFailedError(f"no broker group is available; down: {', '.join(down)}")
    parts = _parts(names, responses, decode)
    return Parts(parts.found, parts.missing | down)


def _parts[T](
    names: Sequence[str],
    responses: Sequence[Command | BaseException],
    decode: Callable[[bytes], T],
) -> Parts[T]:
    """Separate the broker groups' responses from their errors.

    Raises:
        DLedgerError: Every broker group failed. The first error is raised.
    """
    found: dict[str, T] = {}
    failures: dict[str, DLedgerError] = {}
    for name, response in zip(names, responses, strict=True):
        if isinstance(response, DLedgerError):
            failures[name] = response
        elif isinstance(response, BaseException):
            raise response
        else:
            found[name] = decode(response.body)
    if failures and not found:
        raise next(iter(failures.values()))
    reasons = {
        name: error.remark if isinstance(error, BrokerResponseError) else str(error)
        for name, error in failures.items()
    }
    return Parts(found, reasons)
