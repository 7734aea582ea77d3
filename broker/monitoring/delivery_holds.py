"""Holds: the reasons for which a consumer group gets no further message from a queue now.

Each comes from a dry run of the check or the selection that a delivery goes through, so it appears
before any request fails and ends with its cause. A dry run changes and counts nothing. Leader only.

`tests/unit/broker/test_hold_coverage.py` lists every exit of the delivery paths with its kind.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cached_property, partial
from typing import Final, NamedTuple

from broker import system_topics
from broker.ack_and_send.forwarder import OutputForwarder
from broker.activity.consumer_activity import GroupQueue
from broker.consumers.client_registry import Member
from broker.context import BrokerContext
from broker.exchanges.router import ExchangeRouter
from broker.filters.group_filter import EVERYTHING, Filter
from broker.messages.priorities import round_robin_turn
from broker.messages.read_budget import ReadBudget
from broker.messages.retention_policy import policy_of
from broker.monitoring.backlogs import FirstUnconsumed, QueueLag, queue_lag
from broker.pop.selection import Choice, PopCriteria, QueueView
from broker.pull.admission import check_may_consume, check_readable, is_paused
from broker.reading.message_reader import MessageReader
from broker.replicated import queue_locks
from broker.replicated.bindings import is_routed
from broker.replicated.lite_table import LiteTable
from broker.replicated.offset_resets import is_pending
from broker.replicated.pop_table import queue_key, queue_row
from broker.topics.consumption import check_room_for_copy
from dledger.codes import LANGUAGE
from dledger.errors import (
    DiskFullError,
    FlowControlError,
    PermissionDeniedError,
    RepairPendingError,
    StoreError,
)
from dledger.findings import Kind
from dledger.member_events import crash_loop
from dledger.model import GroupConfig, TopicConfig
from dledger.remoting.bodies.backlogs import Hold
from dledger.units import format_duration

HEARTBEAT_RECENT_MS: Final = 35_000  # clients send one at least every 30 s

# The holds that `broker.pop.selection` reports.
OF_SELECTION: Final = {
    hold.kind: hold
    for hold in (
        Hold(Kind.ORDER, "consumption is ordered, and an earlier message is not acknowledged"),
        Hold(Kind.REDELIVERIES, "messages whose leases have ended are redelivered first"),
        Hold(
            Kind.IN_FLIGHT_LIMIT,
            "the queue has reached its limit of leases or waiting retries, so it only redelivers",
            is_stuck=True,
        ),
    )
}


class DeliveryServices(NamedTuple):
    """The services that decide on deliveries, other than those in the context."""

    reader: MessageReader
    lock_clock: queue_locks.LockClock
    router: ExchangeRouter
    forwarder: OutputForwarder


class DeliveryHolds:
    """Finder of one consumer group's holds. Valid until the caller yields to the event loop."""

    def __init__(self, context: BrokerContext, services: DeliveryServices, group: str) -> None:
        self._context = context
        self._services = services
        self._group = group
        self._config = context.store.group(group) or GroupConfig(name=group)
        self._online = context.clients.consumer_group(group)
        self._choices: dict[tuple[int, int], Choice] = {}
        self._topics: dict[int, list[Hold]] = {}

    @cached_property
    def of_group(self) -> list[Hold]:
        """The holds that apply to every queue."""
        return list(self._of_group())

    def of_queue(
        self, topic: TopicConfig, queue_id: int, lag: QueueLag, stored_ms: int
    ) -> list[Hold]:
        """Return the holds of a queue, the most decisive first. A queue without lag has none.

        `stored_ms` is the store time of its first unconsumed message, or 0 if that was unreadable.
        """
        if not lag.messages:
            return []
        holds = [] if stored_ms else list(self._of_damage(topic, queue_id, lag.first))
        if is_routed(self._context.store.rows, topic.topic_id, self._group):
            return [*holds, *self._of_writes(), self._of_routing(topic)]
        if topic.topic_id not in self._topics:
            self._topics[topic.topic_id] = list(self._of_topic(topic))
        holds += self.of_group + self._topics[topic.topic_id]
        if all(hold.kind != Kind.SUBSCRIPTIONS for hold in holds):
            holds += self._of_filters(topic, queue_id, lag.first)
        if not self._needs_quota(topic, lag):
            holds = [hold for hold in holds if hold.kind != Kind.DELIVERY_QUOTA]
        if lag.is_popped or (self._online and self._online.consume_type == "CONSUME_POP"):
            holds += self._of_pops(topic, queue_id)
        else:
            holds += self._of_pulls(topic, queue_id)
        if lag.unacked or lag.retries or policy_of(topic).dead_letter_expired:
            holds += self._of_copies(GroupQueue(self._group, topic.name, queue_id))
        return sorted(holds, key=lambda hold: not hold.is_stuck)

    def first_at(self, message: FirstUnconsumed, stored_ms: int) -> Hold | None:
        """Return the most decisive hold of an unconsumed message's queue, if any."""
        context, group, queue_id = self._context, self._group, message.queue_id
        if (topic := context.store.topic_by_id(message.topic_id)) is None:
            return None
        offset = context.store.consumer_offset(group, topic.name, queue_id)
        lag = queue_lag(context, group, topic, queue_id, offset)
        holds = self.of_queue(topic, queue_id, lag, stored_ms)
        if lag.is_first_leased:  # it has had its turn
            holds = [hold for hold in holds if hold.kind not in (Kind.PRIORITY, Kind.REDELIVERIES)]
        return next(iter(holds), None)

    def _of_group(self) -> Iterator[Hold]:
        context, config = self._context, self._config
        if _refusal(partial(check_may_consume, config)):
            yield Hold(Kind.DISABLED, "consumption is disabled for this group", is_stuck=True)
        if is_paused(context, self._group):
            yield Hold(Kind.PAUSED, "the group is paused", is_stuck=True)
        if context.clients.is_broadcasting(self._group) and not config.consume_broadcast_enable:
            yield Hold(Kind.DISABLED, "broadcasting is disabled for this group", is_stuck=True)
        now_ms = context.clock.wall_ms()
        refusal = (
            None if self._group in context.store.groups else context.activity.refusal(self._group)
        )
        if refusal and refusal.at_ms >= now_ms - HEARTBEAT_RECENT_MS:
            text = f"{context.config.broker_name} refuses the consumers: {refusal.text}"
            yield Hold(Kind.NO_GROUP, text, is_stuck=True)
        history = context.clients.histories.of(self._group)
        if crashes := crash_loop(history, now_ms):
            period, ago = now_ms - crashes[-1].joined_ms, now_ms - crashes[0].at_ms
            text = (
                f"consumers joined and then crashed or lost their connection {len(crashes)} times "
                f"in {format_duration(period / 1000)}; the last was {crashes[0].client_id}, "
                f"{format_duration(ago / 1000)} ago"
            )
            # A member that has outlived the crashes keeps the group moving.
            recent = {e.client_id for e in history.events if e.at_ms >= crashes[-1].at_ms}
            yield Hold(Kind.CRASH_LOOP, text, is_stuck=self._client_ids <= recent)
        if broker_name := self._services.forwarder.failing_destination(self._group):
            text = f"ack-and-send is refused until {broker_name} stores the group's earlier outputs"
            yield Hold(Kind.OUTPUTS, text, is_stuck=True)
        if limit := context.quotas.pull_limit(config, context.clock.monotonic()):
            yield Hold(Kind.DELIVERY_QUOTA, f"a quota limits the deliveries: {limit}")

    def _needs_quota(self, topic: TopicConfig, lag: QueueLag) -> bool:
        """Return whether a higher rate would help. Other groups may have used up a team's."""
        context, names = self._context, [topic.name]
        if self._online and topic.name == system_topics.retry_topic(self._group):
            names += self._online.subscriptions  # their pops also take retries
        now_s = context.clock.monotonic()
        return lag.messages > lag.unacked + lag.retries and any(
            context.quotas.is_reading(self._group, name, now_s) for name in names
        )

    def _of_topic(self, topic: TopicConfig) -> Iterator[Hold]:
        context, online = self._context, self._online
        if _refusal(partial(check_readable, topic)):
            yield Hold(Kind.UNREADABLE, "the topic's permission forbids reading", is_stuck=True)
        for member, own in self._readers(topic) if online and online.differs else ():
            client_id = member.identity.client_id
            if refusal := context.filters.guard_refusal(
                client_id, self._group, topic.name, own, is_pull=member.is_puller
            ):
                yield Hold(Kind.SUBSCRIPTIONS, f"reads of {client_id} are refused: {refusal}")
                return

    def _readers(self, topic: TopicConfig) -> Iterator[tuple[Member, Filter]]:
        is_retry = topic.name == system_topics.retry_topic(self._group)
        for member in self._online.members.values() if self._online else ():
            if own := EVERYTHING if is_retry else member.filter_for(topic.name):
                yield member, own

    def _of_filters(self, topic: TopicConfig, queue_id: int, first: int) -> Iterator[Hold]:
        """Test the first unconsumed and the first undelivered message for each member."""
        context, store, group = self._context, self._context.store, self._group
        holdbacks = [
            context.filters.holdback(member.identity.connection_id, group, topic.name, own)
            for member, own in self._readers(topic)
        ]
        if not any(holdbacks):
            return
        low, high = store.queue_bounds(topic.topic_id, queue_id)
        cursor = QueueView(store, PopCriteria(group), topic, queue_id, lambda: first).cursor
        for offset in sorted({at for at in (first, cursor) if low <= at < high}):
            [unit] = store.read_units(topic.topic_id, queue_id, offset, 1)
            place = unit.physical_offset, unit.size_bytes
            with suppress(StoreError):  # `_of_damage` reports it
                if reasons := [
                    each.reason for each in holdbacks if each and each.withholds(*place)
                ]:
                    is_stuck = len(reasons) == len(holdbacks)
                    yield Hold(Kind.SUBSCRIPTIONS, reasons[0], is_stuck=is_stuck)
                    return

    def _of_damage(self, topic: TopicConfig, queue_id: int, offset: int) -> Iterator[Hold]:
        shown = self._context.numbering.outward(offset)
        try:
            if self._services.reader.store_timestamp(topic.topic_id, queue_id, offset) is None:
                text = f"the message at offset {shown:,} is damaged on every replica"
                yield Hold(Kind.REPAIR, text, is_stuck=True)
        except RepairPendingError:
            text = f"the message at offset {shown:,} is damaged and waits for its repair"
            yield Hold(Kind.REPAIR, text, is_stuck=True)

    def _of_writes(self) -> Iterator[Hold]:
        """A lease is a log entry."""
        error = _refusal(self._context.gate.check) if self._context.raft.is_serving else None
        if isinstance(error, DiskFullError):
            yield Hold(Kind.DISK, "the disk has no room to record a delivery", is_stuck=True)
        elif error:
            yield Hold(Kind.OVERLOAD, "deliveries wait until earlier writes are replicated")

    def _of_routing(self, exchange: TopicConfig) -> Hold:
        obstacle = self._services.router.obstacle(exchange, self._group)
        if obstacle is None:
            return Hold(Kind.ROUTING, "the broker has yet to copy it to the group's own topic")
        return Hold(Kind.ROUTING, f"the exchange cannot be routed: {obstacle}", is_stuck=True)

    def _of_copies(self, queue: GroupQueue) -> Iterator[Hold]:
        if _refusal(partial(check_room_for_copy, self._context, queue, 0, is_oldest=False)):
            text = "retries, dead letters and outputs wait for disk space, and their inputs stay"
            yield Hold(Kind.COPIES, text)

    def _of_pulls(self, topic: TopicConfig, queue_id: int) -> Iterator[Hold]:
        rows, now_ms = self._context.store.rows, self._services.lock_clock.now_ms()
        lock = queue_locks.lock_of(rows, self._group, topic.name, queue_id, now_ms)
        if lock is not None and lock.client_id not in self._client_ids:
            left = format_duration((lock.renewed_ms + queue_locks.EXPIRY_MS - now_ms) / 1000)
            text = f"{lock.client_id} has left, but its lock on the queue lasts for another {left}"
            yield Hold(Kind.QUEUE_LOCK, text)
        if is_pending(rows, self._group, topic.topic_id, queue_id):
            yield Hold(Kind.RESET, "the offset was reset, and no consumer has followed yet")

    def _of_pops(self, topic: TopicConfig, queue_id: int) -> Iterator[Hold]:
        store = self._context.store
        yield from self._of_writes()
        if topic.is_lite and LiteTable(store.rows, topic.topic_id).group(self._group):
            return  # each lite topic has its own state: see `LiteReport.message`
        is_ranked = topic.has_priorities and round_robin_turn(self._config, 0) is None
        if is_ranked and not self._is_ordered(topic, queue_id):
            higher = range(queue_id + 1, topic.read_queue_count)
            if count := self._available(topic, higher):
                text = f"messages with a priority above {queue_id} go first: {count:,} waiting"
                yield Hold(Kind.PRIORITY, text)
        if kind := self._choice(topic, queue_id).hold:
            yield OF_SELECTION[kind]
        retries = store.topic(system_topics.retry_topic(self._group))
        if retries is not None and retries.topic_id != topic.topic_id:
            count = self._available(retries, range(retries.read_queue_count))
            if count:
                text = f"the consumers also take the group's due retries: {count:,} waiting"
                yield Hold(Kind.REDELIVERIES, text)

    @cached_property
    def _client_ids(self) -> set[str]:
        return set(self._context.clients.client_ids(self._group))

    def _available(self, topic: TopicConfig, queue_ids: range) -> int:
        """Count the messages in the queues that a pop can take from, and one redelivery in each."""
        choices = (self._choice(topic, queue_id) for queue_id in queue_ids)
        return sum(1 + choice.rest for choice in choices if choice.messages)

    def _is_ordered(self, topic: TopicConfig, queue_id: int) -> bool:
        if self._config.consume_message_orderly:  # only RocketMQ's clients follow this setting
            members = self._context.clients.consumer_members(self._group)
            if any(member.language != LANGUAGE for member in members):
                return True
        row = queue_row(self._context.store.rows, queue_key(self._group, topic.topic_id, queue_id))
        return row is not None and bool(row.attempt_id)

    def _choice(self, topic: TopicConfig, queue_id: int) -> Choice:
        """Return what a pop of one message would select."""
        context, key = self._context, (topic.topic_id, queue_id)
        if key not in self._choices:
            criteria = PopCriteria(self._group, order=self._is_ordered(topic, queue_id))
            view = QueueView(context.store, criteria, topic, queue_id, lambda: 0)
            now_ms = context.group_clock.now_ms()
            self._choices[key] = view.choose(now_ms, count_max=1, bytes_max=1, budget=ReadBudget())
        return self._choices[key]


def _refusal(check: Callable[[], object]) -> Exception | None:
    try:
        check()
    except (DiskFullError, FlowControlError, PermissionDeniedError) as error:
        return error
    return None
