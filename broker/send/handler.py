"""Handler for SEND_MESSAGE, SEND_MESSAGE_V2, SEND_BATCH_MESSAGE and SEND_DEDUPLICATED.

A send is validated, encoded and passed to the appender, which combines the sends of one loop
iteration into one Raft proposal. The response is sent when the entry is durable on a majority,
possibly before this replica applies it.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Sequence
from functools import partial

from msgspec import field

from broker import system_topics
from broker.access.authorizer import principal_of
from broker.access.permissions import ADMINISTER, published
from broker.append.deduplication import MessageId
from broker.append.validation import MessageEncoder, has_dedup_id
from broker.context import BrokerContext
from broker.dedup.admission import Admission, Found
from broker.delays.admission import Delays
from broker.forwarding import EXT_ONCE
from broker.handler_registry import HandledBy, handles, respond
from broker.messages import dead_letters
from broker.messages.half_messages import is_half
from broker.messages.lite_rules import not_a_parent
from broker.messages.priorities import PRIORITY_ATTRIBUTES, queue_of_priority
from broker.messages.topic_orders import TopicOrders
from broker.reading.message_reader import MessageReader
from broker.replicated.messages_command import SendIdentity
from broker.replicated.queue_locks import LockClock
from broker.send.admission import Charge, SendAdmission, topic_refusal
from broker.send.deduplicated import DeduplicatedSends, Send, take_ids
from broker.send.encoding import EncodedSend, Origin, SendEncoder
from broker.send.remoting_fast_path import RESPONSE_FIELDS, RemotingFastPath, packed_host, peer_host
from broker.tasks import Steps, finish
from broker.topics.auto_creation import AutoCreator, definite_failure
from broker.topics.clearance import Clearance
from broker.transactions.service import TransactionService, half_topic_config
from dledger.codes import (
    DEAD_LETTER_PREFIX,
    DEDUP_ID_PROPERTY,
    EXT_BORN_HOST,
    EXT_DEDUPLICATED,
    EXT_DELAYED,
    EXT_DUE_MS,
    EXT_OUTPUT,
    EXT_PRODUCER_ID,
    EXT_SEQUENCE,
    GROUP_TOPIC_PREFIXES,
    LANGUAGE,
    RETRY_PREFIX,
    Permission,
    Refusal,
    RequestCode,
)
from dledger.codes import RequestCode as Code
from dledger.errors import (
    DLedgerError,
    FlowControlError,
    GroupNotFoundError,
    InvalidParameterError,
    InvariantError,
    StoreError,
    TopicNotFoundError,
)
from dledger.message import (
    Property,
    decode_stored,
    get_property,
    iter_batch,
    java_hash,
    offset_message_id,
    offset_message_ids,
    validate_topic,
)
from dledger.model import TopicConfig
from dledger.remoting.bodies.dedup import StoredSend, split_ids
from dledger.remoting.bodies.migration import encode_body
from dledger.remoting.commands import Command
from dledger.remoting.headers import SendMessageHeader, SendMessageHeaderV2
from dledger.remoting.server import Connection
from dledger.teams import Quota

logger = logging.getLogger(__name__)

_WARNINGS_MAX = 1000
_HALVES = half_topic_config()


class QueueChoice:
    """Queue selection for sends that name no queue: by shard key, else round robin."""

    def __init__(self, orders: TopicOrders) -> None:
        self._orders = orders
        self._next = 0

    def choose(self, topic: TopicConfig, shard_key: str) -> int:
        """Return the ID of a writable queue.

        In a topic of one broker group, a shard key maps to the queue that dledger's client would
        choose.
        """
        count = self._orders.queue_count(topic)
        if shard_key:
            return abs(java_hash(shard_key)) % count
        self._next += 1
        return self._next % count


def _property_of(name: str, header: _Header, batch: bytes) -> str:
    """Return a property of a message, or its first value in a batch, or "" if there is none.

    Raises:
        MessageRejectedError: The batch is malformed.
    """
    wanted, shared = name.encode(), header.properties.encode(errors="replace")
    # Search first, because parsing is slow.
    each = (raw for _, _, raw in iter_batch(batch)) if wanted in batch else (shared,)
    found = (get_property(raw, wanted) for raw in each if wanted in raw)
    return next(filter(None, found), b"").decode(errors="replace")


_FORWARDED_MARK = EXT_BORN_HOST.encode()
_PRODUCER_ID_BYTES = 8
_SEQUENCE_MAX = 1 << 62


class SendHeader(SendMessageHeaderV2, kw_only=True):
    """A send header with the extra fields of dledger's clients and replicas.

    Attributes:
        once: The unique key is the same in every retry, so it can be used to deduplicate.
        output: A running task makes the send; see `EXT_OUTPUT`.
        delayed: Each message waits as a timer; see `EXT_DELAYED`.
    """

    once: bool = field(name=EXT_ONCE, default=False)
    output: bool = field(name=EXT_OUTPUT, default=False)
    delayed: bool = field(name=EXT_DELAYED, default=False)


class LongSendHeader(SendMessageHeader, kw_only=True):
    """The equivalent of `SendHeader` with long field names."""

    once: bool = field(name=EXT_ONCE, default=False)
    output: bool = field(name=EXT_OUTPUT, default=False)
    delayed: bool = field(name=EXT_DELAYED, default=False)


_Header = LongSendHeader | SendHeader


class SendHandlers:
    """General handler for all kinds of sends. Runs on the serving leader only."""

    def __init__(
        self,
        context: BrokerContext,
        creator: AutoCreator,
        encoder: MessageEncoder,
        delays: Delays,
        transactions: TransactionService,
        lock_clock: LockClock,
        id_admission: Admission,
        reader: MessageReader,
        *,
        check_creation: Callable[[str, Callable[[Clearance, DLedgerError | None], None]], None],
        store_host: bytes,
        redirect: Callable[[Connection, Command], None],
    ) -> None:
        """Create the handler and its remoting fast path.

        `check_creation` reports whether a topic may be created; see `CreationGuard.check_for_send`.
        `store_host` is the packed address used in message IDs. `redirect` receives requests that
        had no effect because this replica lost leadership.
        """
        self._context = context
        self._creator = creator
        self._check_creation = check_creation
        self._delays = delays
        self._transactions = transactions
        self._lock_clock = lock_clock
        self._reader = reader
        self._store_host = store_host
        self._redirect = redirect
        self._encoder = SendEncoder(encoder, delays)
        self.admission = SendAdmission(context)
        self.deduplicated = DeduplicatedSends(
            context, id_admission, self._encoder, self.admission, store_host=store_host
        )
        self._queues = QueueChoice(context.topic_orders)
        self._warned: set[tuple[str, str]] = set()
        self.fast_path = RemotingFastPath(context, encoder, store_host=store_host, fail=self._fail)

    @handles(
        Code.SEND_MESSAGE,
        Code.SEND_MESSAGE_V2,
        Code.SEND_BATCH_MESSAGE,
        Code.SEND_DEDUPLICATED,
        at=HandledBy.LEADER,
        requires=[published()],
    )
    def send(self, connection: Connection, command: Command) -> Steps[None] | None:
        """Store the messages of a send and respond when they are committed.

        Raises:
            DLedgerError: The send was refused and nothing was proposed.
        """
        self.fast_path.flush()  # keep this send behind earlier fast-path sends
        header: _Header
        if command.code == RequestCode.SEND_MESSAGE:
            header = command.header(LongSendHeader)
        else:
            header = command.header(SendHeader)
        header.batch = header.batch or command.code == RequestCode.SEND_BATCH_MESSAGE
        if header.topic.startswith(RETRY_PREFIX):
            self._context.gate.check()  # a consumer's copy of a stored message
            self._divert_dead(header)
        elif header.output:
            self._context.gate.check()
            self._context.check_room_for_outputs(len(command.body))
        else:
            self._context.gate.check_new_data()
        topic = self._context.store.topic(header.topic)
        if topic is not None:
            return self._append(connection, command, header, topic)

        def then(made: TopicConfig) -> None:
            if (steps := self._append(connection, command, header, made)) is not None:
                finish(steps)

        self.create_topic(connection, command, header, then, is_output=header.output)
        return None

    def create_topic(
        self,
        connection: Connection,
        command: Command,
        header: _Header,
        then: Callable[[TopicConfig], None],
        *,
        is_output: bool,
    ) -> None:
        """Create the topic of a send and pass it to `then`, or respond with an error.

        Raises:
            DLedgerError: The topic may not be created.
        """
        name = header.topic
        if refusal := topic_refusal(name, None, self._context):
            raise refusal

        def created(made: TopicConfig | None, error: DLedgerError | None) -> None:
            if made is None:
                # The topic's creation may be indeterminate, but the message was not stored.
                self._fail(connection, command, definite_failure(error, f"topic {name}"))
                return
            try:
                then(made)
            except InvariantError:
                raise
            except DLedgerError as refused:
                self._fail(connection, command, refused)

        def checked(clearance: Clearance, refusal: DLedgerError | None) -> None:
            if refusal is not None:
                created(None, refusal)
                return
            try:
                self._context.team_usage.check_creation(Quota.TOPICS, [name], is_output=is_output)
                is_new = not self._creator.is_creating(name)
                former = clearance.restored(self._context, command, "a send") if is_new else None
                self._creator.ensure_topic(former or config, created, clearance.groups)
            except InvariantError:
                raise
            except DLedgerError as refused:
                created(None, refused)

        config = self._new_topic(header, _batch_of(command, header))
        self._check_creation(name, checked)

    def _append(
        self, connection: Connection, command: Command, header: _Header, topic: TopicConfig
    ) -> Steps[None] | None:
        """Append a send, or return the steps that append a batch."""
        if refusal := topic_refusal(topic.name, topic, self._context):
            raise refusal  # even a duplicate, which needs no admission
        body, properties = command.body, header.properties
        if command.code == RequestCode.SEND_DEDUPLICATED:
            self._append_with_ids(connection, command, header, topic, *split_ids(body))
            return None
        identity = _identity(header)
        if DEDUP_ID_PROPERTY in properties and has_dedup_id(properties.encode(errors="replace")):
            self._append_with_ids(connection, command, header, topic, *take_ids(header, body))
            return None
        if identity is None:
            queue_id = self._choose_queue(topic, header, body if header.batch else b"")
        else:  # a producer that uses sequence numbers has already applied priority and shard key
            queue_id = checked_queue(topic, header.queue_id)
        if not header.batch and is_half(header.sys_flag, properties):
            self._open(connection, command, header, topic, queue_id)
            return None
        born_host = self.born_host(connection, command)
        if header.batch and not header.delayed:
            return self._append_batch(connection, command, header, topic, queue_id, identity)
        send = self._encoder.encode(
            topic, queue_id, _origin(header), header, body, born_host, is_delayed=header.delayed
        )
        self._append_encoded(connection, command, header, send, queue_id, identity)
        return None

    def _append_batch(
        self,
        connection: Connection,
        command: Command,
        header: _Header,
        topic: TopicConfig,
        queue_id: int,
        identity: SendIdentity | None,
    ) -> Steps[None]:
        body, born_host = command.body, self.born_host(connection, command)
        encoded = yield from self._encoder.encode_batch(
            header, body, topic.name, queue_id, born_host
        )
        self._context.gate.check()
        if self._context.store.topic(topic.name) != topic:  # it has changed between the steps
            yield from self.send(connection, command) or ()
        else:
            send = EncodedSend(topic, _origin(header), header, body, encoded, topic, queue_id)
            self._append_encoded(connection, command, header, send, queue_id, identity)

    def _append_encoded(
        self,
        connection: Connection,
        command: Command,
        header: _Header,
        send: EncodedSend,
        queue_id: int,
        identity: SendIdentity | None,
    ) -> None:
        """Admit and append a send, unless it is a retry of a stored one, and respond."""
        context, appender = self._context, self._context.appender
        topic, target = send.topic, send.target
        if send.encoded.has_dedup_id:  # in a batch, where searching beforehand would slow others
            self._append_with_ids(connection, command, header, topic, *take_ids(header, send.body))
            return
        message_id = _message_id(send) if header.once else None
        is_retry = False
        if identity is not None and (topic.attributes or send.due_ms or context.teams.by_name):
            has_seen = partial(appender.has_seen, target.topic_id, send.target_queue_id)
            if send.due_ms:
                identity = self._delays.identity_of(identity, topic, queue_id, has_seen)
            is_retry = message_id is None and has_seen(identity)
        charge = self.admission.admit(()) if is_retry else self._admit(send, message_id)
        began_s = context.clock.monotonic()

        def appended(first: int, physical_offsets: list[int], error: DLedgerError | None) -> None:
            if not is_duplicate:
                charge.end(error)
            if error is not None:
                self._fail(connection, command, error)
                return
            if is_duplicate:
                context.counters.deduplicated += send.count
                message_ids = ",".join(map(self._stored_id, physical_offsets))
            else:
                took_s = context.clock.monotonic() - began_s
                context.statistics.stored(topic.name, send.count, len(send.body), took_s)
                message_ids = offset_message_ids(self._store_host, physical_offsets)
            ext = _receipt(message_ids, queue_id, context.numbering.base + first)
            if identity is not None or message_id is not None:
                ext[EXT_DEDUPLICATED] = "1" if is_duplicate else "0"
            ext |= _due_times(send.due_ms) if send.header.batch else self._handles(command, send)
            connection.reply(command, 0, ext)

        # `appended` reads this result. It is never called before the append returns.
        if message_id is None:
            flush = None if send.due_ms else connection.flush
            is_duplicate = appender.append(
                target,
                send.target_queue_id,
                send.messages,
                appended,
                identity,
                flush_response=flush,
            )
        else:
            is_duplicate = appender.append_once(
                target, send.target_queue_id, send.messages, appended, message_id
            )
        if not is_duplicate:
            charge.begin()

    def _stored_id(self, physical_offset: int) -> str:
        """Return a message's offset message ID. For a retry, it may name a former leader."""
        with contextlib.suppress(StoreError):  # the send has succeeded nevertheless
            if (stored := self._reader.view(physical_offset)) is not None:
                return decode_stored(stored, decompress=False).offset_message_id
        return offset_message_id(self._store_host, physical_offset)

    def _admit(self, send: EncodedSend, message_id: MessageId | None) -> Charge:
        """Admit a send. No limit refuses the retry of a stored one, which stores nothing."""
        try:
            return self.admission.admit((send,))
        except FlowControlError:
            ids = self._context.appender.message_ids
            if message_id is None or ids is None or not ids.has_seen(message_id):
                raise
            return self.admission.admit(())

    def _handles(self, command: Command, send: EncodedSend) -> dict[str, str]:
        """Return the response fields by which a producer refers to a single message later."""
        key = send.encoded.unique_key
        fields = {"transactionId": key} if key else {}
        # RocketMQ's clients can recall messages with a delivery time, but not with a delay level.
        if send.due_ms and (
            send.target.name != system_topics.SCHEDULE_TOPIC or command.client_language == LANGUAGE
        ):
            fields["recallHandle"] = self._delays.recall_handle(
                send.topic.name, send.due_ms[0], key
            )
        return fields

    def _append_with_ids(
        self,
        connection: Connection,
        command: Command,
        header: _Header,
        topic: TopicConfig,
        ids: list[bytes],
        body: bytes,
    ) -> None:
        """Store the messages whose deduplication ids are new, and respond for all of them."""
        is_own_client = command.code == RequestCode.SEND_DEDUPLICATED
        if is_own_client:  # it has already applied priority and shard key
            queue_id = checked_queue(topic, header.queue_id)
        else:
            queue_id = self._choose_queue(topic, header, body if header.batch else b"")
        origin, host = _origin(header), self.born_host(connection, command)
        is_trusted = is_own_client and self._context.may(command, ADMINISTER)
        options = {"is_delayed": header.delayed, "is_trusted": is_trusted}
        send = Send(topic, queue_id, origin, header, body, ids, host, **options)
        writer = self.deduplicated

        def stored(found: Found, error: DLedgerError | None) -> None:
            if error is not None:
                self._fail(connection, command, error)
            elif header.batch and len(send.physical_offsets) == len(ids):
                message_ids = offset_message_ids(self._store_host, send.physical_offsets)
                first = self._context.numbering.base + send.queue_offset
                ext = _receipt(message_ids, queue_id, first)
                connection.reply(
                    command, 0, {**ext, **_due_times(send.due_ms), EXT_DEDUPLICATED: "0"}
                )
            else:
                results = writer.results([send], found)
                has_body = is_own_client and any(result.is_duplicate for result in results)
                listed = encode_body(results) if has_body else b""
                connection.reply(command, 0, _receipt_of(results), body=listed)

        def proceed(found: Found) -> None:
            callback = partial(stored, found)
            if not writer.append([send], found, callback, flush_response=connection.flush):
                stored(found, None)

        writer.look_up([send], proceed, partial(self._fail, connection, command))

    def _warn_ignored(self, option: str, topic: str, reason: str) -> None:
        """Log once per topic that an option has no effect. RocketMQ accepts these sends too."""
        if (option, topic) not in self._warned and len(self._warned) < _WARNINGS_MAX:
            self._warned.add((option, topic))
            logger.warning(
                "option has no effect: option=%s topic=%s reason=%s", option, topic, reason
            )

    def _divert_dead(self, header: _Header) -> None:
        """Change a send's retry topic to the dead-letter topic if no retries are left.

        Ordered consumers, which hold queue locks, send a message back only when they abandon it, so
        their messages are always dead-lettered. A replay has neither a retry count nor a limit.
        """
        is_sent_back = header.reconsume_times > 0 or header.max_reconsume_times is not None
        group = self._context.store.group(header.topic[len(RETRY_PREFIX) :])
        if group is not None and (
            dead_letters.is_beyond_retries(
                group,
                reconsume_times=header.reconsume_times,
                reconsume_max=header.max_reconsume_times,
            )
            or (is_sent_back and self._lock_clock.any_held(group.name))
        ):
            header.topic = system_topics.dead_letter_topic(group.name)
            header.queue_id = 0
            header.properties = dead_letters.diverted_properties(header.properties)

    def _open(
        self,
        connection: Connection,
        command: Command,
        header: _Header,
        topic: TopicConfig,
        queue_id: int,
    ) -> None:
        """Store a half message and respond with the offsets that END_TRANSACTION must name."""
        half = self._transactions.encode(
            header,
            command.body,
            topic=topic.name,
            queue_id=queue_id,
            born_host=self.born_host(connection, command),
            opener=principal_of(command)[0],
        )

        def opened(half_offset: int, offsets: list[int], error: DLedgerError | None) -> None:
            if error is not None:
                self._fail(connection, command, error)
                return
            own_id = offset_message_id(self._store_host, offsets[0])
            stored_id = self._stored_id(offsets[0]) if header.once else own_id  # may be a retry
            ext = _receipt(stored_id, queue_id, half_offset)
            connection.reply(command, 0, {**ext, "transactionId": half.encoded.unique_key})

        send = EncodedSend(topic, Origin.PRODUCER, header, command.body, half.encoded, _HALVES, 0)
        halves, message_id = self._context.store.topic(_HALVES.name), None
        if header.once and halves is not None:
            message_id = MessageId(
                topic.name, half.encoded.unique_key, halves.topic_id, is_half=True
            )
        self._admit(send, message_id).begin()  # needs no `end`, as it adds nothing to the backlog
        self._transactions.open(half, opened, once=header.once)

    def born_host(self, connection: Connection, command: Command) -> bytes:
        """Return the packed address of the message's producer.

        For a forwarded request, this is the original address that the follower reports.
        """
        raw, authorizer = command.raw_ext, self._context.authorizer
        # Search the raw bytes first: decoding all fields again would double the cost of a send.
        if raw is None or _FORWARDED_MARK in bytes(raw):
            forwarded = command.ext.get(EXT_BORN_HOST)
            if forwarded and (authorizer is None or authorizer.is_server(connection)):
                return packed_host(*forwarded.rpartition(":")[::2])
        return peer_host(connection)

    def _fail(self, connection: Connection, command: Command, error: DLedgerError) -> None:
        respond(connection, command, error, self._redirect)

    def _choose_queue(self, topic: TopicConfig, header: _Header, batch: bytes) -> int:
        has_priority = _property_of(Property.PRIORITY, header, batch)
        if topic.has_priorities:
            if has_priority and _property_of(Property.SHARDING_KEY, header, batch):
                reason = "the priority selects the queue; set only one of them"
                self._warn_ignored("shard_key", topic.name, reason)
            return queue_of_priority(topic, header.properties, batch)
        if has_priority and not topic.name.startswith(GROUP_TOPIC_PREFIXES):
            reason = "the topic has no priorities; see `dledger topic create --priorities`"
            self._warn_ignored("priority", topic.name, reason)
        if header.queue_id >= 0:
            return checked_queue(topic, header.queue_id)
        return self._queues.choose(topic, _property_of(Property.SHARDING_KEY, header, batch))

    def _new_topic(self, header: _Header, batch: bytes) -> TopicConfig:
        """Return the configuration of the topic that this send creates automatically.

        A message with a priority creates a priority topic.

        Raises:
            InvalidParameterError: The topic name is invalid.
            GroupNotFoundError: It is the retry or dead-letter topic of an unknown consumer group.
            TopicNotFoundError: Automatic creation is off, or the default topic that the send
                names may not be used as a model for new topics.
        """
        name = header.topic
        validate_topic(name)
        group = system_topics.group_of_retry_topic(name)
        if group is not None:
            config = self._context.store.group(group)
            if config is None:
                raise GroupNotFoundError(f"subscription group {group} does not exist")
            return system_topics.retry_topic_config(group, config.retry_queue_count)
        if system_topics.is_dead_letter_topic(name):
            group = name[len(DEAD_LETTER_PREFIX) :]
            if self._context.store.group(group) is None:
                raise GroupNotFoundError(f"subscription group {group} does not exist")
            return system_topics.dead_letter_topic_config(group)
        template = self._creator.template(header.default_topic)
        if template is None or self._context.is_system_topic(name):
            raise TopicNotFoundError(f"topic[{name}] not exist, apply first please!")
        if _property_of(Property.LITE_TOPIC, header, batch):
            raise not_a_parent(name)
        has_priority = _property_of(Property.PRIORITY, header, batch)
        count = min(max(1, header.default_topic_queue_count), template.write_queue_count)
        return TopicConfig(
            name=name,
            read_queue_count=count,
            write_queue_count=count,
            permission=template.permission & ~int(Permission.INHERIT),
            attributes=dict(PRIORITY_ATTRIBUTES) if has_priority else {},
        )


def checked_queue(topic: TopicConfig, wanted: int) -> int:
    """Return a queue ID, or raise `InvalidParameterError` if the topic has no such queue."""
    limit = topic.queue_count
    if not 0 <= wanted < limit:
        raise InvalidParameterError(
            f"request queueId[{wanted}] is illegal, topic {topic.name} has {limit} queues"
        ).because(Refusal.NO_SUCH_QUEUE)
    return wanted


def _batch_of(command: Command, header: _Header) -> bytes:
    """Return the encoded messages of a batch, or b"" if the send has a single message."""
    if not header.batch:
        return b""
    is_prefixed = command.code == RequestCode.SEND_DEDUPLICATED
    return split_ids(command.body)[1] if is_prefixed else command.body


def _origin(header: _Header) -> Origin:
    return Origin.EXEMPT_OUTPUT if header.output else Origin.PRODUCER


def _message_id(send: EncodedSend) -> MessageId | None:
    """Return the id that recognizes the retries of a single message, or None for a batch."""
    if not (key := send.encoded.unique_key):
        return None
    is_timed = bool(send.due_ms) or Property.TIMER_DELIVER_MS in send.header.properties
    return MessageId(send.topic.name, key, send.topic.topic_id, is_timed=is_timed)


def _identity(header: _Header) -> SendIdentity | None:
    """Return the producer ID and sequence number, or None for other clients than dledger's.

    Raises:
        InvalidParameterError: The fields are malformed, or the send names no queue.
    """
    digits = header.producer_id
    if not digits:
        return None
    sequence = header.sequence
    if sequence is None or not 0 <= sequence <= _SEQUENCE_MAX:
        raise InvalidParameterError(
            f"invalid {EXT_SEQUENCE} {sequence}: expected 0 to {_SEQUENCE_MAX}"
        )
    if header.queue_id < 0:
        raise InvalidParameterError(f"a send with {EXT_PRODUCER_ID} must name its queue")
    try:
        raw = bytes.fromhex(digits)
    except ValueError:
        raw = b""
    if len(raw) != _PRODUCER_ID_BYTES:
        raise InvalidParameterError(f"{EXT_PRODUCER_ID} must be 16 hexadecimal digits")
    return SendIdentity(int.from_bytes(raw, "big"), sequence)


def _receipt_of(results: list[StoredSend]) -> dict[str, str]:
    """Return the response fields for messages with deduplication ids, led by the first message."""
    first = results[0]
    ids = ",".join(result.offset_message_id for result in results)
    ext = _receipt(ids, first.queue_id, first.queue_offset)
    ext[EXT_DEDUPLICATED] = "1" if first.is_duplicate else "0"
    if len(results) == 1:
        ext["transactionId"] = first.unique_key
    if first.recall_handle:
        ext["recallHandle"] = first.recall_handle
    return ext


def _due_times(due_ms: Sequence[int]) -> dict[str, str]:
    """Return the response field from which a producer makes the recall handles of a batch."""
    return {EXT_DUE_MS: ",".join(map(str, due_ms))} if due_ms else {}


def _receipt(ids: str, queue_id: int, queue_offset: int) -> dict[str, str]:
    return {
        "msgId": ids,
        "queueId": str(queue_id),
        "queueOffset": str(queue_offset),
        **RESPONSE_FIELDS,
    }
