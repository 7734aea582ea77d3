"""Bodies of GET_BACKLOGS, GET_BACKLOG, LIST_TIMERS and LIST_HALVES (dledger extensions).

Field names follow RocketMQ's conventions. Times are milliseconds since the epoch, with 0 for none.
"""

from __future__ import annotations

import msgspec
from msgspec import Struct

from dledger.remoting.bodies.codec import decode_json


class GroupBacklog(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """Lag of a consumer group in one broker group.

    Attributes:
        group: Name of the consumer group.
        behind: Number of unconsumed messages.
        oldest_ms: Store time of the oldest unconsumed message.
        topic, queue_id, offset: Location of that message.
        members: Number of connected members.
        in_hand: Number of delivered but unacked messages.
        retries: Number of failed messages awaiting redelivery, counted among those due soonest.
        dead_letters: Number of dead letters that have not been replayed.
    """

    group: str
    behind: int = 0
    oldest_ms: int = 0
    topic: str = ""
    queue_id: int = 0
    offset: int = 0
    members: int = 0
    in_hand: int = 0
    retries: int = 0
    dead_letters: int = 0


class Backlogs(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """Lag of all consumer groups that the user may see.

    Attributes:
        now_ms: The leader's wall-clock time.
        groups: Sorted by name.
        timers: Number of pending delayed messages in all topics.
    """

    now_ms: int
    groups: list[GroupBacklog] = []
    timers: int = 0


class UnackedRange(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """Messages of one queue that were popped together and are still unacked.

    Attributes:
        offset: Queue offset of the first message.
        count: Number of messages.
        bits: Hexadecimal bitmap of the messages. The lowest bit stands for `offset`.
        since_ms: Time of the pop.
        until_ms: Time at which the messages become visible again.
        deliveries: Delivery count.
        client_id: The consumer, or empty if the leader does not know it.
    """

    offset: int
    count: int
    bits: str = "1"
    since_ms: int = 0
    until_ms: int = 0
    deliveries: int = 1
    client_id: str = ""

    def holds(self, offset: int) -> bool:
        """Return whether the message at a queue offset is included."""
        return offset >= self.offset and bool(int(self.bits, 16) >> (offset - self.offset) & 1)


class QueueBacklog(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """Progress of a consumer group in one queue.

    Attributes:
        topic, queue_id: The queue.
        offset_min, offset_max: Offset range of the queue.
        offset: Next offset to consume, or -1 if the group has no committed offset.
        next_ms: Store time of the first unconsumed message.
        moved_ms: When this leader last saw the offset advance.
        given: Offset up to which messages have been delivered.
        is_popped: Whether the group uses pop. If so, every message below `given` that is not in
            `out` has been acked.
        out: Unacked popped messages, in the order in which they become visible.
        acked: Number of acknowledged messages above `offset`.
    """

    topic: str
    queue_id: int
    offset_min: int = 0
    offset_max: int = 0
    offset: int = -1
    next_ms: int = 0
    moved_ms: int = 0
    given: int = 0
    is_popped: bool = False
    out: list[UnackedRange] = []
    acked: int = 0

    @property
    def lag(self) -> int:
        """Number of messages that the group has not consumed."""
        return max(0, self.offset_max - max(self.offset, self.offset_min) - self.acked)


class MemberInfo(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """A consumer group member, as known to the leader."""

    client_id: str
    address: str = ""
    language: str = ""
    last_seen_ms: int = 0


class Backlog(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """Progress of a consumer group, as known to the leader of one broker group."""

    now_ms: int
    members: list[MemberInfo] = []
    queues: list[QueueBacklog] = []


class TimerInfo(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """A delayed message that has not been delivered yet.

    Attributes:
        topic, queue_id: Destination queue.
        deliver_ms: Delivery time.
        unique_key, offset_message_id: Message ids.
        keys, tags: As set by the producer.
        size_bytes: Size of the body.
        stored_ms: Store time.
        reconsume_times: Number of failed deliveries.
        origin_id: For a redelivery, the offset message id of the message that failed.
        origin_topic: Topic of the message that failed.
    """

    topic: str
    queue_id: int = 0
    deliver_ms: int = 0
    unique_key: str = ""
    offset_message_id: str = ""
    keys: str = ""
    tags: str = ""
    size_bytes: int = 0
    stored_ms: int = 0
    reconsume_times: int = 0
    origin_id: str = ""
    origin_topic: str = ""


class TimerList(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """Pending delayed messages.

    Attributes:
        timers: The messages, sorted by delivery time.
        total: Number of timers in all topics, if the user has Get permission on the cluster.
            Otherwise the number of matching timers that the user may see.
        is_total_exact: False if `total` is a lower bound, because the scan reached its limit.
        is_whole: Whether `timers` contains all matches.
    """

    timers: list[TimerInfo] = []
    total: int = 0
    is_total_exact: bool = True
    is_whole: bool = True


class HalfInfo(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """The half message of an open transaction.

    Attributes:
        topic: Destination topic.
        producer_group: Producer group that receives the transaction checks.
        stored_ms: When the transaction was opened.
        due_ms: Time of the next check.
        checks: Number of checks so far.
        unique_key, keys, tags, size_bytes: Properties of the message.
    """

    topic: str
    producer_group: str = ""
    stored_ms: int = 0
    due_ms: int = 0
    checks: int = 0
    unique_key: str = ""
    keys: str = ""
    tags: str = ""
    size_bytes: int = 0


class HalfList(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """Open transactions, oldest first. `is_whole` is False if the list was truncated."""

    halves: list[HalfInfo] = []
    is_whole: bool = True


def encode_backlog_body(body: Backlogs | Backlog | TimerList | HalfList) -> bytes:
    """Encode any response body defined in this module."""
    return msgspec.json.encode(body)


def decode_backlogs(data: bytes) -> Backlogs:
    """Decode the response body of GET_BACKLOGS."""
    return decode_json(data, Backlogs)


def decode_backlog(data: bytes) -> Backlog:
    """Decode the response body of GET_BACKLOG."""
    return decode_json(data, Backlog)


def decode_timers(data: bytes) -> TimerList:
    """Decode the response body of LIST_TIMERS."""
    return decode_json(data, TimerList)


def decode_half_list(data: bytes) -> HalfList:
    """Decode the response body of LIST_HALVES."""
    return decode_json(data, HalfList)
