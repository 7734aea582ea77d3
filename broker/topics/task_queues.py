"""Marking of Celery and Taskiq queues, which are kept until consumed by default. Leader only.

The adapters state that a message is a task with the property `TASK_PROPERTY`, which needs no
permission beyond sending. Each pass looks for it in the newest message of a topic.

Adapters of earlier releases set no property, so their tasks are recognized by the body: once in
the newest message of a topic, and in unconsumed messages when retention is about to delete them.

A topic whose `keep.until.consumed` attribute is set, to either value, is never inspected.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import msgspec

from broker.context import BrokerContext
from broker.replicated.feature_levels import Level
from broker.topics.automatic_attributes import is_undecided, keep_until_consumed
from broker.topics.consumption import awaited_groups
from dledger.codes import TASK_PROPERTY
from dledger.errors import DiskFailureError, DLedgerError, InvariantError, NotLeaderError
from dledger.message import ReceivedMessage, decode_stored, inflate
from dledger.model import TopicConfig

TASK: Final = "mark-task-queues"
STEP_S: Final = 0.002  # longest time to run without yielding to the event loop

_EXCHANGE_SUFFIX: Final = "%exchange"  # see `dledger.celery.routing`
# Taskiq's serializers all write the names of these fields.
_TASKIQ_FIELDS: Final = (b"task_id", b"task_name", b"labels", b"kwargs")


class _KombuProperties(msgspec.Struct):
    delivery_info: dict[str, Any]


class _KombuEnvelope(msgspec.Struct):
    """The first line of a message from the Celery transport; see `dledger.celery.payload`."""

    properties: _KombuProperties
    headers: dict[str, Any] | None = None


def is_task(message: ReceivedMessage) -> bool:
    """Return whether a message has the body of a Celery or Taskiq task. No I/O."""
    body = message.body
    try:
        envelope = msgspec.json.decode(body.partition(b"\n")[0], type=_KombuEnvelope)
    except (msgspec.DecodeError, ValueError, RecursionError):
        # A Taskiq task has its ID as its only key.
        keys = [key.encode() for key in message.keys]
        return len(keys) == 1 and all(part in body for part in (*_TASKIQ_FIELDS, *keys))
    return "task" in (envelope.headers or {})


def sample(offsets: range, count_max: int) -> list[int]:
    """Return all offsets, or `count_max` (at least 2) evenly spaced ones including both ends."""
    if len(offsets) <= count_max:
        return list(offsets)
    return [offsets[n * (len(offsets) - 1) // (count_max - 1)] for n in range(count_max)]


@contextmanager
def skip_topic_on_error(context: BrokerContext, task: str, topic: str) -> Iterator[None]:
    """Report and suppress the failure to read or mark one topic."""
    try:
        yield
    except (InvariantError, DiskFailureError, NotLeaderError):
        raise
    except DLedgerError as error:
        context.tasks.health.record_failure(task, f"topic {topic}: {error}")


class TaskQueues:
    """Marker of task queues as kept until consumed."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context
        self._ends: dict[int, list[int]] = {}  # by topic ID: the queues' ends when last inspected
        self._yielded_s = 0.0

    async def mark(self) -> None:
        """Inspect the newest message of each unmarked topic that has grown.

        A failure is only reported: `keep_if_tasks` decides before anything is deleted.
        """
        context, store = self._context, self._context.store
        with context.tasks.health.attempt(TASK):
            self._ends = {key: ends for key, ends in self._ends.items() if store.topic_by_id(key)}
            for name in store.topics:
                if not context.raft.is_serving or store.level < Level.FOURTH_RELEASE:
                    return
                if (topic := store.topic(name)) is not None and self._may_hold_tasks(topic):
                    with skip_topic_on_error(context, TASK, name):
                        await self._inspect_newest(topic)
                await self._pace()

    async def keep_if_tasks(self, topic: TopicConfig, queue_id: int, offsets: list[int]) -> bool:
        """Mark an unmarked topic if one of these messages is a task. Return whether one is.

        Raises:
            DLedgerError: A message is unreadable, or the topic could not be marked.
        """
        for offset in offsets if self._may_hold_tasks(topic) else ():
            if self._is_task_at(topic, queue_id, offset, by_body=True):
                await keep_until_consumed(self._context, topic, "it is a task queue")
                return True
            await self._pace()
        return False

    async def _inspect_newest(self, topic: TopicConfig) -> None:
        store, known = self._context.store, self._ends.get(topic.topic_id)
        bounds = [store.queue_bounds(topic.topic_id, n) for n in range(topic.read_queue_count)]
        for queue_id, (low, high) in enumerate(bounds):
            if low < high and (known is None or known[queue_id : queue_id + 1] != [high]):
                if self._is_task_at(topic, queue_id, high - 1, by_body=known is None):
                    await keep_until_consumed(self._context, topic, "it is a task queue")
                self._ends[topic.topic_id] = [end for _, end in bounds]
                return

    def _may_hold_tasks(self, topic: TopicConfig) -> bool:
        """An exchange stores tasks only for the queues that are bound to it."""
        return is_undecided(self._context, topic) and (
            not topic.name.endswith(_EXCHANGE_SUFFIX)
            or bool(awaited_groups(self._context, topic.name))
        )

    def _is_task_at(self, topic: TopicConfig, queue_id: int, offset: int, *, by_body: bool) -> bool:
        [unit] = self._context.store.read_units(topic.topic_id, queue_id, offset, 1)
        stored = self._context.log.read(unit.physical_offset, unit.size_bytes)
        message = decode_stored(stored, decompress=False)
        if TASK_PROPERTY in message.properties:
            return True
        return by_body and inflate(message) and is_task(message)

    async def _pace(self) -> None:
        clock = self._context.clock
        if clock.monotonic() - self._yielded_s > STEP_S:
            await asyncio.sleep(0)
            self._yielded_s = clock.monotonic()
