"""Reads of lite topics and of a consumer group's progress in them, for monitoring."""

from __future__ import annotations

from functools import cached_property
from typing import NamedTuple

from broker.context import BrokerContext
from broker.messages.lite_rules import group_rules, keeps_for_all_groups
from broker.reading.message_reader import MessageReader
from broker.replicated.lite_commands import lite_name
from broker.replicated.lite_table import QUEUE_ID, GroupRow, InFlight, LiteTable, Progress, TopicRow
from broker.replicated.pop_leases import holder_of
from broker.replicated.pop_table import runs_of_queue
from dledger.lite import WILDCARD
from dledger.model import TopicConfig
from dledger.remoting.bodies.backlogs import LiteMessage
from dledger.remoting.bodies.lite_reports import LiteLag, LiteProgress, LiteTopicInfo


class Lag(NamedTuple):
    """A consumer group's unfinished messages in a lite topic; `first` is the oldest's offset."""

    messages: int
    first: int | None


class LiteReport:
    """Reader of one parent's lite topics. Valid until the caller yields to the event loop."""

    def __init__(
        self, context: BrokerContext, reader: MessageReader, parent: TopicConfig, group: str = ""
    ) -> None:
        """Without `group`, the methods that describe a consumer group must not be called."""
        store = context.store
        self.table = table = LiteTable(store.rows, parent.topic_id)
        self._context, self._reader, self._group = context, reader, group
        self._low, self._high = store.queue_bounds(parent.topic_id, QUEUE_ID)
        self._now_ms = context.group_clock.now_ms()
        if not group:
            return
        offset = store.consumer_offset(group, parent.name, QUEUE_ID)
        self._start = max(offset or 0, self._low)
        self._keeps_for_all = keeps_for_all_groups(parent)
        # After an offset reset, the positions are void, though only the next pop replaces them.
        self._state = table.current_group(group, offset)
        self._wildcards = set(table.subscribers(WILDCARD, group))
        if group_rules(store.group(group)).follows_all:
            self._wildcards.update(map(holder_of, context.clients.client_ids(group)))

    def stored_ms(self, offset: int | None) -> int:
        """Return the store time of a message, or 0 if it is not retained."""
        if offset is None:
            return 0
        return self._reader.store_timestamp(self.table.topic_id, QUEUE_ID, offset) or 0

    def describe(self, name: str, topic: TopicRow) -> LiteTopicInfo:
        """Describe a lite topic, with the consumer group's progress if there is a group."""
        return LiteTopicInfo(
            name=name,
            messages=self.table.count_from(name, topic, self._low),
            last_stored_ms=self.stored_ms(topic.end - 1),
            progress=self._describe_progress(name, topic) if self._group else None,
        )

    def lag(self, name: str, topic: TopicRow) -> Lag:
        """Return the consumer group's lag in a lite topic."""
        progress = self._progress(name)
        offsets = [each.key.start for each in progress.in_flight]
        count = len(offsets)
        if progress.cursor < topic.end:
            for offset, earlier in self.table.messages(name, progress.cursor, 1):
                offsets.append(offset)
                count += topic.count - earlier
        return Lag(count, min(offsets, default=None))

    def counted_lag(self, name: str) -> int:
        """Return what a lite topic adds to the consumer group's lag; see `broker.lite.sweeper`."""
        table, group = self.table, self._group
        if (topic := table.topic(name)) is None or not (lag := self.lag(name, topic).messages):
            return 0
        if self._keeps_for_all:
            return lag
        return lag if group in (table.followers(name, self._groups) or [group]) else 0

    def describe_lag(self, name: str, topic: TopicRow) -> LiteLag:
        """Describe the consumer group's lag in a lite topic."""
        oldest = self.lag(name, topic).first
        return LiteLag(
            name=name,
            group=self._group,
            progress=self._describe_progress(name, topic),
            oldest_offset=oldest,
            oldest_stored_ms=self.stored_ms(oldest),
        )

    @property
    def backlog(self) -> range:
        """The parent's offsets among which the consumer group has its unfinished messages."""
        return range(self._start, self._high)

    def in_flight_offsets(self, limit: int) -> list[int]:
        """Return the lowest offsets of the consumer group's messages in flight."""
        queue = self.table.queue_key(self._group)
        return [offset for offset, _ in runs_of_queue(self._context.store.rows, queue, limit)]

    def name_at(self, offset: int) -> str:
        """Return a message's lite topic, or "" if it is not retained. Also valid after a yield."""
        stored = self._reader.stored(self.table.topic_id, QUEUE_ID, offset)
        return "" if stored is None else lite_name(stored)

    @cached_property
    def _groups(self) -> dict[str, GroupRow]:
        return self.table.groups()

    def message(self, offset: int) -> LiteMessage | None:
        """Return the consumer group's state of a message, or None if it is not retained."""
        if not self._low <= offset < self._high:
            return None
        at, size, _ = self._context.store.read_units(self.table.topic_id, QUEUE_ID, offset, 1)[0]
        name = lite_name(self._context.log.read(at, size))
        progress = self._progress(name)
        is_indexed = any(found == offset for found, _ in self.table.messages(name, offset, 1))
        is_in_flight = any(each.key.start == offset for each in progress.in_flight)
        blocker = max(self._leased(progress), key=lambda each: each.run.until_ms, default=None)
        return LiteMessage(
            offset=offset,
            lite_topic=name,
            stored_ms=self.stored_ms(offset),
            is_expired=not is_indexed,
            is_passed=offset < progress.cursor and not is_in_flight,
            blocker=None if blocker is None else blocker.key.start,
            subscribers=self._subscriber_count(name),
        )

    def _describe_progress(self, name: str, topic: TopicRow) -> LiteProgress:
        progress = self._progress(name)
        leased = self._leased(progress)
        wall_ms = self._context.clock.wall_ms() + progress.visible_ms - self._now_ms
        return LiteProgress(
            lag=len(progress.in_flight) + self.table.count_from(name, topic, progress.cursor),
            in_flight=len(leased),
            blocked_until_ms=wall_ms if leased else 0,
            subscribers=self._subscriber_count(name),
        )

    def _progress(self, name: str) -> Progress:
        if self._state is None:
            return Progress(self._start, [])
        return self.table.progress(name, self._group, self._state, self._low)

    def _leased(self, progress: Progress) -> list[InFlight]:
        return [each for each in progress.in_flight if each.run.until_ms > self._now_ms]

    def _subscriber_count(self, name: str) -> int:
        named = self.table.subscribers(name, self._group)
        return len(self._wildcards) + sum(client not in self._wildcards for client in named)
