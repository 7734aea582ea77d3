"""How much of each shared resource each topic holds. Serving leader only.

All figures are derived from the replicated state, so a new leader arrives at the same ones.
Applying an entry only marks what it has changed. That is measured when somebody asks, and otherwise
within `REFRESH_S`. Open transactions are measured only by `refresh`, because that reads the log.

Consumption shows in `KEPT_BYTES` with the next retention pass. Until a leader's first pass, the
consumed messages of a kept topic count too.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from broker.capacity.usage_meters import Meter, QueueMeter, RowMeter, TimerMeter, TransactionMeter
from broker.interfaces import LogView
from broker.messages.fair_share import Holdings, Shortage, is_in_reserve
from broker.replicated import dedup_table
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.transaction_table import transactions_before
from broker.scheduling.background_reads import background_reads
from broker.service import Service
from broker.task_health import TaskHealth
from dledger.model import TopicConfig
from dledger.resources import Resource
from store.state.index_buffer import Queue
from store.state.state_store import StateStore

REFRESH_S: Final = 1.0
ITEMS_PER_STEP: Final = 64
HALF_MESSAGES_PER_STEP: Final = 8  # each takes a read from the log


class Usage(Service):
    """The use of the shared resources. Asking has no effect on what is admitted."""

    def __init__(
        self, store: StateStore, log: LogView, limit: Callable[[Resource], int | None]
    ) -> None:
        """`limit` returns the current limit for all topics together, or None if there is none."""
        self.limit = limit
        # Called with each change of a topic's amount.
        self.on_change: Callable[[Resource, str, int], None] = lambda *_: None
        self._store = store
        self._log = log
        self._holdings = {resource: Holdings() for resource in Resource}
        self._in_flight = Counter[Resource]()
        self._queues = QueueMeter(store, self._add)
        self._timers = TimerMeter(store, self._add)
        self._rows = RowMeter(store, self._add)
        self._transactions = TransactionMeter(store, log, self._add)
        self._meters: tuple[Meter[Any], ...] = (self._timers, self._rows, self._queues)
        self._topics: dict[str, TopicConfig] = {}  # to find the items of a deleted topic
        self._next_half: int | None = None  # where the search for open transactions continues
        self._timer_totals = -1, 0, 0  # an applied index, and the count and the size at that index
        self._refreshing = asyncio.Lock()
        self._is_serving = False

    # --- reading ----------------------------------------------------------------------------

    def holdings(self, resource: Resource, topic: str = "") -> Holdings:
        """Return the amounts of a resource other than topics and groups, with sends in flight.

        That of `topic` is current. So are the others, unless more than a few have changed.
        """
        config = self._store.topic(topic)
        for meter in self._meters:
            if meter.stale and resource in meter.resources:
                meter.update_some(ITEMS_PER_STEP)
                if meter.stale and config is not None:
                    meter.update(meter.keys_of(config))
        return self._holdings[resource]

    def by_topic(self, resource: Resource) -> Mapping[str, int]:
        """Return the amounts other than zero, as in `holdings`. They change during an `await`."""
        if resource is Resource.TOPICS:
            return dict.fromkeys(self._store.topics, 1)
        if resource is Resource.GROUPS:
            return dict.fromkeys(self._store.groups, 1)
        return self.holdings(resource).by_topic

    def of(self, resource: Resource, topic: str) -> int:
        """Return the current amount of one topic."""
        return self.holdings(resource, topic).by_topic.get(topic, 0)

    def largest(self, resource: Resource) -> str | None:
        """Return the topic that holds the most, or None if none holds anything."""
        return self.holdings(resource).largest()

    def used(self, resource: Resource) -> int:
        """Return the amount of all topics. That of `DELAYED_BYTES` includes the timers' indexes."""
        store = self._store
        if resource is Resource.DEDUP_IDS:
            return dedup_table.id_count(store.rows) + self._in_flight[resource]
        if resource in (Resource.DELAYED_MESSAGES, Resource.DELAYED_BYTES):
            if self._timer_totals[0] != (index := store.applied_index):
                self._timer_totals = index, store.timers.count(), store.timers.used_bytes()
            _, count, size_bytes = self._timer_totals
            applied = count if resource is Resource.DELAYED_MESSAGES else size_bytes
            return applied + self._in_flight[resource]
        if resource in (Resource.TOPICS, Resource.GROUPS):
            return len(self.by_topic(resource))
        return self.holdings(resource).total

    def shortage(
        self,
        resource: Resource,
        topic: str | None = None,
        amount: int = 1,
        *,
        is_output: bool = False,
    ) -> Shortage | None:
        """Return why a topic gets no further ids or timers, or None. See `fair_share`.

        Without `topic`, the answer is for the largest holder.
        """
        used, limit = self.used(resource), self.limit(resource)
        if limit is None or not is_in_reserve(used + amount, limit):
            return None
        topic = topic or self.largest(resource) or ""
        holdings = self.holdings(resource, topic)
        return holdings.shortage(topic, amount, used, limit, is_output=is_output)

    def exhaustion(self, resource: Resource, amount: int = 1) -> Shortage | None:
        """Like `shortage`, for work that only the limit itself refuses, such as a retry."""
        used, limit = self.used(resource), self.limit(resource)
        return Shortage(limit) if limit is not None and used + amount > limit else None

    async def refresh(self) -> None:
        """Measure all that has changed, a little in each loop iteration."""
        async with self._refreshing:
            with background_reads():
                for _ in self._steps():
                    await asyncio.sleep(0)

    async def run(self, health: TaskHealth) -> None:
        """Keep the figures current. Runs forever."""
        while True:
            await asyncio.sleep(REFRESH_S)
            with health.attempt("usage"):
                await self.refresh()

    # --- changes ----------------------------------------------------------------------------

    def add_in_flight(self, resource: Resource, topic: str, amount: int) -> None:
        """Count an admitted send. Call again with the negative amount once it has ended."""
        self._in_flight[resource] += amount
        self._add(resource, topic, amount)

    def add_state_ids(self, topic_id: int, count: int) -> None:
        """Count ids of `broker.dedup.index`, on any replica. A snapshot resets these counts."""
        self._rows.state_ids[topic_id] += count
        self._rows.invalidate([topic_id])

    def observe_kept(self, first_kept: Mapping[Queue, int]) -> None:
        """Record the offsets from which on retention must keep the messages."""
        self._queues.observe_kept(first_kept)

    def on_serving(self, term: int) -> None:
        """Measure everything again."""
        self._is_serving, self._next_half, self._topics = True, 0, dict(self._store.topics)
        for meter in (*self._meters, self._transactions):
            meter.invalidate_readings()
        self._queues.observe_kept({})
        self._queues.invalidate(self._store.queues)
        self._timers.invalidate(map(str.encode, self._topics))
        self._rows.invalidate(topic.topic_id for topic in self._topics.values())

    def on_stopped_serving(self) -> None:
        """Stop following the state."""
        self._is_serving = False

    def on_applied(self, effects: AppliedEffects) -> None:
        """Mark what has changed."""
        if not self._is_serving:
            return
        self._queues.stale.update(effects.queues)
        if effects.changes_usage:
            self._queues.invalidate(effects.trimmed_queues)
            self._timers.invalidate(effects.timer_topics)
            self._rows.invalidate(effects.counted_topic_ids)
            self._transactions.invalidate(effects.half_offsets)
        for name in effects.topics:
            self._topic_changed(name)

    # --- internals --------------------------------------------------------------------------

    def _add(self, resource: Resource, topic: str, amount: int) -> None:
        self._holdings[resource].add(topic, amount)
        self.on_change(resource, topic, amount)

    def _topic_changed(self, name: str) -> None:
        old, new = self._topics.pop(name, None), self._store.topic(name)
        if old is not None:
            for meter in self._meters:
                meter.invalidate(meter.keys_of(old))
        if new is not None:
            self._topics[name] = new

    def _steps(self) -> Iterator[None]:
        """Do the work of `refresh`, and yield between its steps."""
        while self._is_serving and self._next_half is not None:
            rows, end = self._store.rows, self._log.offset_end
            found = transactions_before(rows, end, start=self._next_half, limit=ITEMS_PER_STEP)
            self._transactions.invalidate(offset for offset, _ in found)
            self._next_half = found[-1][0] + 1 if found else None
            yield
        for meter in (*self._meters, self._transactions):
            count = HALF_MESSAGES_PER_STEP if meter is self._transactions else ITEMS_PER_STEP
            meter.retry_failed()
            keys = list(meter.stale)
            for start in range(0, len(keys), count):
                if not self._is_serving:
                    return
                meter.update(keys[start : start + count])
                yield
