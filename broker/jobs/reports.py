"""Handler for GET_JOBS (a dledger extension). Leader only."""

from __future__ import annotations

import heapq
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import cache
from typing import Final, NamedTuple

import msgspec

from broker.access.permissions import SEE, SUB, USE, checks, of_topic, on_group
from broker.activity.consumer_activity import GroupQueue, Pop
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.jobs.group_jobs import GroupJobs, JobQueue
from broker.monitoring.backlogs import Backlogs, dead_letter_count
from broker.pop.selection import RUNS_MAX
from broker.pull.admission import is_paused
from broker.reading.message_reader import MessageReader
from broker.replicated.attempts import Phase
from broker.replicated.pop_table import (
    RunKey,
    leases_by_time,
    offsets_of,
    run_row,
    unpack_bits,
)
from broker.scheduling.background_reads import background_reads
from broker.scheduling.time_slices import paced
from dledger.codes import RequestCode as Code
from dledger.errors import StoreError
from dledger.jobs import Ending
from dledger.message import decode_stored
from dledger.remoting.bodies.codec import decode_json
from dledger.remoting.bodies.jobs import Job, JobError, JobReport, JobsQuery
from dledger.remoting.commands import Command
from dledger.remoting.headers import GetGroupConfigHeader
from dledger.remoting.server import Connection

_FIRST: Final = (0, "", 0, 0)
_KEYS_MAX: Final = 4


class _Found(NamedTuple):
    position: tuple[int, str, int, int]  # due time or 0, topic, queue ID, offset
    queue: JobQueue
    key: RunKey


class JobReportHandlers:
    """Handler that reports the states of a consumer group's jobs."""

    def __init__(self, context: BrokerContext, reader: MessageReader) -> None:
        self._context = context
        self._reader = reader

    @handles(
        Code.GET_JOBS,
        at=HandledBy.LEADER,
        requires=[
            on_group(SEE, "group"),
            checks("lists the topics that the user may use; errors need Sub on the topic"),
        ],
    )
    async def report(self, connection: Connection, command: Command) -> None:
        """Respond with the numbers of jobs, their errors and outcomes, and one page of them."""
        context, group = self._context, command.header(GetGroupConfigHeader).group
        query = decode_json(command.body, JobsQuery)
        sees = cache(lambda topic: context.may(command, of_topic(topic, USE)))
        reads = cache(lambda topic: context.may(command, of_topic(topic, SUB)))
        jobs = GroupJobs(context, group, sees)
        all_topics = Backlogs(context, self._reader).of_group(group, sees, with_task_queue=True)
        backlogs = [backlog async for backlog in all_topics]
        found = await self._page(jobs, query)
        pops = context.activity.pops_of(group) if query.state == "running" else {}
        listed = [self._job(group, each, pops) async for each in paced(found[: query.count_max])]
        errors = await jobs.errors()
        config, scheduled = context.store.group(group), jobs.scheduled_count()
        body = JobReport(
            now_ms=context.clock.wall_ms(),
            ready=sum(each.messages - each.unacked - each.retries for each in backlogs),
            running=sum(each.unacked for each in backlogs),
            waiting=scheduled + sum(each.retries for each in backlogs),
            dead=dead_letter_count(context, group),
            scheduled=scheduled,
            is_paused=is_paused(context, group),
            retry_max=None if config is None else config.retry_max,
            errors=[each if reads(each.topic) else _without_text(each) for each in errors],
            outcomes=[*context.jobs.of(group).intervals],
            jobs=[
                each if reads(each.topic) else msgspec.structs.replace(each, reason="", keys=[])
                for each in filter(None, listed)
            ],
            has_more=len(found) > query.count_max,
        )
        connection.reply(command, body=msgspec.json.encode(body))

    async def _page(self, jobs: GroupJobs, query: JobsQuery) -> list[_Found]:
        """Return the requested jobs, and one more if there is one."""
        found: list[_Found] = []
        after, count = query.after or _FIRST, query.count_max + 1
        async for queue in paced(await jobs.queues() if query.state else ()):
            if query.state == "running":
                found += [each async for each in self._running(queue) if each.position > after]
            else:
                stop = len(found) + count
                async for until_ms, key in jobs.retries(queue, query.error_id, (after[0], 0)):
                    if (
                        position := (until_ms, queue.topic.name, queue.queue_id, key.start)
                    ) > after:
                        found.append(_Found(position, queue, key))
                    if len(found) == stop:
                        break
            found = heapq.nsmallest(count, found, key=lambda each: each.position)
        return found

    async def _running(self, queue: JobQueue) -> AsyncIterator[_Found]:
        rows, now_ms = self._context.store.rows, self._context.group_clock.now_ms()
        async for until_ms, key in paced(leases_by_time(rows, queue.key, RUNS_MAX)):
            run = run_row(rows, queue.key, key) if until_ms > now_ms else None
            for offset in offsets_of(key.start, unpack_bits(run.bits)) if run else ():
                yield _Found((0, queue.topic.name, queue.queue_id, offset), queue, key)

    def _job(self, group: str, found: _Found, pops: dict[GroupQueue, list[Pop]]) -> Job | None:
        """Describe a job, unless it has changed meanwhile."""
        context, (position, (topic, queue_id, key), run) = self._context, found
        row, offset = run_row(context.store.rows, key, run), position[-1]
        if row is None or not unpack_bits(row.bits) >> (bit := offset - run.start) & 1:
            return None
        message = None
        with suppress(StoreError), background_reads():
            if stored := self._reader.stored(topic.topic_id, queue_id, offset):
                message = decode_stored(stored, decompress=False)
        own = pops.get(GroupQueue(group, topic.name, queue_id), ())
        delivered_ms = row.handle_ms or run.pop_ms
        workers = (it.client_id for it in own if it.run.pop_ms == delivered_ms and it.holds(offset))
        return Job(
            topic=topic.name,
            queue_id=queue_id,
            offset=context.numbering.outward(offset),
            message_id=message.offset_message_id if message else "",
            keys=[*message.keys][:_KEYS_MAX] if message else [],
            size_bytes=len(message.body) if message else 0,
            attempts=row.deliveries_of(bit) + (message.reconsume_times if message else 0),
            endings=[Ending(each).label for each in row.history_of(bit)],
            since_ms=delivered_ms,
            until_ms=context.clock.wall_ms() + row.until_ms - context.group_clock.now_ms(),
            worker="" if row.phase == Phase.WAITING else next(workers, ""),
            reason=row.reason,
            error_id=row.error_id,
            position=position,
        )


def _without_text(error: JobError) -> JobError:
    return msgspec.structs.replace(error, reason="", traceback="")
