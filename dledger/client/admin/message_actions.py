"""Operator actions on a message that a consumer group fails to consume.

No action loses a message, but two can cause duplicates. A manual retry can race with the scheduled
redelivery. After a skip, dledger's consumers keep their progress beyond the skipped message, but
RocketMQ's push consumers fetch the later messages again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dledger.access.audit import Operation
from dledger.client.cluster.session import ClientSession
from dledger.codes import RETRY_PREFIX, RequestCode, ResponseCode
from dledger.errors import (
    BrokerResponseError,
    InvalidParameterError,
    NotFoundError,
    RouteNotFoundError,
)
from dledger.message import (
    Message,
    Property,
    RecallHandle,
    ReceivedMessage,
    encode_properties,
    message_properties,
    validate_topic,
)
from dledger.message.dead_letter_ids import dead_letter_id, retry_properties
from dledger.message.send_rules import CARRIER_TOPICS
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
    from dledger.remoting.bodies.backlogs import QueueBacklog

_SENDER = "TOOLS_PRODUCER"
_DEAD = -1  # the delay level that requests dead-lettering
_NO_LIMIT = 2**31 - 1  # as the retry limit; a negative one selects the consumer group's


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

        If the retry of another message with the same unique key is scheduled too, both stay.

        Raises:
            InvalidParameterError: The message is in a lite topic and has not failed, it is the copy
                that waited for its delay or its transaction, or its retry has moved to another
                broker group. Nothing took effect.
            BrokerResponseError: The message is a job that is running. Nothing took effect.

        Durability:
            On return, a majority has committed the change.
        """
        if message.topic in CARRIER_TOPICS:
            raise InvalidParameterError(
                "this is the copy that waited for its delay or its transaction: name the delivered "
                f"message by its topic and its unique key {message.unique_key}"
            )
        queue = await self._progress(group, message)
        if queue is not None and any(run.holds(_offset(message, queue)) for run in queue.out):
            if not await self._admin.jobs().retry(group, message):
                raise InvalidParameterError("the job has just changed its state: try again")
            return
        if queue is not None and queue.lite is not None:
            raise InvalidParameterError(
                f"consumer group {group} consumes lite topics, which have no retry topic, and the "
                "message waits for no retry: send it again"
            )
        # Look first: the redelivery may fail at once, and its own retry must stay.
        scheduled = await self._scheduled_retries(group, message)
        await self._send_back(Operation.RETRY, group, message, delay_ms=0, reconsume_max=_NO_LIMIT)
        for handle in scheduled:
            try:
                await self._recall(handle)
            except (NotFoundError, BrokerResponseError) as error:
                if not error.definite:
                    raise  # the message may be delivered twice, so report the error

    async def _scheduled_retries(self, group: str, message: ReceivedMessage) -> list[RecallHandle]:
        """Return the handles of a message's scheduled retries that can be cancelled safely.

        Other messages may have its unique key, such as its dead letters. Brokers of earlier
        releases would cancel their retries too, so nothing is cancelled then.

        Raises:
            InvalidParameterError: The retirement of the message's broker group has moved its retry.
        """
        if not message.unique_key:
            return []
        waiting = self._admin.waiting()
        timers = await waiting.timers(RETRY_PREFIX + group, unique_key=message.unique_key)
        for name, other in timers.found.items():
            origins = {timer.origin_id for timer in other.timers}
            if name != message.broker_name and _origin_id(message) in origins:
                raise InvalidParameterError(
                    f"the message's retry has moved from {message.broker_name} to {name}, where it "
                    "is delivered when it is due"
                )
        found = timers.found.get(message.broker_name)
        if found is None or {timer.origin_id for timer in found.timers} != {_origin_id(message)}:
            return []
        return [
            RecallHandle(timer.topic, message.broker_name, timer.deliver_ms, timer.unique_key)
            for timer in found.timers
        ]

    async def skip(self, group: str, message: ReceivedMessage) -> None:
        """Move a consumer group past a message. Do nothing if the group is already past it.

        The message must be the next in its queue or, if the group pops or consumes lite
        topics, in flight.

        Raises:
            InvalidParameterError: Earlier messages would be skipped as well. Nothing took effect.
        """
        if await self.is_skippable(group, message):
            await self._move_past(Operation.SKIP, group, message)

    async def is_skippable(self, group: str, message: ReceivedMessage) -> bool:
        """Return True if `skip` would pass a message, and False if the group is already past it.

        Raises:
            InvalidParameterError: Earlier messages would be skipped as well.
        """
        if (parent := await self._lite_progress(group, message)) is not None:
            offset = _offset(message, parent)
            if any(run.holds(offset) for run in parent.out):
                return True
            if (state := parent.lite_message(offset)) is not None and state.is_passed:
                return False
            raise InvalidParameterError(
                f"the message at {offset} is not in flight for consumer group {group}: in a lite "
                "topic, only a delivered message can be skipped"
            )
        at = await self._admin.committed(
            group, MessageQueue(message.topic, message.broker_name, message.queue_id)
        )
        queue = None if at == message.queue_offset else await self._progress(group, message)
        offset = _offset(message, queue)
        if at is not None and at >= offset:
            return at == offset
        if queue is not None and queue.first is not None:  # older brokers can only reset
            if queue.is_popped and offset < queue.given:
                return any(run.holds(offset) for run in queue.out)
            if at is not None and queue.head == offset:
                return True
        where = "has no offset in" if at is None else f"is at offset {at} of"
        raise InvalidParameterError(
            f"consumer group {group} {where} {message.topic} queue {message.queue_id}: the "
            f"message at {offset} is not the next one"
        )

    async def give_up(self, group: str, message: ReceivedMessage) -> None:
        """Dead-letter a message and move the consumer group past it, as `skip` does.

        Raises:
            InvalidParameterError: The message is not the next in its queue. Nothing took effect.
        """
        if not await self.is_skippable(group, message):
            raise InvalidParameterError(
                f"consumer group {group} is already past the message at {message.queue_offset}: "
                "only the next message of a queue can be given up"
            )
        reason = "given up by hand"
        await self._send_back(Operation.GIVE_UP, group, message, delay_level=_DEAD, reason=reason)
        await self._move_past(Operation.GIVE_UP, group, message)

    async def cancel(self, topic: str, unique_key: str) -> None:
        """Cancel a delayed message.

        Raises:
            NotFoundError: The message is no longer waiting. Nothing took effect.
        """
        timer, message = await self._admin.waiting().delayed(topic, unique_key)
        await self._recall(RecallHandle(topic, message.broker_name, timer.deliver_ms, unique_key))

    async def send(
        self, message: Message, *, original_id: str = "", queue: MessageQueue | None = None
    ) -> None:
        """Send a message. After an error with an unknown outcome, it may have been stored.

        Args:
            message: The message to send.
            original_id: If the message is an edited copy, the original's id, for the audit log.
            queue: The queue to use if it is one of the topic's writable queues.
        """
        validate_topic(message.topic)
        route = await self._session.route(message.topic, refresh=True)
        if not route.publish_queues:
            raise RouteNotFoundError(f"topic {message.topic} has no writable queue")
        if queue is None or queue not in route.publish_queues:
            queue = MessageQueue(message.topic, min(route.publish_queues).broker_name, -1)
        header = SendMessageHeaderV2(
            producer_group=_SENDER,
            topic=message.topic,
            queue_id=queue.queue_id,
            born_timestamp_ms=self._session.now_ms(),
            properties=encode_properties(message_properties(message)).decode(),
        )
        code = RequestCode.SEND_MESSAGE_V2
        audit = (Operation.RESEND if original_id else Operation.SEND).fields(original_id)
        await self._session.call_leader(
            queue.broker_name, code, {**to_ext(header), **audit}, message.body
        )

    async def _progress(self, group: str, message: ReceivedMessage) -> QueueBacklog | None:
        try:
            parts = await self._admin.waiting().backlog(group, message)
        except BrokerResponseError as error:
            if error.code != ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                raise
            return None
        backlog = parts.found.get(message.broker_name)
        return None if backlog is None else backlog.queue(message.topic, message.queue_id)

    async def _lite_progress(self, group: str, message: ReceivedMessage) -> QueueBacklog | None:
        """Return the progress of a group that consumes the message's lite topic, else None."""
        queue = await self._progress(group, message) if message.lite_topic else None
        return None if queue is None or queue.lite is None else queue

    async def _move_past(self, operation: Operation, group: str, message: ReceivedMessage) -> None:
        queue = MessageQueue(message.topic, message.broker_name, message.queue_id)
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
        reconsume_max: int | None = None,
        reason: str = "",
    ) -> None:
        header = ConsumerSendBackHeader(
            physical_offset=message.physical_offset,
            group=group,
            delay_level=delay_level,
            origin_message_id=message.offset_message_id,
            origin_topic=message.topic,
            max_reconsume_times=reconsume_max,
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
        ext = {**to_ext(header), **Operation.CANCEL.fields()}
        await self._session.call_leader(handle.broker_name, RequestCode.RECALL_MESSAGE, ext)


def _offset(message: ReceivedMessage, queue: QueueBacklog | None) -> int:
    """Return a message's current offset. It may have been read before a forced switch."""
    if queue is not None and queue.checked is not None:
        return queue.checked
    if queue is not None and message.queue_offset < queue.offset_origin:
        raise InvalidParameterError(
            f"a forced switch or a restore has lost the message at offset {message.queue_offset}"
        )
    return message.queue_offset


def _origin_id(message: ReceivedMessage) -> str:
    """Return the `TimerInfo.origin_id` of a message's retries."""
    named = retry_properties(message, message.topic)
    letter_id = dead_letter_id(named).offset_message_id
    return letter_id or named.get(Property.ORIGIN_MESSAGE_ID, message.offset_message_id)
