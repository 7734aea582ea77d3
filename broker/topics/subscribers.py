"""Recording of subscriptions in the table of the groups that each topic waits for.

Every replica receives heartbeats, and a client may reach only a follower. So each replica reports
the subscriptions that its table lacks, until the leader has committed them. Until the table exists,
they wait in memory, and the deletion of kept messages is paused (`broker.admin.deletion_guard`).
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import islice
from typing import Final

from broker import system_topics
from broker.access.permissions import SERVERS
from broker.consumers.client_registry import TOPICS_PER_GROUP_MAX
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.replicated import topic_groups
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.commands import encode_entry
from broker.replicated.topic_groups import has_group_table
from broker.service import Service
from broker.topics.auto_creation import AutoCreator
from dledger.codes import EXT_NO_FORWARD, MAILBOX_GROUP, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.errors import NotLeaderError
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import Command
from dledger.remoting.error_responses import response_error
from dledger.remoting.server import Connection
from dledger.teams import Quota

TASK: Final = "record-subscriptions"
PAIRS_PER_COMMAND: Final = 200
PENDING_MAX: Final = 100_000  # the next heartbeat repeats what does not fit
RETRY_S: Final = 0.5
TIMEOUT_S: Final = 3.0

Pair = tuple[str, str]  # topic and consumer group
Subscription = tuple[str, str, int]  # a pair and its age in milliseconds, because clocks differ


@dataclass(slots=True)
class _Pending:
    since_s: float  # monotonic
    had_record: bool = False  # whether this replica has seen the group's record


class Subscribers(Service):
    """Recorder of the subscriptions that this replica, or a follower, has seen."""

    def __init__(
        self, context: BrokerContext, creator: AutoCreator, client: RemotingClient
    ) -> None:
        self._context = context
        self._creator = creator
        self._client = client
        self._pending: dict[Pair, _Pending] = {}
        self._is_reporting = False

    def subscribed(self, group: str, topics: Iterable[str], age_ms: int = 0) -> None:
        """Record in the background that a group, which does not broadcast, subscribes to topics."""
        if system_topics.is_tool_group(group):
            return
        context, since_s = self._context, self._context.clock.monotonic() - age_ms / 1000
        for topic in topics:
            if len(self._pending) < PENDING_MAX and self._is_new(topic, group):
                pending = self._pending.setdefault((topic, group), _Pending(since_s))
                pending.since_s = min(pending.since_s, since_s)
                pending.had_record = context.store.group(group) is not None
                context.unrecorded_subscriptions.setdefault(topic, set()).add(group)
        if self._pending and not self._is_reporting:
            self._is_reporting = True
            context.tasks.spawn(self._report_pending(), TASK)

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

    def start_entries(self, group: str, topic: str, since_ms: int | None) -> Iterable[bytes]:
        """Return the entries that record a group's first pop or commit as its subscription.

        No heartbeat need precede that request. The leader proposes the entries before the request's
        own, so that no offset is committed without the time at which the other queues start.

        Args:
            since_ms: The wall clock time of an earlier subscription, if one is known.
        """
        if system_topics.is_tool_group(group) or not self._is_new(topic, group):
            return ()
        if not has_group_table(self._context.store):
            return ()  # the request's offsets enter the table when it is filled
        age_ms = self._context.clock.wall_ms() - since_ms if since_ms else 0
        if (topic, group) in self._pending:
            age_ms = max(age_ms, self._age_ms((topic, group), self._context.clock.monotonic()))
        return self._table_entries([(topic, group, age_ms)])

    def _age_ms(self, pair: Pair, now_s: float) -> int:
        return int((now_s - self._pending[pair].since_s) * 1000)

    def on_applied(self, effects: AppliedEffects) -> None:
        """Withdraw the subscriptions of deleted consumer groups."""
        if changed := effects.groups and set(effects.groups):
            for (_, group), pending in self._pending.items():
                pending.had_record |= group in changed
            self._withdraw_deleted()

    def on_state_replaced(self) -> None:
        """Withdraw those of the consumer groups that the snapshot no longer has."""
        self._withdraw_deleted()

    def _withdraw_deleted(self) -> None:
        groups = self._context.store.groups
        seen = (pair for pair, pending in self._pending.items() if pending.had_record)
        self._remove([pair for pair in seen if pair[1] not in groups])

    def _remove(self, pairs: list[Pair]) -> None:
        by_topic = self._context.unrecorded_subscriptions
        for topic, group in pairs:
            if self._pending.pop((topic, group), None) is not None:
                by_topic[topic].remove(group)
                if not by_topic[topic]:
                    del by_topic[topic]

    @handles(Code.ADD_TOPIC_GROUPS, at=HandledBy.LEADER, requires=[SERVERS])
    async def add(self, connection: Connection, command: Command) -> None:
        """Record the subscriptions that a follower has seen. Idempotent.

        Durability: committed on a majority before the response, if the table exists.
        """
        await self._record(decode_body(command.body, list[Subscription])[:PAIRS_PER_COMMAND])
        connection.reply(command)

    async def _report_pending(self) -> None:
        context = self._context
        while self._pending:
            pairs, is_reported = list(islice(self._pending, PAIRS_PER_COMMAND)), False
            if has_group_table(context.store):
                with context.tasks.health.attempt(TASK):
                    await self._report(pairs)
                    is_reported = True
            if is_reported:
                self._remove(pairs)
            else:
                await asyncio.sleep(RETRY_S)
        self._is_reporting = False

    async def _report(self, pairs: list[Pair]) -> None:
        """Have the leader record subscriptions."""
        raft, now_s = self._context.raft, self._context.clock.monotonic()
        aged = [(*pair, self._age_ms(pair, now_s)) for pair in pairs]
        if raft.is_serving:
            await self._record(aged)
            return
        address = self._context.address_of(raft.leader_id)
        if address is None:
            raise NotLeaderError(raft.leader_id, raft.term)
        response = await self._client.request(
            address, Code.ADD_TOPIC_GROUPS, {EXT_NO_FORWARD: "1"}, encode_body(aged), TIMEOUT_S
        )
        if response.code != ResponseCode.SUCCESS:
            raise response_error(response, address)

    async def _record(self, subscriptions: list[Subscription]) -> None:
        context = self._context
        new = [each for each in subscriptions if self._is_unrecorded(*each[:2])]
        if has_group_table(context.store):
            await asyncio.gather(*map(context.raft.submit, self._table_entries(new)))
        else:  # from a follower of version 0.3, which does not wait for the table
            for topic, group, age_ms in new:
                self.subscribed(group, [topic], age_ms)

    def _table_entries(self, new: list[Subscription]) -> list[bytes]:
        context = self._context
        fitting, admitted = set(), set()
        for group in sorted({group for _, group, _ in new}):  # each takes room from the next
            if self._has_room(group):
                fitting.add(group)
            if self._creator.group_refusal(group) is None:
                admitted.add(group)
            if context.store.group(group) is None:
                self._creator.ensure_group_soon(group)
        added = defaultdict[int, list[Pair]](list)  # by age
        for topic, group, age_ms in new:
            # Beyond `groups_max`, a group without a record may still read, so its topics wait.
            if group in fitting or (context.store.topic(topic) and group in admitted):
                added[age_ms].append((topic, group))
        changes = [
            topic_groups.ChangeTopicGroups(pairs, subscribed_ms=_subscribed_ms(context, age_ms))
            for age_ms, pairs in added.items()
        ]
        return [encode_entry(each) for each in changes]

    def _has_room(self, group: str) -> bool:
        """Return whether a group may get rows although it, or their topic, does not exist yet."""
        store, groups_max = self._context.store, self._context.config.limits.groups_max
        if store.group(group) is None and len(store.groups) >= groups_max:
            return False
        if self._context.team_usage.creation_refusal(Quota.GROUPS, [group]):
            return False
        return len(topic_groups.topics_of(store.rows, group)) < TOPICS_PER_GROUP_MAX

    def _is_unrecorded(self, topic: str, group: str) -> bool:
        """Like `_is_new`, but also true if a pop or a commit has added the row, without a time."""
        rows = self._context.store.rows
        return self._is_new(topic, group) or (
            all(map(topic_groups.is_storable, (topic, group)))
            and topic_groups.HERE in topic_groups.sources_of(rows, topic, group)
            and topic_groups.subscribed_ms(rows, topic, group) is None
        )

    def _is_new(self, topic: str, group: str) -> bool:
        store = self._context.store
        return (
            all(map(topic_groups.is_storable, (topic, group)))
            and system_topics.group_of_retry_topic(topic) != group
            and not topic_groups.has_used(store, topic, group)
        )


def _subscribed_ms(context: BrokerContext, age_ms: int) -> int:
    return max(1, context.clock.wall_ms() - max(0, age_ms) - 1)
