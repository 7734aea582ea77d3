"""Log messages for the loss and recovery of a broker group's quorum."""

from __future__ import annotations

import logging
from typing import Protocol

from dledger.raft.member_configuration import Configuration

logger = logging.getLogger(__name__)

GRACE_PERIOD_S = 2.0  # longer than a normal leader change


class MonitoredEngine(Protocol):
    """The Raft engine methods that `QuorumLogger` uses."""

    def has_leader(self) -> bool:
        """Return whether this replica leads or has recently heard from a leader."""
        ...

    def raft_leader_id(self) -> str | None:
        """Return the ID of the known leader, or None."""
        ...

    def has_log(self) -> bool:
        """Return whether this replica has ever stored an entry of a leader."""
        ...

    def configuration(self) -> Configuration:
        """Return the configuration in effect."""
        ...

    def unreachable_voters(self, configuration: Configuration) -> list[str]:
        """Return the IDs of the disconnected voters."""
        ...


class QuorumLogger:
    """A monitor that logs once when a broker group stays leaderless, and once on recovery."""

    def __init__(self, engine: MonitoredEngine, replica_id: str) -> None:
        self._engine = engine
        self._replica_id = replica_id
        self._since: float | None = None
        self._has_warned = False

    def check(self, now: float) -> None:
        """Check for a leader and log any change. Called on every tick."""
        if self._engine.has_leader():
            if self._has_warned and self._since is not None:
                leader, gone_s = self._engine.raft_leader_id(), now - self._since
                what = "the broker group has a majority"
                if self._replica_id in self._engine.configuration().standbys:
                    what = "this standby hears from a leader"
                logger.info("%s again after %.1f s: leader=%s", what, gone_s, leader)
            self._since, self._has_warned = None, False
        elif self._since is None:
            self._since = now
        elif not self._has_warned and now - self._since >= GRACE_PERIOD_S:
            self._has_warned = True
            configuration = self._engine.configuration()
            unreached = self._engine.unreachable_voters(configuration)
            if unreached and not self._engine.has_log():
                logger.warning(
                    "this replica has no data, so it elects a leader only after every replica has "
                    "confirmed that the broker group is new; waits for %s",
                    " and ".join(unreached),
                )
                return
            if self._replica_id in configuration.standbys:
                logger.warning(
                    "this standby has not heard from a leader for %.1f s; the voters may still "
                    "serve, so check the network between the sites: voters=%d reachable=%d",
                    now - self._since,
                    len(configuration.voters),
                    len(configuration.voters) - len(unreached),
                )
                return
            logger.warning(
                (
                    "the broker group has no majority, nothing can be stored: no leader "
                    "for %.1f s, %d of %d voters can be reached, %d are needed%s"
                ),
                now - self._since,
                len(configuration.voters) - len(unreached),
                len(configuration.voters),
                configuration.majority,
                f"; waits for {' or '.join(unreached)}" if unreached else "",
            )
