"""The other members' facts about topics, as far as this leader knows them.

The *view* is the copy of the catalog, and the unreported facts that members have stated directly.
Those are stored in the log too, unless the feature level is too low for the catalog.

A broker group misses what happens while it has no leader, and the owner may have missed it too. So
a leader *doubts* each member until it has heard from it, or from a member that vouches for it. It
inherits the trust of a leader that it has seen a moment ago.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from itertools import batched
from typing import Final

from msgspec.structs import asdict

from broker.catalog.own_facts import OwnFacts
from broker.catalog.peers import LEVEL, Peers
from broker.context import BrokerContext
from broker.messages.retention_policy import policy_of
from broker.replicated import catalog_topics as table
from broker.replicated.catalog_commands import StoreStated, StoreTrusted
from broker.scheduling.time_slices import paced
from broker.service import Service
from dledger.model import TopicConfig
from dledger.topic_facts import CREATION, PARENT_CREATION, Facts

TOPICS_PER_ENTRY: Final = 100
ELECTION_S: Final = 10.0  # a longer time without a leader is an outage


def config_of(topic: str, facts: Facts) -> TopicConfig:
    """Return the configuration that a topic has in another member, or had at its deletion."""
    return TopicConfig(**asdict(facts.settings)) if facts.settings else TopicConfig(name=topic)


def is_or_becomes_holder(facts: Facts) -> bool:
    """Return whether a member has a topic, or is creating it."""
    return bool(facts.topic_id) or CREATION in facts.intents or PARENT_CREATION in facts.intents


class TopicView(Service):
    """The reader of the view, and the writer of the stated facts.

    Attributes:
        forgotten: The members that the nameservers state to be forgotten. Their facts are ignored.
        trusted: The members that this leader does not doubt.
    """

    def __init__(self, context: BrokerContext, peers: Peers, own: OwnFacts) -> None:
        self._context = context
        self._peers = peers
        self._own = own
        self.forgotten: set[str] = set()
        self._stated: dict[str, dict[str, Facts]] = {}  # by member and topic
        self.trusted: set[str] = set()
        self._led_term: tuple[int, int] | None = None  # the generation and term of the known leader
        self._ended_s: dict[tuple[int, int], float] = {}  # when recent terms lost their leader

    @property
    def former_began_ms(self) -> int:
        """When the former leader began to serve, or 0 if none has stored that."""
        return (0, *self._own.leaders_ms)[-2]

    def stating_members(self) -> set[str]:
        """Return the members that have unreported facts here."""
        return set(self._stated)

    def stated_topics(self) -> set[str]:
        """Return the topics that have unreported facts here."""
        return {topic for stated in self._stated.values() for topic in stated}

    def of(self, topic: str) -> dict[str, Facts]:
        """Return each other member's facts about a topic, in the order of their names."""
        found = table.reported(self._context.store.rows, topic)
        for name, stated in self._stated.items():
            if topic in stated:
                found[name] = _later(stated[topic], found.get(name))
        ignored = {self._context.config.broker_name, *self.forgotten}
        return {name: found[name] for name in sorted(found.keys() - ignored)}

    def of_member(self, name: str, topic: str) -> Facts:
        """Return one member's facts about a topic."""
        reported = table.reported_by(self._context.store.rows, topic, name)
        stated = self._stated.get(name, {}).get(topic)
        return reported or Facts() if stated is None else _later(stated, reported)

    def holders(self, topic: str) -> dict[str, Facts]:
        """Return the facts of the other members that have a topic."""
        return {name: facts for name, facts in self.of(topic).items() if facts.topic_id}

    def groups(self, topic: str) -> set[str]:
        """Return a topic's consumer groups in the other members, which need not have it."""
        return {group for facts in self.of(topic).values() for group in facts.groups}

    def is_known(self, name: str) -> bool:
        """Return whether the view has all facts of a member. Never so for an older version."""
        return name in self.trusted and self.of_member(name, table.COMPLETE).is_complete

    def can_vouch_for(self, name: str) -> bool:
        """Return whether the copy alone has all facts of a member."""
        rows = self._context.store.rows
        return self.is_known(name) and all(
            self.of_member(name, topic).is_like(table.reported_by(rows, topic, name) or Facts())
            for topic in self._stated.get(name, ())
        )

    def trust(self, names: Collection[str]) -> None:
        """End the doubt about members."""
        if not self.trusted.issuperset(names):
            self.trusted.update(names)
            self._own.notify({table.COMPLETE})

    async def store_trusted(self) -> None:
        """Pass the trust on to the next leader. Raises like `RaftNode.submit`."""
        store, term = self._context.store, (self._peers.generation(), self._context.raft.term)
        trusted = table.Trusted(term, tuple(sorted(self.trusted)), self._own.leaders_ms)
        has_company = self.trusted or len(self._peers.members()) > 1
        if has_company and store.level >= LEVEL and trusted != table.read_trusted(store.rows):
            await self._peers.commit(StoreTrusted(trusted))

    def may_hold(self, name: str, topic: str) -> bool:
        """Return whether a member has a topic, is creating it, or has not stated its topics."""
        return not self.is_known(name) or is_or_becomes_holder(self.of_member(name, topic))

    def is_kept(self, topic: str) -> bool:
        """Return whether another member keeps a topic until it is consumed."""
        configs = (config_of(topic, facts) for facts in self.holders(topic).values())
        return any(policy_of(config).keep_until_consumed for config in configs)

    async def store(self, name: str, unreported: Mapping[str, Facts]) -> None:
        """Replace a member's unreported facts. The copy must be as great as that member's.

        Raises:
            DLedgerError: As for `RaftNode.submit`. The view is unchanged.
        """
        before = self._stated.get(name, {})
        changes: dict[str, Facts | None] = dict.fromkeys(sorted(before.keys() - unreported.keys()))
        changes |= {
            topic: facts
            async for topic, facts in paced(unreported.items())
            if not facts.is_like(self.of_member(name, topic))
        }
        if self._context.store.level >= LEVEL:
            for some in batched(changes.items(), TOPICS_PER_ENTRY, strict=False):
                await self._peers.commit(StoreStated(name, dict(some)))
        self._stated[name] = {topic: it for topic, it in {**before, **changes}.items() if it}
        if not self._stated[name]:
            del self._stated[name]
        self._own.note(changes)

    def on_serving(self, term: int) -> None:
        """Load the stated facts, and the former leader's trust unless there was an outage."""
        stored = table.read_trusted(self._context.store.rows)
        self.trusted = set(stored.members if stored.term in self._just_ended() else ())
        self._stated, self.forgotten = table.read_stated(self._context.store.rows), set()

    def on_leader_changed(self, leader_id: str | None, term: int) -> None:
        """Record the end of the former leader's term."""
        self._ended_s = self._just_ended()
        if self._led_term is not None:
            self._ended_s[self._led_term] = self._context.clock.monotonic()
        self._led_term = (self._peers.generation(), term) if leader_id else None

    def _just_ended(self) -> dict[tuple[int, int], float]:
        since_s = self._context.clock.monotonic() - ELECTION_S
        return {term: at_s for term, at_s in self._ended_s.items() if at_s > since_s}


def _later(stated: Facts, reported: Facts | None) -> Facts:
    return reported if reported and reported.position > stated.position else stated
