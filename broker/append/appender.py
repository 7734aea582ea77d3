"""The leader's send path: batching of messages into Raft proposals, and their responses.

Messages that arrive in one loop iteration share a log entry, which spreads the fixed cost of an
entry: a record header, a replication message, an fdatasync and an LMDB transaction. A batch larger
than `command_bytes_max` is split into several entries.

Queue offsets are assigned when an entry is appended to the log (`encode`), not when a message
arrives, so a refusal in between leaves no gap. A queue's next offset is its applied maximum plus
the messages in flight. The appender tracks this for one term as leader. A new term starts from the
store, which by then has applied everything that earlier terms can have committed.

A request with a `SendIdentity` is stored at most once. A duplicate gets the original's offsets, or
waits for its outcome if it is still in flight. The applied producer state and the in-flight
requests together cover every request that can commit, because entries of earlier terms are applied
or discarded before this replica accepts writes. Deduplicating before the append is therefore
sufficient, and the state machine does not check again.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Collection, Container, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import starmap
from typing import NamedTuple, Protocol

from broker.append.deduplication import (
    AppendCallback,
    AppendRequest,
    InFlightRequests,
    MessageId,
    MessageIdDeduplicator,
    SendTable,
    SequenceDeduplicator,
)
from broker.append.task_arrivals import TaskArrivals
from broker.interfaces import RaftView
from broker.replicated import attached_commands
from broker.replicated.applied_effects import MessagesApplied
from broker.replicated.attached_commands import AttachedCommand
from broker.replicated.messages_command import (
    RUN,
    EncodedMessage,
    Messages,
    MessagesBuilder,
    Part,
    SendIdentity,
    SingleMessages,
)
from broker.tasks import await_callback
from dledger.clock import Clock
from dledger.errors import (
    ConfigError,
    DLedgerError,
    FlowControlError,
    InvariantError,
    MessageRejectedError,
    NotLeaderError,
    TopicNotFoundError,
    invariant,
)
from dledger.model import TopicConfig
from store.state.producer_state import DeduplicationLimits

__all__ = ["Appender", "AppenderConfig", "AppenderStatistics", "Attached", "EncodedMessage"]

_logger = logging.getLogger(__name__)

# (result of the command, None) or (None, error)
ProposalCallback = Callable[[object, DLedgerError | None], None]
# (IDs of deleted topics, whose messages were not stored; None) or ((), error)
SinglesCallback = Callable[[Collection[int], DLedgerError | None], None]


@dataclass(frozen=True, kw_only=True)
class AppenderConfig:
    """Limits of the send path.

    Attributes:
        command_bytes_max: Target size of a log entry. Larger entries gain nothing and delay
            heartbeats.
        request_bytes_max: Largest command for a single request. At most Raft's entry limit.
        pending_bytes_max: Total size of the batches that are not proposed or not applied yet,
            beyond which appends are refused. A request counts with at most half of it, so that
            none is too large for good.
        commands_in_flight_max: Most entries in flight. At the limit, messages keep accumulating, so
            entries grow when the disk or network is slow.
        deduplication: Limits of the producer state used for deduplication.
    """

    command_bytes_max: int = 128 * 1024
    request_bytes_max: int = 6 * 1024 * 1024
    pending_bytes_max: int = 48 * 1024 * 1024
    commands_in_flight_max: int = 64
    deduplication: DeduplicationLimits = DeduplicationLimits()  # noqa: RUF009 - frozen

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            if name != "deduplication" and value <= 0:
                raise ConfigError(f"appender.{name}", value, "must be greater than 0")


@dataclass(frozen=True)
class AppenderStatistics:
    """The amount of data that the appender has accepted and that is not applied yet."""

    pending_bytes: int
    commands_in_flight: int
    commands_waiting: int


class AppliedState(SendTable, Protocol):
    """The part of the state store that the appender reads."""

    def queue_bounds(self, topic_id: int, queue_id: int) -> tuple[int, int]:
        """Return a queue's applied minimum offset and next offset."""
        ...

    def topic_by_id(self, topic_id: int) -> TopicConfig | None:
        """Return a topic, or None if it does not exist."""
        ...


class Attached(NamedTuple):
    """Messages for one queue and at least one command to apply with them. See `Appender.append`."""

    topic: TopicConfig
    queue_id: int
    messages: Messages
    callback: AppendCallback
    commands: Sequence[AttachedCommand]
    flush_response: Callable[[], None] | None = None


class _SinglesRequest(NamedTuple):
    """Single messages of many send requests that are appended together, and their callbacks."""

    singles: SingleMessages
    callback: SinglesCallback
    on_committed: Callable[[], None] | None


class _PendingBatch:
    """A batch of messages for one log entry, which is being filled or replicated.

    Implements `StampedCommand`.
    """

    __slots__ = (
        "_attached_bytes",
        "_owner",
        "attachments",
        "builder",
        "prefix",
        "requests",
        "singles",
        "size_bytes",
        "whole",
    )

    def __init__(
        self,
        owner: Appender,
        limits: DeduplicationLimits,
        prefix: bytes = b"",
        whole: ProposalCallback | None = None,
    ) -> None:
        self._owner = owner
        self.builder = MessagesBuilder(limits)
        self.prefix = prefix  # the start of an enclosing command, if any
        self.whole = whole  # if set, replaces the callbacks of the requests
        self.size_bytes = len(prefix) + self.builder.size_bytes
        self.requests: list[AppendRequest] = []
        self.singles: list[_SinglesRequest] = []
        self.attachments: list[tuple[AttachedCommand, Part, int]] = []
        self._attached_bytes = attached_commands.prefix_bytes([])

    def add_singles(self, request: _SinglesRequest) -> None:
        """Add single messages from many requests that share one callback."""
        self.builder.add_singles(request.singles)
        self.size_bytes = len(self.prefix) + self.builder.size_bytes
        self.singles.append(request)

    def add(self, request: AppendRequest, commands: Sequence[AttachedCommand] = ()) -> None:
        """Add the messages of one request, and the commands to apply with them."""
        self.builder.add(request.topic.topic_id, request.queue_id, request.part)
        self.size_bytes = len(self.prefix) + self.builder.size_bytes
        if commands:
            for attached in commands:
                self.attachments.append((attached, request.part, request.topic.topic_id))
                self._attached_bytes += attached.size_bytes
            self.size_bytes += self._attached_bytes
        self.requests.append(request)

    def encode(self, body_offset: int) -> bytearray:
        """Encode the command for its position in the log. Called once."""
        if not self.attachments:
            start = len(self.prefix)
            messages = self._owner._encode(self.builder, body_offset + start)
            return bytearray(self.prefix) + messages if start else messages
        start = attached_commands.prefix_bytes(self.attachments)
        messages = self._owner._encode(self.builder, body_offset + start)
        prefix = attached_commands.encode_prefix(self.attachments, self._owner.group_ms())
        return bytearray().join((prefix, messages))

    def takes(self, attached: AttachedCommand | None) -> bool:
        """Return whether a request may be added to this batch.

        `attached` is the state change to apply atomically with the request's messages, if any.
        Requests with and without such a change never share a batch.
        """
        if self.whole is not None:
            return False
        if attached is None:
            return not self.attachments
        return 0 < len(self.attachments) < attached_commands.ATTACHED_MAX


class Appender:
    """Batcher that turns messages into log entries. Implements `RaftListener`.

    Call on the event loop. Each accepted append gets exactly one callback, provided that Raft calls
    back for every proposal.
    """

    def __init__(
        self,
        raft: RaftView,
        store: AppliedState,
        config: AppenderConfig,
        clock: Clock,
        message_ids: MessageIdDeduplicator | None = None,
        group_ms: Callable[[], int] | None = None,
    ) -> None:
        """Create an appender and register it as a listener of `raft`.

        Args:
            raft: The Raft node to which batches of messages are proposed.
            store: The state store, from which queue offsets and topics are read.
            config: The limits on the size and number of batches.
            clock: The source of store timestamps.
            message_ids: Deduplicates by message ID. If None, `append_once` does not deduplicate.
            group_ms: Returns the timestamp for state changes that are applied together with
                messages (`AttachedCommand`). Defaults to the wall clock.
        """
        self._raft = raft
        self._store = store
        self._config = config
        self._clock = clock
        self._serving_term: int | None = None
        # Next offset of each queue written in this term. Never below the store's.
        self._next_offsets: dict[tuple[int, int], int] = {}
        self._in_flight = InFlightRequests()
        self._numbered = SequenceDeduplicator(store, self._in_flight)
        self.message_ids = message_ids
        self.task_arrivals = TaskArrivals()
        self.group_ms = group_ms or clock.wall_ms
        # Returns whether a consumer is long-polling a queue, given topic ID and queue ID.
        self.is_awaited: Callable[[int, int], bool] = lambda _topic_id, _queue_id: True
        # Raises a definite error if this many more bytes, owed or not, must not be stored.
        self.check_space: Callable[[int, bool], None] = lambda _size_bytes, _is_owed: None
        self._store_timestamp_ms = 0
        self._waiting: deque[_PendingBatch] = deque()  # the last one may still grow
        self._flush_callbacks: list[Callable[[], None]] = []
        self._flush_scheduled = False
        self._commands_in_flight = 0
        self._pending_bytes = 0
        raft.add_listener(self)

    @property
    def pending_bytes(self) -> int:
        """Total size of the batches that are waiting to be proposed or are being replicated."""
        return self._pending_bytes

    @property
    def store_timestamp_ms(self) -> int:
        """The store time of this term's newest message, or 0. It never goes back within a term."""
        return self._store_timestamp_ms

    @property
    def request_bytes_max(self) -> int:
        """Largest size that the messages of one request may have in a log entry."""
        return self._config.request_bytes_max

    def statistics(self) -> AppenderStatistics:
        """Return the amount of data that is waiting to be proposed or is being replicated."""
        return AppenderStatistics(self._pending_bytes, self._commands_in_flight, len(self._waiting))

    def append(
        self,
        topic: TopicConfig,
        queue_id: int,
        messages: Messages,
        callback: AppendCallback,
        identity: SendIdentity | None = None,
        *,
        attached: AttachedCommand | None = None,
        flush_response: Callable[[], None] | None = None,
        is_owed: bool = False,
    ) -> bool:
        """Append the messages of one request at consecutive offsets of one queue.

        If this method raises, nothing was accepted and `callback` will not be called.

        Args:
            topic: The topic, as stored.
            queue_id: A queue of the topic.
            messages: At least one message. They must not change until the callback.
            callback: Called once, later. On success it receives the first queue offset, the
                physical offsets (which it may keep) and None. On failure it receives -1, an empty
                list and an error. Unless the error is `definite`, the messages may still be stored.
            identity: The deduplication key, if the producer is idempotent.
            attached: A command to apply atomically with the messages.
            flush_response: Sends the response that `callback` wrote. If given, `callback` may run
                between commit and apply, so it must not read the messages from the store.
            is_owed: Whether disk space was reserved for the messages.

        Returns:
            Whether the request is a duplicate. A duplicate is not appended, and `callback` receives
            the original's outcome. If retention has deleted the original, `callback` receives only
            the first physical offset.

        Raises:
            NotLeaderError: This replica is not the leader, or has not yet applied an entry of its
                own term.
            FlowControlError: Too many bytes are waiting to be replicated.
            DiskFullError: The messages would take the space that retention needs.
            MessageRejectedError: The request is too large for one log entry.
            StaleSequenceError: The producer has stored later messages, and it is no longer known
                whether this request was stored.

        Durability: on success, the messages are durable on a majority. Without `flush_response`,
        they are also applied on this replica.
        """
        if self._serving_term is None:
            raise NotLeaderError(self._raft.leader_id, self._raft.term)
        if identity is not None and self._deduplicate(
            topic.topic_id, queue_id, identity, len(messages), callback
        ):
            return True
        part = Part(topic.topic_id, messages, identity)
        size = part.command_bytes + (
            attached_commands.prefix_bytes([(attached, part, 0)]) if attached else 0
        )
        self._check_capacity(len(messages), size, is_owed)
        batch = self._pending_batch(size, attached)
        before = batch.size_bytes
        request = AppendRequest(part, topic, queue_id, callback, flush_response)
        if request.producer_key is not None:
            self._in_flight.add(request.producer_key, request)
        batch.add(request, () if attached is None else (attached,))
        self._pending_bytes += batch.size_bytes - before
        self._schedule_flush()
        return False

    async def append_and_wait(
        self,
        topic: TopicConfig,
        queue_id: int,
        messages: Messages,
        attached: AttachedCommand | None = None,
    ) -> DLedgerError | None:
        """Call `append`, and return the error that its callback receives."""
        return await await_callback(
            lambda done: self.append(
                topic, queue_id, messages, lambda _, __, error: done(error), attached=attached
            )
        )

    def append_together(self, items: Sequence[Attached]) -> None:
        """Append messages for several queues, with their commands, in the same log entry.

        Errors and durability are as in `append`.
        """
        parts, size = self.check_together(items)
        batch = self._pending_batch(size, items[0].commands[0])
        before = batch.size_bytes
        for item, part in zip(items, parts, strict=True):
            request = AppendRequest(
                part, item.topic, item.queue_id, item.callback, item.flush_response
            )
            batch.add(request, item.commands)
        self._pending_bytes += batch.size_bytes - before
        self._schedule_flush()

    def check_together(self, items: Sequence[Attached]) -> tuple[list[Part], int]:
        """Raise the errors of `append_together`, or return the parts of the entry and its size."""
        if self._serving_term is None:
            raise NotLeaderError(self._raft.leader_id, self._raft.term)
        parts = [Part(item.topic.topic_id, item.messages) for item in items]
        size = attached_commands.prefix_bytes([]) + sum(part.command_bytes for part in parts)
        size += sum(command.size_bytes for item in items for command in item.commands)
        self._check_capacity(sum(len(item.messages) for item in items), size)
        return parts, size

    def has_seen(self, topic_id: int, queue_id: int, identity: SendIdentity) -> bool:
        """Return whether the producer has sent this message, or a later one, to the queue."""
        return self._numbered.has_seen(topic_id, queue_id, identity)

    def append_once(
        self,
        topic: TopicConfig,
        queue_id: int,
        messages: Messages,
        callback: AppendCallback,
        message_id: MessageId,
        *,
        attached: AttachedCommand | None = None,
    ) -> bool:
        """Append a message like `append`, but deduplicate it by its message ID."""
        ids = self.message_ids
        if ids is None:
            return self.append(topic, queue_id, messages, callback, attached=attached)
        if self._serving_term is None:
            raise NotLeaderError(self._raft.leader_id, self._raft.term)
        if ids.deduplicate(message_id, callback):
            return True

        def ended(first: int, offsets: list[int], error: DLedgerError | None) -> None:
            ids.end(attempt, first, offsets, error)
            callback(first, offsets, error)

        self.append(topic, queue_id, messages, ended, attached=attached)
        attempt = ids.begin(message_id)
        return False

    def append_singles(
        self,
        singles: SingleMessages,
        callback: SinglesCallback,
        on_committed: Callable[[], None] | None = None,
    ) -> None:
        """Append single messages from many requests, with one callback for all.

        Errors and durability are as in `append`.

        Args:
            singles: The messages, up to about `command_bytes_max` in total.
            callback: Called once, later, and must not raise. On success, `singles` contains the
                offsets of all messages except those of deleted topics.
            on_committed: May be called once before `callback`, when the messages are committed but
                not applied. All of them will then be stored at the offsets in `singles`.
        """
        if self._serving_term is None:
            raise NotLeaderError(self._raft.leader_id, self._raft.term)
        size = singles.size_bytes + len(singles.runs) * RUN.size
        self._check_capacity(len(singles.messages), size)
        batch = self._pending_batch(size, None)
        before = batch.size_bytes
        batch.add_singles(_SinglesRequest(singles, callback, on_committed))
        self._pending_bytes += batch.size_bytes - before
        self._schedule_flush()

    def before_flush(self, callback: Callable[[], None]) -> None:
        """Register a callback to run once, just before batches are next proposed to Raft.

        A caller that collects messages itself uses the callback to append them.
        """
        self._flush_callbacks.append(callback)
        self._schedule_flush()

    def _pending_batch(self, size: int, attached: AttachedCommand | None) -> _PendingBatch:
        """Return a batch not yet proposed with space for `size` bytes, creating it if needed."""
        batch = self._waiting[-1] if self._waiting else None
        if (
            batch is None
            or batch.size_bytes + size > self._config.command_bytes_max
            or not batch.takes(attached)
        ):
            batch = _PendingBatch(self, self._config.deduplication)
            self._waiting.append(batch)
            self._pending_bytes += batch.size_bytes
        return batch

    def _check_capacity(self, count: int, size: int, is_owed: bool = False) -> None:
        """Raise an error if a request is too large or too many bytes await replication."""
        config = self._config
        if size > config.request_bytes_max:
            raise MessageRejectedError(
                f"the request's {count} messages take {size} bytes with their index "
                f"records; the limit is {config.request_bytes_max}"
            )
        if (
            self._pending_bytes + min(size, config.pending_bytes_max // 2)
            > config.pending_bytes_max
        ):
            raise FlowControlError(
                f"limits.pending_bytes_max = {config.pending_bytes_max} is reached: "
                f"{self._pending_bytes} bytes are waiting to be replicated"
            )
        self.check_space(self._pending_bytes + size, is_owed)

    def append_within(
        self,
        prefix: bytes,
        items: Sequence[tuple[TopicConfig, int, Sequence[EncodedMessage]]],
        callback: ProposalCallback,
    ) -> None:
        """Propose owed messages as the tail of another command, in a separate log entry.

        Queue offsets are assigned as in `append`. If the command did not store its messages, later
        appends in this term would leave a gap. The caller must therefore ensure that any condition
        in the prefix still holds when the command is applied. Errors are as in `append`.

        Args:
            prefix: The bytes that precede the MESSAGES command in the entry.
            items: (topic, queue ID, messages) tuples.
            callback: Called once, later, with the command's result or an error.
        """
        if self._serving_term is None:
            raise NotLeaderError(self._raft.leader_id, self._raft.term)
        batch = _PendingBatch(self, self._config.deduplication, prefix, callback)
        for topic, queue_id, messages in items:
            part = Part(topic.topic_id, messages)
            batch.add(AppendRequest(part, topic, queue_id, _nothing))
        size = batch.size_bytes
        self._check_capacity(sum(len(messages) for _, _, messages in items), size, is_owed=True)
        self._waiting.append(batch)
        self._pending_bytes += size
        self._schedule_flush()

    # --- leadership -------------------------------------------------------------------------

    def on_serving(self, term: int) -> None:
        """Start accepting messages, continuing from the applied queue offsets."""
        self._fail_waiting()
        self._next_offsets.clear()
        self._in_flight.clear()
        if self.message_ids is not None:
            self.message_ids.begin_term()
        self._store_timestamp_ms = 0
        self._serving_term = term

    def on_stopped_serving(self) -> None:
        """Stop accepting messages, because this replica is no longer the leader.

        Requests that were not proposed to Raft yet fail with an error that says that nothing was
        stored.
        """
        self._serving_term = None
        self._next_offsets.clear()
        self._fail_waiting()
        self._in_flight.clear()

    def forget_deleted_topics(self, live_topic_ids: Container[int]) -> None:
        """Drop the next offsets of deleted topics. A topic ID is never reused."""
        for queue in [queue for queue in self._next_offsets if queue[0] not in live_topic_ids]:
            del self._next_offsets[queue]

    def on_leader_changed(self, leader_id: str | None, term: int) -> None:
        """Do nothing: the appender reacts only to `on_serving` and `on_stopped_serving`."""

    def _deduplicate(
        self,
        topic_id: int,
        queue_id: int,
        identity: SendIdentity,
        count: int,
        callback: AppendCallback,
    ) -> bool:
        """Return whether a request is a duplicate; if so, `callback` gets the first outcome."""
        return self._numbered.deduplicate(topic_id, queue_id, identity, count, callback)

    # --- proposing --------------------------------------------------------------------------

    def _schedule_flush(self) -> None:
        if not self._flush_scheduled and (self._waiting or self._flush_callbacks):
            self._flush_scheduled = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        """Propose the pending batches, up to the limit of entries in flight."""
        callbacks, self._flush_callbacks = self._flush_callbacks, []
        for callback in callbacks:
            callback()
        self._flush_scheduled = False
        while self._waiting and self._commands_in_flight < self._config.commands_in_flight_max:
            self._propose(self._waiting.popleft())

    def _propose(self, batch: _PendingBatch) -> None:
        self._commands_in_flight += 1

        def decided(result: object, error: DLedgerError | None) -> None:
            self._commands_in_flight -= 1
            self._pending_bytes -= batch.size_bytes
            self._respond(batch, result, error)
            self._schedule_flush()

        try:
            self._raft.propose(batch, decided, partial(self._respond_early, batch))
        except InvariantError:
            raise
        except DLedgerError as error:
            # Refused before it was appended, so no queue offsets were assigned.
            decided(None, error)

    def _encode(self, builder: MessagesBuilder, body_offset: int) -> bytearray:
        # A leader that is not serving may have unapplied entries. Offsets taken from its store
        # could collide with them, and every replica would stop at the inconsistent entry.
        invariant(self._serving_term is not None, "an entry was appended while not serving")
        now = max(self._clock.wall_ms(), self._store_timestamp_ms)
        self._store_timestamp_ms = now
        command = builder.encode(body_offset, now, self._take_offsets)
        self.task_arrivals.observe(command, body_offset, builder.topic_ids())
        return command

    def _take_offsets(self, topic_id: int, queue_id: int, count: int) -> int:
        queue = (topic_id, queue_id)
        first = self._next_offsets.get(queue)
        if first is None:
            first = self._store.queue_bounds(topic_id, queue_id)[1]
        self._next_offsets[queue] = first + count
        return first

    # --- responding -------------------------------------------------------------------------

    def _respond_early(self, batch: _PendingBatch) -> bool:
        """Respond to sends whose entry is committed but not applied, if they need only offsets.

        `Dispatcher` and `GrpcService` apply the entry before handling any request other than a
        send, so every later read sees the acknowledged messages.

        Returns:
            Whether the apply may be deferred: all requests have their response, and no consumer is
            waiting for the messages.
        """
        topic, is_awaited = self._store.topic_by_id, self.is_awaited
        early = [
            request
            for request in batch.requests
            if request.flush_response is not None and topic(request.topic.topic_id) is not None
        ]
        for request in early:
            request.respond(None)
        may_wait = len(early) == len(batch.requests)
        may_wait = may_wait and batch.whole is None
        for request in early:
            if request.flush_response is not None:
                request.flush_response()
            may_wait = may_wait and not is_awaited(request.topic.topic_id, request.queue_id)
        for singles, _, on_committed in batch.singles:
            if on_committed is not None and all(topic(topic_id) for topic_id, _ in singles.runs):
                on_committed()
                may_wait = may_wait and not any(starmap(is_awaited, singles.runs))
            else:
                may_wait = False
        return may_wait

    def _respond(self, batch: _PendingBatch, result: object, error: DLedgerError | None) -> None:
        if error is None and self.message_ids is not None:
            self.message_ids.applied()
        if batch.whole is not None:
            if error is None:
                self._in_flight.applied()
            _call_whole(batch.whole, result, error)
            return
        missing: tuple[int, ...] = ()
        if error is None:
            invariant(
                isinstance(result, MessagesApplied), "unexpected MESSAGES result", result=result
            )
            missing = result.missing_topic_ids  # type: ignore[attr-defined]
            self._in_flight.applied()
        for request in batch.requests:
            failure = error
            if missing and request.topic.topic_id in missing:
                failure = TopicNotFoundError(f"topic {request.topic.name} was deleted meanwhile")
            self._in_flight.decided(request, failure)
            request.respond(failure)
        for singles in batch.singles:
            singles.callback(missing, error)

    def _fail_waiting(self) -> None:
        waiting, self._waiting = self._waiting, deque()
        for batch in waiting:
            self._pending_bytes -= batch.size_bytes
            error = NotLeaderError(self._raft.leader_id, self._raft.term)
            self._respond(batch, None, error)


def _call_whole(callback: ProposalCallback, result: object, error: DLedgerError | None) -> None:
    try:
        callback(result, error)
    except InvariantError:
        raise
    except Exception:
        _logger.exception(
            "internal error in the callback of a replicated command; its request may get no "
            "response"
        )


def _nothing(first: int, offsets: list[int], error: DLedgerError | None) -> None:
    """Ignore the outcome of an append; `append_within` reports it through its own callback."""
