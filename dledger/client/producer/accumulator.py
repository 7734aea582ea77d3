"""Messages on their way to a queue, and which of them leave together: pure.

Every message queue has a *lane* with at most one request under way. What is sent meanwhile
gathers and leaves as one batch when the lane is free; so batches grow with the load by themselves,
a lone message never waits, and the order within a queue survives retries. Messages without a key
or queue of their own wait per topic and are spread over free lanes by whole batches; in a steady
stream they wait for the answer to the last batch, too (`is_stream`).

Layout of a message in a batch body (big endian):

    0      4      8     12     16          20      20+n        22+n
    +------+------+------+------+----------+-------+-----------+------------+
    | size | 0    | 0    | flag | body len | body  | props len | properties |
    +------+------+------+------+----------+-------+-----------+------------+
     int32  int32  int32  int32   int32              int16

One topic as a producer sees it: its lanes, and what waits for them. Pure.

Which queue a message goes to: pure choice over a topic's publish list.
"""

from __future__ import annotations

import asyncio
import itertools
import operator
import struct
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, NamedTuple

import msgspec

from dledger.client.cluster.routes import TopicRoute
from dledger.codes import PROPERTIES_BYTES_MAX
from dledger.errors import (
    DLedgerError,
    InvalidParameterError,
    MessageRejectedError,
    RouteNotFoundError,
)
from dledger.message import java_hash
from dledger.model import MessageQueue

_HEAD = struct.Struct(">iiiii")
_LENGTH = struct.Struct(">h")
_FIXED_BYTES = _HEAD.size + _LENGTH.size
_is_alone = operator.attrgetter("alone")
_keys = operator.attrgetter("keys")
_STREAM_COUNT_MIN = 2
_STREAM_COUNT_MAX = 256
_STREAM_BYTES_MAX = 256 * 1024
_STREAM_ANSWER_MAX_S = 0.02
_KEY_MARK = "UNIQ_KEY\x01"
_KEY_BYTES = len(f"{_KEY_MARK}{'0' * 32}\x02")  # of the property; all keys are of one length

# Properties that give one message a fate of its own; a batch has one fate.
_ALONE_PROPERTIES = frozenset(
    {"DELAY", "TIMER_DELAY_SEC", "TIMER_DELAY_MS", "TIMER_DELIVER_MS", "TRAN_MSG"}
)


def wants_to_be_alone(properties: dict[str, str]) -> bool:
    """Whether a message with these properties must not share a batch."""
    return bool(properties) and not _ALONE_PROPERTIES.isdisjoint(properties)


class Pending(msgspec.Struct):
    """One message (or one user-made batch) between `send` and its result.

    Attributes:
        future: What the caller awaits; a `list` of results if `keys` is set, else one result.
        key: Unique key of the message; "" for a user-made batch, and until `give_keys`.
        body: As stored; for a user-made batch the encoded elements.
        properties: Encoded, "" for a user-made batch; without the key until `give_keys`.
        keys: Unique keys of a user-made batch's messages.
        alone: Travels in a request of its own. A user-made batch does not: a request is stored
            whole and in order, so batches that share one keep what was promised of each.
        pinned: Belongs to one queue (explicit or by shard key) and stays there.
        deadline: On the loop's clock; set when the message is under way.
        attempts, unknown, refusals: How it fared so far.
    """

    future: asyncio.Future[Any]
    key: str
    body: bytes
    properties: bytes
    flag: int = 0
    sys_flag: int = 0
    keys: tuple[str, ...] = ()
    alone: bool = False
    pinned: bool = False
    deadline: float = 0.0
    attempts: int = 0
    unknown: int = 0
    refusals: int = 0

    @property
    def count(self) -> int:
        """Messages in it."""
        return len(self.keys) or 1

    @property
    def size_bytes(self) -> int:
        """Bytes it takes in a batch body, its key included."""
        key_bytes = 0 if self.key or self.keys else _KEY_BYTES
        return _FIXED_BYTES + len(self.body) + len(self.properties) + key_bytes


def give_keys(items: Sequence[Pending], new_keys: Callable[[int], list[str]]) -> None:
    """Gives their unique keys to those that have none yet; they keep them for all attempts.

    Args:
        items: Messages, as they leave.
        new_keys: Returns so many new keys.
    """
    bare = [item for item in items if not item.key and not item.keys]
    if not bare:
        return
    keys = new_keys(len(bare))
    # One text for all, cut into pieces of one length: half the cost of one after the other.
    encoded = (_KEY_MARK + f"\x02{_KEY_MARK}".join(keys) + "\x02").encode()
    at = 0
    for item, key in zip(bare, keys, strict=True):
        item.key = key
        item.properties += encoded[at : at + _KEY_BYTES]
        at += _KEY_BYTES


def encode_elements(items: list[Pending]) -> bytes:
    """Returns the batch body of these messages; bodies are copied once."""
    pieces: list[bytes] = []
    # Neighbours are often of one size: then their lengths are packed once.
    shape = (-1, -1, 0)
    head = length = b""
    for item in items:
        body, properties = item.body, item.properties
        if item.keys:
            pieces.append(body)
            continue
        own = (len(body), len(properties), item.flag)
        if own != shape:
            shape = own
            body_length, properties_length, flag = own
            size = _FIXED_BYTES + body_length + properties_length
            head = _HEAD.pack(size, 0, 0, flag, body_length)
            length = _LENGTH.pack(properties_length)
        pieces += (head, body, length, properties)
    return b"".join(pieces)


def encode_similar(bodies: Sequence[bytes], properties: bytes, keys: Sequence[str]) -> bytes:
    """Returns the batch body of messages that differ in body and key only, as `encode_elements`.

    Args:
        bodies: One for each message.
        properties: Encoded, without the key.
        keys: One for each message, of the length of all keys.
    """
    properties_length = len(properties) + _KEY_BYTES
    fixed = _FIXED_BYTES + properties_length
    lengths = list(map(len, bodies))
    sizes = [fixed + length for length in lengths]
    none = itertools.repeat(0)
    heads = map(_HEAD.pack, sizes, none, none, none, lengths)
    lead = itertools.repeat(_LENGTH.pack(properties_length) + properties + _KEY_MARK.encode())
    columns = zip(
        heads, bodies, lead, map(str.encode, keys), itertools.repeat(b"\x02"), strict=False
    )
    return b"".join(itertools.chain.from_iterable(columns))


def check_properties(properties: bytes) -> bytes:
    """Returns encoded properties if they fit their length field.

    Raises:
        MessageRejectedError: More than 32,767 bytes. Nothing was sent.
    """
    if len(properties) > PROPERTIES_BYTES_MAX:
        raise MessageRejectedError(
            f"properties of {len(properties)} bytes exceed {PROPERTIES_BYTES_MAX}"
        )
    return properties


class Lane:
    """One message queue: at most one request under way, the pinned rest waiting in order."""

    __slots__ = ("busy", "queue", "stored_at", "waiting")

    def __init__(self, queue: MessageQueue) -> None:
        self.queue = queue
        self.busy = False
        self.waiting: deque[Pending] = deque()
        self.stored_at = 0.0  # when it took a message last, on the loop's clock

    def __repr__(self) -> str:
        state = "busy" if self.busy else "idle"
        return f"<Lane {self.queue.broker_name}/{self.queue.queue_id} {state} {len(self.waiting)}>"


def take_batch(waiting: deque[Pending], *, count_max: int, bytes_max: int) -> list[Pending]:
    """Takes the next messages that may leave together, in order; at least one if there is one.

    A message whose caller no longer waits (cancelled) is sent all the same.

    Args:
        waiting: Where they are taken from.
        count_max: Messages; those of a user-made batch count one by one.
        bytes_max: Of the batch body.
    """
    count = min(count_max, len(waiting))
    first = list(itertools.islice(waiting, count))
    # Nearly always all of them may: then no sizes are added up one by one.
    size = sum([len(item.body) + len(item.properties) for item in first])
    if (
        size + count * (_FIXED_BYTES + _KEY_BYTES) <= bytes_max
        and not any(map(_is_alone, first))
        and not any(map(_keys, first))
    ):
        for _ in first:
            waiting.popleft()
        return first
    batch: list[Pending] = []
    count = size = 0
    while waiting:
        item = waiting[0]
        count += item.count
        size += item.size_bytes
        if batch and (item.alone or count > count_max or size > bytes_max):
            break
        batch.append(waiting.popleft())
        if item.alone:
            break
    return batch


def allow_time(batch: list[Pending], stored_at: float, now: float, timeout_s: float) -> None:
    """Has messages not pay for the time in which others before them were stored.

    What has to travel alone may wait for thousands of requests; its own time begins when the
    cluster took the last of them.

    Args:
        batch: About to leave.
        stored_at: When a message was last stored where these waited.
        now, timeout_s: On the same clock; what each message has.
    """
    if batch[0].deadline - now > timeout_s / 2:
        return  # nearly always
    for item in batch:
        if not item.attempts:
            item.deadline = max(item.deadline, stored_at + timeout_s)


def put_back(waiting: deque[Pending], batch: list[Pending]) -> None:
    """Puts messages back to the front, in their order, to be tried again."""
    waiting.extendleft(reversed(batch))


def total_messages(items: Sequence[Pending]) -> int:
    """Returns the number of messages in these items; a user-made batch counts as its messages."""
    return len(items) + sum([len(item.keys) - 1 for item in items if item.keys])


def is_stream(batch: list[Pending], answer_s: float) -> bool:
    """Returns whether what comes behind a batch should gather until that is answered.

    Small requests cost the replicas the same whatever is in them, and many at once only wait for
    one another there. Not so behind a lone message, which shows that little comes; nor if answers
    take long, as over a distance; nor behind a large batch, which one process can make while
    another stores the last.

    Args:
        batch: Of the common line.
        answer_s: How long the group's last answer took.
    """
    return (
        _STREAM_COUNT_MIN <= len(batch) <= _STREAM_COUNT_MAX
        and answer_s <= _STREAM_ANSWER_MAX_S
        and sum([len(item.body) for item in batch]) <= _STREAM_BYTES_MAX
    )


def share_count(waiting: int, idle_lanes: int, *, count_min: int, count_max: int) -> int:
    """Returns how many waiting messages the next idle lane should take.

    Spreading what waits evenly keeps all lanes (and broker groups) at work; but not so thinly that
    the cost of a request is paid for a handful of messages.
    """
    even = -(-waiting // max(idle_lanes, 1))
    return max(1, min(count_max, max(even, count_min)))


def queue_of_key(queues: Sequence[MessageQueue], shard_key: str) -> MessageQueue:
    """Returns the queue of a shard key: Java's string hash modulo the number of queues.

    All messages of a key keep their order as long as the list of queues stays the same.

    Args:
        queues: The topic's publish list, sorted; not empty.
        shard_key: Any text.

    Raises:
        InvalidParameterError: It is no text. Nothing was sent.
    """
    if not isinstance(shard_key, str):
        kind = type(shard_key).__name__
        raise InvalidParameterError(f"a shard key is text, not {kind}, such as str(order_id)")
    return queues[abs(java_hash(shard_key)) % len(queues)]


class Priority(NamedTuple):
    """Asks for the queues of a priority: of that number, or the last of a group with fewer."""

    level: int


class PublishList:
    """A topic's publish list that finds a queue at once, however many there are."""

    def __init__(self, topic: str, queues: Sequence[MessageQueue] = ()) -> None:
        self.queues = tuple(queues)
        self.broker_names = tuple(dict.fromkeys(queue.broker_name for queue in queues))
        self._topic = topic
        self._places = {queue: place for place, queue in enumerate(self.queues)}
        # The first group that has a queue comes last here, and stays.
        self._by_id = {queue.queue_id: queue for queue in reversed(self.queues)}
        self._by_priority: dict[int, tuple[MessageQueue, ...]] = {}

    def __repr__(self) -> str:
        return f"<PublishList {self._topic} queues={len(self.queues)}>"

    def place(self, queue: MessageQueue) -> int | None:
        """Returns the position of a queue in the list, None if it is not there."""
        return self._places.get(queue)

    def by_priority(self, priority: Priority) -> tuple[MessageQueue, ...]:
        """Returns the queues, one in each broker group, that are for a priority."""
        level = min(priority.level, max(self._by_id, default=0))
        if level not in self._by_priority:
            found: dict[str, MessageQueue] = {}
            for queue in sorted(self.queues, key=lambda queue: queue.queue_id):
                if queue.queue_id <= level or queue.broker_name not in found:
                    found[queue.broker_name] = queue
            self._by_priority[level] = tuple(found.values())
        return self._by_priority[level]

    def explicit(self, wanted: MessageQueue | int) -> MessageQueue:
        """Returns the queue asked for; a bare id means that queue of the first broker that has it.

        Raises:
            InvalidParameterError: The topic has no such queue. Nothing was sent.
        """
        if isinstance(wanted, MessageQueue):
            if wanted in self._places:
                return wanted
        elif (queue := self._by_id.get(wanted)) is not None:
            return queue
        raise InvalidParameterError(f"topic {self._topic} has no writable queue {wanted}")


class RoundRobin:
    """Takes turns over a list that may change between calls."""

    def __init__(self, start: int = 0) -> None:
        self._next = start

    def order(self, count: int) -> Iterator[int]:
        """Returns all indexes below `count`, beginning with the one whose turn it is."""
        start = self._next % count if count else 0
        return chain(range(start, count), range(start))

    def taken(self, index: int) -> None:
        """Notes that `index` had its turn."""
        self._next = index + 1


Target = MessageQueue | int | Priority | None
_SPREAD_MIN = 32


class TopicLines:
    """Holds a topic's messages until a lane takes them.

    `line` is for messages that any queue may take; pinned ones wait in their lane, or in
    `unplaced` as long as the route does not show their queue.
    """

    def __init__(self, name: str, turn: int = 0) -> None:
        """Begins with the queue at place `turn` of the topic's, counted round and round."""
        self.name = name
        self.route: TopicRoute | None = None
        self.resolving = False  # a task is asking for the route
        self.line: deque[Pending] = deque()
        self._batched = 0  # messages in it beyond one an item: those of user-made batches
        self._unplaced: deque[tuple[Pending, Target, str | None]] = deque()
        self._lanes: dict[MessageQueue, Lane] = {}
        self._publish = PublishList(name)
        self._publish_lanes: list[Lane] = []
        self._ready: dict[MessageQueue, Lane] = {}  # idle lanes that have messages of their own
        self.streams: set[Lane] = set()  # the common line sends their groups no more for now
        self._turn = RoundRobin(turn)
        self._stored_at = 0.0

    def __repr__(self) -> str:
        return (
            f"<TopicLines {self.name} line={len(self.line)} unplaced={len(self._unplaced)} "
            f"lanes={len(self._lanes)}>"
        )

    @property
    def needs_route(self) -> bool:
        """Whether something waits that the route at hand gives no place to."""
        has_no_lane = bool(self.line) and not self._publish_lanes
        return self.route is None or bool(self._unplaced) or has_no_lane

    @property
    def has_more(self) -> bool:
        """Whether something waits here that is not under way."""
        return bool(self.line or self._ready or self._unplaced)

    def use(self, route: TopicRoute) -> None:
        """Takes a (newer) route. Lanes of queues that are gone send what they hold, then idle."""
        self.route = route
        self._publish = PublishList(self.name, route.publish_queues)
        self._publish_lanes = [self.lane(queue) for queue in route.publish_queues]

    def lane(self, queue: MessageQueue) -> Lane:
        """Returns the lane of a queue."""
        lane = self._lanes.get(queue)
        if lane is None:
            lane = self._lanes[queue] = Lane(queue)
        return lane

    def place(self, pending: Pending, queue: Target, shard_key: str | None) -> None:
        """Puts a message where it waits: see the class."""
        if queue is None and shard_key is None:
            self.line.append(pending)
            self._batched += pending.count - 1
            return
        pending.pinned = True
        if self.route is not None and not self._unplaced:
            try:
                target = self.choose(queue, shard_key)
            except (InvalidParameterError, RouteNotFoundError):
                pass  # the queue may be newer than our route
            else:
                self._pin(pending, target)
                return
        self._unplaced.append((pending, queue, shard_key))

    def place_unplaced(self) -> list[tuple[Pending, DLedgerError]]:
        """Places what waited for a fresh route; returns what has no place in that one either."""
        refused: list[tuple[Pending, DLedgerError]] = []
        while self._unplaced:
            pending, queue, shard_key = self._unplaced.popleft()
            try:
                self._pin(pending, self.choose(queue, shard_key))
            except (InvalidParameterError, RouteNotFoundError) as error:
                refused.append((pending, error))
        return refused

    def choose(self, queue: Target, shard_key: str | None) -> MessageQueue:
        """Returns the queue asked for, or the one whose turn it is.

        Raises:
            InvalidParameterError: There is no such queue.
            RouteNotFoundError: The topic has no writable queue.
        """
        queues = self._publish.queues
        if isinstance(queue, Priority):
            queues = self._publish.by_priority(queue)
        elif queue is not None:
            return self._publish.explicit(queue)
        if not queues:
            raise RouteNotFoundError(f"topic {self.name} has no writable queue")
        if shard_key is not None:
            return queue_of_key(queues, shard_key)
        index = next(self._turn.order(len(queues)))
        self._turn.taken(index)
        return queues[index]

    def count_min(self, configured: int) -> int:
        """Returns the messages a batch should have before another lane gets one as well.

        A request costs the replicas of a group together about as much as 150 small messages; but
        another group's replicas have processors of their own.
        """
        several = len(self._publish.broker_names) > 1
        return min(configured, _SPREAD_MIN) if several else configured

    @property
    def waiting(self) -> int:
        """Messages in the common line; those of user-made batches count one by one."""
        return len(self.line) + self._batched

    def take_batch(self, *, count_max: int, bytes_max: int) -> list[Pending]:
        """Takes the next of the common line that may leave together.

        Args:
            count_max: Messages. User-made batches are not cut: one that the even share ends in
                is taken, or those behind it would wait for a lane in vain.
            bytes_max: Of the batch body.
        """
        if not self._batched:
            return take_batch(self.line, count_max=count_max, bytes_max=bytes_max)
        first = self.line[0].count
        batch = take_batch(self.line, count_max=-(-count_max // first) * first, bytes_max=bytes_max)
        self._batched -= total_messages(batch) - len(batch)
        return batch

    def return_batch(self, batch: list[Pending]) -> None:
        """Puts messages back to the front of the common line, to be tried again."""
        put_back(self.line, batch)
        self._batched += total_messages(batch) - len(batch)

    def take_unroutable(self) -> list[Pending]:
        """Takes all that cannot be sent because there is no route."""
        taken = [*self.line, *(pending for pending, _, _ in self._unplaced)]
        self.line.clear()
        self._batched = 0
        self._unplaced.clear()
        return taken

    def take_ready(self) -> list[Lane]:
        """Takes the idle lanes that have messages of their own, for the caller to start."""
        ready = list(self._ready.values())
        self._ready.clear()
        return ready

    def put_back(self, lane: Lane, batch: list[Pending]) -> None:
        """Puts messages of a busy lane back to the front, in order."""
        lane.waiting.extendleft(reversed(batch))

    def stored(self, lane: Lane, now: float) -> None:
        """Notes that a lane's messages have been stored."""
        lane.stored_at = self._stored_at = now

    def stored_at(self, lane: Lane, batch: list[Pending]) -> float:
        """Returns when the last message was stored of those that waited with these."""
        return lane.stored_at if batch[0].pinned else self._stored_at

    def settled(self, lane: Lane) -> None:
        """Notes that a busy lane is idle."""
        lane.busy = False
        if lane.waiting:
            self._ready[lane.queue] = lane

    def free_lanes(self, count_max: int, *conditions: Callable[[str], bool]) -> list[Lane]:
        """Returns so many idle lanes in their turn, of the groups that are fittest.

        It looks at no more lanes than it has to: a topic may have ten thousand. Groups with one of
        `streams` are left out, unless there is nothing to gather: more waits than for one lane, or
        something that travels alone.

        Args:
            count_max: Fewer if there are fewer.
            conditions: On names of groups, the strictest first; one that no group meets is left
                out.
        """
        names = self._publish.broker_names
        for condition in conditions if len(names) > 1 else ():
            fit = tuple([name for name in names if condition(name)])
            if fit:
                names = fit
                break
        if self.streams and count_max == 1 and not self.line[0].alone:
            awaited = {lane.queue.broker_name for lane in self.streams}
            names = tuple([name for name in names if name not in awaited])
            if not names:
                return []
        lanes = self._publish_lanes
        is_any = len(names) == len(self._publish.broker_names)
        idle = (
            lane
            for index in self._turn.order(len(lanes))
            if not (lane := lanes[index]).busy and (is_any or lane.queue.broker_name in names)
        )
        return list(islice(idle, count_max))

    def turn_taken(self, lane: Lane) -> None:
        """Notes that a lane got a batch of the common line."""
        place = self._publish.place(lane.queue)
        if place is not None:
            self._turn.taken(place)

    def has_elsewhere(self, lane: Lane) -> bool:
        """Whether another broker group could take what this lane cannot send."""
        return any(name != lane.queue.broker_name for name in self._publish.broker_names)

    def _pin(self, pending: Pending, queue: MessageQueue) -> None:
        lane = self.lane(queue)
        lane.waiting.append(pending)
        if not lane.busy:
            self._ready[queue] = lane
