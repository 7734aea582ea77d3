"""The reports about topics that broker groups request from each other."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from typing import Final

from msgspec.structs import replace

from broker.admin.own_creations import OwnCreations
from broker.context import BrokerContext
from broker.messages.retention_policy import policy_of, protections
from broker.other_groups import OlderVersionError, OtherGroups
from broker.replicated import bindings, filter_table, topic_groups
from broker.replicated.topic_generations import former_groups, generation_of, settings_of
from broker.topics.consumption import Consumption, groups_for_copy, implicit_groups
from dledger.codes import RETRY_PREFIX, RequestCode
from dledger.message.binding_rules import BindingRule
from dledger.model import TopicConfig
from dledger.remoting.bodies.migration import Metadata, decode_body
from dledger.remoting.bodies.topic_groups import TopicGroups, TopicQuery, TopicReport

TOPICS_PER_ITERATION: Final = 100

Answer = dict[str, TopicGroups]  # by topic
Routed = dict[str, list[BindingRule] | None]  # the rules of each queue of an exchange


def may_span(topic: TopicConfig) -> bool:
    """Return whether a topic's consumer groups may be known to other broker groups only."""
    return not (topic.is_lite or topic.name.startswith(RETRY_PREFIX))


async def build_report(context: BrokerContext, query: TopicQuery, own: OwnCreations) -> TopicReport:
    """Return this broker group's report."""
    answer = Answer()
    if not query.is_narrow:
        consumption = await Consumption.load(context)
        answer = await _describe_all(
            context, consumption, set(query.topics), {query.source, *query.peers}
        )
    store, former, is_contended = context.store, list[str](), False
    settings, was_deleted, deleted_ms = None, False, 0
    for name in query.topics if query.is_creating else ():
        groups, generation = groups_for_copy(context, name), generation_of(store.rows, name)
        was_deleted, deleted_ms = bool(generation.topic_id), generation.deleted_ms
        if (topic := store.topic(name)) is None:
            former, settings = sorted({*groups, *generation.groups}), generation.settings
            is_contended = own.conflicts_with(name, query.is_lite)
        else:
            is_kept, settings = policy_of(topic).keep_until_consumed, settings_of(topic)
            filters = dict(filter_table.of_topic(store.rows, name))
            answer[name] = TopicGroups(
                is_kept, sorted(groups), is_lite=topic.is_lite, filters=filters
            )
    report = TopicReport(
        answer,
        frozenset(),
        former,
        is_contended,
        settings=settings,
        was_deleted=was_deleted,
        deleted_ms=deleted_ms,
    )
    if query.is_narrow:
        return report
    deleted = {
        name: groups for name, groups in former_groups(store.rows).items() if not store.topic(name)
    }
    names = frozenset(store.topics)
    subscribers = await _subscribers(context, consumption, query, names, deleted)
    released = context.releases.pairs(context.clock.monotonic())
    return replace(report, names=names, deleted=deleted, subscribers=subscribers, released=released)


async def _subscribers(
    context: BrokerContext,
    consumption: Consumption,
    query: TopicQuery,
    existing: frozenset[str],
    deleted: dict[str, list[str]],
) -> dict[str, list[str]]:
    """Return `TopicReport.subscribers`."""
    rows, found = context.store.rows, {}
    names = set(query.topics)
    if query.is_adopting:
        names.update(deleted, consumption.unlisted_topics())
        for page in topic_groups.all_topics(rows, TOPICS_PER_ITERATION):
            names |= page
            await asyncio.sleep(0)
    for number, name in enumerate(sorted(names - existing), 1):
        if groups := {
            *topic_groups.groups_of(rows, name),
            *consumption.own_groups_of(name) - implicit_groups(name),
            *deleted.get(name, ()),
        }:
            found[name] = sorted(groups)
        if number % TOPICS_PER_ITERATION == 0:
            await asyncio.sleep(0)
    return found


async def fetch_report(
    others: OtherGroups, name: str, query: TopicQuery, timeout_s: float
) -> TopicReport:
    """Return another broker group's report. For an older version, derive it from the metadata.

    Raises:
        DLedgerError: As for `OtherGroups.call`.
    """
    try:
        body = await others.call(
            name, RequestCode.EXCHANGE_TOPIC_GROUPS, query, timeout_s=timeout_s
        )
    except OlderVersionError:
        body = await others.call(name, RequestCode.GET_METADATA, None, timeout_s=timeout_s)
        metadata = decode_body(body, Metadata)
        return TopicReport(_answer_from(metadata, query.topics), frozenset(metadata.topics))
    return decode_body(body, TopicReport)


async def _describe_all(
    context: BrokerContext, consumption: Consumption, wanted: Collection[str], others: set[str]
) -> Answer:
    answer, rows = Answer(), context.store.rows

    def groups_of(topic: str) -> Iterable[str]:
        """Include the groups that are known from a broker group which the requester cannot ask."""
        listed = topic_groups.groups_of(rows, topic)
        inherited = (group for group, sources in listed.items() if not others.issuperset(sources))
        return {*consumption.own_groups_of(topic), *inherited}

    for number, topic in enumerate(list(context.store.topics.values()), 1):
        routed: Routed = {
            queue: bindings.rules_of(rows, topic.topic_id, queue) or []
            for queue in bindings.queues_of(rows, topic.topic_id)
        }
        if (found := _describe(topic, wanted, groups_of, routed)) is not None:
            answer[topic.name] = found
        if number % TOPICS_PER_ITERATION == 0:
            await asyncio.sleep(0)
    return answer


def _answer_from(metadata: Metadata, wanted: Collection[str]) -> Answer:
    """Return the answer of a broker group whose version has no table: the groups with offsets.

    That version routes, but does not report its rules.
    """
    routed: defaultdict[str, Routed] = defaultdict(dict)
    for exchange, queue in metadata.possible_bindings():
        routed[exchange][queue] = None

    def groups_of(topic: str) -> Iterable[str]:
        return metadata.consumers.get(topic, ())

    return {
        name: found
        for name, topic in metadata.topics.items()
        if (found := _describe(topic, wanted, groups_of, routed[name]))
    }


def _describe(
    topic: TopicConfig,
    wanted: Collection[str],
    groups_of: Callable[[str], Iterable[str]],
    routed: Routed,
) -> TopicGroups | None:
    """Return what another broker group needs to know about a topic, if anything."""
    is_kept, own = policy_of(topic).keep_until_consumed, protections(topic)
    if may_span(topic) and (is_kept or topic.name in wanted):
        groups = [group for group in groups_of(topic.name) if routed.get(group) != []]
        return TopicGroups(is_kept, sorted(groups), own, routed)
    if topic.is_lite:
        return TopicGroups(False, [], is_lite=True)
    return TopicGroups(False, [], own, routed) if own or routed else None
