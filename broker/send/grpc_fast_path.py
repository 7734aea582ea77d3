"""Fast path for single ordinary messages from gRPC (5.x) clients.

As in `remoting_fast_path`, all messages received in one iteration of the event loop become one
appender request. The stored bytes are the same as with `SendHandlers.send`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import NamedTuple

from broker.append.deduplication import (
    AppendCallback,
    Attempt,
    MessageId,
    MessageIdDeduplicator,
    call_back,
)
from broker.append.validation import MessageEncoder
from broker.context import BrokerContext
from broker.replicated.messages_command import SingleMessages
from broker.send.batcher import BATCH_BYTES_MAX, SendBatch, SendBatcher
from broker.send.handler import QueueChoice
from dledger.errors import (
    DLedgerError,
    TopicNotFoundError,
)
from dledger.model import TopicConfig


class SingleMessage(NamedTuple):
    """The validated fields of one message.

    Attributes:
        unique_key: The message ID chosen by the client.
        tag: Empty if the message has no tag.
        keys: The message keys, separated by spaces.
        shard_key: The key that orders related messages. Empty if there is none.
        properties: All properties in stored form, including the fields above.
        born_timestamp_ms: The time at which the producer created the message.
        body: The uncompressed body.
    """

    unique_key: str
    tag: str
    keys: str
    shard_key: str
    properties: str
    born_timestamp_ms: int
    body: bytes


class _PendingSend(NamedTuple):
    """A send that is waiting for its outcome."""

    topic: TopicConfig
    attempt: Attempt
    callback: AppendCallback
    flush_response: Callable[[], None]
    body_bytes: int


class _Batch(SendBatch):
    """The gRPC sends received in one iteration of the event loop."""

    __slots__ = ("sends",)

    def __init__(self, began_s: float) -> None:
        super().__init__(began_s)
        self.sends: list[_PendingSend] = []


class GrpcFastPath(SendBatcher[_Batch]):
    """Batcher of single gRPC sends. Runs on the serving leader only."""

    def __init__(
        self, context: BrokerContext, encoder: MessageEncoder, message_ids: MessageIdDeduplicator
    ) -> None:
        """`message_ids` is the deduplication table, which must be shared with the appender."""
        super().__init__(context, _Batch)
        self._encoder = encoder
        self._ids = message_ids
        self._queues = QueueChoice(context.topic_orders)

    def take(
        self,
        topic: TopicConfig,
        message: SingleMessage,
        born_host: bytes,
        callback: AppendCallback,
        flush_response: Callable[[], None],
    ) -> None:
        """Add a message that is neither delayed nor transactional to the open batch.

        Args:
            topic: The destination, for which `has_rules` must be false.
            message: The message. Retries are deduplicated by its unique key.
            born_host: The packed address of the sender (8 bytes).
            callback: Called with the outcome, as by `Appender.append`.
            flush_response: Flushes the response that `callback` wrote.

        Raises:
            DLedgerError: The send was refused and nothing was added.
        """
        context, body = self._context, message.body
        batch = self._batch
        if batch is None:
            context.gate.check_new_data()
            batch = self._open_batch()
        queue_id = self._queues.choose(topic, message.shard_key)
        encoded = self._encoder.compose(topic.name, queue_id, message, born_host)
        message_id = MessageId(topic.name, message.unique_key, topic.topic_id)
        if self._ids.deduplicate(message_id, callback):
            context.counters.deduplicated += 1
            return
        attempt = self._ids.begin(message_id)
        batch.sends.append(_PendingSend(topic, attempt, callback, flush_response, len(body)))
        batch.queues.append((topic.topic_id, queue_id))
        batch.messages.append(encoded)
        batch.stored_bytes += len(encoded.stored)
        if batch.stored_bytes >= BATCH_BYTES_MAX:
            self.flush()

    def _on_committed(self, batch: _Batch, singles: SingleMessages) -> None:
        batch.has_responded = True
        for send, first, physical_offset in zip(
            batch.sends, singles.queue_offsets, singles.physical_offsets, strict=True
        ):
            call_back(send.callback, first, [physical_offset], None)
        for send in batch.sends:
            send.flush_response()

    def _on_outcome(
        self,
        batch: _Batch,
        singles: SingleMessages,
        missing: Collection[int],
        error: DLedgerError | None,
    ) -> None:
        if error is None:
            self._count(batch, missing)
        for number, (topic, attempt, callback, _, _) in enumerate(batch.sends):
            failure = error
            if topic.topic_id in missing:
                failure = TopicNotFoundError(f"topic {topic.name} was deleted during the send")
            first, offsets = -1, []
            if failure is None:
                first, offsets = singles.queue_offsets[number], [singles.physical_offsets[number]]
            self._ids.end(attempt, first, offsets, failure)
            if not batch.has_responded:
                call_back(callback, first, offsets, failure)

    def _count(self, batch: _Batch, missing: Collection[int]) -> None:
        """Record the stored messages in the statistics."""
        took_s = self._context.clock.monotonic() - batch.began_s
        sizes: dict[str, list[int]] = {}
        for topic, _, _, _, size in batch.sends:
            if topic.topic_id not in missing:
                sizes.setdefault(topic.name, []).append(size)
        for name, each in sizes.items():
            self._context.statistics.stored(name, len(each), sum(each), took_s, requests=len(each))
