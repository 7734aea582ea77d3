"""Admin requests that the broker relays to a connected consumer.

These are GET_CONSUMER_RUNNING_INFO, CONSUME_MESSAGE_DIRECTLY and
INVOKE_BROKER_TO_GET_CONSUMER_STATUS. The broker sends the request over the consumer's own
connection and relays the response. Any replica can serve them, since remoting clients connect to
all replicas. The first two are passed to the other replicas if the consumer is not connected here.
"""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from broker.access.permissions import SEE, SUB, checks, of_topic, on_group, on_topic
from broker.clients.heartbeats import ClientHandlers, ConsumerNotOnlineError
from broker.clients.replica_fan_out import OtherReplicas
from broker.consumers.client_registry import latest
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.reading.message_reader import MessageReader, real_topic
from dledger.codes import RequestCode, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.errors import (
    DLedgerError,
    InvalidParameterError,
    MalformedBodyError,
    NotFoundError,
    RequestError,
    RequestTimeoutError,
)
from dledger.message import parse_offset_message_id
from dledger.model import MessageQueue
from dledger.remoting.admin_headers import (
    ConsumeDirectlyHeader,
    GetConsumerStatusHeader,
    GetRunningInfoHeader,
)
from dledger.remoting.bodies.admin import (
    PROP_LAST_ERROR,
    decode_client_offsets,
    decode_running_info,
    encode_consumer_status,
    encode_running_info,
)
from dledger.remoting.commands import Command
from dledger.remoting.headers import to_ext
from dledger.remoting.server import Connection

RESPONSE_TIMEOUT_S = 10.0
STATUS_TIMEOUT_S = 3.0
APPLY_WAIT_S = 0.5
CLIENTS_QUERIED_MAX = 1000
# Older clients do not support these requests. RocketMQ's ordinal of 3.1.8 SNAPSHOT.
VERSION_MIN = 62


class ClientOfflineError(RequestError):
    """The client is not connected or is too old to support the request."""


class ClientTimeoutError(RequestError):
    """The client did not respond in time. It may still have executed the request."""

    definite = False
    response_code = ResponseCode.CONSUME_MESSAGE_TIMEOUT


class RelayHandlers:
    """Handlers that relay admin requests to consumers."""

    def __init__(
        self,
        context: BrokerContext,
        reader: MessageReader,
        clients: ClientHandlers,
        others: OtherReplicas,
    ) -> None:
        self._context = context
        self._reader = reader
        self._clients = clients
        self._others = others

    @handles(Code.GET_CONSUMER_RUNNING_INFO, at=HandledBy.HERE, requires=[on_group(SEE)])
    async def running_info(self, connection: Connection, command: Command) -> None:
        """Request a connected consumer's runtime state and return it to the caller.

        The reasons of failures are removed unless the user may read their topic.

        Raises:
            ClientOfflineError: The consumer is not connected.
            ClientTimeoutError: The consumer did not respond in time.
        """
        header = command.header(GetRunningInfoHeader)
        await self._relay(connection, command, header.group, header.client_id, command.ext, b"")

    @handles(
        Code.CONSUME_MESSAGE_DIRECTLY,
        at=HandledBy.HERE,
        requires=[on_group(SUB), checks("Sub on the message's own topic")],
    )
    async def consume_directly(self, connection: Connection, command: Command) -> None:
        """Deliver one stored message to one consumer and relay the result.

        Raises:
            NotFoundError: The message does not exist.
            ClientOfflineError: The consumer is not connected.
            ClientTimeoutError: The consumer did not respond in time.
        """
        header = command.header(ConsumeDirectlyHeader)
        try:
            _, _, physical_offset = parse_offset_message_id(header.message_id)
        except (DLedgerError, ValueError) as error:
            raise InvalidParameterError(
                f"invalid msgId {header.message_id[:80]!r}, expected an offset message ID: {error}"
            ) from error
        data = self._reader.view(physical_offset)
        if data is None and not self._context.raft.is_serving:
            data = await self._view_late(physical_offset)
        if data is None:
            raise NotFoundError(f"no message has the id {header.message_id}")
        self._context.require(command, of_topic(real_topic(data), SUB))
        header.broker_name = self._context.config.broker_name
        body = bytes(self._context.numbering.messages(data))
        await self._relay(connection, command, header.group, header.client_id, to_ext(header), body)

    @handles(
        Code.INVOKE_BROKER_TO_GET_CONSUMER_STATUS,
        at=HandledBy.HERE,
        requires=[on_group(SEE, "group"), on_topic(SEE)],
    )
    async def consumer_status(self, connection: Connection, command: Command) -> None:
        """Respond with each consumer's local offsets in the queues of a topic.

        Consumers that do not respond are omitted.

        Raises:
            ConsumerNotOnlineError: No member is connected.
        """
        header = command.header(GetConsumerStatusHeader)
        members = [
            member
            for member in latest(self._context.clients.consumer_members(header.group))
            if header.client_address in ("", member.client_id, member.address)
        ]
        if not members:
            raise ConsumerNotOnlineError(f"the consumer group[{header.group}] not online")
        ext = {"topic": header.topic, "group": header.group}

        async def query(number: int) -> dict[MessageQueue, int] | None:
            target = self._clients.connection(number)
            if target is None:
                return None
            code = RequestCode.GET_CONSUMER_STATUS_FROM_CLIENT
            try:
                response = await target.request(code, ext, b"", STATUS_TIMEOUT_S)
                return decode_client_offsets(response.body) if response.code == 0 else None
            except DLedgerError, MalformedBodyError:
                return None

        chosen = members[:CLIENTS_QUERIED_MAX]
        found = await asyncio.gather(*(query(member.connection_id) for member in chosen))
        table = {
            member.client_id: offsets
            for member, offsets in zip(chosen, found, strict=True)
            if offsets is not None
        }
        connection.reply(command, body=encode_consumer_status(table))

    async def _view_late(self, physical_offset: int) -> memoryview | None:
        """Read a stored message, retrying briefly because a follower learns of commits late."""
        clock = self._context.clock
        deadline_s = clock.monotonic() + APPLY_WAIT_S
        data = None
        while data is None and clock.monotonic() < deadline_s:
            await asyncio.sleep(0.01)
            data = self._reader.view(physical_offset)
        return data

    async def _relay(
        self,
        connection: Connection,
        command: Command,
        group: str,
        client_id: str,
        ext: dict[str, str],
        body: bytes,
    ) -> None:
        member = next(
            (
                member
                for member in latest(self._context.clients.consumer_members(group))
                if member.client_id == client_id
            ),
            None,
        )
        target = None if member is None else self._clients.connection(member.connection_id)
        if member is None or target is None or target.is_closing:
            passed_on = await self._others.first(command, RESPONSE_TIMEOUT_S + 0.5)
            if passed_on is not None:
                connection.reply(
                    command, 0, passed_on.ext, None, self._redacted(command, passed_on.body)
                )
                return
            raise ClientOfflineError(f"The Consumer <{group}> <{client_id}> not online")
        if member.version < VERSION_MIN:
            text = f"The Consumer <{group}> <{client_id}> is too old to support this request"
            raise ClientOfflineError(text)
        try:
            response = await target.request(command.code, ext, body, RESPONSE_TIMEOUT_S)
        except RequestTimeoutError as error:
            text = (
                f"The Consumer <{group}> <{client_id}> did not respond in {RESPONSE_TIMEOUT_S:g} s"
            )
            raise ClientTimeoutError(text) from error
        body = self._redacted(command, response.body)
        connection.reply(command, response.code, dict(response.ext), response.remark or None, body)

    def _redacted(self, command: Command, body: bytes) -> bytes:
        is_report = (
            command.code == Code.GET_CONSUMER_RUNNING_INFO and PROP_LAST_ERROR.encode() in body
        )
        if not is_report or self._context.authorizer is None:
            return body
        info = decode_running_info(body)
        topics = [each.topic for each in info.subscriptions]
        if not all(self._context.may(command, of_topic(topic, SUB)) for topic in topics):
            info.properties[PROP_LAST_ERROR] = ""
        for queue, held in info.queues.items():
            if held.report and not self._context.may(command, of_topic(queue.topic, SUB)):
                failures = [replace(each, reason="") for each in held.report.failures]
                held.report = replace(held.report, failures=failures)
        return encode_running_info(info)
