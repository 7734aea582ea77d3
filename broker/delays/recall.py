"""Handler for RECALL_MESSAGE, which cancels a delayed message before its delivery."""

from __future__ import annotations

import asyncio
from typing import Any, Final, NamedTuple

from broker.access.permissions import PUB, on_topic
from broker.context import BrokerContext
from broker.delays.delivery import TimerDelivery
from broker.handler_registry import HandledBy, handles
from broker.reading.message_reader import MessageReader
from broker.replicated.recalls import was_recalled
from dledger.access.audit import EXT_OPERATION
from dledger.codes import LANGUAGE, RETRY_PREFIX, Permission
from dledger.codes import RequestCode as Code
from dledger.errors import (
    DLedgerError,
    InvalidParameterError,
    NotFoundError,
    PermissionDeniedError,
    TopicNotFoundError,
)
from dledger.message import Property, RecallHandle, decode_handle
from dledger.message.trace import REGION
from dledger.remoting.commands import Command
from dledger.remoting.headers import RecallMessageHeader
from dledger.remoting.server import Connection
from store.state.timer_table import Timer

_REMEMBERED_MAX: Final = 4096
type _Name = tuple[str, str]  # topic and unique key


class _Recall(NamedTuple):
    """A proposed recall and the future of its outcome."""

    term: int
    outcome: asyncio.Future[DLedgerError | None]


class RecallHandlers:
    """Handler that cancels (recalls) delayed messages before their delivery. Leader only.

    A client that gets no response retries, at this leader or the next. Recalls are replicated
    (`broker.replicated.recalls`), so the retry succeeds. If a client repeats a recall after it got
    a response, it is told that the message is no longer waiting.
    """

    def __init__(self, context: BrokerContext, timers: TimerDelivery) -> None:
        self._context = context
        self._timers = timers
        self._reader = MessageReader(context.store, context.log)
        self._in_flight: dict[_Name, _Recall] = {}
        # The term in which each recall got a successful response, oldest first.
        self._responded: dict[_Name, int] = {}

    @handles(Code.RECALL_MESSAGE, at=HandledBy.LEADER, requires=[on_topic(PUB)])
    async def recall(self, connection: Connection, command: Command) -> None:
        """Cancel a delayed message and respond once it can no longer be delivered.

        All waiting copies are removed: a producer that retries a send with an unknown outcome can
        leave several. For RocketMQ's clients, the recall also succeeds if no such message is
        waiting, none was delivered and the handle's due time is in the future.

        Raises:
            NotFoundError: The message was delivered, was already recalled or was never stored.
            DLedgerError: The request was refused and nothing was proposed.
        """
        header = command.header(RecallMessageHeader)
        handle = self._checked(header)
        name = handle.topic, handle.unique_key
        is_rocketmq_client = command.client_language != LANGUAGE
        if not await self._cancel_timers(handle):
            # A deposed leader might not know of the timer.
            await self._context.raft.read_barrier()
            if not await self._cancel_timers(handle):
                await self._check_gone(handle, is_rocketmq_client=is_rocketmq_client)
        self._context.audit(
            command,
            f"cancelled delayed message {handle.unique_key} of topic {handle.topic}",
            series="" if EXT_OPERATION in command.ext else f"recalls in {handle.topic}",
        )
        response = {"msgId": handle.unique_key}
        if is_rocketmq_client:
            response[Property.REGION] = REGION  # RocketMQ's clients need it to write a trace
        connection.reply(command, 0, response)
        if not connection.is_closing:
            self._responded.pop(name, None)
            self._responded[name] = self._context.raft.term
            _forget_oldest(self._responded)

    def _checked(self, header: RecallMessageHeader) -> RecallHandle:
        config = self._context.config
        if not config.timers.recall_enable:
            raise PermissionDeniedError("recall failed, operation is forbidden")
        self._context.gate.check()
        handle = decode_handle(header.recall_handle)
        if handle.topic != header.topic:
            raise InvalidParameterError("recall failed, topic and handle do not match")
        if handle.broker_name != config.broker_name:
            raise InvalidParameterError(f"recall failed, not for {config.broker_name}")
        return handle

    async def _cancel_timers(self, handle: RecallHandle) -> bool:
        """Cancel the pending timers of a message. Return whether there were any.

        Raises:
            TimerInFlightError: The message is being delivered.
            LeadershipLostError, CommitTimeoutError: The outcome is unknown.
        """
        name = handle.topic, handle.unique_key
        topic, unique_key = (part.encode() for part in name)
        candidates = self._context.store.timers.find(unique_key)
        found = [timer for timer in candidates if timer.names() == (topic, unique_key)]
        if handle.topic.startswith(RETRY_PREFIX):  # a later failure needs its own retry
            found = [timer for timer in found if timer.deliver_ms == handle.deliver_ms]
        if not found:
            self._in_flight.pop(name, None)
            return False
        earlier = self._in_flight.get(name)
        if earlier is not None and earlier.term == self._context.raft.term:
            error = await asyncio.shield(earlier.outcome)
        else:
            error = await asyncio.shield(self._propose(name, found))
        if error is not None:
            raise error
        return True

    def _propose(self, name: _Name, found: list[Timer]) -> asyncio.Future[DLedgerError | None]:
        outcome: asyncio.Future[DLedgerError | None] = asyncio.get_running_loop().create_future()
        recall = _Recall(self._context.raft.term, outcome)

        def decided(count: int, error: DLedgerError | None) -> None:
            if error is None and not count:
                error = NotFoundError("recall failed, the message is no longer waiting")
            # Keep an indeterminate recall: it may still be applied in this term.
            if (error is None or error.definite) and self._in_flight.get(name) is recall:
                del self._in_flight[name]
            outcome.set_result(error)

        self._timers.cancel(found, decided)
        self._in_flight[name] = recall
        _forget_oldest(self._in_flight)
        return outcome

    async def _check_gone(self, handle: RecallHandle, *, is_rocketmq_client: bool) -> None:
        """Handle the recall of a delayed message that is not waiting for delivery.

        Return if the recall counts as a success, such as a retry of an earlier recall. Otherwise
        raise `NotFoundError`, or `TopicNotFoundError` if the topic does not exist.
        """
        store, name = self._context.store, (handle.topic, handle.unique_key)
        topic = store.topic(handle.topic)
        if topic is None:
            raise TopicNotFoundError(f"recall failed, the topic[{handle.topic}] not exist")
        if was_recalled(store.rows, *name):
            if is_rocketmq_client or self._responded.get(name) != self._context.raft.term:
                return
        # Check the key index too: an earlier leader with a faster clock may have delivered it.
        elif (
            is_rocketmq_client
            and topic.permission & Permission.WRITE  # otherwise the message may have been moved
            and handle.deliver_ms > self._context.clock.wall_ms()
            and not await self._reader.find_by_key(topic, handle.unique_key, unique=True, limit=1)
        ):
            return
        raise NotFoundError("recall failed, the message is no longer waiting")


def _forget_oldest(table: dict[_Name, Any]) -> None:
    if len(table) > _REMEMBERED_MAX:
        del table[next(iter(table))]
