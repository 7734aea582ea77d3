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
from broker.replicated.messages_command import Singles
from broker.send.batcher import BATCH_BYTES_MAX, SendBatch, SendBatcher
from broker.send.handler import QueueChoice
from dledger.errors import (
    DLedgerError,
    TopicNotFoundError,
)
from dledger.model import TopicConfig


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


class _Batch(SendBatch):
    """What one turn has brought."""

    __slots__ = ("taken",)

    def __init__(self, began_s: float) -> None:
        super().__init__(began_s)
        self.taken: list[_Taken] = []


class LoneSends(SendBatcher[_Batch]):
    """Takes ordinary messages in. Runs on the serving leader only."""

    def __init__(
        self, context: BrokerContext, intake: MessageIntake, message_ids: MessageIds
    ) -> None:
        """Takes its parts; `message_ids` are those of the appender."""
        super().__init__(context, _Batch)
        self._intake = intake
        self._ids = message_ids
        self._queues = QueueChoice()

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
            topic: The destination, for which `allows_fast_path` must be true.
            message: It is stored once, however often it comes.
            born_host: Packed address of the sender, of 8 bytes.
            callback: As an append's.
            leave: Sends off what the callback has answered.

        Raises:
            DLedgerError: Refused; nothing was taken.
        """
        context, body = self._context, message.body
        batch = self._batch
        if batch is None:
            context.gate.check()
            batch = self._open_batch()
        queue_id = self._queues.choose(topic, message.shard_key)
        encoded = self._intake.compose(topic.name, queue_id, message, born_host)
        if topic.attributes:
            context.quotas.send(topic, 1, len(body), batch.began_s)
        message_id = MessageId(topic.name, message.unique_key, topic.topic_id)
        if self._ids.repeats(message_id, callback):
            context.counters.deduplicated += 1
            return
        attempt = self._ids.begin(message_id)
        batch.taken.append(_Taken(topic, attempt, callback, leave, len(body)))
        batch.places.append((topic.topic_id, queue_id))
        batch.messages.append(encoded)
        batch.stored_bytes += len(encoded.stored)
        if batch.stored_bytes >= BATCH_BYTES_MAX:
            self.flush()

    def _on_committed(self, batch: _Batch, singles: Singles) -> None:
        batch.is_answered = True
        for taken, first, place in zip(
            batch.taken, singles.queue_offsets, singles.physical_offsets, strict=True
        ):
            call_back(taken.callback, first, [place], None)
        for taken in batch.taken:
            taken.leave()

    def _on_outcome(
        self, batch: _Batch, singles: Singles, missing: Collection[int], error: DLedgerError | None
    ) -> None:
        if error is None:
            self._count(batch, missing)
        for number, (topic, attempt, callback, _, _) in enumerate(batch.taken):
            failure = error
            if topic.topic_id in missing:
                failure = TopicNotFoundError(f"topic {topic.name} was deleted meanwhile")
            first, offsets = -1, []
            if failure is None:
                first, offsets = singles.queue_offsets[number], [singles.physical_offsets[number]]
            self._ids.end(attempt, first, offsets, failure)
            if not batch.is_answered:
                call_back(callback, first, offsets, failure)

    def _count(self, batch: _Batch, missing: Collection[int]) -> None:
        """Has the statistics know of what was stored."""
        took_s = self._context.clock.monotonic() - batch.began_s
        sizes: dict[str, list[int]] = {}
        for topic, _, _, _, size in batch.taken:
            if topic.topic_id not in missing:
                sizes.setdefault(topic.name, []).append(size)
        for name, each in sizes.items():
            self._context.statistics.stored(name, len(each), sum(each), took_s, requests=len(each))
