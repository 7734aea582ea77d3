"""The asyncio admin client."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from typing import ClassVar

import msgspec

from dledger.client.admin.backlogs import Waiting
from dledger.client.admin.consumer_groups import group_config
from dledger.client.admin.dead_letters import DeadLetters
from dledger.client.admin.inspector import Inspector
from dledger.client.admin.message_actions import Interventions
from dledger.client.admin.offset_resets import OffsetResets
from dledger.client.admin.topics import route_has_queues
from dledger.client.admin.topology import Topology
from dledger.client.admin.users import Users
from dledger.client.cluster.fan_out import everywhere
from dledger.client.cluster.session import ClientSession
from dledger.client.config import AdminConfig, nameserver_addresses, one_of
from dledger.client.consumer.decompression import decode_messages, open_body
from dledger.client.consumer.offsets import Offsets
from dledger.client.credentials import client_credentials
from dledger.client.results import QueueBounds, QueueProgress, TopicDescription
from dledger.clock import Clock, SystemClock
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import (
    BrokerResponseError,
    DLedgerError,
    InvalidParameterError,
    NotFoundError,
    NotPermittedError,
    RouteNotFoundError,
    TopicNotFoundError,
)
from dledger.message import (
    ReceivedMessage,
    decode_stored,
    parse_offset_message_id,
    validate_group,
    validate_topic,
)
from dledger.model import ConsumeFrom, GroupConfig, MessageQueue, TopicConfig
from dledger.remoting.admin_headers import CloneGroupOffsetHeader, topic_header
from dledger.remoting.bodies import (
    ClusterInfo,
    ConnectionList,
    decode_connection_list,
    decode_consume_stats,
    decode_group_list,
    decode_group_table,
    decode_kv_table,
    decode_topic_config,
    decode_topic_list,
    decode_topic_table,
    encode_group_config,
)
from dledger.remoting.bodies.membership import GroupConfiguration, decode_group_configuration
from dledger.remoting.commands import Command
from dledger.remoting.errors import response_error
from dledger.remoting.headers import (
    AddReplicaHeader,
    DeleteGroupHeader,
    DeleteTopicHeader,
    GetConsumerConnectionsHeader,
    GetConsumeStatsHeader,
    GetTopicConfigHeader,
    QueryMessageHeader,
    QueryTopicConsumersHeader,
    RemoveReplicaHeader,
    TransferLeaderHeader,
    TransferLeaderResponse,
    ViewMessageHeader,
)
from dledger.remoting.nameserver_headers import DeleteTopicInNameserverHeader
from dledger.runtime.lifecycle import AsyncLifetime
from dledger.tls.config import TlsConfig, client_tls

_QUEUE_COUNT_FIELDS = ("read_queue_count", "write_queue_count")
_VISIBLE_TIMEOUT_S = 5.0  # how long to wait for a new topic to appear in the nameservers


class AsyncAdmin(AsyncLifetime):
    """Administers a cluster.

    Every method raises `BrokerResponseError` when a server refuses (its `definite` says whether
    anything may have happened), and `ConnectFailedError`, `ConnectionLostError` or
    `RequestTimeoutError` when none answers in time. Changes are repeated until they are
    confirmed: they may be made twice without harm. `PartlyDoneError` says that some broker groups
    made one and others did not.

    Concurrency:
        Methods belong to the loop that `start` ran on.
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
        """Checks the arguments; connects to nothing. See `AsyncProducer`."""
        self.config = config or AdminConfig()
        self._session = self._session_type(
            self.config.session,
            nameserver_addresses(nameserver),
            clock or SystemClock(),
            tls=client_tls(tls),
            credentials=client_credentials(access_key, secret_key),
        )
        self._offsets = Offsets(self._session)
        self._resets = OffsetResets(self._session, self._offsets)

    async def start(self) -> None:
        """Makes the client ready."""
        await self._session.start()

    async def close(self) -> None:
        """Disconnects. A second call does nothing."""
        await self._session.close()

    # --- helper objects -------------------------------------------------------------------------

    def dead_letters(self) -> DeadLetters:
        """Returns what looks at dead letters and replays them."""
        return DeadLetters(self._session)

    def topology(self) -> Topology:
        """Returns what extends topics to a new broker group, and makes order topics."""
        return Topology(self._session)

    def inspector(self) -> Inspector:
        """Returns what explains messages and changes attributes."""
        return Inspector(self._session, self)

    def interventions(self) -> Interventions:
        """Returns what retries, skips and gives up single messages."""
        return Interventions(self._session, self, self._resets)

    def waiting(self) -> Waiting:
        """Returns what tells why messages are not consumed."""
        return Waiting(self._session, self)

    def users(self) -> Users:
        """Returns what manages users and what they may do."""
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
    ) -> None:
        """Creates a topic, or changes what is given of an existing one and nothing else.

        Args:
            name: The topic.
            queue_count: Queues to write and read, in each broker group; 4 for a new topic. A queue
                that goes away is written no more, and read until every group has consumed it.
            permission: 2 write, 4 read, 6 both; 6 for a new topic.
            broker_names: Groups to create it in; by default all.
            wait_visible: Return only when a nameserver shows it in all these groups, so that a
                send finds every queue; after 5 s in any case.

        Durability:
            On return the topic is committed by a majority of each group.
        """
        validate_topic(name)
        groups = await self._broker_groups(broker_names)
        known = await self._topic_configs(name, groups)
        model = next(iter(known.values()), TopicConfig(name=name))
        given = {
            **({} if queue_count is None else dict.fromkeys(_QUEUE_COUNT_FIELDS, queue_count)),
            **({} if permission is None else {"permission": permission}),
        }
        configs = {
            group: msgspec.structs.replace(known.get(group, model), **given) for group in groups
        }

        async def create(group: str) -> None:
            if given or group not in known:
                await self._session.call_leader(
                    group, RequestCode.UPDATE_AND_CREATE_TOPIC, topic_header(configs[group])
                )

        await everywhere(groups, create)
        if wait_visible:
            await self._wait_visible(name, configs)

    async def update_topic(self, config: TopicConfig) -> None:
        """Changes all settings of a topic, in all broker groups that have it."""
        groups = await self.topic(config.name)
        await self._change_on_leaders(
            groups, RequestCode.UPDATE_AND_CREATE_TOPIC, topic_header(config)
        )

    async def delete_topic(self, name: str) -> None:
        """Deletes a topic with its messages, everywhere. Deleting none is no error."""

        async def delete(group: str) -> None:
            try:
                await self._session.call_leader(
                    group, RequestCode.DELETE_TOPIC_IN_BROKER, DeleteTopicHeader(topic=name)
                )
            except BrokerResponseError as error:
                if error.code != ResponseCode.TOPIC_NOT_EXIST:
                    raise

        await everywhere(await self._broker_groups(None), delete)
        header = DeleteTopicInNameserverHeader(topic=name)
        try:
            await self._session.every_nameserver(RequestCode.DELETE_TOPIC_IN_NAMESRV, header)
        except BrokerResponseError as error:
            # Only the cluster's own user may; for others the brokers tell them, a little later.
            if error.code != ResponseCode.NO_PERMISSION:
                raise
        self._session.routes.forget(name)

    async def topics(self) -> list[str]:
        """Returns the names of all topics a nameserver knows, sorted."""
        response = await self._session.ask_nameserver(
            RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER
        )
        return sorted(decode_topic_list(response.body).topics)

    async def topic(self, name: str) -> dict[str, TopicConfig]:
        """Returns a topic's settings by broker group.

        Raises:
            TopicNotFoundError: (definite) No group has it.
        """
        found = await self._topic_configs(name, await self._broker_groups(None))
        if not found:
            raise TopicNotFoundError(f"no broker has topic {name}")
        return found

    async def describe_topics(self) -> list[TopicDescription]:
        """Returns all topics of all groups, by name and group."""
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
        """Returns a topic's readable queues, sorted.

        Raises:
            RouteNotFoundError: (definite) No nameserver knows the topic.
        """
        route = await self._session.route(topic, refresh=True)
        return list(route.subscribe_queues)

    async def bounds(self, topic: str) -> list[QueueBounds]:
        """Returns the offsets each readable queue of a topic holds."""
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

    async def _topic_configs(self, name: str, groups: Sequence[str]) -> dict[str, TopicConfig]:
        """Returns a topic's settings in those broker groups that have it."""
        found: dict[str, TopicConfig] = {}
        for group in groups:
            try:
                response = await self._session.call_leader(
                    group, RequestCode.GET_TOPIC_CONFIG, GetTopicConfigHeader(topic=name)
                )
            except BrokerResponseError as error:
                if error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:  # before 5.0
                    config = (await Topology(self._session).topics(group)).get(name)
                    found.update({} if config is None else {group: config})
                elif error.code != ResponseCode.TOPIC_NOT_EXIST:
                    raise
                continue
            found[group] = decode_topic_config(response.body)
        return found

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
        """Returns the offset of the oldest message held."""
        return await self._offsets.minimum(queue)

    async def offset_max(self, queue: MessageQueue) -> int:
        """Returns the offset of the next message to come."""
        return await self._offsets.maximum(queue)

    async def offset_at(self, queue: MessageQueue, timestamp_ms: int) -> int:
        """Returns the offset of the first message stored at or after a time."""
        return await self._offsets.at_time(queue, timestamp_ms)

    async def committed(self, group: str, queue: MessageQueue) -> int | None:
        """Returns a group's committed offset of a queue; `None` if there is none."""
        return await self._offsets.committed(group, queue)

    async def set_committed(self, group: str, queue: MessageQueue, offset: int) -> None:
        """Sets a group's committed offset. Members that are running may overwrite it."""
        await self._offsets.commit(group, queue, offset)

    # --- consumer groups ------------------------------------------------------------------------

    async def create_group(self, config: GroupConfig) -> None:
        """Creates a consumer group or changes an existing one, in all broker groups.

        A group keeps its attributes, such as quotas, if none are given.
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

        await everywhere(await self._broker_groups(None), put)

    async def delete_group(self, name: str, *, clean_offsets: bool = True) -> None:
        """Deletes a consumer group, with its committed offsets if so wished."""
        header = DeleteGroupHeader(group=name, clean_offset=clean_offsets)
        await self._change_on_leaders(
            await self._broker_groups(None), RequestCode.DELETE_SUBSCRIPTION_GROUP, header
        )

    async def groups(self) -> list[GroupConfig]:
        """Returns all consumer groups, by name."""
        found: dict[str, GroupConfig] = {}
        for group in await self._broker_groups(None):
            response = await self._session.call_leader(
                group, RequestCode.GET_ALL_SUBSCRIPTION_GROUP_CONFIG
            )
            found.update(decode_group_table(response.body).groups)
        return [found[name] for name in sorted(found)]

    async def topic_consumers(self, topic: str) -> list[str]:
        """Returns the names of groups that consume a topic, sorted."""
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
        """Returns how far a consumer group has come in each queue it has offsets for."""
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
        """Moves a consumer group in all queues of a topic, or in one; members follow by themselves.

        Args:
            group: The group; none of its members need be online.
            topic: The topic.
            to: `EARLIEST`, `LATEST`, or a time in ms since the epoch: the first message stored at
                or after it.
            queue: Only this queue.

        Returns:
            The next offset to consume, by queue.

        Raises:
            BrokerResponseError: No such topic or queue, or a group that broadcasts.
            InvalidParameterError: (definite) One queue of a group with members online, at an Apache
                RocketMQ before 5.0, which cannot do that.

        Durability:
            On return the move is committed by a majority of each broker group concerned; members
            that run follow within moments, and what they commit from before is ignored.
        """
        if not isinstance(to, int):
            to = one_of(ConsumeFrom, to, "to")
            if to is ConsumeFrom.TIMESTAMP:
                raise InvalidParameterError("give the time itself")
            to = 0 if to is ConsumeFrom.EARLIEST else -1
        elif to < 0:
            raise InvalidParameterError(f"{to} is not a time")
        return await self._resets.reset(group, topic, to, queue)

    async def move_offset(self, group: str, queue: MessageQueue, offset: int) -> None:
        """Moves a consumer group to an offset of one queue. Otherwise as `reset_offsets`."""
        await self._resets.reset(group, queue.topic, 0, queue, offset)

    async def clone_offsets(
        self, source: str, target: str, topic: str = "", *, offline: bool = True
    ) -> None:
        """Moves a consumer group to where another one is.

        Args:
            source: The group to look at.
            target: The group to move, as by `reset_offsets`.
            topic: Only this topic; by default all that the source has offsets of.
            offline: Also topics that the source's members online do not subscribe to.
        """
        header = CloneGroupOffsetHeader(
            source_group=source, target_group=target, topic=topic, offline=offline
        )
        await self._change_on_leaders(
            await self._broker_groups(None), RequestCode.CLONE_GROUP_OFFSET, header
        )

    async def consumer_connections(self, group: str) -> ConnectionList | None:
        """Returns the members of a consumer group that are online; `None` if there are none."""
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

    # --- messages -------------------------------------------------------------------------------

    async def message(self, message_id: str, topic: str | None = None) -> ReceivedMessage:
        """Returns one message by either of its ids.

        The two kinds look alike: an offset message id is tried first; a unique key needs the
        topic.

        Raises:
            NotFoundError: (definite) There is no such message.
            NotPermittedError: (definite) This user may not read it.
            InvalidParameterError: (definite) Not an id.
        """
        found = await self._find_by_offset_id(message_id)
        if found is not None:
            return found
        if topic:
            copies = await self.messages_by_key(topic, message_id, unique=True, count_max=1)
            if copies:
                return copies[0]
        raise NotFoundError(
            f"no message {message_id}" + ("" if topic else "; a unique key needs its topic")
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
        """Returns messages of a topic that have a key, oldest first.

        Args:
            topic: The topic.
            key: One of the keys given when sending, or the unique key.
            unique: `key` is a unique key; duplicates of a send share it.
            count_max: At most so many of each broker group.
            begin_ms, end_ms: Only those stored in this time.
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
        # Index entries are hashes at some brokers: only the message itself tells.
        matching = [
            message
            for message in found
            if message.topic == topic
            and (message.unique_key == key if unique else key in message.keys)
        ]
        return sorted(matching, key=lambda message: message.store_timestamp_ms)

    async def _find_by_offset_id(self, message_id: str) -> ReceivedMessage | None:
        """Looks for an offset message id at the replicas that could hold it.

        The replica that stored the message may be gone; its peers hold the same bytes at the same
        place. An answer counts only if the message found has this very id.

        Raises:
            NotPermittedError: (definite) It may be there, but this user may not read it.
        """
        ip, port, offset = parse_offset_message_id(message_id)
        embedded = f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}"
        header = ViewMessageHeader(physical_offset=offset)
        refusal: NotPermittedError | None = None
        groups = list((await self._session.cluster_info()).brokers.values())
        own = [data for data in groups if embedded in data.addresses.values()]
        for data in own or groups:
            addresses = sorted(data.addresses.values(), key=lambda name: (name != embedded, name))
            for address in addresses:
                try:
                    response = await self._call_address(
                        address, RequestCode.VIEW_MESSAGE_BY_ID, header
                    )
                    message = decode_stored(
                        response.body, broker_name=data.broker_name, decompress=False
                    )
                except NotPermittedError as error:
                    refusal = error
                    continue
                except DLedgerError:
                    continue
                if message.offset_message_id == message_id.upper():
                    open_body(message)
                    return message
        if refusal is not None:
            raise refusal
        return None

    # --- cluster and replicas -------------------------------------------------------------------

    async def cluster(self) -> ClusterInfo:
        """Returns all broker groups with their addresses; id 0 is the leader."""
        return await self._session.cluster_info()

    async def broker_runtime_info(self, address: str) -> dict[str, str]:
        """Returns what one replica says of itself, as text by name."""
        response = await self._call_address(address, RequestCode.GET_BROKER_RUNTIME_INFO)
        return decode_kv_table(response.body)

    async def transfer_leader(self, broker_name: str, replica_id: str | None = None) -> str:
        """Hands the leadership of a broker group to one of its replicas.

        Args:
            broker_name: The group.
            replica_id: The replica; by default any that has the whole log.

        Returns:
            The replica that leads now; empty if the old leader does not know it yet.
        """
        await self._broker_groups([broker_name])
        header = TransferLeaderHeader(replica_id=replica_id or "")
        answer = await self._session.call_leader(broker_name, RequestCode.TRANSFER_LEADER, header)
        return answer.header(TransferLeaderResponse).replica_id

    async def replicas(self, broker_name: str) -> GroupConfiguration:
        """Returns who belongs to a broker group, as its leader says."""
        await self._broker_groups([broker_name])
        answer = await self._session.call_leader(broker_name, RequestCode.GET_REPLICAS)
        return decode_group_configuration(answer.body)

    async def add_replica(
        self, broker_name: str, replica_id: str, address: str, raft_address: str
    ) -> GroupConfiguration:
        """Adds a replica to a broker group: as a learner, which becomes a voter by itself.

        Its data directory must have been prepared for the incarnation that the answer gives it;
        the command line does that.

        Args:
            broker_name: The group.
            replica_id: A name that no replica of the group has.
            address: Where clients will reach it.
            raft_address: Where the other replicas will reach it.

        Returns:
            Who belongs to the group now.

        Raises:
            BrokerResponseError: Refused; nothing has changed. So also if an attempt before, of
                unknown outcome, has done it.
        """
        await self._broker_groups([broker_name])
        header = AddReplicaHeader(replica_id=replica_id, address=address, raft_address=raft_address)
        answer = await self._session.call_leader(broker_name, RequestCode.ADD_REPLICA, header)
        return decode_group_configuration(answer.body)

    async def remove_replica(self, broker_name: str, replica_id: str) -> GroupConfiguration:
        """Removes a replica from a broker group, for good: its data is of no use any more.

        A leader hands the leadership over first.

        Returns, raises: as `add_replica`.
        """
        await self._broker_groups([broker_name])
        header = RemoveReplicaHeader(replica_id=replica_id)
        answer = await self._session.call_leader(broker_name, RequestCode.REMOVE_REPLICA, header)
        return decode_group_configuration(answer.body)

    # --- requests -------------------------------------------------------------------------------

    async def _change_on_leaders(
        self,
        groups: Iterable[str],
        code: RequestCode,
        header: msgspec.Struct | None,
        body: bytes = b"",
    ) -> None:
        """Asks the leaders of broker groups for a change.

        Raises:
            PartlyDoneError, DLedgerError: As `everywhere`.
        """
        call, doubt = self._session.call_leader, self._note_doubt
        await everywhere(groups, lambda name: call(name, code, header, body, on_doubt=doubt))

    def _note_doubt(self) -> None:
        """For subclasses: an attempt of `_change_on_leaders` may have had an effect, and was not answered."""

    async def _broker_groups(self, names: Sequence[str] | None) -> list[str]:
        known = await self._session.broker_names()
        if names is None:
            if not known:
                raise RouteNotFoundError("no nameserver knows a broker")
            return known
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
