"""The check that a log which was cut at a point in time has the messages of that time.

The state at the cut can refer to messages before the backup's first segment. If they had to be
kept, the restore is refused. Others have expired since, and are removed from their queues.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from broker.backup.point_in_time import OutOfReachError
from broker.backup.queue_gaps import close_gaps
from broker.backup.replay import replaying
from broker.config import BrokerConfig
from broker.messages.retention_policy import policy_of
from broker.replicated import id_ranges, transaction_table
from broker.replicated.commands import encode_entry, encode_trim_log, encode_trim_queues
from broker.replicated.dedup_table import MoveIds
from broker.replicated.group_clock import clock_ms
from broker.replicated.timer_commands import encode_cancel
from broker.replicated.transaction_table import EndTransactions, Outcome
from broker.topics.consumption import Consumption
from store.log.commit_log import CommitLog
from store.state.index_buffer import Queue
from store.state.state_store import StateStore

logger = logging.getLogger(__name__)

_STEP: Final = 1000  # rows or queues


def complete(directory: Path, config: BrokerConfig) -> None:
    """Replay the log in a staging directory, and trim the queues whose oldest messages it lacks.

    Raises:
        OutOfReachError: The log lacks messages that had to be kept.
    """
    with replaying(directory, config) as replay:
        log, store = replay.log, replay.store
        for entries in replay.unapplied():
            replay.apply(entries)
        _check_waiting(log, store)
        minimums = _minimums(store, int(config.store.retention_hours * 3_600_000))
        for at in range(0, len(minimums), _STEP):
            replay.append(encode_trim_queues(minimums[at : at + _STEP]))
        if store.retained_offset < log.offset_min:
            replay.append(encode_trim_log(log.offset_min))


def drop_lost(directory: Path, config: BrokerConfig, taken_ms: int) -> None:
    """Replay a survivor's log, and remove the state's references to all that it lacks.

    After a snapshot installation, it may not have received the leader's copies of old messages.
    References to them would block consumers and retention, and fail the check of a later backup.
    """
    with replaying(directory, config) as replay:
        log, store = replay.log, replay.store
        for entries in replay.unapplied():
            replay.apply(entries)
        if store.retained_offset >= log.offset_min:
            return
        start = count = 0
        while lost := store.timers.located(start, log.offset_min, count_max=_STEP):
            replay.append(encode_cancel([timer.key for _, timer in lost]))
            start, count = lost[-1][0] + 1, count + len(lost)
        now_ms = clock_ms(store.rows) or 0
        ends = [(half, int(Outcome.GIVEN_UP)) for half in _lost_halves(log, store)]
        for at in range(0, len(ends), _STEP):
            replay.append(encode_entry(EndTransactions(now_ms, ends[at : at + _STEP])))
        for ids in id_ranges.ranges(store.rows):
            if ids.first_index < log.first_index:
                replay.append(encode_entry(MoveIds(now_ms, [], ids.first_index, log.first_index)))
        close_gaps(replay, taken_ms)
        logger.warning(
            "the survivor was still catching up, so old messages and deduplication ids may be "
            "missing too; an earlier backup may have them: lost_delayed_count=%d "
            "lost_transaction_count=%d",
            count,
            len(ends),
        )


def _check_waiting(log: CommitLog, store: StateStore) -> None:
    """Check that the log has the delayed messages, those of open transactions, and the ids."""
    position = store.timers.first_position()
    if position is not None and position < log.offset_min:
        raise _lacks("delayed messages")
    if (id_ranges.first_index(store.rows) or log.first_index) < log.first_index:
        raise _lacks("deduplication ids")
    if next(_lost_halves(log, store), None) is not None:
        raise _lacks("messages of open transactions")


def _lost_halves(log: CommitLog, store: StateStore) -> Iterator[int]:
    """Yield the open transactions whose messages are in neither the log nor the state."""
    start = 0
    while found := transaction_table.transactions_before(
        store.rows, log.offset_min, start=start, limit=_STEP
    ):
        for half, _ in found:
            if transaction_table.kept_message(store.rows, half) is None:
                yield half
        start = found[-1][0] + 1


def _minimums(store: StateStore, retention_ms: int) -> list[tuple[int, int, int]]:
    """Return the topic ID, queue ID and new minimum offset of each queue that lacks messages."""
    consumption, minimums = Consumption(store, {}), []
    for queue, (low, _) in sorted(store.queues.items()):
        topic, minimum = store.topic_by_id(queue[0]), _end_of_missing(store, queue)
        if topic is None or minimum == low:
            continue
        policy = policy_of(topic)
        if (policy.retention_ms or 0) > retention_ms or (
            policy.keep_until_consumed
            and consumption.first_unconsumed(topic, queue[1]).offset < minimum
        ):
            raise _lacks(f"messages of topic {topic.name!r}")
        logger.warning(
            "the backup no longer has a queue's oldest messages, which have expired: "
            "topic=%s queue_id=%d count=%d",
            topic.name,
            queue[1],
            minimum - low,
        )
        minimums.append((*queue, minimum))
    return minimums


def _end_of_missing(store: StateStore, queue: Queue) -> int:
    """Return the offset from which the log has all messages of a queue."""
    low, high = store.queue_bounds(*queue)
    for extent in reversed(list(store.index.extents(queue, low, high))):
        if extent.stop < high:
            break
        high = extent.first
    return high


def _lacks(what: str) -> OutOfReachError:
    return OutOfReachError(
        f"the backup lacks {what} that were kept at the requested time; choose a later time"
    )
