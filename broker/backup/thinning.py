"""Choice of the snapshots that a backup keeps. No I/O.

A restore starts from a snapshot and replays the log after it. To reach every entry of the replica's
log, a backup keeps the last snapshot before that log's start, and the segments from there on. The
other snapshots are spread evenly, which bounds both a replay and those additional segments.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from typing import Final

SNAPSHOTS_MAX: Final = 12


def snapshots_to_keep(indexes: Iterable[int], first_index: int) -> list[int]:
    """Return the applied indexes of the snapshots to keep, in ascending order.

    Args:
        indexes: The applied indexes of the usable snapshots.
        first_index: The first entry of the replica's log.
    """
    kept = sorted(indexes)
    del kept[: max(0, bisect_right(kept, first_index) - 1)]
    while len(kept) > SNAPSHOTS_MAX:
        # Remove the snapshot that leaves the smallest gap.
        del kept[min(range(1, len(kept) - 1), key=lambda at: kept[at + 1] - kept[at - 1])]
    return kept
