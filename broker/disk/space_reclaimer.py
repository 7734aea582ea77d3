"""Shrinking of a log that is over its size limit, or too large for the disks. Leader only.

`broker.disk.eviction` plans within a *window* of the oldest segments. A wider window finds older
messages and more dead bytes, but may have to move everything before them. Its width follows a
credit that freed bytes earn and moved bytes spend, which bounds the write amplification over time.
The window is widened if its plan frees too little, or spares many older messages.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from broker.context import BrokerContext
from broker.disk.compaction import moved_bytes, unqueued_bytes
from broker.disk.eviction import (
    AMPLIFICATION,
    AMPLIFICATION_RESCUE,
    AMPLIFICATION_STUCK,
    Plan,
    Usage,
    movable_count,
    plan_eviction,
)
from broker.disk.maintenance_thread import Maintenance
from broker.disk.queue_positions import QueuePositions
from broker.disk.queue_walk import skipping_on_error
from broker.scheduling.time_slices import paced
from store.state.index_buffer import Queue

CREDIT_BYTES_MAX: Final = 1 << 30  # sends may have to wait while this much is moved
WINDOW_SEGMENTS_MAX: Final = 256  # unless the window is widened
_AGES_PER_SEGMENT: Final = 4  # the resolution of the age of messages from deleted segments
_GAP_RATIO_MAX: Final = 0.25  # of a gap to the deletable messages after it; see `survey_log`
_OLDER_SHARE_MAX: Final = 0.125  # of the log, for messages that outlive newer ones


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

    A queue loses its oldest messages first. Those that lie outside these segments are a *gap*, and
    deleting them frees nothing. The messages after a large gap are therefore not deletable. A small
    gap is deleted with them, or other queues would lose much newer messages in their place.

    Args:
        context: The replica.
        positions: Finds the messages.
        ends: The ends of the oldest retained segments.
        deletable_before: For each queue that has to be moved, the first offset that must stay.
        skips_gaps: Whether messages are deletable even after a large gap.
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
                is_gap_small = run.first - expected <= _GAP_RATIO_MAX * (kept_from - run.first)
                if run.first < kept_from and (is_gap_small or skips_gaps):
                    part = run.within(run.first, kept_from)
                    age = max(age, age_of(positions.origin(queue, part.stop - 1)))
                    deletable[age][number] += moved_bytes(store.index, queue, [part])
                    stops[queue].append((age, part.stop))
                    expected = part.stop
                await asyncio.sleep(0)
    return Survey(ends, Usage(sizes, live, deletable), stops)


class Eviction(NamedTuple):
    """The new minimum offsets of queues, and the ends of the segments to empty afterwards.

    Attributes:
        credit_bytes: The credit that is left once this is carried out.
    """

    minimums: Sequence[tuple[Queue, int]]
    ends: Sequence[int]
    credit_bytes: int


class SpaceReclaimer:
    """The planner of early deletions."""

    def __init__(
        self, context: BrokerContext, positions: QueuePositions, maintenance: Maintenance
    ) -> None:
        self._context = context
        self._positions = positions
        self._maintenance = maintenance
        self._credit_bytes = CREDIT_BYTES_MAX

    async def plan(
        self,
        ends: Sequence[int],
        deletable_before: Mapping[Queue, int],
        needed_bytes: int,
        *,
        may_delete: bool,
        is_disk_short: bool,
        is_stuck: bool,
    ) -> Eviction:
        """Return how to free `needed_bytes`, or as much as possible.

        Args:
            ends: The ends of the retained segments that may be deleted, oldest first.
            deletable_before: See `survey_log`.
            needed_bytes: The space to free.
            may_delete: Whether messages may be deleted, or only dead bytes.
            is_disk_short: Whether sends may have to wait for the moves.
            is_stuck: Whether sends are refused, so that the active segment will not be sealed.
        """
        context = self._context
        start = max(context.store.retained_offset, context.log.offset_min)
        credit_bytes = min(self._credit_bytes, context.log.size_bytes)
        affordable = min(bisect_left(ends, start + credit_bytes), WINDOW_SEGMENTS_MAX)
        count = max(affordable, bisect_left(ends, start + needed_bytes)) + 1

        async def plan_within(window: Sequence[int], amplification: int) -> tuple[Survey, Plan]:
            skips_gaps = amplification > AMPLIFICATION and may_delete
            survey = await survey_log(
                context, self._positions, window, deletable_before, skips_gaps=skips_gaps
            )
            work = partial(
                plan_eviction,
                survey.usage,
                needed_bytes,
                self._context.gate.move_room_bytes,
                may_delete=may_delete,
                amplification=amplification,
            )
            return survey, await self._maintenance.run(work)

        async def is_too_narrow(survey: Survey, plan: Plan) -> bool:
            if plan.freed_bytes < needed_bytes:
                return True
            if is_disk_short and 2 * (survey.ends[-1] - start) > CREDIT_BYTES_MAX:
                return False
            older_bytes = await self._older_bytes(survey, plan, deletable_before)
            return older_bytes > _OLDER_SHARE_MAX * (ends[-1] - start)

        survey, plan = await plan_within(ends[:count], AMPLIFICATION)
        while count < len(ends) and await is_too_narrow(survey, plan):
            count *= 2
            survey, plan = await plan_within(ends[:count], AMPLIFICATION)
        if not plan.freed_bytes and is_stuck:
            survey, plan = await plan_within(ends, AMPLIFICATION_STUCK)
        if not plan.freed_bytes and is_stuck and context.gate.is_in_maintenance_reserve:
            # The dead bytes may be in the active segment. The moves seal it for the next pass.
            with_active = sorted({*ends, context.log.offset_end})
            rescue = await plan_within(with_active, AMPLIFICATION_RESCUE)
            if rescue[1].freed_bytes >= context.gate.acknowledgement_bytes // 2:
                survey, plan = rescue
        credit_bytes += AMPLIFICATION * plan.freed_bytes - plan.moved_bytes
        return Eviction(
            await survey.minimums(plan.cutoff), ends[: plan.segment_count], credit_bytes
        )

    async def _older_bytes(
        self, survey: Survey, plan: Plan, deletable_before: Mapping[Queue, int]
    ) -> int:
        """Return the size of the deletable messages that a plan leaves, although they are older."""
        store, size_bytes = self._context.store, 0
        minimums = dict(await survey.minimums(plan.cutoff))
        async for queue, kept_from in paced(deletable_before.items() if minimums else ()):
            with skipping_on_error(self._context.tasks.health, queue):
                first = minimums.get(queue, store.queue_bounds(*queue)[0])
                if first < kept_from:
                    stop = min(kept_from, self._positions.first_from(queue, plan.cutoff))
                    extents = store.index.extents(queue, first, max(first, stop))
                    size_bytes += moved_bytes(store.index, queue, extents)
        return size_bytes

    def charge(self, eviction: Eviction) -> None:
        """Update the credit for a plan that is being carried out."""
        self._credit_bytes = max(0, min(eviction.credit_bytes, CREDIT_BYTES_MAX))

    async def movable(self, ends: Sequence[int], queues: Sequence[Queue]) -> Sequence[int]:
        """Return the first of `ends`, up to a segment whose messages there is no room to move."""
        context, room_bytes = self._context, self._context.gate.move_room_bytes
        start = max(context.store.retained_offset, context.log.offset_min)
        if all(end - base <= room_bytes for base, end in zip([start, *ends], ends, strict=False)):
            return ends
        usage = (await survey_log(context, self._positions, ends, dict.fromkeys(queues, 0))).usage
        return ends[: movable_count(usage.sizes, usage.live, room_bytes)]
