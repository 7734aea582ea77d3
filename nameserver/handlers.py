"""The nameserver's request handlers, for brokers, clients and admin tools.

The handlers translate between wire formats and the route table. They run on the event loop and
block only to write a changed key-value table to disk before responding.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import zlib
from collections.abc import Callable, Mapping, Sequence

from dledger.clock import Clock
from dledger.codes import (
    EXT_CERTIFICATE_DAYS,
    EXT_GENERATIONS,
    EXT_NO_BROKERS,
    EXT_ORIGIN,
    EXT_RETIRED,
    EXT_VERSION,
    LANGUAGE,
    RequestCode,
    ResponseCode,
)
from dledger.errors import (
    DLedgerError,
    InvalidParameterError,
    PermissionDeniedError,
    TopicNotFoundError,
)
from dledger.group_origin import GroupOrigin, decode_origin, encode_generations, encode_origin
from dledger.model import TopicConfig
from dledger.remoting import nameserver_headers as headers
from dledger.remoting.bodies import config_tables
from dledger.remoting.bodies.lists import encode_topic_list
from dledger.remoting.bodies.registration import decode_register_broker
from dledger.remoting.bodies.routes import (
    BrokerData,
    ClusterInfo,
    QueueData,
    TopicRouteData,
    decode_topic_route,
    encode_broker_member_group,
    encode_cluster_info,
    encode_topic_route,
)
from dledger.remoting.commands import Command
from dledger.remoting.headers import to_ext
from dledger.remoting.server import Connection
from dledger.version import VERSION
from nameserver.authorizer import Authorizer, UndecidedError
from nameserver.kv_handlers import DONE, KeyValueHandlers, Reply
from nameserver.kv_store import KeyValueFile
from nameserver.read_access import UNRESTRICTED, principal_of
from nameserver.route_records import (
    LEADER_ID,
    DataVersion,
    FormerGenerationError,
    GroupRoute,
    Member,
    Registration,
)
from nameserver.route_table import RouteTable, address_is_valid

logger = logging.getLogger(__name__)

_LOOKUPS = (
    RequestCode.GET_ROUTEINFO_BY_TOPIC,
    RequestCode.GET_BROKER_CLUSTER_INFO,
    RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER,
)
NAME_LENGTH_MAX = 255


class BodyChecksumError(DLedgerError):
    """A registration's body does not match its checksum, and was refused."""

    definite = True
    response_code = ResponseCode.SYSTEM_ERROR


def check_name(field: str, name: str) -> None:
    """Raise `InvalidParameterError` if `name` is empty, too long or not printable."""
    if not name or len(name) > NAME_LENGTH_MAX or not name.isprintable():
        raise InvalidParameterError(
            f"{field} must have 1 to {NAME_LENGTH_MAX} printable characters"
        )


def check_address(address: str) -> None:
    """Raise `InvalidParameterError` unless `address` is a valid host:port."""
    if not address_is_valid(address):
        raise InvalidParameterError(f"brokerAddr must be host:port, not {address[:80]!r}")


def to_version(version: config_tables.DataVersion) -> DataVersion:
    """Convert a data version from the wire format to the route table's type."""
    return DataVersion(
        state_version=version.state_version,
        timestamp_ms=version.timestamp_ms,
        counter=version.counter,
    )


def broker_data(group: GroupRoute) -> BrokerData:
    """Convert a broker group to the wire format."""
    return BrokerData(
        cluster=group.cluster, broker_name=group.broker_name, addresses=dict(group.addresses)
    )


def _generations_ext(command: Command, groups: Sequence[GroupRoute]) -> dict[str, str] | None:
    """Return the header field by which dledger's clients recognize outdated routes."""
    if command.language != LANGUAGE:
        return None
    return {EXT_GENERATIONS: encode_generations({it.broker_name: it.generation for it in groups})}


def topic_configs(topic: str, queues: Sequence[QueueData]) -> dict[str, TopicConfig]:
    """Convert a route's queue data to topic settings, indexed by broker name."""
    return {
        queue.broker_name: TopicConfig(
            name=topic,
            read_queue_count=queue.read_queue_count,
            write_queue_count=queue.write_queue_count,
            permission=queue.permission,
            topic_flags=queue.topic_flags,
        )
        for queue in queues
    }


# Time for a new user or permission to reach the nameserver. A denial is rechecked after it.
USER_SYNC_GRACE_S = 0.2
_CRC_MASK = 0x7FFF_FFFF


class NameserverHandlers:
    """The request dispatcher, which owns the route table and the key-value table."""

    def __init__(
        self,
        routes: RouteTable,
        clock: Clock,
        *,
        key_values: KeyValueFile | None = None,
        settings: Mapping[str, str] | None = None,
        authorizer: Authorizer | None = None,
        certificate_days: Callable[[], int | None] = lambda: None,
    ) -> None:
        """Load the key-value table and register the handlers.

        Args:
            routes: The route table, normally empty.
            clock: Supplies monotonic time for expiry.
            key_values: The key-value file, or `None` to keep the table in memory only.
            settings: The settings that GET_NAMESERVER_CONFIG returns.
            authorizer: The authorizer, or `None` to allow all requests.
            certificate_days: Returns the days until the certificate expires, if there is one.
        """
        self._routes = routes
        self._clock = clock
        self._key_values = KeyValueHandlers(key_values, authorizer, clock)
        self._settings = dict(settings or {})
        self._authorizer = authorizer
        self._certificate_days = certificate_days
        self._leaders: dict[str, Connection] = {}  # of dledger's broker groups, by name
        routes.remember_wiped(self._key_values.write_wiped)
        self._handlers: dict[int, Callable[[Connection, Command], Reply]] = {
            RequestCode.AUTHENTICATE: self._log_in,
            RequestCode.REGISTER_BROKER: self._register,
            RequestCode.UNREGISTER_BROKER: self._unregister,
            RequestCode.BROKER_HEARTBEAT: self._heartbeat,
            RequestCode.QUERY_DATA_VERSION: self._query_data_version,
            RequestCode.PUT_USERS: self._put_users,
            RequestCode.GET_ROUTEINFO_BY_TOPIC: self._route,
            RequestCode.GET_BROKER_CLUSTER_INFO: self._cluster_info,
            RequestCode.GET_BROKER_MEMBER_GROUP: self._member_group,
            RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER: self._all_topics,
            RequestCode.GET_TOPICS_BY_CLUSTER: self._topics_by_cluster,
            RequestCode.GET_SYSTEM_TOPIC_LIST_FROM_NAMESERVER: self._system_topics,
            RequestCode.DELETE_TOPIC_IN_NAMESRV: self._delete_topic,
            RequestCode.REGISTER_TOPIC_IN_NAMESRV: self._put_topic,
            RequestCode.WIPE_WRITE_PERM_OF_BROKER: self._wipe_write,
            RequestCode.ADD_WRITE_PERM_OF_BROKER: self._add_write,
            RequestCode.PUT_KV_CONFIG: self._key_values.put,
            RequestCode.GET_KV_CONFIG: self._key_values.get,
            RequestCode.DELETE_KV_CONFIG: self._key_values.delete,
            RequestCode.GET_KVLIST_BY_NAMESPACE: self._key_values.list_namespace,
            RequestCode.GET_NAMESERVER_CONFIG: self._get_settings,
            RequestCode.UPDATE_NAMESERVER_CONFIG: self._update_settings,
        }

    # --- server interface -----------------------------------------------------------------------

    def handle(self, connection: Connection, command: Command) -> None:
        """Handle a request.

        If a user is denied, check once more after a short delay, in case a broker is about to send
        updated permissions.
        """
        try:
            self._respond(connection, command)
        except UndecidedError:
            loop = asyncio.get_running_loop()
            loop.call_later(USER_SYNC_GRACE_S, self._respond_finally, connection, command)

    def _respond_finally(self, connection: Connection, command: Command) -> None:
        if self._authorizer is not None:
            with self._authorizer.deciding():
                self._respond(connection, command)

    def _respond(self, connection: Connection, command: Command) -> None:
        handler = self._handlers.get(command.code)
        if handler is None:
            connection.reply(
                command,
                ResponseCode.REQUEST_CODE_NOT_SUPPORTED,
                remark=f" request type {command.code} not supported",
            )
            return
        try:
            if self._authorizer is not None:
                command.principal = self._authorizer.check(connection, command)
            ext, body = handler(connection, command)
        except UndecidedError:
            raise
        except FormerGenerationError as error:
            connection.reply(
                command, ResponseCode.SYSTEM_ERROR, {EXT_ORIGIN: error.origin}, str(error)
            )
            return
        except TopicNotFoundError as error:
            connection.reply_error(command, error, self._no_brokers_ext(command))
            return
        except DLedgerError as error:
            connection.reply_error(command, error)
            return
        if added := self._no_brokers_ext(command) | self._status_ext(command):
            ext = {**(ext or {}), **added}
        connection.reply(command, ResponseCode.SUCCESS, ext=ext, body=body)

    def _no_brokers_ext(self, command: Command) -> dict[str, object]:
        """Return the field that makes dledger's clients prefer a nameserver with registrations."""
        is_lookup = command.code in _LOOKUPS and command.language == LANGUAGE
        return {EXT_NO_BROKERS: "1"} if is_lookup and self._routes.is_empty else {}

    def _status_ext(self, command: Command) -> dict[str, object]:
        """Return the fields for health checks, and for the metrics that the replicas export."""
        if command.code != RequestCode.REGISTER_BROKER and EXT_VERSION not in command.ext:
            return {}
        days = self._certificate_days()
        return {EXT_VERSION: VERSION, EXT_CERTIFICATE_DAYS: "" if days is None else days}

    def connection_lost(self, connection: Connection) -> None:
        """Remove the replicas that were registered on a closed connection."""
        lost = self._routes.connection_lost(connection.id)
        for name in [name for name, leader in self._leaders.items() if leader is connection]:
            del self._leaders[name]
        self._removed(lost, "connection lost")

    def expire(self) -> None:
        """Remove the replicas whose registration has expired. Call every few seconds."""
        self._removed(self._routes.expire(self._now_ms()), "silent for too long")

    def _log_in(self, connection: Connection, command: Command) -> Reply:
        """Handle AUTHENTICATE. Without an authorizer, return an empty response."""
        return (
            None if self._authorizer is None else self._authorizer.log_in(connection, command)
        ), b""

    # --- brokers --------------------------------------------------------------------------------

    def _register(self, connection: Connection, command: Command) -> Reply:
        header = command.header(headers.RegisterBrokerHeader)
        check_name("brokerName", header.broker_name)
        check_name("clusterName", header.cluster_name)
        check_address(header.broker_address)
        if header.broker_id < LEADER_ID:
            raise InvalidParameterError(f"brokerId must be at least 0, not {header.broker_id}")
        if header.shared_address:
            check_address(header.shared_address)
        if header.term < 0:
            raise InvalidParameterError(f"dlTerm must be at least 0, not {header.term}")
        if header.body_crc32 and header.body_crc32 != zlib.crc32(command.body) & _CRC_MASK:
            raise BodyChecksumError(
                "bodyCrc32 does not match the body of the broker's registration; register again"
            )
        body = decode_register_broker(command.body, compressed=header.compressed)
        origin = decode_origin(header.origin)
        known = self._key_values.origin(header.broker_name)
        if known.is_ahead_of(origin or GroupOrigin()):
            raise FormerGenerationError(header.broker_name, encode_origin(known))
        generation = (origin or GroupOrigin()).generation
        outcome = self._routes.register(
            Registration(
                cluster=header.cluster_name,
                broker_name=header.broker_name,
                broker_id=header.broker_id,
                address=header.broker_address,
                ha_address=header.ha_server_address,
                term=header.term,
                generation=generation,
                shared_address=header.shared_address,
                incarnation=header.incarnation,
                number=header.number,
                connection_id=connection.id,
                expiry_ms=header.heartbeat_timeout_ms,
                topics=body.topics,
                data_version=to_version(body.data_version),
                since=None if body.since is None else to_version(body.since),
                removed=body.removed,
            ),
            self._now_ms(),
        )
        if header.broker_id == LEADER_ID and generation > known.generation:
            self._dismiss_leader(header.broker_name, connection)
        tombstone = self._remember_group(header, origin)
        if header.broker_id == LEADER_ID and header.incarnation:
            self._leaders[header.broker_name] = connection
        if outcome.is_new_member or outcome.is_new_leader:
            logger.info(
                "broker registered: broker_name=%s broker_id=%d address=%s term=%d",
                header.broker_name,
                header.broker_id,
                header.broker_address,
                header.term,
            )
        response = headers.RegisterBrokerResponse(takes_changes=True, tombstone=tombstone)
        if self._authorizer is not None:
            leads = header.broker_id == LEADER_ID
            response.knows_users = self._authorizer.registered(
                header.broker_name, has_users=header.has_users, leads=leads
            )
        if header.broker_id != LEADER_ID:
            response.master_address = outcome.leader_address
            response.ha_server_address = outcome.leader_ha_address
        return to_ext(response), self._key_values.order_topics()

    def _dismiss_leader(self, broker_name: str, successor: Connection) -> None:
        """Disconnect a former generation's leader, which then registers at once and is refused."""
        if (former := self._leaders.get(broker_name, successor)) is not successor:
            former.close()

    def _remember_group(
        self, header: headers.RegisterBrokerHeader, origin: GroupOrigin | None
    ) -> str | None:
        """Store a broker group's name, generation and fence, and return its tombstone."""
        name, key_values, fence_id = header.broker_name, self._key_values, str(header.fence_id)
        tombstone = fence_id if header.is_fenced else key_values.tombstone(name)
        if header.is_fenced is False and tombstone == fence_id:
            tombstone = None
        is_fenced, was_fenced = tombstone is not None, key_values.is_fenced(name)
        if is_fenced != was_fenced:
            self._routes.set_write_wiped(name, is_fenced)
        if is_fenced and not was_fenced:
            logger.warning(
                "a forgotten broker group has registered; it gets no sends until "
                "`dledger broker-group add`: broker_name=%s",
                name,
            )
        origin = origin if header.broker_id == LEADER_ID else None
        key_values.remember_group(name, header.cluster_name, tombstone, header.is_retired, origin)
        return tombstone

    def _unregister(self, connection: Connection, command: Command) -> Reply:
        header = command.header(headers.UnregisterBrokerHeader)
        if self._routes.unregister(
            header.broker_name, header.broker_id, header.broker_address, header.incarnation
        ):
            self._forget_users()
            logger.info(
                "broker unregistered: broker_name=%s broker_id=%d address=%s",
                header.broker_name,
                header.broker_id,
                header.broker_address,
            )
        return DONE

    def _heartbeat(self, connection: Connection, command: Command) -> Reply:
        header = command.header(headers.BrokerHeartbeatHeader)
        self._routes.heartbeat(
            header.broker_name, header.broker_address, connection.id, self._now_ms()
        )
        return DONE

    def _query_data_version(self, connection: Connection, command: Command) -> Reply:
        header = command.header(headers.QueryDataVersionHeader)
        requested = to_version(config_tables.decode_data_version(command.body or b"{}"))
        known = self._routes.data_version(header.broker_name, header.broker_address)
        self._routes.heartbeat(
            header.broker_name, header.broker_address, connection.id, self._now_ms()
        )
        ext = to_ext(headers.QueryDataVersionResponse(changed=known != requested))
        if known is None:
            return ext, b""
        return ext, config_tables.encode_data_version(
            config_tables.DataVersion(
                counter=known.counter,
                state_version=known.state_version,
                timestamp_ms=known.timestamp_ms,
            )
        )

    def _put_users(self, connection: Connection, command: Command) -> Reply:
        header = command.header(headers.PutUsersHeader)
        group = self._routes.group(header.broker_name)
        # A delayed user list from an abandoned connection would undo newer changes.
        if group is None or not self._routes.is_current_connection(
            header.broker_name, header.broker_address, connection.id
        ):
            raise InvalidParameterError(
                f"broker {header.broker_address} must register on this connection before "
                "sending its users"
            )
        if self._authorizer is not None:
            leads = group.addresses.get(LEADER_ID) == header.broker_address
            self._authorizer.put_users(header.broker_name, command.body, leads=leads)
        return DONE

    # --- routes ---------------------------------------------------------------------------------

    def _route(self, connection: Connection, command: Command) -> Reply:
        header = command.header(headers.GetRouteHeader)
        topic = header.topic
        try:
            route = self._routes.route(topic, own_addresses=header.own_addresses)
        except TopicNotFoundError:
            self._visible_groups(connection, command, topic, ())
            raise
        groups = self._visible_groups(connection, command, topic, route.groups)
        if not groups:
            raise TopicNotFoundError(f"No topic route info in name server for the topic: {topic}")
        names = {group.broker_name for group in groups}
        order = self._key_values.order_of(topic)
        return _generations_ext(command, groups), encode_topic_route(
            TopicRouteData(
                broker_datas=[broker_data(group) for group in groups],
                queue_datas=[
                    QueueData(
                        broker_name=name,
                        read_queue_count=config.read_queue_count,
                        write_queue_count=config.write_queue_count,
                        permission=int(config.permission),
                        topic_flags=config.topic_flags,
                        # Only dledger's own clients ask for own addresses.
                        has_priorities=config.has_priorities if header.own_addresses else None,
                    )
                    for name, config in route.topics.items()
                    if name in names
                ],
                order_topic_conf=order,
            )
        )

    def _visible_groups(
        self, connection: Connection, command: Command, topic: str, groups: Sequence[GroupRoute]
    ) -> Sequence[GroupRoute]:
        """Return the broker groups in which the request's principal may see a topic.

        Raises:
            PermissionDeniedError: The principal has no permission on the topic. The error does not
                reveal whether the topic exists.
        """
        authorizer, principal = self._authorizer, principal_of(command)
        if authorizer is None:
            return groups
        seen = [
            group for group in groups if principal.sees(group.broker_name, group.cluster, topic)
        ]
        if seen:
            return seen
        if principal.is_early and principal.name:
            return ()  # respond as if the broker group had not registered yet
        permission = f"a right to Topic:{topic}"
        authorizer.require(
            connection,
            command,
            principal,
            allowed=principal.has_permission(topic),
            permission=permission,
        )
        principal = authorizer.shown_to(principal)
        return [
            group for group in groups if principal.sees(group.broker_name, group.cluster, topic)
        ]

    def _cluster_info(self, connection: Connection, command: Command) -> Reply:
        # RocketMQ's tools match these addresses against the addresses in topic routes.
        groups = self._routes.groups(own_addresses=command.language == LANGUAGE)
        return _generations_ext(command, groups), encode_cluster_info(
            ClusterInfo(
                brokers={group.broker_name: broker_data(group) for group in groups},
                clusters=self._routes.clusters(),
            )
        )

    def _member_group(self, connection: Connection, command: Command) -> Reply:
        header = command.header(headers.GetBrokerMemberGroupHeader)
        group = self._routes.group(header.broker_name)
        if group is None:
            group = GroupRoute(
                cluster=header.cluster_name, broker_name=header.broker_name, addresses={}
            )
        return None, encode_broker_member_group(broker_data(group))

    def _all_topics(self, connection: Connection, command: Command) -> Reply:
        return None, encode_topic_list(self._topics(command))

    def _topics_by_cluster(self, connection: Connection, command: Command) -> Reply:
        header = command.header(headers.GetTopicsByClusterHeader)
        return None, encode_topic_list(self._topics(command, header.cluster))

    def _topics(self, command: Command, cluster: str | None = None) -> list[str]:
        principal = principal_of(command)
        if self._authorizer is None or self._authorizer.shown_to(principal) is UNRESTRICTED:
            return self._routes.topics(cluster)
        return self._routes.topics(cluster, principal.topics)

    def _system_topics(self, connection: Connection, command: Command) -> Reply:
        clusters = self._routes.clusters()
        names = [*clusters, *(name for names in clusters.values() for name in names)]
        groups = self._routes.groups()
        address = next(iter(groups[0].addresses.values())) if groups else None
        return None, encode_topic_list(names, address)

    # --- administration -------------------------------------------------------------------------

    def _delete_topic(self, connection: Connection, command: Command) -> Reply:
        header = command.header(headers.DeleteTopicInNameserverHeader)
        if self._routes.delete_topic(header.topic, header.cluster_name or None):
            # A send may have recreated the topic since the brokers deleted it. Have the leaders
            # register now, so that the new topic is not left without a route.
            for leader in self._leaders.values():
                with contextlib.suppress(DLedgerError):  # it also registers periodically
                    leader.send_oneway(RequestCode.DELETE_TOPIC_IN_NAMESRV, to_ext(header))
        # Otherwise a new topic with this name would route its keys by the old queue list.
        is_gone = header.topic not in self._routes.topics()
        if is_gone:
            self._key_values.forget_order(header.topic)
        return DONE

    def _put_topic(self, connection: Connection, command: Command) -> Reply:
        topic = command.header(headers.GetRouteHeader).topic
        check_name("topic", topic)
        route = decode_topic_route(command.body)
        self._routes.put_topic(topic, topic_configs(topic, route.queue_datas))
        return DONE

    def _wipe_write(self, connection: Connection, command: Command) -> Reply:
        name = command.header(headers.WritePermissionHeader).broker_name
        count = self._routes.set_write_wiped(name, True)
        self._key_values.save_write_wiped(
            name, name in self._routes.write_wiped, is_retired=EXT_RETIRED in command.ext
        )
        return to_ext(headers.WipeWritePermissionResponse(topic_count=count)), b""

    def _add_write(self, connection: Connection, command: Command) -> Reply:
        name = command.header(headers.WritePermissionHeader).broker_name
        count = self._routes.set_write_wiped(name, False)
        self._key_values.save_write_wiped(name, name in self._routes.write_wiped)
        return to_ext(headers.AddWritePermissionResponse(topic_count=count)), b""

    def _get_settings(self, connection: Connection, command: Command) -> Reply:
        text = "".join(f"{name}={value}\n" for name, value in self._settings.items())
        return None, text.encode()

    def _update_settings(self, connection: Connection, command: Command) -> Reply:
        raise PermissionDeniedError(
            "this nameserver's settings cannot be changed while it runs; restart it to change them"
        )

    # --- private --------------------------------------------------------------------------------

    def _now_ms(self) -> int:
        return int(self._clock.monotonic() * 1000)

    def _forget_users(self) -> None:
        if self._authorizer is not None:
            self._authorizer.keep_only([group.broker_name for group in self._routes.groups()])

    def _removed(self, removed: Sequence[Member], reason: str) -> None:
        if removed:
            self._forget_users()
        for member in removed:
            logger.warning(
                "broker removed from the nameserver's routes: broker_name=%s broker_id=%d "
                "address=%s reason=%s",
                member.broker_name,
                member.broker_id,
                member.address,
                reason,
            )
