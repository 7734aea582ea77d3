"""The search for the lite topics in which a consumer group lags most, at a bounded cost.

A small parent is examined completely. In a large one, the candidates are the lite topics of the
messages in flight, and of a sample of the messages after the group's offset. The more messages a
lite topic has there, the more likely the sample finds it. Every reported lag is exact.
"""

from __future__ import annotations

import asyncio
import heapq
import math
from collections.abc import Iterator
from itertools import chain, islice
from typing import Final

from broker.context import BrokerContext
from broker.lite.reports import LiteReport
from broker.reading.message_reader import MessageReader
from broker.replicated.lite_table import LiteTable
from broker.scheduling.time_slices import until_deadline
from dledger.model import TopicConfig
from dledger.remoting.bodies.lite_reports import LiteLagList

EXAMINED_MAX: Final = 10_000  # lite topics of a small parent, or messages of a sample
IN_FLIGHT_MAX: Final = 1000
DURATION_MAX_S: Final = 1.5  # half of a request's timeout
_PAGE: Final = 100
_GOLDEN_SHARE: Final = (math.sqrt(5) - 1) / 2


async def rank_lags(
    context: BrokerContext, reader: MessageReader, parent: TopicConfig, group: str, count: int
) -> LiteLagList:
    """Return the `count` largest lags among the lite topics that count towards a group's lag."""
    deadline_s = context.clock.monotonic() + DURATION_MAX_S
    report = LiteReport(context, reader, parent, group)
    candidates, is_complete = _candidates(report)
    lags: dict[str, int] = {}
    while page := {
        name: lags[name] if name in lags else report.counted_lag(name)
        for name in until_deadline(islice(candidates, _PAGE), context.clock)
    }:
        lags |= page
        if context.clock.monotonic() > deadline_s:
            is_complete = False
            break
        await asyncio.sleep(0)
        report = LiteReport(context, reader, parent, group)
    found = []
    for name in heapq.nlargest(count, filter(lags.get, lags), key=lags.__getitem__):
        report = LiteReport(context, reader, parent, group)
        if (row := report.table.topic(name)) is not None:
            found.append(report.describe_lag(name, row))
        await asyncio.sleep(0)  # each reads the log
    return LiteLagList(
        lags=sorted(found, key=lambda each: -each.progress.lag), is_complete=is_complete
    )


def spread(offsets: range) -> Iterator[int]:
    """Yield each offset once, starting with the first, so that every prefix is an even sample."""
    size = len(offsets)
    step = int(size * _GOLDEN_SHARE)
    while size and math.gcd(step, size) != 1:
        step += 1
    return (offsets[number * step % size] for number in range(size))


def _candidates(report: LiteReport) -> tuple[Iterator[str], bool]:
    """Return names that are read on demand, and whether they include all with a lag."""
    table = report.table
    if table.parent().topic_count <= EXAMINED_MAX:
        return _all_names(table), True
    in_flight = report.in_flight_offsets(IN_FLIGHT_MAX)
    offsets = chain(in_flight, islice(spread(report.backlog), EXAMINED_MAX))
    return map(report.name_at, offsets), len(report.backlog) <= EXAMINED_MAX


def _all_names(table: LiteTable) -> Iterator[str]:
    after = ""
    while page := table.topics(after=after, limit=_PAGE):
        yield from (name for name, _ in page)
        after = page[-1][0]
