"""Storing of messages that have deduplication ids. Serving leader only.

The new messages of a request and the records of their ids share one log entry. An id is not stored
with its message: a copy of the message, such as a retry or a replayed dead letter, has no id.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby
from typing import Final, NamedTuple

from msgspec.structs import replace

from broker.append.appender import Attached
from broker.context import BrokerContext
from broker.dedup.admission import Admission, Found, Lookup
from broker.dedup.table import IdTable, digests_of
from broker.messages.half_messages import is_half
from broker.messages.retention_policy import policy_of
from broker.replicated.attached_commands import AttachedCommand
from broker.replicated.dedup_table import IDS_PER_ROW_MAX, IdRow, attached_ids
from broker.replicated.uniform_messages import UniformMessages
from broker.send.admission import SendAdmission
from broker.send.encoding import EncodedSend, Origin, SendEncoder
from dledger.codes import DEDUP_ID_PROPERTY
from dledger.dedup import ID_LENGTH_MAX, UNIQUE_KEY_BYTES_MAX, check_dedup_id
from dledger.errors import DLedgerError, MessageRejectedError, TopicNotFoundError
from dledger.message import (
    Property,
    decode_properties,
    encode_batch_element,
    encode_properties,
    get_property,
    iter_batch,
)
from dledger.message.send_rules import check_accepts_ids
from dledger.model import TopicConfig
from dledger.remoting.bodies.dedup import StoredSend
from dledger.remoting.bodies.duplicates import DroppedDuplicate
from dledger.remoting.send_codec import SendHeader
from dledger.resources import Resource

_KEYS_BYTES_MAX: Final = 256  # that are remembered of a duplicate
_KEYS: Final = Property.KEYS.encode()
_UNIQUE_KEY: Final = Property.UNIQUE_KEY.encode()


class Send:
    """The messages of a request for one queue, with their ids and, once stored, their offsets.

    Attributes:
        digests: The digest of each message's id.
        rows: The records of the new messages' ids, relative to the first of these messages.
        queue_offset, physical_offsets: The offsets of the new messages.
        is_delayed: Whether the request has `EXT_DELAYED`.
        due_ms: The due times of the new messages, if they are delayed.
    """

    def __init__(
        self,
        topic: TopicConfig,
        queue_id: int,
        origin: Origin,
        header: SendHeader,
        body: bytes,
        ids: list[bytes],
        *,
        is_delayed: bool = False,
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
        self.origin = origin
        self.is_delayed = is_delayed
        self.due_ms: Sequence[int] = ()
        self.ids = ids
        self.digests = digests_of(topic.name, ids)
        self.rows: list[IdRow] = []
        self.queue_offset = 0
        self.physical_offsets: list[int] = []


class _Prepared(NamedTuple):
    """The new messages of a `Send`, ready to be appended."""

    send: Send
    new: EncodedSend
    digests: list[bytes]


def take_ids(header: SendHeader, body: bytes) -> tuple[list[bytes], bytes]:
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
        encoder: SendEncoder,
        send_admission: SendAdmission,
        *,
        store_host: bytes,
    ) -> None:
        """Create the writer. `store_host` is the packed address used in message IDs."""
        self._context = context
        self._table = table
        self._admission = admission
        self._encoder = encoder
        self._send_admission = send_admission
        self._store_host = store_host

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
        topics = {send.topic.topic_id: send.topic for send in sends}
        self._admission.look_up(Lookup(list(topics.values()), digests, proceed, fail))

    def _check_room(self, prepared: Sequence[_Prepared], id_count: int) -> None:
        """Raise `DLedgerError` unless the log takes writes, and the table so many more ids."""
        self._context.gate.check()
        if self._admission.has_ample_room(id_count):
            return
        shares = Counter[str]()
        for send, _, digests in prepared:
            if send.origin is not Origin.PENDING_OUTPUT:
                shares[send.topic.name] += len(digests)
        is_output = all(each.send.origin.is_output for each in prepared)
        self._admission.check_capacity(id_count, shares, is_output=is_output)

    def _count_in_flight(self, prepared: Sequence[_Prepared], sign: int) -> None:
        usage = self._context.usage
        for send, _, digests in prepared:
            usage.add_in_flight(Resource.DEDUP_IDS, send.topic.name, sign * len(digests))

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
        has_room: bool = False,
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
            has_room: The log takes writes, and `Admission.has_ample_room` holds for these ids.

        Returns:
            Whether anything was appended, which takes a new message. If not, `callback` is not
            called.

        Raises:
            DLedgerError: The request was refused and nothing was appended.
        """
        context, seen = self._context, set(found)
        prepared = [each for send in sends if (each := self._prepare(send, seen, born_host))]
        digests = [digest for each in prepared for digest in each.digests]
        has_duplicates = sum(len(send.digests) for send in sends) > len(digests)
        if not prepared:
            if not is_trial:
                self._record_duplicates(sends, found)
            return False
        if not has_room:
            self._check_room(prepared, len(digests) + len(others))
        charge = self._send_admission.admit(
            [each.new for each in prepared], is_trial=is_trial, has_ids=True
        )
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
                charge.end(outcome)
                self._count_in_flight(prepared, -1)
                self._admission.end(append, outcome)
                if has_duplicates and outcome is None:
                    self._record_duplicates(sends, found)
                callback(outcome)

        items = [
            Attached(
                each.new.target,
                each.new.target_queue_id,
                each.new.messages,
                partial(appended, each),
                [*map(attached_ids, each.send.rows), *(attached if not number else ())],
                None if each.new.due_ms else flush_response,
            )
            for number, each in enumerate(prepared)
        ]
        if is_trial:
            context.appender.check_together(items)
            return False
        context.appender.append_together(items)
        append = self._admission.begin([*digests, *others])
        charge.begin()
        self._count_in_flight(prepared, 1)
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

    def _record_duplicates(self, sends: Sequence[Send], found: Found) -> None:
        """Count and remember the messages that a successful request has not stored."""
        context, now_ms = self._context, self._context.clock.wall_ms()
        stored: dict[bytes, str] = {}  # the ids of this request's new messages, by digest
        for send in sends:
            dropped = []
            for digest, dedup_id, raw in zip(
                send.digests, send.ids, _properties(send), strict=False
            ):
                unique_key = (get_property(raw, _UNIQUE_KEY) or b"")[:UNIQUE_KEY_BYTES_MAX]
                message_id = unique_key.decode(errors="replace")
                original_id = found[digest].unique_key if digest in found else stored.get(digest)
                if original_id is None:
                    stored[digest] = message_id
                    continue
                duplicate = DroppedDuplicate(
                    topic=send.topic.name,
                    dedup_id=dedup_id.decode(errors="replace")[:ID_LENGTH_MAX],
                    message_id=message_id,
                    keys=_first_keys(raw),
                    original_id=original_id,
                    dropped_ms=now_ms,
                )
                dropped.append(duplicate)
            context.counters.deduplicated += len(dropped)
            context.duplicates.add(send.topic.name, dropped)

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
        send.topic = topic
        new = self._encoder.encode(
            topic,
            send.queue_id,
            send.origin,
            send.header,
            body,
            born_host,
            is_delayed=send.is_delayed,
        )
        if new.count != len(digests) or new.encoded.has_dedup_id:
            raise MessageRejectedError("each message must have exactly one deduplication id")
        send.rows, send.due_ms = self._rows(send, new, digests), new.due_ms
        return _Prepared(send, new, digests)

    def _rows(self, send: Send, new: EncodedSend, digests: list[bytes]) -> list[IdRow]:
        messages = new.encoded.messages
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
        for part, deliver_ms in _row_parts(new):
            row = IdRow(
                send.topic.topic_id,
                send.queue_id,
                policy_of(send.topic).dedup_window_ms,
                b"".join(digests[part]),
                part.start,
                position,
                tuple(sizes[part]),
                b"\x02".join(keys[part]),
                self._store_host,
                deliver_ms,
            )
            rows.append(row)
            position += sum(row.sizes)
        return rows


def _properties(send: Send) -> Iterator[bytes]:
    """Yield the properties of each message. A batch of duplicates only has not been validated."""
    if not send.header.batch:
        yield send.header.properties.encode(errors="replace")
        return
    with suppress(MessageRejectedError):
        yield from (raw for _, _, raw in iter_batch(send.body))


def _first_keys(properties: bytes) -> tuple[str, ...]:
    keys = get_property(properties, _KEYS) or b""
    if len(keys) > _KEYS_BYTES_MAX:
        keys = keys[: _KEYS_BYTES_MAX + 1].rpartition(b" ")[0]
    return tuple(keys.decode(errors="replace").split())


def _row_parts(new: EncodedSend) -> Iterator[tuple[slice, int]]:
    """Yield the messages of each row of ids, and the due time that they share or 0."""
    runs = [(due_ms, len(list(run))) for due_ms, run in groupby(new.due_ms)] or [(0, new.count)]
    stop = 0
    for due_ms, count in runs:
        start, stop = stop, stop + count
        for first in range(start, stop, IDS_PER_ROW_MAX):
            yield slice(first, min(first + IDS_PER_ROW_MAX, stop)), due_ms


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
