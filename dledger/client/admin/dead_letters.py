"""Reading, replaying and deleting the dead letters of consumer groups.

A dead letter is replayed either to its consumer group's retry topic or to its original topic.
Replaying does not remove it from the dead-letter queue; replay progress is stored as an offset.
Dead letters below that offset are left to retention, and the others stay until they are deleted.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from enum import Enum
from typing import Final

import msgspec

from dledger.access.audit import Operation
from dledger.arguments import checked_methods
from dledger.client.cluster.session import ClientSession
from dledger.client.config import one_of
from dledger.client.consumer.filters import subscribe
from dledger.client.consumer.offset_requests import Offsets
from dledger.client.consumer.pull_requests import Puller
from dledger.codes import DEAD_LETTER_PREFIX, REPLAY_GROUP, RETRY_PREFIX, Refusal, RequestCode
from dledger.errors import BrokerResponseError, NotFoundError, RouteNotFoundError
from dledger.jobs import error_id
from dledger.message import (
    Property,
    ReceivedMessage,
    decompress_body,
    reencode_properties,
    validate_group,
)
from dledger.message.dead_letter_ids import drop_dead_letter_id, with_dead_letter_id
from dledger.model import MessageQueue, PullStatus
from dledger.remoting.admin_headers import DeleteDeadLettersHeader
from dledger.remoting.headers import SendMessageHeaderV2, to_ext

_REASON: Final = "DL_RETRY_REASON"
_HISTORY: Final = "DL_RETRY_HISTORY"
_PULL_COUNT: Final = 64
_PULL_BYTES: Final = 1024 * 1024

# Properties added by brokers and consumers. All other properties come from the producer.
_DELAY_PROPERTIES = {
    Property.DELAY,
    Property.TIMER_DELAY_SECONDS,
    Property.TIMER_DELAY_MS,
    Property.TIMER_DELIVER_MS,
    Property.TIMER_OUT_MS,
    Property.REAL_TOPIC,
    Property.REAL_QUEUE_ID,
    Property.ARRIVE_TIME,
}
_DEAD_LETTER_PROPERTIES = {
    Property.DEAD_LETTER_ORIGIN_TOPIC,
    Property.DEAD_LETTER_ORIGIN_MESSAGE_ID,
    Property.ONLY_FOR_GROUP,
}
_RETRY_PROPERTIES = {
    Property.DEAD_LETTER_ID,
    Property.RETRY_TOPIC,
    Property.ORIGIN_MESSAGE_ID,
    Property.FORMER_ID,
    Property.RECONSUME_TIME,
    Property.RECONSUME_TIMES_MAX,
    _REASON,
    _HISTORY,
}


class ReplayTarget(Enum):
    """Destination of a replayed dead letter.

    `GROUP` is the consumer group's retry topic: only that group receives the message again, under
    its original topic. `TOPIC` is the original topic: every consumer group receives the message
    again.
    """

    GROUP = "group"
    TOPIC = "topic"


class DeadLetterQueue(msgspec.Struct, frozen=True):
    """One dead-letter queue of a consumer group.

    Attributes:
        group: The consumer group.
        queue: The queue in the group's dead-letter topic.
        offset_min, offset_max: The oldest retained offset, and the offset after the newest.
        replayed: The offset of the next dead letter to replay, or None if none was replayed.
        epoch: The offset epoch of `replayed`, which a reset or a forced switch raises.
    """

    group: str
    queue: MessageQueue
    offset_min: int
    offset_max: int
    replayed: int | None
    epoch: int | None = None

    @property
    def count(self) -> int:
        """Number of retained dead letters."""
        return self.offset_max - self.offset_min

    @property
    def waiting(self) -> int:
        """Number of dead letters that have not been replayed."""
        return self.offset_max - max(self.offset_min, self.replayed or 0)


class DeadLetter(msgspec.Struct, frozen=True):
    """A message that a consumer group failed to process.

    Attributes:
        message: The message as stored in the dead-letter topic, so its body may be compressed.
        group: The consumer group.
        original_topic: The topic to which the message was first sent.
        original_message_id: Offset message id of the original, or empty if unknown.
        reason: The consumer's reason for the last failure, or empty if it gave none.
        failed_at_ms: Times of the recorded failures, in ms since the epoch.
    """

    message: ReceivedMessage
    group: str
    original_topic: str
    original_message_id: str
    reason: str
    failed_at_ms: tuple[int, ...]

    @property
    def body(self) -> bytes:
        """The body as the producer sent it."""
        return bytes(decompress_body(self.message.body, self.message.sys_flag))

    @property
    def error_id(self) -> str:
        """The ID that it shares with the failures whose reasons differ only in numbers and IDs."""
        return error_id(self.reason)


@checked_methods
class DeadLetters:
    """Interface for reading and replaying dead letters, from `AsyncAdmin.dead_letters`.

    Methods raise the same errors as `AsyncAdmin`.
    """

    def __init__(self, session: ClientSession) -> None:
        self._session = session
        self._offsets = Offsets(session)
        self._puller = Puller(session, REPLAY_GROUP)

    async def queues(self, group: str) -> list[DeadLetterQueue]:
        """Return a consumer group's dead-letter queues, or an empty list if it has none."""
        validate_group(group)
        try:
            route = await self._session.route(DEAD_LETTER_PREFIX + group, refresh=True)
        except RouteNotFoundError:
            return []
        names = set(route.groups)
        if self._session.routes.is_unlisted(route.topic):  # its broker groups may be forgotten
            running = (await self._session.cluster_info()).brokers
            names &= {*running, *await self._session.missing_groups(running)}
        queues = [queue for queue in route.subscribe_queues if queue.broker_name in names]
        return [await self._queue(group, queue) for queue in queues]

    async def _queue(self, group: str, queue: MessageQueue) -> DeadLetterQueue:
        epoch = await self._offsets.epoch(REPLAY_GROUP, queue)  # first, so that it covers the rest
        return DeadLetterQueue(
            group,
            queue,
            await self._offsets.minimum(queue),
            await self._offsets.maximum(queue),
            await self._offsets.committed(REPLAY_GROUP, queue),
            epoch,
        )

    async def read(self, queue: DeadLetterQueue, start: int = 0) -> AsyncIterator[DeadLetter]:
        """Yield the dead letters of a queue from `start` up to `queue.offset_max`.

        Args:
            queue: A queue returned by `queues`.
            start: The first offset to read. Defaults to the oldest retained dead letter.

        Raises:
            NotFoundError: The queue has shrunk, or was listed before a forced switch or a restore.
        """
        subscription = subscribe(queue.queue.topic, "*", 0)
        if 0 < start < queue.offset_min:
            start = await self._offsets.translate(queue.queue, start)
        at = max(start, queue.offset_min)
        while at < queue.offset_max:
            result = await self._puller.pull(
                queue.queue,
                at,
                subscription,
                count_max=_PULL_COUNT,
                bytes_max=_PULL_BYTES,
                suspend_s=0,
            )
            if at < result.offset_min and at != await self._offsets.translate(queue.queue, at):
                raise NotFoundError(
                    f"{queue.queue.topic} was listed before a forced switch or a restore: list the "
                    "dead letters again"
                )
            if result.status is not PullStatus.FOUND and result.next_offset <= at:
                raise NotFoundError(
                    f"dead-letter topic {queue.queue.topic} ends at offset {at}: "
                    f"expected messages up to {queue.offset_max}"
                )
            for message in result.messages:
                if message.queue_offset < queue.offset_max:
                    yield dead_letter(queue.group, message)
            at = result.next_offset

    async def replay(self, letter: DeadLetter, target: ReplayTarget) -> None:
        """Send a dead letter to `target` with its redelivery count reset.

        For a group of lite consumers, either target sends the message to the end of its lite topic.
        With `GROUP`, which needs feature level 4, the other groups of lite consumers skip it.
        Groups that read the parent as an ordinary topic get it again.

        Durability:
            On return, a majority has committed the message. After an error with an unknown outcome
            the message may have been stored, so another replay may duplicate it. A failover during
            the call can duplicate it too.
        """
        target = one_of(ReplayTarget, target, "target")
        message = letter.message
        dropped = _DELAY_PROPERTIES | _DEAD_LETTER_PROPERTIES
        if target is ReplayTarget.GROUP:
            topic = RETRY_PREFIX + letter.group
            extra = {Property.RETRY_TOPIC: letter.original_topic}
        else:
            topic, extra = letter.original_topic, {}
            dropped |= _RETRY_PROPERTIES
        kept = {name: value for name, value in message.properties.items() if name not in dropped}
        drop_dead_letter_id(kept, message.topic)
        broker_name = message.broker_name
        if letter.original_topic and (message.lite_topic or target is ReplayTarget.TOPIC):
            broker_name = await self._broker_group_for(letter.original_topic, broker_name)
        kept |= extra
        try:
            await self._send(broker_name, message, topic, kept, reconsume_times=0)
        except BrokerResponseError as error:
            if error.refusal is not Refusal.LITE_GROUP:
                raise
            kept[Property.ONLY_FOR_GROUP] = letter.group
            await self._send(broker_name, message, letter.original_topic, kept, reconsume_times=0)

    async def replay_all(self, group: str, target: ReplayTarget = ReplayTarget.GROUP) -> int:
        """Replay the waiting dead letters of a consumer group. Return their number.

        Durability:
            As for `replay`. After an error, repeat the call; one message may be duplicated.
            Concurrent calls can each replay the same letters.
        """
        count = 0
        for queue in await self.queues(group):
            async for letter in self.read(queue, queue.replayed or 0):
                await self.replay(letter, target)
                await self.note_replayed(queue, letter.message.queue_offset + 1)
                count += 1
        return count

    async def replay_error(
        self, group: str, error_id: str, target: ReplayTarget = ReplayTarget.GROUP
    ) -> int:
        """Replay the waiting dead letters with one `DeadLetter.error_id`. Return their number.

        The others keep waiting: those that the replay offset passes are requeued first.

        Durability:
            As for `replay`. After an error, repeat the call; one message may be duplicated.
        """
        count = 0
        for queue in await self.queues(group):
            position = queue.replayed or 0
            async for letter in self.read(queue, position):
                if letter.error_id != error_id:
                    continue
                offset = letter.message.queue_offset
                earlier = msgspec.structs.replace(queue, offset_max=offset)
                async for other in self.read(earlier, position):
                    await self.requeue(other)
                    await self.note_replayed(queue, other.message.queue_offset + 1)
                await self.replay(letter, target)
                position, count = offset + 1, count + 1
                await self.note_replayed(queue, position)
        return count

    async def note_replayed(self, queue: DeadLetterQueue, offset: int) -> None:
        """Record that the dead letters before `offset` have been replayed.

        This has no effect if `queue` was read before a forced switch, which may have lost the
        replayed messages. The dead letters then wait for the next replay.

        Durability:
            On return, a majority has committed the offset.
        """
        await self._offsets.commit(REPLAY_GROUP, queue.queue, offset, epoch=queue.epoch)

    async def requeue(self, letter: DeadLetter) -> None:
        """Copy a dead letter to the end of its queue, so that a replay can pass the original.

        Durability:
            As for `replay`.
        """
        message = letter.message
        await self._send(
            message.broker_name,
            message,
            message.topic,
            with_dead_letter_id(message),
            reconsume_times=message.reconsume_times,
        )

    async def delete(self, queue: DeadLetterQueue, offset: int) -> None:
        """Delete the dead letters before `offset`, whether or not they were replayed.

        Raises:
            BrokerResponseError: `queue` predates a forced switch or a restore. Nothing was deleted.

        Durability:
            On return, a majority has committed the deletion.
        """
        _, broker_name, queue_id = queue.queue
        header = DeleteDeadLettersHeader(
            group=queue.group, queue_id=queue_id, offset=offset, offset_epoch=queue.epoch
        )
        await self._session.call_leader(broker_name, RequestCode.DELETE_DEAD_LETTERS, header)

    async def _broker_group_for(self, topic: str, preferred: str) -> str:
        """Return a broker group that accepts sends to a topic, which may have moved."""
        try:
            route = await self._session.route(topic)
        except RouteNotFoundError:
            return preferred
        names = (route.groups.keys() - route.read_only) or route.groups.keys()
        return preferred if preferred in names else min(names, default=preferred)

    async def _send(
        self,
        broker_name: str,
        message: ReceivedMessage,
        topic: str,
        properties: Mapping[str, str],
        *,
        reconsume_times: int,
    ) -> None:
        header = SendMessageHeaderV2(
            producer_group=REPLAY_GROUP,
            topic=topic,
            queue_id=-1,
            sys_flag=message.sys_flag,
            born_timestamp_ms=message.born_timestamp_ms,
            flag=message.flag,
            properties=reencode_properties(properties).decode(),
            reconsume_times=reconsume_times,
        )
        ext = {**to_ext(header), **Operation.REPLAY.fields(message.offset_message_id)}
        await self._session.call_leader(broker_name, RequestCode.SEND_MESSAGE_V2, ext, message.body)


def dead_letter(group: str, message: ReceivedMessage) -> DeadLetter:
    """Build a `DeadLetter` from the properties of a message in a dead-letter topic."""
    named = message.properties
    times = [word for word in named.get(_HISTORY, "").split(",") if word.isascii()]
    return DeadLetter(
        message,
        group,
        named.get(Property.DEAD_LETTER_ORIGIN_TOPIC) or named.get(Property.RETRY_TOPIC, ""),
        named.get(Property.DEAD_LETTER_ORIGIN_MESSAGE_ID)
        or named.get(Property.ORIGIN_MESSAGE_ID, ""),
        named.get(_REASON, ""),
        tuple(int(word) for word in times if word.isdigit() and len(word) < 19),
    )
