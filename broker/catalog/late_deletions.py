"""The handler that applies a deletion that this broker group has missed. Leader only.

Clients may have used the topic or the consumer group here since. It then stays, with a warning.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Final

from broker import system_topics
from broker.access.permissions import SERVERS
from broker.catalog.peers import LEVEL, Peers
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.other_groups import OtherGroups
from broker.reading.message_reader import MessageReader
from broker.replicated import topic_groups
from broker.replicated.commands import encode_delete_group
from broker.replicated.feature_levels import LevelTooLowError
from broker.topics.automatic_attributes import check_unchanged
from broker.topics.ceilings import imposed_rates
from broker.topics.initial_offsets import delete_topic
from broker.topics.release_handlers import release_topic
from dledger.attributes import PROTECTED, value_of
from dledger.codes import RequestCode as Code
from dledger.model import GroupConfig, TopicConfig
from dledger.remoting.bodies.catalog import LateDeletion
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection
from dledger.resources import Resource

logger = logging.getLogger(__name__)

_PENDING: Final = (Resource.DELAYED_MESSAGES, Resource.TRANSACTIONS)


class LateDeletionHandlers:
    """Handler for APPLY_MISSED_DELETION."""

    def __init__(
        self,
        context: BrokerContext,
        peers: Peers,
        others: OtherGroups,
        reader: MessageReader,
        is_pinned: Callable[[str], Awaitable[bool]],
    ) -> None:
        self._context = context
        self._peers = peers
        self._others = others
        self._reader = reader
        self._is_pinned = is_pinned

    @handles(Code.APPLY_MISSED_DELETION, at=HandledBy.LEADER, requires=[SERVERS])
    async def apply(self, connection: Connection, command: Command) -> None:
        """Apply or decline the request's deletions, if any. Respond with the wall clock.

        Durability: committed on a majority before the response.
        """
        context = self._context
        self._others.check_target(command)
        if context.store.level < LEVEL:
            raise LevelTooLowError("a missed deletion", LEVEL, context.store.level)
        await context.raft.read_barrier()
        for late in decode_body(command.body, list[LateDeletion]):
            if late.deletion.generation != self._peers.generation():
                obstacle = "this broker group was restored or switched"
            else:
                obstacle = await (self._remove_group if late.deletion.group else self._delete)(late)
            if obstacle:
                logger.warning(
                    "a missed deletion was not applied, because %s; repeat it: %s",
                    obstacle,
                    late.deletion,
                )
            else:
                logger.info("a missed deletion was applied: %s", late.deletion)
                context.audit(command, f"applied a missed deletion: {late.deletion}")
        connection.reply(command, body=encode_body(context.clock.wall_ms()))

    async def _delete(self, late: LateDeletion) -> str:
        """Delete a topic, or return why it stays."""
        context, name = self._context, late.deletion.topic
        is_pinned = await self._is_pinned(name)
        if (topic := context.store.topic(name)) is None:
            return ""
        if topic.topic_id != late.deletion.topic_id:
            return "the topic was created again"
        if context.is_system_topic(name) or _is_protected(late, topic, topic):
            return "the topic is protected"
        ends = [
            context.store.queue_bounds(topic.topic_id, at)[1] for at in range(topic.queue_count)
        ]
        if any(self._is_later(late, topic, at, end - 1) for at, end in enumerate(ends)):
            return "the topic has later messages"
        if any(context.usage.of(it, name) for it in _PENDING):
            return "the topic has delayed messages or open transactions"
        check_unchanged(context, name, topic)
        is_deleted = await delete_topic(context, name, is_pinned=is_pinned, if_end=sum(ends))
        return "" if is_deleted else "the topic has later messages"

    async def _remove_group(self, late: LateDeletion) -> str:
        """Delete a consumer group or release a topic from it, or return why it stays."""
        context, store = self._context, self._context.store
        topic, group = late.deletion.topic, late.deletion.group
        retries = system_topics.retry_topic(group)
        if self._was_used(late):
            return "the consumer group was used later"
        if topic:
            await release_topic(context, topic, group)
        elif _is_protected(late, store.group(group), store.topic(retries)):
            return "the consumer group is protected"
        else:
            with_offsets = late.deletion.with_offsets
            await context.raft.submit(encode_delete_group(group, delete_offsets=with_offsets))
            if store.topic(retries) is not None:
                await delete_topic(context, retries)
        return ""

    def _was_used(self, late: LateDeletion) -> bool:
        """Return whether a group has members, or has subscribed or consumed since the deletion."""
        store, only, group = self._context.store, late.deletion.topic, late.deletion.group
        topics = [only] if only else topic_groups.topics_of(store.rows, group)
        subscribed_ms = (topic_groups.subscribed_ms(store.rows, it, group) or 0 for it in topics)
        return (
            bool(self._context.clients.client_ids(group, only))
            or max(subscribed_ms, default=-1) >= late.deleted_ms
            or any(
                (topic := store.topic(name)) and self._is_later(late, topic, at, offset - 1)
                for (name, at), offset in store.consumer_offsets(group, only).items()
            )
        )

    def _is_later(self, late: LateDeletion, topic: TopicConfig, queue_id: int, offset: int) -> bool:
        """Return whether a retained message may have been stored after the deletion."""
        if offset < self._context.store.queue_bounds(topic.topic_id, queue_id)[0]:
            return False
        stored_ms = self._reader.store_timestamp(topic.topic_id, queue_id, offset)
        return stored_ms is None or stored_ms >= late.deleted_ms


def _is_protected(
    late: LateDeletion, config: TopicConfig | GroupConfig | None, topic: TopicConfig | None
) -> bool:
    """Return whether the original request would have been refused here."""
    needs_administrator = config is not None and bool(imposed_rates(config.attributes))
    is_marked = topic is not None and bool(value_of(topic.attributes, PROTECTED))
    return is_marked or (needs_administrator and not late.deletion.is_by_administrator)
