"""Counting and dead-lettering of the expired messages that pulls and pops skip.

Dead letters are committed before the consumer group moves past their originals. A scan that is
repeated, for example after a fail-over, stores them again.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Final

from broker import system_topics
from broker.activity.consumer_activity import GroupQueue
from broker.context import BrokerContext
from broker.messages import dead_letters
from broker.messages.copies import copy_of
from broker.messages.expiry import DEAD_LETTER_BYTES_MAX, ExpiryFilter, is_checked
from broker.messages.retention_policy import policy_of
from broker.replicated.messages_command import EncodedMessage
from broker.topics.auto_creation import AutoCreator, await_created, definite_failure
from broker.topics.consumption import admit_failed_copies
from dledger.errors import DLedgerError
from dledger.message import decode_stored, pack_host, reencode_properties
from dledger.model import GroupConfig, MessageModel, TopicConfig

logger = logging.getLogger(__name__)

TASK: Final = "expired-dead-letters"
REQUEST_BYTES: Final = 2 * DEAD_LETTER_BYTES_MAX
REASON: Final = "expired"


class ExpiredMessages:
    """Source of expiry filters for scans, and handler of the messages that they reject."""

    def __init__(self, context: BrokerContext, creator: AutoCreator) -> None:
        self._context = context
        self._creator = creator

    def filter_for(
        self, group: str, topic: TopicConfig | None, *, is_pop: bool = False
    ) -> ExpiryFilter | None:
        """Return a filter for one scan, or None if nothing in the topic expires for the group.

        The tools' built-in groups see all messages. Broadcasting groups have no dead letters.
        """
        if topic is None or not topic.attributes or not is_checked(topic):
            return None
        if system_topics.is_system_group(group):
            return None
        context, policy = self._context, policy_of(topic)
        online = None if is_pop else context.clients.consumer_group(group)
        broadcasts = online is not None and online.message_model == MessageModel.BROADCASTING.value
        return ExpiryFilter(
            context.log.read,
            context.message_ages.age_ms,
            default_ttl_ms=policy.ttl_ms,
            dead_letters=policy.dead_letter_expired and not broadcasts,
            # They must fit on a disk that is not short yet, because only a short one is freed.
            bytes_max=context.config.store.disk_free_min_bytes // 4 + 1,
        )

    def count(self, group: str, topic: str, count: int) -> None:
        """Count expired messages that a consumer group has passed. Warn of its first loss."""
        totals, key = self._context.counters.expired, (topic, group)
        is_first = key not in totals
        if not count or not totals.offer(group, key, totals.get(key, 0) + count):
            return
        config = self._context.store.topic(topic)
        if is_first and config is not None and not policy_of(config).dead_letter_expired:
            logger.warning(
                "a consumer group skips messages whose time to live has ended; to keep them, run "
                "`dledger topic update --dead-letter-expired`: topic=%s group=%s count=%d",
                *(topic, group, count),
            )

    async def dead_letter(self, group: str, expired: Sequence[tuple[int, int]]) -> None:
        """Copy messages, given by physical offset and size, to a group's dead-letter queue.

        Raises:
            DLedgerError: Some may not be stored, so the group must not pass any of them. The error
                is definite, because the consumer group's position is unchanged.

        Durability: committed on a majority on return.
        """
        self._context.gate.check()
        ensure = partial(self._creator.ensure_topic, system_topics.dead_letter_topic_config(group))
        health, instance = self._context.tasks.health, f"consumer group {group}"
        try:
            letters = await await_created(ensure, "the dead-letter topic")
            copies = [self._copy(group, *place) for place in expired]
            await self._store(letters, copies, self._queues_of(group, expired))
        except DLedgerError as error:
            health.record_failure(TASK, error, instance)
            raise
        health.record_success(TASK, instance)

    def _queues_of(self, group: str, places: Iterable[tuple[int, int]]) -> Iterator[GroupQueue]:
        """Yield the distinct queues of messages, which are read only on demand."""
        stored = (decode_stored(self._context.log.read(*each), decompress=False) for each in places)
        yield from dict.fromkeys(GroupQueue(group, each.topic, each.queue_id) for each in stored)

    async def _store(
        self, letters: TopicConfig, copies: Sequence[EncodedMessage], queues: Iterable[GroupQueue]
    ) -> None:
        """Store all copies or none, as far as possible: the next scan would repeat those stored."""
        size_bytes = sum(len(copy.stored) for copy in copies)
        self._context.gate.check_later_copies(self._context.appender.pending_bytes + size_bytes)
        admit_failed_copies(self._context, size_bytes, oldest_of=queues)
        # Only a scan of very large messages needs more than one request.
        for part in [copies] if size_bytes <= REQUEST_BYTES else [[copy] for copy in copies]:
            if error := await self._context.appender.append_and_wait(letters, 0, list(part)):
                raise definite_failure(error, "the dead letter of an expired message")

    def _copy(self, group: str, physical_offset: int, size_bytes: int) -> EncodedMessage:
        stored = bytes(self._context.log.read(physical_offset, size_bytes))
        message = decode_stored(stored, decompress=False)
        back = dead_letters.send_back(
            message,
            GroupConfig(name=group),
            delay_level=-1,
            reconsume_max=None,
            reason=REASON,
            now_ms=self._context.clock.wall_ms(),
        )
        store_ip, _, store_port = message.store_host.rpartition(":")
        return copy_of(
            message,
            topic=back.topic,
            queue_id=0,
            reconsume_times=message.reconsume_times,
            properties=back.properties,
            raw=reencode_properties(back.properties),
            store_host=pack_host(store_ip.strip("[]"), int(store_port)),
        )
