"""Marking of the topics that receive messages with their own TTL; see `broker.messages.expiry`."""

from __future__ import annotations

from broker.context import BrokerContext
from broker.messages.expiry import HAS_MESSAGE_TTL, may_expire
from broker.topics.automatic_attributes import encode_with_attribute
from dledger.model import TopicConfig


class TtlTopics:
    """Proposer of the attribute that makes pulls and pops check a topic's messages for expiry."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context
        self._in_flight: set[int] = set()  # topic IDs

    def mark(self, topic: TopicConfig) -> None:
        """Mark a topic. Call before appending the message, so that the mark precedes it in the log.

        Raises:
            TopicChangingError: The topic is being changed.
            DLedgerError: As for `RaftNode.propose`.
        """
        topic_id, context = topic.topic_id, self._context
        if HAS_MESSAGE_TTL in topic.attributes or topic_id in self._in_flight:
            return
        if not may_expire(topic):
            return
        command = encode_with_attribute(context, topic, HAS_MESSAGE_TTL, "true")
        context.raft.propose(command, lambda _result, _error: self._in_flight.discard(topic_id))
        self._in_flight.add(topic_id)
