"""Handler for CONSUMER_SEND_MESSAGE_BACK, by which a consumer returns a failed message."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Callable
from functools import partial

from broker import system_topics
from broker.access.permissions import SUB, checks, of_topic, on_group
from broker.activity.consumer_activity import GroupQueue
from broker.activity.job_statistics import worker_name
from broker.context import BrokerContext
from broker.delays.admission import Delays, as_scheduled
from broker.delays.limits import check_timer_share
from broker.handler_registry import HandledBy, handles, respond
from broker.messages import dead_letters
from broker.messages.copies import copy_of
from broker.messages.delays import Schedule
from broker.reading.message_reader import MessageReader, real_topic
from broker.replicated.messages_command import EncodedMessage
from broker.send.lite_admission import check_retry
from broker.topics.auto_creation import AutoCreator, definite_failure
from broker.topics.consumption import check_room_for_copy
from dledger.access.audit import EXT_OPERATION, Operation
from dledger.codes import EXT_DEAD, EXT_TRACEBACK, Refusal
from dledger.codes import RequestCode as Code
from dledger.errors import (
    DLedgerError,
    GroupNotFoundError,
    InvalidParameterError,
    InvariantError,
    RequestError,
)
from dledger.message import (
    Property,
    decode_stored,
    reencode_properties,
)
from dledger.model import GroupConfig, TopicConfig
from dledger.remoting.commands import Command
from dledger.remoting.headers import ConsumerSendBackHeader
from dledger.remoting.server import Connection

logger = logging.getLogger(__name__)


class NoSuchMessageError(RequestError):
    """The message to send back is not stored here. The request had no effect."""

    refusal = Refusal.MESSAGE_GONE


class SendBackHandlers:
    """Handler that stores failed messages for redelivery or as dead letters. Leader only."""

    def __init__(
        self,
        context: BrokerContext,
        creator: AutoCreator,
        reader: MessageReader,
        delays: Delays,
        *,
        store_host: bytes,
        redirect: Callable[[Connection, Command], None],
    ) -> None:
        """Create the handler.

        `store_host` is the packed address used in message IDs. `redirect` receives requests that
        had no effect because this replica lost leadership.
        """
        self._context = context
        self._creator = creator
        self._reader = reader
        self._delays = delays
        self._store_host = store_host
        self._redirect = redirect
        self._round_robin = itertools.count()

    @handles(
        Code.CONSUMER_SEND_MESSAGE_BACK,
        at=HandledBy.LEADER,
        requires=[on_group(SUB, "group"), checks("Sub on the message's own topic")],
    )
    def send_back(self, connection: Connection, command: Command) -> None:
        """Copy a message for redelivery or dead-lettering, and respond when it is committed.

        Raises:
            DLedgerError: The request was refused and nothing was proposed.
        """
        header = command.header(ConsumerSendBackHeader)
        self._context.gate.check()
        group = self._context.store.group(header.group)
        if group is None:
            raise GroupNotFoundError(f"subscription group {header.group} does not exist")
        data = self._reader.view(header.physical_offset) if header.physical_offset >= 0 else None
        if data is None:
            text = f"look message by offset failed, {header.physical_offset}"
            raise NoSuchMessageError(text)
        stored = bytes(data)
        message = decode_stored(stored, decompress=False)
        self._context.require(command, of_topic(real_topic(data), SUB))
        if self._context.numbering.is_other_message(message, header.origin_message_id):
            text = f"a forced switch has lost the message at offset {header.physical_offset}"
            raise NoSuchMessageError(text)
        message.reconsume_times = max(message.reconsume_times, header.reconsume_times or 0)
        filters, misdirection = self._context.filters, ""
        if message.topic == system_topics.retry_topic(group.name):
            misdirection = filters.misdirection(connection.id, group.name, message.properties)
        if misdirection:
            filters.warn(misdirection)
        back = dead_letters.send_back(
            message,
            group,
            delay_level=header.delay_level,
            reconsume_max=header.max_reconsume_times,
            reason=header.reason,
            now_ms=self._context.clock.wall_ms(),
            is_attempt=not misdirection,
        )
        if not back.is_dead:
            check_retry(self._context, message.topic, group.name)
        elif command.ext.get(EXT_OPERATION) == Operation.RETRY:
            raise InvalidParameterError(
                f"consumer group {group.name} has no retry queue, or the message's properties are "
                "too large for a retry or contain the byte 0x01: send the message again instead"
            )
        if back.forgoes_retries:
            logger.warning(
                "a failed message becomes a dead letter without a retry; keep its properties below "
                "32,000 bytes and free of the byte 0x01: group=%s topic=%s id=%s",
                group.name,
                message.topic,
                message.message_id,
            )
        queue = GroupQueue(group.name, message.topic, message.queue_id)
        committed = self._context.store.consumer_offset(*queue)
        is_oldest = committed is None or message.queue_offset <= committed
        check_room_for_copy(self._context, queue, len(stored), is_oldest=is_oldest)
        topic = self._context.store.topic(back.topic)
        failure = None if misdirection else header.reason
        record = partial(self._record, connection, command, queue, back, failure)

        def created(made: TopicConfig | None, error: DLedgerError | None) -> None:
            if made is None:
                failure = definite_failure(error, f"topic {back.topic}")
                self._fail(connection, command, failure)
                return
            try:
                encoded = self._encode(stored, back, header, made)
                self._append(connection, command, encoded, record)
            except InvariantError:
                raise
            except DLedgerError as refused:
                self._fail(connection, command, refused)

        if topic is None:
            self._creator.ensure_topic(_config_of(back, group), created)
        else:
            encoded = self._encode(stored, back, header, topic)
            self._append(connection, command, encoded, record)

    def _record(
        self,
        connection: Connection,
        command: Command,
        queue: GroupQueue,
        back: dead_letters.SendBack,
        reason: str | None,
    ) -> dict[str, str]:
        """Count a stored copy, and return the response's fields. No reason means no failure."""
        context, group = self._context, queue.group
        context.statistics.returned(group, queue.topic)
        if reason is not None and EXT_OPERATION not in command.ext:
            origin = back.properties.get(Property.RETRY_TOPIC, queue.topic)
            traceback = command.ext.get(EXT_TRACEBACK, "")
            worker = worker_name(context.clients, group, connection)
            context.jobs.sent_back(group, origin, reason, traceback, worker, is_dead=back.is_dead)
        return {EXT_DEAD: "1"} if back.is_dead else {}

    def _encode(
        self,
        stored: bytes,
        back: dead_letters.SendBack,
        header: ConsumerSendBackHeader,
        topic: TopicConfig,
    ) -> tuple[TopicConfig, int, EncodedMessage]:
        """Return the destination topic, the queue ID and the encoded copy."""
        queue_id = next(self._round_robin) % max(1, topic.write_queue_count)
        schedule = self._schedule_of(back, header, queue_id)
        properties = back.properties
        target, target_queue = topic, queue_id
        raw = reencode_properties(properties)
        if schedule is not None:
            target, target_queue = self._delays.topic_of(schedule), schedule.queue_id
            raw = schedule.properties.encode()
        encoded = copy_of(
            decode_stored(stored, decompress=False),
            topic=target.name,
            queue_id=target_queue,
            reconsume_times=back.reconsume_times,
            properties=properties,
            raw=raw,
            store_host=self._store_host,
        )
        if schedule is not None:
            encoded = as_scheduled(encoded, schedule.deliver_ms)
        return target, target_queue, encoded

    def _schedule_of(
        self, back: dead_letters.SendBack, header: ConsumerSendBackHeader, queue_id: int
    ) -> Schedule | None:
        if back.is_dead:
            return None
        check_timer_share(self._context.usage, back.topic, 1, 1, is_output=True)
        rules, now_ms = self._delays.rules, self._context.clock.wall_ms()
        if header.delay_ms is not None:
            if header.delay_ms < 0:
                raise InvalidParameterError(
                    f"dlDelayMs must not be negative, got {header.delay_ms}"
                )
            if header.delay_ms == 0:
                back.properties.pop(Property.DELAY, None)
                return None
            return rules.plan_exactly(
                back.properties,
                topic=back.topic,
                queue_id=queue_id,
                delay_ms=header.delay_ms,
                now_ms=now_ms,
            )
        properties = reencode_properties(back.properties).decode()
        return rules.plan(properties, topic=back.topic, queue_id=queue_id, now_ms=now_ms)

    def _append(
        self,
        connection: Connection,
        command: Command,
        target: tuple[TopicConfig, int, EncodedMessage],
        record: Callable[[], dict[str, str]],
    ) -> None:
        topic, queue_id, encoded = target

        def appended(_offset: int, _offsets: list[int], error: DLedgerError | None) -> None:
            if error is not None:
                self._fail(connection, command, error)
            else:
                connection.reply(command, 0, record())

        self._context.appender.append(topic, queue_id, [encoded], appended)

    def _fail(self, connection: Connection, command: Command, error: DLedgerError) -> None:
        respond(connection, command, error, self._redirect)


def _config_of(back: dead_letters.SendBack, group: GroupConfig) -> TopicConfig:
    if back.is_dead:
        return system_topics.dead_letter_topic_config(group.name)
    return system_topics.retry_topic_config(group.name, group.retry_queue_count)
