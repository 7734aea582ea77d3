"""Handlers for client heartbeats and for the membership of producer and consumer groups.

Clients send heartbeats to every replica, and each replica handles its own. Only the serving leader
sends NOTIFY_CONSUMER_IDS_CHANGED and serves GET_CONSUMER_LIST_BY_GROUP, so that all members divide
the queues using the same member list.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from broker import system_topics
from broker.access.permissions import (
    ANY_USER,
    CONSUMERS_IN_BODY,
    SEE,
    SUBSCRIPTION_IN_BODY,
    on_group,
)
from broker.activity.consumer_activity import Refusal
from broker.clients.crashes import CrashHandlers
from broker.consumers.client_registry import ClientIdentity, latest
from broker.context import BrokerContext
from broker.filters.group_filter import SubscriptionDiffersError, normal_filter
from broker.filters.sql import compile_sql
from broker.filters.tags import check_subscription_size, is_sql
from broker.handler_registry import HandledBy, handles
from broker.service import Service
from broker.tasks import Steps
from broker.topics.auto_creation import AutoCreator
from broker.topics.subscribers import Subscribers
from dledger.attributes import GUARD, REFUSE, value_of
from dledger.codes import EXT_MAY_WIDEN, EXT_NARROWER, LANGUAGE, RequestCode, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.errors import (
    FlowControlError,
    InvalidParameterError,
    NotLeaderError,
    RequestError,
)
from dledger.member_events import Change
from dledger.message import validate_group
from dledger.model import GroupConfig
from dledger.remoting.bodies.clients import (
    ConnectionInfo,
    ConsumerData,
    HeartbeatData,
    SubscriptionData,
    decode_heartbeat,
)
from dledger.remoting.bodies.lists import encode_consumer_ids
from dledger.remoting.commands import Command
from dledger.remoting.headers import (
    GetConsumerListHeader,
    UnregisterClientHeader,
)
from dledger.remoting.lenient_json import parse_lenient_json
from dledger.remoting.server import Connection
from dledger.teams import Quota
from store.state.feature_tables import LOCKS
from store.state.keys import group_prefix

GROUPS_PER_HEARTBEAT_MAX = 1024
CLIENT_ID_LENGTH_MAX = 512
# A heartbeat's content stays in memory for as long as the client is registered.
HEARTBEAT_BYTES_MAX = 1024 * 1024
# Membership changes within this window share one notification.
NOTIFY_DELAY_S = 0.02
# The Go client and Java clients before 5.1.3 wait 30 s for a pull response even if the
# connection has closed. They issue a new pull only after releasing the queue, and they keep their
# queues on an empty member list, an error or no response. A member that is missing from a
# non-empty list does release its queues, and takes them again when it reappears. So after a leader
# has died, these clients get a list with only a placeholder for this long. As in any rebalance,
# messages being processed are redelivered.
RELEASE_S = 0.5
# A member may query the leader of another broker group, which returns the normal list, so notify it
# several times.
RELEASE_REMINDERS = 3
_PLACEHOLDER_ID = "nobody"
_EXT_MEMBERS = "dlMembers"
# Version ordinal of Java 5.1.3, the first that fails pending requests on a closed connection.
_JAVA_5_1_3 = 439


class GroupOfflineError(RequestError):
    """No member of the producer or consumer group is connected."""

    response_code = ResponseCode.SYSTEM_ERROR


class ConsumerNotOnlineError(RequestError):
    """No member of the consumer group is connected."""

    response_code = ResponseCode.CONSUMER_NOT_ONLINE


class ClientHandlers(Service):
    """Handlers that maintain the client registry and notify members of changes."""

    def __init__(
        self,
        context: BrokerContext,
        creator: AutoCreator,
        subscribers: Subscribers,
        crashes: CrashHandlers,
    ) -> None:
        self._context = context
        self._creator = creator
        self._subscribers = subscribers
        self._crashes = crashes
        self._connections: dict[int, Connection] = {}
        self._fingerprints: dict[int, int] = {}
        self._changed: set[str] = set()
        self._previous_leader = ""
        self._released: set[str] = set()
        self._reminder: asyncio.TimerHandle | None = None
        self._timer: asyncio.TimerHandle | None = None

    @handles(Code.HEART_BEAT, at=HandledBy.HERE, requires=[CONSUMERS_IN_BODY])
    def heartbeat(self, connection: Connection, command: Command) -> Steps[None]:
        """Register the client in its producer and consumer groups.

        Raises:
            DLedgerError: A field is invalid or a limit is reached.
        """
        if len(command.body) > HEARTBEAT_BYTES_MAX:
            raise InvalidParameterError(
                f"heartbeat of {len(command.body)} bytes exceeds {HEARTBEAT_BYTES_MAX}"
            )
        heartbeat = decode_heartbeat(command.body)
        identity = ClientIdentity(
            connection_id=connection.id,
            client_id=heartbeat.client_id,
            address=f"{connection.peer_host}:{connection.peer_port}",
            language=str(command.language),
            version=command.version,
            may_widen=command.language != LANGUAGE or EXT_MAY_WIDEN in command.ext,
        )
        if self._context.authorizer is not None:
            self._context.authorizer.joined(connection, command)
        yield from self.register(connection, identity, heartbeat)
        known = self._fingerprints.get(connection.id)
        if not heartbeat.without_subscriptions and connection.id in self._connections:
            self._fingerprints[connection.id] = heartbeat.fingerprint
        changed = heartbeat.fingerprint == 0 or known != heartbeat.fingerprint
        ext = {
            "IS_SUPPORT_HEART_BEAT_V2": "true",
            "IS_SUB_CHANGE": "true" if changed else "false",
        }
        connection.reply(command, 0, ext)

    def register(
        self, connection: Connection, identity: ClientIdentity, heartbeat: HeartbeatData
    ) -> Steps[None]:
        """Add a client to the producer and consumer groups in its heartbeat, or refresh it there.

        Raises:
            DLedgerError: A field is invalid, a limit is reached, or a consumer group refuses the
                client's subscriptions.
        """
        _check_heartbeat(heartbeat)
        self._connections[connection.id] = connection
        now_ms = self._now_ms()
        clients = self._context.clients
        refusal: Exception | None = None  # the client is still registered in its other groups
        for group in heartbeat.producers:
            try:
                clients.register_producer(identity, group, now_ms)
            except FlowControlError as error:
                refusal = error
        for number, consumer in enumerate(heartbeat.consumers):
            if number:
                yield
                if connection.is_closing:
                    return
            try:
                self._register_consumer(identity, consumer, heartbeat, now_ms)
            except SubscriptionDiffersError as error:
                refusal = error
            except FlowControlError as error:
                refusal = error
                at_ms = self._context.clock.wall_ms()
                self._context.activity.refused(consumer.group, Refusal(at_ms, "", str(error)))
        if refusal is not None:
            raise refusal

    @handles(Code.UNREGISTER_CLIENT, at=HandledBy.HERE, requires=[ANY_USER])
    def unregister(self, connection: Connection, command: Command) -> None:
        """Remove a client from a producer group, a consumer group or both."""
        header = command.header(UnregisterClientHeader)
        if header.consumer_group:
            self._crashes.unregistered(connection.id)
        changed = self._context.clients.unregister(
            connection.id,
            header.client_id,
            producer_group=header.producer_group or None,
            consumer_group=header.consumer_group or None,
        )
        if changed:
            self._context.filters.left(header.client_id, header.consumer_group)
            self._notify_later(header.consumer_group)
        connection.reply(command)

    @handles(
        Code.GET_CONSUMER_LIST_BY_GROUP, at=HandledBy.HERE_THEN_LEADER, requires=[on_group(SEE)]
    )
    def consumer_list(self, connection: Connection, command: Command) -> None:
        """Respond with a consumer group's client IDs, optionally for one topic. Leader only.

        After a planned switch, RocketMQ's clients are known only in the former site until they have
        refreshed their routes. A leader that knows no member uses the forwarding standby's list.

        Raises:
            NotLeaderError: The leader must respond.
            GroupOfflineError: The group has no consumers.
            GroupNotFoundError, TeamCountError: It cannot have any, because it may not be created.
        """
        header = command.header(GetConsumerListHeader)
        ids = self._context.clients.client_ids(header.consumer_group, header.topic)
        if not (raft := self._context.raft).is_serving:
            if ids and self._context.is_standby:
                command.ext[_EXT_MEMBERS] = "\n".join(ids)
                command.raw_ext = None  # the raw fields are now out of date
            raise NotLeaderError(raft.leader_id, raft.term)
        if not ids and (members := command.ext.get(_EXT_MEMBERS)):
            ids = members.split("\n")
        if header.consumer_group in self._released and _resumes_by_release(command):
            ids = [_PLACEHOLDER_ID]
        if not ids:
            self._creator.check_group(header.consumer_group)
            raise GroupOfflineError(f"no consumer for this group, {header.consumer_group}")
        narrower = self._context.filters.narrower_members(header.consumer_group, header.topic)
        ext = {EXT_NARROWER: "\n".join(sorted(narrower))} if narrower else None
        body = encode_consumer_ids([each for each in ids if each not in narrower])
        connection.reply(command, 0, ext, body=body)

    @handles(Code.CHECK_CLIENT_CONFIG, at=HandledBy.HERE, requires=[SUBSCRIPTION_IN_BODY])
    def check_config(self, connection: Connection, command: Command) -> None:
        """Check that the broker can serve a subscription.

        The filter is compared with the consumer group's only for dledger's clients. RocketMQ's
        clients do not expect that refusal.

        Raises:
            SubscriptionDiffersError: The filter would narrow the consumer group's.
            FilterNotSupportedError: The filter type is neither TAG nor SQL92.
            SubscriptionParseError: The SQL condition is invalid.
            TeamCountError: The consumer group is new, and its team may have no further one.
        """
        body = parse_lenient_json(command.body) if command.body else None
        wanted = body.get("subscriptionData") if isinstance(body, dict) else None
        if isinstance(wanted, dict) and is_sql(str(wanted.get("expressionType") or "")):
            compile_sql(str(wanted.get("subString") or ""))
        if isinstance(body, dict) and isinstance(wanted, dict) and command.language == LANGUAGE:
            group = str(body.get("group") or "")
            self._context.team_usage.check_creation(Quota.GROUPS, [group])
            client_id, topic = str(body.get("clientId") or ""), str(wanted.get("topic") or "")
            own = (str(wanted.get(name) or "") for name in ("expressionType", "subString"))
            self._context.filters.check_start(client_id, group, topic, normal_filter(*own))
        connection.reply(command)

    def connection(self, number: int) -> Connection | None:
        """Return a client connection by its ID, or None."""
        return self._connections.get(number)

    def connection_of_producer(self, client_id: str) -> Connection | None:
        """Return the newest connection on which a producer is registered, or None."""
        number = self._context.clients.producer_connection_id(client_id)
        return None if number is None else self._connections.get(number)

    def send_check_back(
        self, group: str, code: RequestCode, ext: Mapping[str, object], body: bytes, opener: str
    ) -> bool:
        """Ask a producer for a transaction's outcome (a check-back).

        Each transaction rotates among the live members of the producer group that are permitted to
        end it, so that one failing checker does not get all its checks. `opener` is the user that
        opened the transaction, and `ext` holds the header fields, including the topic.

        Returns:
            Whether the request was sent. It is not if no producer has room in its connection.
        """
        members = latest(self._context.clients.producer_members(group))
        authorizer, topic = self._context.authorizer, str(ext.get("topic", ""))
        interval_ms = max(1, int(1000 * self._context.config.transactions.check_interval_s))
        turn = int(str(ext.get("tranStateTableOffset", 0))) + self._now_ms() // interval_ms
        for number in range(len(members)):
            member = members[(turn + number) % len(members)]
            connection = self._connections.get(member.connection_id)
            if connection is None or connection.is_closing:
                continue
            may_end = authorizer is None or authorizer.may_end(connection, topic, opener)
            if may_end and connection.send_oneway(code, ext, body):
                return True
        return False

    # --- events -----------------------------------------------------------------------------

    def on_connection_lost(self, connection_id: int) -> None:
        """Remove a closed connection from all producer and consumer groups."""
        self._connections.pop(connection_id, None)
        self._fingerprints.pop(connection_id, None)
        for group in self._context.clients.connection_lost(connection_id):
            self._notify_later(group)

    def on_client_closed(self, connection_id: int) -> None:
        """Remove a client that has announced its end from all producer and consumer groups."""
        for group in self._context.clients.connection_lost(connection_id, Change.CLOSED):
            self._notify_later(group)

    def expire(self) -> None:
        """Remove the clients whose heartbeats have expired, and the filters that nobody uses."""
        self._context.filters.expire()
        for group in self._context.clients.expire(self._now_ms()):
            self._notify_later(group)

    # --- events -----------------------------------------------------------------------------

    def on_leader_changed(self, leader_id: str | None, term: int) -> None:
        """Remember the most recent leader other than this replica."""
        if leader_id is not None and leader_id != self._context.config.replica_id:
            self._previous_leader = leader_id

    # --- membership changes -----------------------------------------------------------------

    def notify_all(self) -> None:
        """Make all consumer groups rebalance after a leader change.

        Membership changes that happened while there was no leader were never announced.
        """
        groups = self._context.clients.consumer_groups()
        before = self._context.raft.peer_progress().get(self._previous_leader)
        if before is not None and not before["connected"]:
            # The previous leader is down, and the long polls waiting there are lost.
            self._released = {group for group in groups if not self._is_ordered(group)}
            self._remind(RELEASE_REMINDERS)
        for group in groups:
            self._notify_later(group)

    def shares_changed(self, group: str) -> None:
        """Notify a consumer group's members that they must request their assignments again."""
        self._notify_later(group)

    def close(self) -> None:
        """Cancel all scheduled rebalance notifications."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._reminder is not None:
            self._reminder.cancel()
            self._reminder = None

    # --- helpers ----------------------------------------------------------------------------

    def _is_ordered(self, group: str) -> bool:
        # Ordered consumers release their queue locks only some time after their queues.
        prefix = group_prefix(group.encode())
        return any(True for _ in self._context.store.rows.scan(LOCKS, prefix, limit=1))

    def _remind(self, left: int) -> None:
        self._reminder = None
        for group in sorted(self._released):
            self._notify_later(group)
        if left == 0:
            self._released = set()
        elif self._released:
            loop = asyncio.get_running_loop()
            pause_s = RELEASE_S / RELEASE_REMINDERS
            self._reminder = loop.call_later(pause_s, self._remind, left - 1)

    def _register_consumer(
        self,
        identity: ClientIdentity,
        consumer: ConsumerData,
        heartbeat: HeartbeatData,
        now_ms: int,
    ) -> None:
        if not self._prepare_group(consumer):
            return
        config = self._context.store.group(consumer.group)
        known = self._context.clients.member(consumer.group, identity.connection_id)
        former = known and known.wanted
        changed = self._context.clients.register_consumer(
            identity,
            consumer.group,
            kind=(consumer.consume_type, consumer.message_model, consumer.consume_from),
            subscriptions=None if heartbeat.without_subscriptions else consumer.subscriptions,
            now_ms=now_ms,
            refuse_different=config is not None and value_of(config.attributes, GUARD) == REFUSE,
        )
        if changed:
            self._notify_later(consumer.group)
        member = self._context.clients.member(consumer.group, identity.connection_id)
        if member is not None and not member.is_broadcasting:
            self._subscribers.subscribed(consumer.group, member.subscriptions)
            is_changed = member.wanted != former
            self._context.filters.announced(consumer.group, member, is_changed=is_changed)

    def _prepare_group(self, consumer: ConsumerData) -> bool:
        """Start creating a missing consumer group and its retry topic. False if forbidden."""
        store = self._context.store
        group = store.group(consumer.group)
        if group is None:
            if error := self._creator.group_refusal(consumer.group):
                # A heartbeat also names the client's groups that read from other broker groups.
                if any(store.topic(each.topic) for each in consumer.subscriptions):
                    refusal = Refusal(self._context.clock.wall_ms(), "", str(error))
                    self._context.activity.refused(consumer.group, refusal)
                return False
            self._creator.ensure_group_soon(consumer.group)
            group = GroupConfig(name=consumer.group)
        if (
            group.retry_queue_count > 0
            and store.topic(system_topics.retry_topic(group.name)) is None
        ):
            self._creator.ensure_topic_soon(
                system_topics.retry_topic_config(group.name, group.retry_queue_count)
            )
        return True

    def _notify_later(self, group: str) -> None:
        if not self._context.raft.is_serving:
            return
        config = self._context.store.group(group)
        if config is not None and not config.notify_consumer_ids_changed_enable:
            return
        self._changed.add(group)
        if self._timer is None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(NOTIFY_DELAY_S, self._notify)

    def _notify(self) -> None:
        self._timer = None
        changed, self._changed = self._changed, set()
        for group in sorted(changed):
            for connection_id in self._context.clients.connection_ids(group):
                connection = self._connections.get(connection_id)
                if connection is not None and not connection.is_closing:
                    code = RequestCode.NOTIFY_CONSUMER_IDS_CHANGED
                    connection.send_oneway(code, {"consumerGroup": group})

    def _now_ms(self) -> int:
        return int(self._context.clock.monotonic() * 1000)


def _resumes_by_release(command: Command) -> bool:
    """Return whether releasing its queues ends the client's wait for pulls that were lost."""
    language = command.client_language
    if language == "CPP":
        # It takes a queue back only after the lost pull has timed out, and further notifications
        # during that wait can deadlock it.
        return False
    gives_up = language == "JAVA" and command.version >= _JAVA_5_1_3
    return language != LANGUAGE and not gives_up


def _check_heartbeat(heartbeat: HeartbeatData) -> None:
    if not 0 < len(heartbeat.client_id) <= CLIENT_ID_LENGTH_MAX:
        raise InvalidParameterError(f"clientID must have 1 to {CLIENT_ID_LENGTH_MAX} characters")
    if len(heartbeat.producers) + len(heartbeat.consumers) > GROUPS_PER_HEARTBEAT_MAX:
        raise FlowControlError(
            f"a client may be in at most {GROUPS_PER_HEARTBEAT_MAX} producer and consumer groups"
        )
    for group in heartbeat.producers:
        validate_group(group)
    for consumer in heartbeat.consumers:
        validate_group(consumer.group)
        for subscription in consumer.subscriptions:
            _check_subscription(subscription)


def _check_subscription(subscription: SubscriptionData) -> None:
    tag_count = max(len(subscription.tags), len(subscription.codes))
    check_subscription_size(subscription.topic, tag_count)
    check_subscription_size(subscription.topic, subscription.expression.count("||"))


def connections_of(members: list[ClientIdentity]) -> list[ConnectionInfo]:
    """Describe members for admin tools, listing each client once by its newest connection."""
    return [
        ConnectionInfo(
            client_id=member.client_id,
            client_address=member.address,
            language=member.language,
            version=member.version,
        )
        for member in latest(members)
    ]
