"""Fast path for single ordinary messages from remoting clients.

Most sends carry one message that is neither delayed nor transactional, for a queue that exists.
These skip the per-request command object, proposal part and callback. All such sends of one loop
iteration, across connections and queues, become one appender request, and each connection's
responses are written together.

Every other send, including every send that would be refused, goes to `SendHandlers.send`. A
property test checks that both routes store the same bytes and send the same responses.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Mapping
from types import MappingProxyType

from broker.append.validation import REGION, MessageEncoder
from broker.context import BrokerContext
from broker.messages.half_messages import TRANSACTION_BITS
from broker.replicated.messages_command import SingleMessages
from broker.send.admission import has_rules
from broker.send.batcher import BATCH_BYTES_MAX, SendBatch, SendBatcher
from broker.send.team_admission import needs_admission
from dledger.errors import (
    DLedgerError,
    InvalidParameterError,
    TopicNotFoundError,
)
from dledger.message import StoredTemplate, pack_host
from dledger.model import TopicConfig
from dledger.remoting.commands import Command, Frame, decode_command
from dledger.remoting.send_codec import SendResponseEncoder, decode_send, may_be_send
from dledger.remoting.server import Connection

RESPONSE_FIELDS: Mapping[str, str] = MappingProxyType(
    {"MSG_REGION": REGION, "TRACE_ON": "true"}  # included in every send response
)
_DESTINATIONS_MAX = 1024
_BORN_HOST = "born_host"
_UNKNOWN_HOST = bytes(8)

Fail = Callable[[Connection, Command, DLedgerError], None]


class _Destination:
    """Cached data shared by the sends to one topic."""

    __slots__ = ("queue_count", "template", "topic", "topic_id")

    def __init__(self, topic: TopicConfig, template: StoredTemplate) -> None:
        self.topic = topic
        self.topic_id = topic.topic_id
        self.template = template
        self.queue_count = topic.queue_count


class _Batch(SendBatch):
    """Sends from all connections that await their responses, in order of arrival."""

    __slots__ = ("frames", "opaques", "shares", "topics")

    def __init__(self, began_s: float) -> None:
        super().__init__(began_s)
        self.topics: dict[int, str] = {}  # topic names by ID
        # One item per send.
        self.frames: list[Frame] = []
        self.opaques: list[int] = []
        # Consecutive sends by connection: (connection, send count, total body bytes).
        self.shares: list[tuple[Connection, int, int]] = []


class RemotingFastPath(SendBatcher[_Batch]):
    """Fast path that stores single-message sends from remoting clients in batches.

    It handles sends that are neither delayed nor transactional. All such sends of one event loop
    iteration become one append request. Leader only.
    """

    def __init__(
        self, context: BrokerContext, encoder: MessageEncoder, *, store_host: bytes, fail: Fail
    ) -> None:
        """Create the fast path.

        `store_host` is the packed address used in message IDs. `fail` responds to or redirects a
        request that fails after it joined a batch.
        """
        super().__init__(context, _Batch)
        self._encoder = encoder
        self._fail = fail
        self._responses = SendResponseEncoder(store_host.hex().upper(), RESPONSE_FIELDS)
        self._destinations: dict[tuple[str, int], _Destination] = {}
        self._batch_bytes_max = min(BATCH_BYTES_MAX, context.appender.request_bytes_max // 2)

    def take(self, connection: Connection, frames: deque[Frame]) -> bool:
        """Move eligible sends from the head of `frames` to the open batch, up to its capacity.

        The batch is flushed at the end of the loop iteration. The responses follow when the
        messages are committed.

        Returns:
            Whether at least one send was taken.
        """
        if not may_be_send(frames[0]) or self._context.fence.refuses_sends:
            return False
        try:
            self._context.gate.check_new_data()
        except DLedgerError:
            return False
        batch = self._batch or self._open_batch()
        capacity, bytes_left = connection.capacity()
        host = peer_host(connection)
        taken, destinations, authorizer = batch.frames, self._destinations, self._context.authorizer
        opaques, queues, messages = batch.opaques, batch.queues, batch.messages
        plain, topic_of = self._encoder.plain, self._context.store.topic
        first = number = len(taken)
        last = None
        size, stored_bytes = 0, batch.stored_bytes
        body_max, stored_max = self._batch_bytes_max // 4, self._batch_bytes_max
        while frames and number - first < capacity and stored_bytes < stored_max:
            frame = frames[0]
            body = frame.body
            request = decode_send(frame)
            if request is None or len(body) > body_max or size + len(body) > bytes_left:
                break
            opaque, header = request
            name, queue_id = header.topic, header.queue_id
            to = destinations.get((name, header.sys_flag))
            if to is None or to.topic is not topic_of(name):
                to = self._destination(name, header.sys_flag)
            if (
                to is None
                or not 0 <= queue_id < to.queue_count
                or header.reconsume_times
                or header.producer_id
                or (to is not last and needs_admission(self._context, name))
                or (authorizer is not None and not authorizer.may_send(connection, frame, name))
            ):
                break
            message = plain(to.template, host, header, body)
            if message is None:
                break
            taken.append(frames.popleft())
            if to is not last:
                last = to
                batch.topics[to.topic_id] = name
            opaques.append(opaque)
            queues.append((to.topic_id, queue_id))
            messages.append(message)
            number += 1
            size += len(body)
            stored_bytes += len(message.stored)
        if number == first:
            return False
        self._context.scheduler.assign(
            connection,
            last.topic.name if last else "",
            lambda: connection.inflight > 0 and not connection.is_closing,
        )
        self._context.scheduler.charge(2 * (number - first))
        batch.shares.append((connection, number - first, size))
        batch.stored_bytes = stored_bytes
        connection.add_inflight(number - first, size)
        if stored_bytes >= stored_max:
            self.flush()
        return True

    def _on_committed(self, batch: _Batch, singles: SingleMessages) -> None:
        batch.has_responded = True
        self._respond(batch, singles, ())
        for connection, _, _ in batch.shares:
            connection.flush()

    def _on_outcome(
        self,
        batch: _Batch,
        singles: SingleMessages,
        missing: Collection[int],
        error: DLedgerError | None,
    ) -> None:
        if batch.has_responded:
            return
        if error is not None:
            self._reply(batch, [], dict.fromkeys(range(len(batch.frames)), error))
        else:
            self._respond(batch, singles, missing)

    def _destination(self, name: str, sys_flag: int) -> _Destination | None:
        """Return a topic's cached send data, or None if the fast path cannot handle the send."""
        topic = self._context.store.topic(name)
        if topic is None or has_rules(topic, self._context) or sys_flag & TRANSACTION_BITS:
            return None
        try:
            template = self._encoder.template(name, sys_flag)
        except DLedgerError:
            return None
        if len(self._destinations) >= _DESTINATIONS_MAX:
            self._destinations.clear()
        destination = self._destinations[name, sys_flag] = _Destination(topic, template)
        return destination

    def _respond(self, batch: _Batch, singles: SingleMessages, missing: Collection[int]) -> None:
        """Respond with each message's offsets, or with an error if its topic is in `missing`."""
        took_s = self._context.clock.monotonic() - batch.began_s
        topics = batch.topics
        counts, sizes = dict.fromkeys(topics, 0), dict.fromkeys(topics, 0)
        for (topic_id, _), frame in zip(batch.queues, batch.frames, strict=True):
            counts[topic_id] += 1
            sizes[topic_id] += len(frame.body)
        refused: dict[int, DLedgerError] = {}
        for topic_id, name in topics.items():
            if topic_id in missing:
                gone = TopicNotFoundError(f"topic {name} was deleted during the send")
                for number, (at, _) in enumerate(batch.queues):
                    if at == topic_id:
                        refused[number] = gone
            else:
                count, size = counts[topic_id], sizes[topic_id]
                self._context.statistics.stored(name, count, size, took_s, requests=count)
        base, offsets = self._context.numbering.base, singles.queue_offsets
        responses = self._responses.encode(
            batch.opaques,
            [queue_id for _, queue_id in batch.queues],
            [base + each for each in offsets] if base else offsets,
            singles.physical_offsets,
            [message.unique_key for message in batch.messages],
        )
        self._reply(batch, responses, refused)

    def _reply(
        self, batch: _Batch, responses: list[bytes], refused: dict[int, DLedgerError]
    ) -> None:
        """Write each connection's successful responses together and fail the other sends."""
        stop = 0
        for connection, count, size in batch.shares:
            start, stop = stop, stop + count
            share = responses[start:stop]
            if refused:
                share = []
                for number in range(start, stop):
                    frame, error = batch.frames[number], refused.get(number)
                    if error is None:
                        share.append(responses[number])
                    else:
                        size -= len(frame.body)
                        self._fail(connection, decode_command(frame), error)
            if share:
                connection.reply_batch(b"".join(share), len(share), size)


def peer_host(connection: Connection) -> bytes:
    """Return the packed address of a connection's peer."""
    known = connection.context.get(_BORN_HOST)
    if isinstance(known, bytes):
        return known
    packed = packed_host(connection.peer_host, str(connection.peer_port))
    connection.context[_BORN_HOST] = packed
    return packed


def packed_host(ip: str, port: str) -> bytes:
    """Return an address in the 8-byte form used in stored messages.

    IPv6 and malformed addresses become the unspecified IPv4 address, because several clients can
    decode only IPv4.
    """
    try:
        packed = pack_host(ip, int(port))
    except InvalidParameterError, ValueError:
        return _UNKNOWN_HOST
    return packed if len(packed) == 8 else _UNKNOWN_HOST
