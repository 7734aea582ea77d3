"""The asyncio admin client."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import ClassVar, Unpack

import msgspec

from dledger.arguments import checked_methods
from dledger.attributes import (
    CEILINGS,
    MESSAGE_TYPE,
    TOPIC_OPTIONS,
    Owner,
    TopicOptions,
    changes_for,
    check_owner,
)
from dledger.client.admin.backlogs import Parts, Waiting, query_leaders
from dledger.client.admin.catalog import Catalog
from dledger.client.admin.dead_letters import DeadLetters
from dledger.client.admin.deletions import delete_everywhere, find_copies
from dledger.client.admin.duplicates import query_duplicates
from dledger.client.admin.group_config import group_config
from dledger.client.admin.group_filters import get_filters, set_filters
from dledger.client.admin.inspector import Inspector
from dledger.client.admin.jobs import Jobs
from dledger.client.admin.lite_parents import lite_parent_groups
from dledger.client.admin.lite_topics import (
    describe_lite_topic,
    list_lite_topics,
    purge_lite_topic,
    rank_lite_lags,
    read_lite_topic,
)
from dledger.client.admin.message_actions import Interventions
from dledger.client.admin.migration import Migration
from dledger.client.admin.offset_resets import OffsetResets
from dledger.client.admin.sites import Sites
from dledger.client.admin.teams import Teams
from dledger.client.admin.topic_retention import TopicRetention
from dledger.client.admin.topology import Topology, delete_route, header_with_attributes
from dledger.client.admin.users import Users
from dledger.client.cluster.broker_versions import BrokerVersions, Software
from dledger.client.cluster.fan_out import fan_out
from dledger.client.cluster.routes import TopicRoute
from dledger.client.cluster.session import ClientSession
from dledger.client.config import AdminConfig, nameserver_addresses, one_of
from dledger.client.consumer.decompression import decode_messages, decompress_body
from dledger.client.consumer.filters import SQL, Sql, subscribe
from dledger.client.consumer.offset_requests import Offsets
from dledger.client.credentials import client_credentials
from dledger.client.results import QueueBounds, QueueProgress, TopicDescription
from dledger.client.retry import Step, classify_error
from dledger.clock import Clock, SystemClock
from dledger.codes import RETRY_PREFIX, Permission, RequestCode, ResponseCode
from dledger.dedup import check_dedup_id
from dledger.errors import (
    BrokerResponseError,
    ConnectFailedError,
    DLedgerError,
    InvalidParameterError,
    NotFoundError,
    NotPermittedError,
    RouteNotFoundError,
    TopicNotFoundError,
)
from dledger.lite import TYPE as LITE_TYPE
from dledger.member_events import MemberHistory, fullest
from dledger.message import (
    ReceivedMessage,
    decode_stored,
    parse_offset_message_id,
    validate_group,
    validate_topic,
)
from dledger.model import ConsumeFrom, GroupConfig, MessageQueue, TopicConfig
from dledger.remoting.admin_headers import BacklogHeader, CloneGroupOffsetHeader, topic_header
from dledger.remoting.bodies.backlogs import decode_backlog
from dledger.remoting.bodies.clients import ConnectionList, decode_connection_list
from dledger.remoting.bodies.config_tables import (
    decode_group_table,
    decode_topic_config,
    decode_topic_table,
    encode_group_config,
)
from dledger.remoting.bodies.disk_usage import DiskUsage
from dledger.remoting.bodies.duplicates import DedupRecord, Duplicates
from dledger.remoting.bodies.lists import decode_group_list, decode_kv_table, decode_topic_list
from dledger.remoting.bodies.lite_reports import LiteLagList, LiteTopicList, LiteTopicStatus
from dledger.remoting.bodies.membership import GroupConfiguration, decode_group_configuration
from dledger.remoting.bodies.migration import decode_body
from dledger.remoting.bodies.queue_stats import decode_consume_stats
from dledger.remoting.bodies.routes import ClusterInfo
from dledger.remoting.commands import Command
from dledger.remoting.error_responses import response_error
from dledger.remoting.headers import (
    AddReplicaHeader,
    DeleteGroupHeader,
    GetConsumerConnectionsHeader,
    GetConsumeStatsHeader,
    GetTopicConfigHeader,
    QueryMessageHeader,
    QueryTopicConsumersHeader,
    RemoveReplicaHeader,
    TransferLeaderHeader,
    TransferLeaderResponse,
    ViewMessageHeader,
    to_ext,
)
from dledger.runtime.lifecycle import AsyncLifetime
from dledger.tls.config import TlsConfig, client_tls


def route_has_queues(route: TopicRoute, group: str, config: TopicConfig) -> bool:
    """Return whether a route lists all queues that `config` gives the topic in a broker group."""
    if not config.permission & Permission.READ:
        return group in route.groups
    count = sum(queue.broker_name == group for queue in route.subscribe_queues)
    return count >= config.read_queue_count


_QUEUE_COUNT_FIELDS = ("read_queue_count", "write_queue_count")
_ONE_QUEUE = dict.fromkeys(_QUEUE_COUNT_FIELDS, 1)
_VISIBLE_TIMEOUT_S = 5.0  # how long to wait for a new topic to appear in the nameservers

logger = logging.getLogger(__name__)


@checked_methods
class AsyncAdmin(AsyncLifetime):
    """Asyncio client that manages topics, consumer groups, offsets and replicas.

    Use it as an async context manager, or call `start` and `close`. Call its methods on the event
    loop that ran `start`. Changes are idempotent and are retried until they are confirmed.

    Every method may raise these errors:

    * `BrokerResponseError`: a server refused the request. If `definite` is true, the request had
      no effect.
    * `ConnectFailedError`, `ConnectionLostError` or `RequestTimeoutError`: no server responded in
      time.
    * `PartlyDoneError`: a change succeeded in some broker groups and failed in others.
    """

    _session_type: ClassVar[type[ClientSession]] = ClientSession

    def __init__(
        self,
        *,
        nameserver: str | Sequence[str] | None = None,
        tls: TlsConfig | bool | None = None,
        access_key: str | None = None,
        secret_key: str | None = None,
        config: AdminConfig | None = None,
        clock: Clock | None = None,
    ) -> None:
        """Validate the arguments without connecting. They are the same as for `AsyncProducer`."""
        self.config = config or AdminConfig()
        self.nameservers = nameserver_addresses(nameserver)
        self._session = self._session_type(
            self.config.session,
            self.nameservers,
            clock or SystemClock(),
            tls=client_tls(tls),
            credentials=client_credentials(access_key, secret_key),
        )
        self._offsets = Offsets(self._session)
        self._resets = OffsetResets(self._session, self._offsets)

    async def start(self) -> None:
        """Start the client. Connections are opened on demand."""
        await self._session.start()

    async def close(self) -> None:
        """Close all connections. Calling this again has no effect."""
        await self._session.close()

    # --- helper objects -------------------------------------------------------------------------

    def dead_letters(self) -> DeadLetters:
        """Return the interface for reading and replaying dead letters."""
        return DeadLetters(self._session)

    def retention(self) -> TopicRetention:
        """Return the interface for a topic's retention, backlog limit and time to live."""
        return TopicRetention(self._session, self)

    def topology(self) -> Topology:
        """Return the interface that fixes a topic's queues or extends it to a broker group."""
        return Topology(self._session)

    def migration(self) -> Migration:
        """Return the interface for the steps of adding and retiring broker groups."""
        return Migration(self._session)

    def inspector(self) -> Inspector:
        """Return the interface for tracing a message and for changing attributes."""
        return Inspector(self._session, self)

    def interventions(self) -> Interventions:
        """Return the interface for retrying, skipping or dead-lettering a single message."""
        return Interventions(self._session, self, self._resets)

    async def disk_usage(self) -> Parts[DiskUsage]:
        """Return the largest topics of each broker group, with the consumer groups that pin them.

        The result's `found` has a `DiskUsage` by broker group. Its `missing` has the reason for
        each broker group that is down or runs an older version.
        """
        return await query_leaders(
            self._session, RequestCode.GET_DISK_USAGE, None, lambda b: decode_body(b, DiskUsage)
        )

    def jobs(self) -> Jobs:
        """Return the interface to the states of jobs, and to the controls of consumer groups."""
        return Jobs(self._session)

    def waiting(self) -> Waiting:
        """Return the interface for querying consumer lag and its causes."""
        return Waiting(self._session, self)

    def catalog(self) -> Catalog:
        """Return the interface for showing and moving the catalog."""
        return Catalog(self._session)

    def sites(self) -> Sites:
        """Return the interface for switching broker groups between sites."""
        return Sites(self._session)

    def teams(self) -> Teams:
        """Return the interface for managing teams and their quotas."""
        return Teams(self._session)

    def users(self) -> Users:
        """Return the interface for managing users and their permissions."""
        return Users(self._session)

    # --- topics ---------------------------------------------------------------------------------

    async def create_topic(
        self,
        name: str,
        *,
        queue_count: int | None = None,
        permission: int | None = None,
        broker_names: Sequence[str] | None = None,
        wait_visible: bool = True,
        lite: bool = False,
        force: bool = False,
        priorities: int | None = None,
        **options: Unpack[TopicOptions],
    ) -> None:
        """Create a topic, or change only the given settings of an existing topic.

        Args:
            name: The topic's name.
            queue_count: Number of read and write queues in each broker group. Defaults to 4 for a
                new topic. A removed queue accepts no more writes, but stays readable until every
                consumer group has consumed it.
            permission: 2 for write, 4 for read, 6 for both. Defaults to 6 for a new topic.
            broker_names: The broker groups to create the topic in. Defaults to all that run.
            wait_visible: Wait up to 5 s for a nameserver to list the topic in all these broker
                groups, so that the next send finds every queue.
            lite: Create a parent of lite topics. It has one queue, in one broker group.
            force: Create an ordinary topic even if a broker group that is down may have it.
                Consumers that start at the latest offset can then skip its messages.
            priorities: Number of priority levels, instead of `queue_count`. Each is a queue.
            options: Attributes such as `retention_s`; the reference of attributes lists them. A
                number of 0 restores the default, and `retention_s=math.inf` means forever.

        Durability:
            On return, a majority of each broker group has committed the topic.
        """
        validate_topic(name)
        changes = changes_for(options)
        if priorities is not None and (queue_count is not None or priorities < 2):
            raise InvalidParameterError(
                f"invalid priorities {priorities}: expected 2 or more, and no queue_count"
            )
        queue_count = priorities or queue_count
        groups = await self._broker_groups(broker_names)
        known = await self._topic_configs(name, groups)
        holders = [*known]
        if len(holders) < len(groups):  # the others copy the topic, so avoid an outdated model
            holders = await self.migration().prefer_routed(holders)
        model = known[holders[0]] if holders else await self._model_topic(name, groups)
        is_parent = lite or model.is_lite
        for keyword in (keyword for keyword, value in options.items() if value):
            check_owner(keyword, TOPIC_OPTIONS[keyword].owner, is_parent=is_parent)
        if priorities:
            check_owner("priorities", Owner.ORDINARY_TOPIC, is_parent=is_parent)
        if is_parent:
            if broker_names is None:
                groups = await self.migration().prefer_routed(groups)
            groups = lite_parent_groups(name, groups, known, broker_names, queue_count)
            attributes = {**model.attributes, MESSAGE_TYPE: LITE_TYPE}
            model = msgspec.structs.replace(model, attributes=attributes, **_ONE_QUEUE)
        given = {
            **({} if queue_count is None else dict.fromkeys(_QUEUE_COUNT_FIELDS, queue_count)),
            **({} if permission is None else {"permission": permission}),
        }
        configs = {
            group: msgspec.structs.replace(known.get(group, model), **given) for group in groups
        }

        async def create(group: str) -> None:
            if group not in known:  # with the attributes that it has in other broker groups
                has_limits = not CEILINGS.keys().isdisjoint(model.attributes)
                await self.topology().update(group, configs[group], force=force, is_copy=has_limits)
            elif given:
                header = topic_header(configs[group])
                await self._session.call_leader(group, RequestCode.UPDATE_AND_CREATE_TOPIC, header)

        await fan_out(groups, create)
        if force:  # a declaration may have restored other queues
            configs = await self._topic_configs(name, groups)
        if changes:
            await self.retention().set_options(name, options, broker_names and groups)
        if priorities:
            await self.inspector().change_topic(name, {MESSAGE_TYPE: "PRIORITY"})
        if wait_visible:
            await self._wait_visible(name, configs)

    async def update_topic(self, config: TopicConfig) -> None:
        """Replace all settings of a topic in every broker group that has the topic.

        Attributes that `config` does not name are kept.
        """
        code, header = RequestCode.UPDATE_AND_CREATE_TOPIC, header_with_attributes(config)
        await self._change_on_leaders(code, header, await self.topic(config.name))

    async def delete_topic(self, name: str) -> None:
        """Delete a topic and its messages from all broker groups. Ignore an unknown topic.

        Raises:
            PartlyDoneError: A broker group is down. If it is in `recorded`, it deletes the topic
                when it returns, unless the topic has been used since.
        """

        async def delete(group: str, ext: Mapping[str, str]) -> Mapping[str, str]:
            code, header = RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": name, **ext}
            try:
                return (await self._session.call_leader(group, code, header)).ext
            except BrokerResponseError as error:
                if error.code != ResponseCode.TOPIC_NOT_EXIST:
                    raise
                return {}

        await self.retention().check_unprotected(name, "delete")
        await delete_everywhere(self._session, delete)
        await delete_route(self._session, name)

    async def topics(self) -> list[str]:
        """Return the sorted names of all topics known to a nameserver."""
        response = await self._session.request_nameserver(
            RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER
        )
        return sorted(decode_topic_list(response.body).topics)

    async def topic(self, name: str) -> dict[str, TopicConfig]:
        """Return a topic's settings by broker group.

        Raises:
            TopicNotFoundError: No broker group has the topic. Nothing took effect.
        """
        found = await self._topic_configs(name, await self._broker_groups(None))
        if not found:
            raise TopicNotFoundError(f"no broker has topic {name}")
        return found

    async def describe_topics(self) -> list[TopicDescription]:
        """Describe every topic in every broker group, sorted by topic and broker group."""
        described: list[TopicDescription] = []
        for group in await self._broker_groups(None):
            response = await self._session.call_leader(group, RequestCode.GET_ALL_TOPIC_CONFIG)
            described += [
                TopicDescription(
                    topic.name,
                    group,
                    topic.read_queue_count,
                    topic.write_queue_count,
                    topic.permission,
                )
                for topic in decode_topic_table(response.body).topics.values()
            ]
        return sorted(described, key=lambda topic: (topic.name, topic.broker_name))

    async def queues(self, topic: str) -> list[MessageQueue]:
        """Return a topic's readable queues, sorted.

        Raises:
            RouteNotFoundError: No nameserver knows the topic. Nothing took effect.
        """
        route = await self._session.route(topic, refresh=True)
        return list(route.subscribe_queues)

    async def bounds(self, topic: str) -> list[QueueBounds]:
        """Return the minimum and maximum offset of each readable queue of a topic."""
        queues = await self.queues(topic)
        pairs = await asyncio.gather(
            *(
                asyncio.gather(self._offsets.minimum(queue), self._offsets.maximum(queue))
                for queue in queues
            )
        )
        return [
            QueueBounds(queue, offset_min, offset_max)
            for queue, (offset_min, offset_max) in zip(queues, pairs, strict=True)
        ]

    async def lite_topics(
        self,
        parent: str,
        *,
        group: str = "",
        after: str = "",
        prefix: str = "",
        count_max: int = 1000,
    ) -> LiteTopicList:
        """Return the lite topics of a parent topic, sorted by name. The list is not a snapshot.

        Args:
            parent: The parent topic.
            group: A consumer group whose progress to include.
            after: Return only names that sort after this one.
            prefix: Return only names that start with this.
            count_max: The maximum number of lite topics; see `LiteTopicList.has_more`.

        Raises:
            TopicNotFoundError: No broker group has the topic. Nothing took effect.
            InvalidParameterError: The topic is not a parent, or an argument is invalid. Nothing
                took effect.
        """
        return await list_lite_topics(
            self._session,
            await self.topic(parent),
            group=group,
            after=after,
            prefix=prefix,
            count_max=count_max,
        )

    async def lite_topic(self, parent: str, name: str) -> LiteTopicStatus:
        """Return one lite topic, with each consumer group's lag in it.

        Raises:
            NotFoundError: The parent has no such lite topic. Nothing took effect.
            TopicNotFoundError, InvalidParameterError: As for `lite_topics`.
        """
        return await describe_lite_topic(self._session, await self.topic(parent), name)

    async def lite_messages(
        self, parent: str, name: str, *, start: int = 0, count_max: int = 64
    ) -> list[ReceivedMessage]:
        """Return a lite topic's messages, oldest first, without consuming them.

        Args:
            parent, name: The parent topic and the lite topic.
            start: The lowest `queue_offset`. To continue, pass that of the last message plus 1.
            count_max: From 1 to 1,000. The result also ends after about 4 MiB.
        """
        return await read_lite_topic(
            self._session, await self.topic(parent), name, start, count_max
        )

    async def lagging_lite_topics(
        self, parent: str, group: str, *, count_max: int = 20
    ) -> LiteLagList:
        """Return the lite topics in which a consumer group lags most, at most 1,000.

        In a parent of more than 10,000 lite topics, the broker examines those of the messages in
        flight and of a sample of the backlog. See `LiteLagList.is_complete`.
        """
        return await rank_lite_lags(self._session, await self.topic(parent), group, count_max)

    async def purge_lite_topic(self, parent: str, name: str) -> int:
        """Remove the messages of one lite topic, for all groups of lite consumers.

        Messages in flight are not redelivered, and no longer block later ones. Subscriptions, dead
        letters and delayed messages that are not yet due stay. The parent stores the removed
        messages until retention deletes them.

        After an error, the oldest messages may be removed already. Repeat the call.

        Returns:
            The number of removed messages, consumed or not. A failover can make it too low.

        Raises:
            TopicNotFoundError, InvalidParameterError: As for `lite_topics`.
            BrokerResponseError: The broker group is below feature level 4.

        Durability:
            On return, a majority has committed the removal.
        """
        return await purge_lite_topic(self._session, await self.topic(parent), name)

    async def _topic_configs(self, name: str, groups: Sequence[str]) -> dict[str, TopicConfig]:
        """Return a topic's settings in each of the given broker groups that has the topic."""
        found: dict[str, TopicConfig] = {}
        for group in groups:
            try:
                response = await self._session.call_leader(
                    group, RequestCode.GET_TOPIC_CONFIG, GetTopicConfigHeader(topic=name)
                )
            except BrokerResponseError as error:
                if error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:  # RocketMQ before 5.0
                    config = (await Topology(self._session).topics(group)).get(name)
                    found.update({} if config is None else {group: config})
                elif error.code != ResponseCode.TOPIC_NOT_EXIST:
                    raise
                continue
            found[group] = decode_topic_config(response.body)
        return found

    async def _model_topic(self, name: str, groups: Sequence[str]) -> TopicConfig:
        """Return a topic's settings for `groups`, which lack it: defaults and its attributes.

        The attributes, such as the message type, come from another broker group with the topic.
        """
        new = TopicConfig(name=name)
        others = sorted(set(await self._session.broker_names()) - set(groups))
        if others:
            with suppress(RouteNotFoundError):
                routed = (await self._session.route(name, refresh=True)).groups
                holders = [group for group in others if 0 in routed.get(group, ())]
                holders = await self.migration().prefer_routed(holders)
                for config in (await self._topic_configs(name, holders[:1])).values():
                    count = config.write_queue_count  # each priority is a queue
                    counts = (
                        dict.fromkeys(_QUEUE_COUNT_FIELDS, count) if config.has_priorities else {}
                    )
                    return msgspec.structs.replace(new, attributes=config.attributes, **counts)
        return new

    async def _wait_visible(self, topic: str, configs: Mapping[str, TopicConfig]) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _VISIBLE_TIMEOUT_S
        while loop.time() < deadline:
            try:
                route = await self._session.route(topic, refresh=True)
            except RouteNotFoundError:
                pass
            else:
                if all(route_has_queues(route, group, config) for group, config in configs.items()):
                    return
            await asyncio.sleep(0.02)

    # --- offsets --------------------------------------------------------------------------------

    async def offset_min(self, queue: MessageQueue) -> int:
        """Return the offset of the oldest retained message in a queue."""
        return await self._offsets.minimum(queue)

    async def offset_max(self, queue: MessageQueue) -> int:
        """Return the offset that the next message in a queue will get."""
        return await self._offsets.maximum(queue)

    async def offset_at(self, queue: MessageQueue, timestamp_ms: int) -> int:
        """Return the offset of the first message stored at or after a time (ms since the epoch)."""
        return await self._offsets.at_time(queue, timestamp_ms)

    async def committed(self, group: str, queue: MessageQueue) -> int | None:
        """Return a consumer group's committed offset for a queue, or None if it has none."""
        return await self._offsets.committed(group, queue)

    async def set_committed(self, group: str, queue: MessageQueue, offset: int) -> None:
        """Set a consumer group's committed offset for a queue.

        Running consumers may overwrite the offset. Use `move_offset` to move them as well. The
        broker refuses the call while the group has yet to follow a reset to another offset.
        """
        await self._offsets.commit_by_hand(group, queue, offset)

    # --- consumer groups ------------------------------------------------------------------------

    async def create_group(self, config: GroupConfig) -> None:
        """Create or update a consumer group in all broker groups that run.

        If `config.attributes` is empty, an existing group keeps its attributes, such as quotas.
        """
        validate_group(config.name)

        async def put(group: str) -> None:
            wanted = config
            if not config.attributes:
                known = await group_config(self._session, group, config.name)
                attributes = {} if known is None else known.attributes
                wanted = msgspec.structs.replace(config, attributes=attributes)
            code = RequestCode.UPDATE_AND_CREATE_SUBSCRIPTION_GROUP
            await self._session.call_leader(group, code, None, encode_group_config(wanted))

        await fan_out(await self._broker_groups(None), put)

    async def group_filter(self, group: str, topic: str) -> list[str | Sql]:
        """Return a consumer group's filter: it skips only messages that match none of these.

        The list is empty until a member has subscribed to the topic.
        """
        names = sorted((await self._session.route(topic, refresh=True)).groups)
        found = [await get_filters(self._session, name, group, topic) for name in names]
        distinct = dict.fromkeys(each for filters in found for each in filters)
        return [Sql(text) if type_ == SQL else text for type_, text in distinct]

    async def set_group_filter(self, group: str, topic: str, expression: str | Sql) -> None:
        """Replace a consumer group's filter, so that it skips the messages that do not match.

        Members widen the filter themselves. Use this to narrow it. The call can be repeated.

        Raises:
            RouteNotFoundError: The topic does not exist. Nothing took effect.
            BrokerResponseError: A member with a wider filter is online, the filter is invalid, or
                a broker group is below feature level 5.

        Durability:
            On return, a majority of each of the topic's broker groups has committed the change.
        """
        wanted = subscribe(topic, expression, 0)
        filters = [(wanted.expression_type, wanted.expression)]
        route = await self._session.route(topic, refresh=True)
        await self._session.change_groups(
            lambda name: set_filters(self._session, name, group, topic, filters), route.groups
        )

    async def delete_group(self, name: str, *, clean_offsets: bool = True) -> None:
        """Delete a consumer group and, if `clean_offsets` is true, its committed offsets.

        Raises:
            PartlyDoneError: As for `delete_topic`.
        """
        header = to_ext(DeleteGroupHeader(group=name, clean_offset=clean_offsets))

        async def delete(group: str, ext: Mapping[str, str]) -> Mapping[str, str]:
            code = RequestCode.DELETE_SUBSCRIPTION_GROUP
            return (await self._session.call_leader(group, code, {**header, **ext})).ext

        await self.retention().check_unprotected(RETRY_PREFIX + name, "delete")
        if len(await delete_everywhere(self._session, delete)) > 1:
            copies = await find_copies(self.consumer_progress(name))
            await fan_out(copies, lambda group: delete(group, {}))

    async def groups(self) -> list[GroupConfig]:
        """Return the settings of all consumer groups, sorted by name."""
        found: dict[str, GroupConfig] = {}
        for group in await self._broker_groups(None):
            response = await self._session.call_leader(
                group, RequestCode.GET_ALL_SUBSCRIPTION_GROUP_CONFIG
            )
            found.update(decode_group_table(response.body).groups)
        return [found[name] for name in sorted(found)]

    async def topic_consumers(self, topic: str) -> list[str]:
        """Return the sorted names of the consumer groups that consume a topic."""
        found: set[str] = set()
        for group in await self._broker_groups(None):
            response = await self._session.call_leader(
                group,
                RequestCode.QUERY_TOPIC_CONSUME_BY_WHO,
                QueryTopicConsumersHeader(topic=topic),
            )
            found.update(decode_group_list(response.body))
        return sorted(found)

    async def consumer_progress(self, group: str, topic: str = "") -> list[QueueProgress]:
        """Return a consumer group's progress in each queue for which it has an offset.

        If `topic` is given, include only the queues of that topic.
        """
        header = GetConsumeStatsHeader(consumer_group=group, topic=topic)
        progress: list[QueueProgress] = []
        for name in await self._broker_groups(None):
            response = await self._session.call_leader(name, RequestCode.GET_CONSUME_STATS, header)
            progress += [
                QueueProgress(
                    queue,
                    entry.broker_offset,
                    entry.consumer_offset,
                    entry.last_timestamp_ms,
                    entry.waiting_since_ms,
                    acked=entry.acked,
                    unacked=max(0, entry.pull_offset - entry.consumer_offset),
                )
                for queue, entry in decode_consume_stats(response.body).offsets.items()
            ]
        return sorted(progress, key=lambda entry: entry.queue)

    async def reset_offsets(
        self,
        group: str,
        topic: str,
        to: ConsumeFrom | int | str,
        *,
        queue: MessageQueue | None = None,
    ) -> dict[MessageQueue, int]:
        """Reset a consumer group's offsets in all queues of a topic, or in one queue.

        Args:
            group: The consumer group. Its members may be online or offline. If it does not exist,
                it is created, and the topic waits for it.
            topic: The topic whose offsets to reset.
            to: `EARLIEST`, `LATEST`, or a time in ms since the epoch. A time selects the first
                message stored at or after it.
            queue: Reset only this queue.

        Returns:
            The next offset to consume, by queue.

        Raises:
            BrokerResponseError: The topic or queue does not exist, or the group is broadcasting.
            InvalidParameterError: `to` is invalid. Also raised for a single queue on Apache
                RocketMQ before 5.0 while members are online, which that version does not support.
                Nothing took effect.

        Durability:
            On return, a majority of each affected broker group has committed the reset. Running
            members move shortly afterwards, and their commits from before the reset are ignored.
        """
        if not isinstance(to, int):
            to = one_of(ConsumeFrom, to, "to")
            if to is ConsumeFrom.TIMESTAMP:
                raise InvalidParameterError(
                    "invalid reset target TIMESTAMP: pass the time in ms since the epoch instead"
                )
            to = 0 if to is ConsumeFrom.EARLIEST else -1
        elif to < 0:
            raise InvalidParameterError(
                f"invalid reset time {to}: expected ms since the epoch, 0 or more"
            )
        return await self._resets.reset(group, topic, to, queue)

    async def move_offset(self, group: str, queue: MessageQueue, offset: int) -> int:
        """Reset a consumer group to an exact offset in one queue. See `reset_offsets`.

        Return the offset, which has another number if it predates a forced switch or a restore.
        """
        return (await self._resets.reset(group, queue.topic, 0, queue, offset)).get(queue, offset)

    async def clone_offsets(
        self, source: str, target: str, topic: str = "", *, offline: bool = True
    ) -> None:
        """Copy one consumer group's offsets to another consumer group.

        Pending retries and replayed dead letters stay with `source`.

        Args:
            source: The consumer group to copy from.
            target: The consumer group to reset, as `reset_offsets` would.
            topic: Copy only this topic. Defaults to every topic for which `source` has offsets.
            offline: Include topics to which no online member of `source` subscribes.
        """
        header = CloneGroupOffsetHeader(
            source_group=source, target_group=target, topic=topic, offline=offline
        )
        await self._change_on_leaders(RequestCode.CLONE_GROUP_OFFSET, header)

    async def consumer_connections(self, group: str) -> ConnectionList | None:
        """Return the online members of a consumer group, or None if there are none."""
        header = GetConsumerConnectionsHeader(consumer_group=group)
        for name in await self._broker_groups(None):
            try:
                response = await self._session.call_leader(
                    name, RequestCode.GET_CONSUMER_CONNECTION_LIST, header
                )
            except BrokerResponseError as error:
                if error.code not in (
                    ResponseCode.CONSUMER_NOT_ONLINE,
                    ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
                ):
                    raise
                continue
            return decode_connection_list(response.body)
        return None

    async def member_history(self, group: str) -> MemberHistory | None:
        """Return the recent joins and leaves of a consumer group's members, with how each left.

        Each replica keeps a group's last 200 events in memory. The result is from the leader that
        has the most, or None if the brokers are too old to record them.
        """
        header = BacklogHeader(group=group)
        responses = [
            await self._session.call_leader(name, RequestCode.GET_BACKLOG, header)
            for name in await self._broker_groups(None)
        ]
        return fullest(decode_backlog(each.body).member_history for each in responses)

    # --- messages -------------------------------------------------------------------------------

    async def message(self, message_id: str, topic: str | None = None) -> ReceivedMessage:
        """Return a message by its offset message id or its unique key.

        An offset message id encodes where the broker stored the message; a unique key is assigned
        by the producer. Both have the same format, so `message_id` is first tried as an offset
        message id. Lookup by unique key requires `topic`.

        Raises:
            NotFoundError: There is no such message. Nothing took effect.
            NotPermittedError: This user may not read the message. Nothing took effect.
            InvalidParameterError: `message_id` is malformed. Nothing took effect.
        """
        found = await self._find_by_offset_id(message_id)
        if found is not None:
            return found
        if topic:
            copies = await self.messages_by_key(topic, message_id, unique=True, count_max=1)
            if copies:
                return copies[0]
        raise NotFoundError(
            f"message {message_id} was not found"
            + ("" if topic else ("; a lookup by unique key also needs the topic"))
        )

    async def messages_by_key(
        self,
        topic: str,
        key: str,
        *,
        unique: bool = False,
        count_max: int = 64,
        begin_ms: int = 0,
        end_ms: int = 2**63 - 1,
    ) -> list[ReceivedMessage]:
        """Return the messages of a topic that have the given key, oldest first.

        Args:
            topic: The topic to search.
            key: One of the keys set by the producer, or the unique key.
            unique: Treat `key` as a unique key. Duplicates of a send share the unique key.
            count_max: Maximum number of messages from each broker group.
            begin_ms, end_ms: Range of store times to search, in ms since the epoch.
        """
        route = await self._session.route(topic, refresh=True)
        header = QueryMessageHeader(
            topic=topic,
            key=key,
            count_max=count_max,
            begin_timestamp_ms=begin_ms,
            end_timestamp_ms=end_ms,
            is_unique_key=unique,
        )
        found: list[ReceivedMessage] = []
        for name in sorted(route.groups):
            try:
                response = await self._session.call_leader(name, RequestCode.QUERY_MESSAGE, header)
            except BrokerResponseError as error:
                if error.code != ResponseCode.QUERY_NOT_FOUND:
                    raise
                continue
            found += decode_messages(response.body, name)
        # Some brokers index only the hash of a key, so filter out hash collisions.
        matching = [
            message
            for message in found
            if message.topic == topic
            and (message.unique_key == key if unique else key in message.keys)
        ]
        return sorted(matching, key=lambda message: message.store_timestamp_ms)

    async def find_dedup_id(self, topic: str, dedup_id: str) -> DedupRecord | None:
        """Return the record of a deduplication id, or None if a send with it would be stored.

        Raises:
            ConnectFailedError: The result is unknown, because a broker group did not respond.
                Nothing took effect.
        """
        validate_topic(topic)
        found = await self.duplicates(topic, search=check_dedup_id(dedup_id))
        if found.missing and not found.records:
            reasons = "; ".join(f"{name}: {why}" for name, why in found.missing.items())
            raise ConnectFailedError(
                f"it is unknown whether topic {topic} has the deduplication id {dedup_id} "
                f"({reasons})"
            )
        return next(iter(found.records), None)

    async def duplicates(self, topic: str = "", *, search: str = "") -> Duplicates:
        """Return the messages that were dropped for their deduplication id, and their numbers.

        Ids and keys need the permission Sub on their topic.

        Args:
            topic: The topic. Defaults to all that the user may see.
            search: A deduplication id, or the message id or a key of a dropped message.
        """
        return await query_duplicates(self._session, topic, search)

    async def _find_by_offset_id(self, message_id: str) -> ReceivedMessage | None:
        """Look up an offset message id on every replica that could have the message.

        The replica named in the id may be gone, but its peers store the same bytes at the same
        physical offset. A result counts only if its offset message id matches.

        Raises:
            NotPermittedError: The message may exist, but this user may not read it. Nothing took
                effect.
        """
        ip, port, offset = parse_offset_message_id(message_id)
        embedded = f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}"
        header = ViewMessageHeader(physical_offset=offset)
        error_to_raise: NotPermittedError | None = None
        failures: list[DLedgerError] = []  # one for each replica that is busy or did not respond
        groups = list((await self._session.cluster_info()).brokers.values())
        own = [data for data in groups if embedded in data.addresses.values()]
        for data in own or groups:
            addresses = sorted(data.addresses.values(), key=lambda name: (name != embedded, name))
            for address in addresses:
                try:
                    response = await self._view(data.broker_name, address, header)
                    message = decode_stored(
                        response.body, broker_name=data.broker_name, decompress=False
                    )
                except NotPermittedError as error:
                    error_to_raise = error
                    continue
                except DLedgerError as error:
                    logger.debug("cannot get a message: address=%s error=%r", address, error)
                    if classify_error(error).step in (Step.FIND_LEADER, Step.WAIT):
                        failures.append(error)
                    continue
                if message.offset_message_id == message_id.upper():
                    decompress_body(message)
                    return message
        if error_to_raise is not None:
            raise error_to_raise
        if failures and len(failures) == sum(len(data.addresses) for data in own or groups):
            raise failures[-1]  # the message may well exist
        return None

    async def _view(self, broker_name: str, address: str, header: ViewMessageHeader) -> Command:
        """Ask a replica for a message. During an election, one that lacks it cannot decide."""
        try:
            return await self._call_address(address, RequestCode.VIEW_MESSAGE_BY_ID, header)
        except BrokerResponseError as error:
            if classify_error(error).step is not Step.FIND_LEADER:
                raise
            # Apache RocketMQ reports a missing message as an error with an unknown outcome.
            if error.code == ResponseCode.SYSTEM_ERROR and (
                await BrokerVersions(self._session).software(broker_name) is not Software.DLEDGER
            ):
                raise NotFoundError(error.remark) from error
        return await self._session.call_leader(broker_name, RequestCode.VIEW_MESSAGE_BY_ID, header)

    # --- cluster and replicas -------------------------------------------------------------------

    async def cluster(self) -> ClusterInfo:
        """Return all broker groups with their replicas' addresses. Broker id 0 is the leader."""
        return await self._session.cluster_info()

    async def broker_runtime_info(self, address: str) -> dict[str, str]:
        """Return the runtime statistics of the replica at `address`, as strings by name."""
        response = await self._call_address(address, RequestCode.GET_BROKER_RUNTIME_INFO)
        return decode_kv_table(response.body)

    async def transfer_leader(self, broker_name: str, replica_id: str | None = None) -> str:
        """Transfer the leadership of a broker group to another replica.

        Args:
            broker_name: The broker group.
            replica_id: The new leader. Defaults to any replica whose log is up to date.

        Returns:
            The new leader's id, or an empty string if the old leader does not know it yet.
        """
        await self._broker_groups([broker_name])
        header = TransferLeaderHeader(replica_id=replica_id or "")
        response = await self._session.call_leader(broker_name, RequestCode.TRANSFER_LEADER, header)
        return response.header(TransferLeaderResponse).replica_id

    async def replicas(self, broker_name: str) -> GroupConfiguration:
        """Return the membership of a broker group, as reported by its leader."""
        await self._broker_groups([broker_name])
        response = await self._session.call_leader(broker_name, RequestCode.GET_REPLICAS)
        return decode_group_configuration(response.body)

    async def add_replica(
        self,
        broker_name: str,
        replica_id: str,
        address: str,
        raft_address: str,
        *,
        standby: bool = False,
    ) -> GroupConfiguration:
        """Add a replica to a broker group as a learner, which votes once it has caught up.

        The replica's data directory must be prepared for the incarnation in the returned
        membership. The `dledger` command does this.

        Args:
            broker_name: The broker group.
            replica_id: An id that no replica of the broker group has.
            address: The replica's address for clients.
            raft_address: The replica's address for other replicas.
            standby: Add a standby instead, which follows the log but does not vote.

        Returns:
            The new membership.

        Raises:
            BrokerResponseError: The leader refused the change. This also happens if an earlier
                attempt with an unknown outcome already made the change.
        """
        await self._broker_groups([broker_name])
        if standby:  # an older leader does not know this request, but would ignore the flag
            await self._session.call_leader(broker_name, RequestCode.GET_REPLICA_STATE)
        header = AddReplicaHeader(
            replica_id=replica_id,
            address=address,
            raft_address=raft_address,
            is_standby=standby or None,
        )
        response = await self._session.call_leader(broker_name, RequestCode.ADD_REPLICA, header)
        return decode_group_configuration(response.body)

    async def remove_replica(self, broker_name: str, replica_id: str) -> GroupConfiguration:
        """Remove a replica from a broker group permanently, and return the new membership.

        The replica's data cannot be reused. If the replica is the leader, it transfers leadership
        first.

        Raises:
            BrokerResponseError: As for `add_replica`.
        """
        await self._broker_groups([broker_name])
        header = RemoveReplicaHeader(replica_id=replica_id)
        try:
            response = await self._session.call_leader(
                broker_name, RequestCode.REMOVE_REPLICA, header
            )
        except BrokerResponseError as error:
            if error.definite or (found := await self.replicas(broker_name)).member(replica_id):
                raise
            return found  # an earlier attempt has removed it
        return decode_group_configuration(response.body)

    # --- requests -------------------------------------------------------------------------------

    async def _change_on_leaders(
        self, code: RequestCode, header: msgspec.Struct, groups: Iterable[str] | None = None
    ) -> None:
        """Send a request that changes state to the leaders of these broker groups, or of all."""
        call, on_unknown = self._session.call_leader, self._record_unknown_outcome
        await self._session.change_groups(
            lambda name: call(name, code, header, on_unknown_outcome=on_unknown), groups
        )

    def _record_unknown_outcome(self) -> None:
        """Record that an attempt at a change had an unknown outcome. A hook for subclasses."""

    async def _broker_groups(self, names: Sequence[str] | None) -> list[str]:
        if names is None:
            return await self._session.require_broker_names()
        known = await self._session.broker_names()
        unknown = sorted(set(names) - set(known))
        if unknown:
            raise InvalidParameterError(
                f"no nameserver knows a running broker group {', '.join(unknown)}; "
                f"known: {', '.join(known) or 'none'}"
            )
        return sorted(set(names))

    async def _call_address(
        self, address: str, code: RequestCode, header: ViewMessageHeader | None = None
    ) -> Command:
        response = await self._session.remoting.request(address, code, header)
        if response.code != ResponseCode.SUCCESS:
            raise response_error(response, address)
        return response
