"""Admission of delayed messages: parking location, delivery time and capacity checks."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from struct import Struct

import msgspec

from broker.append.validation import EncodedRequest
from broker.config import TimersSection, parse_levels
from broker.messages.delays import DelayRules, Parking
from broker.replicated.feature_levels import Level
from broker.replicated.messages_command import SendIdentity
from broker.topics.catalog import NotCreatedYetError
from dledger.clock import Clock
from dledger.errors import FlowControlError
from dledger.message import RecallHandle
from dledger.model import TopicConfig
from store.state.state_store import StateStore

_QUEUE_OF_PRODUCER = Struct(">QII")


class Delays:
    """A broker group's delay rules, combined with its state, clock and limits."""

    def __init__(
        self, config: TimersSection, store: StateStore, clock: Clock, *, broker_name: str
    ) -> None:
        self._config = config
        self._store = store
        self._clock = clock
        self._broker_name = broker_name
        levels = parse_levels(config.delay_levels)
        self.rules = DelayRules(levels, delay_max_ms=config.delay_max_s * 1000)

    def plan(self, properties: str, *, topic: str, queue_id: int) -> Parking | None:
        """Return where and until when to park a message, or None if it is not delayed.

        Raises:
            MessageRejectedError: The delay is not a number or is too long.
            FlowControlError: Too many delayed messages are pending.
        """
        if "DELAY" not in properties and "TIMER_DELIVER" not in properties:
            return None
        parking = self.rules.plan(
            properties, topic=topic, queue_id=queue_id, now_ms=self._clock.wall_ms()
        )
        if parking is not None:
            self.check_capacity()
        return parking

    def check_capacity(self) -> None:
        """Raise `FlowControlError` if the pending timers have reached a limit."""
        timers, config = self._store.timers, self._config
        if timers.count() >= config.pending_max:
            raise FlowControlError(f"timers.pending_max = {config.pending_max} is reached")
        if timers.used_bytes() >= config.pending_bytes_max:
            raise FlowControlError(
                f"timers.pending_bytes_max = {config.pending_bytes_max} is reached"
            )

    def topic_of(self, parking: Parking) -> TopicConfig:
        """Return the topic in which a message is parked.

        Raises:
            NotCreatedYetError: The first leader has not created the topic yet.
        """
        topic = self._store.topic(parking.topic)
        if topic is None:
            raise NotCreatedYetError(f"topic {parking.topic} is not created yet; try again")
        return topic

    def identity_of(
        self,
        identity: SendIdentity,
        topic: TopicConfig,
        queue_id: int,
        is_known: Callable[[SendIdentity], bool],
    ) -> SendIdentity:
        """Return the identity that deduplicates retries of a delayed send.

        A producer has one sequence per destination queue, but delayed messages for all queues share
        a parking queue. So a separate producer ID is derived for each destination queue. The
        derivation uses the topic's name, because a delayed message is also delivered to a
        re-created topic. Below feature level 2 it uses the topic's ID.

        Args:
            identity: The identity that the producer sent.
            topic: The destination topic.
            queue_id: The destination queue.
            is_known: Returns whether the parking queue has seen a request with an identity.
        """
        by_id = _identity(identity, topic.topic_id, queue_id)
        if self._store.level < Level.THIRD_RELEASE or is_known(by_id):
            return by_id
        return _identity(identity, 0, queue_id, topic.name)

    def recall_handle(self, topic: str, parking: Parking, unique_key: str) -> str:
        """Return the handle with which a client can recall the message."""
        return RecallHandle(topic, self._broker_name, parking.deliver_ms, unique_key).encode()


def parked(encoded: EncodedRequest, parking: Parking) -> EncodedRequest:
    """Return a message in parked form: the due time as its tag hash, and no indexed keys."""
    message = msgspec.structs.replace(
        encoded.single, tag_hash=parking.deliver_ms, unique_key=b"", keys=()
    )
    return EncodedRequest([message], encoded.unique_key)


def _identity(identity: SendIdentity, topic_id: int, queue_id: int, name: str = "") -> SendIdentity:
    packed = _QUEUE_OF_PRODUCER.pack(identity.producer_id, topic_id, queue_id) + name.encode()
    derived = hashlib.blake2b(packed, digest_size=8).digest()
    return SendIdentity(int.from_bytes(derived), identity.sequence)
