"""Deduplication of retried sends. Leader only; call on the event loop.

Idempotent producers number their messages. `SequenceDeduplicator` looks a request up in the applied
producer state and among the in-flight requests.

RocketMQ's 5.x clients instead keep a message's ID in every attempt, whichever queue, replica or
connection they use. `MessageIdDeduplicator` prevents an ID from being stored twice in a topic. It
needs no table of its own:

    key index            recent messages in the topic's queues (`store.state.message_index`)
    timers               delayed messages, until they are delivered to the topic
    key index            half messages, in their own topic, under a key that clients cannot query
    in-flight attempts   messages that are not applied yet

A leader serves only after it has applied everything that earlier leaders can have committed.
Deduplicating before the append is therefore sufficient, and the state machine does not check again.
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
    StoreError,
)
from dledger.message import Property, ReceivedMessage, decode_stored
from dledger.model import QueueUnit, TopicConfig
from store.state.producer_state import DuplicateStatus, RecordedBatch
from store.state.timer_table import Timer

_logger = logging.getLogger(__name__)

# (first queue offset, physical offset of each message, None) or (-1, [], error)
AppendCallback = Callable[[int, list[int], DLedgerError | None], None]
ProducerKey = tuple[int, int, int]  # producer id, topic id, queue id


class AppendRequest:
    """The messages of one in-flight request, and the callbacks waiting for its outcome."""

    __slots__ = (
        "callbacks",
        "count",
        "flush_response",
        "identity",
        "is_overdue",
        "part",
        "producer_key",
        "queue_id",
        "topic",
    )

    def __init__(
        self,
        part: Part,
        topic: TopicConfig,
        queue_id: int,
        callback: AppendCallback,
        flush_response: Callable[[], None] | None = None,
    ) -> None:
        self.part = part
        self.topic = topic
        self.queue_id = queue_id
        self.callbacks = [callback]
        self.identity = part.identity
        self.count = len(part.messages)
        self.is_overdue = False  # timed out, but may still be applied
        self.flush_response = flush_response  # if set, the response may precede the apply
        identity = part.identity
        self.producer_key: ProducerKey | None = (
            None if identity is None else (identity.producer_id, topic.topic_id, queue_id)
        )

    def respond(self, error: DLedgerError | None) -> None:
        """Call all callbacks that have not been called yet."""
        part = self.part
        callbacks, self.callbacks = self.callbacks, []
        for callback in callbacks:
            if error is None:
                call_back(callback, part.first_queue_offset, part.physical_offsets, None)
            else:
                call_back(callback, -1, [], error)


class InFlightRequests:
    """In-flight requests of idempotent producers, by producer and queue.

    A proposal that timed out may still be applied while this replica leads. Its request stays here
    until a later proposal is applied.
    """

    def __init__(self) -> None:
        self._by_producer: dict[ProducerKey, list[AppendRequest]] = {}
        self._overdue: list[AppendRequest] = []

    def clear(self) -> None:
        """Forget all in-flight requests. The next leader commits or discards their entries."""
        self._by_producer.clear()
        self._overdue.clear()

    def add(self, producer_key: ProducerKey, request: AppendRequest) -> None:
        """Add an accepted request."""
        self._by_producer.setdefault(producer_key, []).append(request)

    def find(
        self, producer_key: ProducerKey, sequence: int, count: int
    ) -> AppendRequest | DuplicateStatus:
        """Return the in-flight original of a request, or whether the request is new or stale."""
        next_sequence = 0
        for request in self._by_producer.get(producer_key, ()):
            first = request.identity.sequence if request.identity is not None else 0
            if first == sequence and request.count == count:
                return request
            next_sequence = first + request.count
        return DuplicateStatus.NO if sequence >= next_sequence else DuplicateStatus.TOO_OLD

    def decided(self, request: AppendRequest, error: DLedgerError | None) -> None:
        """Record the outcome of a request, before its callbacks run."""
        if request.producer_key is None:
            return
        if error is not None and not error.definite:
            # The proposal is already encoded, so free the messages.
            request.part.messages = ()
            request.part.stems = []
            request.is_overdue = True
            self._overdue.append(request)
            return
        self._remove(request)

    def applied(self) -> None:
        """Forget timed-out requests, which must have been applied once a later proposal is."""
        overdue, self._overdue = self._overdue, []
        for request in overdue:
            self._remove(request)

    def _remove(self, request: AppendRequest) -> None:
        requests = (
            self._by_producer.get(request.producer_key)
            if request.producer_key is not None
            else None
        )
        if requests is not None and request.producer_key is not None and request in requests:
            requests.remove(request)
            if not requests:
                del self._by_producer[request.producer_key]


def call_back(
    callback: AppendCallback, first: int, offsets: list[int], error: DLedgerError | None
) -> None:
    """Run a callback and log any exception, so that the other callbacks still run."""
    try:
        callback(first, offsets, error)
    except InvariantError:
        raise
    except Exception:
        _logger.exception("internal error: an append callback failed; its send may get no response")


# Delay before responding to a duplicate whose original timed out. Without the delay, the producer
# would retry in a tight loop.
RECHECK_S: Final = 0.5


class SendTable(Protocol):
    """The state store's methods for looking up the stored sends of idempotent producers."""

    def find_send(
        self, producer_id: int, topic_id: int, queue_id: int, sequence: int, count: int
    ) -> RecordedBatch | DuplicateStatus:
        """Return the stored location of a request, or whether the request is new or stale."""
        ...

    def read_units(self, topic_id: int, queue_id: int, start: int, count: int) -> list[QueueUnit]:
        """Return up to `count` entries of a queue's index (ConsumeQueue), from offset `start`."""
        ...


class SequenceDeduplicator:
    """Deduplicator by producer ID and sequence number."""

    def __init__(self, store: SendTable, in_flight: InFlightRequests) -> None:
        self._store = store
        self._in_flight = in_flight

    def deduplicate(
        self,
        topic_id: int,
        queue_id: int,
        identity: SendIdentity,
        count: int,
        callback: AppendCallback,
    ) -> bool:
        """Return whether a request is a duplicate; if so, `callback` gets the first outcome.

        Raises:
            StaleSequenceError: The producer has sent later messages, and it is no longer known
                whether this request was stored.
        """
        producer_id, sequence = identity
        stored = self._store.find_send(producer_id, topic_id, queue_id, sequence, count)
        loop = asyncio.get_running_loop()
        if isinstance(stored, RecordedBatch):
            loop.call_soon(self._respond_stored, topic_id, queue_id, stored, callback)
            return True
        first = self._in_flight.find((producer_id, topic_id, queue_id), sequence, count)
        if isinstance(first, AppendRequest):
            if first.is_overdue:  # the original timed out, but may still commit
                loop.call_later(
                    RECHECK_S, self._recheck, topic_id, queue_id, identity, count, callback
                )
            else:
                first.callbacks.append(callback)
            return True
        if DuplicateStatus.TOO_OLD in (stored, first):
            raise StaleSequenceError(
                f"cannot tell whether sequence number {sequence} of producer "
                f"{producer_id:016x} is a duplicate: the producer has since sent "
                "later messages to the queue"
            )
        return False

    def has_seen(self, topic_id: int, queue_id: int, identity: SendIdentity) -> bool:
        """Return whether the producer has sent this message, or a later one, to the queue."""
        producer_id, sequence = identity
        stored = self._store.find_send(producer_id, topic_id, queue_id, sequence, 1)
        first = self._in_flight.find((producer_id, topic_id, queue_id), sequence, 1)
        return stored is not DuplicateStatus.NO or first is not DuplicateStatus.NO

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
        if isinstance(stored, RecordedBatch):
            self._respond_stored(topic_id, queue_id, stored, callback)
        else:
            call_back(callback, -1, [], still_in_flight_error())

    def _respond_stored(
        self, topic_id: int, queue_id: int, stored: RecordedBatch, callback: AppendCallback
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


def still_in_flight_error() -> CommitTimeoutError:
    """Return the error for a duplicate whose original has no outcome yet."""
    return CommitTimeoutError("an earlier attempt is still in progress; its outcome is unknown")


# Prefix of a half message's index key. It is the property separator, so no user key contains it.
HALF_MARK: Final = "\x01"


class MessageId(NamedTuple):
    """The key by which a message is deduplicated.

    Attributes:
        topic: The target topic.
        unique_key: The message's ID.
        topic_id: The topic whose key index has the message: the target or the half message topic.
        is_half: Whether it is a half message.
        is_timed: Whether it may be a delayed message.
    """

    topic: str
    unique_key: str
    topic_id: int
    is_half: bool = False
    is_timed: bool = False

    @property
    def key(self) -> str:
        """The message's key in the key index."""
        return HALF_MARK + self.unique_key if self.is_half else self.unique_key


class Attempt:
    """An in-flight message, and the callbacks of its duplicates."""

    __slots__ = ("callbacks", "is_overdue", "key")

    def __init__(self, key: tuple[int, str]) -> None:
        self.key = key
        self.callbacks: list[AppendCallback] = []
        self.is_overdue = False  # timed out, but may still be applied


class Timers(Protocol):
    """The part of `TimerBodies` used for deduplication."""

    def find(self, unique_key: str) -> list[tuple[Timer, bytes]]:
        """Return the pending timers with a unique key, and their messages."""
        ...


class KeyIndex(Protocol):
    """The part of `StateStore` used for deduplication by message ID."""

    def find_recent(self, topic_id: int, unique_key: str) -> list[int]:
        """Return the physical offsets of recent messages that may have a key, newest first."""
        ...


class Messages(Protocol):
    """The part of `MessageReader` used for deduplication."""

    def view(self, physical_offset: int) -> memoryview | None:
        """Return the message that starts at a physical offset, or None."""
        ...


class MessageIdDeduplicator:
    """Deduplicator by message ID."""

    def __init__(self, store: KeyIndex, messages: Messages, timers: Timers) -> None:
        self._store = store
        self._messages = messages
        self._timers = timers
        self._in_flight: dict[tuple[int, str], Attempt] = {}  # by topic id and key
        # Timed-out attempts, which may still be applied until a later proposal is.
        self._overdue: list[Attempt] = []

    def begin_term(self) -> None:
        """Clear all state on becoming leader, since another leader may have stored messages."""
        self._in_flight.clear()
        self._overdue.clear()

    def has_seen(self, message_id: MessageId) -> bool:
        """Return what `deduplicate` would, without responding."""
        is_in_flight = (message_id.topic_id, message_id.key) in self._in_flight
        return is_in_flight or self._stored(message_id) is not None

    def deduplicate(self, message_id: MessageId, callback: AppendCallback) -> bool:
        """Return whether a message with this ID is already stored or being appended.

        If so, `callback` later receives the outcome of the first attempt.

        Cost: one lookup in the newest part of the key index.
        """
        first = self._in_flight.get((message_id.topic_id, message_id.key))
        loop = asyncio.get_running_loop()
        if first is not None and not first.is_overdue:
            first.callbacks.append(callback)
            return True
        stored = self._stored(message_id)
        if stored is not None:
            loop.call_soon(_respond, stored, callback)
            return True
        if first is not None:
            loop.call_later(RECHECK_S, self._recheck, message_id, callback)
            return True
        return False

    def begin(self, message_id: MessageId) -> Attempt:
        """Record a new message that was accepted for appending."""
        key = message_id.topic_id, message_id.key
        attempt = self._in_flight[key] = Attempt(key)
        return attempt

    def end(
        self, attempt: Attempt, first: int, offsets: list[int], error: DLedgerError | None
    ) -> None:
        """Record an attempt's outcome and pass it to the callbacks of its duplicates."""
        if error is not None and not error.definite:
            attempt.is_overdue = True
            self._overdue.append(attempt)
        else:
            self._remove(attempt)
        for callback in attempt.callbacks:
            call_back(callback, first, offsets, error)

    def applied(self) -> None:
        """Forget timed-out appends, which must have been applied once a later proposal is."""
        if self._overdue:
            overdue, self._overdue = self._overdue, []
            for attempt in overdue:
                self._remove(attempt)

    def _remove(self, attempt: Attempt) -> None:
        if self._in_flight.get(attempt.key) is attempt:
            del self._in_flight[attempt.key]

    def _recheck(self, message_id: MessageId, callback: AppendCallback) -> None:
        try:
            stored = self._stored(message_id)
        except StoreError:
            stored = None  # the outcome stays unknown
        if stored is not None:
            _respond(stored, callback)
        else:
            call_back(callback, -1, [], still_in_flight_error())

    def _stored(self, message_id: MessageId) -> ReceivedMessage | None:
        """Return the stored message with an ID, or None."""
        topic, unique_key = message_id.topic, message_id.unique_key
        if message_id.is_timed:
            for _, waiting in self._timers.find(unique_key):
                message = decode_stored(waiting, decompress=False)
                if _is_for(topic, message) and message.unique_key == unique_key:
                    return message
        found = self._store.find_recent(message_id.topic_id, message_id.key)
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


def _respond(stored: ReceivedMessage, callback: AppendCallback) -> None:
    call_back(callback, stored.queue_offset, [stored.physical_offset], None)
