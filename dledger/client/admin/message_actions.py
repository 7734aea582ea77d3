"""Operator actions on a message that a consumer group fails to consume.

No action loses a message, but two can cause duplicates. A manual retry can race with the scheduled
redelivery. Moving a group past a message can redeliver the messages that the group finishes at the
same time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dledger.access.audit import Operation
from dledger.client.cluster.session import ClientSession
from dledger.codes import RETRY_PREFIX, RequestCode
from dledger.errors import (
    BrokerResponseError,
    InvalidParameterError,
    NotFoundError,
    RouteNotFoundError,
)
from dledger.message import (
    Message,
    RecallHandle,
    ReceivedMessage,
    encode_properties,
    message_properties,
    validate_topic,
)
from dledger.model import MessageQueue
from dledger.remoting.headers import (
    ConsumerSendBackHeader,
    RecallMessageHeader,
    SendMessageHeaderV2,
    to_ext,
)

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.admin.offset_resets import OffsetResets

_SENDER = "TOOLS_PRODUCER"
_DEAD = -1  # the delay level that requests dead-lettering


class Interventions:
    """Interface for operator actions on single messages, from `AsyncAdmin.interventions`.

    Methods raise the same errors as `AsyncAdmin`.
    """

    def __init__(self, session: ClientSession, admin: AsyncAdmin, resets: OffsetResets) -> None:
        self._session = session
        self._admin = admin
        self._resets = resets

    async def retry(self, group: str, message: ReceivedMessage) -> None:
        """Redeliver a message to a consumer group now, and cancel its scheduled redelivery.

        Durability:
            On return, a majority has committed the message to the group's retry topic.
        """
        await self._send_back(Operation.RETRY, group, message, delay_ms=0)
        for parts in (await self._admin.waiting().timers(RETRY_PREFIX + group)).found.items():
            broker_name, waiting = parts
            for timer in waiting.timers:
                if timer.unique_key and timer.unique_key == message.unique_key:
                    handle = RecallHandle(
                        timer.topic, broker_name, timer.deliver_ms, timer.unique_key
                    )
                    await self._recall(handle)

    async def skip(self, group: str, message: ReceivedMessage) -> None:
        """Move a consumer group past a message, which must be the next in its queue.

        Do nothing if the group is already past the message.

        Raises:
            InvalidParameterError: Earlier messages would be skipped as well. Nothing took effect.
        """
        queue = MessageQueue(message.topic, message.broker_name, message.queue_id)
        at = await self._admin.committed(group, queue)
        if at is not None and at > message.queue_offset:
            return
        if at != message.queue_offset:
            text = (
                f"consumer group {group} is at offset {at} of {message.topic} queue "
                f"{message.queue_id}: the message "
            )
            raise InvalidParameterError(text + f"at {message.queue_offset} is not the next one")
        await self._move_past(Operation.SKIP, group, queue, message)

    async def give_up(self, group: str, message: ReceivedMessage) -> None:
        """Dead-letter a message and move the consumer group past it.

        Raises:
            InvalidParameterError: The message is not the next in its queue. Nothing took effect.
        """
        queue = MessageQueue(message.topic, message.broker_name, message.queue_id)
        at = await self._admin.committed(group, queue)
        if at != message.queue_offset:
            text = (
                f"consumer group {group} is at offset {at}, not at "
                f"{message.queue_offset}: only the next message of a "
            )
            raise InvalidParameterError(text + "queue can be given up")
        reason = "given up by hand"
        await self._send_back(Operation.GIVE_UP, group, message, delay_level=_DEAD, reason=reason)
        await self._move_past(Operation.GIVE_UP, group, queue, message)

    async def send(self, message: Message, *, original_id: str = "") -> None:
        """Send a message. After an error with an unknown outcome, it may have been stored.

        Args:
            message: The message to send.
            original_id: If the message is an edited copy, the original's id, for the audit log.
        """
        validate_topic(message.topic)
        route = await self._session.route(message.topic, refresh=True)
        names = sorted({queue.broker_name for queue in route.publish_queues})
        if not names:
            raise RouteNotFoundError(f"topic {message.topic} has no writable queue")
        header = SendMessageHeaderV2(
            producer_group=_SENDER,
            topic=message.topic,
            queue_id=-1,
            born_timestamp_ms=self._session.now_ms(),
            properties=encode_properties(message_properties(message)).decode(),
        )
        code = RequestCode.SEND_MESSAGE_V2
        audit = (Operation.RESEND if original_id else Operation.SEND).fields(original_id)
        await self._session.call_leader(names[0], code, {**to_ext(header), **audit}, message.body)

    async def _move_past(
        self, operation: Operation, group: str, queue: MessageQueue, message: ReceivedMessage
    ) -> None:
        audit = operation.fields(message.offset_message_id)
        await self._resets.reset(group, queue.topic, 0, queue, message.queue_offset + 1, audit)

    async def _send_back(
        self,
        operation: Operation,
        group: str,
        message: ReceivedMessage,
        *,
        delay_ms: int | None = None,
        delay_level: int = 0,
        reason: str = "",
    ) -> None:
        header = ConsumerSendBackHeader(
            physical_offset=message.physical_offset,
            group=group,
            delay_level=delay_level,
            origin_message_id=message.offset_message_id,
            origin_topic=message.topic,
            delay_ms=delay_ms,
            reason=reason,
        )
        code = RequestCode.CONSUMER_SEND_MESSAGE_BACK
        audit = operation.fields(message.offset_message_id)
        await self._session.call_leader(message.broker_name, code, {**to_ext(header), **audit})

    async def _recall(self, handle: RecallHandle) -> None:
        header = RecallMessageHeader(
            producer_group=self._session.client_id,
            topic=handle.topic,
            recall_handle=handle.encode(),
        )
        try:
            await self._session.call_leader(handle.broker_name, RequestCode.RECALL_MESSAGE, header)
        except (NotFoundError, BrokerResponseError) as error:
            if not error.definite:
                raise  # the message may be delivered twice, so report the error
