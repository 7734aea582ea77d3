"""A *consistent cut* of several broker groups: their commit indexes at one instant.

Broker groups are copied one after another, while clients and brokers pass data between them. A
restore ends each log at the cut, so no broker group has an effect whose cause another one lacks.

The commit indexes are read twice. If none has changed, they all held between the two rounds. The
leaders hold back commits meanwhile, which only makes that outcome likely.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

from broker.backup.files import BackupError
from broker.backup.manifest import Cut, Manifest

HOLD_MS: Final = 500
ATTEMPTS_MAX: Final = 10

# Holds back a broker group's commits for that many ms, and returns its commit index.
HoldCommits = Callable[[str, int], Awaitable[int]]


async def take_cut(
    names: Sequence[str], hold_commits: HoldCommits, wall_ms: Callable[[], int]
) -> dict[str, Cut]:
    """Return the commit index that each broker group had at one instant, and its time.

    Raises:
        BackupError: The broker groups responded too slowly.
    """

    async def read(hold_ms: int) -> list[int]:
        return await asyncio.gather(*(hold_commits(name, hold_ms) for name in names))

    for _ in range(ATTEMPTS_MAX):
        await read(0)  # finds the leaders, so that none has to wait for another's connection
        indexes = await read(HOLD_MS)
        taken_ms = wall_ms()
        if await read(0) == indexes:
            return {n: Cut(taken_ms, at, [*names]) for n, at in zip(names, indexes, strict=True)}
    raise BackupError(
        f"the leaders of {', '.join(names)} did not all respond within {HOLD_MS} ms, so their "
        "copies cannot end at the same instant; try again when there is less load"
    )


def update_to_cut(
    manifests: dict[str, Manifest], cuts: Mapping[str, Cut], copy: Callable[[str], Manifest]
) -> bool:
    """Copy the broker groups again after a cut, and return whether all copies can restore it.

    Args:
        manifests: The copies from before the cut, by broker group. They are replaced.
        cuts: The result of `take_cut`.
        copy: Updates the copy of one broker group.
    """
    before = dict(manifests)
    manifests.update({name: copy(name) for name in cuts})
    return all(manifests[name].reaches(cut.index, before[name]) for name, cut in cuts.items())
