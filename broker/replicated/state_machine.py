"""The broker's state machine, which applies committed log entries to the state store.

Applying is deterministic: it reads only the entries and the store, never a clock or randomness, so
all replicas reach the same state. It is also total: every command that a leader can write has
either an effect or a refusal as its result. Anything else is a broken invariant, which stops the
process before replicas can diverge.

Each feature's module defines its commands and their effects. This module dispatches to them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import groupby
from typing import Any, Final, Protocol, assert_never

import msgspec

from broker.replicated import (
    attached_offsets,
    bindings,
    catalog_commands,
    dedup_table,
    fence,
    filter_table,
    forced_switch,
    group_clock,
    id_covers,
    id_ranges,
    lite_commands,
    lite_table,
    live_settings,
    offset_resets,
    pending_outputs,
    pop_commands,
    pop_discards,
    pop_leases,
    pop_stocks,
    pop_table,
    queue_locks,
    request_modes,
    timer_commands,
    topic_generations,
    topic_groups,
    transaction_table,
    unfinished_jobs,
    users,
)
from broker.replicated.applied_effects import AppliedEffects, MessagesApplied
from broker.replicated.attached_commands import DecodedAttachedCommand, decode_attached
from broker.replicated.bulk_apply import apply_single_messages
from broker.replicated.command_types import RAFT_TYPES_END, CommandType
from broker.replicated.commands import decode_entry
from broker.replicated.digest import after_entry, after_messages
from broker.replicated.feature_levels import Level, check_level
from broker.replicated.group_clock import advance_clock, clock_ms
from broker.replicated.messages_command import decode_messages
from broker.replicated.metadata_commands import (
    CheckDigest,
    CommitOffsets,
    Control,
    DeleteGroup,
    DeleteQueue,
    DeleteTopic,
    PutGroup,
    PutTopic,
    RaiseLevel,
    TrimLog,
    TrimQueues,
    offsets_of,
)
from broker.replicated.move_command import index_move
from broker.replicated.offset_resets import without_stale_commits
from broker.replicated.queue_deletion import has_grown, may_delete
from broker.replicated.topic_generations import begin_generation, end_generation
from broker.system_topics import retry_topic
from dledger.errors import StoreError, invariant
from dledger.model import TopicConfig
from store.state import keys
from store.state.feature_tables import RowChanges
from store.state.state_store import StateStore
from store.state.write_batch import WriteBatch

_Queues = list[tuple[int, int]]

# The field in which each command carries the leader's reading of the group clock.
_GROUP_TIME: Final[dict[type[msgspec.Struct], str]] = {
    group_clock.TimeSeen: "now_ms",
    transaction_table.EndTransactions: "now_ms",
    pop_leases.EndLeases: "now_ms",
    pop_leases.RenewLeases: "group_ms",
    pop_commands.PopMessages: "group_ms",
    pop_commands.PopBatch: "group_ms",
    pop_stocks.EndStocks: "group_ms",
    pop_commands.ChangeVisibility: "group_ms",
    dedup_table.PutIds: "now_ms",
    dedup_table.MoveIds: "now_ms",
    dedup_table.ExpireIds: "now_ms",
    pending_outputs.CompleteInput: "now_ms",
    lite_commands.PopLite: "group_ms",
    lite_commands.PopLiteBatch: "group_ms",
    lite_commands.ChangeSubscriptions: "group_ms",
}
ON_ROWS: Final[dict[type[msgspec.Struct], Callable[[RowChanges, Any], object]]] = {
    queue_locks.LockQueues: queue_locks.apply_lock,
    queue_locks.UnlockQueues: queue_locks.apply_unlock,
    transaction_table.EndTransactions: transaction_table.apply_end,
    transaction_table.ChecksSent: transaction_table.apply_checks,
    transaction_table.KeepHalfMessages: transaction_table.apply_keep,
    live_settings.PutSettings: live_settings.apply_settings,
    users.ChangeAccess: users.apply_access,
    topic_groups.ReleaseTopic: topic_generations.apply_release,
    pending_outputs.OutputsForwarded: pending_outputs.apply_forwarded,
    pop_table.SweepRetries: pop_table.apply_sweep,
}
_MOVES: Final[dict[type[msgspec.Struct], Callable[[WriteBatch, Any, _Queues], object]]] = {
    offset_resets.ResetOffsets: offset_resets.apply_reset,
    offset_resets.ResetsFollowed: offset_resets.apply_followed,
}
_ON_BATCH: Final[dict[type[msgspec.Struct], Callable[[WriteBatch, Any], object]]] = {
    group_clock.TimeSeen: group_clock.apply_time,
    pop_commands.PopMessages: pop_commands.apply_pop,
    pop_commands.PopBatch: pop_commands.apply_pops,
    pop_stocks.EndStocks: pop_stocks.apply_ends,
    pop_discards.DiscardJobs: pop_discards.apply_discard,
    pop_commands.AckMessages: pop_commands.apply_acks,
    pop_commands.ChangeVisibility: pop_commands.apply_changes,
    request_modes.SetRequestMode: request_modes.apply,
    pop_leases.RenewLeases: pop_leases.apply_renew,
    pop_leases.EndLeases: pop_leases.apply_end,
    bindings.ChangeBindings: bindings.apply,
    topic_groups.ChangeTopicGroups: topic_groups.apply_change,
    dedup_table.AddPeers: dedup_table.apply_add_peers,
    dedup_table.RemovePeer: dedup_table.apply_remove_peer,
    id_covers.PutCovers: id_covers.apply,
}
_WITH_EFFECTS: Final[
    dict[type[msgspec.Struct], Callable[[WriteBatch, Any, AppliedEffects], object]]
] = {
    catalog_commands.UpdateCatalog: catalog_commands.apply,
    dedup_table.PutIds: dedup_table.apply_put,
    dedup_table.MoveIds: dedup_table.apply_move,
    dedup_table.ExpireIds: dedup_table.apply_expire,
    fence.SetFenced: fence.apply,
    filter_table.PutFilters: filter_table.apply,
    fence.SetRetired: fence.apply_retired,
    forced_switch.RewindConsumers: forced_switch.apply,
    forced_switch.TrustOffsets: forced_switch.apply_trust,
    lite_commands.PopLite: lite_commands.apply_pop,
    lite_commands.PopLiteBatch: lite_commands.apply_pops,
    lite_commands.ChangeSubscriptions: lite_commands.apply_subscriptions,
    lite_commands.SweepLite: lite_commands.apply_sweep,
}


def apply_feature(batch: WriteBatch, command: Any, effects: AppliedEffects) -> object:
    """Apply a command that a feature module defines, and return the command's result.

    Changes to offset resets and to the broker group's replicated clock are reported in `effects`.
    """
    type_ = type(command)
    group_ms = getattr(command, _GROUP_TIME.get(type_, ""), 0)
    if group_ms and batch.level >= Level.GROUP_CLOCK:
        effects.clock_moved(group_clock.advance_clock(batch.rows, group_ms))
    if isinstance(command, pending_outputs.CompleteInput):
        apply_attached(batch, list(command.decoded()), effects)
        return None
    if type_ in ON_ROWS:
        return ON_ROWS[type_](batch.rows, command)
    if type_ in _MOVES:
        return _MOVES[type_](batch, command, effects.resets)
    if type_ in _WITH_EFFECTS:
        return _WITH_EFFECTS[type_](batch, command, effects)
    return _ON_BATCH[type_](batch, command)


def apply_attached(
    batch: WriteBatch, commands: Sequence[DecodedAttachedCommand], effects: AppliedEffects
) -> None:
    """Apply the state changes that share a log entry with messages, after they were stored.

    The effect is that of applying them one by one. No other kind reads or changes the ids' rows.
    """
    ids = [each for each in commands if each.kind == dedup_table.ATTACHED_IDS]
    others = [each for each in commands if each.kind != dedup_table.ATTACHED_IDS]
    dedup_table.apply_attached(batch, ids, effects)
    for kind, run in groupby(others, lambda each: each.kind):
        if kind in (pop_commands.ATTACHED_ACK, pop_commands.ATTACHED_FINAL_ACK):
            pop_commands.apply_attached(batch, run)
            continue
        for attached in run:
            if kind == attached_offsets.ATTACHED_OFFSET:
                attached_offsets.apply_attached(batch, attached, effects)
            elif kind == pending_outputs.ATTACHED_PIECE:
                pending_outputs.apply_attached(batch.rows, attached)
            else:
                transaction_table.apply_attached(batch.rows, attached)


Buffer = bytes | bytearray | memoryview


class Entry(Protocol):
    """The part of `dledger.raft.interfaces.LogEntry` that the state machine reads."""

    @property
    def index(self) -> int:
        """The entry's index in the log."""
        ...

    @property
    def term(self) -> int:
        """The term in which the entry was appended."""
        ...

    @property
    def body(self) -> Buffer:
        """The encoded command."""
        ...


DIGEST_ENTRIES: Final = 1000
_ALL_STORED: Final = MessagesApplied()


class StateDivergedError(StoreError):
    """This replica's state differs from the leader's for the same log. It must be rebuilt."""

    definite = True


class BrokerStateMachine:
    """State machine over a `StateStore`. Implements `dledger.raft.interfaces.StateMachine`."""

    def __init__(
        self,
        store: StateStore,
        on_applied: Callable[[AppliedEffects], None] | None = None,
        *,
        digest_entries: int = DIGEST_ENTRIES,
    ) -> None:
        """Create a state machine.

        Args:
            store: The state to which entries are applied.
            on_applied: Called after each transaction with effects, before `apply` returns.
            digest_entries: A digest checkpoint is stored at every multiple of this index.

        Raises:
            StoreError: The state has a feature level that this version does not support.
        """
        check_level(store.level)
        self._store = store
        self._on_applied = on_applied
        self._digest_entries = digest_entries
        # Cached copy of the stored group clock, which every entry needs.
        self._clock_ms = clock_ms(store.rows)
        store.rows.on_replaced(self._state_replaced)

    @property
    def applied_index(self) -> int:
        """Index of the last entry whose effects are stored."""
        return self._store.applied_index

    def apply(self, entries: Sequence[Entry]) -> list[object]:
        """Apply consecutive entries atomically.

        Entries at or below the applied index are skipped, with the result None.

        Returns:
            One result per entry, as documented with each command. None for Raft's own entries.

        Raises:
            DiskFullError: Nothing was applied. The call may be repeated.
            InvariantError: A command is malformed, or the entries are not consecutive.
            StateDivergedError: This replica's digest differs from the leader's.

        Durability: the effects and the applied index are written atomically, possibly later.
        """
        effects = AppliedEffects(clock_ms=self._clock_ms)
        held = self._store.applied_index
        # Each entry takes effect exactly once. After a snapshot is installed, the state is ahead of
        # the log, and Raft may pass entries that the state already includes.
        at = 0 if not entries else min(max(0, held + 1 - entries[0].index), len(entries))
        results: list[object] = [None] * at
        if at == len(entries):
            return results
        self._check_order(entries[at], entries[-1], len(entries) - at)
        with self._store.write() as batch:
            while len(results) < len(entries):
                results += self._apply_some(batch, entries, len(results), effects)
            effects.lite_runs = lite_commands.changed_runs(batch)
            effects.facts = batch.rows.changed_topics
            _record_usage_changes(batch, effects)
            # Same transaction as the effects: after a crash, replay resumes at the right entry.
            batch.set_applied(entries[-1].index, entries[-1].term)
        # Update memory only after the commit, so that a retry after DiskFullError starts from the
        # same state.
        self._clock_ms = effects.clock_ms
        for index, digests in effects.ids_logged.items():
            self._store.ids.add(index, entries[index - entries[0].index].term, digests)
        if self._on_applied is not None and (
            effects.queues
            or effects.topics
            or effects.groups
            or effects.offsets_stored
            or effects.checkpoint
            or effects.resets
            or effects.settings
            or effects.fence
            or effects.catalog
            or effects.facts
            or effects.is_renumbered
            or effects.filters
            or effects.ids_added
            or effects.ids_deleted
            or effects.lite_topics
            or effects.lite_runs
            or effects.lite_deliveries
            or effects.lite_subscriptions
            or effects.changes_usage
            or effects.group_ms is not None
        ):
            self._on_applied(effects)
        return results

    def _state_replaced(self) -> None:
        check_level(self._store.level)
        self._clock_ms = clock_ms(self._store.rows)

    def _check_order(self, first: Entry, last: Entry, count: int) -> None:
        index, term = self._store.applied_index, self._store.applied_term
        # A gap would silently lose committed entries. The only exception is index 1, which belongs
        # to Raft and is never passed to the state machine.
        follows = first.index == index + 1 or (index == 0 and first.index == 2)
        invariant(
            follows and last.index == first.index + count - 1 and term <= first.term <= last.term,
            "entries to apply are not consecutive",
            index=first.index,
            last_index=last.index,
            count=count,
            term=first.term,
            applied_index=index,
            applied_term=term,
        )

    def _apply_some(
        self, batch: WriteBatch, entries: Sequence[Entry], at: int, effects: AppliedEffects
    ) -> list[object]:
        """Apply `entries[at]`, or consecutive single-message entries from there; return results."""
        index = entries[0].index + at
        # All replicas must checkpoint at the same index, so a bulk apply never crosses one.
        until_checkpoint = -index % self._digest_entries + 1
        results: list[object] = []
        if batch.level >= Level.USERS:
            positions = range(at, min(at + until_checkpoint, len(entries)))
            count = apply_single_messages(batch, entries, positions, index, effects)
            results = [_ALL_STORED] * count
        if not results:
            results = [_apply_entry(batch, entries[at], effects)]
        if len(results) == until_checkpoint:
            index += until_checkpoint - 1
            batch.checkpoint(index)
            effects.checkpoint = (index, batch.digest)
        return results


def _record_usage_changes(batch: WriteBatch, effects: AppliedEffects) -> None:
    effects.timer_topics, rows = batch.timers.topics, batch.rows
    if any(rows.pending.values.values()):
        effects.counted_topic_ids = id_ranges.changed_topics(rows) + lite_table.changed_parents(
            rows
        )
        effects.half_offsets = transaction_table.changed_halves(rows)


def _check_digest(batch: WriteBatch, index: int, digest: bytes) -> None:
    own = batch.digest_at(index)
    # A replica may no longer have this checkpoint; that proves nothing. A different digest means
    # that it would serve different data for the same log, so it must stop.
    if own is not None and own != digest:
        raise StateDivergedError(
            f"the state after entry {index} is not the leader's ({own.hex()}, leader "
            f"{digest.hex()}): this replica must be rebuilt from its peers"
        )


def messages_of(body: Buffer) -> Buffer | None:
    """Return the MESSAGES command contained in a log entry, or None if there is none."""
    type_ = body[0]
    if type_ == CommandType.MESSAGES:
        return body
    if type_ == CommandType.MESSAGES_WITH_COMMANDS:
        return decode_attached(body)[1]
    return timer_commands.messages_of(body) if timer_commands.is_timer_command(type_) else None


def _apply_entry(batch: WriteBatch, entry: Entry, effects: AppliedEffects) -> object:
    """Apply one entry and update the digest."""
    body = entry.body
    effects.entry_index, effects.runs, effects.locations = entry.index, [], []
    result = _apply_body(batch, entry.index, body, effects)
    is_stored = result is _ALL_STORED and body[0] == CommandType.MESSAGES
    # The digest algorithm depends on the feature level, not on the running version, so that old and
    # new replicas agree during an upgrade. Raft's own entries are not hashed.
    if is_stored and batch.level >= Level.USERS:
        batch.set_digest(after_messages(batch.digest, effects.locations))
    elif body[0] >= RAFT_TYPES_END:
        batch.set_digest(after_entry(batch.digest, entry.index, entry.term, result, effects))
    return result


def _apply_body(batch: WriteBatch, index: int, body: Buffer, effects: AppliedEffects) -> object:
    invariant(len(body), "empty log entry")
    type_ = body[0]
    if type_ == CommandType.MESSAGES:
        return _apply_messages(batch, index, body, effects)
    if type_ < RAFT_TYPES_END:
        return None
    if type_ == CommandType.MOVE_MESSAGES:
        index_move(batch.indexed, body)
        return None
    if type_ == CommandType.MOVE_TIMERS:
        timer_commands.apply_move(batch, body)
        return None
    if timer_commands.is_timer_command(type_):
        return timer_commands.apply(batch, index, body, effects, _apply_messages)
    if type_ == CommandType.MESSAGES_WITH_COMMANDS:
        attachments, messages = decode_attached(body)
        applied = _apply_messages(batch, index, messages, effects)
        if batch.level >= Level.GROUP_CLOCK:
            effects.clock_moved(advance_clock(batch.rows, attachments[0].time_ms))
        effective = []
        for attached in attachments:
            # An attached command takes effect if and only if its messages were stored. Otherwise a
            # transaction could end, or a popped message be acked, without its copy.
            if attached.topic_id not in applied.missing_topic_ids:
                effective.append(attached)
            elif attached.kind == dedup_table.ATTACHED_IDS:
                dedup_table.skip_attached(batch, attached, index)
        apply_attached(batch, effective, effects)
        return applied
    effects.settings |= type_ in (CommandType.PUT_SETTINGS, CommandType.CHANGE_ACCESS)
    command = decode_entry(body)
    if isinstance(command, Control):
        return _apply_control(batch, command, effects)
    return apply_feature(batch, command, effects)


def _apply_messages(
    batch: WriteBatch, index: int, body: Buffer, effects: AppliedEffects
) -> MessagesApplied:
    command = decode_messages(body)
    missing: list[int] = []
    schedule = timer_commands.delay_topic_ids(batch)
    append, add_run, queues = batch.append_units, effects.runs.append, effects.queues
    locations, pack = effects.locations, keys.QUEUE_KEY.pack
    for run in command.runs:
        topic_id, queue_id, first_queue_offset, units = run
        offset_max = append(topic_id, queue_id, first_queue_offset, units)
        add_run((topic_id, queue_id, offset_max))
        if offset_max is None:
            # The topic was deleted between the proposal and the apply.
            missing.append(topic_id)
        else:
            queues[topic_id, queue_id] = offset_max
            locations += (pack(topic_id, queue_id), units)
            if topic_id in schedule:
                timer_commands.apply_scheduled(batch, run, command, effects)
            elif lite_commands.is_parent(batch, topic_id):
                lite_commands.index_messages(batch, run, command, effects)
    for group in command.key_groups:
        batch.put_keys(group.key_bytes, group.records)
    if command.limits is not None:
        # The leader deduplicated these sends before it assigned their offsets. Replicas only record
        # them, so they cannot decide differently.
        batch.record_sends(
            command.sends,
            limits=command.limits,
            index=index,
            timestamp_ms=effects.clock_ms or command.store_timestamp_ms,
            without=missing,
        )
    return MessagesApplied(tuple(sorted(set(missing)))) if missing else _ALL_STORED


def _apply_control(batch: WriteBatch, command: Control, effects: AppliedEffects) -> object:
    match command:
        case PutTopic(config, only_create):
            return _put_topic(batch, config, effects, only_create=only_create)
        case DeleteTopic():
            return _delete_topic(batch, command, effects)
        case PutGroup(config, only_create):
            group = batch.group(config.name)
            if group is None or not only_create:
                effects.groups.append(config.name)
                group = topic_groups.put_group(batch, config)
            return group
        case DeleteGroup(name, delete_offsets):
            return _delete_group(batch, name, effects, delete_offsets=delete_offsets)
        case DeleteQueue():
            return _delete_queue(batch, command, effects)
        case CommitOffsets():
            # A commit that raced with an offset reset must not undo the reset.
            stored = batch.put_consumer_offsets(without_stale_commits(batch, offsets_of(command)))
            topic_groups.enter_committers(batch, offsets_of(command))
            effects.offsets_stored += stored
            return stored
        case TrimQueues():
            minimums = unfinished_jobs.effective_minimums(batch, command)
            for topic_id, queue_id, minimum in minimums:
                batch.trim_queue(topic_id, queue_id, minimum)
            effects.trimmed_queues = [*effects.trimmed_queues, *(each[:2] for each in minimums)]
            return None
        case CheckDigest(index, digest):
            _check_digest(batch, index, digest)
            return None
        case RaiseLevel(level):
            # Stop rather than apply later entries with an outdated meaning.
            check_level(level)
            is_seeding = batch.level < Level.DATA_IN_LOG <= level
            effects.catalog |= batch.level < Level.GROUP_FILTERS <= level
            batch.raise_level(level)
            forced_switch.end_doubt(batch, effects)
            if is_seeding or topic_groups.is_seeding(batch.rows):
                topic_groups.seed(batch)
            return None
        case TrimLog(physical_offset):
            # Only record the boundary. Each replica deletes files later, when it is safe.
            batch.set_retained(physical_offset)
            return None
        case _:
            assert_never(command)


def _put_topic(
    batch: WriteBatch, config: TopicConfig, effects: AppliedEffects, *, only_create: bool
) -> TopicConfig:
    topic = batch.topic(config.name)
    # Automatic creation must not overwrite a topic that was created after the proposal.
    if topic is None or not only_create:
        effects.topics.append(config.name)
        topic = batch.put_topic(config)
        if batch.level >= Level.USERS:
            begin_generation(batch, topic)
    return topic


def _delete_topic(batch: WriteBatch, command: DeleteTopic, effects: AppliedEffects) -> bool:
    topic = batch.topic(name := command.name)
    if topic is None or has_grown(batch, topic, command.if_end):
        return False
    effects.topics.append(name)
    # Earlier entries of this batch may have written the topic. Do not report its queues.
    for queue in [queue for queue in effects.queues if queue[0] == topic.topic_id]:
        del effects.queues[queue]
    if batch.level >= Level.USERS:
        # Before the deletion, while the queues' end offsets can still be read.
        end_generation(batch, topic, command.wall_ms, is_pinned=command.is_pinned)
    offset_resets.drop_topic(batch.rows, topic.topic_id)
    pop_table.drop_topic(batch.rows, topic.topic_id)
    request_modes.drop_topic(batch.rows, topic.topic_id)
    bindings.drop_topic(batch.rows, topic.topic_id)
    dedup_table.drop_topic(batch.rows, topic.topic_id)
    topic_groups.drop_topic(batch.rows, name)
    filter_table.drop_topic(batch.rows, name)
    return batch.delete_topic(name)


def _delete_queue(batch: WriteBatch, command: DeleteQueue, effects: AppliedEffects) -> bool:
    if not may_delete(batch, command):
        return False
    if command.group_only:
        _delete_group(batch, command.name, effects, delete_offsets=True)
        return True
    _delete_topic(batch, DeleteTopic(command.name, command.wall_ms), effects)
    topic_generations.forget_declaration(batch.rows, command.name)
    _delete_group(batch, command.name, effects, delete_offsets=True)
    _delete_topic(batch, DeleteTopic(retry_topic(command.name)), effects)
    return True


def _delete_group(
    batch: WriteBatch, name: str, effects: AppliedEffects, *, delete_offsets: bool
) -> bool:
    if delete_offsets:
        offset_resets.drop_group(batch.rows, name)
        pop_table.drop_group(batch.rows, name)
        request_modes.drop_group(batch.rows, name)
        bindings.drop_group(batch, name)
    if delete_offsets or batch.level >= Level.DATA_IN_LOG:
        topic_generations.drop_group(batch.rows, name)
    topic_groups.drop_group(batch.rows, name)
    filter_table.drop_group(batch.rows, name)
    existed = batch.delete_group(name, delete_offsets=delete_offsets)
    if existed:
        effects.groups.append(name)
    return existed
