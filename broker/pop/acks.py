"""Handlers that acknowledge, extend or dead-letter popped messages. Serving leader only.

ACK_MESSAGE, BATCH_ACK_MESSAGE and CHANGE_MESSAGE_INVISIBLETIME refuse a superseded receipt handle
with NO_MESSAGE, which clients read as "does not exist". BURY_POPPED, a dledger extension,
dead-letters a message and acknowledges it in one log entry. Acknowledging or dead-lettering a
message that is already acknowledged succeeds. RELEASE_POPPED, also an extension, returns a message
without counting its delivery. CHANGE_LEASES, a third one, changes or releases several leases.

Source: RocketMQ `AckMessageProcessor`, `ChangeInvisibleTimeProcessor`. RocketMQ accepts a stale
handle and ignores it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from struct import Struct
from typing import Final

from msgspec import field

from broker import system_topics
from broker.access.permissions import ACKS_IN_BODY, SUB, on_group, on_topic
from broker.activity.job_statistics import worker_name
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles, respond
from broker.pop.carried_acks import CarriedAcks
from broker.pop.dead_letters import PopDeadLetters
from broker.pop.handler import INVISIBLE_MAX_MS
from broker.pop.lease_batcher import LeaseBatcher
from broker.pop.leases import PopLeases
from broker.pop.pending_changes import PendingChanges
from broker.pop.selection import DeadLetterCandidate
from broker.replicated.feature_levels import Level
from broker.replicated.pop_commands import Ack, Acked, Change
from broker.replicated.pop_leases import LeasedRun
from broker.replicated.pop_table import (
    SPAN_MAX,
    DoneCheck,
    RunKey,
    current_run,
    offsets_of,
    pack_bits,
    queue_key,
    run_row,
    unpack_bits,
)
from dledger.codes import EXT_ATTEMPT, EXT_LINGER_MS, EXT_RENEWAL, RETRY_PREFIX, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.errors import (
    DLedgerError,
    FlowControlError,
    InvalidParameterError,
    RequestError,
)
from dledger.jobs import Ending, error_id, printable
from dledger.message import NORMAL_MARK, ORDER_REVIVE_QUEUE, decode_receipt
from dledger.remoting.bodies.codec import decode_json
from dledger.remoting.bodies.pop import (
    CHANGE_REFUSED,
    CHANGE_UNKNOWN,
    BatchAckEntry,
    LeaseChange,
    Outcome,
    decode_batch_ack,
    decode_lease_changes,
    decode_outcome,
    encode_change_results,
)
from dledger.remoting.commands import Command
from dledger.remoting.headers import Int32, to_ext
from dledger.remoting.pop_headers import (
    AckMessageHeader,
    ChangeInvisibleTimeHeader,
    ChangeInvisibleTimeResponse,
    ChangeLeasesHeader,
)
from dledger.remoting.server import Connection

LINGER_MAX_MS: Final = 200


class StaleHandleError(RequestError):
    """The receipt handle is stale: the message was redelivered or already acknowledged.

    The request had no effect.
    """

    response_code = ResponseCode.NO_MESSAGE


class PartlyAcknowledgedError(RequestError):
    """Only some of the handles in a batch were acknowledged."""

    definite = False

    def __init__(self, ended: int, count: int, reason: DLedgerError) -> None:
        super().__init__(f"{ended} of {count} handles are acknowledged, not all: {reason}")
        self.response_code = reason.response_code  # type: ignore[misc]


class PopAckHandlers:
    """Handlers that acknowledge popped messages or change their lease."""

    def __init__(
        self,
        context: BrokerContext,
        batcher: LeaseBatcher,
        dead_letters: PopDeadLetters,
        in_flight: PendingChanges,
        leases: PopLeases,
        *,
        on_acknowledged: Callable[[str], None],
        on_visibility: Callable[[str], None],
        on_given_back: Callable[[str, str], None],
        redirect: Callable[[Connection, Command], None],
    ) -> None:
        """Create the handlers.

        Args:
            context: The broker context.
            batcher: Proposes the acknowledgements and lease changes.
            dead_letters: Knows the messages being dead-lettered, which cannot be acknowledged.
            in_flight: Tracks the messages whose visibility is being changed.
            leases: Extends the leases of blocked workers.
            on_acknowledged: Called with a topic that now has fewer unacked messages.
            on_visibility: Called with a topic in which more messages may be visible.
            on_given_back: Called with the group and the topic of a message that is visible at once.
            redirect: Receives requests that had no effect because leadership was lost.
        """
        self._context = context
        self._batcher = batcher
        self._dead_letters = dead_letters
        self._pending_changes = in_flight
        self._leases = leases
        self._on_acknowledged = on_acknowledged
        self._on_visibility = on_visibility
        self._on_given_back = on_given_back
        self._redirect = redirect
        self.carried = CarriedAcks(batcher, self._checked, on_acknowledged)

    @handles(Code.ACK_MESSAGE, at=HandledBy.LEADER, requires=[on_group(SUB), on_topic(SUB)])
    def ack(self, connection: Connection, command: Command) -> None:
        """Acknowledge one message.

        Raises:
            DLedgerError: The request was refused and nothing was proposed.

        Durability: committed on a majority before a successful response.
        """
        header = command.header(AckMessageHeader)
        handle = decode_receipt(header.handle, header.queue_offset)
        bits = pack_bits(1 << _bit_index(handle.start, header.queue_offset))
        ack = self._checked(
            header.consumer_group,
            header.topic,
            header.queue_id,
            RunKey(handle.start, handle.pop_ms),
            bits,
        )
        self._add(connection, command, [ack], order=handle.revive_queue == ORDER_REVIVE_QUEUE)

    @handles(Code.BATCH_ACK_MESSAGE, at=HandledBy.LEADER, requires=[ACKS_IN_BODY])
    def batch_ack(self, connection: Connection, command: Command) -> None:
        """Acknowledge several messages. The request succeeds only if no receipt handle is stale.

        The header field EXT_PATIENCE_MS says how long the broker may wait for other
        acknowledgements to write in the same log entry.

        Raises:
            DLedgerError: The request was refused and nothing was proposed.

        Durability: committed on a majority before a successful response.
        """
        body = decode_batch_ack(command.body)
        if not body.acks:
            raise InvalidParameterError("empty acknowledgement batch: expected at least one entry")
        acks = [self._of_entry(entry) for entry in body.acks]
        order = any(entry.revive_queue == ORDER_REVIVE_QUEUE for entry in body.acks)
        linger = command.ext.get(EXT_LINGER_MS, "")
        linger_ms = int(linger) if linger.isascii() and linger.isdigit() else 0
        linger_s = min(linger_ms, LINGER_MAX_MS) / 1000
        self._add(connection, command, acks, order=order, linger_s=linger_s)

    @handles(
        Code.CHANGE_MESSAGE_INVISIBLETIME,
        at=HandledBy.LEADER,
        requires=[on_group(SUB), on_topic(SUB)],
    )
    def change(self, connection: Connection, command: Command) -> None:
        """Set a new lease for a message, which gives it a new receipt handle."""
        self._change(connection, command, is_release=False)

    @handles(Code.RELEASE_POPPED, at=HandledBy.LEADER, requires=[on_group(SUB), on_topic(SUB)])
    def release(self, connection: Connection, command: Command) -> None:
        """Set a new lease, and undo the count of the message's current delivery."""
        self._change(connection, command, is_release=True)

    @handles(Code.CHANGE_LEASES, at=HandledBy.LEADER, requires=[on_group(SUB), on_topic(SUB)])
    def change_leases(self, connection: Connection, command: Command) -> None:
        """Change or release several leases, and respond with a result for each.

        Raises:
            DLedgerError: The request was refused and nothing was proposed.

        Durability: a change whose result is a pop time is committed on a majority.
        """
        header = command.header(ChangeLeasesHeader)
        group, topic = header.consumer_group, header.topic
        changes = decode_lease_changes(command.body)
        self._context.gate.check()
        results, left = [CHANGE_REFUSED] * len(changes), len(changes)
        keeps = self._keeps_handles(command)

        def done(at: int, pop_ms: int | None, error: DLedgerError | None) -> None:
            nonlocal left
            if pop_ms:
                results[at] = pop_ms
            elif error is not None and not error.definite:
                results[at] = CHANGE_UNKNOWN
            left -= 1
            if not left:
                pairs = list(zip(changes, results, strict=True))
                told = [change.pop_ms if keeps and own > 0 else own for change, own in pairs]
                connection.reply(command, body=encode_change_results(told))
                self._changed(connection, command, header, pairs)

        for at, change in enumerate(changes):
            try:
                self._batcher.change(
                    self._checked_change(command, group, topic, change), partial(done, at)
                )
            except DLedgerError as refused:
                done(at, None, refused)

    @handles(Code.REPORT_FAILURE, at=HandledBy.LEADER, requires=[on_group(SUB), on_topic(SUB)])
    def report_failure(self, connection: Connection, command: Command) -> None:
        """Count the failure of a task that its worker acknowledges. Nothing is replicated."""
        context, header = self._context, command.header(ChangeLeasesHeader)
        group, outcome = header.consumer_group, decode_json(command.body, Outcome)
        if context.store.group(group) is not None and context.store.topic(header.topic):
            failure = group, header.topic, outcome.reason, outcome.traceback
            worker = worker_name(context.clients, group, connection)
            context.jobs.sent_back(*failure, worker, is_dead=False)
        connection.reply(command)

    # --- helpers --------------------------------------------------------------------------------

    def _change(self, connection: Connection, command: Command, *, is_release: bool) -> None:
        header = command.header(ChangeInvisibleTimeHeader)
        handle = decode_receipt(header.handle, header.queue_offset)
        change = LeaseChange(
            header.queue_id,
            handle.start,
            handle.pop_ms,
            header.queue_offset,
            header.invisible_ms,
            is_release,
            decode_outcome(command.ext.get(EXT_ATTEMPT, "")),
        )
        keeps = self._keeps_handles(command)

        def done(pop_ms: int | None, error: DLedgerError | None) -> None:
            if not pop_ms:
                error = error or StaleHandleError("the receipt handle has expired")
                self._fail(connection, command, error)
                return
            response = ChangeInvisibleTimeResponse(
                pop_ms=handle.pop_ms if keeps else pop_ms,
                invisible_ms=header.invisible_ms,
                revive_queue=handle.revive_queue,
            )
            connection.reply(command, 0, to_ext(response))
            self._changed(connection, command, header, [(change, pop_ms)])

        self._batcher.change(
            self._checked_change(command, header.consumer_group, header.topic, change), done
        )

    def _keeps_handles(self, command: Command) -> bool:
        """Ask before proposing: the level may rise between the apply and the response."""
        return EXT_RENEWAL in command.ext and self._context.store.level >= Level.GROUP_FILTERS

    def _checked_change(
        self, command: Command, group: str, topic: str, change: LeaseChange
    ) -> Change:
        level = self._context.store.level
        if not 0 <= change.invisible_ms <= INVISIBLE_MAX_MS:
            raise InvalidParameterError(
                f"invalid invisibleTime {change.invisible_ms}: expected 0 to {INVISIBLE_MAX_MS} ms"
            )
        key, queue_id, offset = RunKey(change.start, change.pop_ms), change.queue_id, change.offset
        # Apply the same checks as to an acknowledgement.
        bit = _bit_index(key.start, offset)
        key = self._checked(group, topic, queue_id, key, pack_bits(1 << bit)).key
        offset = key.start + bit
        if level < Level.DATA_IN_LOG and (group, topic, queue_id, offset) in self._pending_changes:
            # An ack-and-send that is still waiting for its batch would name the old lease.
            raise FlowControlError("the message is being acknowledged or changed; try again")
        is_release = change.is_release
        is_renewal = EXT_RENEWAL in command.ext and level >= Level.DATA_IN_LOG and not is_release
        lease = group, topic, queue_id, key, offset, change.invisible_ms, is_release, is_renewal
        if (outcome := change.outcome) is None or level < Level.GROUP_FILTERS:
            return Change(*lease)
        reason = printable(outcome.reason)
        error = error_id(reason) if outcome.ending.is_failure else ""
        return Change(
            *lease, outcome.ending, reason, error, outcome.is_isolated, outcome.is_renewed
        )

    def _changed(
        self,
        connection: Connection,
        command: Command,
        header: ChangeLeasesHeader | ChangeInvisibleTimeHeader,
        results: Iterable[tuple[LeaseChange, int]],
    ) -> None:
        """Watch the new leases of a worker that may block, and wake the waiting pops."""
        runs: dict[int, list[tuple[LeasedRun, int]]] = {}  # by lease duration
        for change, pop_ms in results:
            if pop_ms > 0 and not change.invisible_ms:
                self._on_given_back(header.consumer_group, header.topic)
            if pop_ms > 0 and change.outcome and change.outcome.ending is not Ending.UNKNOWN:
                self._record_ending(connection, header, change.outcome)
            elif pop_ms > 0 and not change.is_release:
                start = change.start if pop_ms == change.pop_ms else change.offset
                key = RunKey(self._context.numbering.without_base(start), pop_ms)
                run = LeasedRun(header.consumer_group, header.topic, change.queue_id, key)
                bit = 1 << change.offset - start
                runs.setdefault(change.invisible_ms, []).append((run, bit))
        for lease_ms, alike in runs.items():
            self._leases.watch(connection, command, alike, lease_ms)
        self._on_visibility(header.topic)

    def _record_ending(
        self,
        connection: Connection,
        header: ChangeLeasesHeader | ChangeInvisibleTimeHeader,
        outcome: Outcome,
    ) -> None:
        if outcome.ending.is_failure:
            context, group = self._context, header.consumer_group
            worker = worker_name(context.clients, group, connection)
            context.jobs.failed(group, header.topic, outcome.reason, outcome.traceback, worker)

    def _add(
        self,
        connection: Connection,
        command: Command,
        acks: Sequence[Ack],
        *,
        order: bool,
        linger_s: float = 0.0,
    ) -> None:
        left, ended = len(acks), 0
        worst: DLedgerError | None = None

        def done(acked: int | None, error: DLedgerError | None) -> None:
            nonlocal left, worst, ended
            left -= 1
            ended += acked == Acked.DONE
            if error is None and acked == Acked.STALE:
                error = StaleHandleError("the receipt handle has expired or is unknown")
            if error is not None and (worst is None or not error.definite):
                worst = error
            if left:
                return
            if worst is None:
                connection.reply(command)
            elif ended and worst.definite:
                connection.reply_error(command, PartlyAcknowledgedError(ended, len(acks), worst))
            else:
                self._fail(connection, command, worst)
            notify = self._on_visibility if order else self._on_acknowledged
            for topic in dict.fromkeys(ack.topic for ack in acks):
                notify(topic)

        for ack in acks:
            try:
                self._batcher.ack(ack, done, linger_s)
            except DLedgerError as refused:
                done(None, refused)

    def _of_entry(self, entry: BatchAckEntry) -> Ack:
        bits = pack_bits(unpack_bits(entry.bitmap()))
        topic = entry.topic
        if entry.retry_mark != NORMAL_MARK and not topic.startswith(RETRY_PREFIX):
            topic = system_topics.retry_topic(entry.group)
        if min(entry.start, entry.pop_ms, entry.queue_id) < 0 or not bits:
            raise InvalidParameterError(
                "acknowledgement out of range: expected at least one message and a "
                "non-negative offset, pop time and queue id"
            )
        key = RunKey(entry.start, entry.pop_ms)
        return self._checked(entry.group, topic, entry.queue_id, key, bits)

    def _checked(self, group: str, topic: str, queue_id: int, key: RunKey, bits: bytes) -> Ack:
        """Check the parts of a receipt handle, and return them with the store's offset."""
        self._context.existing_topic(topic)
        if self._context.numbering.base:
            key = RunKey(self._context.numbering.without_base(key.start), key.pop_ms)
        if not 0 < len(group.encode()) <= 255 or not 0 <= queue_id < 1 << 31:
            raise InvalidParameterError(
                f"invalid consumer group {group[:64]!r} or queue ID {queue_id}: expected "
                "a name of 1 to 255 bytes and a non-negative 32-bit ID"
            )
        if len(bits) > SPAN_MAX // 8 or key.start >= 1 << 62 or key.pop_ms >= 1 << 62:
            raise InvalidParameterError(
                "invalid receipt handle: its offset, pop time or bitmap is out of range"
            )
        for offset in (
            () if self._dead_letters.is_idle else offsets_of(key.start, unpack_bits(bits))
        ):
            if self._dead_letters.is_in_flight((group, topic, queue_id, offset)):
                raise StaleHandleError("the message is being moved to the dead letters")
        return Ack(group, topic, queue_id, key, bits)

    def _fail(self, connection: Connection, command: Command, error: DLedgerError) -> None:
        respond(connection, command, error, self._redirect)


def _bit_index(start: int, queue_offset: int) -> int:
    index = queue_offset - start
    if not 0 <= index < SPAN_MAX:
        raise InvalidParameterError(
            f"offset {queue_offset} is outside the offset range of the receipt handle"
        )
    return index


REJECTED_REASON: Final = "given up by its consumer"
# Refuse dead-lettering with less lease left: the message could be redelivered first.
INVISIBLE_LEFT_MIN_MS: Final = 5000
_UNIT: Final = Struct(">qiq")


class DeadLetterHeader(AckMessageHeader, kw_only=True):
    """The BURY_POPPED header: an acknowledgement plus the consumer's attempt count."""

    attempts: Int32 = field(name="attempts", default=0)


class PopDeadLetterHandlers:
    """Handler that dead-letters popped messages at the consumer's request."""

    def __init__(
        self,
        context: BrokerContext,
        dead_letters: PopDeadLetters,
        *,
        redirect: Callable[[Connection, Command], None],
    ) -> None:
        """`redirect` receives requests that had no effect because leadership was lost."""
        self._context = context
        self._dead_letters = dead_letters
        self._redirect = redirect

    @handles(Code.BURY_POPPED, at=HandledBy.LEADER, requires=[on_group(SUB), on_topic(SUB)])
    async def dead_letter(self, connection: Connection, command: Command) -> None:
        """Move a popped message to its consumer group's dead-letter topic.

        Raises:
            DLedgerError: The request was refused and had no effect.

        Durability: committed on a majority before a successful response.
        """
        header = command.header(DeadLetterHeader)
        self._context.gate.check()
        dead = self._find(header)
        if dead is None:
            # A deposed leader would not know that the message was redelivered.
            await self._context.raft.read_barrier()
            dead = self._find(header)
        if dead is None:
            connection.reply(command)
            return

        def done(error: DLedgerError | None) -> None:
            respond(connection, command, error, self._redirect)

        message_key = (header.consumer_group, header.topic, header.queue_id)
        if not self._dead_letters.dead_letter(*message_key, dead, done):
            raise FlowControlError("another request for this message is in progress; try again")

    def _find(self, header: DeadLetterHeader) -> DeadLetterCandidate | None:
        """Return the message that a handle refers to, or None if it is already acknowledged."""
        store, without_base = self._context.store, self._context.numbering.without_base
        topic = self._context.existing_topic(header.topic)
        handle = decode_receipt(header.handle, header.queue_offset)
        offset, key = (
            without_base(header.queue_offset),
            RunKey(without_base(handle.start), handle.pop_ms),
        )
        queue = queue_key(header.consumer_group, topic.topic_id, header.queue_id)
        key = current_run(store.rows, queue, key, max(0, offset))
        run = run_row(store.rows, queue, key)
        if (
            run is not None
            and run.until_ms < self._context.group_clock.now_ms() + INVISIBLE_LEFT_MIN_MS
        ):
            raise StaleHandleError(
                "cannot dead-letter the message: it is about to be delivered again"
            )
        for deliveries, bits in () if run is None else run.delivery_counts():
            if offset >= key.start and bits >> offset - key.start & 1:
                unit = store.read_unit_bytes(topic.topic_id, header.queue_id, offset, 1)
                at, size_bytes, _ = _UNIT.unpack(unit)
                times = max(deliveries, header.attempts)
                return DeadLetterCandidate(key, offset, at, size_bytes, times, REJECTED_REASON)
        if DoneCheck(store.rows, queue).are_done(offset, 1):
            return None
        raise StaleHandleError("the receipt handle has expired or is unknown")
