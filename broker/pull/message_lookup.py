"""Message lookups: QUERY_MESSAGE and FIND_MESSAGES by key, VIEW_MESSAGE_BY_ID by offset."""

from __future__ import annotations

import asyncio

from broker.access.permissions import SUB, checks, of_topic, on_topic
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.reading.message_reader import MessageReader, real_topic
from dledger.codes import LANGUAGE
from dledger.codes import RequestCode as Code
from dledger.errors import (
    InvalidParameterError,
    NotFoundError,
    RequestError,
)
from dledger.message import (
    stored_physical_offset,
    with_store_host,
)
from dledger.model import TopicConfig
from dledger.remoting.admin_headers import FindMessagesHeader
from dledger.remoting.commands import Command
from dledger.remoting.headers import QueryMessageHeader, ViewMessageHeader
from dledger.remoting.server import Connection

QUERY_COUNT_MAX = 256
ROCKETMQ_COUNT_MAX = 64  # RocketMQ's cap, regardless of the requested count
QUERY_BYTES_MAX = 4 * 1024 * 1024
KEY_LENGTH_MAX = 4096
FOUND_MAX = 32
FOUND_BYTES_MAX = 1024 * 1024
TOPICS_PER_ITERATION = 50


class MessageNotFoundError(RequestError):
    """No message starts at the given physical offset."""


class QueryHandlers:
    """Handlers for message lookups, served from this replica's applied state."""

    def __init__(self, context: BrokerContext, reader: MessageReader) -> None:
        self._context = context
        self._reader = reader

    @handles(Code.QUERY_MESSAGE, at=HandledBy.HERE_THEN_LEADER, requires=[on_topic(SUB)])
    async def query(self, connection: Connection, command: Command) -> None:
        """Respond with a topic's newest messages that have the key given in the request.

        Raises:
            NotFoundError: No message matches.
        """
        header = command.header(QueryMessageHeader)
        topic = self._context.existing_topic(header.topic)
        if not 0 < len(header.key) <= KEY_LENGTH_MAX:
            raise InvalidParameterError(f"key must have 1 to {KEY_LENGTH_MAX} characters")
        limit = QUERY_COUNT_MAX if command.client_language == LANGUAGE else ROCKETMQ_COUNT_MAX
        count_max = min(max(1, header.count_max), limit)
        found = await self._reader.find_by_key(
            topic,
            header.key,
            unique=header.is_unique_key,
            begin_ms=max(0, header.begin_timestamp_ms),
            end_ms=header.end_timestamp_ms if header.end_timestamp_ms > 0 else 2**63 - 1,
            limit=count_max,
        )
        body: list[memoryview | bytes] = []
        size = 0
        for data in found:
            if body and size + len(data) > QUERY_BYTES_MAX:
                break
            body.append(self._for_client(command, data))
            size += len(data)
        if not body:
            raise NotFoundError("can not find message, maybe time range not correct")
        ext = {
            "indexLastUpdateTimestamp": str(self._context.clock.wall_ms()),
            "indexLastUpdatePhyoffset": str(self._context.log.offset_end),
        }
        connection.reply(command, 0, ext, body=body)

    @handles(
        Code.VIEW_MESSAGE_BY_ID,
        at=HandledBy.HERE_THEN_LEADER,
        requires=[checks("Sub on the message's own topic")],
    )
    def view(self, connection: Connection, command: Command) -> None:
        """Respond with the message at a physical offset.

        Raises:
            MessageNotFoundError: No message starts at that offset.
        """
        header = command.header(ViewMessageHeader)
        if header.physical_offset < 0:
            raise InvalidParameterError(
                f"offset must not be negative, got {header.physical_offset}"
            )
        data = self._reader.view(header.physical_offset)
        if data is None:
            raise MessageNotFoundError(
                f"can not find message by the offset, {header.physical_offset}"
            )
        self._context.require(command, of_topic(real_topic(data), SUB))
        connection.reply(command, body=[self._for_client(command, data)])

    @handles(
        Code.FIND_MESSAGES,
        at=HandledBy.LEADER,
        requires=[
            checks("any user; lists the messages that the user may see, by Sub on their topics")
        ],
    )
    async def find(self, connection: Connection, command: Command) -> None:
        """Search all topics for messages whose key or unique key equals the requested key.

        The search stops once it has found `FOUND_MAX` messages, and the response holds at most
        `FOUND_BYTES_MAX` bytes or one message. Messages that the user may not consume are omitted.
        FIND_MESSAGES is a dledger extension.
        """
        key = command.header(FindMessagesHeader).key
        if not 0 < len(key) <= KEY_LENGTH_MAX:
            raise InvalidParameterError(f"key must have 1 to {KEY_LENGTH_MAX} characters")
        found: dict[int, memoryview] = {}
        size = 0
        for number, topic in enumerate(list(self._context.store.topics.values())):
            for data in await self._with_key(topic, key):
                offset = stored_physical_offset(data)
                if offset in found or (found and size + len(data) > FOUND_BYTES_MAX):
                    continue
                if self._context.may(command, of_topic(real_topic(data), SUB)):
                    found[offset] = self._context.numbering.messages(data)
                    size += len(data)
            if len(found) >= FOUND_MAX:
                break
            if number % TOPICS_PER_ITERATION == TOPICS_PER_ITERATION - 1:
                await asyncio.sleep(0)
        connection.reply(command, body=[found[offset] for offset in sorted(found)])

    async def _with_key(self, topic: TopicConfig, key: str) -> list[memoryview]:
        find = self._reader.find_by_key
        by_id = await find(topic, key, unique=True, limit=FOUND_MAX)
        return by_id + await find(topic, key, unique=False, limit=FOUND_MAX)

    def _for_client(self, command: Command, stored: memoryview) -> memoryview | bytes:
        """Return a message with the offset that clients see.

        RocketMQ's tools get the broker group's shared address, if any, as the store host. They
        match it against leader addresses to determine which consumer groups have consumed it.
        """
        data = self._context.numbering.messages(stored)
        host = command.client_language != LANGUAGE and self._context.shared_host()
        return with_store_host(data, host) if host else data
