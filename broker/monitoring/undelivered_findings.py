"""Findings about messages that reach no consumer, although they are part of no group's lag."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from broker.context import BrokerContext
from broker.monitoring.backlogs import dead_letter_count
from broker.monitoring.pending_messages import half_info
from broker.monitoring.viewer import Viewer
from broker.replicated.history_table import deletions
from broker.replicated.transaction_table import GIVEN_UP_TOPIC, HalfRow, transactions_before
from broker.scheduling.time_slices import paced
from dledger.errors import RemoteProtocolError, RepairPendingError
from dledger.findings import LONG_MS, Finding, Kind, Level
from dledger.units import format_duration

LOSS_RECENT_MS: Final = 24 * 3_600_000
TRANSACTIONS_MAX: Final = 1000
_ALL: Final = 1 << 62


def unresolved_transactions(context: BrokerContext) -> Iterator[tuple[int, HalfRow]]:
    """Yield the oldest open transactions, except those whose producer has postponed the checks."""
    due_ms = context.group_clock.now_ms() + context.config.transactions.check_interval_s * 1000
    opened = transactions_before(context.store.rows, _ALL, limit=TRANSACTIONS_MAX)
    return ((offset, half) for offset, half in opened if half.checks or half.due_ms <= due_ms)


class UndeliveredFindings:
    """The source of findings about transactions, late timers, dead letters and deleted messages."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context

    async def __call__(self, viewer: Viewer) -> list[Finding]:
        """Return the findings that concern a viewer."""
        sources = self._open, self._abandoned, self._overdue, self._dead_letters, self._deleted
        return [finding for source in sources for finding in await source(viewer)]

    async def _open(self, viewer: Viewer) -> list[Finding]:
        """Report the oldest transaction of each producer group, if it has been open for long."""
        context, found = self._context, []
        now_ms, oldest = context.group_clock.now_ms(), dict[str, tuple[int, HalfRow]]()
        for offset, half in unresolved_transactions(context):
            if now_ms - half.stored_ms > LONG_MS:
                oldest.setdefault(half.group, (offset, half))
        async for offset, half in paced(oldest.values()):
            topic = ""
            with suppress(RepairPendingError, RemoteProtocolError):  # the message is damaged
                topic = info.topic if (info := half_info(context, offset, half)) else ""
            text = (
                f"a transaction of producer group {half.group} has been open for "
                f"{format_duration((now_ms - half.stored_ms) / 1000)}: "
                f"{'no check has had a result' if half.checks else 'no producer could be asked'}; "
                "unless it ends, the broker abandons it"
            )
            if viewer.sees_all or (topic and viewer.sees_topic(topic)):
                found.append(_warning(Kind.TRANSACTION, text, topic))
        return found

    async def _abandoned(self, viewer: Viewer) -> list[Finding]:
        store = self._context.store
        topic = store.topic(GIVEN_UP_TOPIC)
        low, high = store.queue_bounds(topic.topic_id, 0) if topic else (0, 0)
        text = f"abandoned transactions, whose messages were not delivered: {high - low:,}"
        is_shown = low < high and viewer.sees_topic(GIVEN_UP_TOPIC)
        return [_warning(Kind.ABANDONED, text, GIVEN_UP_TOPIC)] if is_shown else []

    async def _overdue(self, viewer: Viewer) -> list[Finding]:
        timers, now_ms, found = self._context.store.timers, self._context.clock.wall_ms(), []
        async for name in paced(timers.due_topics(now_ms - LONG_MS)):
            topic = name.decode(errors="replace")
            for timer in timers.due(now_ms - LONG_MS, count_max=1, bytes_max=0, topic=name):
                late = format_duration((now_ms - timer.deliver_ms) / 1000)
                text = f"the delayed messages of {topic} are overdue by up to {late}"
                found += [_warning(Kind.OVERDUE, text, topic)] * viewer.sees_topic(topic)
        return found

    async def _dead_letters(self, viewer: Viewer) -> list[Finding]:
        text = "dead letters of consumer group {} that were not replayed: {:,}"
        return [
            _warning(Kind.DEAD_LETTER, text.format(group, count), group=group)
            async for group in paced(sorted(self._context.store.groups))
            if (count := dead_letter_count(self._context, group)) and viewer.sees_group(group)
        ]

    async def _deleted(self, viewer: Viewer) -> list[Finding]:
        store, since_ms = self._context.store, self._context.clock.wall_ms() - LOSS_RECENT_MS
        counts: Counter[tuple[str, str]] = Counter()
        for page in deletions(store.rows):
            for group, topic_id, event in page:
                if event.at_ms > since_ms and (config := store.topic_by_id(topic_id)):
                    counts[config.name, group] += event.end - event.start
            await asyncio.sleep(0)
        text = "retention has deleted messages of {} that {} had not consumed: {:,}"
        return [
            _warning(Kind.RETENTION, text.format(topic, group, count), topic, group)
            async for (topic, group), count in paced(counts.most_common())
            if viewer.sees_topic(topic) and viewer.sees_group(group)
        ]


def _warning(kind: Kind, text: str, topic: str = "", group: str = "") -> Finding:
    return Finding(kind=kind, level=Level.WARNING, text=text, topic=topic, group=group)
