"""The jobs that retention must not delete: those that run or wait for a retry. No I/O.

Such a job is a message in flight (`pop_table`) in a consumer group that its topic waits for
(`topic_groups`). A queue loses only its oldest messages, so the job keeps all later ones too. That
ends when the job's lease or retry delay has been over for `ABANDONED_MS`: its group has gone.

From `Level.GROUP_FILTERS` on, the order of the log decides between a pop and a trim. A trim is void
in a queue in which it would delete a job, and a pop is refused if its messages were deleted.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from broker.replicated import pop_table, topic_groups
from broker.replicated.feature_levels import Level
from broker.replicated.metadata_commands import TrimQueues
from dledger.model import TopicConfig
from store.state.index_buffer import Queue
from store.state.state_store import StateStore
from store.state.write_batch import WriteBatch

ABANDONED_MS: Final = 7 * 86_400_000

State = StateStore | WriteBatch


def abandoned_before_ms(now_ms: int) -> int:
    """Return the time on the group clock before which the lease of an abandoned job has ended."""
    return max(1, now_ms - ABANDONED_MS)


def first_job(state: State, queue: Queue, stop: int, since_ms: int) -> int:
    """Return the offset of a queue's oldest unfinished job, or `stop` if that is lower.

    `since_ms` is the result of `abandoned_before_ms`.

    Cost: one lookup if nothing of the topic is in flight, otherwise a few for each of its groups.
    """
    rows, topic = state.rows, state.topic_by_id(queue[0])
    if topic is None or not pop_table.has_runs(rows, topic.topic_id):
        return stop
    low, _ = state.queue_bounds(*queue)
    for group in _awaited_groups(state, topic):
        key = pop_table.queue_key(group, *queue)
        row = pop_table.queue_row(rows, key)
        # An offset reset voids the leases.
        if row and pop_table.valid_cursor(row, _committed(state, group, topic, queue[1])) >= 0:
            stop = pop_table.first_in_flight(rows, key, range(low, stop), since_ms)
    return stop


def effective_minimums(state: State, command: TrimQueues) -> list[tuple[int, int, int]]:
    """Return the minimums of a command, without those that would delete a job that it spares."""
    if not command.jobs_since_ms or state.level < Level.GROUP_FILTERS:
        return command.minimums
    return [
        (topic_id, queue_id, minimum)
        for topic_id, queue_id, minimum in command.minimums
        if first_job(state, (topic_id, queue_id), minimum, command.jobs_since_ms) == minimum
    ]


def _awaited_groups(state: State, topic: TopicConfig) -> Iterable[str]:
    """Without a complete table, a topic waits for the groups that have offsets in it."""
    if topic_groups.has_group_table(state):
        return topic_groups.groups_of(state.rows, topic.name)
    if isinstance(state, WriteBatch):
        return state.groups_in(topic.topic_id)
    return state.groups_in(topic.name)


def _committed(state: State, group: str, topic: TopicConfig, queue_id: int) -> int:
    if isinstance(state, WriteBatch):
        offset = state.consumer_offset(group, topic.topic_id, queue_id)
    else:
        offset = state.consumer_offset(group, topic.name, queue_id)
    return -1 if offset is None else offset
