"""A survey of the messages in the oldest segments: their size, their age and their queues."""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from broker.context import BrokerContext
from broker.disk.compaction import moved_bytes, unqueued_bytes
from broker.disk.eviction import Usage
from broker.disk.queue_positions import QueuePositions
from broker.disk.queue_walk import paced, skipping_on_error
from store.state.index_buffer import Queue

_AGES_PER_SEGMENT: Final = 4  # the resolution of the age of messages from deleted segments


@dataclass(frozen=True)
class Survey:
    """The contents of the segments that end at `ends`.

    Attributes:
        stops: For each queue, the age and the next queue offset of each deletable run of messages.
    """

    ends: Sequence[int]
    usage: Usage
    stops: Mapping[Queue, Sequence[tuple[int, int]]]

    async def minimums(self, cutoff: int) -> list[tuple[Queue, int]]:
        """Return the minimum offsets that delete the deletable messages up to an age."""
        return [
            (queue, max(stop for age, stop in stops if age <= cutoff))
            async for queue, stops in paced(self.stops.items())
            if stops[0][0] <= cutoff
        ]


async def survey_log(
    context: BrokerContext,
    positions: QueuePositions,
    ends: Sequence[int],
    deletable_before: Mapping[Queue, int],
    *,
    skips_gaps: bool = False,
) -> Survey:
    """Survey the retained segments that end at `ends`.

    A queue loses its oldest messages first. A message is therefore deletable only if all earlier
    ones of its queue are in these segments too; deleting those elsewhere would free nothing.

    Args:
        context: The replica.
        positions: Finds the messages.
        ends: The ends of the oldest retained segments.
        deletable_before: For each queue that has to be moved, the first offset that must stay.
        skips_gaps: Whether messages are deletable even if earlier ones lie elsewhere.
    """
    store = context.store
    start = max(store.retained_offset, context.log.offset_min)
    sizes = [end - base for base, end in zip([start, *ends], ends, strict=False)]
    step = max(1, max(sizes) // _AGES_PER_SEGMENT)
    live, counted_bytes = [], 0
    async for end, size_bytes in paced(zip(ends, sizes, strict=True)):
        live.append(max(0, min(size_bytes, unqueued_bytes(context, end) - counted_bytes)))
        counted_bytes += live[-1]

    def age_of(origin: int) -> int:
        """Round up, so that the messages of one segment are deleted together and none is moved."""
        if origin < start:
            return min(start, (origin // step + 1) * step)
        return ends[bisect_right(ends, origin)]

    deletable: defaultdict[int, Counter[int]] = defaultdict(Counter)
    stops: defaultdict[Queue, list[tuple[int, int]]] = defaultdict(list)
    async for queue, kept_from in paced(deletable_before.items()):
        with skipping_on_error(context.tasks.health, queue):
            expected, age = store.queue_bounds(*queue)[0], 0
            for number, run in positions.runs(queue, ends):
                live[number] += moved_bytes(store.index, queue, [run])
                if run.first < kept_from and (run.first == expected or skips_gaps):
                    part = run.within(run.first, kept_from)
                    age = max(age, age_of(positions.origin(queue, part.stop - 1)))
                    deletable[age][number] += moved_bytes(store.index, queue, [part])
                    stops[queue].append((age, part.stop))
                    expected = part.stop
                await asyncio.sleep(0)
    return Survey(ends, Usage(sizes, live, deletable), stops)
