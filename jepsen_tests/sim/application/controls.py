"""Faults of released versions that needed several features, planted again as positive controls.

Each undoes one fix, or one safeguard of a forced switch. No scenario is written for one: the seeds
are the regular ones, and `needs` only saves the time of those that lack a feature without which the
fault cannot show, or that have unrelated faults.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from types import SimpleNamespace
from typing import Any

import msgspec

from broker import server
from broker.ack_and_send.forwarder import OutputForwarder
from broker.ack_and_send.writer import OutputWriter
from broker.append.disk_space import GroupSpace
from broker.append.task_arrivals import TaskArrivals
from broker.append.write_gate import WriteGate
from broker.catalog.own_facts import OwnFacts
from broker.catalog.take_over import TakeOver
from broker.consumers import group_filters
from broker.delays.admission import Delays
from broker.disk.space_reclaimer import Eviction, SpaceReclaimer
from broker.exchanges.handler import BindingHandlers
from broker.jobs.changes import JobChangeHandlers
from broker.lite import sweeper
from broker.messages.delays import Schedule
from broker.migration.imports import ImportHandlers
from broker.other_groups import OlderVersionError
from broker.pop import handler as pop_handler
from broker.reading.numbering import Numbering
from broker.reading.timer_bodies import TimerBodies
from broker.repair.scrubber import Scrubber
from broker.replicated import (
    forced_switch,
    id_ranges,
    lite_commands,
    offset_bases,
    pop_discards,
    pop_stocks,
    pop_table,
    users,
)
from broker.send import unacknowledged
from broker.sites import lost_messages
from broker.topics import topic_handlers
from broker.topics.consumption import Consumption, implicit_groups
from broker.topics.task_queues import TaskQueues
from cli.diagnosis.reasons import Reasons
from cli.streams import message_parser
from dledger.client.admin import topic_retention
from dledger.client.consumer import handler_runner
from dledger.client.consumer.lease_outcomes import LeaseOutcomes
from dledger.client.consumer.leased_deliveries import LeasedDeliveries
from dledger.client.consumer.pulled_inputs import PulledInputs
from dledger.client.consumer.settlements import Settlements
from dledger.client.consumer.unsent_inputs import UnsentInputs
from dledger.client.leasing.leases import LeaseManager
from dledger.client.schedules.runs import Run
from dledger.jobs import Ending
from dledger.message import ReceivedMessage
from dledger.outbox import new_rows
from dledger.raft.membership import Membership
from dledger.raft.node import RaftNode
from jepsen_tests.sim.regression_controls import Regression, application_fault, patched
from nameserver import handlers as nameserver_handlers
from store.log.segment import Segment

_describe: Any = OwnFacts.describe
_ask_all: Any = TakeOver._ask_all
_load: Any = Consumption.load
_visit: Any = sweeper._Pass._visit
_check_messages: Any = WriteGate.check_messages
_from_log: Any = TimerBodies._from_log
_complete: Any = PulledInputs._complete
_exit: Any = Settlements.exit
_unverified = patched((Segment, "_check", lambda *_: None))


# --- Deletion follows a guess -------------------------------------------------------------------


async def _load_without_absent_members(context: Any) -> Consumption:
    """Forget a group whose online members all read other topics."""
    consumption: Any = await _load(context)
    subscribed = set(context.clients.shared_subscriptions())
    online, groups_of = {group for group, _ in subscribed}, consumption.groups_of
    consumption.groups_of = lambda topic: (
        implicit_groups(topic)
        | {
            group
            for group in groups_of(topic)
            if group not in online or (group, topic) in subscribed
        }
    )
    return consumption  # type: ignore[no-any-return]


def _describe_without_groups(*arguments: Any) -> Any:
    return msgspec.structs.replace(_describe(*arguments), groups=[])


def _visit_for_followers(self: Any, *arguments: Any) -> Any:
    keeps_for_all, self._keeps_for_all = self._keeps_for_all, False
    try:
        return _visit(self, *arguments)
    finally:
        self._keeps_for_all = keeps_for_all


def _own_shortage(self: GroupSpace) -> int:
    return max(0, self._shortage(self.own_id, self.own))


# --- Log position is taken for age --------------------------------------------------------------


async def _evict_by_position(
    self: SpaceReclaimer,
    ends: Sequence[int],
    deletable_before: Mapping[tuple[int, int], int],
    needed_bytes: int,
    **_: Any,
) -> Eviction:
    """Delete each queue up to its last message in the first segments, wherever the others lie."""
    start = self._context.store.retained_offset
    count = 1 + sum(end - start < needed_bytes for end in ends[:-1])
    minimums = []
    for queue, limit in deletable_before.items():
        stops = [extent.stop for extent in self._positions.extents_before(queue, ends[count - 1])]
        minimum = min(limit, max(stops, default=0))
        if minimum > self._context.store.queue_bounds(*queue)[0]:
            minimums.append((queue, minimum))
    return Eviction(minimums, ends[:count], 0)


# --- Stocks -------------------------------------------------------------------------------------

_end_stock: Any = pop_stocks._end


def _drop_unused(rows: Any, queue: bytes, row: Any, run: Any, end: Any, _command: Any) -> Any:
    pop_table.clear_row(rows, queue, end.unused.key, run, pop_table.unpack_bits(end.unused.bits))
    return row


def _return_delivered(rows: Any, queue: bytes, row: Any, run: Any, end: Any, command: Any) -> Any:
    everything = msgspec.structs.replace(end.unused, bits=run.bits)
    return _end_stock(
        rows, queue, row, run, msgspec.structs.replace(end, unused=everything), command
    )


# --- Jobs ---------------------------------------------------------------------------------------

_retry: Any = LeaseOutcomes._retry
_count_retry: Any = pop_table._count_retry


async def _snooze_as_failure(self: Any, delivery: Any, rejection: Any, call: Any) -> None:
    if rejection.ending is Ending.SNOOZED:
        rejection = msgspec.structs.replace(rejection, ending=Ending.FAILED)
    await _retry(self, delivery, rejection, call)


def _any_run(self: JobChangeHandlers, _group: str, queue: Any, offset: int) -> Any:
    return pop_table.find_run(self._context.store.rows, queue.key, offset)


def _count_without_error(rows: Any, queue: bytes, run: Any, step: int) -> None:
    _count_retry(rows, queue, run if step > 0 else msgspec.structs.replace(run, error_id=""), step)


# --- Sites --------------------------------------------------------------------------------------

_follow: Any = Membership.follow
_position: Any = Numbering.position
_first_lost_index: Any = lost_messages.first_lost_index


def _follow_unless_term_is_higher(self: Membership, origin: Any, position: Any) -> bool:
    if origin.switches and position.term > origin.switches[-1].kept.term:
        return False
    return bool(_follow(self, origin, position))


def _votes_in_any_generation(self: Membership) -> bool:
    own = self.current.member(self.identity.replica_id)
    return own is not None and own.is_voter and own.incarnation == self.identity.incarnation


def _position_unless_former(self: Numbering, topic_id: int, queue_id: int, offset: int) -> Any:
    return None if offset < self.base else _position(self, topic_id, queue_id, offset)


def _first_lost_but_one(log: Any, switches: Any) -> int:
    return int(_first_lost_index(log, switches)) + 1


# --- Bindings and upgrades ----------------------------------------------------------------------

_change_bindings: Any = BindingHandlers._apply


async def _unbind_in_first_group(
    self: BindingHandlers, command: Any, source: Any, queue: str, change: Any, **options: Any
) -> None:
    if self._context.config.broker_name != "broker-a":
        change = msgspec.structs.replace(change, remove=[])
    await _change_bindings(self, command, source, queue, change, **options)


def _level_of_majority(self: RaftNode) -> int:
    levels = sorted(self.levels.values())
    return levels[(len(levels) - 1) // 2] if levels else 0


# --- Others -------------------------------------------------------------------------------------


def _check_like_new_data(self: WriteGate, size_bytes: int, is_owed: bool = False) -> None:
    self.check_new_data()
    _check_messages(self, size_bytes, is_owed)


def _from_committed_offset(
    store: Any, group: str, topic: Any, queue_id: int, _in_flight_max: int
) -> unacknowledged.Unacknowledged:
    low, high = store.queue_bounds(topic.topic_id, queue_id)
    start = min(max(low, store.consumer_offset(group, topic.name, queue_id) or 0), high)
    return unacknowledged.Unacknowledged(start, high - start)


_plan_batch: Any = Delays.plan_batch


def _due_with_the_first(self: Delays, each: Sequence[bytes], **target: Any) -> list[Schedule]:
    schedules = _plan_batch(self, each, **target)
    return [schedule._replace(deliver_ms=schedules[0].deliver_ms) for schedule in schedules]


def _unverified_timer(self: TimerBodies, timer: Any, location: Any) -> Any:
    with _unverified():
        return _from_log(self, timer, location)


async def _nothing(*_: Any) -> None:
    pass


async def _cannot_forward(*_: Any) -> None:
    raise OlderVersionError("no forwarding")


async def _raise_lost_queues(self: PulledInputs, call: Any, sender: Any) -> Any:
    is_manual, self._is_manual = self._is_manual, True
    try:
        return await _complete(self, call, sender)
    finally:
        self._is_manual = is_manual


async def _drop_result(_result: object, **_options: object) -> None:
    pass


def _lagging_even_if_broadcasting(self: Reasons) -> Iterator[tuple[str, Any]]:
    for name, backlog in self._status.backlogs.found.items():
        yield from ((name, queue) for queue in backlog.queues if queue.lag)


def _waits_or_leaves(self: ImportHandlers, message: ReceivedMessage, *_: object) -> bool:
    return bool(self._context.timer_bodies.find(message.unique_key))


async def _ask_former_owner(self: Any, move: Any) -> Any:
    peers = self._peers
    if not (former := peers.status().version.epoch.owner):
        return await _ask_all(self, move)
    found = await peers.ask([former])
    await self._copier.fetch_greatest(found.values())
    return await peers.directory(), list(found.values())


APPLICATION_FAULTS: dict[str, Regression] = {
    "kept-lost-while-member-is-down": application_fault(
        "a kept topic forgets a group whose online members read other topics",
        "split-subscriptions offline-members keep-until-consumed",
        (Consumption, "load", staticmethod(_load_without_absent_members)),
    ),
    "kept-lost-in-added-broker-group": application_fault(
        "a kept topic waits only for the groups that have used it in its own broker group",
        "add-broker-group offline-members keep-until-consumed",
        (OwnFacts, "describe", _describe_without_groups),
        (topic_handlers, "groups_for_copy", lambda *_: set()),
    ),
    "lite-peek-voids-keeping": application_fault(
        "a kept parent waits only for the groups that have read a lite topic",
        "lite-topics offline-members keep-until-consumed",
        (sweeper._Pass, "_visit", _visit_for_followers),
    ),
    "running-job-deleted": application_fault(
        "retention deletes a job that runs or waits for a retry",
        "simple failed-handler short-retention",
        (pop_table, "has_runs", lambda *_: False),
    ),
    "lite-replayed-to-all": application_fault(
        "every group of lite consumers gets a dead letter that is replayed to one",
        "lite-topics replay",
        (lite_commands, "_only_recipient", lambda *_: b""),
    ),
    "lite-purge-incomplete": application_fault(
        "a purge leaves the messages in their lite topic",
        "lite-topics offline-members",
        (lite_commands, "_remove_messages", lambda *_: 0),
    ),
    "protected-topic-deleted": application_fault(
        "a broker deletes a protected topic",
        "protection",
        (topic_handlers, "check_unprotected", lambda *_: None),
        (topic_retention, "check_unprotected", lambda *_: None),
    ),
    "task-queue-never-recognized": application_fault(
        "a topic that began with other messages is never found to be a task queue",
        "task-queue offline-members",
        (TaskArrivals, "observe", lambda *_: None),
        (TaskQueues, "first_uninspected", lambda *arguments: arguments[-1].stop),
    ),
    "one-short-disk-deletes-everywhere": application_fault(
        "a leader with a short disk deletes early instead of handing over",
        "full-disk",
        (GroupSpace, "bytes_short", _own_shortage),
        (GroupSpace, "successors", lambda _self: []),
    ),
    "size-limit-wipes-history": application_fault(
        "the size limit takes a message's position in the log for its age",
        "size-limit short-retention topic-retention",
        (SpaceReclaimer, "plan", _evict_by_position),
    ),
    "full-disk-refuses-deliveries": application_fault(
        "delayed messages may fill the disk, and their delivery has no reserve",
        "small-disk delay",
        (WriteGate, "check_kept_data", lambda *_, **__: None),
        (WriteGate, "check_messages", _check_like_new_data),
    ),
    "one-slow-task-fills-backlog": application_fault(
        "acknowledged messages count as backlog while an older one is in flight",
        "backlog-limit hung-handler",
        (unacknowledged, "of_group", _from_committed_offset),
    ),
    "delayed-batch-has-one-due-time": application_fault(
        "the delayed messages of a batch are all due with the first",
        "delay",
        (Delays, "plan_batch", _due_with_the_first),
    ),
    "delayed-damage-is-delivered": application_fault(
        "a delayed message is not verified before its delivery",
        "damage delay",
        (TimerBodies, "_from_log", _unverified_timer),
        (Scrubber, "run", _nothing),
    ),
    "opposite-moves-lose-timers": application_fault(
        "an import skips a delayed message that is being moved away",
        "retire-broker-group delay",
        (ImportHandlers, "_is_waiting", _waits_or_leaves),
    ),
    "failed-input-committed": application_fault(
        "a push consumer acknowledges an input although its handler caught a failed ack-and-send",
        "ack-and-send",
        (UnsentInputs, "awaits_outputs", lambda _self, _message: False),
    ),
    "failed-job-acknowledged": application_fault(
        "a simple or lite consumer acknowledges a message whose handler has failed",
        "leased-handler failed-handler",
        (LeasedDeliveries, "fail", lambda self, delivery, _error: self.finish(delivery)),
    ),
    "unread-job-acknowledged": application_fault(
        "a loop acknowledges the message that it has not read before its `break`",
        "early-break",
        (Settlements, "release_unprocessed", lambda *_: False),
    ),
    "returned-task-not-awaited": application_fault(
        "a message is acknowledged while the task that its handler has returned still runs",
        "returned-task failed-handler",
        (handler_runner, "completed", _drop_result),
    ),
    "failed-block-acknowledged": application_fault(
        "`with message:` acknowledges the message after an exception",
        "block failed-handler",
        (Settlements, "exit", lambda self, message, state, _: _exit(self, message, state, None)),
    ),
    "running-job-not-renewed": application_fault(
        "a handler's lease is not renewed",
        "leased-handler hung-handler",
        (LeaseManager, "_renew", _nothing),
    ),
    "stock-loses-unused": application_fault(
        "the messages that are left in a stock are dropped instead of returned",
        "stock hung-handler",
        (pop_stocks, "_end", _drop_unused),
    ),
    "stock-returns-delivered": application_fault(
        "the end of a stock also returns the messages that consumers are processing",
        "stock hung-handler",
        (pop_stocks, "_end", _return_delivered),
    ),
    "deleted-topic-keeps-ids": application_fault(
        "the deduplication ids of a deleted topic count toward the limit",
        "id-limit recreate-topic",
        (id_ranges, "drop_topic", lambda *_: None),
    ),
    "outbox-lite-order": application_fault(
        "the lite topic of an outbox row is not its key",
        "outbox lite-topics",
        (new_rows, "_key", lambda envelope: envelope.shard_key),
    ),
    "run-id-of-each-scheduler": application_fault(
        "the id of a scheduled run has the time of its send",
        "schedule",
        (Run, "dedup_id", property(lambda run: f"{run.name}@{asyncio.get_running_loop().time()}")),
    ),
    "rebalance-ends-documented-loop": application_fault(
        "ack-and-send raises an error when another member has taken the queue",
        "ack-and-send hung-handler crashed-handler",
        (PulledInputs, "_complete", _raise_lost_queues),
    ),
    "second-outputs-in-other-group": application_fault(
        "outputs for another broker group are sent without regard to the input's record",
        "ack-and-send two-broker-groups reset",
        (OutputWriter, "is_completed", _nothing),
        (OutputForwarder, "check", _cannot_forward),
    ),
    "why-broadcast-false-lag": application_fault(
        "`consumer why` reports a lag for a broadcasting group",
        "broadcasting",
        (Reasons, "lagging_queues", _lagging_even_if_broadcasting),
    ),
    "crash-without-isolation": application_fault(
        "a worker's job becomes a dead letter for a crash beside other jobs",
        "leased-handler killed-handler",
        (pop_table.RunRow, "has_unproven_crashes", lambda *_: False),
    ),
    "snooze-counted": application_fault(
        "a snooze uses up a retry", "snoozed-handler", (LeaseOutcomes, "_retry", _snooze_as_failure)
    ),
    "running-job-retried": application_fault(
        "an operator's retry ends the lease of a running job",
        "retry-now",
        (JobChangeHandlers, "_retry_of", _any_run),
    ),
    "cancelled-job-returns": application_fault(
        "a cancellation leaves a job that runs or waits in flight",
        "cancel",
        (pop_discards, "apply_acks", lambda *_: ()),
    ),
    "pops-ignore-pause": application_fault(
        "a paused group still leases jobs",
        "pause-group",
        (pop_handler, "is_paused", lambda *_: False),
    ),
    "error-counter-drifts": application_fault(
        "a retry that has started still counts for its error",
        "leased-handler failed-handler",
        (pop_table, "_count_retry", _count_without_error),
    ),
    "unbound-in-one-broker-group": application_fault(
        "only one broker group removes a binding",
        "exchanges many-broker-groups",
        (BindingHandlers, "_apply", _unbind_in_first_group),
    ),
    "level-raised-by-majority": application_fault(
        "the feature level rises before the last replica is upgraded",
        "upgrade-from-3",
        (RaftNode, "group_level", property(_level_of_majority)),
    ),
    "new-command-at-old-level": application_fault(
        "a leader replicates filters before the feature level allows that",
        "upgrade-from-4",
        (group_filters, "Level", SimpleNamespace(GROUP_FILTERS=0)),
        (server, "check_proposal", lambda *_: None),
    ),
    "term-outranks-generation": application_fault(
        "a replica with a higher term ignores a forced switch",
        "forced-switch",
        (Membership, "follow", _follow_unless_term_is_higher),
        (Membership, "yield_to", lambda *_: None),
    ),
    "former-voters-campaign": application_fault(
        "a replica that has followed a forced switch campaigns with its former configuration",
        "forced-switch",
        (Membership, "is_voter", property(_votes_in_any_generation)),
    ),
    "route-by-term": application_fault(
        "a nameserver compares only terms, and not generations",
        "forced-switch",
        (nameserver_handlers, "decode_origin", lambda _text: None),
    ),
    "base-not-raised": application_fault(
        "a forced switch gives the offsets of lost messages to new ones",
        "forced-switch",
        (offset_bases, "add_generation", lambda *_: None),
    ),
    "restore-not-renumbered": application_fault(
        "the first leader after a restore does not begin a generation",
        "restore",
        (RaftNode, "first_commands", lambda _self: []),
    ),
    "former-commit-accepted": application_fault(
        "the commit of a lost message's offset counts for the new message in its place",
        "forced-switch",
        (Numbering, "current", lambda self, _topic, _queue, offset: self.without_base(offset)),
    ),
    "former-pull-passes-kept-end": application_fault(
        "a pull at the offset of a lost message skips the new messages before that place",
        "forced-switch",
        (offset_bases, "kept_end", lambda *_: 1 << 32),
    ),
    "former-seek-misses": application_fault(
        "the offsets of a former generation name no message",
        "restore",
        (Numbering, "position", _position_unless_former),
    ),
    "export-incomplete": application_fault(
        "an export omits the first lost entry",
        "forced-switch",
        (lost_messages, "first_lost_index", _first_lost_but_one),
    ),
    "recovered-with-new-ids": application_fault(
        "a recovered message gets new ids, and begins its delay again",
        "forced-switch",
        (message_parser, "_keep_identity", lambda *_: None),
    ),
    "ownership-survives-restore": application_fault(
        "a restored owner of the catalog continues its epoch",
        "restore",
        (forced_switch, "catalog_table", SimpleNamespace(end_ownership=lambda _rows: None)),
    ),
    "only-former-owner-asked": application_fault(
        "a take-over of the catalog asks only the former owner",
        "many-broker-groups",
        (TakeOver, "_ask_all", _ask_former_owner),
    ),
    "copied-team-ignored": application_fault(
        "a broker group does not apply the teams in its copy of the catalog",
        "many-broker-groups team-quota",
        (users, "mirror", lambda _rows: 0),
    ),
}
