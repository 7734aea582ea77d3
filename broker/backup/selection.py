"""Which broker groups of a backup belong to a restore, and whether they fit together. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from broker.backup.files import moment_text
from broker.backup.manifest import Manifest
from broker.backup.point_in_time import OutOfReachError


def existing_groups(
    manifests: Mapping[str, Manifest], until_ms: int | None, recording: Collection[str] = ()
) -> list[str]:
    """Return the broker groups that had not been retired by a time, or by the newest backup.

    One counts as retired only if the copies of all others are newer, and so have its messages.
    Those in `recording` were backed up at exactly that time, so they existed then.

    Raises:
        OutOfReachError: One may have had messages then that neither its copy nor another has.
    """
    found = []
    active = {name: each for name, each in manifests.items() if each.retired_ms is None}
    reached_ms = common_time_ms(active) if active else 0
    for name, manifest in manifests.items():
        if (
            manifest.retired_ms is None
            or name in recording
            or reached_ms < manifest.retired_ms
            or (
                until_ms is not None and until_ms <= min(manifest.taken_ms, manifest.retired_ms - 1)
            )
        ):
            found.append(name)
        elif until_ms is not None and until_ms < manifest.retired_ms:
            raise OutOfReachError(
                f"{name} was retired after its last backup, so its messages of the requested time "
                f"may be missing: choose a time up to {moment_text(manifest.taken_ms)}, or from "
                f"{moment_text(manifest.retired_ms)}"
            )
    return found


def forgotten_groups(manifests: Mapping[str, Manifest], until_ms: int | None) -> set[str]:
    """Return the broker groups that left the cluster after copies older than the restored time."""
    return {
        name
        for name, own in manifests.items()
        if until_ms is None or until_ms > own.member_ms
        for other in manifests.values()
        if other.known_ms > own.member_ms and name not in other.known_groups
    }


def missing_groups(manifests: Mapping[str, Manifest]) -> list[str]:
    """Return the broker groups that were backed up with these, but whose copies are absent."""
    cuts = (each.cut for each in manifests.values() if each.retired_ms is None)
    return sorted({name for cut in cuts if cut for name in cut.groups} - manifests.keys())


def common_time_ms(manifests: Mapping[str, Manifest]) -> int:
    """Return the latest time that all copies reach."""
    return min(
        each.taken_ms if each.cut is None else each.cut.taken_ms for each in manifests.values()
    )


def end_together(manifests: Mapping[str, Manifest], until_ms: int | None) -> bool:
    """Return whether a restore ends all broker groups at the same time."""
    times = {each.cut and each.cut.taken_ms for each in manifests.values()}
    if len(manifests) == 1 or (len(times) == 1 and None not in times):
        return True
    return until_ms is not None and until_ms <= common_time_ms(manifests)
