"""Handler for DELETE_QUEUE, a dledger extension. Leader only.

One log entry checks the conditions and deletes the queue. A send is therefore either before that
entry, where it keeps a queue that must be empty, or after it, where it fails and is repeated.

A delayed message is confirmed without a look at its topic. The leader therefore counts those that
are on their way to the log, and admits no other until the entry is applied.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

from broker import system_topics
from broker.access.permissions import DELETE, on_group, on_topic
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.messages.retention_policy import policy_of
from broker.replicated.bindings import is_bound
from broker.replicated.commands import encode_entry
from broker.replicated.feature_levels import Level
from broker.replicated.metadata_commands import DeleteQueue
from broker.replicated.topic_groups import topics_of
from broker.topics.attributes import authorize_deletion
from broker.topics.automatic_attributes import changing_topics, latest_group
from broker.topics.consumption import awaited_groups
from dledger.attributes import check_unprotected
from dledger.codes import RequestCode as Code
from dledger.codes import ResponseCode
from dledger.errors import InvalidParameterError
from dledger.message import validate_group, validate_topic
from dledger.remoting.commands import Command
from dledger.remoting.pop_headers import EXT_DELETED, DeleteQueueHeader
from dledger.remoting.server import Connection
from dledger.resources import Resource

logger = logging.getLogger(__name__)


class QueueDeletionHandlers:
    """Handler that deletes a task queue: its topic, its consumer group and its bindings."""

    def __init__(self, context: BrokerContext, announce: Callable[[], Awaitable[None]]) -> None:
        """`announce` is that of `Rounds`."""
        self._context = context
        self._announce = announce

    @handles(
        Code.DELETE_QUEUE,
        at=HandledBy.LEADER,
        requires=[on_group(DELETE, "topic"), on_topic(DELETE)],
    )
    async def delete(self, connection: Connection, command: Command) -> None:
        """Delete a queue unless a condition fails, and respond with whether it is gone.

        Durability: committed on a majority and applied here before the response.
        """
        context, header = self._context, command.header(DeleteQueueHeader)
        name = header.topic
        validate_topic(name)
        validate_group(name)
        if context.is_system_topic(name) or system_topics.is_system_group(name):
            raise InvalidParameterError(f"{name} is a system topic or group, not a task queue")
        await context.raft.read_barrier()
        if context.store.level < Level.GROUP_FILTERS:
            connection.reply(command, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
            return
        context.gate.check()
        for topic in (name, system_topics.retry_topic(name)):
            check_unprotected(context.store.topic(topic), "delete")
        authorize_deletion(context, command, context.store.topic(name))
        authorize_deletion(context, command, latest_group(context, name))
        is_needed = (header.if_unused and context.clients.client_ids(name)) or (
            header.if_empty and context.usage.of(Resource.DELAYED_MESSAGES, name)
        )
        sources = topics_of(context.store.rows, name)
        was_bound = is_bound(context.store.rows, name)
        deletion = DeleteQueue(name, header.if_empty, context.clock.wall_ms(), header.group_only)
        is_deleted = not is_needed and await self._submit(deletion)
        if is_deleted:
            if was_bound:
                await self._announce()
            deleted = "group" if header.group_only else "topic and group"
            context.audit(command, f"deleted {deleted} {name}: if_empty={header.if_empty}")
            logger.info("deleted the %s of a task queue: queue=%s", deleted, name)
            for exchange in filter(self._is_kept_for_nobody, sources):
                logger.warning(
                    "an exchange has lost its last queue, and keeps all further tasks; delete its "
                    "topic, or bind a queue: topic=%s",
                    exchange,
                )
        await context.raft.apply_barrier()
        connection.reply(command, 0, {EXT_DELETED: "1" if is_deleted else "0"})

    def _is_kept_for_nobody(self, name: str) -> bool:
        topic = self._context.store.topic(name)
        is_kept = topic is not None and policy_of(topic).keep_until_consumed
        return is_kept and not awaited_groups(self._context, name)

    async def _submit(self, deletion: DeleteQueue) -> bool:
        context = self._context
        context.deleting_queues.add(deletion.name)
        try:
            return bool(await context.raft.submit(encode_entry(deletion)))
        finally:  # after an unknown outcome, the entry may still be in the log
            context.deleting_queues.intersection_update(changing_topics(context))
