"""Dead-lettering of popped messages.

One log entry stores the dead letter and acknowledges the original. While that entry is in flight,
the message can be neither dead-lettered again nor acknowledged. A message that cannot be
dead-lettered is made invisible for a while, so that it does not block other redeliveries.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

import msgspec

from broker import system_topics
from broker.activity.consumer_activity import GroupQueue
from broker.context import BrokerContext
from broker.messages import dead_letters
from broker.messages.copies import copy_of
from broker.messages.read_budget import ReadBudget
from broker.pop.pending_changes import PendingChanges, PoppedMessageKey
from broker.pop.selection import DeadLetterCandidate
from broker.replicated import pop_table
from broker.replicated.commands import encode_entry
from broker.replicated.pop_commands import Ack, Change, ChangeVisibility, attached_ack
from broker.replicated.pop_table import pack_bits
from broker.task_health import FATAL_ERRORS
from broker.topics.auto_creation import AutoCreator, definite_failure
from broker.topics.consumption import check_room_for_copy
from dledger.errors import DLedgerError
from dledger.message import decode_stored, reencode_properties
from dledger.model import GroupConfig, TopicConfig

logger = logging.getLogger(__name__)

TASK = "pop-dead-letters"
_RUNS_EXAMINED = 4  # the oldest message is in one of the first runs
TIMEOUT_REASON = "not acknowledged in time"
IN_FLIGHT_MAX = 4096
_SHARERS_MAX = 4  # so many groups and topics each get a copy, even if the first spends the budget
POSTPONE_MS = 10_000


class PopDeadLetters:
    """Writer of dead letters for popped messages. Call on the event loop."""

    def __init__(
        self,
        context: BrokerContext,
        creator: AutoCreator,
        kept: PendingChanges,
        *,
        store_host: bytes,
        on_dead_lettered: Callable[[str], None],
    ) -> None:
        """Create the writer of dead letters.

        Args:
            context: The broker context.
            creator: Creates missing dead-letter topics.
            kept: The messages with an acknowledgement or visibility change in flight.
            store_host: The packed broker address used in message IDs.
            on_dead_lettered: Called with a topic after one of its messages was dead-lettered,
                or was made invisible for a while because dead-lettering failed. Also called when
                there is capacity again for a message of the topic.
        """
        self._context = context
        self._creator = creator
        self._kept = kept
        self._store_host = store_host
        self._on_dead_lettered = on_dead_lettered
        self._pending_changes = PendingChanges(context.raft, context.log)
        # Limits the copies that pops start, and is renewed when all of them have ended.
        self._budget, self._copy_count = ReadBudget(context.log.verified_range), 0
        self._charged: set[tuple[str, str]] = set()  # consumer group and topic
        self._waiting_topics: dict[str, None] = {}  # their pops have found no capacity

    @property
    def is_idle(self) -> bool:
        """Whether no message is being dead-lettered."""
        return not self._pending_changes

    def is_in_flight(self, message_key: PoppedMessageKey) -> bool:
        """Return whether a message is being dead-lettered."""
        return message_key in self._pending_changes

    def dead_letter(
        self,
        group: str,
        topic: str,
        queue_id: int,
        dead: DeadLetterCandidate,
        callback: Callable[[DLedgerError | None], None] | None = None,
    ) -> bool:
        """Start dead-lettering a message, unless another change to it is in flight.

        `callback` receives None when the dead letter is committed, or else the error. Without a
        callback, a failure makes the message invisible for a while before the next attempt.

        Returns:
            Whether dead-lettering was started.
        """
        message_key = (group, topic, queue_id, dead.offset)
        if message_key in self._pending_changes or message_key in self._kept:
            return False
        config = self._context.store.group(group)
        if config is None:
            return False
        is_throttled = self._budget.is_spent and (
            (group, topic) in self._charged or len(self._charged) >= _SHARERS_MAX
        )
        if (is_throttled and callback is None) or not self._has_capacity():
            self._waiting_topics[topic] = None
            return False
        if callback is None:
            self._budget.charge(dead.physical_offset, dead.size_bytes)
            self._copy_count += 1
            self._charged.add((group, topic))
        self._pending_changes.begin([message_key])
        health, instance = self._context.tasks.health, f"consumer group {group}"

        def settled(error: DLedgerError | None) -> None:
            self._release_capacity(was_charged=callback is None)
            if callback is not None:
                self._end(message_key, error)
                callback(error)
            elif error is None or not error.definite:
                if error is None:
                    health.record_success(TASK, instance)
                self._end(message_key, error)
            else:
                health.record_failure(TASK, error, instance)
                logger.warning(
                    (
                        "cannot move a popped message to the dead-letter queue, will retry: "
                        "message=%s reason=%s"
                    ),
                    message_key,
                    error,
                )
                self._postpone(message_key, dead)

        def made(letters: TopicConfig | None, error: DLedgerError | None) -> None:
            if letters is None:
                settled(definite_failure(error, "the dead-letter topic"))
                return
            try:
                self._store(config, letters, topic, queue_id, dead, settled)
            except FATAL_ERRORS:
                raise
            except DLedgerError as refused:
                settled(refused)

        try:
            self._creator.ensure_topic(system_topics.dead_letter_topic_config(group), made)
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            settled(error)
        return True

    def _postpone(self, message_key: PoppedMessageKey, dead: DeadLetterCandidate) -> None:
        """Make a message that cannot be dead-lettered now invisible for `POSTPONE_MS`."""
        change = Change(*message_key[:3], dead.key, dead.offset, POSTPONE_MS, keeps_state=True)
        now_ms, group_ms = self._context.clock.wall_ms(), self._context.group_clock.now_ms()
        command = ChangeVisibility(now_ms, [change], group_ms)
        try:
            self._context.gate.check()
            self._context.raft.propose(
                encode_entry(command), lambda _result, error: self._end(message_key, error)
            )
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            logger.debug(
                (
                    "cannot postpone the next attempt to move a popped message to the "
                    "dead-letter queue: message=%s reason=%s"
                ),
                message_key,
                error,
            )
            self._pending_changes.end([message_key])

    def _end(self, message_key: PoppedMessageKey, error: DLedgerError | None) -> None:
        self._pending_changes.end([message_key], error)
        if error is None:
            self._on_dead_lettered(message_key[1])

    def _release_capacity(self, *, was_charged: bool) -> None:
        self._copy_count -= was_charged
        if not self._copy_count:
            self._budget = ReadBudget(self._context.log.verified_range)
            self._charged.clear()
        topics, self._waiting_topics = self._waiting_topics, {}
        for topic in topics:
            self._on_dead_lettered(topic)

    def _has_capacity(self) -> bool:
        if len(self._pending_changes) >= IN_FLIGHT_MAX:
            self._pending_changes.drop_resolved()
        return len(self._pending_changes) < IN_FLIGHT_MAX

    def _is_oldest(self, group: str, topic: str, queue_id: int, dead: DeadLetterCandidate) -> bool:
        """Return whether no earlier message of the queue is in flight."""
        store = self._context.store
        if (config := store.topic(topic)) is None:
            return True
        queue = pop_table.queue_key(group, config.topic_id, queue_id)
        runs = (
            (key.start, pop_table.run_row(store.rows, queue, key))
            for key in pop_table.first_runs(store.rows, queue, _RUNS_EXAMINED)
        )
        return not any(
            pop_table.offsets_of(start, pop_table.unpack_bits(run.bits))[0] < dead.offset
            for start, run in runs
            if run is not None
        )

    def _store(
        self,
        group: GroupConfig,
        letters: TopicConfig,
        topic: str,
        queue_id: int,
        dead: DeadLetterCandidate,
        settled: Callable[[DLedgerError | None], None],
    ) -> None:
        ack = Ack(
            group.name, topic, queue_id, dead.key, pack_bits(1 << dead.offset - dead.key.start)
        )
        is_oldest = self._is_oldest(group.name, topic, queue_id, dead)
        queue = GroupQueue(group.name, topic, queue_id)
        check_room_for_copy(self._context, queue, dead.size_bytes, is_oldest=is_oldest)
        stored = bytes(self._context.log.read(dead.physical_offset, dead.size_bytes))
        message = decode_stored(stored, decompress=False)
        failed = message.reconsume_times + dead.deliveries - 1
        back = dead_letters.send_back(
            msgspec.structs.replace(message, reconsume_times=failed),
            group,
            delay_level=-1,
            reconsume_max=None,
            reason=dead.reason or TIMEOUT_REASON,
            now_ms=self._context.clock.wall_ms(),
        )
        copy = copy_of(
            message,
            topic=letters.name,
            queue_id=0,
            reconsume_times=back.reconsume_times,
            properties=back.properties,
            raw=reencode_properties(back.properties),
            store_host=self._store_host,
        )

        def appended(_first: int, _offsets: list[int], error: DLedgerError | None) -> None:
            if error is None:
                self._context.jobs.died(group.name, topic, dead.reason or TIMEOUT_REASON)
            settled(error)

        self._context.appender.append(letters, 0, [copy], appended, attached=attached_ack(ack))
