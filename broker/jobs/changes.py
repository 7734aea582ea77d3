"""Handler for CHANGE_JOBS (a dledger extension), which retries, snoozes or cancels jobs.

Leader only. One request changes a bounded number of jobs, and says how to go on with the others.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Final, cast

import msgspec

from broker.access.permissions import SUB, checks, of_topic, on_group
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.jobs.group_jobs import GroupJobs, JobQueue
from broker.pop.handler import INVISIBLE_MAX_MS
from broker.reading.message_reader import MessageReader
from broker.replicated import pop_table
from broker.replicated.attempts import Phase
from broker.replicated.commands import encode_entry
from broker.replicated.feature_levels import Level, LevelTooLowError
from broker.replicated.pop_commands import Change, ChangeVisibility
from broker.replicated.pop_discards import DiscardJobs
from broker.replicated.pop_table import RunKey
from dledger.attributes import check_unprotected
from dledger.codes import RequestCode as Code
from dledger.errors import InvalidParameterError
from dledger.jobs import Ending
from dledger.message import decode_stored
from dledger.remoting.bodies.codec import decode_json
from dledger.remoting.bodies.jobs import CHANGED_MAX, JobChange, JobsChanged
from dledger.remoting.commands import Command
from dledger.remoting.headers import GetGroupConfigHeader
from dledger.remoting.server import Connection
from store.state.feature_tables import POP

REQUEST_S: Final = 1.0  # for which one request goes on to change further jobs
_DETAILS: Final = {"cancel": "cancelled by an operator", "purge": "purged from its queue"}


class JobChangeHandlers:
    """Handler that changes jobs for an operator.

    Args:
        on_visibility: Called with a topic in which more messages may be visible.
    """

    def __init__(
        self, context: BrokerContext, reader: MessageReader, on_visibility: Callable[[str], None]
    ) -> None:
        self._context = context
        self._reader = reader
        self._on_visibility = on_visibility

    @handles(
        Code.CHANGE_JOBS,
        at=HandledBy.LEADER,
        requires=[on_group(SUB, "group"), checks("Sub on the jobs' topics")],
    )
    async def change(self, connection: Connection, command: Command) -> None:
        """Change jobs, and respond with their number.

        Raises:
            InvalidParameterError: The state of a named job does not allow the change.

        Durability: committed on a majority before the response.
        """
        context, group = self._context, command.header(GetGroupConfigHeader).group
        change = decode_json(command.body, JobChange)
        if context.store.level < Level.GROUP_FILTERS:
            raise LevelTooLowError("changing jobs", Level.GROUP_FILTERS, context.store.level)
        if change.delay_ms > INVISIBLE_MAX_MS:
            raise InvalidParameterError("a job can be snoozed for at most 3 days")
        if change.topic or change.offsets:
            context.require(command, of_topic(change.topic, SUB))
        await context.raft.read_barrier()
        if change.offsets:
            result = JobsChanged(count=await self._change_named(group, change))
        else:
            result = await self._change_waiting(command, group, change)
        if result.count:
            what = f"topic={change.topic} queue={change.queue_id} offset={change.offsets[:1]}"
            what = what if change.offsets else f"topic={change.topic} error={change.error_id}"
            context.audit(command, f"{change.action} of {result.count} jobs of {group}: {what}")
        connection.reply(command, body=msgspec.json.encode(result))

    async def _change_named(self, group: str, change: JobChange) -> int:
        store, topic = self._context.store, self._context.existing_topic(change.topic)
        if change.queue_id >= topic.read_queue_count:
            raise InvalidParameterError(f"topic {topic.name} has no queue {change.queue_id}")
        keys = [pop_table.queue_key(group, topic.topic_id, n) for n in range(topic.queue_count)]
        queue = JobQueue(topic, change.queue_id, keys[change.queue_id])
        kept = self._context.numbering.of_kept_message
        offsets = [kept(topic.topic_id, queue.queue_id, at) for at in change.offsets]
        self._check_same_message(queue, change, offsets[0])
        if change.action not in _DETAILS:
            runs = {at: key for at in offsets if (key := self._retry_of(group, queue, at))}
            return await self._reschedule(group, queue, runs, change)
        if not any(pop_table.queue_row(store.rows, key) for key in keys):
            raise InvalidParameterError(
                f"consumer group {group} has leased no job of {topic.name}: a push consumer's next "
                "message can be passed with `dledger message skip`"
            )
        count = await self._discard(group, queue, offsets, change)
        if not count and store.rows.get(POP, pop_table.lite_key(queue.key)):
            raise InvalidParameterError(
                "in a lite topic, only a job that runs or waits for a retry can be cancelled"
            )
        return count

    def _check_same_message(self, queue: JobQueue, change: JobChange, offset: int) -> None:
        place = queue.topic.topic_id, queue.queue_id, offset
        stored = self._reader.stored(*place) if change.message_id else None
        if (
            stored
            and decode_stored(stored, decompress=False).offset_message_id != change.message_id
        ):
            raise InvalidParameterError(
                f"offset {change.offsets[0]} of {change.topic} queue {change.queue_id} has another "
                "message: look the job up again"
            )

    def _retry_of(self, group: str, queue: JobQueue, offset: int) -> RunKey | None:
        """Return the run of a job that no consumer has, or None if it is not in flight."""
        store = self._context.store
        committed = store.consumer_offset(group, queue.topic.name, queue.queue_id)
        row = pop_table.queue_row(store.rows, queue.key)
        if pop_table.valid_cursor(row, -1 if committed is None else committed) < 0:
            return None
        key = pop_table.find_run(store.rows, queue.key, offset)
        run = None if key is None else pop_table.run_row(store.rows, queue.key, key)
        if (
            run
            and run.phase <= Phase.ISOLATED
            and run.until_ms > self._context.group_clock.now_ms()
        ):
            raise InvalidParameterError("the job is running: wait for its outcome, or cancel it")
        return key

    async def _change_waiting(self, command: Command, group: str, change: JobChange) -> JobsChanged:
        """A change gives a retry a new pop time, so `before_ms` tells which ones are left."""
        context, count = self._context, 0

        def is_included(topic: str) -> bool:
            return change.topic in ("", topic) and context.may(command, of_topic(topic, SUB))

        jobs, deadline_s = GroupJobs(context, group, is_included), _now_s() + REQUEST_S
        before_ms = change.before_ms or context.clock.wall_ms()
        for queue in await jobs.queues():
            batch: list[RunKey] = []
            first_ms = context.group_clock.now_ms() + 1 if change.action == "retry" else 0
            async for _, key in jobs.retries(queue, change.error_id, (first_ms, 0)):
                batch += [key] * (key.pop_ms < before_ms)
                if len(batch) == CHANGED_MAX:
                    count += await self._change_retries(group, queue, batch, change)
                    if _now_s() >= deadline_s:
                        return JobsChanged(count=count, before_ms=before_ms)
                    batch = []
            count += await self._change_retries(group, queue, batch, change)
        return JobsChanged(count=count)

    async def _change_retries(
        self, group: str, queue: JobQueue, runs: Sequence[RunKey], change: JobChange
    ) -> int:
        if change.action not in _DETAILS:
            return await self._reschedule(group, queue, {key.start: key for key in runs}, change)
        rows = self._context.store.rows
        offsets = [key.start for key in runs if pop_table.run_row(rows, queue.key, key)]
        return await self._discard(group, queue, offsets, change)

    async def _reschedule(
        self, group: str, queue: JobQueue, runs: Mapping[int, RunKey], change: JobChange
    ) -> int:
        context, place = self._context, (group, queue.topic.name, queue.queue_id)
        delay_ms = change.delay_ms if change.action == "snooze" else 0
        changes = [
            Change(*place, key, offset, delay_ms, ending=Ending.SNOOZED, keeps_state=True)
            for offset, key in runs.items()
        ]
        if not changes:
            return 0
        command = ChangeVisibility(context.clock.wall_ms(), changes, context.group_clock.now_ms())
        return sum(map(bool, cast("tuple[int, ...]", await self._submit(queue, command))))

    async def _discard(
        self, group: str, queue: JobQueue, offsets: list[int], change: JobChange
    ) -> int:
        if change.action == "purge":
            check_unprotected(queue.topic, "purge")
        now_ms, detail = self._context.clock.wall_ms(), _DETAILS[change.action]
        command = DiscardJobs(group, queue.topic.name, queue.queue_id, offsets, now_ms, detail)
        return cast("int", await self._submit(queue, command)) if offsets else 0

    async def _submit(self, queue: JobQueue, command: ChangeVisibility | DiscardJobs) -> object:
        self._context.gate.check()
        result = await self._context.raft.submit(encode_entry(command))
        self._on_visibility(queue.topic.name)
        return result


def _now_s() -> float:
    return asyncio.get_running_loop().time()
