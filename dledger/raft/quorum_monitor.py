"""Log messages for the loss and recovery of a group's quorum."""

from __future__ import annotations

import logging
from typing import Protocol

from dledger.raft.group_configuration import Configuration

logger = logging.getLogger(__name__)

PATIENCE_S = 2.0  # longer than a normal leader change


class WatchedEngine(Protocol):
    """The part of the engine that the monitor uses."""

    def has_leader(self) -> bool:
        """Return whether this replica leads or has recently heard from a leader."""
        ...

    def raft_leader_id(self) -> str | None:
        """Return the ID of the known leader, or None."""
        ...

    def configuration(self) -> Configuration:
        """Return the configuration in effect."""
        ...

    def unreached_voters(self, configuration: Configuration) -> list[str]:
        """Return the IDs of the disconnected voters."""
        ...


class MajorityWatch:
    """A monitor that logs once when the group stays leaderless, and again when it recovers."""

    def __init__(self, engine: WatchedEngine) -> None:
        self._engine = engine
        self._since: float | None = None
        self._is_told = False

    def look(self, now: float) -> None:
        """Check for a leader and log any change. Called on every tick."""
        if self._engine.has_leader():
            if self._is_told and self._since is not None:
                leader, gone_s = self._engine.raft_leader_id(), now - self._since
                logger.info(
                    "the group has a majority again after %.1f s: leader=%s", gone_s, leader
                )
            self._since, self._is_told = None, False
        elif self._since is None:
            self._since = now
        elif not self._is_told and now - self._since >= PATIENCE_S:
            self._is_told = True
            configuration = self._engine.configuration()
            unreached = self._engine.unreached_voters(configuration)
            logger.warning(
                "the group has no majority, nothing can be stored: no leader for %.1f s, "
                "%d of %d voters can be reached, %d are needed%s",
                now - self._since,
                len(configuration.voters) - len(unreached),
                len(configuration.voters),
                configuration.majority,
                f"; waits for {' or '.join(unreached)}" if unreached else "",
            )
