"""Handler for GET_REMAINING_MESSAGES, which counts what would be lost with this broker group."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable
from typing import Final

from broker.access.permissions import GET, on_cluster
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.migration.metadata import consumers_by_topic
from broker.replicated import pending_outputs
from broker.replicated.transaction_table import GIVEN_UP_TOPIC, transactions_before
from broker.system_topics import group_of_retry_topic, is_system_topic
from dledger.codes import REPLAY_GROUP
from dledger.codes import RequestCode as Code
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
_ALL: Final = 1 << 62


class RemainingMessagesProcessor:
    """Handler that counts the messages whose processing is not finished."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context

    @handles(Code.GET_REMAINING_MESSAGES, at=HandledBy.LEADER, requires=[on_cluster(GET)])
    async def remaining(self, connection: Connection, command: Command) -> None:
        """Respond with the counts.

        The scan yields to the event loop, so a message can escape it by moving from a timer or a
        transaction to a queue. Two empty responses in a row are conclusive.
        """
        elsewhere = decode_body(command.body, RemainingQuery).consumers
        context, store = self._context, self._context.store
        await context.raft.read_barrier()
        here = await consumers_by_topic(context)
        unconsumed: Counter[tuple[str, str]] = Counter()
        unread: Counter[str] = Counter()
        for number, (topic_id, queue_id) in enumerate(list(store.queues), 1):
            topic = store.topic_by_id(topic_id)
            if topic is not None and holds_user_messages(context, topic.name):
                name = topic.name
                groups = self._consumers(name, (*here.get(name, ()), *elsewhere.get(name, ())))
                for group in groups:
                    unconsumed[group, name] += len(pending(store, group, topic, queue_id))
                # Broadcasting consumers keep their offsets to themselves.
                if not groups and not context.clients.groups_of_topic(name):
                    unread[name] += len(pending(store, REPLAY_GROUP, topic, queue_id))
            if number % QUEUES_PER_ITERATION == 0:
                await asyncio.sleep(0)
        body = Remaining(
            timers=store.timers.count(),
            transactions=len(transactions_before(store.rows, _ALL, limit=TRANSACTIONS_COUNTED_MAX)),
            unconsumed=[Unconsumed(*key, count) for key, count in (+unconsumed).most_common()],
            unread=dict(+unread),
            is_writing=context.appender.statistics().pending_bytes > 0
            or any(pending_outputs.destinations(store.rows)),
        )
        connection.reply(command, body=encode_body(body))

    def _consumers(self, topic: str, awaited: Iterable[str]) -> set[str]:
        """Return the consumer groups that must consume a topic before its messages may go."""
        groups = set(awaited)
        owner = group_of_retry_topic(topic)
        if owner is not None and self._context.store.group(owner) is not None:
            groups.add(owner)
        return groups


def holds_user_messages(context: BrokerContext, topic: str) -> bool:
    """Return whether a topic's messages must outlive the broker group."""
    config = context.config
    return topic == GIVEN_UP_TOPIC or not is_system_topic(
        topic, cluster_name=config.cluster_name, broker_name=config.broker_name
    )


def pending(store: StateStore, group: str, topic: TopicConfig, queue_id: int) -> range:
    """Return the offsets of a queue's retained messages that a consumer group has not committed."""
    low, high = store.queue_bounds(topic.topic_id, queue_id)
    return range(max(low, store.consumer_offset(group, topic.name, queue_id) or 0), high)
