"""Matching of the replies that brokers push to a client with the requests that it sent."""

from __future__ import annotations

import asyncio
import logging
import uuid

import msgspec

from dledger.codes import RequestCode
from dledger.errors import DLedgerError, InvalidParameterError
from dledger.message import (
    Message,
    Property,
    ReceivedMessage,
    decode_properties,
    decompress_body,
)
from dledger.remoting.commands import Command
from dledger.remoting.headers import ReplyMessageHeader

logger = logging.getLogger(__name__)

_COMPRESSED = 1


class PendingReplies:
    """One client's request messages that await a reply. Use on the client's event loop."""

    def __init__(self, client_id: str) -> None:
        self._client_id = client_id
        self._waiting: dict[str, asyncio.Future[ReceivedMessage]] = {}

    def open(self, message: Message, timeout_s: float) -> tuple[str, Message]:
        """Register a request. Return its correlation id and the message to send."""
        name = str(uuid.uuid4())
        self._waiting[name] = asyncio.get_running_loop().create_future()
        properties = {
            **message.properties,
            Property.CORRELATION_ID: name,
            Property.REPLY_TO_CLIENT: self._client_id,
            Property.TTL: str(max(1, round(timeout_s * 1000))),
        }
        return name, msgspec.structs.replace(message, properties=properties)

    async def wait_reply(self, name: str) -> ReceivedMessage:
        """Wait for the reply whose correlation id is `name`."""
        return await self._waiting[name]

    def close(self, name: str) -> None:
        """Stop waiting for the reply whose correlation id is `name`."""
        future = self._waiting.pop(name, None)
        if future is not None:
            future.cancel()

    def received(self, command: Command) -> None:
        """Deliver a pushed reply to its waiter, or drop the reply if there is none.

        Raises:
            DLedgerError: The reply is malformed.
        """
        header = command.header(ReplyMessageHeader)
        named = decode_properties(header.properties.encode())
        future = self._waiting.get(named.get(Property.CORRELATION_ID, ""))
        if future is None or future.done():
            logger.info(
                "reply message dropped because no request is waiting for it: correlation_id=%s",
                named.get(Property.CORRELATION_ID),
            )
            return
        body, sys_flag = command.body, header.sys_flag
        if sys_flag & _COMPRESSED:
            body, sys_flag = decompress_body(body, sys_flag), sys_flag & ~_COMPRESSED
        future.set_result(
            ReceivedMessage(
                topic=header.topic,
                body=bytes(body),
                properties=named,
                queue_id=header.queue_id,
                flag=header.flag,
                sys_flag=sys_flag,
                born_timestamp_ms=header.born_timestamp_ms,
                born_host=header.born_host.lstrip("/"),
                store_timestamp_ms=header.store_timestamp_ms,
                store_host=header.store_host.lstrip("/"),
            )
        )


def handle_push(requests: PendingReplies | None, command: Command) -> DLedgerError | None:
    """Handle PUSH_REPLY_MESSAGE_TO_CLIENT. Return the error to respond with, if any."""
    if requests is None or command.code != RequestCode.PUSH_REPLY_MESSAGE_TO_CLIENT:
        return InvalidParameterError("unexpected reply: this client has sent no request")
    try:
        requests.received(command)
    except DLedgerError as error:
        return error
    return None
