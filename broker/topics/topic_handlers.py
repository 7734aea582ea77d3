"""Handlers that create, change, delete and describe topics."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Mapping, Set
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress

from msgspec.structs import replace

from broker import system_topics as names
from broker.access.config_changes import describe_change
from broker.access.permissions import (
    ADMINISTER,
    ANY_USER,
    DELETE,
    DELETED_TOPICS_IN_BODY,
    MAKE,
    SEE,
    TOPICS_IN_BODY,
    USE,
    checks,
    of_topic,
    on_topic,
)
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.messages.lite_rules import check_parent
from broker.messages.retention_policy import log_limits
from broker.reading.message_reader import MessageReader
from broker.replicated.bindings import has_bindings, is_routed
from broker.replicated.feature_levels import Level, LevelTooLowError
from broker.scheduling.bulk_changes import change_each
from broker.scheduling.keyed_locks import KeyedLocks
from broker.topics.attributes import (
    AttributeChange,
    authorize_deletion,
    change_attributes,
    check_values,
)
from broker.topics.auto_creation import check_capacity
from broker.topics.automatic_attributes import TopicChangingError
from broker.topics.clearance import Clearance, Creation, Elsewhere, RecordDeletion
from broker.topics.consumption import awaited_groups, groups_for_copy
from broker.topics.initial_offsets import delete_topic
from broker.topics.provisional_exchanges import attribute_value
from broker.topics.queue_changes import TopicChanges
from dledger import lite
from dledger.access.policies import Kind, RequiredPermission
from dledger.attributes import MESSAGE_TYPE, Owner, check_unprotected
from dledger.codes import (
    BINDINGS_UNKNOWN,
    EXCHANGE_AWAITS,
    EXCHANGE_SUFFIX,
    EXT_COPY,
    EXT_DECLARED,
    EXT_DEFAULT_RETENTION_MS,
    EXT_HAS_BINDINGS,
    EXT_NO_FORWARD,
    EXT_OUTPUT,
    Permission,
)
from dledger.codes import RequestCode as Code
from dledger.errors import (
    InvalidParameterError,
    TopicNotFoundError,
)
from dledger.lifetime import check_change
from dledger.message import validate_topic
from dledger.model import MessageQueue, TopicConfig
from dledger.remoting.admin_headers import topic_header
from dledger.remoting.bodies.config_tables import (
    DataVersion,
    TopicTable,
    decode_deleted_topics,
    decode_topic_configs,
    encode_topic_config,
    encode_topic_table,
)
from dledger.remoting.bodies.lists import encode_group_list, encode_topic_list
from dledger.remoting.bodies.queue_stats import TopicOffset, TopicStats, encode_topic_stats
from dledger.remoting.commands import Command
from dledger.remoting.headers import (
    CreateTopicHeader,
    DeleteTopicHeader,
    GetTopicConfigHeader,
    GetTopicStatsHeader,
    QueryTopicConsumersHeader,
)
from dledger.remoting.server import Connection
from dledger.retention import HOUR_MS
from dledger.teams import Quota
from dledger.topic_facts import Deletion

logger = logging.getLogger(__name__)

PERMISSION_MAX = 7
_LEVEL_POLLS, _LEVEL_POLL_S = 20, 0.1
_FILTER_TYPES = ("SINGLE_TAG", "MULTI_TAG")
_CHANGE_POLLS, _CHANGE_POLL_S = 100, 0.01
_TURN_WAIT_S = 2.0


class TopicHandlers:
    """Handlers for the administration of topics."""

    def __init__(
        self,
        context: BrokerContext,
        reader: MessageReader,
        changes: TopicChanges,
        clearing: Callable[
            [Mapping[str, Creation]], AbstractAsyncContextManager[dict[str, Clearance]]
        ],
        elsewhere: Elsewhere,
        record: RecordDeletion,
    ) -> None:
        """`clearing` is that of `CreationGuard`."""
        self._elsewhere = elsewhere
        self._record = record
        self._clearing = clearing
        self._context = context
        self._reader = reader
        self._changes = changes
        self._locks = KeyedLocks[str]()  # by topic

    @handles(Code.UPDATE_AND_CREATE_TOPIC, at=HandledBy.LEADER, requires=[on_topic(MAKE)])
    async def create(self, connection: Connection, command: Command) -> None:
        """Create or update a topic. Idempotent. Serving leader only.

        Durability: committed on a majority and applied here before the response.
        """
        await self._put(command, [command.header(CreateTopicHeader)])
        await self._context.raft.apply_barrier()
        connection.reply(command)

    @handles(Code.UPDATE_AND_CREATE_STATIC_TOPIC, at=HandledBy.LEADER, requires=[on_topic(MAKE)])
    async def create_static(self, connection: Connection, command: Command) -> None:
        """Create or update a static topic as an ordinary topic.

        The body, which maps logical queues to brokers, is ignored: clients of this cluster address
        queues by broker name and queue ID. Tools also send this request to brokers that get no
        queues, in which case it does nothing.
        """
        header = command.header(CreateTopicHeader)
        if header.read_queue_count or header.write_queue_count:
            await self.create(connection, command)
        else:
            connection.reply(command)

    @handles(Code.UPDATE_AND_CREATE_TOPICS, at=HandledBy.LEADER, requires=[TOPICS_IN_BODY])
    async def create_many(self, connection: Connection, command: Command) -> None:
        """Create or update several topics. If any is invalid, change none."""
        headers = [_to_header(config) for config in decode_topic_configs(command.body)]
        await self._put(command, headers)
        await self._context.raft.apply_barrier()
        connection.reply(command)

    @handles(Code.DELETE_TOPIC_IN_BROKER, at=HandledBy.LEADER, requires=[on_topic(DELETE)])
    async def delete(self, connection: Connection, command: Command) -> None:
        """Delete a topic with its messages and offsets. Succeed if it does not exist."""
        name = command.header(DeleteTopicHeader).topic
        async with self._turn({name}):
            await self._delete(command, name)
            ext = await self._record(command, Deletion(topic=name))
        await self._context.raft.apply_barrier()
        connection.reply(command, 0, ext)

    @handles(
        Code.DELETE_TOPIC_IN_BROKER_LIST, at=HandledBy.LEADER, requires=[DELETED_TOPICS_IN_BODY]
    )
    async def delete_many(self, connection: Connection, command: Command) -> None:
        """Delete several topics. If any is invalid or protected, delete none."""
        topics = decode_deleted_topics(command.body)
        async with self._turn(set(topics)):
            for name in topics:
                self._check_deletable(name)
            await change_each(dict.fromkeys(topics), lambda name: self._delete(command, name))
        await self._context.raft.apply_barrier()
        connection.reply(command)

    def _check_deletable(self, name: str) -> None:
        if not name:
            raise InvalidParameterError("the topic name is empty")
        if self._context.is_system_topic(name):
            raise InvalidParameterError(f"the topic[{name}] is a system topic")
        check_unprotected(self._context.store.topic(name), "delete")

    async def _delete(self, command: Command, name: str) -> None:
        store, is_pinned = self._context.store, False
        self._context.gate.check()
        if store.topic(name) is None:
            # A deposed leader might not know that the topic exists.
            await self._context.raft.read_barrier()
        elif store.level >= Level.GROUP_FILTERS:
            is_pinned = await self._changes.is_pinned(name)
        self._check_deletable(name)
        if (topic := store.topic(name)) is not None:
            bounds = (store.queue_bounds(topic.topic_id, at) for at in range(topic.queue_count))
            count = sum(high - low for low, high in bounds)
            authorize_deletion(self._context, command, self._context.store.topic(name))
            await delete_topic(self._context, name, is_pinned=is_pinned)
            self._context.audit(command, f"deleted topic {name}: messages={count}")
            logger.info("topic deleted: topic=%s", name)

    @handles(Code.GET_TOPIC_CONFIG, at=HandledBy.HERE_THEN_LEADER, requires=[on_topic(USE)])
    async def config(self, connection: Connection, command: Command) -> None:
        """Respond with one topic's configuration.

        A client that sets EXT_NO_FORWARD treats the response as authoritative, so leadership is
        confirmed first.

        Raises:
            NotLeaderError: EXT_NO_FORWARD is set and this replica is not the serving leader.
        """
        if command.ext.get(EXT_NO_FORWARD):
            await self._context.raft.read_barrier()
        topic = self._topic(command.header(GetTopicConfigHeader).topic)
        store = self._context.store
        is_bound = (
            has_bindings(store.rows, topic.topic_id)
            or self._has_hidden_queue(command, topic)
            or self._elsewhere.is_bound_elsewhere(topic.name)
        )
        ext = {EXT_HAS_BINDINGS: BINDINGS_UNKNOWN if is_bound is None else str(int(is_bound))}
        hours = self._context.config.store.retention_hours
        ext[EXT_DEFAULT_RETENTION_MS] = str(int(hours * HOUR_MS))
        connection.reply(command, 0, ext, body=encode_topic_config(topic))

    @handles(
        Code.GET_ALL_TOPIC_CONFIG,
        at=HandledBy.HERE,
        requires=[
            checks(
                "Pub or Sub or Get on any topic, or Get on the cluster; lists what the user may see"
            )
        ],
    )
    def all_configs(self, connection: Connection, command: Command) -> None:
        """Respond with the configurations of all topics that the user may see.

        Raises:
            PermissionDeniedError: The user may not see any topic.
        """
        known = self._context.store.topics
        shown = self._context.visible(command, known, lambda name: of_topic(name, USE))
        topics = {name: known[name] for name in shown}
        version = DataVersion(counter=self._context.store.applied_index)
        body = encode_topic_table(TopicTable(topics=topics, data_version=version))
        connection.reply(command, 0, {"totalTopicNum": str(len(topics))}, body=body)

    @handles(Code.GET_SYSTEM_TOPIC_LIST_FROM_BROKER, at=HandledBy.HERE, requires=[ANY_USER])
    def system_topics(self, connection: Connection, command: Command) -> None:
        """Respond with the names of the system topics."""
        config = self._context.config
        listed = names.system_topic_names(
            cluster_name=config.cluster_name, broker_name=config.broker_name
        )
        connection.reply(command, body=encode_topic_list(listed))

    @handles(Code.GET_TOPIC_STATS_INFO, at=HandledBy.LEADER, requires=[on_topic(USE)])
    def stats(self, connection: Connection, command: Command) -> None:
        """Respond with the offset range and latest store time of each queue of a topic."""
        topic = self._topic(command.header(GetTopicStatsHeader).topic)
        offsets: dict[MessageQueue, TopicOffset] = {}
        for queue_id in range(topic.queue_count):
            low, high = self._context.store.queue_bounds(topic.topic_id, queue_id)
            newest = self._reader.store_timestamp(topic.topic_id, queue_id, high - 1)
            queue = MessageQueue(topic.name, self._context.config.broker_name, queue_id)
            found = TopicOffset(
                offset_min=low, offset_max=high, last_update_timestamp_ms=newest or 0
            )
            offsets[queue] = self._context.numbering.report(found)
        flow = self._context.statistics.topic(topic.name)
        now_s = self._context.clock.monotonic()
        put_tps = flow.messages.minute(now_s).per_second if flow is not None else 0.0
        body = encode_topic_stats(TopicStats(offsets=offsets, put_tps=put_tps))
        connection.reply(command, body=body)

    @handles(
        Code.QUERY_TOPIC_CONSUME_BY_WHO,
        at=HandledBy.HERE,
        requires=[on_topic(USE), checks("lists the groups that the user may see")],
    )
    def consumers(self, connection: Connection, command: Command) -> None:
        """Respond with the consumer groups that subscribe to a topic or that it waits for."""
        header = command.header(QueryTopicConsumersHeader)
        groups = self._consumers(header.topic, sharing_only=header.sharing_only)
        may = self._context.may
        shown = [
            name
            for name in sorted(groups)
            if may(command, RequiredPermission(Kind.GROUP, name, SEE))
        ]
        connection.reply(command, body=encode_group_list(shown))

    # --- helpers ----------------------------------------------------------------------------

    async def _put(self, command: Command, headers: list[CreateTopicHeader]) -> None:
        wanted = {header.topic: header for header in headers}
        async with self._turn(wanted.keys()):
            configs = await self._all_checked(headers)
            self._check_capacity(command, wanted.keys())
            creations = {
                each.name: Creation(each.is_lite, header.force)
                for each, header in zip(configs, headers, strict=True)
            }
            async with self._clearing(creations) as cleared:
                await change_each(
                    wanted, lambda name: self._put_on_newest(command, wanted[name], cleared[name])
                )

    @asynccontextmanager
    async def _turn(self, topics: Set[str]) -> AsyncIterator[None]:
        """Wait for the earlier requests for these topics.

        A request whose client has given up would otherwise undo a later, acknowledged one.
        """
        async with AsyncExitStack() as held:
            try:
                async with asyncio.timeout(_TURN_WAIT_S):
                    for name in sorted(topics):
                        await held.enter_async_context(self._locks[name])
            except TimeoutError:
                raise TopicChangingError(f"topic {name} is being changed; try again") from None
            yield

    async def _put_on_newest(
        self, command: Command, header: CreateTopicHeader, clearance: Clearance
    ) -> None:
        """Apply a request to the newest configuration, after any automatic change in flight."""
        former, inherited = clearance.settings, dict[str, str]()
        if EXT_DECLARED in command.ext:
            if self._context.store.topic(header.topic):
                return None  # another client may have restored it just now
            if restored := clearance.restored(self._context, command, "a declaration"):
                header, inherited = topic_header(restored), restored.attributes
        elif header.force and former and former.attributes:  # as older clients declare a queue
            logger.warning(
                "a deleted topic is declared without its settings: topic=%s", former.name
            )
        if header.topic.endswith(EXCHANGE_SUFFIX) and not self._context.store.topic(header.topic):
            change = f"-{EXCHANGE_AWAITS}"  # tools copy it from other broker groups
            if clearance.silent:
                change = f"+{EXCHANGE_AWAITS}={attribute_value(clearance.silent)}"
            header = replace(header, attributes=f"{header.attributes},{change}")
        for _ in range(_CHANGE_POLLS):
            with suppress(TopicChangingError):
                return await self._put_one(command, header, clearance.groups, inherited)
            await asyncio.sleep(_CHANGE_POLL_S)
        return await self._put_one(command, header, clearance.groups, inherited)

    async def _put_one(
        self,
        command: Command,
        header: CreateTopicHeader,
        groups: Set[str],
        inherited: Mapping[str, str],
    ) -> None:
        """A new topic starts with the `inherited` attributes, which need no permission."""
        config = self._checked(header, inherited)
        existing = self._context.store.topic(config.name)
        before = inherited if existing is None else existing.attributes
        change = AttributeChange(Kind.TOPIC, config.name, before, config.attributes)
        config = replace(config, attributes=change.authorize(self._context, command))
        self._context.gate.check()
        self._check_capacity(command, {config.name})
        with self._context.team_usage.creating(Quota.TOPICS, config.name):
            await self._changes.put(config, groups)
        if what := describe_change(existing, config):
            self._context.audit(command, what)
        change.audit(self._context, command)
        logger.info(
            "topic created or updated: topic=%s queues=%d", config.name, config.write_queue_count
        )

    def _check_capacity(self, command: Command, wanted: Set[str]) -> None:
        limit = self._context.config.limits.topics_max
        check_capacity("topics_max", limit, self._context.store.topics, wanted)
        if not (EXT_COPY in command.ext and self._context.may(command, ADMINISTER)):
            is_output = EXT_OUTPUT in command.ext and len(wanted) == 1
            self._context.team_usage.check_creation(Quota.TOPICS, wanted, is_output=is_output)

    def _has_hidden_queue(self, command: Command, topic: TopicConfig) -> bool:
        """Return whether a user who may delete a topic cannot see a queue whose workers read it."""
        context = self._context
        if context.authorizer is None or not context.may(command, of_topic(topic.name, DELETE)):
            return False
        return any(
            not context.may(command, RequiredPermission(Kind.GROUP, name, SEE))
            and not is_routed(context.store.rows, topic.topic_id, name)
            and (context.store.topic(name) or self._elsewhere.may_exist_elsewhere(name))
            for name in awaited_groups(context, topic.name) - {topic.name}
        )

    def _consumers(self, topic: str, *, sharing_only: bool) -> set[str]:
        if sharing_only:  # as another broker group asks before it creates the topic
            return groups_for_copy(self._context, topic)
        online = self._context.clients.groups_of_topic(topic, sharing_only=False)
        return awaited_groups(self._context, topic).union(online)

    def _topic(self, name: str) -> TopicConfig:
        topic = self._context.store.topic(name)
        if topic is None:
            raise TopicNotFoundError(f"No topic in this broker. topic: {name}")
        return topic

    async def _all_checked(self, headers: list[CreateTopicHeader]) -> list[TopicConfig]:
        """Validate requests. A new broker group serves shortly before it raises its level."""
        for _ in range(_LEVEL_POLLS):
            with suppress(LevelTooLowError):
                return [self._checked(header) for header in headers]
            await asyncio.sleep(_LEVEL_POLL_S)
        return [self._checked(header) for header in headers]

    def _opened_or_closed(self, header: CreateTopicHeader) -> TopicConfig:
        """Return a system topic after the only permitted change, which a retirement needs.

        That is the write permission of the topics named after the cluster and the broker group.
        """
        config, topic = self._context.config, self._context.store.topic(header.topic)
        if topic is not None and topic.name in config.named_topics:
            changed = replace(topic, permission=header.permission)
            others = (header.permission ^ topic.permission) & ~Permission.WRITE.value
            if not others and header == topic_header(changed, ""):
                return changed
        raise InvalidParameterError(f"the topic[{header.topic}] is a system topic")

    def _checked(
        self, header: CreateTopicHeader, inherited: Mapping[str, str] | None = None
    ) -> TopicConfig:
        validate_topic(header.topic)
        if self._context.is_system_topic(header.topic):
            return self._opened_or_closed(header)
        limit = self._context.config.limits.queue_count_max
        for field, count in (
            ("readQueueNums", header.read_queue_count),
            ("writeQueueNums", header.write_queue_count),
        ):
            if not 0 < count <= limit:
                raise InvalidParameterError(f"invalid {field}[{count}]: expected 1 to {limit}")
        if not 0 <= header.permission <= PERMISSION_MAX:
            raise InvalidParameterError(
                f"invalid perm[{header.permission}]: expected 0 to {PERMISSION_MAX}"
            )
        if header.filter_type not in _FILTER_TYPES:
            raise InvalidParameterError(
                f"topicFilterType[{header.filter_type}] is unknown: expected "
                f"{' or '.join(sorted(_FILTER_TYPES))}"
            )
        existing = self._context.store.topic(header.topic)
        before = (inherited or {}) if existing is None else existing.attributes
        attributes = change_attributes(before, header.attributes)
        check_values(before, attributes, Owner.TOPIC, self._context.store.level)
        # A parent of lite topics has one queue, whatever a tool's default is.
        is_lite = attributes.get(MESSAGE_TYPE, "").upper() == lite.TYPE
        config = TopicConfig(
            name=header.topic,
            read_queue_count=1 if is_lite else header.read_queue_count,
            write_queue_count=1 if is_lite else header.write_queue_count,
            permission=header.permission,
            topic_flags=header.topic_flags,
            order=header.order,
            filter_type=header.filter_type,
            attributes=attributes,
        )
        check_parent(existing, config)
        if existing is not None:
            check_change(existing, config, log_limits(self._context.config.store))
        return config


def _to_header(config: TopicConfig) -> CreateTopicHeader:
    """Convert one item of a bulk request to the header of an equivalent single request."""
    changes = (f"{name}={value}" if value else name for name, value in config.attributes.items())
    return topic_header(config, ",".join(changes))
