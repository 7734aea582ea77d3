"""Handler for GET_REMAINING_MESSAGES, which counts what would be lost with this broker group."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Set
from typing import Final

from broker.access.permissions import GET, on_cluster
from broker.append.kept_share import delayed_room_bytes
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.messages.retention_policy import policy_of
from broker.replicated import pending_outputs
from broker.replicated.bindings import queues_of
from broker.replicated.transaction_table import GIVEN_UP_TOPIC, transactions_before
from broker.scheduling.time_slices import paced
from broker.system_topics import group_of_retry_topic, is_tool_group
from broker.topics.consumption import Consumption
from broker.topics.task_queues import TaskQueues
from dledger.codes import DEAD_LETTER_PREFIX, REPLAY_GROUP
from dledger.codes import RequestCode as Code
from dledger.group_names import failures_group
from dledger.model import TopicConfig
from dledger.remoting.bodies.migration import (
    Remaining,
    RemainingQuery,
    Unconsumed,
    decode_body,
    encode_body,
)
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection
from store.state.state_store import StateStore

TRANSACTIONS_COUNTED_MAX: Final = 1000
QUEUES_PER_ITERATION: Final = 100
INSPECTION_S: Final = 1.0  # per request
OWN_TOPIC_READER: Final = "DEFAULT_CONSUMER"  # stands in until the topic has a consumer group
_ALL: Final = 1 << 62


class RemainingMessagesHandlers:
    """Handler that counts the messages whose processing is not finished."""

    def __init__(self, context: BrokerContext, task_queues: TaskQueues) -> None:
        self._context = context
        self._task_queues = task_queues

    @handles(Code.GET_REMAINING_MESSAGES, at=HandledBy.LEADER, requires=[on_cluster(GET)])
    async def remaining(self, connection: Connection, command: Command) -> None:
        """Respond with the counts.

        The scan yields to the event loop, so a message can escape it by moving from a timer or a
        transaction to a queue. Two empty responses in a row are conclusive.
        """
        elsewhere = decode_body(command.body, RemainingQuery).consumers
        context, store = self._context, self._context.store
        await context.raft.read_barrier()
        is_inspected = await self._inspect_exchanges()
        consumption = await Consumption.load(context)
        unconsumed: Counter[tuple[str, str]] = Counter()
        unread: Counter[str] = Counter()
        kept_bytes: Counter[str] = Counter()
        for number, (topic_id, queue_id) in enumerate(list(store.queues), 1):
            topic = store.topic_by_id(topic_id)
            if topic is not None and holds_user_messages(context, topic.name):
                name = topic.name
                awaited = {*consumption.groups_of(name), *elsewhere.get(name, ())}
                consumers = awaited - self._without_consumers(name)
                for group in consumers:
                    unconsumed[group, name] += len(pending(store, group, topic, queue_id))
                if consumers != awaited or self._is_unread(topic, consumers):
                    offsets = pending(store, REPLAY_GROUP, topic, queue_id)
                    unread[name] += len(offsets)
                    if offsets and policy_of(topic).keep_until_consumed:
                        queue = topic_id, queue_id
                        first, stop = offsets.start, offsets.stop
                        kept_bytes[name] += store.index.message_bytes(queue, first, stop)
            elif topic is not None and topic.name == context.config.broker_name:
                # No other broker group has this topic, so its messages cannot be moved.
                for group in consumption.groups_of(topic.name) or [OWN_TOPIC_READER]:
                    unconsumed[group, topic.name] += len(pending(store, group, topic, queue_id))
            if number % QUEUES_PER_ITERATION == 0:
                await asyncio.sleep(0)
        body = Remaining(
            timers=store.timers.count(),
            transactions=len(transactions_before(store.rows, _ALL, limit=TRANSACTIONS_COUNTED_MAX)),
            unconsumed=[Unconsumed(*key, count) for key, count in (+unconsumed).most_common()],
            unread=dict(+unread),
            is_writing=not is_inspected
            or context.appender.statistics().pending_bytes > 0
            or any(pending_outputs.destinations(store.rows)),
            kept_bytes=dict(+kept_bytes),
            delayed_bytes=delayed_room_bytes(store.timers.log_bytes_before(context.log.offset_end)),
        )
        connection.reply(command, body=encode_body(body))

    async def _inspect_exchanges(self) -> bool:
        """Look for tasks that only routing has consumed. Return False if that needs more time."""
        context, store = self._context, self._context.store
        consumption, is_done = await Consumption.load(context), True
        deadline_s = context.clock.monotonic() + INSPECTION_S
        async for queue, (low, high) in paced(list(store.queues.items())):
            if queues_of(store.rows, queue[0]):
                offsets = range(low, high)
                await self._task_queues.inspect(consumption, queue, offsets, deadline_s)
                if (topic := store.topic_by_id(queue[0])) is not None:
                    at = self._task_queues.first_uninspected(consumption, topic, queue[1], offsets)
                    is_done = is_done and at >= high
        return is_done

    def _without_consumers(self, topic: str) -> set[str]:
        """Return the groups that a topic may wait for in vain, so that its messages are moved."""
        if topic.startswith(DEAD_LETTER_PREFIX):  # task workers read the moved copies
            return {REPLAY_GROUP, failures_group(topic.removeprefix(DEAD_LETTER_PREFIX))}
        owner = group_of_retry_topic(topic) or topic  # a task queue awaits its first worker
        store = self._context.store
        # The bound queues of an exchange would get its moved messages again.
        is_routed = (config := store.topic(topic)) and queues_of(store.rows, config.topic_id)
        return {REPLAY_GROUP} if is_routed or store.group(owner) else {REPLAY_GROUP, owner}

    def _is_unread(self, topic: TopicConfig, consumers: Set[str]) -> bool:
        """Return whether a topic's messages are moved although it waits for no absent group."""
        context, name = self._context, topic.name
        if name == GIVEN_UP_TOPIC:
            return True  # reading these messages does not settle them
        if consumers:
            return False
        # Broadcasting consumers keep their offsets to themselves, and release no kept message.
        is_kept = policy_of(topic).keep_until_consumed or name in context.gate.held_topics
        return is_kept or all(map(is_tool_group, context.clients.groups_of_topic(name)))


def holds_user_messages(context: BrokerContext, topic: str) -> bool:
    """Return whether a topic's messages must outlive the broker group."""
    shared = GIVEN_UP_TOPIC, context.config.cluster_name
    return topic in shared or not context.is_system_topic(topic)


def pending(store: StateStore, group: str, topic: TopicConfig, queue_id: int) -> range:
    """Return the offsets of a queue's retained messages that a consumer group has not committed."""
    low, high = store.queue_bounds(topic.topic_id, queue_id)
    return range(max(low, store.consumer_offset(group, topic.name, queue_id) or 0), high)
