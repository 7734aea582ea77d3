"""Health checks for replicas with long polls in flight.

A long poll gets no response until a message arrives, so it cannot detect a frozen or partitioned
replica. Such a replica would stall its consumers until the poll times out. The monitor therefore
probes each replica with long polls in flight about once a second, regardless of their number.

A replica is unhealthy if it does not respond or does not know the leader. If another replica is
serving as leader, the monitor closes the connection to the unhealthy replica. That fails all its
long polls, and they are retried on the leader.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from dledger.codes import EXT_LEADER_ADDRESS, ResponseCode
from dledger.errors import DLedgerError, RequestTimeoutError
from dledger.remoting.commands import Command

logger = logging.getLogger(__name__)

WATCH_S = 1.0


class _Watched:
    """Number of long polls on a replica, and whether there was any since the last check."""

    __slots__ = ("count", "was_used")

    def __init__(self) -> None:
        self.count = 0
        self.was_used = True


class ReplicaMonitor:
    """Monitor that runs one task per replica while the replica has long polls in flight."""

    def __init__(
        self,
        *,
        probe: Callable[[str], Awaitable[Command]],
        find_successor: Callable[[str, str], Awaitable[bool]],
        give_up: Callable[[str], None],
        spawn: Callable[[Coroutine[Any, Any, None], str], object],
    ) -> None:
        """Store the callbacks.

        Args:
            probe: Sends a request that only a leader handles.
            find_successor: Takes a broker group and a replica's address. Returns whether another
                replica is serving as leader, and records that leader.
            give_up: Closes the connection to an address, failing its requests.
            spawn: Runs a task until it finishes or the client is closed.
        """
        self._probe = probe
        self._find_successor = find_successor
        self._give_up = give_up
        self._spawn = spawn
        self._watched: dict[tuple[str, str], _Watched] = {}

    def enter(self, broker_name: str, address: str) -> None:
        """Record the start of a long poll on a replica."""
        key = (broker_name, address)
        watched = self._watched.get(key)
        if watched is None:
            watched = self._watched[key] = _Watched()
            self._spawn(self._watch(key, watched), f"watch {address}")
        watched.count += 1
        watched.was_used = True

    def leave(self, broker_name: str, address: str) -> None:
        """Record the end of a long poll on a replica."""
        watched = self._watched.get((broker_name, address))
        if watched is not None:
            watched.count -= 1

    async def _watch(self, key: tuple[str, str], watched: _Watched) -> None:
        broker_name, address = key
        try:
            while watched.count or watched.was_used:
                watched.was_used = False
                await asyncio.sleep(WATCH_S)
                if not watched.count or await self._is_healthy(address):
                    continue
                if await self._find_successor(broker_name, address):
                    logger.info(
                        (
                            "closing the connection to a replica that is no longer the "
                            "leader and retrying its long polls: address=%s"
                        ),
                        address,
                    )
                    self._give_up(address)
        finally:
            # No other task runs between the last check of `count` and this line.
            del self._watched[key]

    async def _is_healthy(self, address: str) -> bool:
        """Return whether a replica responds and either is the leader or knows the leader."""
        try:
            response = await self._probe(address)
        except RequestTimeoutError:
            return False
        except DLedgerError:
            return True  # a lost connection has already failed the polls
        if response.code != ResponseCode.SERVICE_NOT_AVAILABLE:
            return True
        return bool(response.ext.get(EXT_LEADER_ADDRESS))
