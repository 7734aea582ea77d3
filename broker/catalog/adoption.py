"""What a topic takes over from the other members' facts. Leader only.

Tools and automatic creation bring a topic to a broker group without its attributes, and a consumer
group may never have reached this one. So a topic adopts the attributes that keep more than their
defaults, a kept topic waits for the consumer groups of all members, and an exchange gets their
bindings. The view may be outdated, so the leader first asks the members.

An adopted consumer group names its source, and ends when the source omits it. After a restore, a
forced switch, a loss of data or `forget` of the source, it becomes this member's own.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial
from itertools import batched
from typing import Final

from msgspec.structs import replace

from broker.access.permissions import UPDATE, on_cluster
from broker.catalog.rounds import Round, Rounds
from broker.catalog.view import config_of
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.messages.retention_policy import attributes_to_adopt, policy_of, protections
from broker.other_groups import TargetUnavailableError
from broker.replicated import bindings, topic_groups
from broker.replicated.catalog_topics import COMPLETE
from broker.replicated.commands import encode_entry
from broker.replicated.feature_levels import Level, LevelTooLowError
from broker.replicated.missed_deletions import is_missed
from broker.replicated.topic_groups import HERE, ChangeTopicGroups, has_group_table
from broker.scheduling.time_slices import paced
from broker.system_topics import dead_letter_topic_config
from broker.topics.auto_creation import AutoCreator, await_created
from broker.topics.automatic_attributes import (
    adopt_attributes,
    encode_with_attribute,
    is_undecided,
    keep_until_consumed,
)
from broker.topics.provisional_exchanges import awaited_broker_groups, is_provisional
from dledger.attributes import RETENTION_MS
from dledger.codes import DEAD_LETTER_PREFIX, EXCHANGE_AWAITS
from dledger.codes import RequestCode as Code
from dledger.errors import RequestError
from dledger.model import TopicConfig
from dledger.remoting.bodies.migration import decode_body
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection
from dledger.retention import HOUR_MS
from dledger.topic_facts import Facts

PAIRS_PER_COMMAND: Final = 200
OFFSETS_PER_COMMAND: Final = 2000  # an added group gets an offset in every queue

type Step = Callable[[], Awaitable[object]]


class Adoption:
    """The planner and writer of adopted attributes, consumer groups and bindings."""

    def __init__(
        self,
        context: BrokerContext,
        creator: AutoCreator,
        rounds: Rounds,
        is_being_reset: Callable[[str], bool],
        on_bound: Callable[[int, str], None],
    ) -> None:
        """The callbacks are `TopicChanges.is_being_reset` and `ExchangeRouter.add`."""
        self._context = context
        self._creator = creator
        self._rounds = rounds
        self._view = rounds.view
        self._is_being_reset = is_being_reset
        self._on_bound = on_bound

    def is_due(self, name: str) -> bool:
        """Return whether a topic may have something to adopt, if the view is current."""
        return any(self._steps(name, None))

    def is_postponed(self, name: str) -> bool:
        """Return whether a topic may get something to adopt although no fact changes."""
        topic = self._context.store.topic(name)
        is_waiting = topic is not None and EXCHANGE_AWAITS in topic.attributes
        return is_waiting or self._is_being_reset(name) or self._rounds.is_being_bound(name)

    def is_outlasted(self, topic: TopicConfig) -> bool:
        """Return whether another member keeps a topic until it is consumed, or for longer."""
        lacking = self._lacking(topic.name, self._view.holders(topic.name))
        return RETENTION_MS in lacking or self._view.is_kept(topic.name)

    async def adopt(self, name: str, asked: Round, *, with_all_groups: bool = False) -> None:
        """Adopt what is due after a round.

        Raises:
            DLedgerError: As for `encode_with_attribute` and `RaftNode.submit`.
        """
        for step in self._steps(name, asked, with_all_groups=with_all_groups):
            await step()

    @handles(Code.ADOPT_TOPIC_GROUPS, at=HandledBy.LEADER, requires=[on_cluster(UPDATE)])
    async def succeed(self, connection: Connection, command: Command) -> None:
        """Take over the consumer groups and attributes of a retired broker group, for all topics.

        Durability: committed on a majority before the response.
        """
        context, source = self._context, decode_body(command.body, str)
        if not has_group_table(context.store):
            raise LevelTooLowError("adopting groups", Level.DATA_IN_LOG, context.store.level)
        await context.raft.read_barrier()
        asked = await self._rounds.run(only=[source])
        if source not in asked.responded:
            raise TargetUnavailableError(asked.silent.get(source, f"{source} is not listed"))
        topics = await self._rounds.own.all_topics() | self._view.stated_topics()
        async for name in paced(sorted(filter(self._is_shared, topics))):
            await self.adopt(name, asked, with_all_groups=True)
            facts = self._view.of_member(source, name)
            own = self._sources(name).get(HERE, set())
            for step in self._group_steps(name, HERE, {*facts.groups} - own, set()):
                await step()
            if (
                facts.topic_id
                and context.store.topic(name)
                and self._lacking(name, {source: facts})
            ):
                raise RequestError(
                    f"topic {name} has just been changed, so it cannot adopt the retention of "
                    "the retired broker group yet: wait a minute"
                )
        context.audit(command, f"adopted the consumer groups of broker group {source}")
        connection.reply(command)

    def _is_shared(self, name: str) -> bool:
        topic = self._context.store.topic(name)
        is_local = name == COMPLETE or (topic is not None and topic.is_lite)
        return not is_local and self._rounds.own.is_shared(name)

    def _steps(
        self, name: str, asked: Round | None, *, with_all_groups: bool = False
    ) -> Iterator[Step]:
        """Yield the changes. Each is planned after the one before has been applied."""
        if not self._is_shared(name):
            return
        context, store, others = self._context, self._context.store, self._view.of(name)
        silent = (asked or self._rounds.latest).silent
        current = {it for it in others if (it in asked.responded if asked else it not in silent)}
        holders = {member: facts for member, facts in others.items() if facts.topic_id}
        if name.startswith(DEAD_LETTER_PREFIX) and store.topic(name) is None:
            informed = {it for it in current & {*holders} if not is_missed(store.rows, it, name)}
            yield from self._dead_letter_steps(name, {it: holders[it] for it in informed})
        may_adopt = store.topic(name) and not self._is_being_reset(name)
        if may_adopt and (lacking := self._lacking(name, holders)):
            yield partial(adopt_attributes, context, name, lacking, ",".join(holders))
        is_kept = self._view.is_kept(name)
        if has_group_table(store):
            yield from self._source_steps(name, asked)
            if (topic := store.topic(name)) and (with_all_groups or is_kept or self._waits(topic)):
                yield from self._new_group_steps(topic, others, current)
        if (topic := store.topic(name)) and is_kept and is_undecided(context, topic):
            yield partial(keep_until_consumed, context, topic, "another broker group keeps it")
        if (topic := store.topic(name)) and has_group_table(store):
            if EXCHANGE_AWAITS in topic.attributes:
                current |= set(filter(self._view.is_known, holders))
            copies = [facts for it, facts in holders.items() if it in current]
            yield from self._binding_steps(topic, copies)
        if (topic := store.topic(name)) and self._ends_waiting(topic, asked):
            yield lambda: context.raft.submit(
                encode_with_attribute(context, topic, EXCHANGE_AWAITS, None)
            )

    def _lacking(self, name: str, holders: Mapping[str, Facts]) -> dict[str, str]:
        """Return the attributes that a topic lacks, from the holders that keep most."""
        most: dict[str, int] = {}
        for config in (config_of(name, facts) for facts in holders.values()):
            for attribute, value in () if config.is_lite else protections(config).items():
                most[attribute] = max(value, most.get(attribute, value))
        default_ms = self._context.config.store.retention_hours * HOUR_MS
        return attributes_to_adopt(self._context.store.topic(name), most, default_ms)

    def _dead_letter_steps(self, name: str, holders: Mapping[str, Facts]) -> Iterator[Step]:
        """The first dead letter here may come when the other broker groups are gone."""
        attributes = self._lacking(name, holders)
        if attributes or any(facts.groups for facts in holders.values()):
            config = dead_letter_topic_config(name.removeprefix(DEAD_LETTER_PREFIX))
            ensure = partial(self._creator.ensure_topic, replace(config, attributes=attributes))
            yield partial(await_created, ensure, f"topic {name}")

    def _waits(self, topic: TopicConfig) -> bool:
        """Each broker group creates its named topics by itself, without initial offsets."""
        return (
            policy_of(topic).keep_until_consumed
            or EXCHANGE_AWAITS in topic.attributes
            or topic.name in self._context.config.named_topics
        )

    def _sources(self, name: str) -> dict[str, set[str]]:
        """Return the consumer groups that a topic waits for, by their source."""
        found: dict[str, set[str]] = {}
        for group, sources in topic_groups.groups_of(self._context.store.rows, name).items():
            for source in sources:
                found.setdefault(source, set()).add(group)
        return found

    def _source_steps(self, name: str, asked: Round | None) -> Iterator[Step]:
        """Drop the groups that their source has released. Inherit those of a lost source."""
        view, found = self._view, self._sources(name)
        for source in sorted(found.keys() - {HERE}):
            member, _, _ = source.partition("@")
            complete = view.of_member(member, COMPLETE)
            is_replaced = complete.is_complete and source not in _sources_of(member, complete)
            if is_replaced or member in view.forgotten or self._rounds.is_removed(member):
                yield from self._group_steps(name, HERE, found[source], set())
                yield from self._group_steps(name, source, set(), found[source])
            elif complete.is_complete and (
                member in asked.responded if asked else member not in self._rounds.latest.silent
            ):
                released = found[source].difference(view.of_member(member, name).groups)
                yield from self._group_steps(name, source, set(), released)

    def _new_group_steps(
        self, topic: TopicConfig, others: Mapping[str, Facts], current: set[str]
    ) -> Iterator[Step]:
        """Add the other members' groups, except queues that will get offsets with their rules.

        A queue that is being bound starts at the end. A provisional exchange would take a queue
        with offsets but no rules for one whose workers read it.
        """
        found, rows = self._sources(topic.name), self._context.store.rows
        is_waiting = is_provisional(self._context, topic)
        is_being_bound = self._rounds.is_being_bound(topic.name)
        for member, facts in others.items():
            source, _ = _sources_of(member, self._view.of_member(member, COMPLETE))
            new = set(facts.groups).difference(found.get(HERE, ()), found.get(source, ()))
            if member not in current if is_waiting else is_being_bound:
                new.difference_update(facts.bindings)
            new -= {it for it in new for of in ("", topic.name) if is_missed(rows, member, of, it)}
            yield from self._group_steps(topic.name, source, new, set())

    def _group_steps(self, name: str, source: str, new: set[str], gone: set[str]) -> Iterator[Step]:
        topic = self._context.store.topic(name)
        queue_count = topic.read_queue_count if topic else 1
        count = min(PAIRS_PER_COMMAND, math.ceil(OFFSETS_PER_COMMAND / (queue_count or 1)))
        for some in batched(
            sorted(filter(topic_groups.is_storable, new | gone)), count, strict=False
        ):
            added = [(name, group) for group in some if group in new]
            removed = [(name, group) for group in some if group in gone]
            yield partial(
                self._context.raft.submit, encode_entry(ChangeTopicGroups(added, removed, source))
            )

    def _binding_steps(self, topic: TopicConfig, copies: list[Facts]) -> Iterator[Step]:
        """Bind the queues that only other holders route to, from the exchange's first message on.

        Unless the exchange is provisional, it must wait for the queue already. One that is being
        bound or deleted is not among those.
        """
        store = self._context.store
        for queue in sorted({queue for facts in copies for queue in facts.bindings}):
            rules = [rule for facts in copies for rule in facts.bindings.get(queue) or ()]
            is_expected = EXCHANGE_AWAITS in topic.attributes or (
                store.topic(queue) and topic_groups.sources_of(store.rows, topic.name, queue)
            )
            if rules and is_expected and not bindings.is_routed(store.rows, topic.topic_id, queue):
                queues = range(topic.read_queue_count)
                lows = [store.queue_bounds(topic.topic_id, at)[0] for at in queues]
                yield partial(
                    self._bind, topic, bindings.ChangeBindings(topic.name, queue, rules, [], lows)
                )

    async def _bind(self, topic: TopicConfig, change: bindings.ChangeBindings) -> None:
        await self._context.raft.submit(encode_entry(change))
        self._on_bound(topic.topic_id, change.queue)

    def _ends_waiting(self, topic: TopicConfig, asked: Round | None) -> bool:
        """Return whether the broker groups that an exchange awaits have responded, or may."""
        if EXCHANGE_AWAITS not in topic.attributes:
            return False
        awaited, latest = awaited_broker_groups(topic), self._rounds.latest
        is_first = asked is None and not (latest.responded or latest.silent or self._view.forgotten)
        has_responded = is_first or awaited <= (asked or latest).responded
        return has_responded or not is_provisional(self._context, topic)


def _sources_of(member: str, complete: Facts) -> tuple[str, str]:
    """Return a member's name in `topic_groups`, and the one from before it joined the catalog.

    It gets other names when it is restored or has lost its data, and so releases nothing.
    """
    former = f"{member}@{complete.generation}" if complete.generation else member
    return (f"{former}@{complete.joined_ms}" if complete.joined_ms else former), former
