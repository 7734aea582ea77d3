"""Recording of subscriptions in the table of the groups that each topic waits for.

Every replica receives heartbeats, and a client may reach only a follower. So each replica reports
the subscriptions that its table lacks, until the leader has committed them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from itertools import islice
from typing import Final

from broker import system_topics
from broker.access.permissions import SERVERS
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.replicated import topic_groups
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.commands import encode_entry
from broker.replicated.feature_levels import Level, LevelTooLowError
from broker.replicated.metadata_commands import NAME_BYTES_MAX
from broker.replicated.topic_groups import has_group_table
from broker.runtime.client_registry import TOPICS_PER_GROUP_MAX
from broker.service import Service
from broker.topics.catalog import Catalog
from dledger.codes import EXT_NO_FORWARD, MAILBOX_GROUP, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.errors import NotLeaderError
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import Command
from dledger.remoting.error_responses import response_error
from dledger.remoting.server import Connection

TASK: Final = "record-subscriptions"
PAIRS_PER_COMMAND: Final = 200
PENDING_MAX: Final = 100_000  # the next heartbeat repeats what does not fit
RETRY_S: Final = 0.5
TIMEOUT_S: Final = 3.0

Pair = tuple[str, str]  # topic and consumer group


class Subscribers(Service):
    """Recorder of the subscriptions that this replica, or a follower, has seen."""

    def __init__(self, context: BrokerContext, catalog: Catalog, client: RemotingClient) -> None:
        self._context = context
        self._catalog = catalog
        self._client = client
        self._pending = context.unrecorded_subscriptions  # not empty while the reporting task runs

    def subscribed(self, group: str, topics: Iterable[str]) -> None:
        """Record in the background that a group, which does not broadcast, subscribes to topics."""
        if system_topics.is_tool_group(group):
            return
        was_idle = not self._pending
        for topic in topics:
            if len(self._pending) < PENDING_MAX and self._is_new(topic, group):
                self._pending[topic, group] = True
        if was_idle and self._pending:
            self._context.tasks.spawn(self._report_pending(), TASK)

    def pulled(self, connection_id: int, group: str, topic: str) -> None:
        """Record a pull as a subscription, if the member's heartbeats do not name the topic.

        RocketMQ's pull consumers need not name it. Only a heartbeat shows that one shares offsets.
        """
        entry = self._context.clients.consumer_group(group)
        member = entry.members.get(connection_id) if entry else None
        if (
            member is not None
            and topic not in member.subscriptions
            and member.kind[:2] == ("CONSUME_ACTIVELY", "CLUSTERING")
            and not group.endswith(MAILBOX_GROUP)
        ):
            self.subscribed(group, [topic])

    def on_applied(self, effects: AppliedEffects) -> None:
        """Withdraw the unreported subscriptions of the consumer groups that were deleted."""
        if not effects.groups:
            return
        deleted = {group for group in effects.groups if self._context.store.group(group) is None}
        for pair in self._pending if deleted else ():
            if pair[1] in deleted:
                self._pending[pair] = False

    @handles(Code.ADD_TOPIC_GROUPS, at=HandledBy.LEADER, requires=[SERVERS])
    async def add(self, connection: Connection, command: Command) -> None:
        """Record the subscriptions that a follower has seen. Idempotent.

        Durability: committed on a majority before the response.
        """
        await self._record(decode_body(command.body, list[Pair])[:PAIRS_PER_COMMAND])
        connection.reply(command)

    async def _report_pending(self) -> None:
        context = self._context
        while self._pending:
            pairs, is_reported = list(islice(self._pending, PAIRS_PER_COMMAND)), False
            if has_group_table(context.store):
                with context.tasks.health.attempt(TASK):
                    report = self._record if context.raft.is_serving else self._tell_leader
                    await report([pair for pair in pairs if self._pending[pair]])
                    is_reported = True
            if is_reported:
                for pair in pairs:
                    del self._pending[pair]
            else:
                await asyncio.sleep(RETRY_S)

    async def _tell_leader(self, pairs: list[Pair]) -> None:
        raft = self._context.raft
        address = self._context.address_of(raft.leader_id)
        if address is None:
            raise NotLeaderError(raft.leader_id, raft.term)
        response = await self._client.request(
            address, Code.ADD_TOPIC_GROUPS, {EXT_NO_FORWARD: "1"}, encode_body(pairs), TIMEOUT_S
        )
        if response.code != ResponseCode.SUCCESS:
            raise response_error(response, address)

    async def _record(self, pairs: list[Pair]) -> None:
        context = self._context
        if not has_group_table(context.store):
            raise LevelTooLowError("a subscription", Level.DATA_IN_LOG, context.store.level)
        new = [pair for pair in pairs if self._is_new(*pair)]
        groups = sorted({group for _, group in new})
        fitting = {group for group in groups if self._has_room(group)}
        added = [
            (topic, group)
            for topic, group in new
            if group in fitting or (context.store.topic(topic) and context.store.group(group))
        ]
        for group in groups:
            if context.store.group(group) is None and self._catalog.may_create_group(group):
                self._catalog.ensure_group_soon(group)
        if added:
            change = topic_groups.ChangeTopicGroups(
                added, subscribed_ms=context.clock.wall_ms() - 1
            )
            await context.raft.submit(encode_entry(change))

    def _has_room(self, group: str) -> bool:
        """Return whether a group may get rows although it, or their topic, does not exist yet."""
        store, groups_max = self._context.store, self._context.config.limits.groups_max
        if store.group(group) is None and len(store.groups) >= groups_max:
            return False
        return len(topic_groups.topics_of(store.rows, group)) < TOPICS_PER_GROUP_MAX

    def _is_new(self, topic: str, group: str) -> bool:
        return (
            all(map(_is_storable, (topic, group)))
            and system_topics.group_of_retry_topic(topic) != group
            and topic_groups.HERE
            not in topic_groups.sources_of(self._context.store.rows, topic, group)
        )


def _is_storable(name: str) -> bool:
    return name.isascii() and 0 < len(name) <= NAME_BYTES_MAX
