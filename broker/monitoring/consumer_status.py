"""Handlers for GET_BACKLOGS and GET_BACKLOG (dledger extensions). Leader only.

They report consumer lag and its cause. Everything is computed on request. A scan of thousands of
consumer groups yields to the event loop regularly, because a blocked leader misses heartbeats and
triggers an election.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Set
from itertools import islice
from typing import Final

from msgspec.structs import replace

from broker import system_topics
from broker.access.permissions import SEE, SEE_ALL, SUB, USE, checks, of_topic, on_group
from broker.activity.consumer_activity import Refusal
from broker.consumers.client_registry import latest
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.messages.expiry import is_checked
from broker.messages.retention_policy import policy_of
from broker.monitoring.backlogs import (
    Backlogs,
    FirstUnconsumed,
    consumed_topics,
    dead_letter_count,
    has_task_queue,
)
from broker.monitoring.delivery_holds import DeliveryHolds, DeliveryServices
from broker.monitoring.queue_progress import QueueProgress
from broker.reading.message_reader import MessageReader
from broker.replicated.topic_groups import waits_for
from broker.scheduling.time_slices import paced
from dledger import findings
from dledger.access.policies import Kind, RequiredPermission
from dledger.codes import GROUP_TOPIC_PREFIXES
from dledger.codes import RequestCode as Code
from dledger.model import TopicConfig
from dledger.remoting.admin_headers import BacklogHeader
from dledger.remoting.bodies import backlogs as bodies
from dledger.remoting.bodies.backlogs import (
    Backlog,
    ClientInfo,
    GroupBacklog,
    Hold,
    MemberInfo,
    QueueBacklog,
    RefusalInfo,
    TopicBacklog,
    encode_backlog_body,
)
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

QUEUES_SHOWN_MAX: Final = 2000
CLIENTS_SHOWN_MAX: Final = 5000
DRY_RUN_QUEUES_MAX: Final = 4000  # beyond so many lagging queues, a listing has only groups' holds
_ALL: Final = 1 << 62

SAMPLE_COUNT: Final = 16  # messages per queue from which its size is estimated


class ConsumerStatusHandlers:
    """Handlers that report consumer groups' progress and unacked messages."""

    def __init__(self, context: BrokerContext, services: DeliveryServices) -> None:
        self._context = context
        self._services = services
        self._reader = reader = services.reader
        self._backlogs = Backlogs(context, reader)
        if context.authorizer is not None:
            context.authorizer.on_consumer_denied = self._record_denial

    @handles(
        Code.GET_BACKLOGS,
        at=HandledBy.LEADER,
        requires=[
            checks("Sub or Get on any group, or Get on the cluster; lists what the user may see")
        ],
    )
    async def backlogs(self, connection: Connection, command: Command) -> None:
        """Report every consumer group's backlog, every topic's size and the connected clients.

        Raises:
            PermissionDeniedError: The user may see neither a consumer group nor a topic.
        """
        context, store = self._context, self._context.store
        sees_all = context.may(command, SEE_ALL)
        names = {*store.groups, *store.groups_with_offsets()}
        known = sorted(name for name in names if not system_topics.is_system_group(name))
        shown = [n for n in known if context.may(command, RequiredPermission(Kind.GROUP, n, SEE))]
        usable = list(store.topics.values()) if sees_all else self._usable(command, store.topics)
        if sees_all:
            shown = known
        elif not (shown or usable):
            context.require(command, SEE_ALL)
        topic_names, visible = {topic.name for topic in usable}, set(shown)
        deleted: Counter[str] = Counter()
        for (topic, group), count in context.counters.unread_deleted.items():
            deleted[group] += count if topic in topic_names else 0
        retries = self._retries()
        consumed: set[str] = set()
        groups: list[GroupBacklog] = []
        seen: list[FirstUnconsumed] = []
        async for name in paced(known):
            consumed.update(read := consumed_topics(context, name))
            if (online := context.clients.consumer_group(name)) is not None:
                consumed.update(online.subscriptions)
            if name in visible:
                own = read & topic_names
                found = await self._group(command, name, own, seen, retries[name], deleted[name])
                is_hidden = not sees_all and own != read
                groups.append(context.numbering.report(replace(found, has_hidden_topics=is_hidden)))
        if sees_all:
            self._backlogs.forget(seen)
        topics = [
            summarize_topic(context, self._reader, topic, is_consumed=topic.name in consumed)
            async for topic in paced(usable)
            if store.topic_by_id(topic.topic_id) is not None
        ]
        clients = list(islice(self._clients(shown, with_producers=sees_all), CLIENTS_SHOWN_MAX + 1))
        body = bodies.Backlogs(
            now_ms=context.clock.wall_ms(),
            groups=groups,
            timers=store.timers.count() if sees_all else 0,
            topics=topics,
            clients=clients[:CLIENTS_SHOWN_MAX],
            has_more_clients=len(clients) > CLIENTS_SHOWN_MAX,
        )
        connection.reply(command, body=encode_backlog_body(body))

    @handles(
        Code.GET_BACKLOG,
        at=HandledBy.LEADER,
        requires=[on_group(SEE, "group"), checks("lists the topics that the user may use")],
    )
    async def backlog(self, connection: Connection, command: Command) -> None:
        """Report one consumer group's members, and its offset, leases and history in each queue."""
        header = command.header(BacklogHeader)
        context, group = self._context, header.group
        stored = context.store.topics_with_offsets(group)
        online = context.clients.consumer_group(group)
        names = {name for name in stored if waits_for(context.store, name, group)}
        names.update([group] if has_task_queue(context, group) else ())
        names.update(online.subscriptions if online else (), [system_topics.retry_topic(group)])
        topics = self._usable(command, [header.topic, *sorted(names - {header.topic})])
        refs = ((topic, n) for topic in topics for n in range(topic.read_queue_count))
        holds = DeliveryHolds(context, self._services, group)
        progress = QueueProgress(context, self._reader, group, holds)
        queues: list[QueueBacklog] = []
        async for topic, queue_id in paced(islice(refs, QUEUES_SHOWN_MAX)):
            if context.store.topic_by_id(topic.topic_id) is None:
                continue
            is_named = (topic.name, queue_id) == (header.topic, header.queue_id)
            offset = context.store.consumer_offset(group, topic.name, queue_id)
            place = topic.topic_id, queue_id, header.offset
            wanted = context.numbering.of_message(*place) if is_named else None
            may_read = context.may(command, of_topic(topic.name, SUB))
            found = progress.of_queue(topic, queue_id, offset, wanted, may_read=may_read)
            queues.append(context.numbering.report(found))
        online = context.clients.consumer_group(group)
        seen = (
            {m.identity.client_id: m.last_seen_ms for m in online.members.values()}
            if online
            else {}
        )
        body = Backlog(
            now_ms=context.clock.wall_ms(),
            members=[
                MemberInfo(
                    client_id=each.client_id,
                    address=each.address,
                    language=each.language,
                    last_seen_ms=self._wall_ms(seen[each.client_id]),
                )
                for each in latest(context.clients.consumer_members(group))
            ],
            queues=queues,
            is_whole=next(refs, None) is None,
            refusal=self._refusal(command, group, (h for queue in queues for h in queue.holds)),
            is_broadcasting=context.clients.is_broadcasting(group),
            holds=holds.of_group,
            member_history=context.clients.histories.of(group),
            keeps_history=True,
            copies_deleted_ms=progress.copies_deleted_ms(),
            expired=sum(context.counters.expired.get((topic.name, group), 0) for topic in topics),
            can_expire=any(map(is_checked, topics)),
            delayed=sum(
                context.store.timers.count_of(topic.name.encode())
                for topic in topics
                if not topic.name.startswith(GROUP_TOPIC_PREFIXES)
            ),
            dead_letters=dead_letter_count(context, group),
            has_hidden_topics=any(map(context.store.topic, names - {it.name for it in topics})),
        )
        connection.reply(command, body=encode_backlog_body(body))

    def _retries(self) -> Counter[str]:
        """Count each consumer group's scheduled redeliveries."""
        timers = self._context.store.timers
        found: Counter[str] = Counter()
        for topic in timers.due_topics(_ALL):
            group = system_topics.group_of_retry_topic(topic.decode(errors="replace"))
            if group is not None:
                found[group] = timers.count_of(topic)
        return found

    async def _group(
        self,
        command: Command,
        name: str,
        topics: Set[str],
        seen: list[FirstUnconsumed],
        retries: int,
        deleted: int,
    ) -> GroupBacklog:
        context, store = self._context, self._context.store
        backlogs = []
        rate = 0.0
        oldest: tuple[int, str, FirstUnconsumed | None] = (0, "", None)
        async for backlog in self._backlogs.of_group(name, topics.__contains__):
            backlogs.append(backlog)
            if (flow := context.statistics.group(name, backlog.topic)) is not None:
                rate += flow.messages.minute(context.clock.monotonic()).per_second
            for first in backlog.waiting:
                since_ms = self._backlogs.since_ms([first])
                if since_ms and (not oldest[0] or since_ms < oldest[0]):
                    oldest = (since_ms, backlog.topic, first)
                seen.append(first)
        config, online = store.group(name), context.clients.consumer_group(name)
        holds = DeliveryHolds(context, self._services, name)
        hold = next(iter(holds.of_group), None)
        if oldest[2] and len(seen) <= DRY_RUN_QUEUES_MAX:
            hold = holds.first_at(oldest[2], oldest[0])
        return GroupBacklog(
            group=name,
            behind=sum(backlog.messages for backlog in backlogs),
            oldest_ms=oldest[0],
            topic=oldest[1],
            queue_id=oldest[2].queue_id if oldest[2] else 0,
            offset=oldest[2].offset if oldest[2] else 0,
            members=len(context.clients.client_ids(name)),
            in_hand=sum(each.leased if online is None else each.unacked for each in backlogs),
            retries=retries + sum(backlog.retries for backlog in backlogs),
            dead_letters=dead_letter_count(context, name),
            # The counter starts anew with each leader, but an offset below the minimum remains.
            deleted=max(deleted, sum(backlog.deleted for backlog in backlogs)),
            rate=rate,
            lags={backlog.topic: backlog.messages for backlog in backlogs},
            refusal=self._refusal(command, name, [hold] if hold else []),
            hold=hold,
            is_disabled=config is not None and not config.consume_enable,
            is_broadcasting=context.clients.is_broadcasting(name),
        )

    def _clients(self, groups: Iterable[str], *, with_producers: bool) -> Iterator[ClientInfo]:
        registry = self._context.clients
        listed = [(group, False) for group in groups]
        listed += [(group, True) for group in registry.producer_groups() if with_producers]
        for group, is_producer in listed:
            members = registry.producer_members if is_producer else registry.consumer_members
            for each in latest(members(group)):
                yield ClientInfo(
                    client_id=each.client_id,
                    group=group,
                    is_producer=is_producer,
                    address=each.address,
                    language=each.language,
                )

    def _record_denial(self, group: str, need: RequiredPermission) -> None:
        # Only the audit log names the user, who may belong to another team.
        topic = need.name if need.kind is Kind.TOPIC else ""
        text = f"permission denied: the consumer's user needs {need}"
        if self._context.store.group(group) is not None and (topic or need.name == group):
            self._context.activity.refused(
                group, Refusal(self._context.clock.wall_ms(), topic, text)
            )

    def _refusal(self, command: Command, group: str, holds: Iterable[Hold]) -> RefusalInfo | None:
        for hold in holds:
            if hold.kind == findings.Kind.DELIVERY_QUOTA:  # released tools know no holds
                return RefusalInfo(at_ms=self._context.clock.wall_ms(), text=hold.text)
        found = self._context.activity.refusal(group)
        if found is None or (
            found.topic and not self._context.may(command, of_topic(found.topic, USE))
        ):
            return None
        return RefusalInfo(at_ms=found.at_ms, text=found.text, topic=found.topic)

    def _usable(self, command: Command, topics: Iterable[str]) -> list[TopicConfig]:
        context = self._context
        found = [topic for topic in map(context.store.topic, topics) if topic is not None]
        return [topic for topic in found if context.may(command, of_topic(topic.name, USE))]

    def _wall_ms(self, monotonic_ms: int) -> int:
        """Convert a monotonic timestamp from the client registry to wall time."""
        clock = self._context.clock
        return clock.wall_ms() - (int(clock.monotonic() * 1000) - monotonic_ms)


def summarize_topic(
    context: BrokerContext, reader: MessageReader, topic: TopicConfig, *, is_consumed: bool
) -> TopicBacklog:
    """Describe a topic's size and traffic. Cost: one index read per queue that has messages."""
    store = context.store
    is_internal = topic.name.startswith(GROUP_TOPIC_PREFIXES) or context.is_system_topic(topic.name)
    messages = size_bytes = 0
    oldest: list[int] = []
    for queue_id in range(topic.read_queue_count):
        low, high = store.queue_bounds(topic.topic_id, queue_id)
        if low == high:
            continue
        count = min(high - low, SAMPLE_COUNT)
        units = store.read_units(topic.topic_id, queue_id, high - count, count)
        messages += high - low
        size_bytes += sum(unit.size_bytes for unit in units) * (high - low) // count
        if not (is_consumed or is_internal):
            oldest.append(reader.store_timestamp(topic.topic_id, queue_id, low) or 0)
    flow = context.statistics.topic(topic.name)
    return TopicBacklog(
        topic=topic.name,
        queues=topic.read_queue_count,
        messages=messages,
        size_bytes=size_bytes,
        rate=0.0 if flow is None else flow.messages.minute(context.clock.monotonic()).per_second,
        is_internal=is_internal,
        is_consumed=is_consumed,
        is_kept=policy_of(topic).keep_until_consumed,
        oldest_ms=min(oldest, default=0),
    )
