"""Handlers that show and replace a consumer group's filter for a topic."""

from __future__ import annotations

from broker.access.permissions import SEE, SUB, UPDATE, USE, on_group, on_topic
from broker.consumers.client_registry import TOPICS_PER_GROUP_MAX
from broker.context import BrokerContext
from broker.filters.group_filter import FILTERS_MAX, Filter, describe, normal_filter, widest
from broker.handler_registry import HandledBy, handles
from broker.replicated.feature_levels import Level, LevelTooLowError
from dledger.codes import RequestCode as Code
from dledger.errors import InvalidParameterError
from dledger.message import validate_group, validate_topic
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.bodies.topic_groups import Filters, GroupFilterHeader, GroupMemberHeader
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection


class FilterHandlers:
    """Handlers for the filters of consumer groups. Leader only."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context

    @handles(Code.GET_GROUP_FILTER, at=HandledBy.LEADER, requires=[on_group(SEE, "group")])
    async def get(self, connection: Connection, command: Command) -> None:
        """Respond with the filters of which a message must match one to be kept for a group."""
        header = _header(command)
        await self._context.raft.read_barrier()
        filters = widest(self._context.filters.of(header.group, header.topic))
        connection.reply(command, body=encode_body(filters))

    @handles(
        Code.SET_GROUP_FILTER,
        at=HandledBy.LEADER,
        requires=[on_group(UPDATE, "group"), on_topic(USE)],
    )
    async def set(self, connection: Connection, command: Command) -> None:
        """Replace a group's filter, if the group or the topic exists. Idempotent.

        Durability: committed on a majority and applied here before the response.
        """
        context, header = self._context, _header(command)
        group, topic = header.group, header.topic
        if context.store.level < Level.GROUP_FILTERS:
            raise LevelTooLowError("a group's filter", Level.GROUP_FILTERS, context.store.level)
        new = [normal_filter(*each) for each in decode_body(command.body, Filters)]
        if not 0 < len(new) <= FILTERS_MAX:
            raise InvalidParameterError(f"{len(new)} filters are invalid: pass 1 to {FILTERS_MAX}")
        for each in new:
            each.validate()
        if online := [f for f in context.filters.online(group, topic) if not _covers(new, f)]:
            raise InvalidParameterError(
                f"members of consumer group {group} read {topic} with the filter "
                f"{describe(online)}, which they would add again: stop those consumers first"
            )
        if context.store.topic(topic) is None and context.filters.room(group) <= 0:
            raise InvalidParameterError(
                f"topic {topic} does not exist, and consumer group {group} has filters for "
                f"{TOPICS_PER_GROUP_MAX} topics: create the topic first"
            )
        # A covered filter stays listed, so that its members can restart.
        known = [each for each in context.filters.of(group, topic) if _covers(new, each)]
        await context.filters.replace(group, topic, [*dict.fromkeys(new + known)][:FILTERS_MAX])
        context.audit(command, f"set the filter of group {group} for {topic}: {describe(new)}")
        await context.raft.apply_barrier()
        connection.reply(command)

    @handles(Code.REPORT_GROUP_MEMBER, at=HandledBy.LEADER, requires=[on_group(SUB, "group")])
    def report(self, connection: Connection, command: Command) -> None:
        """Note whether a gRPC client, which only one replica knows, still uses its filters."""
        header, filters = command.header(GroupMemberHeader), self._context.filters
        (filters.left if header.has_left else filters.seen)(header.client_id, header.group)
        connection.reply(command)


def _covers(filters: list[Filter], other: Filter) -> bool:
    return any(each.covers(other) for each in filters)


def _header(command: Command) -> GroupFilterHeader:
    header = command.header(GroupFilterHeader)
    validate_topic(header.topic)
    validate_group(header.group)
    return header
