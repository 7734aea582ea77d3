"""The level marker, which keeps a version from opening data of a feature level that it lacks.

    log/needs-dledger-with-feature-level-4.index.tmp/      an empty directory, one for each level

The state has the level too, but opening the state can already discard or convert it.

Versions 0.1 and 0.2 know no marker. They begin their recovery by deleting the temporary index
files, which fails for a directory. They then exit with an error that shows the marker's name.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from store.filesystem import FileSystem

_NAME: Final = "needs-dledger-with-feature-level-{}.index.tmp"
_PATTERN: Final = re.compile(_NAME.replace(".", r"\.").format("([0-9]+)"))
_LEVEL_MIN: Final = 4  # version 0.2 must be able to open the lower levels


def parse_marker_name(name: str) -> int | None:
    """Return the level of a marker, or None for any other name."""
    found = _PATTERN.fullmatch(name)
    return int(found[1]) if found else None


def marked_level(fs: FileSystem, directory: Path) -> int:
    """Return the highest level that a log directory is marked with, or 0."""
    return max((parse_marker_name(name) or 0 for name in fs.list_directory(directory)), default=0)


def mark_level(fs: FileSystem, directory: Path, level: int) -> None:
    """Record that a replica has reached a level. Idempotent.

    Raises:
        OSError: The disk is full or has failed.

    Durability: synced on return.
    """
    if level >= _LEVEL_MIN:
        fs.make_directory(directory / _NAME.format(level))
