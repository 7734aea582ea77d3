"""Marking of Celery and Taskiq queues, which are kept until consumed by default. Leader only.

The adapters state that a message is a task with the property `TASK_PROPERTY`, which needs no
permission beyond sending. The appender notices it, and the next pass marks the topic.

Adapters of earlier releases set no property, and a leader can fail before its next pass. Stored
messages are therefore inspected, also by their body: those that an exchange routes, the newest
ones of a topic once per term, and all unconsumed ones when retention or a retirement is about to
give them up.

That last inspection is what makes deletion safe, however a task entered its topic and at no cost
to sends: an unconsumed message of an unmarked topic is deleted only after it has been inspected.
One of which no replica has an intact copy counts as inspected, because it can never run.

An exchange is also marked if a queue that is bound to it is kept, whatever its messages are.

A topic with `keep.until.consumed=false` is never inspected. One that is kept already is inspected
until it also waits for its workers.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import msgspec

from broker.context import BrokerContext
from broker.messages.retention_policy import policy_of
from broker.replicated import bindings, topic_groups
from broker.replicated.commands import encode_entry
from broker.replicated.topic_groups import has_group_table
from broker.topics.automatic_attributes import (
    encode_with_attribute,
    is_undecided,
    keep_until_consumed,
)
from broker.topics.consumption import Consumption, awaited_groups
from broker.topics.provisional_exchanges import is_provisional
from dledger.attributes import KEEP_UNTIL_CONSUMED
from dledger.codes import EXCHANGE_SUFFIX, OWN_GROUP_DECIDED, TASK_PROPERTY
from dledger.errors import (
    DiskFailureError,
    DLedgerError,
    InvariantError,
    NotLeaderError,
    RepairPendingError,
)
from dledger.message import ReceivedMessage, decode_stored_batch, inflate
from dledger.message.task_envelopes import is_celery_task
from dledger.model import TopicConfig
from store.state.index_buffer import Queue
from store.state.keys import UNIT

logger = logging.getLogger(__name__)

TASK: Final = "mark-task-queues"
STEP_S: Final = 0.002  # longest time to run without yielding to the event loop
MESSAGES_PER_STEP: Final = 512
BYTES_PER_STEP: Final = 256 * 1024  # or one message
SPANS_PER_STEP: Final = 32  # each may need the checksum of a whole log entry
REPAIR_WAIT_S: Final = 2.0

_REPAIR_POLL_S: Final = 0.02
_SMALL_BYTES: Final = 4096
# Taskiq's serializers all write the names of these fields.
_TASKIQ_FIELDS: Final = (b"task_id", b"task_name", b"labels", b"kwargs")


class _KombuProperties(msgspec.Struct):
    delivery_info: dict[str, Any]
    reply_to: Any = None


class _KombuEnvelope(msgspec.Struct):
    """The first line of a message from the Celery transport; see `dledger.celery.payload`."""

    properties: _KombuProperties
    headers: dict[str, Any] | None = None
    content_type: Any = msgspec.field(default=None, name="content-type")


def is_task(message: ReceivedMessage) -> bool:
    """Return whether a message has the body of a Celery or Taskiq task. No I/O."""
    body = message.body
    if b"delivery_info" not in body and b"task_name" not in body:
        return False
    if (envelope := _envelope(body)) is None:
        # A Taskiq task has its ID as its only key.
        keys = [key.encode() for key in message.keys]
        return len(keys) == 1 and all(part in body for part in (*_TASKIQ_FIELDS, *keys))
    is_request = envelope.properties.reply_to is not None
    return is_celery_task(envelope.headers, envelope.content_type, body, is_request=is_request)


def _envelope(body: bytes) -> _KombuEnvelope | None:
    try:
        return msgspec.json.decode(body.partition(b"\n")[0], type=_KombuEnvelope)
    except msgspec.DecodeError, ValueError, RecursionError:
        return None


def has_task_body(message: ReceivedMessage) -> bool:
    """Return `is_task` of a message that may be compressed."""
    return inflate(message) and is_task(message)


def may_lack_workers(topic: TopicConfig) -> bool:
    """Return whether nobody has decided if a topic waits for the group of its own name."""
    return OWN_GROUP_DECIDED not in topic.attributes and not topic.name.endswith(EXCHANGE_SUFFIX)


@contextmanager
def skip_topic_on_error(context: BrokerContext, task: str, topic: str) -> Iterator[None]:
    """Report and suppress the failure to read or mark one topic."""
    try:
        yield
    except InvariantError, DiskFailureError, NotLeaderError:
        raise
    except DLedgerError as error:
        context.tasks.health.record_failure(task, f"topic {topic}: {error}")


class TaskQueues:
    """Marker of task queues as kept until consumed.

    Attributes:
        has_skipped_workers: Whether the latest `mark` began without the table of awaited groups,
            so that a task queue may not wait for its workers yet.
    """

    def __init__(
        self, context: BrokerContext, is_kept_elsewhere: Callable[[str], bool] = lambda _: False
    ) -> None:
        """`is_kept_elsewhere` is `TopicView.is_kept`."""
        self.has_skipped_workers = False
        self._is_kept_elsewhere = is_kept_elsewhere
        self._context = context
        self._sampled: dict[int, int] = {}  # by topic ID: the term of `_inspect_newest`
        self._inspected: dict[Queue, range] = {}  # offsets that hold no task
        self._kombu_topic_ids: set[int] = set()  # an inspection found a message from kombu
        self._yielded_s = 0.0

    async def mark(self) -> None:
        """Mark the topics that have received tasks.

        A failure is only reported: `inspect` decides before anything is deleted.
        """
        context, store = self._context, self._context.store
        self.has_skipped_workers = not has_group_table(store)
        with context.tasks.health.attempt(TASK):
            arrivals = context.appender.task_arrivals.topic_ids
            arrivals.difference_update([key for key in arrivals if not store.topic_by_id(key)])
            self._sampled = {key: at for key, at in self._sampled.items() if store.topic_by_id(key)}
            self._kombu_topic_ids = set(filter(store.topic_by_id, self._kombu_topic_ids))
            self._inspected = {
                queue: done for queue, done in self._inspected.items() if queue in store.queues
            }
            for name in store.topics:
                if not context.raft.is_serving:
                    return
                if (topic := store.topic(name)) is not None and self._may_hold_tasks(topic):
                    with skip_topic_on_error(context, TASK, name):
                        if topic.topic_id in arrivals:
                            await self._keep(topic)
                        elif self._feeds_kept_queue(topic):
                            await keep_until_consumed(context, topic, "a bound queue is kept")
                        elif self._sampled.get(topic.topic_id) != context.raft.term:
                            await self._inspect_newest(topic)
                await self._pace()

    async def inspect(
        self, consumption: Consumption, queue: Queue, offsets: range, deadline_s: float
    ) -> None:
        """Mark a topic if a task is among those of these messages that its workers would need.

        Skip the messages already inspected. Take at least one step, and stop at the monotonic time
        `deadline_s`.

        Raises:
            DLedgerError: A message is unreadable, or the topic could not be marked.
        """
        topic = self._context.store.topic_by_id(queue[0])
        if topic is None:
            return
        at = self.first_uninspected(consumption, topic, queue[1], offsets)
        offsets = range(self._first_needed(consumption, topic, queue[1], offsets), offsets.stop)
        while at < offsets.stop:
            stored, count = await self._read_repaired(queue, range(at, offsets.stop))
            if await self._find_task(topic, decode_stored_batch(stored, packed=[])):
                await self._keep(topic)
                return
            at += count
            self._inspected[queue] = range(offsets.start, at)
            await self._pace()
            if not count or self._context.clock.monotonic() >= deadline_s:
                return

    def first_uninspected(
        self, consumption: Consumption, topic: TopicConfig, queue_id: int, offsets: range
    ) -> int:
        """Return the first of these offsets that may hold an unnoticed task, or else their end."""
        if not self._may_hold_tasks(topic):
            return offsets.stop
        start = self._first_needed(consumption, topic, queue_id, offsets)
        done = self._inspected.get((topic.topic_id, queue_id), range(0))
        return done.stop if start in done and not self._feeds_kept_queue(topic) else start

    def _feeds_kept_queue(self, topic: TopicConfig) -> bool:
        """Return whether a topic is an unmarked exchange of a queue that is kept until consumed."""
        store = self._context.store
        if KEEP_UNTIL_CONSUMED in topic.attributes:
            return False
        names = set(bindings.queues_of(store.rows, topic.topic_id))
        # Without a stored binding, workers read the exchange. A direct one may lack the suffix.
        if topic.name.endswith(EXCHANGE_SUFFIX) or topic.topic_id in self._kombu_topic_ids:
            names |= awaited_groups(self._context, topic.name)
        return any(map(self._is_kept, names))

    def _is_kept(self, name: str) -> bool:
        queue = self._context.store.topic(name)
        return policy_of(queue).keep_until_consumed if queue else self._is_kept_elsewhere(name)

    def _first_needed(
        self, consumption: Consumption, topic: TopicConfig, queue_id: int, offsets: range
    ) -> int:
        """Routing consumes a message for the bound queues, but not for the topic's own queue."""
        first = consumption.first_unconsumed(topic, queue_id).offset
        if bindings.queues_of(self._context.store.rows, topic.topic_id):
            first = min(first, consumption.position(topic.name, topic, queue_id))
        return max(offsets.start, first)

    async def _inspect_newest(self, topic: TopicConfig) -> None:
        """Inspect one step of each queue. An empty topic is inspected again in the next pass."""
        store, term, is_empty = self._context.store, self._context.raft.term, True
        for queue_id in range(topic.read_queue_count):
            queue = topic.topic_id, queue_id
            low, high = store.queue_bounds(*queue)
            if low >= high:
                continue
            is_empty = False
            # Large messages fill a step before it reaches the newest one.
            stored = self._read(queue, range(high - 1, high))[0]
            stored += self._read(queue, range(max(low, high - 1 - SPANS_PER_STEP), high - 1))[0]
            if await self._find_task(topic, decode_stored_batch(stored, packed=[])):
                await self._keep(topic)
                return
            await self._pace()
            if store.topic(topic.name) != topic:
                return
        if not is_empty:
            self._sampled[topic.topic_id] = term

    async def _find_task(self, topic: TopicConfig, messages: list[ReceivedMessage]) -> bool:
        """Return whether a message is a task, and record a topic with other messages from kombu."""
        for message in messages:
            if TASK_PROPERTY in message.properties or has_task_body(message):
                return True
            if b"delivery_info" in message.body and _envelope(message.body) is not None:
                self._kombu_topic_ids.add(topic.topic_id)
            if len(message.body) > _SMALL_BYTES:  # inflating takes long
                message.body = b""
                await self._pace()
        return False

    async def _keep(self, topic: TopicConfig) -> None:
        """Mark a topic, and have it wait for its workers even if none has started yet.

        Otherwise any group that looks at the tasks would be the only one that the topic waits for.
        A direct exchange shares the topic of the queue with its name. Whether that queue exists is
        unknown here, so such a topic waits too, until a user releases it.
        """
        context = self._context
        if is_added := has_group_table(context.store) and may_lack_workers(topic):
            await self._add_worker_group(topic)
        if KEEP_UNTIL_CONSUMED not in topic.attributes:
            await keep_until_consumed(context, topic, "it is a task queue")
        if is_added and (kept := context.store.topic_by_id(topic.topic_id)) is not None:
            await context.raft.submit(
                encode_with_attribute(context, kept, OWN_GROUP_DECIDED, "true")
            )

    async def _add_worker_group(self, topic: TopicConfig) -> None:
        """Have a topic wait for the consumer group of its own name."""
        context, name = self._context, topic.name
        is_exchange = bindings.has_bindings(context.store.rows, topic.topic_id)
        if is_exchange and name not in awaited_groups(context, name):
            logger.warning(
                "a direct exchange keeps its tasks for the queue of its name, which has had no "
                "worker; if there is no such queue, run `dledger consumer release --group %s "
                "--topic %s`",
                *(name, name),
            )
        await context.raft.submit(encode_entry(topic_groups.ChangeTopicGroups([(name, name)])))

    def _may_hold_tasks(self, topic: TopicConfig) -> bool:
        """An exchange stores tasks only for the queues that are, or may be, bound to it."""
        if KEEP_UNTIL_CONSUMED in topic.attributes:
            return (
                policy_of(topic).keep_until_consumed
                and has_group_table(self._context.store)
                and may_lack_workers(topic)
                and is_undecided(self._context, msgspec.structs.replace(topic, attributes={}))
            )
        return is_undecided(self._context, topic) and (
            not topic.name.endswith(EXCHANGE_SUFFIX)
            or is_provisional(self._context, topic)
            or bool(awaited_groups(self._context, topic.name))
        )

    async def _read_repaired(self, queue: Queue, offsets: range) -> tuple[bytes, int]:
        """Like `_read`, but wait briefly for a repair, so that this pass can still finish."""
        deadline_s = self._context.clock.monotonic() + REPAIR_WAIT_S
        while self._context.clock.monotonic() < deadline_s:
            try:
                return self._read(queue, offsets)
            except RepairPendingError:
                await asyncio.sleep(_REPAIR_POLL_S)
        return self._read(queue, offsets)

    def _read(self, queue: Queue, offsets: range) -> tuple[bytes, int]:
        """Return the intact messages of one step, and how many of the offsets it has covered."""
        count, read = min(len(offsets), MESSAGES_PER_STEP), self._context.log.read_optional
        units = self._context.store.read_unit_bytes(*queue, offsets.start, count)
        spans: list[list[int]] = []  # start and stop; the messages of a batch are adjacent
        total_bytes = covered = 0
        for start, size_bytes, _ in UNIT.iter_unpack(units):
            if spans and spans[-1][1] == start:
                spans[-1][1] += size_bytes
            elif len(spans) == SPANS_PER_STEP:
                break
            else:
                spans.append([start, start + size_bytes])
            covered += 1
            total_bytes += size_bytes
            if total_bytes >= BYTES_PER_STEP:
                break
        return b"".join([read(start, stop - start) or b"" for start, stop in spans]), covered

    async def _pace(self) -> None:
        clock = self._context.clock
        if clock.monotonic() - self._yielded_s > STEP_S:
            await asyncio.sleep(0)
            self._yielded_s = clock.monotonic()
