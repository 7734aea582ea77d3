"""The generations of a backup.

A *generation* is a complete backup of one contiguous log. An update starts a new generation if the
replica's log does not continue the backup's: the log has turned over since the previous update, or
belongs to another history. The previous generation is first archived, so an interrupted update
leaves a usable backup, and earlier points in time stay reachable.
"""

from __future__ import annotations

import logging
import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from broker.backup.files import copy_file
from broker.backup.manifest import NAME, Manifest, read_manifest, write_manifest
from broker.backup.thinning import window_start_ms
from dledger.errors import StoreError
from store.durable_io import make_directory, sync_directory

logger = logging.getLogger(__name__)

ARCHIVE: Final = "archive"


class Generation(NamedTuple):
    """A directory with a complete backup, and its manifest."""

    directory: Path
    manifest: Manifest

    @property
    def root(self) -> Path:
        """The directory with the backups of all broker groups."""
        return self.directory.parents[2 if self.directory.parent.name == ARCHIVE else 0]


def generations(backup: Path) -> list[Generation]:
    """Return the complete generations of a broker group's backup, oldest first.

    An earlier generation with an unreadable manifest is skipped, but the newest never is.

    Raises:
        StoreError: The newest manifest is corrupt or has an unsupported version.
    """
    found: list[Generation] = []
    for directory in (backup, *reversed(_archived(backup))):
        try:
            if (manifest := read_manifest(directory)) is not None:
                found.append(Generation(directory, manifest))
        except StoreError as error:
            if not found:
                raise
            logger.warning("skipped an archived backup: %s", error)
    return found[::-1]


def last_finished(found: Sequence[Generation]) -> Generation:
    """Return the newest generation, or the one with the cut that an unfinished run has archived."""
    cut = found[-1].manifest.cut
    if cut is None or not cut.is_archived:
        return found[-1]
    wanted = msgspec.structs.replace(cut, is_archived=False)
    for generation in reversed(found):
        if generation.manifest.cut == wanted:
            return generation
    return Generation(found[-1].directory, msgspec.structs.replace(found[-1].manifest, cut=None))


def newest_manifest(backup: Path) -> Manifest | None:
    """Return the manifest of the newest generation, or None if there is none."""
    manifests = map(read_manifest, (backup, *reversed(_archived(backup))))
    return next((manifest for manifest in manifests if manifest is not None), None)


def records(backup: Path, time_ms: int) -> bool:
    """Return whether a broker group was backed up at exactly this time, in any generation."""
    return any(time_ms in each.manifest.commit_ranges() for each in generations(backup))


def archive(backup: Path, manifest: Manifest) -> None:
    """Archive the current generation, after which its files may be replaced.

    Durability: synced on return.
    """
    number = max((int(path.name) for path in _archived(backup)), default=0) + 1
    target = backup / ARCHIVE / f"{number:08d}"
    for source in (backup / "log", *backup.glob("snapshots/[0-9]*")):
        folder = target / source.relative_to(backup)
        make_directory(folder)
        for path in source.iterdir():
            try:
                os.link(path, folder / path.name)
            except OSError:  # the file system has no hard links
                copy_file(path, folder / path.name)
        sync_directory(folder)
    write_manifest(target, manifest)
    (backup / NAME).unlink()
    sync_directory(backup)


def prune(backup: Path, window_ms: int) -> None:
    """Delete the archived generations that are unfinished or older than the window.

    A generation may belong to another history, so no other generation can stand in for it. One
    with an unreadable manifest stays until a later one expires.
    """
    found = generations(backup)
    (*archived, current), needed = found, last_finished(found)
    expired = [
        each.directory
        for each in archived
        if each is not needed and _has_expired(each.manifest, current.manifest, window_ms)
    ]
    readable = {each.directory for each in archived}
    for path in _archived(backup):
        is_outlived = path not in readable and any(path < later for later in expired)
        if path in expired or is_outlived or not (path / NAME).exists():
            (path / NAME).unlink(missing_ok=True)
            shutil.rmtree(path)


def _has_expired(archived: Manifest, current: Manifest, window_ms: int) -> bool:
    """Return whether a generation ends before the window, on the wall clock and the group clock."""
    start_ms = window_start_ms(current.snapshots.values(), window_ms)
    if not start_ms and any(facts.clock_ms for facts in current.snapshots.values()):
        return False  # the broker group is younger than the window
    return archived.taken_ms < current.taken_ms - window_ms and all(
        facts.clock_ms <= start_ms for facts in archived.snapshots.values()
    )


def _archived(backup: Path) -> list[Path]:
    return sorted(path for path in backup.glob(f"{ARCHIVE}/*") if path.name.isdigit())
