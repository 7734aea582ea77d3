"""The leader's selection of messages from one queue for a pop. No I/O.

It is based on the applied state, and on the earlier selections that are not applied yet.
Messages whose leases have ended come first, then due retries, then messages that were never
delivered. If retries fill a selection, the next one leaves them out. The messages of one queue in
one response form a single run (a start offset and a bitmap), because clients build their receipt
handles from one start offset per queue.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from struct import Struct
from typing import Final, NamedTuple, Protocol

from broker.filters.tags import TagCodes
from broker.messages.expiry import UNITS_PER_CHECK, ExpiryFilter
from broker.messages.read_budget import READ_BYTES_MAX, ReadBudget
from broker.pop.pending_pops import PendingPops
from broker.replicated.attempts import EXTRA_ATTEMPTS_MAX, Phase
from broker.replicated.pop_commands import Part, Pick
from broker.replicated.pop_table import (
    SPAN_MAX,
    QueueRow,
    RunKey,
    RunRow,
    cancelled_offsets,
    leases_by_time,
    offsets_of,
    pack_bits,
    queue_key,
    queue_row,
    retries_by_time,
    retry_count,
    run_row,
    runs_by_time,
    valid_cursor,
)
from dledger.findings import Kind
from dledger.model import TopicConfig
from store.state.feature_tables import RowReader

# With this many leased runs or waiting retries in a queue, pops get redeliveries only.
RUNS_MAX: Final = 16_384
RETRIES_MAX: Final = 131_072
RUNS_SEEN_MAX: Final = 64
CANDIDATES_MAX: Final = 2048
UNITS_SCANNED_MAX: Final = 4096
_UNIT = Struct(">qiq")

Test = Callable[[int, int], bool]


class State(Protocol):
    """The part of the state store that selection reads."""

    @property
    def rows(self) -> RowReader:
        """The reader for the state store's additional tables, such as those of popped messages."""
        ...

    def queue_bounds(self, topic_id: int, queue_id: int) -> tuple[int, int]:
        """Return a queue's oldest retained offset and its next offset."""
        ...

    def read_unit_bytes(self, topic_id: int, queue_id: int, start: int, count: int) -> bytes:
        """Return packed ConsumeQueue units."""
        ...

    def consumer_offset(self, group: str, topic: str, queue_id: int) -> int | None:
        """Return a consumer group's committed offset, or None."""
        ...


@dataclass(frozen=True, slots=True)
class PopCriteria:
    """The selection criteria of a pop.

    Attributes:
        group: The consumer group.
        codes: The accepted tag hashes, or None to accept all.
        test: An additional predicate that a message must pass.
        order: Deliver nothing while earlier messages of the queue are unacked.
        attempt_id: An ordered pop that repeats the last attempt ID gets the same messages.
        is_exhausted: Returns whether a message has reached its delivery limit.
        withholds: Returns whether a message must stay for another consumer. If so, it also
            fails `test`.
        isolates: The consumer runs a message alone if that decides whether it causes crashes.
    """

    group: str
    codes: TagCodes = None
    test: Test | None = None
    order: bool = False
    attempt_id: str = ""
    is_exhausted: Callable[[SelectedMessage], bool] = lambda _message: False
    withholds: Test = lambda _physical_offset, _size_bytes: False
    isolates: bool = False


class SelectedMessage(NamedTuple):
    """A selected message. `earlier` is the number of its previous deliveries."""

    offset: int
    physical_offset: int
    size_bytes: int
    earlier: int = 0


class _Candidate(NamedTuple):
    """A message due for redelivery. `chosen` is None if it was deleted or has another tag."""

    key: RunKey
    offset: int
    chosen: SelectedMessage | None
    run: RunRow


class DeadLetterCandidate(NamedTuple):
    """A message to dead-letter: at its delivery limit, or rejected by its consumer."""

    key: RunKey
    offset: int
    physical_offset: int
    size_bytes: int
    deliveries: int
    reason: str = ""


@dataclass(slots=True)
class Choice:
    """The messages that a pop selected from one queue, and the state of the scan.

    Attributes:
        part: The change to this queue to propose in the pop's log entry, or None.
        messages: The messages to deliver.
        dead: Messages found to have reached their delivery limit.
        rest: The number of messages after the scanned range.
        visible_ms: When the next unacked message becomes visible, or None.
        skipped: The number of scanned messages that the filter rejected.
        expired: The number of those that were rejected because their TTL is over.
        hold: Why the scan did not get to the messages that were never delivered, or None.
        is_unfinished: The scan stopped early without finding a message.
        has_more: Further messages may be deliverable now, which one run could not include.
        is_withheld: The scan has met a message that must stay for another consumer.
        retry_count: The number of messages that were waiting retries.
        has_history: Some message has had an attempt, even if that was not counted.
    """

    part: Part | None = None
    messages: list[SelectedMessage] = field(default_factory=list)
    dead: list[DeadLetterCandidate] = field(default_factory=list)
    rest: int = 0
    visible_ms: int | None = None
    skipped: int = 0
    expired: int = 0
    hold: Kind | None = None
    is_unfinished: bool = False
    has_more: bool = False
    is_withheld: bool = False
    retry_count: int = 0
    has_history: bool = False

    @property
    def is_full(self) -> bool:
        """Whether too many earlier pops are unacked to deliver new messages."""
        return self.hold is Kind.IN_FLIGHT_LIMIT


class _RunBuilder:
    """Builder of a run: the messages that one pop takes from one queue.

    A run is limited in message count, bytes and offset span, and by the budget for reads.
    """

    def __init__(self, count_max: int, bytes_max: int, budget: ReadBudget) -> None:
        self.budget = budget
        self.messages: list[SelectedMessage] = []
        self.taken: dict[RunKey, int] = {}
        self.dropped: dict[RunKey, int] = {}
        self.count_left = count_max
        self._bytes_left = bytes_max
        self._low = self._high = -1

    def reaches(self, offset: int) -> bool:
        """Return whether a message at `offset` could still be added within the limits."""
        return not self.messages or (self.count_left > 0 and offset - self._low < SPAN_MAX)

    def put(self, message: SelectedMessage) -> bool:
        """Add a message and return True if it fits. The first message always fits."""
        offset = message.offset
        if not self.messages:
            self._low = self._high = offset
        low, high = min(self._low, offset), max(self._high, offset)
        self._bytes_left -= message.size_bytes
        if self.messages and (
            self._bytes_left < 0 or self.count_left < 1 or high - low >= SPAN_MAX
        ):
            self.count_left = 0
            return False
        self._low, self._high = low, high
        self.messages.append(message)
        is_spent = self.budget.charge(message.physical_offset, message.size_bytes)
        self.count_left = 0 if is_spent else self.count_left - 1
        return True


class QueueView:
    """A consumer group's view of one queue at one point in time."""

    def __init__(
        self,
        state: State,
        criteria: PopCriteria,
        topic: TopicConfig,
        queue_id: int,
        first_offset: Callable[[], int],
        pending: PendingPops | None = None,
    ) -> None:
        """Read the consumer group's position. `first_offset` supplies it if none is stored.

        An ordered pop must not follow `pending` selections.
        """
        self._state = state
        self._criteria = criteria
        self._topic = topic
        self._queue_id = queue_id
        self._key = queue_key(criteria.group, topic.topic_id, queue_id)
        self._row: QueueRow | None = queue_row(state.rows, self._key)
        stored = state.consumer_offset(criteria.group, topic.name, queue_id)
        self._stored = -1 if stored is None else stored
        self._seen = valid_cursor(self._row, self._stored)
        self._run_count = 0 if self._row is None or self._seen < 0 else self._row.run_count
        self._retry_count = retry_count(state.rows, self._key) if self._run_count else 0
        self._min, self.offset_max = state.queue_bounds(topic.topic_id, queue_id)
        self._has_runs = self._seen >= 0
        self._claimed = pending.claimed if pending else {}
        if pending:
            self._seen = pending.cursor
            self._has_runs &= not pending.restarts
            self._run_count += pending.count
        begin = first_offset() if max(self._stored, self._seen) < 0 else self._stored
        self._begin = begin if self._seen < 0 else 0
        self.cursor = begin if self._seen < 0 else self._seen

    def choose(
        self,
        now_ms: int,
        *,
        count_max: int,
        bytes_max: int,
        budget: ReadBudget,
        expiry: ExpiryFilter | None = None,
        prefers_new: bool = False,
    ) -> Choice:
        """Select up to `count_max` messages. Only the first may exceed `bytes_max`.

        `expiry`, a new filter, applies to the messages that were never delivered. `budget` is
        shared by the queues of a scan, which must end once it is spent. With `prefers_new`, retries
        are left out if there are new messages.
        """
        choice, builder = Choice(), _RunBuilder(count_max, bytes_max, budget)
        stop = self.cursor
        retries = self._retry_count
        is_full = self._run_count - retries >= RUNS_MAX or retries >= RETRIES_MAX
        if self._has_runs:
            has_new = self.cursor < self.offset_max and not is_full
            skips_retries = prefers_new and has_new and retries > 0
            choice.hold = self._take_redeliveries(choice, builder, now_ms, skips_retries)
        if choice.hold is not None:
            choice.has_more = True
        elif is_full:
            choice.hold = Kind.IN_FLIGHT_LIMIT
        else:
            if builder.reaches(self.cursor):
                stop = self._take_new(choice, builder, expiry)
            else:
                choice.hold = Kind.REDELIVERIES
            choice.has_more |= stop < self.offset_max
        choice.messages = sorted(builder.messages)
        choice.rest = max(0, self.offset_max - stop)
        if choice.messages or builder.dropped or stop > self.cursor or self._seen < 0:
            choice.part = self._part(choice.messages, stop, builder)
        choice.is_unfinished = not choice.messages and (
            bool(builder.dropped) or budget.is_spent or (stop > self.cursor and choice.rest > 0)
        )
        return choice

    # --- redeliveries ---------------------------------------------------------------------------

    def _next_runs(
        self, choice: Choice, read: Callable[[int], Sequence[tuple[int, RunKey]]], now_ms: int
    ) -> Sequence[tuple[int, RunKey]]:
        """Return the first run in an index by time, and more if it is due."""
        if (runs := read(1)) and runs[0][0] <= now_ms:
            runs = read(limit := RUNS_SEEN_MAX + len(self._claimed))
            choice.has_more |= len(runs) == limit and runs[-1][0] <= now_ms
        return runs

    def _retries(self, limit: int) -> list[tuple[int, RunKey]]:
        return [each[:2] for each in retries_by_time(self._state.rows, self._key, limit)]

    def _take_redeliveries(
        self, choice: Choice, builder: _RunBuilder, now_ms: int, skips_retries: bool
    ) -> Kind | None:
        """Select the messages due for redelivery. Return why no new ones may follow, or None."""
        order, test, rows = self._criteria.order, self._criteria.test, self._state.rows
        if order:
            runs = runs_by_time(rows, self._key, self._run_count)
        else:
            runs = [*self._next_runs(choice, partial(leases_by_time, rows, self._key), now_ms)]
            has_retries = self._retry_count and not skips_retries
            runs += self._next_runs(choice, self._retries, now_ms) if has_retries else ()
        later = [until_ms for until_ms, _ in runs if until_ms > now_ms]
        # Skipped retries need another scan, in case no new message passes the filter.
        choice.visible_ms = now_ms if skips_retries else min(later, default=None)
        repeats = order and self._is_retry()
        if later and order and not repeats:
            return Kind.ORDER
        visible = [key for until_ms, key in runs if until_ms <= now_ms or repeats]
        # A retry of the same attempt does not count as another delivery.
        candidates: Iterable[_Candidate] = self._candidates(visible, repeats)
        if order:
            candidates = sorted(candidates, key=lambda candidate: candidate.offset)
        else:
            candidates = itertools.islice(candidates, CANDIDATES_MAX)
        left_bytes = 0  # of the messages that were read, but stay in their runs
        for key, offset, chosen, run in candidates:
            if not builder.count_left:
                return Kind.REDELIVERIES
            bit = 1 << offset - key.start
            if chosen is None:
                builder.dropped[key] = builder.dropped.get(key, 0) | bit
            elif self._leave(choice, key, run, chosen):
                if order:
                    return Kind.ORDER  # later messages must wait until it is gone
                if (left_bytes := left_bytes + chosen.size_bytes) >= READ_BYTES_MAX:
                    break  # no more can be read or copied at once
            elif test is not None and not test(chosen.physical_offset, chosen.size_bytes):
                builder.dropped[key] = builder.dropped.get(key, 0) | bit
                if builder.budget.charge(chosen.physical_offset, chosen.size_bytes):
                    return Kind.REDELIVERIES
            elif builder.put(chosen):
                builder.taken[key] = builder.taken.get(key, 0) | bit
                choice.retry_count += run.phase == Phase.WAITING
                choice.has_history |= bool(chosen.earlier or run.histories)
            else:
                return Kind.REDELIVERIES
        return None

    def _leave(self, choice: Choice, key: RunKey, run: RunRow, message: SelectedMessage) -> bool:
        """Note and return whether a redelivery is left for dead-lettering or another consumer."""
        is_spared = self._criteria.isolates and run.has_unproven_crashes(message.offset - key.start)
        counted = message.earlier - EXTRA_ATTEMPTS_MAX * is_spared
        if self._criteria.is_exhausted(message._replace(earlier=counted) if is_spared else message):
            choice.dead.append(DeadLetterCandidate(key, *message, run.reason))
        elif self._criteria.withholds(message.physical_offset, message.size_bytes):
            choice.is_withheld = True
        else:
            return False
        return True

    def _is_retry(self) -> bool:
        attempt_id = self._criteria.attempt_id
        return bool(attempt_id) and self._row is not None and self._row.attempt_id == attempt_id

    def _candidates(self, keys: list[RunKey], is_repeated: bool) -> Iterator[_Candidate]:
        """Yield the unacked messages of the earlier pops named by `keys`, reading them lazily."""
        for key in keys:
            if (run := run_row(self._state.rows, self._key, key)) is None:
                continue
            for deliveries, bits in run.delivery_counts():
                for offset, chosen in self._read(key.start, bits & ~self._claimed.get(key, 0)):
                    if chosen is not None:
                        chosen = chosen._replace(earlier=max(0, deliveries - is_repeated))
                    yield _Candidate(key, offset, chosen, run)

    def _read(self, start: int, bits: int) -> list[tuple[int, SelectedMessage | None]]:
        """Return the messages of a bitmap, with None for those deleted or with other tags."""
        offsets = offsets_of(start, bits)
        held = [offset for offset in offsets if self._min <= offset < self.offset_max]
        found: list[tuple[int, SelectedMessage | None]] = [
            (offset, None) for offset in offsets if offset not in held
        ]
        if not held:
            return found
        count = held[-1] - held[0] + 1
        units = self._state.read_unit_bytes(self._topic.topic_id, self._queue_id, held[0], count)
        for offset in held:
            at, size, code = _UNIT.unpack_from(units, (offset - held[0]) * _UNIT.size)
            wanted = self._criteria.codes is None or code in self._criteria.codes
            found.append((offset, SelectedMessage(offset, at, size) if wanted else None))
        return found

    # --- first deliveries -----------------------------------------------------------------------

    def _take_new(self, choice: Choice, builder: _RunBuilder, expiry: ExpiryFilter | None) -> int:
        """Select messages that were never delivered. Return the offset where the scan ended."""
        reads_messages = self._criteria.test is not None or expiry is not None
        filtered = self._criteria.codes is not None or reads_messages
        step = 256 if expiry is None else UNITS_PER_CHECK
        start = offset = max(self.cursor, self._min)
        stop = min(
            self.offset_max, offset + (UNITS_SCANNED_MAX if filtered else builder.count_left)
        )
        found = len(builder.messages)
        cancelled = {*cancelled_offsets(self._state.rows, self._key, start, stop)}
        while offset < stop and builder.count_left and not (expiry and expiry.is_full):
            count = min(stop - offset, step if filtered else builder.count_left)
            units = self._state.read_unit_bytes(self._topic.topic_id, self._queue_id, offset, count)
            for at, size, code in _UNIT.iter_unpack(expiry.next_units(units) if expiry else units):
                if offset in cancelled:
                    pass
                elif self._passes(at, size, code) and (expiry is None or expiry.passes(at, size)):
                    if not builder.put(SelectedMessage(offset, at, size)):
                        break
                elif (
                    reads_messages
                    and self._criteria.withholds(at, size)
                    and (expiry is None or expiry.passes(at, size))
                ):
                    choice.is_withheld, stop = True, offset
                    break
                elif reads_messages and builder.budget.charge(at, size):
                    stop = offset = offset + 1
                    break
                offset += 1
        choice.skipped = offset - start - (len(builder.messages) - found)
        choice.expired = 0 if expiry is None else len(expiry.expired)
        return max(offset, self.cursor)

    def _passes(self, at: int, size: int, code: int) -> bool:
        criteria = self._criteria
        if criteria.codes is not None and code not in criteria.codes:
            return False
        return criteria.test is None or criteria.test(at, size)

    def _part(self, messages: list[SelectedMessage], stop: int, builder: _RunBuilder) -> Part:
        start = messages[0].offset if messages else stop
        bits = 0
        for message in messages:
            bits |= 1 << message.offset - start
        return Part(
            topic=self._topic.name,
            queue_id=self._queue_id,
            seen_cursor=self._seen,
            seen_offset=self._stored,
            begin=self._begin,
            stop=stop,
            start=start,
            bits=pack_bits(bits),
            taken=_picks(builder.taken),
            dropped=_picks(builder.dropped),
        )


def _picks(bits_of: dict[RunKey, int]) -> list[Pick]:
    return [Pick(key, pack_bits(bits)) for key, bits in bits_of.items()]
