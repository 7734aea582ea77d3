"""Storing of messages that have deduplication ids. Serving leader only.

The new messages of a request and the records of their ids share one log entry. An id is not stored
with its message: a copy of the message, such as a retry or a replayed dead letter, has no id.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from broker.append.appender import Attached
from broker.append.kept_share import DELAYED
from broker.append.validation import EncodedRequest, MessageEncoder
from broker.context import BrokerContext
from broker.dedup.admission import Admission, Found, Lookup
from broker.dedup.table import IdTable, digests_of
from broker.delays.admission import Delays, parked
from broker.messages.half_messages import is_half
from broker.messages.retention_policy import policy_of
from broker.replicated.attached_commands import AttachedCommand
from broker.replicated.dedup_table import IDS_PER_ROW_MAX, IdRow, attached_ids
from broker.replicated.uniform_messages import UniformMessages
from broker.send.admission import topic_rejection
from broker.send.backlog_limits import Backlog, BacklogLimits, was_stored
from broker.send.lite_admission import admit_lite
from broker.send.message_ttl import TtlTopics
from dledger.codes import DEDUP_ID_PROPERTY
from dledger.dedup import UNIQUE_KEY_BYTES_MAX, check_dedup_id
from dledger.errors import DLedgerError, MessageRejectedError, TopicNotFoundError
from dledger.message import (
    Property,
    decode_properties,
    encode_batch_element,
    encode_properties,
    iter_batch,
)
from dledger.message.send_rules import check_accepts_ids
from dledger.model import TopicConfig
from dledger.remoting.bodies.dedup import StoredSend
from dledger.remoting.headers import SendMessageHeader, SendMessageHeaderV2

Header = SendMessageHeader | SendMessageHeaderV2


class Send:
    """The messages of a request for one queue, with their ids and, once stored, their offsets.

    Attributes:
        is_exempt: No backlog limit refuses the send; see `broker.send.backlog_limits`.
        is_accepted: The send is a pending output, which has passed a check before.
        digests: The digest of each message's id.
        rows: The records of the new messages' ids, relative to the first of these messages.
        queue_offset, physical_offsets: The offsets of the new messages.
    """

    def __init__(
        self,
        topic: TopicConfig,
        queue_id: int,
        header: Header,
        body: bytes,
        ids: list[bytes],
        *,
        is_exempt: bool = False,
    ) -> None:
        """`header.batch` says whether `body` is a batch. The messages must not contain their ids.

        Raises:
            MessageRejectedError: The topic or the kind of message does not allow ids.
        """
        check_accepts_ids(topic.name)
        if is_half(header.sys_flag, header.properties):
            raise MessageRejectedError(
                "a transactional message must not have a deduplication id: use the outbox instead"
            )
        self.topic = topic
        self.queue_id = queue_id
        self.header = header
        self.body = body
        self.is_exempt = is_exempt
        self.is_accepted = False
        self.digests = digests_of(topic.name, ids)
        self.rows: list[IdRow] = []
        self.queue_offset = 0
        self.physical_offsets: list[int] = []


@dataclass(frozen=True, slots=True)
class _Prepared:
    """The new messages of a `Send`, ready to be appended."""

    send: Send
    encoded: EncodedRequest
    digests: list[bytes]
    target: TopicConfig  # for a delayed message, the topic in which it waits
    target_queue_id: int


def take_ids(header: Header, body: bytes) -> tuple[list[bytes], bytes]:
    """Remove the id property from a send's messages. Return the ids and the new body.

    Raises:
        MessageRejectedError: An id is invalid, or only some messages of a batch have one.
    """
    if not header.batch:
        dedup_id, raw = _take_id(header.properties.encode(errors="replace"))
        header.properties = raw.decode()
        return [dedup_id], body
    if DEDUP_ID_PROPERTY in decode_properties(header.properties.encode(errors="replace")):
        raise MessageRejectedError(f"set {DEDUP_ID_PROPERTY} on each message, not on the batch")
    ids, elements = [], []
    for flag, piece, properties in iter_batch(body):
        dedup_id, raw = _take_id(properties)
        ids.append(dedup_id)
        elements.append(encode_batch_element(piece, raw, flag))
    return ids, b"".join(elements)


def _take_id(raw: bytes) -> tuple[bytes, bytes]:
    named = decode_properties(raw)
    if DEDUP_ID_PROPERTY not in named:
        raise MessageRejectedError(
            f"only some messages of the batch have the property {DEDUP_ID_PROPERTY}: set it on all"
        )
    dedup_id = check_dedup_id(named.pop(DEDUP_ID_PROPERTY))
    return dedup_id.encode(), encode_properties(named)


class DeduplicatedSends:
    """Writer of the messages that have deduplication ids."""

    def __init__(
        self,
        context: BrokerContext,
        table: IdTable,
        admission: Admission,
        encoder: MessageEncoder,
        delays: Delays,
        backlogs: BacklogLimits,
        ttl_topics: TtlTopics,
        *,
        store_host: bytes,
    ) -> None:
        """Create the writer. `store_host` is the packed address used in message IDs."""
        self._context = context
        self._table = table
        self._admission = admission
        self._encoder = encoder
        self._delays = delays
        self._store_host = store_host
        self._backlogs = backlogs
        self._ttl_topics = ttl_topics

    def look_up(
        self,
        sends: Sequence[Send],
        proceed: Callable[[Found], None],
        fail: Callable[[DLedgerError], None],
        others: Sequence[bytes] = (),
    ) -> None:
        """Find the duplicates among the messages, and the digests in `others`. See `Lookup`.

        Raises:
            MessageRejectedError: The broker group's feature level is too low.
        """
        self._admission.check_level()
        digests = [*others]
        for send in sends:
            digests += send.digests
        self._admission.look_up(Lookup([send.topic for send in sends], digests, proceed, fail))

    def append(
        self,
        sends: Sequence[Send],
        found: Found,
        born_host: bytes,
        callback: Callable[[DLedgerError | None], None],
        *,
        attached: Sequence[AttachedCommand] = (),
        others: Sequence[bytes] = (),
        flush_response: Callable[[], None] | None = None,
        is_trial: bool = False,
        is_output: bool = False,
    ) -> bool:
        """Append the new messages in one log entry. Call from the `proceed` of `look_up`.

        Args:
            sends: The messages.
            found: The ids that are not new.
            born_host: The packed address of the sender.
            callback: Receives None once the entry is committed, or else the error.
            attached: Further commands for the entry.
            others: The digests that `attached` records.
            flush_response: As for `Appender.append`.
            is_trial: Apply every rule, but append nothing.
            is_output: The messages are the outputs of a consumer; see `broker.append.kept_share`.

        Returns:
            Whether anything was appended, which takes a new message. If not, `callback` is not
            called.

        Raises:
            DLedgerError: The request was rejected and nothing was appended.
        """
        context, seen = self._context, set(found)
        prepared = [each for send in sends if (each := self._prepare(send, seen, born_host))]
        digests = [digest for each in prepared for digest in each.digests]
        if not is_trial:
            context.counters.deduplicated += sum(len(send.digests) for send in sends) - len(digests)
        if not prepared:
            return False
        context.gate.check()
        self._admission.check_capacity(len(digests) + len(others))
        backlogs, costs = self._check_limits(prepared, is_output=is_output)
        errors: list[DLedgerError | None] = []
        began_s = context.clock.monotonic()

        def appended(
            each: _Prepared, first: int, offsets: list[int], error: DLedgerError | None
        ) -> None:
            send = each.send
            send.queue_offset, send.physical_offsets = first, offsets
            if error is None:
                took_s = context.clock.monotonic() - began_s
                context.statistics.stored(send.topic.name, len(offsets), len(send.body), took_s)
            errors.append(error)
            if len(errors) == len(prepared):
                outcome = _outcome(errors)
                for backlog, count, size_bytes in backlogs:
                    backlog.end_send(count, size_bytes, is_stored=was_stored(outcome))
                self._admission.end(append, outcome)
                callback(outcome)

        items = [
            Attached(
                each.target,
                each.target_queue_id,
                each.encoded.messages,
                partial(appended, each),
                [*map(attached_ids, each.send.rows), *(attached if not number else ())],
                flush_response if each.target is each.send.topic else None,
            )
            for number, each in enumerate(prepared)
        ]
        if is_trial:
            context.appender.check_together(items)
            return False
        for each in prepared:
            if each.encoded.has_ttl:
                self._ttl_topics.mark(each.send.topic)
        context.appender.append_together(items)
        append = self._admission.begin([*digests, *others])
        for backlog, count, size_bytes in backlogs:
            backlog.begin_send(count, size_bytes)
        for topic, count, size_bytes in costs:
            context.quotas.charge_send(topic, count, size_bytes, context.clock.monotonic())
        return True

    def results(self, sends: Sequence[Send], found: Found) -> list[StoredSend]:
        """Return the location of every message, after `append` has succeeded."""
        known, results = dict(found), []
        for send in sends:
            new = self._stored(send)
            for digest in send.digests:
                if digest in known:
                    results.append(known[digest])
                else:
                    results.append(next(new))
                    known[digest] = replace(results[-1], is_duplicate=True)
        return results

    def _stored(self, send: Send) -> Iterator[StoredSend]:
        for relative in send.rows:
            row = replace(
                relative,
                queue_offset=send.queue_offset + relative.queue_offset,
                physical_offset=send.physical_offsets[relative.queue_offset],
            )
            numbers = range(row.count)
            yield from self._table.stored_sends(send.topic.name, row, numbers, is_duplicate=False)

    def _prepare(self, send: Send, seen: set[bytes], born_host: bytes) -> _Prepared | None:
        """Encode the messages whose ids are not in `seen`, and add these ids to it."""
        digests, body = _new_messages(send, seen)
        if not digests:
            return None
        # The topic may have changed while the request waited for peers.
        topic = self._context.store.topic_by_id(send.topic.topic_id)
        if topic is None:
            raise TopicNotFoundError(f"topic {send.topic.name} was deleted meanwhile")
        if rejection := topic_rejection(topic.name, topic, self._context):
            raise rejection
        send.topic = topic
        header, parking = send.header, None
        batch = body if header.batch else b""
        is_limited = not send.is_accepted
        admit_lite(self._context, topic, header.properties, batch, is_limited=is_limited)
        target, target_queue_id = topic, send.queue_id
        if not header.batch:
            parking = self._delays.plan(
                header.properties, topic=topic.name, queue_id=send.queue_id, is_limited=is_limited
            )
        if parking is not None:
            target, target_queue_id = self._delays.topic_of(parking), parking.queue_id
            header = replace(header, properties=parking.properties)
        encoded = self._encoder.encode(
            header,
            body,
            topic=target.name,
            queue_id=target_queue_id,
            born_host=born_host,
            is_batch=header.batch,
        )
        if len(encoded.messages) != len(digests) or encoded.has_dedup_id:
            raise MessageRejectedError("each message must have exactly one deduplication id")
        send.rows = self._rows(send, encoded, digests, parking.deliver_ms if parking else 0)
        if parking is not None:
            encoded = parked(encoded, parking)._replace(has_ttl=encoded.has_ttl)
        return _Prepared(send, encoded, digests, target, target_queue_id)

    def _rows(
        self, send: Send, encoded: EncodedRequest, digests: list[bytes], deliver_ms: int
    ) -> list[IdRow]:
        messages = encoded.messages
        if isinstance(messages, UniformMessages):
            keys, sizes = messages.unique_keys, messages.sizes
        else:
            keys = [message.unique_key for message in messages]
            sizes = [len(message.stored) for message in messages]
        if max(map(len, keys)) > UNIQUE_KEY_BYTES_MAX:
            raise MessageRejectedError(
                f"a message with a deduplication id must have a {Property.UNIQUE_KEY} of at most "
                f"{UNIQUE_KEY_BYTES_MAX} bytes"
            )
        rows, position = [], 0
        for first in range(0, len(digests), IDS_PER_ROW_MAX):
            part = slice(first, first + IDS_PER_ROW_MAX)
            row = IdRow(
                send.topic.topic_id,
                send.queue_id,
                policy_of(send.topic).dedup_window_ms,
                b"".join(digests[part]),
                first,
                position,
                tuple(sizes[part]),
                b"\x02".join(keys[part]),
                self._store_host,
                deliver_ms,
            )
            rows.append(row)
            position += sum(row.sizes)
        return rows

    def _check_limits(
        self, prepared: list[_Prepared], *, is_output: bool
    ) -> tuple[list[tuple[Backlog, int, int]], list[tuple[TopicConfig, int, int]]]:
        """Check backlog limits and quotas. Return the count and size that each is to be charged."""
        by_topic: dict[int, list[_Prepared]] = defaultdict(list)
        for each in prepared:
            if each.target is not each.send.topic and not each.send.is_accepted:
                self._context.gate.check_kept_data(
                    DELAYED, each.send.topic.name, is_output=is_output
                )
            if each.send.topic.attributes:
                by_topic[each.send.topic.topic_id].append(each)
        backlogs, costs = [], []
        for parts in by_topic.values():
            topic = parts[0].send.topic
            is_exempt = all(each.send.is_exempt or each.send.is_accepted for each in parts)
            stored = (message for each in parts for message in each.encoded.stored())
            backlog = self._backlogs.check(
                topic, *_size(parts), stored=stored, is_output=is_output, is_exempt=is_exempt
            )
            body_bytes = sum(
                len(each.send.body) * len(each.digests) // len(each.send.digests) for each in parts
            )
            costs.append((topic, _size(parts)[0], body_bytes))
            self._context.quotas.check_send(*costs[-1], self._context.clock.monotonic())
            if backlog is not None:  # a delayed message counts when it is due
                backlogs.append((backlog, *_size([p for p in parts if p.target is p.send.topic])))
        return backlogs, costs


def _size(parts: list[_Prepared]) -> tuple[int, int]:
    """Return the number and the stored size of the messages."""
    return sum(len(each.digests) for each in parts), sum(each.encoded.size_bytes for each in parts)


def _new_messages(send: Send, seen: set[bytes]) -> tuple[list[bytes], bytes]:
    """Return the digests and the body of the messages whose ids are not in `seen`, and add them."""
    own = set(send.digests)
    if len(own) == len(send.digests) and seen.isdisjoint(own):
        seen |= own
        return send.digests, send.body
    if own <= seen:
        return [], b""
    elements = list(iter_batch(send.body)) if send.header.batch else []
    if len(elements) != len(send.digests):
        raise MessageRejectedError("each message must have exactly one deduplication id")
    new: dict[bytes, bytes] = {}
    for digest, (flag, body, properties) in zip(send.digests, elements, strict=True):
        if digest not in seen:
            seen.add(digest)
            new[digest] = encode_batch_element(body, properties, flag)
    return list(new), b"".join(new.values())


def _outcome(errors: list[DLedgerError | None]) -> DLedgerError | None:
    """Return the outcome of a log entry, whose messages differ only if a topic was deleted."""
    error = next(filter(None, errors), None)
    if error is not None and None in errors:
        return DLedgerError(f"the messages for the other topics were stored, but {error}")
    return error
