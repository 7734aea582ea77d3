"""Findings about consumer groups whose messages mostly fail."""

from __future__ import annotations

from typing import Final

from broker import system_topics
from broker.context import BrokerContext
from broker.jobs.group_jobs import GroupJobs
from broker.monitoring.viewer import Viewer
from broker.scheduling.time_slices import paced
from dledger.findings import Finding, Kind, Level

FAILURES_MIN: Final = 5


class JobFindings:
    """The source of findings about failures.

    A group fails if its recent failures, or its waiting retries, outnumber its recent successes. A
    new leader has seen neither yet, but the retries and their errors are replicated.
    """

    def __init__(self, context: BrokerContext) -> None:
        self._context = context

    async def __call__(self, viewer: Viewer) -> list[Finding]:
        """Return the findings that concern a viewer."""
        groups = [name for name in self._context.store.groups if viewer.sees_group(name)]
        found = [await self._of_group(name, viewer) async for name in paced(sorted(groups))]
        return [*filter(None, found)]

    async def _of_group(self, group: str, viewer: Viewer) -> Finding | None:
        if system_topics.is_system_group(group):
            return None
        context, jobs = self._context, GroupJobs(self._context, group, viewer.sees_topic)
        recent = context.jobs.of(group).recent(context.clock.wall_ms())
        succeeded, failed = sum(it.succeeded for it in recent), sum(it.failed for it in recent)
        errors = await jobs.errors()
        waiting = jobs.scheduled_count() + sum(each.waiting for each in errors)
        if max(failed, waiting) < max(FAILURES_MIN, succeeded):
            return None
        dead = sum(each.dead for each in recent)
        counts = [f"{failed:,} of the last {failed + succeeded:,} attempts failed"] * bool(failed)
        counts += [f"{waiting:,} wait for a retry"] * bool(waiting)
        counts += [f"{dead:,} became dead letters"] * bool(dead)
        text = f"the messages of consumer group {group} keep failing: {', '.join(counts)}"
        if errors and errors[0].reason and viewer.reads_topic(errors[0].topic):
            text += f"; most often with {errors[0].reason}"
        topic = errors[0].topic if errors else ""
        return Finding(kind=Kind.FAILING, level=Level.WARNING, text=text, topic=topic, group=group)
