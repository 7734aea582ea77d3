"""Handler for SEND_REPLY_MESSAGE and SEND_REPLY_MESSAGE_V2 (request-reply messaging).

The reply is pushed with PUSH_REPLY_MESSAGE_TO_CLIENT to the requesting producer, whose client ID is
in the REPLY_TO_CLIENT property. Only the leader handles replies, because producers send heartbeats
to the leader or stay connected to a former leader.

Source: RocketMQ `ReplyMessageProcessor`. Unlike RocketMQ, dledger does not store replies.
"""

from __future__ import annotations

import asyncio

from broker import system_topics
from broker.access.authorizer import principal_of
from broker.access.permissions import checks
from broker.clients.remote_producers import RemoteProducers
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from dledger.codes import MESSAGE_BODY_BYTES_MAX, Refusal, RequestCode, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.errors import (
    DLedgerError,
    InvalidParameterError,
    MessageRejectedError,
    PermissionDeniedError,
    RequestError,
)
from dledger.message import Property, decode_properties, encode_properties
from dledger.remoting.commands import Command
from dledger.remoting.headers import SendMessageHeader, SendMessageHeaderV2
from dledger.remoting.server import Connection

# After a leader change, clients need a moment to register with the new leader. Go's client
# first registers a second after its start, and can send requests before that. The wait must end
# before the replier's send times out, by default after 3 s.
_REGISTER_TIMEOUT_S = 1.5
_REGISTER_POLL_S = 0.05  # doubles after each attempt
_ABSENT_CLIENTS_MAX = 1024
_PUSH_TIME = "PUSH_REPLY_TIME"


class ReplyNotDeliveredError(RequestError):
    """The requesting client is not connected or did not accept the reply."""

    response_code = ResponseCode.SYSTEM_ERROR
    refusal = Refusal.REPLY_NOT_DELIVERED


class ReplyHandlers:
    """Handler that delivers replies to requesting clients. Runs on the serving leader only."""

    def __init__(self, context: BrokerContext, producers: RemoteProducers) -> None:
        self._context = context
        self._producers = producers
        self._absent: dict[str, None] = {}  # clients that did not register in time, oldest first

    @handles(
        Code.SEND_REPLY_MESSAGE,
        Code.SEND_REPLY_MESSAGE_V2,
        at=HandledBy.LEADER,
        requires=[
            checks(
                "Sub on a topic to which the asking client may send, unless it has the same user"
            )
        ],
    )
    async def reply(self, connection: Connection, command: Command) -> None:
        """Push a reply to the requesting client and respond once the client accepts it.

        Raises:
            ReplyNotDeliveredError: The client is not connected or did not accept it in time.
            DLedgerError: The request was refused.
        """
        header: SendMessageHeader | SendMessageHeaderV2
        if command.code == RequestCode.SEND_REPLY_MESSAGE:
            header = command.header(SendMessageHeader)
        else:
            header = command.header(SendMessageHeaderV2)
        if header.topic != system_topics.reply_topic(self._context.config.cluster_name):
            raise InvalidParameterError(
                f"invalid topic {header.topic} for a reply: expected the cluster's reply topic"
            )
        if len(command.body) > MESSAGE_BODY_BYTES_MAX:
            raise MessageRejectedError(
                f"message body of {len(command.body)} bytes exceeds {MESSAGE_BODY_BYTES_MAX}"
            )
        named = decode_properties(header.properties.encode(errors="replace"))
        client_id = named.get(Property.REPLY_TO_CLIENT, "")
        now_ms = self._context.clock.wall_ms()
        named[_PUSH_TIME] = str(now_ms)
        deadline = named.pop(Property.REPLY_DEADLINE_MS, "")[:20]
        is_expired = deadline.isdecimal() and int(deadline) < now_ms
        ext: dict[str, object] = {
            "producerGroup": header.producer_group,
            "topic": header.topic,
            "defaultTopic": header.default_topic,
            "defaultTopicQueueNums": str(header.default_topic_queue_count),
            "queueId": str(header.queue_id),
            "sysFlag": str(header.sys_flag),
            "bornTimestamp": str(header.born_timestamp_ms),
            "flag": str(header.flag),
            "properties": encode_properties(named).decode(),
            "reconsumeTimes": "0",
            "unitMode": "false",
            "bornHost": f"/{connection.peer_host}:{connection.peer_port}",
            "storeHost": f"/{self._context.address}",
            "storeTimestamp": str(now_ms),
        }
        try:
            response = await self._push(client_id, ext, command, is_expired=is_expired)
        except PermissionDeniedError:
            raise
        except DLedgerError as error:
            raise ReplyNotDeliveredError(f"push reply message to {client_id}: {error}") from error
        if response is None:
            raise ReplyNotDeliveredError(
                f"push reply message fail, channel of <{client_id}> not found."
            )
        if response.code != ResponseCode.SUCCESS:
            raise ReplyNotDeliveredError(f"push reply message to {client_id}: {response.remark}")
        fields = {"msgId": "0", "queueId": "0", "queueOffset": "0"}
        connection.reply(command, 0, {**fields, "MSG_REGION": "DefaultRegion", "TRACE_ON": "true"})

    async def _push(
        self, client_id: str, ext: dict[str, object], command: Command, *, is_expired: bool
    ) -> Command | None:
        """Push the reply, waiting briefly for the client to register. None if it does not.

        Do not wait if the request has expired or the last wait for this client was in vain. A
        backlog of abandoned requests would otherwise delay those whose senders still wait.
        """
        if not client_id:
            return None
        pause_s = _REGISTER_POLL_S
        left_s = 0.0 if is_expired or client_id in self._absent else _REGISTER_TIMEOUT_S
        while True:
            response = await self._producers.reply(
                client_id, ext, command.body, principal_of(command)
            )
            if response is not None:
                self._absent.pop(client_id, None)
                return response
            if left_s <= 0:
                if not is_expired:
                    self._absent[client_id] = None
                if len(self._absent) > _ABSENT_CLIENTS_MAX:
                    del self._absent[next(iter(self._absent))]
                return None
            await asyncio.sleep(min(pause_s, left_s))
            left_s -= pause_s
            pause_s *= 2
