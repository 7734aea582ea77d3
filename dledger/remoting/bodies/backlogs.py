"""What waits, and for what: the bodies of GET_BACKLOGS, GET_BACKLOG, LIST_TIMERS and LIST_HALVES.

Ours alone. Names are those of RocketMQ's other bodies, times are ms since the epoch, and 0 stands
for none.
"""

from __future__ import annotations

import msgspec
from msgspec import Struct

from dledger.remoting.bodies.codec import decode_json


class GroupBacklog(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """How far a consumer group is behind in one broker group.

    Attributes:
        group: The consumer group.
        behind: Messages that it has not consumed.
        oldest_ms: When the oldest of them was stored.
        topic, queue_id, offset: Where that one is.
        members: Clients of the group that are online.
        in_hand: Messages that were given out and are not acknowledged.
        retries: Messages that failed and are due again; of those due soonest.
        dead_letters: Held in its dead-letter topic and not replayed.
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
    """The consumer groups that one may see.

    Attributes:
        now_ms: The leader's wall clock.
        groups: By name.
        timers: Messages of all topics that wait for their time.
    """

    now_ms: int
    groups: list[GroupBacklog] = []
    timers: int = 0


class RunOut(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """Messages of a queue that somebody popped and has not acknowledged.

    Attributes:
        offset: Of the first of them.
        count: How many.
        bits: Which, in hexadecimal: the lowest bit is that of `offset`.
        since_ms: When they were given out.
        until_ms: When they are visible again.
        deliveries: How often they were given out.
        client_id: To whom; empty if the leader does not know.
    """

    offset: int
    count: int
    bits: str = "1"
    since_ms: int = 0
    until_ms: int = 0
    deliveries: int = 1
    client_id: str = ""

    def holds(self, offset: int) -> bool:
        """Whether the message at an offset of the queue is among them."""
        return offset >= self.offset and bool(int(self.bits, 16) >> (offset - self.offset) & 1)


class QueueBacklog(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """Where a consumer group is in one queue.

    Attributes:
        topic, queue_id: The queue.
        offset_min, offset_max: Its bounds.
        offset: The next one to consume; -1: the group has none there.
        next_ms: When the message there was stored.
        moved_ms: When the offset last grew, as far as this leader has seen it.
        given: Up to where members were given the queue.
        is_popped: Whether they pop it: then what lies below `given` and is not out is done.
        out: What is popped, the first to be visible first.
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
    out: list[RunOut] = []


class MemberSeen(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """A member of a group, as the leader knows it."""

    client_id: str
    address: str = ""
    language: str = ""
    last_seen_ms: int = 0


class Backlog(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """All that a broker group's leader knows of a consumer group's progress."""

    now_ms: int
    members: list[MemberSeen] = []
    queues: list[QueueBacklog] = []


class TimerInfo(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """A message that waits for its time.

    Attributes:
        topic, queue_id: Where it will go.
        deliver_ms: When.
        unique_key, offset_message_id: Its ids.
        keys, tags: As given when it was sent.
        size_bytes: Of its body.
        stored_ms: When it was stored.
        reconsume_times: How often a consumer failed to process it.
        origin_id: Offset id of the copy that was handed back, if one was.
        origin_topic: The topic of that copy.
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
    """Messages that wait for their time, the first due first.

    Attributes:
        timers: These.
        total: With Get on the cluster, the timers of all topics. Otherwise the matching timers
            that the user may see.
        is_total_exact: False if `total` is a lower bound, because the scan reached its limit.
        is_whole: Whether there are no others that match.
    """

    timers: list[TimerInfo] = []
    total: int = 0
    is_total_exact: bool = True
    is_whole: bool = True


class HalfInfo(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """An open transaction.

    Attributes:
        topic: Where its message will go.
        producer_group: Who is asked about it.
        stored_ms: When it was opened.
        due_ms: When its producer is asked next.
        checks: How often it was asked.
        unique_key, keys, tags, size_bytes: Of the message.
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
    """Open transactions, oldest first; `is_whole` as in `TimerList`."""

    halves: list[HalfInfo] = []
    is_whole: bool = True


def encode_waiting(body: Backlogs | Backlog | TimerList | HalfList) -> bytes:
    """Returns any of these as a body."""
    return msgspec.json.encode(body)


def decode_backlogs(data: bytes) -> Backlogs:
    """Decodes the answer to GET_BACKLOGS."""
    return decode_json(data, Backlogs)


def decode_backlog(data: bytes) -> Backlog:
    """Decodes the answer to GET_BACKLOG."""
    return decode_json(data, Backlog)


def decode_timers(data: bytes) -> TimerList:
    """Decodes the answer to LIST_TIMERS."""
    return decode_json(data, TimerList)


def decode_halves(data: bytes) -> HalfList:
    """Decodes the answer to LIST_HALVES."""
    return decode_json(data, HalfList)
