"""One consumer group's running and waiting jobs, read from the replicated state."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Final, NamedTuple

from msgspec.structs import replace

from broker import system_topics
from broker.context import BrokerContext
from broker.replicated import pop_table
from broker.replicated.pop_table import RunKey
from broker.scheduling.time_slices import paced
from dledger.model import TopicConfig
from dledger.remoting.bodies.jobs import JobError

ERRORS_MAX: Final = 100
_ERRORS_READ_MAX: Final = 200  # per queue
_ROWS_PER_STEP: Final = 512


class JobQueue(NamedTuple):
    """A queue from which a consumer group pops. `key` is that of `pop_table`."""

    topic: TopicConfig
    queue_id: int
    key: bytes


class GroupJobs:
    """A reader of one consumer group's jobs in the topics that pass `is_visible`."""

    def __init__(
        self, context: BrokerContext, group: str, is_visible: Callable[[str], bool]
    ) -> None:
        self._context = context
        self._group = group
        self._is_visible = is_visible

    async def queues(self) -> list[JobQueue]:
        """Return the queues that have unacknowledged jobs. An offset reset voids those."""
        store, found = self._context.store, []
        async for name in paced(sorted(store.topics_with_offsets(self._group))):
            topic = store.topic(name)
            if topic and pop_table.has_runs(store.rows, topic.topic_id) and self._is_visible(name):
                for (_, queue_id), offset in store.consumer_offsets(self._group, name).items():
                    key = pop_table.queue_key(self._group, topic.topic_id, queue_id)
                    row = pop_table.queue_row(store.rows, key)
                    if row and row.run_count and pop_table.valid_cursor(row, offset) >= 0:
                        found.append(JobQueue(topic, queue_id, key))
        return found

    async def retries(
        self, queue: JobQueue, error_id: str, since: tuple[int, int] = (0, 0)
    ) -> AsyncIterator[tuple[int, RunKey]]:
        """Yield the due time and key of the retries with an error, or of all, from `since` on."""
        rows = self._context.store.rows
        while page := pop_table.retries_by_time(rows, queue.key, _ROWS_PER_STEP, since):
            for until_ms, key, error in page:
                if error_id in ("", error):
                    yield until_ms, key
            since = page[-1][0], page[-1][1].start + 1
            await asyncio.sleep(0)

    def scheduled_count(self) -> int:
        """Return the number of failed messages of push consumers that wait for their retries."""
        return self._context.store.timers.count_of(system_topics.retry_topic(self._group).encode())

    async def errors(self) -> list[JobError]:
        """Return the errors of waiting jobs and of recent failures, the most frequent first."""
        seen = self._context.jobs.of(self._group).errors
        found = {key: replace(it) for key, it in seen.items() if self._is_visible(it.topic)}
        async for topic, _, key in paced(await self.queues()):
            for id_, count, reason in pop_table.retry_errors(
                self._context.store.rows, key, _ERRORS_READ_MAX
            ):
                new = JobError(id=id_, topic=topic.name, reason=reason)
                found.setdefault((topic.name, id_), new).waiting += count
        return sorted(found.values(), key=lambda it: (-it.waiting, -it.failures))[:ERRORS_MAX]
