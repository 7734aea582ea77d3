"""Handlers that list the consumer groups that a topic waits for, and release it from one."""

from __future__ import annotations

import logging

from broker import system_topics
from broker.access.permissions import DELETE, SEE, USE, checks, on_group, on_topic
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.replicated.commands import encode_entry
from broker.replicated.feature_levels import Level, LevelTooLowError
from broker.replicated.topic_groups import ReleaseTopic, has_group_table
from broker.topics.automatic_attributes import encode_with_attribute
from broker.topics.clearance import RecordDeletion
from broker.topics.consumption import Consumption
from dledger.access.policies import Kind, RequiredPermission
from dledger.codes import OWN_GROUP_DECIDED, REPLAY_GROUP
from dledger.codes import RequestCode as Code
from dledger.errors import InvalidParameterError
from dledger.message import validate_group, validate_topic
from dledger.remoting.bodies.lists import encode_group_list
from dledger.remoting.bodies.topic_groups import EXT_RELEASED, ReleaseTopicHeader
from dledger.remoting.commands import Command
from dledger.remoting.headers import QueryTopicConsumersHeader
from dledger.remoting.server import Connection
from dledger.topic_facts import Deletion

logger = logging.getLogger(__name__)


class ReleaseHandlers:
    """Handlers for the table of the consumer groups that each topic waits for."""

    def __init__(self, context: BrokerContext, record: RecordDeletion) -> None:
        self._context = context
        self._record = record

    @handles(
        Code.GET_TOPIC_GROUPS,
        at=HandledBy.LEADER,
        requires=[on_topic(USE), checks("lists the groups that the user may see")],
    )
    async def groups(self, connection: Connection, command: Command) -> None:
        """Respond with the consumer groups that a topic waits for."""
        context, topic = self._context, command.header(QueryTopicConsumersHeader).topic
        validate_topic(topic)
        await context.raft.read_barrier()
        shown = [
            name
            for name in sorted((await Consumption.load(context)).groups_of(topic))
            if context.may(command, RequiredPermission(Kind.GROUP, name, SEE))
        ]
        connection.reply(command, body=encode_group_list(shown))

    @handles(
        Code.RELEASE_TOPIC,
        at=HandledBy.LEADER,
        requires=[on_group(DELETE, "group"), on_topic(USE)],
    )
    async def release(self, connection: Connection, command: Command) -> None:
        """Stop waiting for a consumer group until it uses the topic again. Idempotent.

        Durability: committed on a majority and applied here before the response.
        """
        context, header = self._context, command.header(ReleaseTopicHeader)
        topic, group = header.topic, header.group
        validate_topic(topic)
        validate_group(group)
        if not has_group_table(context.store):
            raise LevelTooLowError("releasing a topic", Level.DATA_IN_LOG, context.store.level)
        if system_topics.group_of_retry_topic(topic) == group:
            raise InvalidParameterError(f"{topic} always waits for {group}: delete the group")
        if system_topics.is_dead_letter_topic(topic) and group == REPLAY_GROUP:
            raise InvalidParameterError(f"{topic} waits for its replay: delete the dead letters")
        if group in context.clients.groups_of_topic(topic, sharing_only=True):
            raise InvalidParameterError(
                f"consumer group {group} subscribes to {topic}: stop those consumers first"
            )
        was_listed = await release_topic(context, topic, group)
        if was_listed:
            context.audit(command, f"released topic {topic} from group {group}")
            logger.info("topic released from a consumer group: topic=%s group=%s", topic, group)
        ext = await self._record(command, Deletion(topic=topic, group=group))
        await context.raft.apply_barrier()
        connection.reply(command, 0, {**ext, EXT_RELEASED: "1" if was_listed else "0"})


async def release_topic(context: BrokerContext, topic: str, group: str) -> bool:
    """Release a topic from a consumer group, and return whether it was waiting for it."""
    # No check of the write gate: this must work on a disk that the group's backlog has filled.
    config = context.store.topic(topic)
    if group == topic and config is not None and OWN_GROUP_DECIDED not in config.attributes:
        # Otherwise this broker group's first task would undo the release.
        await context.raft.submit(encode_with_attribute(context, config, OWN_GROUP_DECIDED, "true"))
    return bool(await context.raft.submit(encode_entry(ReleaseTopic(topic, group))))
