"""Ordinary messages that come one by one and are answered one by one: those of 5.x clients.

As `short_sends` does for remoting clients, those of one turn of the event loop are one request of
the appender. `SendProcessor.send` would store the same bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import NamedTuple

from broker.append.deduplication import AppendCallback, Attempt, MessageId, MessageIds, call_back
from broker.append.validation import MessageIntake
from broker.context import BrokerContext
from broker.replicated.messages_command import EncodedMessage, Singles
from broker.send.handler import QueueChoice
from broker.send.remoting_fast_path import TURN_BYTES_MAX
from dledger.codes import Permission
from dledger.errors import (
    DLedgerError,
    InvariantError,
    PermissionDeniedError,
    TopicNotFoundError,
)
from dledger.model import TopicConfig

_WRITE = int(Permission.WRITE)


class LoneMessage(NamedTuple):
    """A message taken apart, every part of it checked.

    Attributes:
        unique_key: By which it is known.
        tag: Its tag; empty without one.
        keys: Its keys, joined by blanks.
        shard_key: What keeps it in order with others; empty without one.
        properties: All properties as they are stored, these among them.
        born_timestamp_ms: When it was made.
        body: Not compressed.
    """

    unique_key: str
    tag: str
    keys: str
    shard_key: str
    properties: str
    born_timestamp_ms: int
    body: bytes


class _Taken(NamedTuple):
    """A message whose outcome is awaited."""

    topic: TopicConfig
    attempt: Attempt
    callback: AppendCallback
    leave: Callable[[], None]
    body_bytes: int


class _Turn:
    """What one turn has brought."""

    __slots__ = ("began_s", "is_told", "messages", "places", "stored_bytes", "taken")

    def __init__(self, began_s: float) -> None:
        self.began_s = began_s
        self.is_told = False  # the senders know
        self.stored_bytes = 0
        self.taken: list[_Taken] = []
        self.places: list[tuple[int, int]] = []  # topic id, queue id
        self.messages: list[EncodedMessage] = []


class LoneSends:
    """Takes ordinary messages in. Runs on the serving leader only."""

    def __init__(
        self, context: BrokerContext, intake: MessageIntake, message_ids: MessageIds
    ) -> None:
        """Takes its parts; `message_ids` are those of the appender."""
        self._context = context
        self._intake = intake
        self._ids = message_ids
        self._queues = QueueChoice()
        self._turn: _Turn | None = None

    def take(
        self,
        topic: TopicConfig,
        message: LoneMessage,
        born_host: bytes,
        callback: AppendCallback,
        leave: Callable[[], None],
    ) -> None:
        """Takes a message that is neither delayed nor transactional.

        Args:
            topic: Where it goes.
            message: It is stored once, however often it comes.
            born_host: Packed address of the sender, of 8 bytes.
            callback: As an append's.
            leave: Sends off what the callback has answered.

        Raises:
            DLedgerError: Refused; nothing was taken.
        """
        context, body = self._context, message.body
        if not topic.permission & _WRITE:
            raise PermissionDeniedError(f"sending messages to topic {topic.name} is forbidden")
        turn = self._turn or self._begin()
        queue_id = self._queues.choose(topic, message.shard_key)
        encoded = self._intake.compose(topic.name, queue_id, message, born_host)
        if topic.attributes:
            context.quotas.send(topic, 1, len(body), turn.began_s)
        message_id = MessageId(topic.name, message.unique_key, topic.topic_id)
        if self._ids.repeats(message_id, callback):
            context.counters.deduplicated += 1
            return
        attempt = self._ids.begin(message_id)
        turn.taken.append(_Taken(topic, attempt, callback, leave, len(body)))
        turn.places.append((topic.topic_id, queue_id))
        turn.messages.append(encoded)
        turn.stored_bytes += len(encoded.stored)
        if turn.stored_bytes >= TURN_BYTES_MAX:
            self._hand_over()

    def _begin(self) -> _Turn:
        self._context.gate.check()
        turn = self._turn = _Turn(self._context.clock.monotonic())
        self._context.appender.before_flush(self._hand_over)
        return turn

    def _hand_over(self) -> None:
        """Gives the appender what was taken."""
        turn, self._turn = self._turn, None
        if turn is None or not turn.taken:
            return
        singles = Singles(turn.places, turn.messages)

        def committed() -> None:
            turn.is_told = True
            for taken, first, place in zip(
                turn.taken, singles.queue_offsets, singles.physical_offsets, strict=True
            ):
                call_back(taken.callback, first, [place], None)
            for taken in turn.taken:
                taken.leave()

        def decided(missing: Collection[int], error: DLedgerError | None) -> None:
            if error is None:
                self._count(turn, missing)
            self._answer(turn, singles, missing, error)

        try:
            self._context.appender.append_singles(singles, decided, committed)
        except InvariantError:
            raise
        except DLedgerError as refused:
            self._answer(turn, singles, (), refused)

    def _answer(
        self, turn: _Turn, singles: Singles, missing: Collection[int], error: DLedgerError | None
    ) -> None:
        """Tells everybody who does not know yet; in missing topics nothing was stored."""
        for number, (topic, attempt, callback, _, _) in enumerate(turn.taken):
            failure = error
            if topic.topic_id in missing:
                failure = TopicNotFoundError(f"topic {topic.name} was deleted meanwhile")
            first, offsets = -1, []
            if failure is None:
                first, offsets = singles.queue_offsets[number], [singles.physical_offsets[number]]
            self._ids.end(attempt, first, offsets, failure)
            if not turn.is_told:
                call_back(callback, first, offsets, failure)

    def _count(self, turn: _Turn, missing: Collection[int]) -> None:
        """Has the statistics know of what was stored."""
        took_s = self._context.clock.monotonic() - turn.began_s
        sizes: dict[str, list[int]] = {}
        for topic, _, _, _, size in turn.taken:
            if topic.topic_id not in missing:
                sizes.setdefault(topic.name, []).append(size)
        for name, each in sizes.items():
            self._context.statistics.stored(name, len(each), sum(each), took_s, requests=len(each))
