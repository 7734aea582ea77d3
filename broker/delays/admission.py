"""Checks for delayed sends: the delivery time and the queue to wait in.

A delayed message waits in an internal queue until it is due.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from struct import Struct

from broker.config import TimersSection, parse_levels
from broker.messages.delays import DelayRules, Schedule
from broker.replicated.messages_command import EncodedMessage, SendIdentity
from broker.system_topics import TIMER_TOPIC
from broker.topics.auto_creation import NotCreatedYetError
from dledger.clock import Clock
from dledger.errors import MessageRejectedError
from dledger.message import RecallHandle
from dledger.model import TopicConfig
from store.state.state_store import StateStore

_QUEUE_OF_PRODUCER = Struct(">QII")


class Delays:
    """Validation and scheduling of delayed sends for one broker group."""

    def __init__(
        self, config: TimersSection, store: StateStore, clock: Clock, *, broker_name: str
    ) -> None:
        self._store = store
        self._clock = clock
        self._broker_name = broker_name
        levels = parse_levels(config.delay_levels)
        self.rules = DelayRules(levels, delay_max_ms=config.delay_max_s * 1000)

    def plan(
        self, properties: str, *, topic: str, queue_id: int, must_wait: bool = False
    ) -> Schedule | None:
        """Return a message's due time and the internal queue it waits in, or None if not delayed.

        `must_wait` is as for `DelayRules.plan`.

        Raises:
            MessageRejectedError: The delay is not a number or is too long.
        """
        if "DELAY" not in properties and "TIMER_DELIVER" not in properties:
            return None
        now_ms = self._clock.wall_ms()
        return self.rules.plan(
            properties, topic=topic, queue_id=queue_id, now_ms=now_ms, must_wait=must_wait
        )

    def plan_batch(self, each: Sequence[bytes], *, topic: str, queue_id: int) -> list[Schedule]:
        """Return the schedules for the properties of a batch's messages, all in the same queue.

        Raises:
            MessageRejectedError: As for `plan`, or a message has no delay or a delay level.
        """
        now_ms, plan, schedules = self._clock.wall_ms(), self.rules.plan, []
        for raw in each:
            properties = raw.decode(errors="surrogateescape")  # which `plan` refuses
            found = plan(properties, topic=topic, queue_id=queue_id, now_ms=now_ms, must_wait=True)
            if found is None or found.topic != TIMER_TOPIC:
                raise MessageRejectedError(
                    "each message of a delayed batch needs a delay or a delivery time: send the "
                    "others, and those with a delay level, separately"
                )
            schedules.append(found)
        return schedules

    def topic_of(self, schedule: Schedule) -> TopicConfig:
        """Return the internal topic in which a delayed message waits until it is due.

        Raises:
            NotCreatedYetError: The broker group's first leader has not created the topic yet.
        """
        topic = self._store.topic(schedule.topic)
        if topic is None:
            raise NotCreatedYetError(f"topic {schedule.topic} is not created yet; try again")
        return topic

    def identity_of(
        self,
        identity: SendIdentity,
        topic: TopicConfig,
        queue_id: int,
        is_known: Callable[[SendIdentity], bool],
    ) -> SendIdentity:
        """Return the producer ID and sequence number that deduplicate retries of a delayed send.

        A producer numbers its sends separately for each destination queue. But delayed messages for
        different destinations wait in the same internal queue, where those numbers would collide.
        So each destination queue gets its own derived producer ID.

        The ID is derived from the topic's name, so it stays the same if the topic is re-created. It
        is derived from the topic's ID instead if the internal queue knows that form, which
        releases before `Level.GROUP_CLOCK` used.

        Args:
            identity: The producer ID and sequence number that the producer sent.
            topic: The destination topic.
            queue_id: The destination queue.
            is_known: Returns whether the internal queue has seen a send with a given identity.
        """
        by_id = _identity(identity, topic.topic_id, queue_id)
        if is_known(by_id):
            return by_id
        return _identity(identity, 0, queue_id, topic.name)

    def recall_handle(self, topic: str, due_ms: int, unique_key: str) -> str:
        """Return the handle with which a client can cancel a delayed message before delivery."""
        return RecallHandle(topic, self._broker_name, due_ms, unique_key).encode()


def as_scheduled(message: EncodedMessage, due_ms: int) -> EncodedMessage:
    """Return a delayed message in the form in which it is stored until it is due.

    The due time replaces the tag hash, and the message's keys are not indexed.
    """
    return EncodedMessage(message.stored, due_ms)


def _identity(identity: SendIdentity, topic_id: int, queue_id: int, name: str = "") -> SendIdentity:
    packed = _QUEUE_OF_PRODUCER.pack(identity.producer_id, topic_id, queue_id) + name.encode()
    derived = hashlib.blake2b(packed, digest_size=8).digest()
    return SendIdentity(int.from_bytes(derived), identity.sequence)
