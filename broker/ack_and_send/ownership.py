"""The check that a consumer still owns an input, and the commands that acknowledge it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from broker.activity.consumer_activity import GroupQueue
from broker.context import BrokerContext
from broker.pop.acks import StaleHandleError
from broker.pop.dead_letters import PopDeadLetters
from broker.pop.pending_changes import PendingChanges, PoppedMessageKey
from broker.replicated import pop_table, queue_locks
from broker.replicated.attached_commands import AttachedCommand
from broker.replicated.attached_offsets import attached_offset
from broker.replicated.feature_levels import Level
from broker.replicated.offset_resets import is_fenced
from broker.replicated.pop_commands import Ack, attached_ack
from broker.replicated.pop_table import RunKey
from dledger.errors import DLedgerError, FlowControlError, InvalidParameterError
from dledger.message import decode_receipt
from dledger.model import TopicConfig
from dledger.remoting.bodies.dedup import AckAndSend
from store.state.write_batch import ConsumerOffset


class Ownership:
    """What the leader knows about the owners of inputs: leases, queue locks and members."""

    def __init__(
        self,
        context: BrokerContext,
        lock_clock: queue_locks.LockClock,
        pending_changes: PendingChanges,
        dead_letters: PopDeadLetters,
        on_commit: Callable[[TopicConfig, GroupQueue, int], None],
    ) -> None:
        """`on_commit` receives a push consumer's offset before it is proposed."""
        self._context = context
        self._lock_clock = lock_clock
        self._pending_changes = pending_changes
        self._dead_letters = dead_letters
        self._on_commit = on_commit

    def begin(
        self, group: str, topic: TopicConfig, request: AckAndSend
    ) -> Callable[[DLedgerError | None], None]:
        """Keep a leased input from being dead-lettered, until the result gets the outcome."""
        keys = [_message_key(group, topic, request)] if request.receipt else []
        self._pending_changes.begin(keys)
        return partial(self._pending_changes.end, keys)

    def acknowledgement(
        self, group: str, topic: TopicConfig, request: AckAndSend
    ) -> list[AttachedCommand | Ack]:
        """Return the commands that acknowledge the input. An `Ack` is for `attached_final_ack`.

        Raises:
            StaleHandleError: The consumer no longer owns the input.
            FlowControlError: The consumer must send a heartbeat first, or its lease is changing.
        """
        committed = self._context.store.consumer_offset(group, topic.name, request.queue_id)
        if request.receipt:
            ack = self._leased(group, topic, request, committed)
            if self._context.store.level >= Level.DATA_IN_LOG:
                return [ack]
            if _message_key(group, topic, request) in self._pending_changes:
                raise FlowControlError("the message's lease is being changed; try again")
            return [attached_ack(ack)]
        self._check_assigned(group, topic, request, committed)
        key = group, topic.topic_id, request.queue_id
        if not request.commit_offset or is_fenced(
            self._context.store.rows, key, request.offset_epoch
        ):
            return []
        _, end = self._context.store.queue_bounds(topic.topic_id, request.queue_id)
        if not request.queue_offset < request.commit_offset <= end:
            raise InvalidParameterError(
                f"invalid offset to commit {request.commit_offset}: expected "
                f"{request.queue_offset + 1} to {end}"
            )
        queue = GroupQueue(group, topic.name, request.queue_id)
        self._on_commit(topic, queue, request.commit_offset)
        return [attached_offset(ConsumerOffset(*queue, request.commit_offset))]

    def _leased(
        self, group: str, topic: TopicConfig, request: AckAndSend, committed: int | None
    ) -> Ack:
        """Return the acknowledgement of a popped input whose lease is still running."""
        handle = decode_receipt(request.receipt, request.queue_offset)
        start = self._context.numbering.without_base(handle.start)
        bit, rows = request.queue_offset - start, self._context.store.rows
        if not (0 <= bit < pop_table.SPAN_MAX and start >= 0 <= handle.pop_ms < 1 << 62):
            raise InvalidParameterError("invalid receipt handle: it does not cover the message")
        key = RunKey(start, handle.pop_ms)
        queue = pop_table.queue_key(group, topic.topic_id, request.queue_id)
        run, progress = pop_table.run_row(rows, queue, key), pop_table.queue_row(rows, queue)
        if run is None or not pop_table.unpack_bits(run.bits) >> bit & 1:
            key = pop_table.current_run(rows, queue, key, request.queue_offset)
            run, bit = pop_table.run_row(rows, queue, key), request.queue_offset - key.start
        if (
            run is None
            or not pop_table.unpack_bits(run.bits) >> bit & 1
            or run.until_ms <= self._context.group_clock.now_ms()
            or pop_table.valid_cursor(progress, -1 if committed is None else committed) < 0
        ):
            raise StaleHandleError("the message's lease has ended")
        if self._dead_letters.is_in_flight(_message_key(group, topic, request)):
            raise StaleHandleError("the message is being moved to the dead letters")
        return Ack(group, topic.name, request.queue_id, key, pop_table.pack_bits(1 << bit))

    def _check_assigned(
        self, group: str, topic: TopicConfig, request: AckAndSend, committed: int | None
    ) -> None:
        """Check what the broker knows about the owner of a pulled input; clients assign queues."""
        if committed is not None and request.queue_offset < committed:
            raise StaleHandleError(f"consumer group {group} has already committed the message")
        if request.is_ordered:
            rows, now_ms = self._context.store.rows, self._lock_clock.now_ms()
            owner = queue_locks.holder(rows, group, topic.name, request.queue_id, now_ms)
            if owner != request.client_id:
                raise StaleHandleError("the consumer no longer holds the queue's lock")
        elif request.client_id not in self._context.clients.client_ids(group):
            reason = f"the consumer is no longer a member of consumer group {group}"
            # A client without `is_complete` would take a refusal for a rebalance, and skip the
            # input. If it is told to retry, its next heartbeat makes it a member again.
            raise StaleHandleError(reason) if request.is_complete else FlowControlError(reason)


def _message_key(group: str, topic: TopicConfig, request: AckAndSend) -> PoppedMessageKey:
    return group, topic.name, request.queue_id, request.queue_offset
