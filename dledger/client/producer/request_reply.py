"""Request-reply messaging.

A request is an ordinary message with the requester's client id and a correlation id. The consumer
sends a reply with the same two properties, and the broker pushes it over the requester's
connection. Replies are not stored, so a requester that dies loses its reply.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from dledger.client.cluster.pending_replies import PendingReplies
from dledger.client.cluster.session import ClientSession
from dledger.client.results import SendResult
from dledger.codes import Refusal, RequestCode
from dledger.errors import BrokerResponseError, InvalidParameterError, RequestTimeoutError
from dledger.message import (
    Message,
    Property,
    ReceivedMessage,
    encode_properties,
)
from dledger.model import MessageQueue
from dledger.remoting.headers import SendMessageHeaderV2
from dledger.runtime.logs import limited_logger

logger = limited_logger(__name__)

_MESSAGE_TYPE = "MSG_TYPE"


def reply_header(
    request: ReceivedMessage,
    group: str,
    queue: MessageQueue,
    properties: dict[str, str],
    now_ms: int,
) -> SendMessageHeaderV2:
    """Build the header of a reply.

    Raises:
        InvalidParameterError: The message is not a request.
    """
    named = request.properties
    client_id = named.get(Property.REPLY_TO_CLIENT, "")
    name = named.get(Property.CORRELATION_ID, "")
    if not client_id or not name:
        raise InvalidParameterError(
            "the message is not a request: it lacks a reply-to client or a correlation id"
        )
    merged = {
        **properties,
        _MESSAGE_TYPE: "reply",
        Property.CORRELATION_ID: name,
        Property.REPLY_TO_CLIENT: client_id,
        Property.TTL: named.get(Property.TTL, "3000"),
    }
    if (ttl := named.get(Property.TTL, "")[:18]).isdecimal() and request.store_timestamp_ms:
        merged[Property.REPLY_DEADLINE_MS] = str(request.store_timestamp_ms + int(ttl))
    return SendMessageHeaderV2(
        producer_group=group,
        topic=queue.topic,
        queue_id=queue.queue_id,
        born_timestamp_ms=now_ms,
        properties=encode_properties(merged).decode(),
    )


def reply_topic(request: ReceivedMessage) -> str:
    """Return the reply topic of the request's cluster.

    Raises:
        InvalidParameterError: The message does not name its cluster.
    """
    cluster = request.properties.get(Property.CLUSTER)
    if not cluster:
        raise InvalidParameterError(
            "cannot reply: the message does not name the cluster it came from"
        )
    return f"{cluster}_REPLY_TOPIC"


class RequestExchange:
    """One request message and the wait for its reply."""

    def __init__(self, session: ClientSession, message: Message, timeout_s: float) -> None:
        if session.requests is None:
            session.requests = PendingReplies(session.client_id)
        self._session = session
        self._requests = session.requests
        self._timeout_s = timeout_s
        self._name, self._message = self._requests.open(message, timeout_s)

    async def run(
        self,
        send: Callable[[Message], Awaitable[SendResult]],
        *,
        guess_queues: int,
        last_failure: Callable[[str, float], str],
    ) -> ReceivedMessage:
        """Send the request and return the reply. Call this only once.

        `last_failure` is `BatchSender.last_failure`.

        Raises:
            RequestTimeoutError: No reply arrived in time.
            DLedgerError: As for `AsyncProducer.send`.
        """
        began_s, result = asyncio.get_running_loop().time(), None
        try:
            async with asyncio.timeout(self._timeout_s):
                # The broker group that stores the request pushes the reply, so this client must be
                # registered with its leader. Other broker groups may be down.
                await self._session.route(self._message.topic, guess_queues=guess_queues)
                await self._session.register_briefly()
                result = await send(self._message)
                await self._session.register_with_leader(result.queue.broker_name)
                return await self._requests.wait_reply(self._name)
        except TimeoutError:
            topic = self._message.topic
            text = f"no reply to request {self._name} in topic {topic} within {self._timeout_s} s"
            if result is None and (failure := last_failure(topic, began_s)):
                text += f"; its send is not acknowledged yet: {failure}"
            raise RequestTimeoutError(text) from None
        finally:
            self._requests.close(self._name)


async def send_reply(
    session: ClientSession,
    group: str,
    request: ReceivedMessage,
    body: bytes,
    properties: dict[str, str],
    now_ms: int,
) -> bool:
    """Send the reply to a request. See `AsyncProducer.reply`."""
    queue = MessageQueue(reply_topic(request), request.broker_name, 0)
    header = reply_header(request, group, queue, properties, now_ms)
    await session.route(queue.topic)
    try:
        code = RequestCode.SEND_REPLY_MESSAGE_V2
        await session.call_leader(queue.broker_name, code, header, body)
    except BrokerResponseError as error:
        if error.refusal is not Refusal.REPLY_NOT_DELIVERED:
            raise
        logger.warning("reply not delivered: id=%s reason=%s", request.message_id, error.remark)
        return False
    return True
