"""The leader's background passes over the lite topics. Delivery does not depend on it.

A pass does three things for each parent topic:

* It removes the index rows of messages that retention has deleted.
* It expires idle lite topics, unless they have unconsumed messages.
* It advances each consumer group's offset in the parent to its oldest unconsumed message, and
  corrects the group's lag. Retention, backlog limits and monitoring use these two figures.

A lite topic expires only after every group that the parent waits for has acknowledged its messages:
any of them may subscribe to it later. There is one exception, so that groups with different lite
topics cannot stop the sends. If a parent is not kept until consumed and is close to its limit of
lite topics, only the groups that follow a lite topic count.

In a parent that is not kept, a group's offset and lag cover the lite topics that it follows, and
those that no group follows. With `lite.wait.only.for.subscribers`, that also holds in a kept
parent, and only the followers delay an expiry. Retention then leaves a followed lite topic in
place, because its positions are the only record of the followers that are offline.

A pass visits only the lite topics that have had a send or a delivery since the previous one, and
takes the backlogs of the others from `findings`. A *full pass* visits them all. It follows any
other change that concerns the parent, and runs every `FULL_INTERVAL_S` to find expired lite topics.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Iterator, Sequence
from typing import Final, cast

from broker.context import BrokerContext
from broker.lite.delivery import LiteDelivery
from broker.lite.findings import Findings, Usage
from broker.lite.subscriptions import LiteSubscriptions
from broker.messages.lite_rules import expiration_ms, waits_only_for_subscribers
from broker.messages.retention_policy import policy_of
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.commands import encode_entry
from broker.replicated.group_clock import EXTRAPOLATION_MAX_MS
from broker.replicated.lite_commands import GroupProgress, SweepLite
from broker.replicated.lite_table import QUEUE_ID, GroupRow, LiteTable, TopicRow, parent_ids
from broker.replicated.pop_table import queue_row
from broker.replicated.topic_groups import has_group_table, waits_for
from broker.scheduling.keyed_locks import KeyedLocks
from broker.service import Service
from broker.task_health import FATAL_ERRORS
from broker.topics.consumption import awaited_groups
from dledger.errors import DLedgerError
from dledger.model import TopicConfig

logger = logging.getLogger(__name__)

TASK: Final = "lite-sweeper"
INTERVAL_S: Final = 1.0
FULL_INTERVAL_S: Final = 30.0
# A pass takes a few percent of a core, however many lite topics there are.
PAGE: Final = 200
VISITS_PER_PAGE_MAX: Final = 1000  # lite topics times consumer groups, in one loop iteration
PAUSE_S: Final = 0.1  # per page and consumer group
URGENT_PAUSE_S: Final = 0.003  # while space waits for a sweep: about half a core
URGENT_WAIT_S: Final = 2.0
_CROWDED_SHARE: Final = 0.75  # of `limits.lite_topics_max`; the rest takes the sends during a pass


class _Pass:
    """One pass over a parent's lite topics."""

    def __init__(self, context: BrokerContext, topic: TopicConfig, findings: Findings) -> None:
        self._context = context
        self._findings = findings
        self.table = LiteTable(context.store.rows, topic.topic_id)
        self._expiration_ms = expiration_ms(topic.attributes)
        self._low, self._high = context.store.queue_bounds(topic.topic_id, QUEUE_ID)
        self.is_kept = policy_of(topic).keep_until_consumed
        self._only_followers = waits_only_for_subscribers(topic)
        self._keeps_for_all = self.is_kept and not self._only_followers
        self._name, self._attributes = topic.name, topic.attributes
        self.groups = self._lite_groups()
        crowded_count = _CROWDED_SHARE * context.config.limits.lite_topics_max
        # How many lite topics may expire before the groups that do not follow them have read them.
        self._surplus = self.table.parent().topic_count - crowded_count
        self.expired_unread = 0
        self._trimmed_offset = 0  # earlier passes have removed the index rows below it
        self._cursors = dict.fromkeys(self.groups, self._high)
        self._undelivered = dict.fromkeys(self.groups, 0)  # when the pass began
        self.delivered = Counter[tuple[str, str]]()  # since then, by lite topic and consumer group
        groups = {name: self._group_basis(name, row) for name, row in self.groups.items()}
        self._basis = context.raft.term, context.store.level, topic.attributes, self._low, groups

    def _group_basis(self, group: str, row: GroupRow) -> object:
        offset = self._context.store.consumer_offset(group, self._name, QUEUE_ID)
        is_reset = self.table.current_group(group, offset) is None
        return row.generation, row.start, row.rewinds, row.follows_all, is_reset

    def is_needed(self) -> bool:
        """Return whether anything has changed that a pass would notice, other than the time."""
        known = self._findings
        return known.is_due or known.high != self._high or known.basis != self._basis

    def begin(self, size: int) -> Iterator[list[tuple[str, TopicRow]]]:
        """Return the lite topics to visit, in pages that are read on demand."""
        known = self._findings
        needs_room = self._expiration_ms > 0 and self._surplus > 0
        is_full = needs_room or not known.is_complete or known.basis != self._basis
        known.basis, known.high, known.is_due = self._basis, self._high, False
        if is_full:
            known.restart()
            return self._all_pages(size)
        names, self._trimmed_offset = known.take_changed(), self._low
        for group in self.groups:
            self._cursors[group], self._undelivered[group] = known.backlog(group)
        return (
            [(name, row) for name in names[at : at + size] if (row := self.table.topic(name))]
            for at in range(0, len(names), size)
        )

    def _all_pages(self, size: int) -> Iterator[list[tuple[str, TopicRow]]]:
        after = ""
        while page := self.table.topics(after=after, limit=size):
            yield page
            if len(page) < size:
                return
            after = page[-1][0]

    def visit_page(self, page: Sequence[tuple[str, TopicRow]]) -> list[tuple[str, int]]:
        """Count the backlog of some lite topics; return their `SweepLite.removals`."""
        needed_offset = self._needed_offset()
        stops = ((name, self._visit(name, row, needed_offset)) for name, row in page)
        return [(name, stop) for name, stop in stops if stop]

    def still_due(self, removals: Sequence[tuple[str, int]]) -> list[tuple[str, int]]:
        """Return the removals of `visit_page` that no offset reset has called off since."""
        low, _ = self._context.store.queue_bounds(self.table.topic_id, QUEUE_ID)
        stop_max = max(low, self._needed_offset())
        return [(name, stop) for name, stop in removals if stop <= stop_max]

    def _lite_groups(self) -> dict[str, GroupRow]:
        """Return the groups with lite consumers that the parent waits for now."""
        store, groups = self._context.store, self.table.groups()
        return {name: row for name, row in groups.items() if waits_for(store, self._name, name)}

    def _needed_offset(self) -> int:
        """Return the lowest offset that a group needs, whatever this pass finds of its progress.

        Such a group has joined, or its offsets were reset. In a kept parent, it may also read the
        parent as a whole, or have yet to subscribe to a lite topic. Nothing expires in a pass
        during which the parent's attributes change.
        """
        store, offsets = self._context.store, [self._high]
        topic = store.topic_by_id(self.table.topic_id)
        if topic is None or topic.attributes != self._attributes:
            return 0
        for group in (
            awaited_groups(self._context, self._name) if self.is_kept else self._lite_groups()
        ):
            offset = store.consumer_offset(group, self._name, QUEUE_ID)
            seen, now = self.groups.get(group), self.table.current_group(group, offset)
            if not (seen and now and seen.generation == now.generation):
                offsets.append(now.start if now else offset or 0)
        return min(offsets)

    def _visit(self, name: str, topic: TopicRow, needed_offset: int) -> int:
        """Count a lite topic's backlog; return the offset below which to remove messages, or 0."""
        table, context = self.table, self._context
        low, _ = context.store.queue_bounds(table.topic_id, QUEUE_ID)
        followers = list(self.groups) if self._keeps_for_all else table.followers(name, self.groups)
        has_backlog, sent_count = False, table.count_from(name, topic, self._high)
        for group in followers or self.groups:
            self._undelivered[group] += self.delivered[name, group] - sent_count
            cursor = table.cursor(name, group, self.groups[group], low)
            for offset, earlier in table.messages(name, cursor, 1) if cursor < topic.end else ():
                self._cursors[group] = min(self._cursors[group], offset)
                self._undelivered[group] += topic.count - earlier
                self._findings.record(group, name, offset, topic.count - earlier)
                has_backlog = True
        # The time in the row is the replicated clock, which lags while the group is idle.
        idle_ms = context.group_clock.now_ms() - topic.stored_ms - EXTRAPOLATION_MAX_MS
        if (
            0 < self._expiration_ms < idle_ms
            and followers
            and not has_backlog
            and topic.end <= needed_offset
            and all(self._has_consumed(group, name, low) for group in followers)
        ):
            others = (group for group in self.groups if group not in followers)
            if self._only_followers or all(self._has_consumed(each, name, low) for each in others):
                return topic.end
            if self.expired_unread < self._surplus:
                self.expired_unread += 1
                return topic.end
        first = table.messages(name, 0, 1) if low > self._trimmed_offset else []
        stop = min(low, topic.end - 1) if self._only_followers and followers else low
        return stop if topic.end <= stop or (first and first[0][0] < stop) else 0

    def _has_consumed(self, group: str, name: str, low: int) -> bool:
        progress = self.table.progress(name, group, self.groups[group], low)
        return not progress.in_flight and not self.table.messages(name, progress.cursor, 1)

    def progress(self) -> list[GroupProgress]:
        """Return the findings about those consumer groups whose state they would change."""
        changes = []
        for group, state in self.groups.items():
            row = queue_row(self.table.rows, self.table.queue_key(group))
            cursor = self._cursors[group]
            correction = self._high - self._undelivered[group] - state.settled
            low, _ = self._context.store.queue_bounds(self.table.topic_id, QUEUE_ID)
            if row is None:
                continue
            rewinds = self.is_kept and cursor < row.cursor and has_group_table(self._context.store)
            if correction or rewinds or cursor > row.cursor or 0 <= row.floor < low:
                version = state.generation, state.sweeps, state.rewinds
                changes.append(GroupProgress(group, *version, cursor, correction, rewinds))
        return changes

    def is_covered(self) -> bool:
        """Return whether no group's stored offset has passed a message that it has yet to get."""
        rows = (
            (group, queue_row(self.table.rows, self.table.queue_key(group)))
            for group in self.groups
        )
        return all(row is None or row.floor <= self._cursors[group] for group, row in rows)


class LiteSweeper(Service):
    """The service that makes the passes, and expires the subscriptions of silent clients."""

    def __init__(
        self, context: BrokerContext, subscriptions: LiteSubscriptions, delivery: LiteDelivery
    ) -> None:
        self._context = context
        self._subscriptions = subscriptions
        self._delivery = delivery
        self._sweeping = asyncio.Lock()
        # By topic ID. Two sweeps of one parent would both correct the lag.
        self._parent_locks = KeyedLocks[int]()
        # By topic ID of a kept parent: a `_coverage_basis`, and whether a pass found safe offsets.
        self._coverage: dict[int, tuple[object, bool]] = {}
        self._urgent: set[int] = set()  # the parents for whose sweep retention waits
        self._urgent_turn = asyncio.Lock()  # concurrent sweeps would add up in one loop iteration
        self._findings: dict[int, Findings] = {}  # by topic ID
        self._passes: dict[int, _Pass] = {}  # those in progress, by topic ID
        self._usage = Usage()

    def on_applied(self, effects: AppliedEffects) -> None:
        """Note which lite topics the next pass must visit."""
        for topic_id, name, group, count in effects.lite_deliveries:
            if (sweep := self._passes.get(topic_id)) is not None:
                sweep.delivered[name, group] += count
        if not self._findings:
            return
        delivered = (each[:2] for each in effects.lite_deliveries)
        for topic_id, name in (*effects.lite_topics, *delivered):
            if (findings := self._findings.get(topic_id)) is not None:
                findings.mark_changed(name)
        for topic_id in effects.lite_subscriptions:
            self._forget(topic_id)

    def on_stopped_serving(self) -> None:
        """Drop the findings. The next term begins with a full pass."""
        for topic_id in list(self._findings):
            self._forget(topic_id)

    def _forget(self, topic_id: int) -> None:
        if (findings := self._findings.pop(topic_id, None)) is not None:
            findings.invalidate()

    async def run(self) -> None:
        """Sweep periodically while this replica leads, until cancelled."""
        context, swept_index, full_s = self._context, 0, 0.0
        while True:
            await asyncio.sleep(INTERVAL_S)
            index = context.store.applied_index
            is_full = context.clock.monotonic() - full_s > FULL_INTERVAL_S
            if not context.raft.is_serving:
                context.tasks.health.record_success(TASK)
            elif is_full or index != swept_index:
                with context.tasks.health.attempt(TASK):
                    failures = context.tasks.health.failure_counts[TASK]
                    await self.sweep(is_full=is_full)
                    if is_full:
                        full_s = context.clock.monotonic()
                    if context.tasks.health.failure_counts[TASK] == failures:
                        swept_index = index

    async def is_covered(self, topic_id: int) -> bool | None:
        """Return whether the offsets in a kept parent cover all its lite topics; None if unknown.

        They may not, if they advanced under other attributes. If that is unknown, this starts a
        sweep. It waits only briefly, because the retention of all other topics waits too.
        """
        if self._known_coverage(topic_id) is None and topic_id not in self._urgent:
            self._urgent.add(topic_id)
            task = self._context.tasks.spawn(self._sweep_urgently(topic_id), TASK)
            if len(self._urgent) == 1:
                await asyncio.wait([task], timeout=URGENT_WAIT_S)
        return self._known_coverage(topic_id)

    def _known_coverage(self, topic_id: int) -> bool | None:
        basis, is_covered = self._coverage.get(topic_id, (None, False))
        return is_covered if basis == self._coverage_basis(topic_id) else None

    def _coverage_basis(self, topic_id: int) -> object:
        topic = self._context.store.topic_by_id(topic_id)
        return self._context.raft.term, topic and waits_only_for_subscribers(topic)

    async def _sweep_urgently(self, topic_id: int) -> None:
        raft = self._context.raft
        try:
            async with self._urgent_turn, self._parent_locks[topic_id]:
                topic = self._context.store.topic_by_id(topic_id)
                basis = self._coverage_basis(topic_id)
                if topic and raft.is_serving and self._known_coverage(topic_id) is None:
                    self._forget(topic_id)
                    await self._reporting(self._sweep_parent(topic))
                    if self._known_coverage(topic_id) is None:  # retention goes on without it
                        self._coverage[topic_id] = basis, False
        finally:
            self._urgent.remove(topic_id)

    async def sweep(self, *, is_full: bool = True) -> None:
        """Make one pass. A failure is reported, and does not hold up the other parents."""
        async with self._sweeping:
            await self._sweep(is_full=is_full)

    async def _sweep(self, *, is_full: bool) -> None:
        store = self._context.store
        topic_ids = parent_ids(store.rows)
        existing = [each for each in topic_ids if store.topic_by_id(each)]
        await self._reporting(self._subscriptions.expire(existing))
        self._delivery.forget_idle(self._subscriptions.is_active)
        for topic_id in topic_ids:
            async with self._parent_locks[topic_id]:
                if is_full:
                    self._forget(topic_id)
                if (topic := store.topic_by_id(topic_id)) is not None:
                    await self._reporting(self._sweep_parent(topic))
            await self._reporting(self._remove_if_deleted(topic_id))
            await asyncio.sleep(0)

    async def _reporting(self, step: Awaitable[None]) -> None:
        try:
            await step
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            self._context.tasks.health.record_failure(TASK, error)

    async def _remove_if_deleted(self, topic_id: int) -> None:
        store = self._context.store
        while store.topic_by_id(topic_id) is None and topic_id in parent_ids(store.rows):
            self._coverage.pop(topic_id, None)
            self._forget(topic_id)
            await self._submit(SweepLite(topic_id))

    async def _sweep_parent(self, topic: TopicConfig) -> None:
        findings = self._findings.setdefault(topic.topic_id, Findings(self._usage))
        sweep, is_finished = _Pass(self._context, topic, findings), False
        if not sweep.is_needed():
            return
        self._passes[topic.topic_id] = sweep
        try:
            is_finished = await self._make_pass(topic, sweep, findings)
        finally:
            self._passes.pop(topic.topic_id, None)
            if not is_finished:
                self._forget(topic.topic_id)

    async def _make_pass(self, topic: TopicConfig, sweep: _Pass, findings: Findings) -> bool:
        """Return False if a new term or the parent's deletion has interrupted the pass."""
        raft = self._context.raft
        term, basis = raft.term, self._coverage_basis(topic.topic_id)
        if not sweep.is_kept or self._known_coverage(topic.topic_id) is None:
            self._coverage.pop(topic.topic_id, None)
        group_count = max(1, len(sweep.groups))
        size = max(1, min(PAGE, VISITS_PER_PAGE_MAX // group_count))
        for page in sweep.begin(size):
            removals = sweep.visit_page(page)
            await self._remove(sweep, removals)
            if len(page) < size:
                continue
            # Consumed messages leave the kept share only when a sweep advances the offsets.
            is_urgent = self._urgent or self._context.gate.kept_and_owed.is_full
            is_mostly_garbage = 2 * len(removals) > len(page)
            pause_s = URGENT_PAUSE_S if is_urgent or is_mostly_garbage else PAUSE_S
            await asyncio.sleep(pause_s * group_count * size / PAGE)
            if raft.term != term or self._context.store.topic_by_id(topic.topic_id) is None:
                return False
        if sweep.expired_unread:
            logger.warning(
                "lite topics expired before all consumer groups had read them, because the parent "
                "is close to limits.lite_topics_max: topic=%s count=%d",
                topic.name,
                sweep.expired_unread,
            )
        if changes := sweep.progress():
            findings.is_due = True  # one command may not finish the work
            await self._submit(SweepLite(topic.topic_id, groups=changes))
        if sweep.is_kept and not self._known_coverage(topic.topic_id):
            self._coverage[topic.topic_id] = basis, sweep.is_covered()
        return True

    async def _remove(self, sweep: _Pass, removals: list[tuple[str, int]]) -> None:
        topic_id = sweep.table.topic_id
        self._delivery.make_ready(topic_id, [name for name, _ in removals])
        while removals:
            done = await self._submit(SweepLite(topic_id, removals))
            removals = sweep.still_due(removals[done:])

    async def _submit(self, command: SweepLite) -> int:
        return cast("int", await self._context.raft.submit(encode_entry(command)))
