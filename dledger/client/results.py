"""Immutable result types returned by the clients."""

from __future__ import annotations

import msgspec

from dledger.message import ReceivedMessage
from dledger.model import MessageQueue, PullStatus, SendStatus


class SendResult(msgspec.Struct, frozen=True, gc=False):
    """Result of a successful send.

    Attributes:
        message_id: The message's unique key. Duplicates of a send share it.
        offset_message_id: Id of the stored copy, made of a replica address and the physical offset.
        queue: The queue that stores the message.
        queue_offset: The message's offset in that queue.
        status: Always `SEND_OK` from a dledger broker: a majority has the message on disk.
        outcome_unknown_attempts: Number of earlier attempts with an unknown outcome. To detect
            possible duplicates, use `may_be_twice`.
        attempts: Total number of attempts, including the successful attempt.
        deduplicated: Whether the message had been stored before: by an earlier attempt of this
            send, or by another send with the same deduplication id. The other fields then describe
            that message.
        may_be_twice: Whether an earlier attempt may have stored a duplicate. This is possible only
            if `idempotent` is off or the broker is not a dledger broker. If false, the message is
            stored exactly once.
        recall_handle: Handle for recalling a delayed message before delivery. Empty for other
            messages.
    """

    message_id: str
    offset_message_id: str
    queue: MessageQueue
    queue_offset: int
    status: SendStatus = SendStatus.SEND_OK
    outcome_unknown_attempts: int = 0
    attempts: int = 1
    deduplicated: bool = False
    may_be_twice: bool = False
    recall_handle: str = ""


class PullResult(msgspec.Struct, frozen=True):
    """Result of one pull.

    Attributes:
        status: Messages found, no new message, no matching message, or offset out of range.
        messages: The messages in queue order, already filtered by tag.
        next_offset: The offset for the next pull.
        offset_min, offset_max: The queue's bounds on the responding replica.
        suggested_broker_id: The replica for the next pull; 0 is the leader.
        has_packed: Whether some message bodies are still compressed.
    """

    status: PullStatus
    messages: list[ReceivedMessage]
    next_offset: int
    offset_min: int
    offset_max: int
    suggested_broker_id: int = 0
    has_packed: bool = False


class QueueProgress(msgspec.Struct, frozen=True):
    """A consumer group's progress in one queue.

    Attributes:
        queue: The queue.
        broker_offset: The offset that the next message in the queue will get.
        consumer_offset: The group's committed offset.
        last_timestamp_ms: Store time of the last consumed message.
        waiting_since_ms: Store time of the first unconsumed message. 0 if there is none or the
            broker does not report it.
        acked: Number of messages after the committed offset that pop consumers have acknowledged.
        unacked: Number of messages that consumers hold and have not acknowledged.
    """

    queue: MessageQueue
    broker_offset: int
    consumer_offset: int
    last_timestamp_ms: int = 0
    waiting_since_ms: int = 0
    acked: int = 0
    unacked: int = 0

    @property
    def lag(self) -> int:
        """Number of messages that the group has not consumed, including `unacked`."""
        return max(0, self.broker_offset - self.consumer_offset - self.acked)


class QueueBounds(msgspec.Struct, frozen=True):
    """The range of offsets in one queue.

    Attributes:
        queue: The queue.
        offset_min: The offset of the oldest retained message.
        offset_max: The offset that the next message will get.
        last_update_ms: Store time of the newest message, or 0 if the queue is empty.
    """

    queue: MessageQueue
    offset_min: int
    offset_max: int
    last_update_ms: int = 0


class TopicDescription(msgspec.Struct, frozen=True):
    """Summary of a topic in one broker group.

    Attributes:
        name: The topic's name.
        broker_name: The broker group.
        read_queue_count: Number of queues that consumers read.
        write_queue_count: Number of queues that producers write.
        permission: 2 for write, 4 for read, 6 for both.
    """

    name: str
    broker_name: str
    read_queue_count: int
    write_queue_count: int
    permission: int


class ProducerStatistics(msgspec.Struct, frozen=True):
    """A producer's cumulative counters and current load.

    Attributes:
        sent: Messages sent successfully.
        failed: Messages whose send failed.
        requests: Send requests made.
        retries: Retries after failed attempts.
        in_flight: Messages currently in flight.
        waiting: Messages waiting for in-flight capacity.
        hindrance: The error that is causing messages in flight to be retried, or "" if there is
            none.
    """

    sent: int
    failed: int
    requests: int
    retries: int
    in_flight: int
    waiting: int
    hindrance: str = ""
