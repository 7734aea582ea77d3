"""The leader's send path: from encoded messages to proposals, and from commits to answers.

All that arrives in one turn of the event loop becomes one log entry, because an entry has a price
(a record header, a replication message, a share of an fdatasync, an LMDB transaction) that many
messages should share. A turn that gathers more than `command_bytes_max` becomes several.

Queue offsets are given when an entry gets its place in the log (`encode`), not when a message
arrives: what is refused in between leaves no hole. The next offset of a queue is what the store has
applied plus what is under way; the appender keeps that overlay for as long as this replica serves
in one term. A new serving term starts from the store, which by then has applied everything that
earlier terms can have committed.

A request whose producer numbers its messages (`SendIdentity`) is stored once, however often it
comes: a repetition gets the first one's place, or waits for the first one's outcome while that is
under way. Together the applied table and the requests under way know every request that can be
committed: what earlier terms left is applied before this replica serves, or gone. So deciding here,
before an entry gets its place, needs no second decision when it is applied.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import starmap
from typing import NamedTuple, Protocol

from broker.append.deduplication import (
    AppendCallback,
    AppendRequest,
    MessageId,
    MessageIds,
    NumberedSends,
    RequestsUnderWay,
    SendTable,
)
from broker.interfaces import RaftView
from broker.replicated import attached_commands
from broker.replicated.attached_commands import Rider
from broker.replicated.change_events import MessagesApplied
from broker.replicated.messages_command import (
    RUN,
    EncodedMessage,
    Messages,
    MessagesBuilder,
    Part,
    SendIdentity,
    Singles,
)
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
from store.state.producer_state import LaneLimits

__all__ = ["Appender", "AppenderConfig", "AppenderStatistics", "EncodedMessage"]

_logger = logging.getLogger(__name__)

# (result of the command, None) or (None, error)
ProposalCallback = Callable[[object, DLedgerError | None], None]
# (ids of topics that had been deleted before: nothing is stored in them; None) or ((), error)
SinglesCallback = Callable[[Collection[int], DLedgerError | None], None]


@dataclass(frozen=True, kw_only=True)
class AppenderConfig:
    """Limits of the send path.

    Attributes:
        command_bytes_max: A log entry is closed once it has gathered this much. Larger entries
            save nothing more and delay heartbeats.
        request_bytes_max: Largest command that one request may become; at most Raft's limit.
        pending_bytes_max: Messages gathered or on their way to a majority; beyond it, appends
            are refused.
        commands_in_flight_max: Entries on their way to a majority. When reached, messages go on
            gathering, which makes entries larger exactly when the disk or network is slow.
        lanes: How much is remembered of producers that number their messages.
    """

    command_bytes_max: int = 128 * 1024
    request_bytes_max: int = 6 * 1024 * 1024
    pending_bytes_max: int = 48 * 1024 * 1024
    commands_in_flight_max: int = 64
    lanes: LaneLimits = LaneLimits()  # noqa: RUF009 - frozen

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            if name != "lanes" and value <= 0:
                raise ConfigError(f"appender.{name}", value, "must be greater than 0")
        if self.request_bytes_max > self.pending_bytes_max:
            raise ConfigError(
                "appender.request_bytes_max",
                self.request_bytes_max,
                f"must not exceed appender.pending_bytes_max ({self.pending_bytes_max})",
            )


@dataclass(frozen=True)
class AppenderStatistics:
    """Work under way."""

    pending_bytes: int
    commands_in_flight: int
    commands_waiting: int


class AppliedState(SendTable, Protocol):
    """What the appender asks of the store."""

    def queue_bounds(self, topic_id: int, queue_id: int) -> tuple[int, int]:
        """Returns first and next queue offset as applied."""
        ...

    def topic_by_id(self, topic_id: int) -> TopicConfig | None:
        """Returns the topic, None if there is none (any more)."""
        ...


class _SinglesRequest(NamedTuple):
    """Single messages, and who waits for their outcome."""

    singles: Singles
    callback: SinglesCallback
    on_committed: Callable[[], None] | None


class _Gathering:
    """One command being gathered, then proposed. Satisfies `StampedCommand`."""

    __slots__ = (
        "_owner",
        "_riders_bytes",
        "builder",
        "prefix",
        "requests",
        "riders",
        "singles",
        "size_bytes",
        "whole",
    )

    def __init__(
        self,
        owner: Appender,
        limits: LaneLimits,
        prefix: bytes = b"",
        whole: ProposalCallback | None = None,
    ) -> None:
        self._owner = owner
        self.builder = MessagesBuilder(limits)
        self.prefix = prefix  # another command, of which the messages are a part
        self.whole = whole  # called back instead of each request's own callback
        self.size_bytes = len(prefix) + self.builder.size_bytes
        self.requests: list[AppendRequest] = []
        self.singles: list[_SinglesRequest] = []
        self.riders: list[tuple[Rider, Part, int]] = []
        self._riders_bytes = attached_commands.prefix_bytes([])

    def add_singles(self, request: _SinglesRequest) -> None:
        """Adds single messages of many requests, which are called back as one."""
        self.builder.add_singles(request.singles)
        self.size_bytes = len(self.prefix) + self.builder.size_bytes
        self.singles.append(request)

    def add(self, request: AppendRequest, rider: Rider | None) -> None:
        """Adds the messages of a request."""
        self.builder.add(request.topic.topic_id, request.queue_id, request.part)
        self.size_bytes = len(self.prefix) + self.builder.size_bytes
        if rider is not None:
            self.riders.append((rider, request.part, request.topic.topic_id))
            self._riders_bytes += rider.size_bytes
            self.size_bytes += self._riders_bytes
        self.requests.append(request)

    def encode(self, body_offset: int) -> bytearray:
        """Returns the command for its place in the log; called once."""
        if not self.riders:
            start = len(self.prefix)
            messages = self._owner._encode(self.builder, body_offset + start)
            return bytearray(self.prefix) + messages if start else messages
        start = attached_commands.prefix_bytes(self.riders)
        messages = self._owner._encode(self.builder, body_offset + start)
        prefix = attached_commands.encode_prefix(self.riders, self._owner.group_ms())
        return bytearray().join((prefix, messages))

    def takes(self, rider: Rider | None) -> bool:
        """Whether a request with this rider, or with none, may join."""
        if self.whole is not None:
            return False
        if rider is None:
            return not self.riders
        return 0 < len(self.riders) < attached_commands.RIDERS_MAX


class Appender:
    """Turns messages into log entries. Satisfies `RaftListener`.

    Concurrency: the event loop only. Every accepted append is answered exactly once, provided
    that Raft calls back for every proposal.
    """

    def __init__(
        self,
        raft: RaftView,
        store: AppliedState,
        config: AppenderConfig,
        clock: Clock,
        message_ids: MessageIds | None = None,
        group_ms: Callable[[], int] | None = None,
    ) -> None:
        """Makes an appender and registers it as a listener of `raft`.

        Args:
            raft: Where commands are proposed.
            store: What has been applied.
            config: Limits.
            clock: Store timestamps.
            message_ids: Recognises messages that come again by their ids; without it none is.
            group_ms: The group clock, by which riders get old; `clock` if None.
        """
        self._raft = raft
        self._store = store
        self._config = config
        self._clock = clock
        self._serving_term: int | None = None
        # Next queue offset of queues written in this term.  Invariant: at least the store's.
        self._next_offsets: dict[tuple[int, int], int] = {}
        self._under_way = RequestsUnderWay()
        self._numbered = NumberedSends(store, self._under_way)
        self.message_ids = message_ids
        self.group_ms = group_ms or clock.wall_ms
        # Whether a consumer waits at a queue, by topic id and queue id.
        self.is_awaited: Callable[[int, int], bool] = lambda _topic_id, _queue_id: True
        self._store_timestamp_ms = 0
        self._waiting: deque[_Gathering] = deque()  # the last one may still grow
        self._gatherers: list[Callable[[], None]] = []
        self._flush_scheduled = False
        self._commands_in_flight = 0
        self._pending_bytes = 0
        raft.add_listener(self)

    @property
    def pending_bytes(self) -> int:
        """Bytes of commands gathered or on their way to a majority."""
        return self._pending_bytes

    @property
    def request_bytes_max(self) -> int:
        """Largest command that one request may become."""
        return self._config.request_bytes_max

    def statistics(self) -> AppenderStatistics:
        """Returns how much is under way."""
        return AppenderStatistics(self._pending_bytes, self._commands_in_flight, len(self._waiting))

    def append(
        self,
        topic: TopicConfig,
        queue_id: int,
        messages: Messages,
        callback: AppendCallback,
        identity: SendIdentity | None = None,
        *,
        rider: Rider | None = None,
        leave: Callable[[], None] | None = None,
    ) -> bool:
        """Takes the messages of one request; they become consecutive messages of one queue.

        Args:
            topic: As the store holds it.
            queue_id: A queue of it.
            messages: At least one. Not copied yet: they must not change until the callback.
            callback: Called once, later, with the first queue offset, the physical offset of
                each message (valid to keep) and None; or with -1, an empty list and an error,
                whose `definite` says whether the messages may still be stored.
            identity: By which a repetition of the request is known, if its producer numbers its
                messages.
            rider: What is applied together with the messages.
            leave: Sends off what the callback has answered. With it, the callback may come when
                the messages are committed, and before they are applied: it must not look for them.

        Returns:
            Whether the request repeats an earlier one. Then it is not appended, and the callback
            gets the earlier one's outcome; of what is no longer held, only the first message's
            physical offset.

        Raises, with nothing accepted and no callback to come:
            NotLeaderError: This replica does not serve as leader.
            FlowControlError: Too much is under way.
            MessageRejectedError: The request is too large for one log entry.
            StaleSequenceError: Later messages of the producer are stored already; whether this
                request is, nobody remembers.

        Durability: at the callback without error the messages are durable on a majority and,
        without `leave`, applied here.
        """
        if self._serving_term is None:
            raise NotLeaderError(self._raft.leader_id, self._raft.term)
        if identity is not None and self._repeats(
            topic.topic_id, queue_id, identity, len(messages), callback
        ):
            return True
        part = Part(topic.topic_id, messages, identity)
        size = part.command_bytes + (
            attached_commands.prefix_bytes([(rider, part, 0)]) if rider else 0
        )
        self._check_room(len(messages), size)
        gathering = self._gathering(size, rider)
        before = gathering.size_bytes
        request = AppendRequest(part, topic, queue_id, callback, leave)
        if request.lane is not None:
            self._under_way.add(request.lane, request)
        gathering.add(request, rider)
        self._pending_bytes += gathering.size_bytes - before
        self._schedule_flush()
        return False

    def knows(self, topic_id: int, queue_id: int, identity: SendIdentity) -> bool:
        """Returns whether `append` would not take a single message with this identity for new."""
        return self._numbered.knows(topic_id, queue_id, identity)

    def append_once(
        self,
        topic: TopicConfig,
        queue_id: int,
        messages: Messages,
        callback: AppendCallback,
        message_id: MessageId,
        *,
        rider: Rider | None = None,
    ) -> bool:
        """Takes a message that is known by its own id, as `append` does one of a known producer."""
        ids = self.message_ids
        if ids is None:
            return self.append(topic, queue_id, messages, callback, rider=rider)
        if self._serving_term is None:
            raise NotLeaderError(self._raft.leader_id, self._raft.term)
        if ids.repeats(message_id, callback):
            return True

        def ended(first: int, offsets: list[int], error: DLedgerError | None) -> None:
            ids.end(attempt, first, offsets, error)
            callback(first, offsets, error)

        self.append(topic, queue_id, messages, ended, rider=rider)
        attempt = ids.begin(message_id)
        return False

    def append_singles(
        self,
        singles: Singles,
        callback: SinglesCallback,
        on_committed: Callable[[], None] | None = None,
    ) -> None:
        """Takes single messages of many requests to many queues, which share one callback.

        Args:
            singles: About `command_bytes_max` in all.
            callback: Called once, later. Without an error `singles` holds their places, but for
                those in topics that had been deleted. It must not raise.
            on_committed: May be called once before: when the messages are committed, all of them
                will be stored at the places that `singles` holds, and they are not applied yet.

        Raises, with nothing accepted and no callback to come: as `append`.

        Durability: as `append`.
        """
        if self._serving_term is None:
            raise NotLeaderError(self._raft.leader_id, self._raft.term)
        size = singles.size_bytes + len(singles.runs) * RUN.size
        self._check_room(len(singles.messages), size)
        gathering = self._gathering(size, None)
        before = gathering.size_bytes
        gathering.add_singles(_SinglesRequest(singles, callback, on_committed))
        self._pending_bytes += gathering.size_bytes - before
        self._schedule_flush()

    def before_flush(self, hand_over: Callable[[], None]) -> None:
        """Calls this once before the messages of this turn are proposed.

        For those who gather messages themselves while requests come in, to append them then.
        """
        self._gatherers.append(hand_over)
        self._schedule_flush()

    def _gathering(self, size: int, rider: Rider | None) -> _Gathering:
        """Returns the command that so many bytes of messages join."""
        gathering = self._waiting[-1] if self._waiting else None
        if (
            gathering is None
            or gathering.size_bytes + size > self._config.command_bytes_max
            or not gathering.takes(rider)
        ):
            gathering = _Gathering(self, self._config.lanes)
            self._waiting.append(gathering)
            self._pending_bytes += gathering.size_bytes
        return gathering

    def _check_room(self, count: int, size: int) -> None:
        """Raises what `append` says if so many messages of this size cannot be taken now."""
        config = self._config
        if size > config.request_bytes_max:
            raise MessageRejectedError(
                f"{count} messages with their index make {size} bytes, more than the "
                f"{config.request_bytes_max} that one request may have"
            )
        if self._pending_bytes + size > config.pending_bytes_max:
            raise FlowControlError(
                f"limits.pending_bytes_max = {config.pending_bytes_max} is reached: "
                f"{self._pending_bytes} bytes wait for a majority"
            )

    def append_within(
        self,
        prefix: bytes,
        items: Sequence[tuple[TopicConfig, int, Sequence[EncodedMessage]]],
        callback: ProposalCallback,
    ) -> None:
        """Proposes messages as part of another command: an entry of its own.

        Args:
            prefix: What stands before the MESSAGES command in the entry.
            items: Topic, queue id and messages.
            callback: Called once, later, with the command's result or an error.

        Raises, with nothing accepted and no callback to come: as `append`.

        Queue offsets are given as for `append`, when the entry gets its place. So the command
        must store all of its messages, or none ever again in the term: whoever proposes sees to
        it that the condition which the prefix sets will hold.
        """
        if self._serving_term is None:
            raise NotLeaderError(self._raft.leader_id, self._raft.term)
        gathering = _Gathering(self, self._config.lanes, prefix, callback)
        for topic, queue_id, messages in items:
            part = Part(topic.topic_id, messages)
            gathering.add(AppendRequest(part, topic, queue_id, _nothing), None)
        size = gathering.size_bytes
        self._check_room(sum(len(messages) for _, _, messages in items), size)
        self._waiting.append(gathering)
        self._pending_bytes += size
        self._schedule_flush()

    # --- leadership -------------------------------------------------------------------------

    def on_serving(self, term: int) -> None:
        """Begins to accept messages; queue offsets go on from what the store has applied."""
        self._fail_waiting()
        self._next_offsets.clear()
        self._under_way.clear()
        if self.message_ids is not None:
            self.message_ids.begin_term()
        self._store_timestamp_ms = 0
        self._serving_term = term

    def on_stopped_serving(self) -> None:
        """Refuses messages; those not proposed yet are answered as certainly not stored."""
        self._serving_term = None
        self._next_offsets.clear()
        self._fail_waiting()
        self._under_way.clear()

    def on_leader_changed(self, leader_id: str | None, term: int) -> None:
        """Does nothing: what counts is whether this replica serves."""

    def _repeats(
        self,
        topic_id: int,
        queue_id: int,
        identity: SendIdentity,
        count: int,
        callback: AppendCallback,
    ) -> bool:
        """Answers a repeated request, now or later; False if the request is new."""
        return self._numbered.repeats(topic_id, queue_id, identity, count, callback)

    # --- proposing --------------------------------------------------------------------------

    def _schedule_flush(self) -> None:
        if not self._flush_scheduled and (self._waiting or self._gatherers):
            self._flush_scheduled = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        """Proposes what has gathered, as far as the window allows."""
        gatherers, self._gatherers = self._gatherers, []
        for hand_over in gatherers:
            hand_over()
        self._flush_scheduled = False
        while self._waiting and self._commands_in_flight < self._config.commands_in_flight_max:
            self._propose(self._waiting.popleft())

    def _propose(self, gathering: _Gathering) -> None:
        self._commands_in_flight += 1

        def decided(result: object, error: DLedgerError | None) -> None:
            self._commands_in_flight -= 1
            self._pending_bytes -= gathering.size_bytes
            self._answer(gathering, result, error)
            self._schedule_flush()

        try:
            self._raft.propose(gathering, decided, partial(self._answer_early, gathering))
        except InvariantError:
            raise
        except DLedgerError as error:
            # Refused before it got a place: no queue offset was taken.
            decided(None, error)

    def _encode(self, builder: MessagesBuilder, body_offset: int) -> bytearray:
        # Without this, offsets could be given out from a store that is still behind the log,
        # and every replica would stop at an entry that does not fit.
        invariant(self._serving_term is not None, "an entry got its place while not serving")
        now = max(self._clock.wall_ms(), self._store_timestamp_ms)
        self._store_timestamp_ms = now
        return builder.encode(body_offset, now, self._take_offsets)

    def _take_offsets(self, topic_id: int, queue_id: int, count: int) -> int:
        queue = (topic_id, queue_id)
        first = self._next_offsets.get(queue)
        if first is None:
            first = self._store.queue_bounds(topic_id, queue_id)[1]
        self._next_offsets[queue] = first + count
        return first

    # --- answering --------------------------------------------------------------------------

    def _answer_early(self, gathering: _Gathering) -> bool:
        """Answers those who only want to know their messages' places, before these are applied.

        `Dispatcher` and `GrpcService` apply them before handling any request other than a send,
        so every later read sees the acknowledged messages.

        Returns:
            Whether everybody is answered, and no consumer waits for the messages.
        """
        topic, is_awaited = self._store.topic_by_id, self.is_awaited
        early = [
            request
            for request in gathering.requests
            if request.leave is not None and topic(request.topic.topic_id) is not None
        ]
        for request in early:
            request.answer(None)
        may_wait = len(early) == len(gathering.requests)
        may_wait = may_wait and gathering.whole is None and not gathering.riders
        for request in early:
            if request.leave is not None:
                request.leave()
            may_wait = may_wait and not is_awaited(request.topic.topic_id, request.queue_id)
        for singles, _, on_committed in gathering.singles:
            if on_committed is not None and all(topic(topic_id) for topic_id, _ in singles.runs):
                on_committed()
                may_wait = may_wait and not any(starmap(is_awaited, singles.runs))
            else:
                may_wait = False
        return may_wait

    def _answer(self, gathering: _Gathering, result: object, error: DLedgerError | None) -> None:
        if error is None and self.message_ids is not None:
            self.message_ids.applied()
        if gathering.whole is not None:
            if error is None:
                self._under_way.applied()
            _call_whole(gathering.whole, result, error)
            return
        missing: tuple[int, ...] = ()
        if error is None:
            invariant(
                isinstance(result, MessagesApplied), "unexpected result of messages", result=result
            )
            missing = result.missing_topic_ids  # type: ignore[attr-defined]
            self._under_way.applied()
        for request in gathering.requests:
            failure = error
            if missing and request.topic.topic_id in missing:
                failure = TopicNotFoundError(f"topic {request.topic.name} was deleted meanwhile")
            self._under_way.decided(request, failure)
            request.answer(failure)
        for singles in gathering.singles:
            singles.callback(missing, error)

    def _fail_waiting(self) -> None:
        waiting, self._waiting = self._waiting, deque()
        for gathering in waiting:
            self._pending_bytes -= gathering.size_bytes
            error = NotLeaderError(self._raft.leader_id, self._raft.term)
            self._answer(gathering, None, error)


def _call_whole(callback: ProposalCallback, result: object, error: DLedgerError | None) -> None:
    try:
        callback(result, error)
    except InvariantError:
        raise
    except Exception:
        _logger.exception("proposal callback failed")


def _nothing(first: int, offsets: list[int], error: DLedgerError | None) -> None:
    """The callback of a part of a larger command, which is called back as a whole."""
