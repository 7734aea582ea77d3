"""What waits in a cluster, and who has what of it. Part of the admin client.

A broker group that does not answer is left out, and named: whoever looks for what is stuck wants to
see the rest all the more.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, Generic, TypeVar

import msgspec

from dledger.client.admin.consumer_groups import group_config
from dledger.client.cluster.session import ClientSession
from dledger.client.consumer.decompression import decode_messages
from dledger.client.consumer.filters import subscribe
from dledger.client.consumer.pull_requests import Puller
from dledger.codes import REPLAY_GROUP, RETRY_PREFIX, RequestCode
from dledger.errors import BrokerResponseError, DLedgerError
from dledger.message import ReceivedMessage, inflate
from dledger.model import GroupConfig, MessageQueue
from dledger.remoting.admin_headers import (
    BacklogHeader,
    FindMessagesHeader,
    GetRunningInfoHeader,
    ListTimersHeader,
)
from dledger.remoting.bodies import ConnectionList
from dledger.remoting.bodies.admin import RunningInfo, decode_running_info
from dledger.remoting.bodies.backlogs import (
    Backlog,
    Backlogs,
    HalfList,
    TimerList,
    decode_backlog,
    decode_backlogs,
    decode_halves,
    decode_timers,
)
from dledger.remoting.commands import Command, Ext
from dledger.remoting.headers import to_ext

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin

ASK_S: Final = 2.0  # a member that takes longer to say what it holds is called silent
MEMBERS_ASKED_MAX: Final = 64
RETRIES_MAX: Final = 200
READ_BYTES_MAX: Final = 1024 * 1024

T = TypeVar("T")


class Parts(msgspec.Struct, Generic[T], frozen=True):
    """What the broker groups answered.

    Attributes:
        found: Answers by broker group.
        missing: The others, each with the reason.
    """

    found: dict[str, T]
    missing: dict[str, str] = {}


class GroupStanding(msgspec.Struct, frozen=True, kw_only=True):
    """All that there is to know of why a consumer group is where it is.

    Attributes:
        name: The group.
        backlogs: Its queues and members, as the leaders know them.
        config: Its settings; None if no broker group has it.
        connections: What its members subscribe to; None if there are none.
        held: What each member says it holds; None: it did not answer.
        retries: Failed messages that wait for their next attempt, by broker group.
    """

    name: str
    backlogs: Parts[Backlog]
    config: GroupConfig | None
    connections: ConnectionList | None
    held: Mapping[str, RunningInfo | None]
    retries: Parts[TimerList]


class Waiting:
    """Made by `AsyncAdmin.waiting`. Errors as there; see the module for what is left out."""

    def __init__(self, session: ClientSession, admin: AsyncAdmin) -> None:
        self._session = session
        self._admin = admin

    async def backlogs(self) -> Parts[Backlogs]:
        """Returns how far every consumer group is that one may see."""
        return await self._everywhere(RequestCode.GET_BACKLOGS, None, decode_backlogs)

    async def backlog(self, group: str) -> Parts[Backlog]:
        """Returns where a consumer group is in each queue."""
        header = BacklogHeader(group=group)
        return await self._everywhere(RequestCode.GET_BACKLOG, to_ext(header), decode_backlog)

    async def timers(
        self, topic: str = "", *, unique_key: str = "", count_max: int = 100
    ) -> Parts[TimerList]:
        """Returns messages that wait for their time, the first due first."""
        header = ListTimersHeader(topic=topic, unique_key=unique_key, count=count_max)
        return await self._everywhere(RequestCode.LIST_TIMERS, to_ext(header), decode_timers)

    async def halves(self) -> Parts[HalfList]:
        """Returns open transactions, the oldest first."""
        return await self._everywhere(RequestCode.LIST_HALVES, None, decode_halves)

    async def standing(self, group: str) -> GroupStanding:
        """Returns where a consumer group is, and asks its members what they hold."""
        backlogs, retries, connections = await asyncio.gather(
            self.backlog(group),
            self.timers(RETRY_PREFIX + group, count_max=RETRIES_MAX),
            self._or_none(self._admin.consumer_connections(group)),
        )
        members = {m.client_id for backlog in backlogs.found.values() for m in backlog.members}
        asked = sorted(members)[:MEMBERS_ASKED_MAX]
        place = next(iter(backlogs.found), "")
        held = await asyncio.gather(*(self._held(place, group, each) for each in asked))
        config = await self._or_none(group_config(self._session, place, group)) if place else None
        return GroupStanding(
            name=group,
            backlogs=backlogs,
            config=config,
            connections=connections,
            held=dict(zip(asked, held, strict=True)),
            retries=retries,
        )

    async def find(self, key: str) -> Parts[list[ReceivedMessage]]:
        """Returns the newest messages with a key or unique key, whatever their topics."""
        header = FindMessagesHeader(key=key)
        parts = await self._everywhere(RequestCode.FIND_MESSAGES, to_ext(header), bytes)
        found = {name: decode_messages(body, name) for name, body in parts.found.items()}
        return Parts(found, parts.missing)

    async def message_at(self, queue: MessageQueue, offset: int) -> ReceivedMessage | None:
        """Returns the message at an offset of a queue, None if there is none (any more)."""
        found = await self.messages_from(queue, offset, 1)
        return next((message for message in found if message.queue_offset == offset), None)

    async def messages_from(
        self, queue: MessageQueue, offset: int, count_max: int
    ) -> list[ReceivedMessage]:
        """Returns messages of a queue from an offset on; nobody's place changes."""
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

    # --- inside -------------------------------------------------------------------------------

    async def _everywhere(
        self, code: RequestCode, ext: Ext, decode: Callable[[bytes], T]
    ) -> Parts[T]:
        names = await self._session.broker_names()

        async def ask(name: str) -> Command:
            return await self._session.call_leader(name, code, ext)

        answers = await asyncio.gather(*map(ask, names), return_exceptions=True)
        return _parts(names, answers, decode)

    async def _held(self, broker_name: str, group: str, client_id: str) -> RunningInfo | None:
        header = GetRunningInfoHeader(group=group, client_id=client_id)
        code = RequestCode.GET_CONSUMER_RUNNING_INFO
        try:
            async with asyncio.timeout(ASK_S):
                answer = await self._session.call_leader(broker_name, code, header)
            return decode_running_info(answer.body)
        except (DLedgerError, TimeoutError):
            return None

    async def _or_none(self, question: Awaitable[T]) -> T | None:
        try:
            return await question
        except DLedgerError:
            return None


def _parts(
    names: Sequence[str],
    answers: Sequence[Command | BaseException],
    decode: Callable[[bytes], T],
) -> Parts[T]:
    """Sorts answers from errors.

    Raises:
        DLedgerError: There is no answer: the first error.
    """
    found: dict[str, T] = {}
    failures: dict[str, DLedgerError] = {}
    for name, answer in zip(names, answers, strict=True):
        if isinstance(answer, DLedgerError):
            failures[name] = answer
        elif isinstance(answer, BaseException):
            raise answer
        else:
            found[name] = decode(answer.body)
    if failures and not found:
        raise next(iter(failures.values()))
    reasons = {
        name: error.remark if isinstance(error, BrokerResponseError) else str(error)
        for name, error in failures.items()
    }
    return Parts(found, reasons)
