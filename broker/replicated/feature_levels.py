"""Levels: what commands mean, as long as programs of different versions share a group.

All replicas must make the same of an entry, also while a group is upgraded one replica after the
other. So whatever changes what applying does (another effect or result, a new command, a new field
that has an effect) belongs to a new level. Replicas say in the hello of their Raft connections up
to which level they understand entries; once all do, the leader raises the group's level by an
entry. Until then, and for the entries before it, the old meaning holds:

    if batch.level >= Level.NAME: ...   # while applying
    if store.level >= Level.NAME: ...   # before proposing what only that level knows

A level never goes back: an older program stops at a state or an entry that it does not understand.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

from dledger.errors import StoreError


class Level(IntEnum):
    """What came with each level."""

    FIRST_RELEASE = 0
    SECOND_RELEASE = 1
    THIRD_RELEASE = 2


NEWEST: Final = max(Level)


def check_level(level: int) -> None:
    """Raises StoreError if this program is too old for a level."""
    if level > NEWEST:
        raise StoreError(
            f"the group has reached level {level}, this program knows {NEWEST:d}: "
            "a newer program has written here; install that version or a later one"
        )
