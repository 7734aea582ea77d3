"""Handler for IMPORT_MESSAGES, which stores the messages that another broker group gives up."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from functools import partial

from msgspec.structs import replace

from broker.access.permissions import SERVERS
from broker.activity.consumer_activity import GroupQueue
from broker.append.fence import FencedError
from broker.append.kept_share import delayed_room_bytes, grown, room_bytes
from broker.context import BrokerContext
from broker.delays.delivery import TimerDelivery
from broker.delays.limits import check_timer_limits
from broker.handler_registry import HandledBy, handles
from broker.messages.copies import copy_of, queue_for
from broker.messages.expiry import has_ttl, may_expire
from broker.messages.retention_policy import attributes_to_adopt, keeps_less, policy_of, protections
from broker.migration.remaining import holds_user_messages
from broker.other_groups import OtherGroups
from broker.reading.message_reader import real_topic
from broker.replicated.messages_command import EncodedMessage
from broker.send.message_ttl import TtlTopics
from broker.system_topics import SCHEDULE_TOPIC, TIMER_TOPIC
from broker.topics.auto_creation import AutoCreator, await_created
from broker.topics.automatic_attributes import adopt_attributes
from broker.topics.consumption import Consumption, check_room_for_copy
from dledger.attributes import KEEP_UNTIL_CONSUMED
from dledger.codes import DEAD_LETTER_PREFIX
from dledger.codes import RequestCode as Code
from dledger.errors import (
    InvalidParameterError,
    RequestError,
    TopicNotFoundError,
)
from dledger.message import (
    ReceivedMessage,
    decode_properties,
    decode_stored,
    stored_earlier_age_ms,
    stored_properties,
    validate_topic,
)
from dledger.model import TopicConfig
from dledger.remoting.bodies.migration import ImportMessages, decode_body
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection
from dledger.retention import HOUR_MS


class ImportHandlers:
    """Handler that appends moved messages, keeping their ids, properties, due times and expiry."""

    def __init__(
        self,
        context: BrokerContext,
        creator: AutoCreator,
        timers: TimerDelivery,
        others: OtherGroups,
        *,
        store_host: bytes,
    ) -> None:
        """Create the handler. `store_host` is the packed address used in offset message IDs."""
        self._context = context
        self._creator = creator
        self._timers = timers
        self._others = others
        self._store_host = store_host
        self._ttl_topics = TtlTopics(context)
        self._lock = asyncio.Lock()  # a retried request must see the timers of the first attempt

    @handles(Code.IMPORT_MESSAGES, at=HandledBy.LEADER, requires=[SERVERS])
    async def import_messages(self, connection: Connection, command: Command) -> None:
        """Respond once `_store` has returned."""
        self._others.check_target(command)
        await self._store(decode_body(command.body, ImportMessages))
        connection.reply(command)

    async def store_again(self, queue: GroupQueue, batch: list[bytes]) -> None:
        """Copy a consumer group's next retries to the end of their queue.

        They replace their originals, so neither a fence nor a full kept share refuses them.

        Durability: committed on a majority on return.
        """
        context, (_, topic, queue_id) = self._context, queue
        context.gate.check()
        check_room_for_copy(context, queue, sum(map(len, batch)), is_oldest=True)
        age_ms = context.message_ages.age_ms
        copies = [
            self._copy(decode_stored(stored, decompress=False), stored, queue_id, 0, age_ms(stored))
            for stored in batch
        ]
        await self._append(topic, queue_id, copies)

    async def _store(self, request: ImportMessages) -> None:
        """Store the messages. A delayed message that already waits here is skipped.

        A batch is refused if it would exceed the kept share, at which sends stop, or the limit of a
        dead-letter topic, beyond which its oldest messages are no longer kept.

        Durability: committed on a majority on return.
        """
        async with self._lock:
            # A deposed leader may still have a timer that its successor has moved away.
            await self._context.raft.read_barrier()
            if self._context.fence.is_fenced:
                raise FencedError(self._context.config.broker_name)
            self._context.check_not_retired()
            for topic in request.topics:
                await self._ensure_topic(topic)
            await self._match_retention(request)
            self._context.gate.check_new_data()
            queues: dict[tuple[str, int], list[EncodedMessage]] = defaultdict(list)
            sizes = Counter[tuple[str, int]]()
            stored_bytes = delayed_bytes = 0
            for stored, due_ms, age_ms in request.messages:
                message = decode_stored(stored, decompress=False)
                topic = self._topic(message.topic, due_ms)
                if due_ms:  # a timer for a missing topic would be dropped
                    self._existing(real_topic(stored))
                queue_id = queue_for(topic, message.queue_id)
                if not (due_ms and self._is_waiting(message, stored, due_ms)):
                    copy = self._copy(message, stored, queue_id, due_ms, age_ms)
                    queues[message.topic, queue_id].append(copy)
                    sizes[message.topic, queue_id] += len(stored)
                    if due_ms:
                        delayed_bytes += len(stored)
                    elif policy_of(topic).keep_until_consumed:
                        stored_bytes += len(stored)
            if any(due_ms for _, due_ms, _ in request.messages):
                check_timer_limits(self._context.usage)
            self._check_room(stored_bytes, delayed_bytes)
            for queue, copies in queues.items():
                self._check_dead_letters(*queue, len(copies), sizes[queue])
            await asyncio.gather(*(self._append(*queue, each) for queue, each in queues.items()))
            gate = self._context.gate  # the next measurement may be many batches away
            gate.kept = grown(gate.kept, stored_bytes, delayed_bytes)

    async def _match_retention(self, request: ImportMessages) -> None:
        """Let the topics adopt what they lack, and refuse the batch if one still keeps less."""
        context = self._context
        default_ms = context.config.store.retention_hours * HOUR_MS
        for name, attributes in request.attributes.items():
            topic = self._existing(name)
            theirs = replace(topic, attributes=attributes)
            lacking = attributes_to_adopt(topic, protections(theirs), default_ms)
            is_stated = (
                KEEP_UNTIL_CONSUMED in topic.attributes or policy_of(topic).keep_until_consumed
            )
            if policy_of(theirs).keep_until_consumed and not is_stated:
                lacking[KEEP_UNTIL_CONSUMED] = "true"
            await adopt_attributes(context, name, lacking, request.source)
            if keeps_less(
                self._existing(name), default_ms, theirs, request.retention_hours * HOUR_MS
            ):
                raise RequestError(
                    f"topic {name} would give up the messages sooner here: use `dledger topic "
                    "update` to give it the same retention and time to live in all broker groups"
                )

    def _check_room(self, stored_bytes: int, delayed_bytes: int) -> None:
        needed_bytes = stored_bytes + delayed_room_bytes(delayed_bytes)
        if needed_bytes > (left_bytes := room_bytes(self._context.gate.kept_and_owed)):
            raise RequestError(
                f"the messages need {needed_bytes} bytes of the kept share, but {left_bytes} are "
                "left: consume its backlog or enlarge its disks"
            )

    def _check_dead_letters(self, name: str, queue_id: int, count: int, size_bytes: int) -> None:
        store = self._context.store
        topic = store.topic(name) if name.startswith(DEAD_LETTER_PREFIX) else None
        if topic and not Consumption(store, {}).keeps_dead_letters(
            topic, queue_id, count, size_bytes
        ):
            raise RequestError(
                f"the messages would exceed the backlog limit of {name}, so its oldest could be "
                "deleted: replay or delete dead letters, or raise the limit"
            )

    def _topic(self, name: str, due_ms: int) -> TopicConfig:
        """Return the topic of an imported message, if such a message may be stored in it."""
        if due_ms:
            is_valid = due_ms > 0 and name in (SCHEDULE_TOPIC, TIMER_TOPIC)
        else:
            is_valid = holds_user_messages(self._context, name)
        if not is_valid:
            raise InvalidParameterError(f"this message does not belong in topic {name}")
        return self._existing(name)

    def _existing(self, name: str) -> TopicConfig:
        topic = self._context.store.topic(name)
        if topic is None:
            raise TopicNotFoundError(f"topic {name} does not exist: create it here first")
        return topic

    def _is_waiting(self, message: ReceivedMessage, stored: bytes, due_ms: int) -> bool:
        """A timer in flight does not count: it may be moving to the source of this message."""
        return any(
            timer.deliver_ms == due_ms
            and not self._timers.is_in_flight(timer)
            and _identity(waiting) == _identity(stored)
            for timer, waiting in self._context.timer_bodies.find(message.unique_key)
        )

    def _copy(
        self, message: ReceivedMessage, stored: bytes, queue_id: int, due_ms: int, age_ms: int
    ) -> EncodedMessage:
        """Return the copy of a message. Mark its topic if it has its own TTL."""
        raw, topic = bytes(stored_properties(stored)), self._existing(message.topic)
        if has_ttl(raw) and (destination := self._context.store.topic(real_topic(stored))):
            self._ttl_topics.mark(destination)
        earlier_age_ms = 0
        if may_expire(topic) and not due_ms:
            is_aging = has_ttl(raw) or policy_of(topic).ttl_ms
            earlier_age_ms = max(1, stored_earlier_age_ms(stored) + age_ms if is_aging else 0)
        copy = copy_of(
            message,
            topic=message.topic,
            queue_id=queue_id,
            reconsume_times=message.reconsume_times,
            properties=decode_properties(raw),
            raw=raw,
            store_host=self._store_host,
            earlier_age_ms=earlier_age_ms,
        )
        # A waiting message has its due time in place of the tag hash, and no indexed keys.
        return EncodedMessage(copy.stored, tag_hash=due_ms) if due_ms else copy

    async def _append(self, topic: str, queue_id: int, messages: list[EncodedMessage]) -> None:
        config = self._existing(topic)
        if error := await self._context.appender.append_and_wait(config, queue_id, messages):
            raise error

    async def _ensure_topic(self, config: TopicConfig) -> None:
        validate_topic(config.name)
        limit = self._context.config.limits.queue_count_max
        counts = config.read_queue_count, config.write_queue_count
        if not holds_user_messages(self._context, config.name) or not all(
            0 < count <= limit for count in counts
        ):
            raise InvalidParameterError(
                f"topic {config.name} must not be reserved and must have 1 to {limit} queues"
            )
        await await_created(partial(self._creator.ensure_topic, config), f"topic {config.name}")


def _identity(stored: bytes) -> tuple[object, ...]:
    """Return what the copies of one send share. Clients may use a message ID for several sends."""
    message = decode_stored(stored, decompress=False)
    return bytes(stored_properties(stored)), message.body, message.flag, message.born_timestamp_ms
