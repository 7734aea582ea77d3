"""Feature levels, which keep the state machine deterministic during rolling upgrades.

All replicas must apply an entry identically, even while they run different versions. Any change to
applying (a different effect or result, a new command, a new field with an effect) therefore belongs
to a new level. Each replica announces its highest supported level in the Raft handshake. Once all
support a level, the leader raises the broker group's level with a log entry. Earlier entries keep
their old meaning:

    if batch.level >= Level.NAME: ...   # while applying
    if store.level >= Level.NAME: ...   # before proposing a command that requires the level

`command_levels` lists the level of each command, and refuses a proposal that comes too early.

The level never decreases. An older version stops at a state or entry that it does not support, and
`store.log.level_marker` keeps it from opening the data at all.

Entries of all levels are applied, but a leader serves only at `OLDEST_SERVED` or above: it raises a
lower level before the first entry of its term. Replicas that lack this level are refused.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

from dledger.errors import InvalidParameterError, StoreError


class Level(IntEnum):
    """The feature levels, each named after its main content.

    `docs/operations/upgrade.md` lists all features of each level.
    """

    BASE = 0
    USERS = 1  # also pop leases, and transactions that outlive the log's retention
    GROUP_CLOCK = 2  # also recalls that survive a failover
    TOPIC_POLICIES = 3  # retention, limits, deduplication ids, lite topics and bindings
    DATA_IN_LOG = 4  # delayed messages and ids; also repair, forwarding and the groups of a topic
    GROUP_FILTERS = 5  # replicated filters of consumer groups; also stocks, job states, the catalog


NEWEST: Final = max(Level)
OLDEST_SERVED: Final = Level.TOPIC_POLICIES


class LevelTooLowError(InvalidParameterError):
    """A setting needs a feature level that the broker group has not reached."""

    def __init__(self, what: str, needed: Level, level: int) -> None:
        super().__init__(
            f"{what} requires feature level {needed:d}, but the broker group is at level {level}: "
            "upgrade all its replicas first"
        )


def check_level(level: int) -> None:
    """Raise `StoreError` if this version does not support a feature level."""
    if level > NEWEST:
        raise StoreError(
            f"the broker group has reached level {level}, but this release supports "
            f"feature levels only up to {NEWEST:d}: a newer program has written here; "
            "install that version or a later one"
        )
