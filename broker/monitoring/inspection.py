"""Handlers for diagnostic requests about queues, offsets, clients and messages.

GET_SUBSCRIPTION_DIFFERENCES, LOCATE_MESSAGE and TRANSLATE_OFFSET are dledger extensions.
"""

from __future__ import annotations

from broker.access.permissions import (
    GET,
    SEE,
    SEE_ALL,
    USE,
    checks,
    of_topic,
    on_cluster,
    on_group,
    on_group_or_cluster,
    on_topic,
)
from broker.clients.heartbeats import connections_of
from broker.consumers.client_registry import GuardCounts
from broker.context import BrokerContext
from broker.filters.tags import subscription_codes
from broker.handler_registry import HandledBy, handles
from broker.reading.message_reader import MessageReader, real_topic
from dledger.codes import RequestCode as Code
from dledger.errors import InvalidParameterError, NotFoundError
from dledger.message import Property, decode_properties, stored_properties
from dledger.model import MessageQueue
from dledger.remoting.admin_headers import (
    ConsumeTimeSpanHeader,
    LocateMessageHeader,
    LocateMessageResponse,
    QueryConsumeQueueHeader,
    QuerySubscriptionHeader,
    QueryTopicsOfGroupHeader,
    SubscriptionDifferencesHeader,
    TranslateOffsetHeader,
)
from dledger.remoting.bodies.admin import (
    MemberSubscription,
    QueueTimeSpan,
    SubscriptionDifferences,
    encode_consume_queue,
    encode_consumer_offsets,
    encode_differences,
    encode_producers,
    encode_subscription,
    encode_time_spans,
)
from dledger.remoting.bodies.clients import SubscriptionData
from dledger.remoting.bodies.lists import encode_topic_list
from dledger.remoting.commands import Command
from dledger.remoting.headers import to_ext
from dledger.remoting.server import Connection

UNITS_MAX = 1000


class InspectionHandlers:
    """Diagnostic handlers. Each replica responds from its own applied state."""

    def __init__(self, context: BrokerContext, reader: MessageReader) -> None:
        self._context = context
        self._reader = reader

    @handles(Code.GET_ALL_CONSUMER_OFFSET, at=HandledBy.HERE, requires=[on_cluster(GET)])
    def all_offsets(self, connection: Connection, command: Command) -> None:
        """Report the committed offsets of all consumer groups."""
        store, outward = self._context.store, self._context.numbering.outward
        table: dict[tuple[str, str], dict[int, int]] = {}
        for group in store.groups_with_offsets():
            for (topic, queue_id), offset in store.consumer_offsets(group).items():
                table.setdefault((topic, group), {})[queue_id] = outward(offset)
        connection.reply(command, body=encode_consumer_offsets(table))

    @handles(
        Code.QUERY_CONSUME_TIME_SPAN,
        at=HandledBy.HERE,
        requires=[on_group(SEE, "group"), on_topic(SEE)],
    )
    def time_spans(self, connection: Connection, command: Command) -> None:
        """Report the store times of each queue's oldest, newest and last consumed message."""
        header = command.header(ConsumeTimeSpanHeader)
        topic = self._context.existing_topic(header.topic)
        store = self._context.store
        stored = store.consumer_offsets(header.group, topic.name)
        now_ms = self._context.clock.wall_ms()
        spans: list[QueueTimeSpan] = []
        for queue_id in range(topic.read_queue_count):
            low, high = store.queue_bounds(topic.topic_id, queue_id)
            at = stored.get((topic.name, queue_id), low)

            def time(offset: int, queue_id: int = queue_id) -> int:
                return self._reader.store_timestamp(topic.topic_id, queue_id, offset) or 0

            waiting_since_ms = time(at) if at < high else 0
            spans.append(
                QueueTimeSpan(
                    queue=MessageQueue(topic.name, self._context.config.broker_name, queue_id),
                    oldest_ms=time(low),
                    newest_ms=time(high - 1),
                    consumed_ms=time(at - 1),
                    delay_ms=max(0, now_ms - waiting_since_ms) if waiting_since_ms else 0,
                )
            )
        connection.reply(command, body=encode_time_spans(spans))

    @handles(
        Code.QUERY_CONSUME_QUEUE,
        at=HandledBy.HERE,
        requires=[on_topic(SEE), on_group(SEE, is_optional=True)],
    )
    def consume_queue(self, connection: Connection, command: Command) -> None:
        """Report a queue's index (ConsumeQueue) entries.

        Each entry says whether it matches the given consumer group's tag filter.
        """
        header = command.header(QueryConsumeQueueHeader)
        topic = self._context.existing_topic(header.topic)
        if not 0 <= header.queue_id < topic.queue_count:
            raise InvalidParameterError(f"queueId[{header.queue_id}] is illegal")
        low, high = self._context.store.queue_bounds(topic.topic_id, header.queue_id)
        wanted = None
        if header.group:
            found = self._context.clients.subscription(header.group, topic.name)
            wanted = found if isinstance(found, SubscriptionData) else None
        codes = None
        if wanted is not None and wanted.expression_type in ("", "TAG"):
            codes = subscription_codes(wanted.expression, wanted.tags, wanted.codes)
        numbering = self._context.numbering
        start = min(max(numbering.inward(topic.topic_id, header.queue_id, header.index), low), high)
        count = min(max(0, header.count), UNITS_MAX, high - start)
        units = self._context.store.read_units(topic.topic_id, header.queue_id, start, count)
        rows = [(unit, codes is None or unit.tag_hash in codes) for unit in units]
        low, high = numbering.outward(low), numbering.outward(high)
        body = encode_consume_queue(rows, offset_min=low, offset_max=high, subscription=wanted)
        connection.reply(command, body=body)

    @handles(Code.TRANSLATE_OFFSET, at=HandledBy.LEADER, requires=[on_topic(USE)])
    def translate(self, connection: Connection, command: Command) -> None:
        """Respond with the current generation's offset for the same position in a queue."""
        header, numbering = command.header(TranslateOffsetHeader), self._context.numbering
        topic = self._context.existing_topic(header.topic)
        if not 0 <= header.queue_id < topic.queue_count:
            raise InvalidParameterError(f"topic {topic.name} has no queue {header.queue_id}")
        stored = numbering.inward(topic.topic_id, header.queue_id, header.offset)
        connection.reply(command, 0, {"offset": str(numbering.outward(stored))})

    @handles(Code.GET_ALL_PRODUCER_INFO, at=HandledBy.HERE, requires=[on_cluster(GET)])
    def producers(self, connection: Connection, command: Command) -> None:
        """List the producers connected to this replica, by producer group."""
        clients = self._context.clients
        groups = {
            group: connections_of(clients.producer_members(group))
            for group in clients.producer_groups()
        }
        body = encode_producers(groups, self._context.clock.wall_ms())
        connection.reply(command, body=body)

    @handles(Code.QUERY_TOPICS_BY_CONSUMER, at=HandledBy.HERE, requires=[on_group(SEE, "group")])
    def topics_of_group(self, connection: Connection, command: Command) -> None:
        """List the topics that a consumer group subscribes to or has offsets in."""
        group = command.header(QueryTopicsOfGroupHeader).group
        topics = self._context.store.topics_with_offsets(group)
        online = self._context.clients.consumer_group(group)
        if online is not None:
            topics.update(online.subscriptions)
        shown = [name for name in sorted(topics) if self._context.may(command, of_topic(name, USE))]
        connection.reply(command, body=encode_topic_list(shown))

    @handles(
        Code.QUERY_SUBSCRIPTION_BY_CONSUMER,
        at=HandledBy.HERE,
        requires=[on_group(SEE, "group"), on_topic(SEE)],
    )
    def subscription(self, connection: Connection, command: Command) -> None:
        """Report an online consumer group's subscription to a topic."""
        header = command.header(QuerySubscriptionHeader)
        found = self._context.clients.subscription(header.group, header.topic)
        wanted = found if isinstance(found, SubscriptionData) else None
        body = encode_subscription(header.group, header.topic, wanted)
        connection.reply(command, body=body)

    @handles(
        Code.GET_SUBSCRIPTION_DIFFERENCES,
        at=HandledBy.HERE,
        requires=[on_group_or_cluster("group")],
    )
    def differences(self, connection: Connection, command: Command) -> None:
        """List the consumer groups whose members have different subscriptions."""
        wanted = command.header(SubscriptionDifferencesHeader).group
        clients = self._context.clients
        groups = {
            group: [MemberSubscription(client_id=id_, topics=topics) for id_, topics in members]
            for group, members in clients.differences().items()
            if not wanted or group == wanted
        }
        # The counters cover all consumer groups.
        authorizer = clients.guard_counts if self._context.may(command, SEE_ALL) else GuardCounts()
        response = SubscriptionDifferences(
            groups=groups, detected=authorizer.detected, refused=authorizer.refused
        )
        connection.reply(command, body=encode_differences(response))

    @handles(
        Code.LOCATE_MESSAGE,
        at=HandledBy.HERE,
        requires=[checks("Sub or Get on the message's own topic")],
    )
    def locate(self, connection: Connection, command: Command) -> None:
        """Report the Raft index, term and state of the message at a physical offset.

        Raises:
            NotFoundError: This replica does not have the message or has not applied it yet.
        """
        offset = command.header(LocateMessageHeader).physical_offset
        data = self._reader.view(offset) if offset >= 0 else None
        if data is None:
            raise NotFoundError(f"no message starts at physical offset {offset} on this replica")
        self._context.require(command, of_topic(real_topic(data), SEE))
        index, term = self._context.log.locate(offset) or (0, 0)
        raft = self._context.raft
        response = LocateMessageResponse(
            replica_id=self._context.config.replica_id,
            index=index,
            term=term,
            unique_key=decode_properties(stored_properties(data)).get(Property.UNIQUE_KEY, ""),
            is_durable=raft.durable_index >= index,
            is_applied=raft.applied_index >= index,
            is_leader=raft.is_serving,
            members=";".join(member.address for member in raft.configuration.members),
        )
        connection.reply(command, 0, to_ext(response))
