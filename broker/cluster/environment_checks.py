"""Warnings about questionable settings, unreachable addresses, clock skew and certificates."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import Protocol

from broker.cluster.local_addresses import is_unreachable
from broker.cluster.peer_status import PeerStatusClient
from broker.config import BrokerConfig, changed_internal_settings, parse_address
from broker.interfaces import RaftView
from dledger.access.credentials import read_credentials
from dledger.clock import Clock, SystemClock
from dledger.remoting.client import RemotingClient
from dledger.tls.expiry import ExpiryWatch

logger = logging.getLogger(__name__)

CLOCKS_APART_MAX_MS = 500.0
FIRST_CHECK_S, CHECK_INTERVAL_S = 5.0, 60.0


class ClockSkewSource(Protocol):
    """Source of other replicas' clock skew. Implemented by `PeerStatusClient`."""

    async def clock_ahead(self, replica_id: str, clock: Clock) -> tuple[float, float] | None:
        """Return how far a replica's clock is ahead, and the error bound, both in ms."""
        ...


async def monitor_environment(
    config: BrokerConfig,
    raft: RaftView,
    clock: Clock | None = None,
    clocks_ahead_s: dict[str, float] | None = None,
    expiry: ExpiryWatch | None = None,
) -> None:
    """Log warnings about risky settings, expiring TLS certificates and clock skew.

    Settings are checked once. Certificates and clocks are checked periodically until the task is
    cancelled. Only the leader compares its clock with those of the other replicas.

    Args:
        config: This replica's configuration.
        raft: This replica's Raft node.
        clock: This replica's clock; the system clock if None.
        clocks_ahead_s: Updated with the measured skew of each other replica.
        expiry: Checks certificate expiry. The certificates may be in use on the Raft port only.
    """
    warn_questionable_settings(config)
    await asyncio.to_thread(warn_unreachable_addresses, config)
    own = config.access.credentials
    client = RemotingClient(
        tls=config.tls.for_dialing(),
        plain_too=config.tls.mode != "enforcing",
        credentials=None if own is None else partial(read_credentials, own),
    )

    def address_of(replica_id: str | None) -> str | None:
        member = raft.configuration.member(replica_id)
        return None if member is None else member.address

    peers = PeerStatusClient(client, address_of)
    clocks = ClockSkewMonitor(peers, clock or SystemClock(), clocks_ahead_s)
    pause_s = FIRST_CHECK_S
    try:
        while True:
            await asyncio.sleep(pause_s)
            pause_s = CHECK_INTERVAL_S
            if expiry is not None:
                expiry.check()
            if raft.is_serving:
                others = {member.id for member in raft.configuration.members}
                await clocks.check(sorted(others - {config.replica_id}))
            else:
                await clocks.check([])
    finally:
        await client.close()


def warn_questionable_settings(config: BrokerConfig) -> None:
    """Warn about settings that are valid but probably unintended."""
    if not config.data_directory.is_absolute():
        logger.warning(
            (
                "data_directory = %s is relative and resolves to %s: use an absolute "
                "path, or the replica will not find its data when started from "
                "another working directory"
            ),
            config.data_directory,
            config.data_directory.absolute(),
        )
    if not config.nameservers:
        logger.warning("the setting nameservers is empty: clients cannot find this replica")
    if sum(not replica.standby for replica in config.replicas) == 2:
        logger.warning(
            "a broker group of two replicas becomes unavailable if either fails: use three"
        )
    if settled := changed_internal_settings(config):
        logger.warning(
            (
                "these internal tuning settings differ from their recommended defaults; "
                "remove them from the configuration: %s"
            ),
            ", ".join(settled),
        )


def warn_unreachable_addresses(config: BrokerConfig) -> None:
    """Warn if this replica advertises an address on which it does not listen."""
    listening = config.listen_host
    host = config.advertised_address(config.port)[0]
    if is_unreachable(listening, host):
        logger.warning(
            "the address advertised to clients is %s, but this replica listens on %s: unless a "
            'port mapping connects the two, set listen_host = "%s"',
            host,
            listening,
            host,
        )
    raft_host = parse_address(config.replica.raft_address)[0]
    if len(config.replicas) > 1 and is_unreachable(listening, raft_host):
        logger.warning(
            (
                "the other replicas connect to %s, but this replica listens on %s: unless a port "
                'mapping connects the two, set listen_host = "%s"'
            ),
            raft_host,
            listening,
            raft_host,
        )


class ClockSkewMonitor:
    """Monitor of the other replicas' clock skew.

    It warns once about a replica, and again only if the skew recovers and then returns.
    """

    def __init__(
        self,
        peers: ClockSkewSource,
        clock: Clock,
        ahead_s: dict[str, float] | None = None,
    ) -> None:
        self._ahead_s = {} if ahead_s is None else ahead_s
        self._peers = peers
        self._clock = clock
        self._warned: set[str] = set()

    async def check(self, replica_ids: list[str]) -> None:
        """Measure the clock skew of the given replicas; forget the skew of all others."""
        for gone in self._ahead_s.keys() - set(replica_ids):
            del self._ahead_s[gone]
        for replica_id in replica_ids:
            found = await self._peers.clock_ahead(replica_id, self._clock)
            if found is None:
                continue
            ahead_ms, error_ms = found
            self._ahead_s[replica_id] = ahead_ms / 1000
            if abs(ahead_ms) - error_ms <= CLOCKS_APART_MAX_MS:
                self._warned.discard(replica_id)
            elif replica_id not in self._warned:
                self._warned.add(replica_id)
                logger.warning(
                    (
                        "the clock of replica %s is %.1f s %s this replica's clock: "
                        "after a change of leader, delayed messages may be early or "
                        "late; run chrony or systemd-timesyncd on both machines"
                    ),
                    replica_id,
                    abs(ahead_ms) / 1000,
                    "ahead of" if ahead_ms > 0 else "behind",
                )
