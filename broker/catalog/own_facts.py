"""This member's facts about topics, and which of them the copy of the catalog lacks. Leader only.

The facts are derived from the replicated state, so there is no record of what was reported.

A member detects that it has lost log entries by a row from a leader that its log does not list. It
misses the loss if its files were copied while it ran, and it has another election before any
contact.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import chain
from typing import Final

from msgspec.structs import asdict, replace

from broker.catalog.peers import Peers
from broker.context import BrokerContext
from broker.replicated import bindings, catalog_topics, filter_table, topic_groups
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.catalog_table import read_local
from broker.replicated.catalog_topics import COMPLETE, EVERY_TOPIC
from broker.replicated.topic_generations import deleted_topics, generation_of, settings_of
from broker.scheduling.time_slices import paced
from broker.service import Service
from broker.topics.consumption import awaited_groups
from dledger.codes import RETRY_PREFIX
from dledger.topic_facts import Facts, Settings

_PAGE_ROWS: Final = 256
_LEADERS_MAX: Final = 32
_UNCHECKED_MAX: Final = 200_000


class OwnFacts(Service):
    """The source of this member's facts.

    Attributes:
        observers: Each is called with the topics whose facts may have changed, here or in the copy.
        in_flight: The topics of a report whose outcome the copy may not show yet.
        leaders_ms: When the latest leaders in this log began to serve, ending with this one.
    """

    def __init__(self, context: BrokerContext, peers: Peers) -> None:
        self._context = context
        self._peers = peers
        self.observers: list[Callable[[set[str]], None]] = []
        self.in_flight: set[str] = set()
        self._unchecked = {EVERY_TOPIC}  # includes all that are unreported
        self._scanning = asyncio.Lock()
        self._intents: dict[str, Counter[str]] = {}
        self._leader_ms, self._first_position = 0, (0, 0)  # when this leader began to serve
        self.leaders_ms: tuple[int, ...] = (0,)
        self._has_lost_entries = False

    def is_shared(self, topic: str) -> bool:
        """Return whether members state facts about a topic."""
        context = self._context
        is_local = topic.startswith(RETRY_PREFIX) or context.is_system_topic(topic)
        return topic in context.config.named_topics or not (is_local or "/" in topic)

    def position(self) -> tuple[int, int]:
        """Return a value that grows with every change of this member's state."""
        return self._peers.generation(), self._context.store.applied_index

    async def unreported(self) -> dict[str, Facts]:
        """Return the facts that differ from the copy, by topic. Empty facts stand for no row."""
        context, found = self._context, {}
        async with self._scanning:
            if EVERY_TOPIC in self._unchecked:
                self._unchecked.remove(EVERY_TOPIC)
                try:
                    topics = await self.all_topics()
                except asyncio.CancelledError:
                    self._unchecked.add(EVERY_TOPIC)
                    raise
                self._unchecked |= topics
        self._unchecked.update(context.unrecorded_subscriptions)
        async for topic in paced(
            sorted(self._unchecked - {EVERY_TOPIC} | {COMPLETE}, reverse=True)
        ):
            known = catalog_topics.reported_by(
                context.store.rows, topic, context.config.broker_name
            )
            facts, known = self.describe(topic), known or Facts()
            if not {*known.groups} <= {*facts.groups} and self._is_from_lost_entries(known):
                self._has_lost_entries = True
            if not facts.is_like(known) or topic in self.in_flight:
                # A member that has lost its data must still supersede its rows.
                position = max(self.position(), known.position)
                found[topic] = replace(facts, position=position, leader_ms=self._leader_ms)
            else:
                self._unchecked.discard(topic)
        return found

    def _is_from_lost_entries(self, known: Facts) -> bool:
        """Return whether facts are from a leader, or a part of its term, that the log lacks."""
        if known.leader_ms > self.leaders_ms[0] and known.leader_ms not in self.leaders_ms:
            return True
        return known.position >= self._first_position and known.leader_ms != self._leader_ms

    def _joined_ms(self) -> int:
        """Join anew after a loss, so that no member mistakes lost groups for released ones."""
        rows, name = self._context.store.rows, self._context.config.broker_name
        known = catalog_topics.reported_by(rows, COMPLETE, name) or Facts()
        joined_ms = max(read_local(rows).joined_ms, known.joined_ms)
        if self._has_lost_entries and known.leader_ms != self._leader_ms:
            return max(joined_ms + 1, self._leader_ms)
        return joined_ms

    async def all_topics(self) -> set[str]:
        """Return every topic about which this member or the copy may have facts."""
        store = self._context.store
        found = {COMPLETE, *store.topics, *deleted_topics(store.rows), *self._intents}
        awaited = topic_groups.all_topics(store.rows, _PAGE_ROWS)
        for page in chain(awaited, catalog_topics.topic_pages(store.rows)):
            found |= page
            await asyncio.sleep(0)
        return found

    def describe(self, topic: str) -> Facts:
        """Return this member's facts about a topic, which it need not have."""
        context, rows = self._context, self._context.store.rows
        if topic == COMPLETE:
            joined_ms = self._joined_ms()
            return Facts(generation=self._peers.generation(), is_complete=True, joined_ms=joined_ms)
        if not self.is_shared(topic):
            return Facts()
        config, former = context.store.topic(topic), generation_of(rows, topic)
        if topic_groups.has_group_table(context.store):
            listed = topic_groups.groups_of(rows, topic)
            groups = {group for group, sources in listed.items() if topic_groups.HERE in sources}
            groups.update(context.unrecorded_subscriptions.get(topic, ()))
        else:
            groups = set(filter(topic_groups.is_storable, awaited_groups(context, topic)))
        if config is None:
            groups.update(former.groups)
        topic_id, settings = (config.topic_id, settings_of(config)) if config else (0, None)
        settings = settings or former.settings
        routed = {
            queue: bindings.rules_of(rows, topic_id, queue)
            for queue in (bindings.queues_of(rows, topic_id) if config else ())
        }
        facts = Facts(
            topic_id=topic_id,
            settings=Settings(**asdict(settings)) if settings else None,
            groups=sorted(group for group in groups if routed.get(group) != []),
            filters=dict(filter_table.of_topic(rows, topic)) if config else {},
            bindings=routed,
            was_deleted=bool(former.topic_id),
            deleted_ms=former.deleted_ms,
            intents=sorted(self._intents.get(topic, ())),
        )
        return facts if facts == Facts() else replace(facts, generation=self._peers.generation())

    @contextmanager
    def intending(self, topic: str, intent: str) -> Iterator[None]:
        """State one of `Facts.intents` within the block."""
        self._intents.setdefault(topic, Counter())[intent] += 1
        self.note([topic])
        try:
            yield
        finally:
            self._intents[topic] -= Counter([intent])
            if not self._intents[topic]:
                del self._intents[topic]
            self.note([topic])

    def note(self, topics: Iterable[str]) -> None:
        """Record that facts about topics may have changed."""
        if changed := set(topics):
            if EVERY_TOPIC not in self._unchecked:
                self._unchecked |= changed
            if len(self._unchecked) > _UNCHECKED_MAX:  # a sole member never checks them
                self._unchecked = {EVERY_TOPIC}
            self.notify(changed)

    def notify(self, topics: set[str]) -> None:
        """Call the observers."""
        for observer in self.observers:
            observer(topics)

    def on_serving(self, term: int) -> None:
        """Compare all facts with the copy."""
        self._leader_ms, self._first_position = self._context.clock.wall_ms(), self.position()
        former_ms = catalog_topics.read_trusted(self._context.store.rows).leaders_ms
        self.leaders_ms = (*former_ms, self._leader_ms)[-_LEADERS_MAX:]
        self._has_lost_entries, self._unchecked = False, set()
        self.note([EVERY_TOPIC])

    def on_applied(self, effects: AppliedEffects) -> None:
        """Record the changed topics."""
        if (effects.topics or effects.facts) and self._context.raft.is_serving:
            self.note(chain(effects.topics, effects.facts))
        if effects.is_renumbered:
            self.note([EVERY_TOPIC])
