"""Recognition of Celery and Taskiq queues, which are kept until consumed by default. Leader only.

The broker recognizes a queue by its newest message. That also covers queues whose workers are away,
clients of older versions, and users who may send tasks but not change topics. A topic whose
`keep.until.consumed` attribute is set, to either value, is left as it is.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any, Final

import msgspec

from broker import system_topics
from broker.context import BrokerContext
from broker.replicated.feature_levels import Level
from broker.topics.automatic_attributes import encode_with_attribute
from broker.topics.consumption import Consumption
from dledger.codes import DEAD_LETTER_PREFIX, RETRY_PREFIX
from dledger.message import ReceivedMessage, decode_stored, inflate
from dledger.model import TopicConfig
from dledger.retention import KEEP_UNTIL_CONSUMED

logger = logging.getLogger(__name__)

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
    """Return whether a message is a Celery or Taskiq task. No I/O."""
    body = message.body
    try:
        envelope = msgspec.json.decode(body.partition(b"\n")[0], type=_KombuEnvelope)
    except (msgspec.DecodeError, ValueError, RecursionError):
        # A Taskiq task has its ID as its only key.
        keys = [key.encode() for key in message.keys]
        return len(keys) == 1 and all(part in body for part in (*_TASKIQ_FIELDS, *keys))
    return "task" in (envelope.headers or {})


class TaskQueues:
    """Marker of task queues as kept until consumed."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context
        self._others: set[int] = set()  # IDs of the topics found to hold other messages

    async def mark(self) -> None:
        """Inspect the topics that are not classified yet. Call before each retention pass.

        Raises:
            DLedgerError: A queue may be unmarked. The call can be retried.
        """
        context, store = self._context, self._context.store
        if not context.raft.is_serving or store.level < Level.FOURTH_RELEASE:
            return
        self._others = set(filter(store.topic_by_id, self._others))
        consumption: Consumption | None = None
        for name in list(store.topics):
            topic = store.topic(name)
            if topic is None or not self._is_unclassified(topic):
                continue
            message = self._newest(topic)
            if message is None:
                continue
            if not (inflate(message) and is_task(message)):
                self._others.add(topic.topic_id)
            elif not topic.name.endswith(_EXCHANGE_SUFFIX):
                await self._keep(topic)
            else:
                # An exchange stores tasks only for the queues that are bound to it.
                consumption = consumption or await Consumption.load(context)
                if consumption.groups_of(topic.name):
                    await self._keep(topic)
            await asyncio.sleep(0)

    def _is_unclassified(self, topic: TopicConfig) -> bool:
        config = self._context.config
        return not (
            topic.topic_id in self._others
            or KEEP_UNTIL_CONSUMED in topic.attributes
            or topic.name.startswith((RETRY_PREFIX, DEAD_LETTER_PREFIX))
            or system_topics.is_system_topic(
                topic.name, cluster_name=config.cluster_name, broker_name=config.broker_name
            )
        )

    def _newest(self, topic: TopicConfig) -> ReceivedMessage | None:
        """Return the newest message of a topic's first queue that has any."""
        store = self._context.store
        for queue_id in range(topic.read_queue_count):
            low, high = store.queue_bounds(topic.topic_id, queue_id)
            if low < high:
                [unit] = store.read_units(topic.topic_id, queue_id, high - 1, 1)
                stored = self._context.log.read(unit.physical_offset, unit.size_bytes)
                return decode_stored(stored, decompress=False)
        return None

    async def _keep(self, topic: TopicConfig) -> None:
        command = encode_with_attribute(self._context, topic, KEEP_UNTIL_CONSUMED, "true")
        await self._context.raft.submit(command)
        logger.info("task queue is now kept until consumed: topic=%s", topic.name)
