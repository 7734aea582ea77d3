"""Requests that come again, of producers that number their messages. Serving leader only.

What is stored stands in the table of lanes; what is not applied yet, among the requests under way.

Messages that come again, of producers that number none. Serving leader only.

Official 5.x clients give a message an id and keep it in every attempt to send it, whichever queue,
replica or connection the attempt takes. So an id that is stored in a topic already is not stored
there again. Where it is, several tables know that exist anyway:

    the key index        messages in the topic's queues
    the timers           messages that wait for their time; afterwards they are in the topic
    the key index        half messages, in their own topic and under a key that nobody can ask for
    requests under way   what is not applied yet

A leader serves only when everything earlier leaders can have committed is applied. So what is
decided here, before a message gets its place, needs no second decision when it is applied.

Requests between their arrival at the leader and their outcome.

Concurrency: the event loop only.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

from broker.replicated.messages_command import Part, SendIdentity
from dledger.errors import (
    CommitTimeoutError,
    DLedgerError,
    InvariantError,
    OffsetOutOfRangeError,
    StaleSequenceError,
)
from dledger.message import Property, ReceivedMessage, decode_stored
from dledger.model import QueueUnit, TopicConfig
from store.state.producer_state import LaneBatch, Repeated
from store.state.timer_table import Timer

_logger = logging.getLogger(__name__)

# (first queue offset, physical offset of each message, None) or (-1, [], error)
AppendCallback = Callable[[int, list[int], DLedgerError | None], None]
Lane = tuple[int, int, int]  # producer id, topic id, queue id


class AppendRequest:
    """Messages of one request on their way, and who waits for their outcome."""

    __slots__ = (
        "callbacks",
        "count",
        "identity",
        "is_overdue",
        "lane",
        "leave",
        "part",
        "queue_id",
        "topic",
    )

    def __init__(
        self,
        part: Part,
        topic: TopicConfig,
        queue_id: int,
        callback: AppendCallback,
        leave: Callable[[], None] | None = None,
    ) -> None:
        self.part = part
        self.topic = topic
        self.queue_id = queue_id
        self.callbacks = [callback]
        self.identity = part.identity
        self.count = len(part.messages)
        self.is_overdue = False  # nobody waits any more, but it may still be applied
        self.leave = leave  # what sends the answer off, if that may leave before the apply
        identity = part.identity
        self.lane: Lane | None = (
            None if identity is None else (identity.producer_id, topic.topic_id, queue_id)
        )

    def answer(self, error: DLedgerError | None) -> None:
        """Calls everyone back who has not been yet."""
        part = self.part
        callbacks, self.callbacks = self.callbacks, []
        for callback in callbacks:
            if error is None:
                call_back(callback, part.first_queue_offset, part.physical_offsets, None)
            else:
                call_back(callback, -1, [], error)


class RequestsUnderWay:
    """Identified requests that are neither applied nor certainly gone, by lane.

    A proposal whose time is over may still be applied as long as this replica serves. Its request
    stays here until a later one is applied.
    """

    def __init__(self) -> None:
        self._lanes: dict[Lane, list[AppendRequest]] = {}
        self._overdue: list[AppendRequest] = []

    def clear(self) -> None:
        """Forgets everything: another term begins, and decides what was under way."""
        self._lanes.clear()
        self._overdue.clear()

    def add(self, lane: Lane, request: AppendRequest) -> None:
        """Adds a request that was accepted."""
        self._lanes.setdefault(lane, []).append(request)

    def find(self, lane: Lane, sequence: int, count: int) -> AppendRequest | Repeated:
        """Returns the request that this one repeats, or what it is otherwise."""
        next_sequence = 0
        for request in self._lanes.get(lane, ()):
            first = request.identity.sequence if request.identity is not None else 0
            if first == sequence and request.count == count:
                return request
            next_sequence = first + request.count
        return Repeated.NO if sequence >= next_sequence else Repeated.TOO_OLD

    def decided(self, request: AppendRequest, error: DLedgerError | None) -> None:
        """Takes the outcome of a request, before its senders get it."""
        if request.lane is None:
            return
        if error is not None and not error.definite:
            # Its proposal was encoded long ago.
            request.part.messages = ()
            request.part.stems = []
            request.is_overdue = True
            self._overdue.append(request)
            return
        self._remove(request)

    def applied(self) -> None:
        """Notes that a proposal was applied, and so was every earlier one."""
        overdue, self._overdue = self._overdue, []
        for request in overdue:
            self._remove(request)

    def _remove(self, request: AppendRequest) -> None:
        requests = self._lanes.get(request.lane) if request.lane is not None else None
        if requests is not None and request.lane is not None and request in requests:
            requests.remove(request)
            if not requests:
                del self._lanes[request.lane]


def call_back(
    callback: AppendCallback, first: int, offsets: list[int], error: DLedgerError | None
) -> None:
    """Calls back; one requester's failure must not cost the others their answers."""
    try:
        callback(first, offsets, error)
    except InvariantError:
        raise
    except Exception:
        _logger.exception("append callback failed")


# How long a repetition waits whose first attempt nobody waits for any more: without a pause its
# producer would ask again at once.
RECHECK_S: Final = 0.5


class SendTable(Protocol):
    """What the store knows of producers."""

    def find_send(
        self, producer_id: int, topic_id: int, queue_id: int, sequence: int, count: int
    ) -> LaneBatch | Repeated:
        """Returns where a producer's request is stored already, or what it is otherwise."""
        ...

    def read_units(self, topic_id: int, queue_id: int, start: int, count: int) -> list[QueueUnit]:
        """Returns ConsumeQueue units."""
        ...


class NumberedSends:
    """Recognises requests by their producer's numbers."""

    def __init__(self, store: SendTable, under_way: RequestsUnderWay) -> None:
        self._store = store
        self._under_way = under_way

    def repeats(
        self,
        topic_id: int,
        queue_id: int,
        identity: SendIdentity,
        count: int,
        callback: AppendCallback,
    ) -> bool:
        """Answers a repeated request, now or later; False if the request is new.

        Raises:
            StaleSequenceError: It comes behind later ones, and nobody remembers whether it is
                stored.
        """
        producer_id, sequence = identity
        stored = self._store.find_send(producer_id, topic_id, queue_id, sequence, count)
        loop = asyncio.get_running_loop()
        if isinstance(stored, LaneBatch):
            loop.call_soon(self._answer_stored, topic_id, queue_id, stored, callback)
            return True
        first = self._under_way.find((producer_id, topic_id, queue_id), sequence, count)
        if isinstance(first, AppendRequest):
            if first.is_overdue:  # its time is over, but not its proposal's
                loop.call_later(
                    RECHECK_S, self._recheck, topic_id, queue_id, identity, count, callback
                )
            else:
                first.callbacks.append(callback)
            return True
        if Repeated.TOO_OLD in (stored, first):
            raise StaleSequenceError(
                f"producer {producer_id:016x} has later messages than {sequence} in the queue"
            )
        return False

    def knows(self, topic_id: int, queue_id: int, identity: SendIdentity) -> bool:
        """Returns whether a producer's single message, or a later one, has come before."""
        producer_id, sequence = identity
        stored = self._store.find_send(producer_id, topic_id, queue_id, sequence, 1)
        first = self._under_way.find((producer_id, topic_id, queue_id), sequence, 1)
        return stored is not Repeated.NO or first is not Repeated.NO

    def _recheck(
        self,
        topic_id: int,
        queue_id: int,
        identity: SendIdentity,
        count: int,
        callback: AppendCallback,
    ) -> None:
        stored = self._store.find_send(
            identity.producer_id, topic_id, queue_id, identity.sequence, count
        )
        if isinstance(stored, LaneBatch):
            self._answer_stored(topic_id, queue_id, stored, callback)
        else:
            call_back(callback, -1, [], still_under_way())

    def _answer_stored(
        self, topic_id: int, queue_id: int, stored: LaneBatch, callback: AppendCallback
    ) -> None:
        first, count = stored.queue_offset, stored.message_count
        try:
            units = self._store.read_units(topic_id, queue_id, first, count)
            offsets = [unit.physical_offset for unit in units]
        except OffsetOutOfRangeError:
            offsets = [stored.physical_offset]
        except DLedgerError as error:
            call_back(callback, -1, [], error)
            return
        call_back(callback, first, offsets, None)


def still_under_way() -> CommitTimeoutError:
    """Returns the error of a repetition whose first attempt has no outcome yet."""
    return CommitTimeoutError("an earlier attempt is still in progress; its outcome is unknown")


# Before the id of a half message: users' keys hold no such byte, for it separates properties.
HALF_MARK: Final = "\x01"
# The ids of official clients: hexadecimal digits that say which process makes them, and then others
# that it counts up.
_ID_LENGTH: Final = 34
_PROCESS_LENGTH: Final = 18
_PROCESSES_MAX: Final = 16_384


class MessageId(NamedTuple):
    """By which a message is known.

    Attributes:
        topic: Where it is going.
        unique_key: Its id.
        topic_id: Of the topic in which it is found by a key: that one, or that of half messages.
        is_half: Whether it is a half message.
        is_timed: Whether it may have to wait for its time.
    """

    topic: str
    unique_key: str
    topic_id: int
    is_half: bool = False
    is_timed: bool = False

    @property
    def key(self) -> str:
        """By which it is found in the key index."""
        return HALF_MARK + self.unique_key if self.is_half else self.unique_key


class Attempt:
    """A message under way, and who else waits for its outcome."""

    __slots__ = ("callbacks", "is_overdue", "place")

    def __init__(self, place: tuple[int, str]) -> None:
        self.place = place
        self.callbacks: list[AppendCallback] = []
        self.is_overdue = False  # nobody waits any more, but it may still be applied


class Timers(Protocol):
    """Messages that wait; `store.state.timer_table.TimerTable` is one."""

    def find(self, unique_key: bytes) -> list[Timer]:
        """Returns those with a unique key."""
        ...


class KeyIndex(Protocol):
    """What the store knows of keys; `StateStore` is one."""

    @property
    def timers(self) -> Timers:
        """Messages that wait."""
        ...

    def find_by_key(self, topic_id: int, key: str, *, unique: bool) -> list[int]:
        """Returns physical offsets of messages, the newest first."""
        ...

    def highest_unique_key(self, topic_id: int, beginning: str, length: int) -> str:
        """Returns the highest unique key that begins so, "" without one."""
        ...


class Messages(Protocol):
    """What is stored; `MessageReader` reads it."""

    def view(self, physical_offset: int) -> memoryview | None:
        """Returns the message that begins there, None if none does."""
        ...


class MessageIds:
    """Recognises messages by their ids."""

    def __init__(self, store: KeyIndex, messages: Messages) -> None:
        self._store = store
        self._messages = messages
        self._under_way: dict[tuple[int, str], Attempt] = {}  # by topic id and key
        # A proposal whose time is over may still be applied, until a later one is.
        self._overdue: list[Attempt] = []
        # Cache by topic id and process: an upper bound of the ids that are stored or in flight.
        # A miss is filled from the key index, which has only applied messages, so a process with
        # a message in flight must stay in the cache.
        self._highest: dict[tuple[int, str], str] = {}
        self._evict_at = _PROCESSES_MAX

    def begin_term(self) -> None:
        """Forgets what was under way, and whose ids have come: another one may have led since."""
        self._under_way.clear()
        self._overdue.clear()
        self._highest.clear()

    def repeats(self, message_id: MessageId, callback: AppendCallback) -> bool:
        """Answers a message that has come before, later; returns whether it has.

        Args:
            message_id: The message's.
            callback: As an append's; gets the first attempt's outcome.

        Cost: one look into the key index, unless the id is the highest of its producer.
        """
        if self._is_highest(message_id):
            return False
        first = self._under_way.get((message_id.topic_id, message_id.key))
        loop = asyncio.get_running_loop()
        if first is not None and not first.is_overdue:
            first.callbacks.append(callback)
            return True
        stored = self._stored(message_id)
        if stored is not None:
            loop.call_soon(_answer, stored, callback)
            return True
        if first is not None:
            loop.call_later(RECHECK_S, self._recheck, message_id, callback)
            return True
        return False

    def begin(self, message_id: MessageId) -> Attempt:
        """Takes note of a message that is new and has been accepted."""
        place = message_id.topic_id, message_id.key
        attempt = self._under_way[place] = Attempt(place)
        return attempt

    def end(
        self, attempt: Attempt, first: int, offsets: list[int], error: DLedgerError | None
    ) -> None:
        """Takes a message's outcome, and tells those who wait for it beside its sender."""
        if error is not None and not error.definite:
            attempt.is_overdue = True
            self._overdue.append(attempt)
        else:
            self._remove(attempt)
        for callback in attempt.callbacks:
            call_back(callback, first, offsets, error)

    def applied(self) -> None:
        """Notes that a proposal was applied, and so was every earlier one."""
        if self._overdue:
            overdue, self._overdue = self._overdue, []
            for attempt in overdue:
                self._remove(attempt)

    def _remove(self, attempt: Attempt) -> None:
        if self._under_way.get(attempt.place) is attempt:
            del self._under_way[attempt.place]

    def _is_highest(self, message_id: MessageId) -> bool:
        """Whether a message is certainly new, for its producer counts its ids up."""
        topic_id, key = message_id.topic_id, message_id.unique_key
        if len(key) != _ID_LENGTH or message_id.is_half or message_id.is_timed or not key.isascii():
            return False
        process = key[:_PROCESS_LENGTH]
        highest = self._highest.get((topic_id, process))
        if highest is None:
            if len(self._highest) >= self._evict_at:
                self._evict_idle_processes()
            highest = self._store.highest_unique_key(topic_id, process, _ID_LENGTH)
        is_highest = key > highest
        self._highest[topic_id, process] = key if is_highest else highest
        return is_highest

    def _evict_idle_processes(self) -> None:
        """Drops the cached ids of all processes that have no message in flight."""
        busy = {(topic_id, key[:_PROCESS_LENGTH]) for topic_id, key in self._under_way}
        self._highest = {process: key for process, key in self._highest.items() if process in busy}
        # Relative to the entries kept, or many busy processes would cause a scan on every miss.
        self._evict_at = len(self._highest) + _PROCESSES_MAX

    def _recheck(self, message_id: MessageId, callback: AppendCallback) -> None:
        stored = self._stored(message_id)
        if stored is not None:
            _answer(stored, callback)
        else:
            call_back(callback, -1, [], still_under_way())

    def _stored(self, message_id: MessageId) -> ReceivedMessage | None:
        """Returns the message with an id as it lies in the log."""
        topic, unique_key = message_id.topic, message_id.unique_key
        if message_id.is_timed:
            for timer in self._store.timers.find(unique_key.encode()):
                message = decode_stored(timer.stored, decompress=False)
                if _is_for(topic, message) and message.unique_key == unique_key:
                    return message
        found = self._store.find_by_key(message_id.topic_id, message_id.key, unique=True)
        for physical_offset in found:
            stored = self._messages.view(physical_offset)
            if stored is None:
                continue
            message = decode_stored(stored, decompress=False)
            is_there = not message_id.is_half or _is_for(topic, message)
            if is_there and message.unique_key == unique_key:
                return message
        return None


def _is_for(topic: str, message: ReceivedMessage) -> bool:
    return message.properties.get(Property.REAL_TOPIC) == topic


def _answer(stored: ReceivedMessage, callback: AppendCallback) -> None:
    call_back(callback, stored.queue_offset, [stored.physical_offset], None)
