"""Findings about consumer groups that are stuck, from the holds that `consumer why` shows.

They are warnings, because the cluster itself works. The consumers are not asked.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from broker import system_topics
from broker.context import BrokerContext
from broker.lite.reports import LiteReport
from broker.monitoring.backlogs import (
    Backlog,
    Backlogs,
    FirstUnconsumed,
)
from broker.monitoring.delivery_holds import HEARTBEAT_RECENT_MS, DeliveryHolds, DeliveryServices
from broker.monitoring.viewer import Viewer
from broker.scheduling.background_reads import background_reads
from broker.scheduling.time_slices import paced
from dledger.codes import OWN_GROUP_DECIDED
from dledger.errors import RepairPendingError
from dledger.findings import LONG_MS, REFUSAL_RECENT_MS, Finding, Kind, Level, unknown
from dledger.remoting.bodies.backlogs import Hold, LiteMessage
from dledger.units import format_duration

SCAN_MAX_S: Final = 2.0  # a request that times out would lose the findings about sends too


class DeliveryFindings:
    """The source of findings about the oldest unconsumed message of each group and topic."""

    def __init__(self, context: BrokerContext, services: DeliveryServices) -> None:
        self._context = context
        self._services = services
        self._backlogs = Backlogs(context, services.reader)
        self._scanning = asyncio.Lock()  # the steps of concurrent scans would add up

    async def __call__(self, viewer: Viewer) -> list[Finding]:
        """Return the findings that concern a viewer, the longest wait first."""
        deadline_s = self._context.clock.monotonic() + SCAN_MAX_S
        async with self._scanning:
            return [*await self._scan(viewer, deadline_s), *self._of_missing_groups(viewer)]

    def _of_missing_groups(self, viewer: Viewer) -> Iterator[Finding]:
        """Yield the findings about consumers whose group may not be created. They have no lag."""
        context = self._context
        since_ms = context.clock.wall_ms() - HEARTBEAT_RECENT_MS
        for group, refusal in context.activity.refusals_since(since_ms).items():
            if context.store.group(group) is None and viewer.sees_group(group):
                text = f"the consumers of {group} are refused: {refusal.text}"
                yield Finding(kind=Kind.NO_GROUP, level=Level.WARNING, text=text)

    async def _scan(self, viewer: Viewer, deadline_s: float) -> list[Finding]:
        context = self._context
        names = {*context.store.groups_with_offsets(), *context.clients.consumer_groups()}
        topics = context.store.topics.values()
        names.update(topic.name for topic in topics if OWN_GROUP_DECIDED in topic.attributes)
        found: list[tuple[int, Finding]] = []
        seen: list[FirstUnconsumed] = []
        async for group in paced(context.teams.interleaved(sorted(names))):
            if context.clock.monotonic() > deadline_s:
                text = "there are too many consumer groups to check the lag of all"
                found.append((0, unknown(Kind.CONSUMER_LAG, text)))
                break
            if viewer.sees_group(group) and not system_topics.is_system_group(group):
                backlogs = self._backlogs.of_group(group, viewer.sees_topic, with_task_queue=True)
                async for backlog in backlogs:
                    seen += backlog.waiting
                    found += self._of_backlog(backlog) if backlog.waiting else ()
        if viewer.sees_all:
            self._backlogs.forget(seen)
        return [finding for _, finding in sorted(found, key=lambda each: -each[0])]

    def _of_backlog(self, backlog: Backlog) -> Iterator[tuple[int, Finding]]:
        """Yield the finding about a backlog, if there is one, with its age."""
        since_ms, first = min((self._backlogs.since_ms([each]), each) for each in backlog.waiting)
        age_ms = max(0, self._context.clock.wall_ms() - since_ms) if since_ms else 0
        hold = DeliveryHolds(self._context, self._services, backlog.group).first_at(first, since_ms)
        if hold is None or not hold.is_stuck:
            if age_ms <= LONG_MS:
                return
            hold = self._of_long_wait(backlog, first, hold)
        text = f"consumer group {backlog.group} lags by {backlog.messages:,} in {backlog.topic}"
        if age_ms >= 1000:
            text += f", for {format_duration(age_ms / 1000)}"
        finding = Finding(
            kind=hold.kind,
            level=Level.WARNING,
            text=f"{text}: {hold.text}",
            topic=backlog.topic,
            group=backlog.group,
            is_effect=hold.kind in (Kind.DISK, Kind.OVERLOAD, Kind.COPIES),
        )
        yield age_ms, finding

    def _of_long_wait(self, backlog: Backlog, first: FirstUnconsumed, hold: Hold | None) -> Hold:
        """Return the cause of an old backlog that no hold makes stuck."""
        if hold is not None and hold.kind == Kind.ROUTING:
            return hold  # it needs no consumer
        refusal = self._context.activity.refusal(backlog.group)
        since_ms = self._context.clock.wall_ms() - REFUSAL_RECENT_MS
        if refusal and refusal.at_ms >= since_ms and refusal.topic in ("", backlog.topic):
            return Hold(Kind.REFUSED, refusal.text)
        is_retry = system_topics.group_of_retry_topic(backlog.topic) is not None
        if not self._context.clients.client_ids(backlog.group, "" if is_retry else backlog.topic):
            return Hold(Kind.NO_CONSUMER, "no online consumer subscribes to it")
        if (lite := self._lite_message(backlog.group, first)) is not None:
            if lite.blocker is not None:
                text = f"an unacknowledged message blocks lite topic {lite.lite_topic}"
                return Hold(Kind.IN_FLIGHT, text)
            if not lite.subscribers:
                text = f"no consumer subscribes to lite topic {lite.lite_topic}"
                return Hold(Kind.NO_CONSUMER, text)
        text = f"its consumers are online, with {backlog.unacked:,} in flight; "
        text += "`dledger consumer why` asks them for the cause"
        return hold or Hold(Kind.CONSUMER_LAG, text)

    def _lite_message(self, group: str, first: FirstUnconsumed) -> LiteMessage | None:
        """Return the state of an unfinished message, if the group consumes its lite topic."""
        parent = self._context.store.topic_by_id(first.topic_id)
        if parent is not None and parent.is_lite:
            report = LiteReport(self._context, self._services.reader, parent, group)
            with suppress(RepairPendingError), background_reads():
                found = report.message(first.offset) if report.table.group(group) else None
                if found is not None and not (found.is_passed or found.is_expired):
                    return found
        return None
