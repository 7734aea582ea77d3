"""What the other broker groups know about a topic's consumer groups.

A consumer group may never have reached this broker group: the topic came here while the group was
offline, or the group started while this broker group was down. So the leader asks all others,
periodically and before it deletes messages, and stores their answers in `topic_groups`. Below the
feature level of that table it stores no groups, and no kept message is deleted.

A topic that has no `keep.until.consumed` attribute here is kept if another broker group keeps it.
Likewise, it adopts the attributes that keep more than their defaults, such as a long retention.
Tools and automatic creation bring a topic to a broker group without its attributes. So such a topic
loses nothing while a broker group that has never responded may keep it. Followers ask too, without
storing anything, so that a new leader knows the last answer of a broker group that is down.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence, Set
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from broker.access.permissions import SERVERS, UPDATE, on_cluster
from broker.admin.own_creations import OwnCreations
from broker.admin.peer_reports import (
    TOPICS_PER_ITERATION,
    Answer,
    Routed,
    build_report,
    fetch_report,
    may_span,
)
from broker.context import BrokerContext
from broker.exchanges.adoption import adopt_bindings, confirm, record_doubt
from broker.exchanges.handler import PeerBinding
from broker.handler_registry import HandledBy, handles
from broker.messages.retention_policy import attributes_to_adopt, policy_of
from broker.other_groups import OtherGroups
from broker.replicated import topic_groups
from broker.replicated.bindings import changed
from broker.replicated.commands import encode_entry
from broker.replicated.feature_levels import Level, LevelTooLowError
from broker.replicated.topic_groups import has_group_table
from broker.scheduling.time_slices import paced
from broker.system_topics import dead_letter_topic_config
from broker.task_health import FATAL_ERRORS
from broker.topics.auto_creation import AutoCreator, await_created
from broker.topics.automatic_attributes import (
    adopt_attributes,
    is_undecided,
    keep_until_consumed,
)
from broker.topics.provisional_exchanges import is_provisional
from broker.topics.queue_changes import TopicChanges
from broker.topics.topic_owners import TopicOwners
from dledger.attributes import RETENTION_MS
from dledger.codes import DEAD_LETTER_PREFIX, EXCHANGE_AWAITS
from dledger.codes import RequestCode as Code
from dledger.errors import DLedgerError, RequestError
from dledger.message.binding_rules import BindingRule
from dledger.model import TopicConfig
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.bodies.pop import BindingChange
from dledger.remoting.bodies.topic_groups import Binding, TopicGroups, TopicQuery, TopicReport
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection
from dledger.retention import HOUR_MS

TASK: Final = "exchange-topic-groups"
INTERVAL_S: Final = 10.0
POLL_S: Final = 0.5
TIMEOUT_S: Final = 2.0
PAIRS_PER_COMMAND: Final = 200
OFFSETS_PER_COMMAND: Final = 2000  # an added group gets an offset in every queue


class Heard(NamedTuple):
    """The result of asking all other broker groups.

    Attributes:
        groups: The consumer groups that they wait for, by topic.
        kept: The topics that one of them keeps until consumed, or longer than here.
        unknown: The topics that a broker group which did not respond may have and keep.
        silent: The broker groups that did not respond.
    """

    groups: defaultdict[str, set[str]]
    kept: set[str]
    unknown: set[str]
    silent: set[str]


class PeerGroups:
    """Both sides of the exchange of consumer groups between broker groups.

    Attributes:
        unknown: `Heard.unknown` of the latest exchange. These topics lose no messages.
        owners: The topics of the other broker groups.
        creations: The topics that this leader is about to create.
    """

    def __init__(
        self,
        context: BrokerContext,
        creator: AutoCreator,
        topics: TopicChanges,
        others: OtherGroups,
        on_bound: Callable[[int, str], None],
    ) -> None:
        """`on_bound` is `ExchangeRouter.add`."""
        self._on_bound = on_bound
        self.unknown: Collection[str] = ()
        self.owners = TopicOwners()
        self.creations = OwnCreations(context)
        self._context = context
        self._creator = creator
        self._topics = topics
        self._others = others
        self._answers: dict[str, Answer] = {}  # the last one of each other broker group
        self._terms: dict[str, int] = {}  # the term in which this replica led then, or 0
        self._asking = asyncio.Lock()  # an older answer must not replace a newer one
        self._being_bound: list[tuple[str, str]] = []  # exchange and queue, once for each request
        # By other broker group: the kept topics that it did not have when it last responded.
        self._absent: dict[str, set[str]] = {}
        # By other broker group: the topics that it kept then, or None if it has never responded.
        # None as a whole until a nameserver has listed the broker groups.
        self._kept: dict[str, set[str] | None] | None = None

    @handles(Code.EXCHANGE_TOPIC_GROUPS, at=HandledBy.LEADER, requires=[SERVERS])
    async def answer(self, connection: Connection, command: Command) -> None:
        """Respond with the consumer groups of the requested topics and of all kept ones.

        Parents of lite topics, and topics with protections or bindings, are listed without groups.
        """
        self._others.check_target(command)
        query = decode_body(command.body, TopicQuery)
        self.owners.responsive.add(query.source)
        now_s = self._context.clock.monotonic()
        for binding in query.new_bindings:
            self.owners.record_binding(query.source, binding, now_s)
        for binding in query.removed_bindings:
            self.owners.record_binding(query.source, binding, now_s, is_removal=True)
        for name in query.topics if query.is_creating else ():
            self.owners.record_announcement(query.source, name, now_s, is_lite=query.is_lite)
        await self._context.raft.read_barrier()
        report = await build_report(self._context, query, self.creations)
        connection.reply(command, body=encode_body(report))

    @handles(Code.ADOPT_TOPIC_GROUPS, at=HandledBy.LEADER, requires=[on_cluster(UPDATE)])
    async def adopt(self, connection: Connection, command: Command) -> None:
        """Store the report of a broker group now, because it may be gone by the next exchange.

        Durability: committed on a majority before the response.
        """
        context, source = self._context, decode_body(command.body, str)
        if not has_group_table(context.store):
            raise LevelTooLowError("adopting groups", Level.DATA_IN_LOG, context.store.level)
        async with self._asking:
            await context.raft.read_barrier()
            topics = filter(may_span, context.store.topics.values())  # any may become kept later
            wanted = {each.name for each in topics if not context.is_system_topic(each.name)}
            wanted |= self._kept_topics() | context.config.named_topics
            peers = sorted(self.owners.responsive)
            query = TopicQuery(
                context.config.broker_name, sorted(wanted), peers=peers, is_adopting=True
            )
            report = await fetch_report(self._others, source, query, TIMEOUT_S)
            await self._store(source, report, wanted, creates_now=True)
            self._check_adopted(report.topics)
        context.audit(command, f"adopted the consumer groups of broker group {source}")
        connection.reply(command)

    def _check_adopted(self, answer: Answer) -> None:
        """Raise `RequestError` if a topic has put off an attribute until a later exchange."""
        for name, found in answer.items():
            if (topic := self._context.store.topic(name)) and (
                self._to_adopt(name, found)
                or (found.is_kept and is_undecided(self._context, topic))
            ):
                raise RequestError(
                    f"topic {name} has just been changed, so it cannot adopt the retention of "
                    "the retired broker group yet: wait a minute"
                )

    async def run(self) -> None:
        """Ask periodically, and as leader also when a topic has been added, until cancelled."""
        context, due_s, topic_count = self._context, 0.0, 0
        while True:
            await asyncio.sleep(POLL_S)
            now_s, before, topic_count = (
                context.clock.monotonic(),
                topic_count,
                len(context.store.topics),
            )
            if now_s >= due_s or (context.raft.is_serving and topic_count > before):
                await self.ask()
                due_s = now_s + INTERVAL_S

    async def ask(self, added: Sequence[Binding] = (), removed: Sequence[Binding] = ()) -> Heard:
        """Ask all other broker groups about the kept topics, and store what they say.

        This also announces changed bindings. The result does not depend on whether storing works.
        """
        context, health = self._context, self._context.tasks.health
        own = context.config.broker_name
        async with self._asking:
            kept = self._kept_topics()
            unmarked = {
                topic.name
                for topic in context.store.topics.values()
                if may_span(topic) and is_undecided(context, topic)
            }
            provisional = {
                topic.name
                for topic in context.store.topics.values()
                if EXCHANGE_AWAITS in topic.attributes
            }
            # Each broker group creates its named topics by itself, without initial offsets.
            wanted = kept | provisional | context.config.named_topics
            heard = Heard(defaultdict(set), set(), kept | self._maybe_kept(unmarked), set())
            with health.attempt(TASK):
                query = TopicQuery(
                    own, sorted(wanted), new_bindings=[*added], removed_bindings=[*removed]
                )
                answers = await self._ask_all(query)
                heard.unknown.clear()
                known = self._kept = {name: (self._kept or {}).get(name) for name in answers}
                for name, answer in answers.items():
                    if isinstance(answer, DLedgerError):
                        heard.silent.add(name)
                        last = known[name]
                        doubtful = kept - self._absent.get(name, set())
                        doubtful |= unmarked if last is None else unmarked & last
                        if doubtful:
                            heard.unknown.update(doubtful)
                            health.record_failure(TASK, _stalled(name, answer))
                        continue
                    self._absent[name] = kept - answer.topics.keys()
                    self._answers[name] = answer.topics
                    known[name] = outlasting = {
                        topic
                        for topic, found in answer.topics.items()
                        if found.is_kept or RETENTION_MS in self._to_adopt(topic, found)
                    }
                    heard.kept.update(outlasting)
                    listed = {topic: found.groups for topic, found in answer.topics.items()}
                    for topic, groups in (answer.subscribers | listed).items():
                        heard.groups[topic].update(groups)
                for name, answer in answers.items():
                    if context.raft.is_serving and not isinstance(answer, DLedgerError):
                        await self._store(name, answer, wanted)
                if context.raft.is_serving and has_group_table(context.store):
                    await self._complete_exchanges(provisional, heard.silent)
            self.unknown = heard.unknown
            return heard

    async def peer_bindings(
        self, topic: str, queue: str, change: BindingChange
    ) -> dict[str, PeerBinding]:
        """Announce a change of a queue's rules. Return its rules in the groups that matter."""
        added = [Binding(topic, queue, rule) for rule in change.add]
        removed = [Binding(topic, queue, rule) for rule in change.remove]
        self._being_bound.append((topic, queue))
        try:
            silent = (await self.ask(added, removed)).silent
        finally:
            self._being_bound.remove((topic, queue))
        found = dict[str, PeerBinding]()
        for name in sorted({*silent, *self._answers}):
            if name not in self._answers:
                found[name] = PeerBinding(None, is_silent=True)
            elif queue in (routed := self._routed(name, topic, silent)):
                found[name] = PeerBinding(routed[queue], name in silent)
            elif name in silent and name in self.owners.possible_owners(topic):
                found[name] = PeerBinding([], is_silent=True)
        return found

    def may_have_removed(self, topic: str, queue: str, rules: Collection[BindingRule]) -> set[str]:
        """Return the broker groups that have removed one of these rules, or may have."""
        names = self.owners.removers([Binding(topic, queue, rule) for rule in rules])
        for name, answer in self._answers.items():
            reported = answer[topic].bindings.get(queue) if topic in answer else None
            if reported is not None and (missing := set(rules).difference(reported)):
                recent = self.owners.recent_bindings(name, topic)
                if missing - {each.rule for each in recent if each.queue == queue}:
                    names.add(name)
        return names

    def queue_deleted(self, queue: str) -> None:
        """Record that the other broker groups delete a task queue's bindings too."""
        now_s = self._context.clock.monotonic()
        for name, answer in self._answers.items():
            reported = [
                Binding(topic, queue, rule)
                for topic, found in answer.items()
                for rule in found.bindings.get(queue) or ()
            ]
            for binding in (*reported, *self.owners.announced_for(name, queue)):
                self.owners.record_binding(name, binding, now_s, is_removal=True)

    def _routed(self, name: str, topic: str, silent: Set[str]) -> Routed:
        """Return an exchange's rules in a broker group, with the announced ones if it is silent."""
        found = self._answers.get(name, {}).get(topic)
        routed = dict(found.bindings) if found else {}
        if name not in silent:
            return routed
        if self._terms.get(name) != self._context.raft.term:  # another leader got announcements
            return dict.fromkeys(routed)
        for each in self.owners.recent_bindings(name, topic):
            routed[each.queue] = changed(routed.get(each.queue) or (), [each.rule], ())
        return routed

    async def _complete_exchanges(self, names: Collection[str], silent: Set[str]) -> None:
        for topic in sorted(names):
            copies = [self._routed(name, topic, silent) for name in self._answers]
            adopted = [
                Binding(topic, queue, rule)
                for copy in copies
                for queue, rules in copy.items()
                for rule in rules or ()
            ]
            if self.owners.removers(adopted) & silent:
                await record_doubt(self._context, topic)
            await adopt_bindings(self._context, topic, copies, self._on_bound)
            await confirm(self._context, topic, self._answers.keys() - silent)

    def _kept_topics(self) -> set[str]:
        topics = filter(may_span, self._context.store.topics.values())
        return {topic.name for topic in topics if policy_of(topic).keep_until_consumed}

    def _maybe_kept(self, unmarked: set[str]) -> set[str]:
        """Return the unmarked topics that the last answers do not rule out as kept elsewhere."""
        if self._kept is None or None in self._kept.values():
            return unmarked
        return unmarked & set[str]().union(*filter(None, self._kept.values()))

    def _to_adopt(self, name: str, found: TopicGroups) -> dict[str, str]:
        default_ms = self._context.config.store.retention_hours * HOUR_MS
        return attributes_to_adopt(self._context.store.topic(name), found.protections, default_ms)

    async def _ask_all(self, query: TopicQuery) -> dict[str, TopicReport | DLedgerError]:
        names = await self._others.names()
        self._absent = {name: self._absent[name] for name in names if name in self._absent}
        self._answers = {name: self._answers[name] for name in names if name in self._answers}
        self._terms = {name: self._terms[name] for name in names if name in self._terms}
        self.owners.set_groups(names)
        query = replace(query, peers=sorted(self.owners.responsive))
        answers = await asyncio.gather(*(self._ask_one(name, query) for name in names))
        return dict(zip(names, answers, strict=True))

    async def _ask_one(self, name: str, query: TopicQuery) -> TopicReport | DLedgerError:
        requested_s, raft = self._context.clock.monotonic(), self._context.raft
        term = raft.term if raft.is_serving else 0
        try:
            report = await fetch_report(self._others, name, query, TIMEOUT_S)
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            self.owners.responsive.discard(name)
            return error
        self.owners.record_report(name, report, requested_s)
        self._terms[name] = term
        return report

    async def _store(
        self,
        source: str,
        report: TopicReport,
        wanted: Collection[str],
        *,
        creates_now: bool = False,
    ) -> None:
        context, store = self._context, self._context.store
        if has_table := has_group_table(store):
            await self._store_subscribers(source, report.subscribers)
        for number, (name, found) in enumerate(report.topics.items(), 1):
            attributes = {} if self._topics.is_being_reset(name) else self._to_adopt(name, found)
            is_protected = attributes or found.groups
            if is_protected and name.startswith(DEAD_LETTER_PREFIX) and store.topic(name) is None:
                # Its first dead letter here may come when the other broker group is gone.
                config = dead_letter_topic_config(name.removeprefix(DEAD_LETTER_PREFIX))
                config = replace(config, attributes=attributes)
                if creates_now:
                    await await_created(
                        partial(self._creator.ensure_topic, config), f"topic {name}"
                    )
                else:
                    self._creator.ensure_topic_soon(config)
            await adopt_attributes(context, name, attributes, source)
            topic = store.topic(name)
            if has_table and topic is not None and (found.is_kept or name in wanted):
                await self._store_groups(source, topic, report)
            if topic is not None and found.is_kept and is_undecided(context, topic):
                await keep_until_consumed(context, topic, f"broker group {source} keeps it")
            if topic is not None and found.bindings and EXCHANGE_AWAITS not in topic.attributes:
                await adopt_bindings(context, name, [self._expected(name, found)], self._on_bound)
            if number % TOPICS_PER_ITERATION == 0:
                await asyncio.sleep(0)

    def _expected(self, exchange: str, found: TopicGroups) -> Routed:
        """Return another broker group's rules for the queues that an exchange here waits for.

        An exchange that was extended, or created during an outage, has their offsets but no rules.
        A queue that is being bound or deleted is not among them.
        """
        store = self._context.store
        return {
            queue: rules
            for queue, rules in found.bindings.items()
            if store.topic(queue) is not None
            and topic_groups.sources_of(store.rows, exchange, queue)
        }

    async def _store_groups(self, source: str, config: TopicConfig, report: TopicReport) -> None:
        topic, groups = config.name, set(report.topics[config.name].groups)
        known = self._groups_from(topic, source)
        # A group that has used the topic here stays until a command removes it here.
        own = self._groups_from(topic, topic_groups.HERE)
        if not is_provisional(self._context, config):
            # A queue that is being bound gets its offsets from that request, at the end.
            own |= {each.queue for each in self.owners.recent_bindings(source, topic)}
            own |= {  # an older version reports no rules and announces nothing
                queue
                for queue, rules in report.topics[topic].bindings.items()
                if rules is None and (topic, queue) in self._being_bound
            }
        omitted = known - groups
        # The source may have been restored. It learns of these groups again as this one's own.
        unreleased = {group for group in omitted if not report.states_release(topic, group)}
        await self._change_groups(topic_groups.HERE, config, unreleased, set())
        await self._change_groups(source, config, groups - known - own, omitted)

    async def _store_subscribers(self, source: str, subscribers: dict[str, list[str]]) -> None:
        """Add consumer groups. Those of missing topics get no offsets, so they share commands."""
        pairs: list[tuple[str, str]] = []
        async for topic, groups in paced(subscribers.items()):
            known = self._groups_from(topic, source, topic_groups.HERE)
            if config := self._context.store.topic(topic):
                await self._change_groups(source, config, set(groups) - known, set())
            else:
                pairs += [(topic, group) for group in groups if group not in known]
        for at in range(0, len(pairs), PAIRS_PER_COMMAND):
            change = topic_groups.ChangeTopicGroups(pairs[at : at + PAIRS_PER_COMMAND], [], source)
            await self._context.raft.submit(encode_entry(change))

    def _groups_from(self, topic: str, *sources: str) -> set[str]:
        listed = topic_groups.groups_of(self._context.store.rows, topic)
        return {group for group, found in listed.items() if not set(sources).isdisjoint(found)}

    async def _change_groups(
        self, source: str, topic: TopicConfig, new: set[str], gone: set[str]
    ) -> None:
        added = [(topic.name, group) for group in sorted(new)]
        removed = [(topic.name, group) for group in sorted(gone)]
        step = max(1, min(PAIRS_PER_COMMAND, OFFSETS_PER_COMMAND // (topic.read_queue_count or 1)))
        for at in range(0, max(len(added), len(removed)), step):
            some = slice(at, at + step)
            change = topic_groups.ChangeTopicGroups(added[some], removed[some], source)
            await self._context.raft.submit(encode_entry(change))


def _stalled(name: str, error: DLedgerError) -> str:
    return (
        f"expired messages stay until broker group {name} names its kept topics and their consumer "
        f"groups: {error}; if it is gone for good, run `dledger broker-group forget`"
    )
