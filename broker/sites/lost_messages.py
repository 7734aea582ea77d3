"""The messages that a forced switch has dropped from a replica's log.

Deliveries of delayed messages are left out, as are copies whose entry also acknowledges the
original, such as routed tasks. Their originals are either lost too, or are processed again in the
new generation. Other retries and dead letters may have their originals in another broker group.
If retention has deleted a lost original, a copy of it takes its place, as do the outputs of
ack-and-send that still wait for another broker group.

Damaged entries are left out: the new generation lacks them, so no peer can repair them. Intact
copies of their messages take their place too.
"""

from __future__ import annotations

import math
import sys
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, islice
from typing import Final, NamedTuple, Protocol

from broker.config import BrokerConfig, parse_levels
from broker.messages.delays import DelayRules
from broker.replicated.attached_commands import DecodedAttachedCommand, decode_attached
from broker.replicated.command_types import CommandType
from broker.replicated.commands import decode_entry
from broker.replicated.messages_command import decode_messages
from broker.replicated.move_command import decode_move
from broker.replicated.pop_commands import ack_of_copies
from broker.replicated.pop_table import offsets_of, unpack_bits
from broker.replicated.state_machine import Buffer
from broker.replicated.timer_commands import decode_timer_move, messages_of, timer_keys_of
from broker.replicated.transaction_table import (
    HALF_TOPIC,
    attached_end_offset,
    kept_message,
    transactions_before,
)
from broker.sites.damage_gaps import DamageGaps
from broker.sites.lost_history import LostHistory, Queue
from broker.sites.waiting_outputs import WaitingOutputs
from broker.system_topics import SCHEDULE_TOPIC, TIMER_TOPIC
from dledger.codes import EXCHANGE_SUFFIX
from dledger.errors import CorruptRecordError, DLedgerError
from dledger.group_origin import ForcedSwitch
from dledger.message import (
    Property,
    ReceivedMessage,
    decode_stored,
    iter_stored,
    stored_physical_offset,
)
from dledger.message.properties import encode_properties
from dledger.raft.interfaces import LogEntry
from dledger.remoting.bodies.exports import LostChange
from store.state import keys
from store.state.state_store import StateStore
from store.state.timer_rows import TIMER_KEY

type _Place = tuple[Queue, int]  # with the queue offset

_STEP_ENTRIES: Final = 1000
_STEP_BYTES: Final = 4 << 20
_STEP_OUTPUTS: Final = 100


class EntryReader(Protocol):
    """The part of `LogView` that an export needs."""

    @property
    def first_index(self) -> int: ...  # noqa: D102

    @property
    def last_index(self) -> int: ...  # noqa: D102

    @property
    def offset_min(self) -> int: ...  # noqa: D102

    def read_entries(  # noqa: D102
        self, first: int, count_max: int, bytes_max: int
    ) -> Sequence[LogEntry]: ...


class LostMessage(NamedTuple):
    """A message that the new generation may lack.

    Attributes:
        message: The message, under the topic to which it was sent.
        due_ms: The delivery time of a delayed message, otherwise 0.
        is_prepared: Whether it belongs to a transaction that has not ended.
        dedup_id: The deduplication id that its producer gave, or "".
        consumed_by: The consumer groups that are known to have consumed it. None if that is not
            recorded, as in lite topics and exchanges.
    """

    message: ReceivedMessage
    due_ms: int = 0
    is_prepared: bool = False
    dedup_id: str = ""
    consumed_by: Sequence[str] | None = ()


def first_lost_index(log: EntryReader, switches: Iterable[ForcedSwitch]) -> int:
    """Return the first index of a log that is not sure to have survived some forced switches."""
    indexes = range(log.first_index, log.last_index + 1)

    def term_at(index: int) -> int:
        """A damaged entry counts with the next one's term, which can only lower the result."""
        return next((it[0].term for it in _intact(log, index, 1, set()) if it), sys.maxsize)

    def last_kept(switch: ForcedSwitch) -> int:
        kept = switch.kept
        last = log.first_index - 1 + bisect_right(indexes, kept.term, key=term_at)
        has_same_term = last >= log.first_index and term_at(last) == kept.term
        # With `store.flush = "async"`, a later term may have replaced even committed entries.
        return min(last, kept.index if has_same_term else kept.commit_index)

    return min(map(last_kept, switches), default=log.last_index) + 1


def _intact(
    log: EntryReader, index: int, count_max: int, damaged: set[int]
) -> Iterator[Sequence[LogEntry]]:
    """Yield the intact entries from an index on, in batches. Add the others to `damaged`."""
    count = count_max
    while index <= log.last_index:
        try:
            entries = log.read_entries(index, count, _STEP_BYTES)
        except CorruptRecordError:
            if count > 1:
                count //= 2
                continue
            damaged.add(index)
            entries = ()
        index, count = index + max(len(entries), 1), min(2 * count, count_max)
        yield entries


class LostMessages:
    """A reader of the lost messages, each queue's in order.

    Attributes:
        first_index: The first entry that may be lost.
        damaged: The indexes of the entries that `batches` could not read.
    """

    def __init__(
        self,
        log: EntryReader,
        store: StateStore,
        switches: list[ForcedSwitch],
        config: BrokerConfig,
    ) -> None:
        """`store` may have any state from which the log can be replayed."""
        self._log = log
        self._rows = store.rows
        self._applied_index = store.applied_index
        self._broker_name = config.broker_name
        self._delays = DelayRules(parse_levels(config.timers.delay_levels), delay_max_ms=1 << 62)
        self.first_index = first_lost_index(log, switches)
        self.damaged: set[int] = set()
        # Retention may have deleted lost entries, after moving the messages that had to stay.
        self._deleted = range(min(map(self._first_lost_offset, switches)), log.offset_min)
        self._gaps = DamageGaps(max(self.first_index, log.first_index), self._deleted.start)
        self._moved: set[int] = set()
        self._first_read: dict[tuple[str, int], int] = {}  # queue offsets, by topic and queue ID
        self._prepared: dict[int, LostMessage] = {}  # by the queue offset of the half message
        self._history = LostHistory(store)
        # By topic, unique key and born time. A retry differs from its original only in the topic.
        self._delivered: dict[tuple[str, str, int], tuple[_Place, str]] = {}

    @property
    def changes(self) -> list[LostChange]:
        """The lost administrative changes, once `batches` has ended."""
        return list(self._history.changes.values())

    def batches(self) -> Iterator[list[LostMessage]]:
        """Yield the messages in batches of a bounded size, and last those of open transactions.

        Raises:
            StoreError: The log cannot be read.
        """
        for entries in self._entries(self.first_index):
            for entry in entries:
                self._history.record(entry)
                if entry.body[0] == CommandType.DELIVER_TIMERS:
                    self._record_deliveries(entry.body)
            yield []
        for batch in self._lost_batches():
            yield list(map(self._with_history, batch))

    def _record_deliveries(self, body: Buffer) -> None:
        if delivered := messages_of(body):
            for it in iter_stored(decode_messages(delivered).messages, decompress=False):
                place = (it.topic, it.queue_id), it.queue_offset
                key = it.topic, it.unique_key, it.born_timestamp_ms
                self._delivered[key] = place, it.offset_message_id

    def _with_history(self, lost: LostMessage) -> LostMessage:
        message, history = lost.message, self._history
        if lost.dedup_id or lost.is_prepared:  # it is in no queue yet
            return lost
        place: _Place | None = (message.topic, message.queue_id), message.queue_offset
        if lost.due_ms:
            key = message.topic, message.unique_key, message.born_timestamp_ms
            place, seen_id = self._delivered.get(key, (None, message.offset_message_id))
            message.properties.setdefault(Property.FORMER_ID, seen_id)  # as consumers knew it
        is_unknown = message.lite_topic or message.topic.endswith(EXCHANGE_SUFFIX)
        return lost._replace(
            dedup_id=history.dedup_ids.get(message.physical_offset, ""),
            consumed_by=None if is_unknown else history.consumers(*place) if place else (),
        )

    def _lost_batches(self) -> Iterator[list[LostMessage]]:
        if self._deleted:
            yield from self._preserved_batches()
            yield from self._moved_batches()
        for entries in self._entries(self.first_index):
            yield [lost for entry in entries for lost in self._in_entry(entry)]
        if self._deleted:
            yield from self._output_batches()
        yield list(self._prepared.values())

    def _first_lost_offset(self, switch: ForcedSwitch) -> int:
        """Return the lowest physical offset at which a deleted entry can be a lost one."""
        may_differ = self.first_index <= min(switch.kept.index, self._log.first_index - 1)
        return switch.physical_offset - (switch.unsure_bytes if may_differ else 0)

    def _entries(self, first_index: int) -> Iterator[Sequence[LogEntry]]:
        index = max(first_index, self._log.first_index)
        return _intact(self._log, index, _STEP_ENTRIES, self.damaged)

    def _preserved_batches(self) -> Iterator[list[LostMessage]]:
        """Note the state's copies of half messages, which outlive the entries that made them."""
        rows, start, end = self._rows, 0, self._deleted.stop
        while halves := transactions_before(rows, end, start=start, limit=_STEP_ENTRIES):
            copies = filter(None, (kept_message(rows, half_offset) for half_offset, _ in halves))
            yield [lost for stored in copies for lost in self._if_missing(stored, 0)]
            start = halves[-1][0] + 1

    def _moved_batches(self) -> Iterator[list[LostMessage]]:
        """Yield the moved messages whose originals were deleted, each queue's in its order.

        They precede all others of their queues, but their copies can be anywhere in the log.
        """
        indexes: dict[tuple[int, int, int], int] = {}  # of the entries, by the place in a queue
        for entries in self._entries(self.first_index):
            for entry in entries:
                if entry.body[0] == CommandType.MOVE_MESSAGES:
                    for _, moved in decode_move(entry.body):
                        if stored_physical_offset(moved.stored) in self._deleted:
                            indexes[moved[:3]] = entry.index
            yield []
        for index, places in groupby(sorted(indexes), indexes.__getitem__):
            [entry] = self._log.read_entries(index, 1, 1)
            copies = {moved[:3]: moved.stored for _, moved in decode_move(entry.body)}
            yield [lost for place in places for lost in self._decoded(copies[place], 0)]

    def _output_batches(self) -> Iterator[list[LostMessage]]:
        """Yield the waiting outputs. No consumer produces them again if their input was deleted."""
        outputs = WaitingOutputs(self._rows)
        for entries in self._entries(self._applied_index + 1):
            for entry in entries:
                # Sets are counted, so after a damaged entry a confirmation may name other ones.
                if not (self.damaged and entry.body[0] == CommandType.OUTPUTS_FORWARDED):
                    outputs.apply(entry.body)
            yield []
        waiting = outputs.messages()
        while batch := list(islice(waiting, _STEP_OUTPUTS)):
            yield [LostMessage(it, self._due_ms(it), dedup_id=dedup_id) for it, dedup_id in batch]

    def _due_ms(self, output: ReceivedMessage) -> int:
        schedule = self._delays.plan(
            encode_properties(output.properties).decode(),
            topic=output.topic,
            queue_id=output.queue_id,
            now_ms=output.born_timestamp_ms,
        )
        return 0 if schedule is None else schedule.deliver_ms

    def _in_entry(self, entry: LogEntry) -> Iterator[LostMessage]:
        self._gaps.record_entry(entry)
        body = entry.body
        match body[0]:
            case CommandType.MESSAGES:
                yield from self._stored(body, {})
            case CommandType.MESSAGES_WITH_COMMANDS:
                attachments, messages = decode_attached(body)
                copies = {it.physical_offset: n for it in attachments if (n := self._spare(it))}
                yield from self._stored(messages, copies)
                self._end(map(attached_end_offset, attachments))
            case CommandType.END_HALF_MESSAGES:
                self._end(half_offset for half_offset, _ in decode_entry(body).ends)
            case CommandType.MOVE_MESSAGES if self.damaged:
                for _, moved in decode_move(body):
                    if stored_physical_offset(moved.stored) not in self._deleted:
                        yield from self._if_missing(moved.stored, 0)
            case CommandType.MOVE_TIMERS:
                for key, stored, _ in decode_timer_move(body):
                    yield from self._if_missing(stored, TIMER_KEY.unpack(key)[0])
            case CommandType.PRESERVE_HALF_MESSAGES:
                for _, half in decode_entry(body).messages:
                    yield from self._if_missing(half, 0)
            case CommandType.DELIVER_TIMERS:
                # The command does not say which of its messages belongs to which timer.
                originals = (TIMER_KEY.unpack(key)[1] for key in timer_keys_of(body))
                if any(map(self._is_missing, originals)) and (delivered := messages_of(body)):
                    yield from self._stored(delivered, {})

    def _spare(self, attached: DecodedAttachedCommand) -> int:
        """Return the number of copies that a command is stored with, if their originals suffice."""
        if (ack := ack_of_copies(attached)) is None:
            return 0
        originals = list(offsets_of(ack.key.start, unpack_bits(ack.bits)))
        queue = ack.topic, ack.queue_id
        first_read = self._first_read.get(queue, math.inf)
        # A queue offset does not show whether an original that was not read is kept or deleted.
        may_be_deleted = self._deleted and any(offset < first_read for offset in originals)
        may_be_damaged = any(self._gaps.may_have_message(queue, offset) for offset in originals)
        return 0 if may_be_deleted or may_be_damaged else len(originals)

    def _stored(self, body: Buffer, copies: dict[int, int]) -> Iterator[LostMessage]:
        """Yield the messages of a MESSAGES command, but not `copies`: counts by physical offset."""
        command, at, skipped = decode_messages(body), 0, 0
        for run in command.runs:
            for physical_offset, size, tag_hash in keys.UNIT.iter_unpack(run.units):
                skipped = copies.get(physical_offset, skipped)
                if skipped:
                    skipped -= 1
                else:
                    for lost in self._decoded(command.messages[at : at + size], tag_hash):
                        if not lost.due_ms:
                            queue = lost.message.topic, lost.message.queue_id
                            self._first_read.setdefault(queue, lost.message.queue_offset)
                            self._gaps.record_message(queue, lost.message.queue_offset)
                        yield lost
                at += size

    def _is_missing(self, original: int) -> bool:
        """Return whether a lost message is deleted or damaged, and no copy has been read yet."""
        return (
            original in self._deleted or self._gaps.has_offset(original)
        ) and original not in self._moved

    def _if_missing(self, stored: Buffer, due_ms: int) -> Iterator[LostMessage]:
        original = stored_physical_offset(stored)
        if self._is_missing(original):
            self._moved.add(original)
            yield from self._decoded(stored, due_ms)

    def _decoded(self, stored: Buffer, due_ms: int) -> Iterator[LostMessage]:
        try:
            message = decode_stored(stored, broker_name=self._broker_name)
        except DLedgerError:  # the body is not what its compression flag says
            message = decode_stored(stored, broker_name=self._broker_name, decompress=False)
        carrier = message.topic
        if carrier in (SCHEDULE_TOPIC, TIMER_TOPIC, HALF_TOPIC):
            message.topic = message.properties.get(Property.REAL_TOPIC, carrier)
        if carrier == HALF_TOPIC:
            self._prepared[message.queue_offset] = LostMessage(message, is_prepared=True)
        else:
            yield LostMessage(message, due_ms if carrier in (SCHEDULE_TOPIC, TIMER_TOPIC) else 0)

    def _end(self, half_offsets: Iterable[int | None]) -> None:
        for half_offset in half_offsets:
            if half_offset is not None:
                self._prepared.pop(half_offset, None)
