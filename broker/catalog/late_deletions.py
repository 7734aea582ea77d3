"""The handler that applies a deletion that this broker group has missed. Leader only.

Clients may have used the topic or the consumer group here since, so that it must stay. A leader
knows what has happened in its own term. It declines if another one has begun since the deletion.
Store timestamps cover a former leader that was cut off at the time, but still had clients.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Final

from broker import system_topics
from broker.access.permissions import SERVERS
from broker.catalog.peers import LEVEL, Peers
from broker.catalog.view import TopicView
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.other_groups import OtherGroups
from broker.reading.message_reader import MessageReader
from broker.replicated import topic_groups
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.commands import encode_delete_group
from broker.replicated.feature_levels import LevelTooLowError
from broker.replicated.queue_deletion import end_of
from broker.service import Service
from broker.topics.automatic_attributes import check_unchanged
from broker.topics.ceilings import imposed_rates
from broker.topics.initial_offsets import delete_topic
from broker.topics.release_handlers import release_topic
from dledger.attributes import PROTECTED, value_of
from dledger.codes import RequestCode as Code
from dledger.model import GroupConfig, TopicConfig
from dledger.remoting.bodies.catalog import LateDeletion, Receipt
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection
from dledger.resources import Resource
from dledger.topic_facts import Deletion

logger = logging.getLogger(__name__)

_PENDING: Final = (Resource.DELAYED_MESSAGES, Resource.TRANSACTIONS)
_USED: Final = "it may have been used since"


class LateDeletionHandlers(Service):
    """Handler for APPLY_MISSED_DELETION, and the record of what has changed in this term."""

    def __init__(
        self,
        context: BrokerContext,
        peers: Peers,
        view: TopicView,
        others: OtherGroups,
        reader: MessageReader,
        is_pinned: Callable[[str], Awaitable[bool]],
    ) -> None:
        self._context = context
        self._peers = peers
        self._view = view
        self._others = others
        self._reader = reader
        self._is_pinned = is_pinned
        # On the monotonic clock: by topic ID and queue ID, by topic, and by consumer group.
        self._appended_s: dict[tuple[int, int], float] = {}
        self._topics_s: dict[str, float] = {}
        self._groups_s: dict[str, float] = {}

    @handles(Code.APPLY_MISSED_DELETION, at=HandledBy.LEADER, requires=[SERVERS])
    async def apply(self, connection: Connection, command: Command) -> None:
        """Apply or decline the request's deletion, if it has one.

        Durability: committed on a majority before the response.
        """
        context, obstacle = self._context, ""
        self._others.check_target(command)
        if context.store.level < LEVEL:
            raise LevelTooLowError("a missed deletion", LEVEL, context.store.level)
        await context.raft.read_barrier()
        for late in decode_body(command.body, list[LateDeletion]):
            if self._is_due(late.deletion):
                obstacle = await (self._remove_group if late.deletion.group else self._delete)(late)
                if not obstacle:
                    logger.info("a missed deletion was applied: %s", late.deletion)
                    context.audit(command, f"applied a missed deletion: {late.deletion}")
        connection.reply(command, body=encode_body(Receipt(context.clock.wall_ms(), obstacle)))

    def on_applied(self, effects: AppliedEffects) -> None:
        """Record the time of the changes, and forget what was deleted."""
        if not self._context.raft.is_serving:
            return
        store, now_s = self._context.store, self._context.clock.monotonic()
        self._appended_s |= dict.fromkeys(effects.queues, now_s)
        for times, names, find in (
            (self._topics_s, effects.topics, store.topic),
            (self._groups_s, effects.groups, store.group),
        ):
            for name in names:
                times[name] = now_s
                if find(name) is None:
                    del times[name]
        if effects.topics and len(self._appended_s) > 2 * len(store.queues):
            kept = self._appended_s.keys() & store.queues.keys()
            self._appended_s = {queue: self._appended_s[queue] for queue in kept}

    def _is_due(self, deletion: Deletion) -> bool:
        """Return whether the object of a deletion exists, and was not restored or created again."""
        store, topic, group = self._context.store, deletion.topic, deletion.group
        if deletion.generation != self._peers.generation():
            return False
        if not group:
            config = store.topic(topic)
            return config is not None and config.topic_id == deletion.topic_id
        if topic:
            return topic_groups.HERE in topic_groups.sources_of(store.rows, topic, group)
        awaiting = topic_groups.topics_of(store.rows, group)
        return bool(
            store.group(group)
            or store.topic(system_topics.retry_topic(group))
            or any(topic_groups.has_used(store, name, group) for name in awaiting)
            or (deletion.with_offsets and store.consumer_offsets(group))
        )

    async def _delete(self, late: LateDeletion) -> str:
        """Delete a topic, or return why it stays."""
        context, name = self._context, late.deletion.topic
        is_pinned = await self._is_pinned(name)
        if (topic := context.store.topic(name)) is None or not self._is_due(late.deletion):
            return ""
        if context.is_system_topic(name) or _is_protected(late, topic, topic):
            return "it is protected"
        if any(context.usage.of(it, name) for it in _PENDING):
            return "it has delayed messages or open transactions"
        queues = range(topic.queue_count)
        ends = [context.store.queue_bounds(topic.topic_id, at)[1] for at in queues]
        if self._has_changed(late, topic, self._topics_s.get(name)) or any(
            self._is_later(late, topic, at, end - 1) for at, end in enumerate(ends)
        ):
            return _USED
        check_unchanged(context, name, topic)
        is_deleted = await delete_topic(
            context, name, is_pinned=is_pinned, if_end=end_of(context.store, topic)
        )
        return "" if is_deleted else _USED

    async def _remove_group(self, late: LateDeletion) -> str:
        """Delete a consumer group or release a topic from it, or return why it stays."""
        context, store = self._context, self._context.store
        topic, group = late.deletion.topic, late.deletion.group
        retries = None if topic else store.topic(system_topics.retry_topic(group))
        changed_s = None if topic else self._groups_s.get(group)
        if self._has_changed(late, retries, changed_s) or self._has_consumed(late):
            return _USED
        if topic:
            await release_topic(context, topic, group)
        elif _is_protected(late, store.group(group), retries):
            return "it is protected"
        else:
            with_offsets = late.deletion.with_offsets
            await context.raft.submit(encode_delete_group(group, delete_offsets=with_offsets))
            if retries is not None:
                await delete_topic(context, retries.name)
        return ""

    def _has_changed(
        self, late: LateDeletion, topic: TopicConfig | None, changed_s: float | None
    ) -> bool:
        """Return whether a change or an append is later than the deletion, or may be unknown."""
        clock = self._context.clock
        deleted_s = clock.monotonic() - (clock.wall_ms() - late.deleted_ms) / 1000
        queues = [(topic.topic_id, at) for at in range(topic.queue_count)] if topic else []
        return self._view.former_began_ms >= late.deleted_ms or any(
            at_s is not None and at_s >= deleted_s
            for at_s in (changed_s, *map(self._appended_s.get, queues))
        )

    def _has_consumed(self, late: LateDeletion) -> bool:
        """Return whether a group has members, or has had any since the deletion."""
        context, store = self._context, self._context.store
        only, group = late.deletion.topic, late.deletion.group
        has_run = any(
            it.at_ms >= late.deleted_ms for it in context.clients.histories.of(group).events
        )
        return (
            bool(context.clients.client_ids(group, only))
            or (has_run and (not only or context.activity.has_consumed(group, only)))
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
