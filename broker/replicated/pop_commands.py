"""Commands that pop, acknowledge and change the visibility of messages. No I/O.

See `pop_table` for the rows and terms. The leader selects the messages of a pop, using filters and
its clock. The command contains the selection and the state on which it was based. If that state has
changed for a queue, every replica refuses the part for that queue.

Source: RocketMQ `PopMessageProcessor`, `PopReviveService`, `ConsumerOrderInfoManager`. Unlike in
RocketMQ, checkpoints are rows rather than messages, and a redelivered message is not stored again.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from enum import IntEnum
from typing import Annotated, Final, NamedTuple

import msgspec

from broker.replicated import attempts, topic_groups
from broker.replicated.attached_commands import AttachedCommand, DecodedAttachedCommand
from broker.replicated.attempts import Phase
from broker.replicated.feature_levels import Level
from broker.replicated.pop_table import (
    RUNS_DROPPED_MAX,
    SPAN_MAX,
    STOCK,
    U62,
    DoneCheck,
    QueueRow,
    RunKey,
    RunRow,
    cancelled_offsets,
    clear,
    clear_row,
    current_run,
    drop_cancelled,
    drop_runs,
    find_run,
    lowest_in_flight,
    offsets_of,
    pack_bits,
    put_queue,
    put_run,
    queue_key,
    queue_row,
    restart_popping,
    retry_count,
    run_row,
    set_time,
    unpack_bits,
    valid_cursor,
)
from dledger.jobs import Ending
from store.state.feature_tables import RowChanges
from store.state.write_batch import ConsumerOffset, WriteBatch

ACKS_PER_COMMAND_MAX: Final = 4096
ATTACHED_ACK: Final = 0x50
ATTACHED_FINAL_ACK: Final = 0x51

Name = Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
QueueId = Annotated[int, msgspec.Meta(ge=0, le=0x7FFF_FFFF)]
_Bits = Annotated[bytes, msgspec.Meta(max_length=SPAN_MAX // 8 + 1)]


class Pick(msgspec.Struct, frozen=True, array_like=True):
    """A subset of the messages that one pop took from a queue (a run).

    The subset is a bitmap relative to the first offset of the run.
    """

    key: RunKey
    bits: _Bits


class Part(msgspec.Struct, frozen=True, array_like=True):
    """The effect of a pop on one queue.

    A *run* is the messages that one pop took from a queue. The *cursor* is the first offset that
    was never popped.

    Attributes:
        topic, queue_id: The queue.
        seen_cursor: The cursor at the time of selection, or -1 to restart at `begin`.
        seen_offset: The consumer offset at the time of selection, or -1 if there was none.
        begin: The offset at which to restart. Used only if `seen_cursor` is -1.
        stop: The cursor after the pop.
        start: The first offset of the new run.
        bits: The messages of the new run, relative to `start`. Empty if the part only skips.
        taken: Redelivered messages, to be moved from their old runs to the new run.
        dropped: In-flight messages to discard, because they are deleted or no longer wanted.
    """

    topic: Name
    queue_id: QueueId
    seen_cursor: Annotated[int, msgspec.Meta(ge=-1, le=1 << 62)]
    seen_offset: Annotated[int, msgspec.Meta(ge=-1, le=1 << 62)]
    begin: U62
    stop: U62
    start: U62
    bits: _Bits
    taken: list[Pick] = []
    dropped: list[Pick] = []


class PopMessages(msgspec.Struct, frozen=True, array_like=True):
    """Command that marks messages as in flight. Result: `Popped`.

    Attributes:
        group: The consumer group.
        now_ms: The leader's wall clock. Consumers read the pop time from receipt handles.
        invisible_ms: How long the messages stay invisible.
        attempt_id: The attempt ID of an ordered pop, or empty.
        parts: The effect on each queue.
        group_ms: The broker group's replicated clock, by which lease expires; 0 if it is not
            in use.
    """

    group: Name
    now_ms: U62
    invisible_ms: U62
    attempt_id: str
    parts: list[Part]
    group_ms: U62 = 0


class Pop(msgspec.Struct, frozen=True, array_like=True):
    """One pop of a `PopBatch`. The other fields are as in `PopMessages`.

    Attributes:
        is_delivery: False if the broker leases new messages itself, which uses up no attempt.
        is_stock: The messages are a stock: see `pop_stocks`. This needs `Level.GROUP_FILTERS`.
    """

    group: Name
    invisible_ms: U62
    attempt_id: str
    parts: list[Part]
    is_delivery: bool = True
    is_stock: bool = False

    def alone(self, now_ms: int, group_ms: int) -> PopMessages:
        """Return the command for only this pop."""
        return PopMessages(
            self.group, now_ms, self.invisible_ms, self.attempt_id, self.parts, group_ms
        )


class PopBatch(msgspec.Struct, frozen=True, array_like=True):
    """Command that applies pops in order, each like a `PopMessages`. Result: a tuple of `Popped`.

    A selection may continue an earlier one of the same queue. Requires `Level.DATA_IN_LOG`.
    """

    now_ms: U62
    pops: list[Pop]
    group_ms: U62 = 0


class Popped(NamedTuple):
    """Result of a pop: its pop time, and for each queue whether the selection was accepted."""

    pop_ms: int
    accepted: tuple[bool, ...]


class Ack(msgspec.Struct, frozen=True, array_like=True):
    """An acknowledgement of some of the messages that one pop took from a queue."""

    group: Name
    topic: Name
    queue_id: QueueId
    key: RunKey
    bits: _Bits


class AckMessages(msgspec.Struct, frozen=True, array_like=True):
    """Command that acknowledges messages. Result: a tuple with one `Acked` per ack."""

    acks: list[Ack]


class Acked(IntEnum):
    """Outcome of an acknowledgement."""

    DONE = 0
    BEFORE = 1  # already acknowledged
    STALE = 2  # a message is in flight under another handle, or was never popped


class Change(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """A new lease for one message.

    If `is_release`, the current delivery does not count towards the message's delivery limit. This
    needs `Level.TOPIC_POLICIES`.

    If a command has a change with `is_renewal` for every message of an unexpired run, the run and
    its receipt handles stay. A renewal whose response is lost can then be repeated. This needs
    `Level.DATA_IN_LOG`. From `Level.GROUP_FILTERS` on, every renewal keeps the handle valid.

    The other fields have an effect from `Level.GROUP_FILTERS` on.

    Attributes:
        ending, reason, error_id: How and why the attempt has ended.
        is_isolated: If not None, the message is running: alone in its process, or not.
        may_refund: The expired leases before this attempt were crashes, rather than timeouts.
        keeps_state: No attempt ends, because it is not the consumer that changes the time.
            With an `ending`, the message waits as a retry from now on.
    """

    group: Name
    topic: Name
    queue_id: QueueId
    key: RunKey
    offset: U62
    invisible_ms: U62
    is_release: bool = False
    is_renewal: bool = False
    ending: Ending = Ending.UNKNOWN
    reason: str = ""
    error_id: str = ""
    is_isolated: bool | None = None
    may_refund: bool = False
    keeps_state: bool = False


class ChangeVisibility(msgspec.Struct, frozen=True, array_like=True):
    """Command that changes the lease of messages.

    Result: a tuple with the new pop time of each message, or 0 for a stale handle. `now_ms` and
    `group_ms` are as in `PopMessages`.
    """

    now_ms: U62
    changes: list[Change]
    group_ms: U62 = 0


_encode_ack = msgspec.msgpack.Encoder().encode
_decode_ack = msgspec.msgpack.Decoder(Ack).decode


def apply_pop(batch: WriteBatch, command: PopMessages) -> Popped:
    """Apply one pop. See `apply_pops`."""
    pop = Pop(command.group, command.invisible_ms, command.attempt_id, command.parts)
    return apply_pops(batch, PopBatch(command.now_ms, [pop], command.group_ms))[0]


def apply_pops(batch: WriteBatch, command: PopBatch) -> tuple[Popped, ...]:
    """Mark the selected messages as in flight.

    Skip any queue whose state changed after the leader made the selection. Also skip one in which
    popping restarts, until repeated pops have deleted its void retries.
    """
    queues: PoppedQueues = {}
    drops_left = RUNS_DROPPED_MAX

    def check(group: str, part: Part) -> _Checked | None:
        nonlocal drops_left
        if (queue := popped_queue(batch, queues, group, part.topic, part.queue_id)) is None:
            return None
        checked = _Checked(batch, queue, part)
        if not checked._fits():
            return None
        if part.seen_cursor < 0 and retry_count(batch.rows, queue.key):
            # Otherwise the old cursor would be valid again if the offset moved back to its floor.
            restart_popping(batch.rows, queue.key)
            drops_left -= drop_runs(batch.rows, queue.key, drops_left)
            return None if retry_count(batch.rows, queue.key) else checked
        return checked

    results = []
    for pop in command.pops:
        checked = [check(pop.group, part) for part in pop.parts]
        accepted = [part for part in checked if part is not None]
        pop_ms = max([command.now_ms, *(part.pop_ms_min for part in accepted)])
        until_ms = (command.group_ms or command.now_ms) + pop.invisible_ms
        for part in accepted:
            part.apply(pop_ms, until_ms, pop)
        results.append(Popped(pop_ms, tuple([part is not None for part in checked])))
    changed = [name for name, queue in queues.items() if queue.is_changed]
    for name in changed:
        if (row := queues[name].row) is not None:
            store_queue(batch, *name, queues[name].key, row)
    for group, topic_name in dict.fromkeys(name[:2] for name in changed):
        topic_groups.enter(batch, topic_name, group)
    return tuple(results)


class PoppedQueue:
    """The state of one queue while a command's pops or lease changes are applied to it."""

    def __init__(self, batch: WriteBatch, group: str, topic_id: int, queue_id: int) -> None:
        self.key = queue_key(group, topic_id, queue_id)
        self.row: QueueRow | None = queue_row(batch.rows, self.key)
        stored = batch.consumer_offset(group, topic_id, queue_id)
        self.offset = -1 if stored is None else stored
        self.low, _ = batch.queue_bounds(topic_id, queue_id)
        self.is_changed = False


PoppedQueues = dict[tuple[str, str, int], PoppedQueue]  # by consumer group, topic and queue ID


def popped_queue(
    batch: WriteBatch, queues: PoppedQueues, group: str, topic: str, queue_id: int
) -> PoppedQueue | None:
    """Return a queue's state, which a command reads only once; None if there is no such topic."""
    name = group, topic, queue_id
    if name not in queues and (config := batch.topic(topic)) is not None:
        queues[name] = PoppedQueue(batch, group, config.topic_id, queue_id)
    return queues.get(name)


class _Checked:
    """The effect of a pop on one queue, validated against the current state."""

    def __init__(self, batch: WriteBatch, state: PoppedQueue, part: Part) -> None:
        self.batch = batch
        self.state = state
        self.part = part
        self.is_new = batch.level >= Level.USERS
        self.queue, self.row, self.offset = state.key, state.row, state.offset
        self.pop_ms_min = 0
        self.runs: list[RunRow] = []  # the runs of `taken`, then those of `dropped`
        self.cancelled: list[int] = []  # the offsets of the cancelled messages that it passes

    def _fits(self) -> bool:
        part, row = self.part, self.row
        restarts = part.seen_cursor < 0
        # Acks advance the consumer offset without invalidating a concurrent selection.
        if self.offset != part.seen_offset and (restarts or not self.is_new):
            return False
        if part.seen_cursor != valid_cursor(row, self.offset):
            return False
        if self.batch.level >= Level.GROUP_FILTERS:
            if part.bits and part.start < self.state.low:
                return False  # retention has deleted a message since the selection
            begin = max(0, part.seen_cursor)
            self.cancelled = cancelled_offsets(self.batch.rows, self.queue, begin, part.stop)
            for offset in self.cancelled:
                if offset >= part.start and unpack_bits(part.bits) >> offset - part.start & 1:
                    return False
        if row is not None and (restarts or self.is_new):
            # New receipt handles must differ from all handles issued before the restart.
            self.pop_ms_min = row.newest_pop_ms + restarts
        for pick in (*part.taken, *part.dropped):
            run = run_row(self.batch.rows, self.queue, pick.key)
            if run is None or unpack_bits(pick.bits) & ~unpack_bits(run.bits):
                return False
            self.runs.append(run)
        self.pop_ms_min = max([self.pop_ms_min, *(pick.key.pop_ms + 1 for pick in part.taken)])
        return True

    def apply(self, pop_ms: int, until_ms: int, pop: Pop) -> None:
        rows, part, attempt_id = self.batch.rows, self.part, pop.attempt_id
        if part.seen_cursor < 0:
            drop_runs(rows, self.queue)
            row = QueueRow(cursor=part.begin, floor=self.offset)
        elif self.row is None:
            return
        else:
            row = self.row
        if self.cancelled:
            drop_cancelled(rows, self.queue, self.cancelled)
        count = row.run_count
        for pick in (*part.taken, *part.dropped):
            count -= clear(rows, self.queue, pick.key, unpack_bits(pick.bits)) == 0
        if part.bits:
            repeats = bool(attempt_id) and attempt_id == row.attempt_id
            run = self._run(until_ms, 0 if repeats else 1)
            if pop.is_stock:
                run = RunRow(until_ms, 0, part.bits, holder=STOCK)
            elif not pop.is_delivery:
                run = msgspec.structs.replace(run, deliveries=0)
            put_run(rows, self.queue, RunKey(part.start, pop_ms), run)
            count += 1
        if self.is_new and not part.bits:
            attempt_id = row.attempt_id  # this attempt received no messages
        self.state.is_changed = True
        self.state.row = QueueRow(
            max(row.cursor, part.stop),
            row.floor,
            count,
            max(row.newest_pop_ms, pop_ms),
            attempt_id,
        )

    def _run(self, until_ms: int, step: int) -> RunRow:
        """Return the row that records the messages of this pop as in flight until `until_ms`.

        The delivery count of redelivered messages grows by `step`.
        """
        part = self.part
        runs = self.runs[: len(part.taken)]
        if not runs or not self.is_new:
            deliveries = max((run.deliveries + 1 for run in runs), default=1)
            return RunRow(until_ms, deliveries, part.bits)
        times: dict[int, int] = {}
        histories: dict[bytes, int] = defaultdict(int)
        rest = unpack_bits(part.bits)
        for pick, run in zip(part.taken, runs, strict=True):
            wanted = unpack_bits(pick.bits)
            for deliveries, out in run.delivery_counts():
                bits = _shifted(out & wanted, pick.key.start - part.start) & rest
                rest ^= bits
                times[deliveries + step] = times.get(deliveries + step, 0) | bits
                has_level = self.batch.level >= Level.GROUP_FILTERS
                for offset in offsets_of(part.start, bits) if has_level else ():
                    history = run.history_of(offset - pick.key.start)
                    if history := attempts.after_expiry(history, run.phase, deliveries * step):
                        histories[history] |= 1 << offset - part.start
        times[1] = times.get(1, 0) | rest
        (least, _), *others = sorted(item for item in times.items() if item[1])
        packed = tuple((deliveries, pack_bits(bits)) for deliveries, bits in others)
        ended = tuple((history, pack_bits(bits)) for history, bits in histories.items())
        return RunRow(until_ms, least, part.bits, packed, histories=ended)


def _shifted(bits: int, count: int) -> int:
    return bits << count if count >= 0 else bits >> -count


def apply_acks(batch: WriteBatch, command: AckMessages) -> tuple[int, ...]:
    """Remove acknowledged messages from the table of in-flight messages; return the outcomes."""
    queues: dict[bytes, _AckedQueue] = {}
    results = []
    for ack in command.acks:
        topic = batch.topic(ack.topic)
        if topic is None:
            results.append(int(Acked.STALE))
            continue
        key = queue_key(ack.group, topic.topic_id, ack.queue_id)
        if key not in queues:
            queues[key] = _AckedQueue(batch, key, ack, topic.topic_id)
        results.append(int(queues[key].acknowledge(ack)))
    for queue in queues.values():
        queue.store()
    return tuple(results)


class _AckedQueue:
    """The state of one queue while a command's acks are applied to it."""

    def __init__(self, batch: WriteBatch, key: bytes, ack: Ack, topic_id: int) -> None:
        self._batch = batch
        self._key = key
        self._queue = (ack.group, ack.topic, ack.queue_id)
        self._row = queue_row(batch.rows, key)
        stored = batch.consumer_offset(ack.group, topic_id, ack.queue_id)
        self._offset = -1 if stored is None else stored
        self._is_valid = valid_cursor(self._row, self._offset) >= 0
        self._done = DoneCheck(batch.rows, key)
        self._ended = 0
        self._is_touched = False

    def acknowledge(self, ack: Ack) -> Acked:
        wanted = unpack_bits(ack.bits)
        if not self._is_valid:
            # The consumer offset was moved, so only messages below it count as done.
            is_below = ack.key.start + wanted.bit_length() <= self._offset
            return Acked.BEFORE if is_below else Acked.STALE
        rows = self._batch.rows
        run = run_row(rows, self._key, ack.key)
        held = 0 if run is None else unpack_bits(run.bits) & wanted
        if run is not None and held:
            self._is_touched = True
            self._ended += clear_row(rows, self._key, ack.key, run, held) == 0
            self._done.mark_done(ack.key.start, held)
        rest = wanted & ~held
        if rest and not self._done.are_done(ack.key.start, rest):
            for offset in offsets_of(ack.key.start, rest):
                if (key := current_run(rows, self._key, ack.key, offset)) is not ack.key:
                    self.acknowledge(msgspec.structs.replace(ack, key=key, bits=b"\1"))
            return Acked.DONE if self._done.are_done(ack.key.start, rest) else Acked.STALE
        return Acked.DONE if held else Acked.BEFORE

    def store(self) -> None:
        if self._is_touched and self._row is not None:
            count = self._row.run_count - self._ended
            row = msgspec.structs.replace(self._row, run_count=count)
            store_queue(self._batch, *self._queue, self._key, row)


def apply_changes(batch: WriteBatch, command: ChangeVisibility) -> tuple[int, ...]:
    """Give each message its new visibility time. See `Change`."""
    begin_ms = command.group_ms or command.now_ms
    queues: PoppedQueues = {}
    results = []
    renewed = _renew_runs(batch, queues, command.changes, begin_ms)
    for change in command.changes:
        if change.is_renewal and change in renewed:
            results.append(change.key.pop_ms)
            continue
        queue = popped_queue(batch, queues, change.group, change.topic, change.queue_id)
        pop_ms = _change(batch, queue, change, command.now_ms, begin_ms) if queue else 0
        if queue and not pop_ms:  # an earlier renewal may have moved the message
            key = current_run(batch.rows, queue.key, change.key, change.offset)
            moved = msgspec.structs.replace(change, key=key)
            if key != change.key and _renew_runs(batch, queues, [moved], begin_ms):
                pop_ms = key.pop_ms
            elif key != change.key:
                pop_ms = _change(batch, queue, moved, command.now_ms, begin_ms)
        results.append(pop_ms)
    for queue in queues.values():
        if queue.is_changed and queue.row is not None:
            # The lowest in-flight offset is unchanged, and so is the floor.
            put_queue(batch.rows, queue.key, queue.row)
    return tuple(results)


def _renew_runs(
    batch: WriteBatch, queues: PoppedQueues, changes: list[Change], now_ms: int
) -> set[Change]:
    """Extend the runs whose messages are all renewed, and return the changes that this applies."""
    by_run: dict[tuple[str, str, int, RunKey], list[Change]] = defaultdict(list)
    for each in changes:
        if each.is_renewal and each.is_isolated is None:
            by_run[each.group, each.topic, each.queue_id, each.key].append(each)
    applied: set[Change] = set()
    for (group, topic, queue_id, key), renewals in by_run.items():
        state = popped_queue(batch, queues, group, topic, queue_id)
        if state is None or valid_cursor(state.row, state.offset) < 0:
            continue
        run = run_row(batch.rows, state.key, key)
        if run is None or run.until_ms <= now_ms:
            continue  # a pop may have selected it, and only a new run makes that pop fail
        held = set(offsets_of(key.start, unpack_bits(run.bits)))
        if held <= {each.offset for each in renewals}:
            until_ms = now_ms + max([each.invisible_ms for each in renewals])
            set_time(batch.rows, state.key, key, until_ms, b"")
            applied.update(each for each in renewals if each.offset in held)
    return applied


def _change(
    batch: WriteBatch, state: PoppedQueue, change: Change, now_ms: int, begin_ms: int
) -> int:
    """Move a message to a run of its own, and return its pop time, or 0 for a stale handle."""
    rows, queue, row = batch.rows, state.key, state.row
    if valid_cursor(row, state.offset) < 0:
        return 0
    run, bit = run_row(rows, queue, change.key), change.offset - change.key.start
    if run is None or row is None or not 0 <= bit <= SPAN_MAX:
        return 0
    if not unpack_bits(run.bits) >> bit & 1:
        return 0
    pop_ms = max(now_ms, change.key.pop_ms + 1)
    left = clear_row(rows, queue, change.key, run, 1 << bit)
    key = RunKey(change.offset, pop_ms)
    deliveries = run.deliveries_of(bit)
    deliveries += run.holder == STOCK  # only a consumer that has the message knows its handle
    if change.is_release and batch.level >= Level.TOPIC_POLICIES:
        deliveries = max(0, deliveries - 1)
    changed = RunRow(begin_ms + change.invisible_ms, deliveries, b"\1")
    if batch.level >= Level.GROUP_FILTERS:
        changed = _with_state(changed, run, run.history_of(bit), change)
    put_run(rows, queue, key, changed)
    state.is_changed = True
    state.row = msgspec.structs.replace(
        row,
        run_count=row.run_count + (left != 0),
        newest_pop_ms=max(row.newest_pop_ms, pop_ms),
    )
    return pop_ms


def _with_state(new: RunRow, old: RunRow, history: bytes, change: Change) -> RunRow:
    """Return a message's new run with the phase and the history that a change leads to."""
    ending, until_ms, deliveries = change.ending, new.until_ms, new.deliveries
    handle_ms, failure = 0, ("", "")
    if change.keeps_state:
        phase, failure = old.phase, (old.reason, old.error_id)
        if ending is not Ending.UNKNOWN:
            phase, history = Phase.WAITING, attempts.after_expiry(history, old.phase, deliveries)
    elif change.is_renewal or change.is_isolated is not None:
        was_isolated = old.phase == Phase.ISOLATED
        is_isolated = was_isolated if change.is_isolated is None else change.is_isolated
        phase = Phase.ISOLATED if is_isolated else Phase.RUNNING
        handle_ms = (old.handle_ms or change.key.pop_ms) if change.is_renewal else 0
    elif ending is not Ending.UNKNOWN:
        deliveries = max(0, deliveries - change.may_refund * attempts.refund(history, ending))
        history = attempts.extended(history, ending)
        delay_ms = attempts.paused_ms(history, change.invisible_ms)
        until_ms += delay_ms - change.invisible_ms
        if delay_ms or ending not in (Ending.GIVEN_BACK, Ending.POSTPONED):
            phase, failure = Phase.WAITING, (change.reason, change.error_id)
        else:
            phase = Phase.RELEASED
    elif change.is_release:
        phase = Phase.RELEASED
    else:
        phase = Phase.CHANGED
        history = history if old.phase == phase else attempts.extended(history, ending)
    histories = ((history, new.bits),) if history else ()
    return RunRow(until_ms, deliveries, new.bits, (), b"", handle_ms, phase, histories, *failure)


def attached_ack(ack: Ack) -> AttachedCommand:
    """Return a command that acks messages in the same log entry that stores their copies."""
    return AttachedCommand(ATTACHED_ACK, _encode_ack(ack))


def ack_of_copies(attached: DecodedAttachedCommand) -> Ack | None:
    """Return the acknowledgement in an `attached_ack`; None for other commands."""
    return _decode_ack(attached.payload) if attached.kind == ATTACHED_ACK else None


def attached_final_ack(ack: Ack) -> AttachedCommand:
    """Return a command that acks one message, even if an earlier entry has changed its lease."""
    return AttachedCommand(ATTACHED_FINAL_ACK, _encode_ack(ack))


def apply_attached(batch: WriteBatch, commands: Iterable[DecodedAttachedCommand]) -> None:
    """Apply the acknowledgements that share a log entry with copies of the acked messages."""
    acks = []
    final: dict[tuple[str, str, int, RunKey], int] = defaultdict(int)  # the bits of each run
    for attached in commands:
        ack = _decode_ack(attached.payload)
        if attached.kind == ATTACHED_FINAL_ACK:
            final[ack.group, ack.topic, ack.queue_id, ack.key] |= unpack_bits(ack.bits)
        else:
            acks.append(ack)
    for (group, name, queue_id, known), wanted in final.items():
        if (topic := batch.topic(name)) is not None:
            queue = queue_key(group, topic.topic_id, queue_id)
            for key, bits in _current_runs(batch.rows, queue, known, wanted):
                acks.append(Ack(group, name, queue_id, key, pack_bits(bits)))
    apply_acks(batch, AckMessages(acks))


def _current_runs(
    rows: RowChanges, queue: bytes, known: RunKey, bits: int
) -> Iterator[tuple[RunKey, int]]:
    """Yield the runs and the bits of the in-flight messages that were in the run `known`."""
    run = run_row(rows, queue, known)
    if held := 0 if run is None else unpack_bits(run.bits) & bits:
        yield known, held
    for offset in offsets_of(known.start, bits & ~held):
        if (key := find_run(rows, queue, offset)) is not None:
            yield key, 1 << offset - key.start


def store_queue(
    batch: WriteBatch, group: str, topic: str, queue_id: int, queue: bytes, row: QueueRow
) -> None:
    """Store a consumer group's pop progress in a queue.

    The consumer offset is stored too if the lower bound of the unacked offsets has advanced.
    """
    floor = max(lowest_in_flight(batch.rows, queue, row.cursor), row.floor)
    if floor != row.floor:
        batch.put_consumer_offsets([ConsumerOffset(group, topic, queue_id, floor)])
        row = msgspec.structs.replace(row, floor=floor)
    put_queue(batch.rows, queue, row)
