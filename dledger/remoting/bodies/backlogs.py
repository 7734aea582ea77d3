"""Bodies of GET_BACKLOGS, GET_BACKLOG, GET_RETENTION_RISKS, LIST_TIMERS and LIST_HALVES.

They are dledger extensions. Field names follow RocketMQ's conventions. Times are milliseconds since
the epoch, with 0 for none.
"""

from __future__ import annotations

import msgspec
from msgspec import Struct

from dledger.member_events import MemberHistory
from dledger.model import QueueOffset
from dledger.offset_history import OffsetEvent
from dledger.remoting.bodies.codec import decode_json


class RefusalInfo(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """The latest request of a group's consumers that a quota or a permission refused."""

    at_ms: int
    text: str
    topic: str = ""  # empty if the refusal may concern any topic


class Hold(Struct, frozen=True, rename="camel", omit_defaults=True):
    """A reason for which a consumer group gets no further messages now.

    Attributes:
        kind: A `dledger.findings.Kind`, or one that only a newer broker knows.
        text: The reason in words.
        is_stuck: Whether it needs intervention. Other holds end as time passes or consumers work.
    """

    kind: str
    text: str
    is_stuck: bool = False


class GroupBacklog(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """Lag of a consumer group in one broker group.

    Attributes:
        group: Name of the consumer group.
        behind: Number of unconsumed messages.
        oldest_ms: Store time of the oldest unconsumed message.
        topic, queue_id, offset: Location of that message.
        members: Number of connected members.
        in_hand: Number of delivered but unacked messages.
        retries: Number of failed messages awaiting redelivery.
        dead_letters: Number of dead letters above the replay offset.
        deleted: Number of messages that retention deleted before they were consumed, as far as
            this replica knows.
        rate: Messages that this replica delivered per second, over the last minute.
        lags: The lag in each topic.
        refusal: The latest refusal, if any.
        hold: The most decisive hold of the group, or of the queue with its oldest message.
        is_disabled: Whether consumption is switched off for the group.
        is_broadcasting: Whether the members keep their own offsets, so that the lag is unknown.
        has_hidden_topics: Whether topics are left out because the user may not see them.
    """

    group: str
    behind: int = 0
    oldest_ms: int = 0
    topic: str = ""
    queue_id: int = 0
    offset: QueueOffset = 0
    members: int = 0
    in_hand: int = 0
    retries: int = 0
    dead_letters: int = 0
    deleted: int = 0
    rate: float = 0.0
    lags: dict[str, int] = {}
    refusal: RefusalInfo | None = None
    hold: Hold | None = None
    is_disabled: bool = False
    is_broadcasting: bool = False
    has_hidden_topics: bool = False


class TopicBacklog(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """The contents and traffic of a topic in one broker group.

    Attributes:
        topic: Name of the topic.
        queues, messages: Number of readable queues, and of the messages in them.
        size_bytes: Stored size, estimated from the newest messages of each queue.
        rate: Messages stored per second, over the last minute.
        is_internal: Whether it is a system, retry or dead-letter topic.
        is_consumed: Whether any consumer group subscribes to it or has offsets in it.
        is_kept: Whether messages are kept until consumed, as in a task queue.
        oldest_ms: Store time of the oldest message. Set only if the topic is not consumed.
    """

    topic: str
    queues: int = 0
    messages: int = 0
    size_bytes: int = 0
    rate: float = 0.0
    is_internal: bool = False
    is_consumed: bool = False
    is_kept: bool = False
    oldest_ms: int = 0


class ClientInfo(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """A connected client's membership in a producer or consumer group."""

    client_id: str
    group: str
    is_producer: bool = False
    address: str = ""
    language: str = ""


class Backlogs(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """Lag of all consumer groups that the user may see.

    Attributes:
        now_ms: The leader's wall-clock time.
        groups: Sorted by name.
        timers: Number of pending delayed messages in all topics.
        topics: The topics that the user may use, or None from an older broker.
        clients: The clients of the groups; producers only with Get permission on the cluster.
        has_more_clients: Whether `clients` was truncated.
    """

    now_ms: int
    groups: list[GroupBacklog] = []
    timers: int = 0
    topics: list[TopicBacklog] | None = None
    clients: list[ClientInfo] = []
    has_more_clients: bool = False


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
        is_renewed: Whether `since_ms` may be the time of a lease renewal instead of the pop.
        ending: If the message waits for a retry until `until_ms`, how its last attempt has ended.
        reason: Why that attempt has failed, if the user may read the topic.
    """

    offset: QueueOffset
    count: int
    bits: str = "1"
    since_ms: int = 0
    until_ms: int = 0
    deliveries: int = 1
    client_id: str = ""
    is_renewed: bool = False
    ending: str = ""
    reason: str = ""

    def holds(self, offset: int) -> bool:
        """Return whether the message at a queue offset is included."""
        return offset >= self.offset and bool(int(self.bits, 16) >> (offset - self.offset) & 1)


class LiteMessage(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """A consumer group's state of one message in a lite topic.

    Attributes:
        offset, lite_topic, stored_ms: The message.
        is_expired: Whether its lite topic has expired or was purged since it was stored.
        is_passed: Whether the group is past it in its lite topic, and it is not in flight.
        blocker: Offset of the leased message that blocks the lite topic, if there is one.
        subscribers: Number of the group's clients that subscribe to the lite topic.
    """

    offset: QueueOffset
    lite_topic: str
    stored_ms: int = 0
    is_expired: bool = False
    is_passed: bool = False
    blocker: QueueOffset | None = None
    subscribers: int = 0


class QueueBacklog(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """Progress of a consumer group in one queue.

    Attributes:
        topic, queue_id: The queue.
        offset_min, offset_max: Offset range of the queue.
        offset: Next offset to consume, or -1 if the group has no committed offset.
        next_ms: Store time of the first unconsumed message.
        moved_ms: When this leader last saw the offset advance.
        given: Offset up to which messages have been delivered.
        is_popped: Whether the group uses pop. If so, a message below `given` is in flight or done.
        out: Unacked popped messages. The first unconsumed message and the one that the request
            named are always included.
        is_out_whole: Whether `out` has all unacked messages. Older brokers do not say.
        acked: Number of acknowledged messages above `offset`.
        first: Offset of the first unconsumed message, or None from an older broker.
        in_flight: Number of messages that were delivered and are not acknowledged.
        retries: Number of messages that wait for a retry.
        is_readable: Whether the topic's permission allows reading.
        is_routed: Whether the broker routes the messages to the group's own topic.
        is_moving: Whether the consumers have yet to follow an offset reset.
        checked: The current offset of the message that the request named, if it is in this queue.
        offset_origin: The queue's first offset when the topic was created.
        ttl_ms: The topic's time to live, or 0.
        history: The history of `offset`, oldest event first.
        lite: None unless the group consumes lite topics. Then `offset`, `given` and `first` are
            only lower bounds, and this has the state of the messages at `first` and `checked`,
            and of the most often delivered one in `out`.
        holds: Why the group gets no further messages now, the most decisive reason first.
        filters: With `checked`, the type and expression of each part of the group's filter.
    """

    topic: str
    queue_id: int
    offset_min: QueueOffset = 0
    offset_max: QueueOffset = 0
    offset: QueueOffset = -1
    next_ms: int = 0
    moved_ms: int = 0
    given: QueueOffset = 0
    is_popped: bool = False
    out: list[UnackedRange] = []
    acked: int = 0
    is_out_whole: bool = False
    first: QueueOffset | None = None
    in_flight: int = 0
    retries: int = 0
    is_readable: bool = True
    is_routed: bool = False
    is_moving: bool = False
    checked: QueueOffset | None = None
    offset_origin: QueueOffset = 0
    ttl_ms: int = 0
    history: list[OffsetEvent] = []
    lite: list[LiteMessage] | None = None
    holds: list[Hold] = []
    filters: list[tuple[str, str]] = []

    @property
    def head(self) -> int:
        """Offset of the first message that the group has not consumed."""
        return max(self.offset, self.offset_min) if self.first is None else self.first

    @property
    def lag(self) -> int:
        """Number of messages that the group has not consumed."""
        return max(0, self.offset_max - max(self.offset, self.offset_min) - self.acked)

    def lite_message(self, offset: int) -> LiteMessage | None:
        """Return the state of a message in its lite topic, or None if it is not listed."""
        return next((each for each in self.lite or () if each.offset == offset), None)

    def acked_before(self, offset: int) -> int | None:
        """Return how many of the `acked` messages are below an offset, or None if unknown."""
        start = max(self.offset, self.offset_min)
        if offset <= start or not self.acked:
            return 0
        if self.lite is not None:
            return self.acked if offset >= self.offset_max else None
        if offset >= self.given:
            return self.acked
        if not self.is_out_whole:
            return None
        unacked = sum(
            run.holds(at)
            for run in self.out
            for at in range(max(start, run.offset), min(offset, run.offset + 4 * len(run.bits)))
        )
        return offset - start - unacked


class MemberInfo(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """A consumer group member, as known to the leader."""

    client_id: str
    address: str = ""
    language: str = ""
    last_seen_ms: int = 0


class Backlog(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """Progress of a consumer group, as known to the leader of one broker group.

    Attributes:
        now_ms: The leader's wall-clock time.
        members, queues: The online members, and the queues of the group's topics.
        is_whole: Whether `queues` has all queues.
        refusal: The latest refusal, if any.
        copies_deleted_ms: Retries or dead letters stored up to this time may have been deleted.
        expired: Number of messages that this replica skipped because of their time to live.
        can_expire: Whether messages of the group's topics can have a time to live.
        delayed: Number of delayed messages that have yet to enter the group's topics.
        dead_letters: Number of dead letters above the replay offset.
        has_hidden_topics: Whether topics are left out because the user may not see them.
        keeps_history: Whether the broker group records offset histories.
        is_broadcasting: Whether the members keep their own offsets. Older brokers do not say.
        holds: The holds that apply to all queues, even to those without lag.
        member_history: The recent joins and leaves, or None from an older broker.
    """

    now_ms: int
    members: list[MemberInfo] = []
    queues: list[QueueBacklog] = []
    is_whole: bool = True
    refusal: RefusalInfo | None = None
    copies_deleted_ms: int = 0
    expired: int = 0
    can_expire: bool = False
    delayed: int = 0
    dead_letters: int = 0
    has_hidden_topics: bool = False
    keeps_history: bool = False
    is_broadcasting: bool = False
    holds: list[Hold] = []
    member_history: MemberHistory | None = None

    def queue(self, topic: str, queue_id: int) -> QueueBacklog | None:
        """Return the progress in one queue, or None if it is not listed."""
        return next((q for q in self.queues if (q.topic, q.queue_id) == (topic, queue_id)), None)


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
        reason: The consumer's reason for the last failure.
        stored: The whole message in stored format, if it was requested.
        task_due_ms: The ETA of a Celery task that a worker will delay again, or 0.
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
    reason: str = ""
    stored: bytes = b""
    task_due_ms: int = 0

    @property
    def due_ms(self) -> int:
        """When the message is to be processed, which for a task can be after `deliver_ms`."""
        return max(self.deliver_ms, self.task_due_ms)


class TimerList(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """Pending delayed messages.

    Attributes:
        timers: The messages, sorted by delivery time.
        total: Number of timers in all topics, if the user has Get permission on the cluster.
            Otherwise the number of matching timers that the user may see.
        is_total_exact: False if `total` is a lower bound, because the scan reached its limit.
        is_whole: Whether `timers` contains all matches.
        topic_total: Number of timers of the requested topic, or None if it is not known.
    """

    timers: list[TimerInfo] = []
    total: int = 0
    is_total_exact: bool = True
    is_whole: bool = True
    topic_total: int | None = None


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


class PendingLoss(Struct, frozen=True, kw_only=True, rename="camel"):
    """Unconsumed messages whose oldest has used up more than half of its retention.

    Attributes:
        topic, group: The topic, and the consumer group that has not consumed the messages.
        count: Number of the group's unconsumed messages that retention may delete.
        age_ms: Age of the oldest.
        left_ms: Time until retention may delete the oldest; 0 if it already may.
    """

    topic: str
    group: str
    count: int
    age_ms: int
    left_ms: int


class RetentionRisks(Struct, frozen=True, kw_only=True, rename="camel"):
    """The retention warnings of one broker group.

    Attributes:
        losses: The most urgent losses, soonest first.
        loss_count: Number of all pending losses.
        refusals: The latest error of each topic that recently refused sends because of its backlog.
    """

    losses: list[PendingLoss] = []
    loss_count: int = 0
    refusals: list[str] = []


def encode_retention_risks(risks: RetentionRisks) -> bytes:
    """Encode the response body of GET_RETENTION_RISKS."""
    return msgspec.json.encode(risks)


def decode_retention_risks(data: bytes) -> RetentionRisks:
    """Decode the response body of GET_RETENTION_RISKS."""
    return decode_json(data, RetentionRisks)
