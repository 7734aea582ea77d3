"""Storing of messages that have deduplication ids. Serving leader only.

The new messages of a request and the records of their ids share one log entry. An id is not stored
with its message: a copy of the message, such as a retry or a replayed dead letter, has no id.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby
from typing import Final

from msgspec.structs import replace

from broker.append.appender import Attached
from broker.context import BrokerContext
from broker.dedup.admission import Admission, Found, Lookup
from broker.dedup.table import digests_of
from broker.messages.half_messages import is_half
from broker.messages.retention_policy import policy_of
from broker.replicated.attached_commands import AttachedCommand
from broker.replicated.dedup_table import IDS_PER_ROW_MAX, IdRow, attached_ids
from broker.replicated.uniform_messages import UniformMessages
from broker.send.admission import SendAdmission
from broker.send.encoding import EncodedSend, Origin, SendEncoder
from dledger.codes import DEDUP_ID_PROPERTY
from dledger.dedup import DIGEST_ID_PREFIX, ID_LENGTH_MAX, UNIQUE_KEY_BYTES_MAX, check_dedup_id
from dledger.errors import DLedgerError, MessageRejectedError, TopicNotFoundError
from dledger.message import (
    Property,
    RecallHandle,
    decode_properties,
    encode_batch_element,
    encode_properties,
    get_property,
    iter_batch,
    offset_message_id,
)
from dledger.message.send_rules import check_accepts_ids
from dledger.model import TopicConfig
from dledger.remoting.bodies.dedup import StoredSend
from dledger.remoting.bodies.duplicates import DroppedDuplicate
from dledger.remoting.send_codec import SendHeader
from dledger.resources import Resource

_KEYS_BYTES_MAX: Final = 256  # that are remembered of a duplicate
_DIGEST_ID: Final = re.compile(f"{DIGEST_ID_PREFIX}([0-9a-f]{{32}})".encode())
_KEYS: Final = Property.KEYS.encode()
_UNIQUE_KEY: Final = Property.UNIQUE_KEY.encode()


class Send:
    """The messages of a request for one queue, with their ids and, once stored, their offsets.

    Attributes:
        born_host: The packed address of the sender.
        digests: The digest of each message's id.
        unique_keys: Those of the new messages.
        queue_offset, physical_offsets: The offsets of the new messages.
        is_delayed: Whether the request has `EXT_DELAYED`.
        is_trusted: Whether the sender may state digests (`DIGEST_ID_PREFIX`) and former IDs.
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
        born_host: bytes,
        *,
        is_delayed: bool = False,
        is_trusted: bool = False,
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
        self.is_trusted = is_trusted
        self.due_ms: Sequence[int] = ()
        self.ids = ids
        self.digests = digests_of(topic.name, ids)
        self.born_host = born_host
        self.unique_keys: Sequence[bytes] = ()
        self.queue_offset = 0
        self.physical_offsets: list[int] = []
        for number, dedup_id in enumerate(ids if is_trusted else ()):
            if match := _DIGEST_ID.fullmatch(dedup_id):
                self.digests[number] = bytes.fromhex(match[1].decode())


class _Run:
    """New messages that get consecutive offsets, from one or more sends."""

    def __init__(self, send: Send, new: EncodedSend, digests: list[bytes]) -> None:
        self.first = new
        self.sends = [send]
        self.digests = [*digests]
        messages = new.messages  # copied, because `add` extends them
        self.messages = messages if isinstance(messages, UniformMessages) else [*messages]
        self.keys = [*send.unique_keys]
        self.body_bytes = len(send.body)

    def add(self, send: Send, new: EncodedSend, digests: list[bytes]) -> None:
        """Add a single message to a run of such."""
        self.sends.append(send)
        self.digests += digests
        self.messages += new.messages  # type: ignore[operator]
        self.keys += send.unique_keys
        self.body_bytes += len(send.body)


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
        admission: Admission,
        encoder: SendEncoder,
        send_admission: SendAdmission,
        *,
        store_host: bytes,
    ) -> None:
        """Create the writer. `store_host` is the packed address used in message IDs."""
        self._context = context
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
        """Find the duplicates among the messages, and the digests in `others`. See `Lookup`."""
        digests = [*others]
        for send in sends:
            digests += send.digests
        self._admission.look_up(Lookup(sends, digests, proceed, fail))

    def _check_room(self, runs: Sequence[_Run], id_count: int) -> None:
        """Raise `DLedgerError` unless the log takes writes, and the table so many more ids."""
        self._context.gate.check()
        if self._admission.has_ample_room(id_count):
            return
        shares, sends = Counter[str](), [send for run in runs for send in run.sends]
        for send in sends:
            if send.origin is not Origin.PENDING_OUTPUT:
                shares[send.topic.name] += len(send.unique_keys)
        is_output = all(send.origin.is_output for send in sends)
        self._admission.check_capacity(id_count, shares, is_output=is_output)

    def _count_in_flight(self, runs: Sequence[_Run], sign: int) -> None:
        usage = self._context.usage
        for run in runs:
            usage.add_in_flight(Resource.DEDUP_IDS, run.first.topic.name, sign * len(run.digests))

    def append(
        self,
        sends: Sequence[Send],
        found: Found,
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
        context = self._context
        encoded, runs = self._prepare(sends, set(found))
        digests = [digest for run in runs for digest in run.digests]
        has_duplicates = sum([len(send.digests) for send in sends]) > len(digests)
        if not runs:
            if not is_trial:
                self._record_duplicates(sends, found)
            return False
        rows = [self._rows(run) for run in runs]
        if not has_room:
            self._check_room(runs, len(digests) + len(others))
        charge = self._send_admission.admit(encoded, is_trial=is_trial, has_ids=True)
        errors: list[DLedgerError | None] = []
        began_s = context.clock.monotonic()

        def appended(run: _Run, first: int, offsets: list[int], error: DLedgerError | None) -> None:
            start = 0
            for send in run.sends:
                stop = start + len(send.unique_keys)
                send.queue_offset, send.physical_offsets = first + start, offsets[start:stop]
                start = stop
            if error is None:
                name, took_s = run.first.topic.name, context.clock.monotonic() - began_s
                context.statistics.stored(name, start, run.body_bytes, took_s, len(run.sends))
            errors.append(error)
            if len(errors) == len(runs):
                outcome = _outcome(errors)
                charge.end(outcome)
                self._count_in_flight(runs, -1)
                self._admission.end(append, outcome)
                if has_duplicates and outcome is None:
                    self._record_duplicates(sends, found)
                callback(outcome)

        items = [
            Attached(
                run.first.target,
                run.first.target_queue_id,
                run.messages,
                partial(appended, run),
                [*map(attached_ids, rows[number]), *(attached if not number else ())],
                None if run.first.due_ms else flush_response,
            )
            for number, run in enumerate(runs)
        ]
        if is_trial:
            context.appender.check_together(items)
            return False
        context.appender.append_together(items)
        append = self._admission.begin([*digests, *others])
        charge.begin()
        self._count_in_flight(runs, 1)
        return True

    def results(self, sends: Sequence[Send], found: Found) -> list[StoredSend]:
        """Return the location of every message, after `append` has succeeded."""
        earlier: Found = {}
        results = []
        for send in sends:
            number = 0
            for digest in send.digests:
                if digest in found:
                    results.append(found[digest])
                elif digest in earlier:
                    results.append(replace(earlier[digest], is_duplicate=True))
                else:
                    earlier[digest] = stored = self._stored(send, number)
                    results.append(stored)
                    number += 1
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

    def _stored(self, send: Send, number: int) -> StoredSend:
        """Return the location of one of a send's new messages, as `IdTable.find` will."""
        name, key = (
            self._context.config.broker_name,
            send.unique_keys[number].decode(errors="replace"),
        )
        due_ms = send.due_ms[number] if send.due_ms else 0
        return StoredSend(
            key,
            offset_message_id(self._store_host, send.physical_offsets[number]),
            name,
            send.queue_id,
            self._context.numbering.base + send.queue_offset + number,
            RecallHandle(send.topic.name, name, due_ms, key).encode() if due_ms else "",
            False,
        )

    def _prepare(
        self, sends: Sequence[Send], seen: set[bytes]
    ) -> tuple[list[EncodedSend], list[_Run]]:
        """Encode the messages whose ids are not in `seen`. A queue's single ones share a run."""
        encoded: list[EncodedSend] = []
        runs: dict[object, _Run] = {}
        for send in sends:
            digests, body = _new_messages(send, seen)
            if not digests:
                continue
            encoded.append(new := self._encode(send, body))
            messages = new.encoded.messages
            if len(messages) != len(digests) or new.encoded.has_dedup_id:
                raise MessageRejectedError("each message must have exactly one deduplication id")
            send.due_ms = new.due_ms
            if isinstance(messages, UniformMessages):
                send.unique_keys = messages.unique_keys
            else:
                send.unique_keys = [message.unique_key for message in messages]
            key = send if send.header.batch or new.due_ms else (send.topic.topic_id, send.queue_id)
            if (run := runs.get(key)) is None:
                runs[key] = _Run(send, new, digests)
            else:
                run.add(send, new, digests)
        return encoded, list(runs.values())

    def _encode(self, send: Send, body: bytes) -> EncodedSend:
        # The topic may have changed while the request waited for peers.
        topic = self._context.store.topic_by_id(send.topic.topic_id)
        if topic is None:
            raise TopicNotFoundError(f"topic {send.topic.name} was deleted meanwhile")
        send.topic = topic
        return self._encoder.encode(
            topic,
            send.queue_id,
            send.origin,
            send.header,
            body,
            send.born_host,
            is_delayed=send.is_delayed,
            is_trusted=send.is_trusted,
        )

    def _rows(self, run: _Run) -> list[IdRow]:
        """Return the records of a run's ids, relative to its first message."""
        messages, send = run.messages, run.sends[0]
        if isinstance(messages, UniformMessages):
            sizes = messages.sizes
        else:
            sizes = [len(message.stored) for message in messages]
        if max(map(len, run.keys)) > UNIQUE_KEY_BYTES_MAX:
            raise MessageRejectedError(
                f"a message with a deduplication id must have a {Property.UNIQUE_KEY} of at most "
                f"{UNIQUE_KEY_BYTES_MAX} bytes"
            )
        rows, position = [], 0
        for part, deliver_ms in _row_parts(send.due_ms, len(sizes)):
            row = IdRow(
                send.topic.topic_id,
                send.queue_id,
                policy_of(send.topic).dedup_window_ms,
                b"".join(run.digests[part]),
                part.start,
                position,
                tuple(sizes[part]),
                b"\x02".join(run.keys[part]),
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


def _row_parts(due_times_ms: Sequence[int], total: int) -> Iterator[tuple[slice, int]]:
    """Yield the messages of each row of ids, and the due time that they share or 0."""
    runs = [(due_ms, len(list(run))) for due_ms, run in groupby(due_times_ms)] or [(0, total)]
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
