"""Choice of the snapshots that a backup keeps. No I/O.

A restore starts from a snapshot and replays the log after it. A backup reaches every entry of the
replica's log, and every time within the cluster's retention. The two differ when compaction has
shortened the log. It therefore keeps the last snapshot before both, and the segments that this
snapshot needs. The other snapshots are spread evenly, which bounds a replay.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from broker.backup.manifest import SnapshotFacts

SNAPSHOTS_MAX: Final = 12


def retentions_in_force(
    earlier: Mapping[int, int], retention_ms: int, now_ms: int
) -> dict[int, int]:
    """Return `Manifest.retentions` after a backup has seen `retention_ms` in the cluster.

    A longer retention stays in force for its own duration. Otherwise a mistaken setting would also
    delete the backup that could repair its effect.
    """
    if earlier:  # the previous backup's retention may have been in force until now
        earlier = {**earlier, min(earlier): now_ms}
    longer = {
        each: seen_ms
        for each, seen_ms in earlier.items()
        if each > retention_ms and seen_ms + each > now_ms
    }
    return longer | {retention_ms: now_ms}


def snapshots_to_keep(
    snapshots: Mapping[int, SnapshotFacts], first_index: int, window_ms: int
) -> list[int]:
    """Return the applied indexes of the snapshots to keep, in ascending order.

    Args:
        snapshots: The usable snapshots, by applied index. Index 0 stands for the empty state.
        first_index: The first entry of the replica's log.
        window_ms: The cluster's retention.
    """
    start_ms = window_start_ms(snapshots.values(), window_ms)
    old = (index for index, facts in snapshots.items() if facts.clock_ms <= start_ms)
    oldest = max((index for index in old if index <= first_index), default=0)
    kept = _spread(index for index in snapshots if index >= max(oldest, 1))
    return [0, *kept] if oldest == 0 and 0 in snapshots else kept


def window_start_ms(snapshots: Iterable[SnapshotFacts], window_ms: int) -> int:
    """Return the earliest time, on the group clock, that a backup must reach."""
    return max([0, *(facts.clock_ms - window_ms for facts in snapshots)])


def _spread(indexes: Iterable[int]) -> list[int]:
    """Return at most `SNAPSHOTS_MAX` evenly spread indexes, including the first and the last."""
    kept = sorted(indexes)
    while len(kept) > SNAPSHOTS_MAX:
        # Remove the index that leaves the smallest gap.
        del kept[min(range(1, len(kept) - 1), key=lambda at: kept[at + 1] - kept[at - 1])]
    return kept
