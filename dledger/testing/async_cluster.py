"""Asyncio wrapper of `LocalCluster`, which does not block the event loop."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from dledger.client.admin.sites import SwitchResult
from dledger.runtime.lifecycle import AsyncLifetime
from dledger.testing.cluster import READY_TIMEOUT_S, LocalCluster, Partition


class AsyncLocalCluster(AsyncLifetime):
    """`LocalCluster` for asyncio tests. Use it from one task at a time.

    Arguments, results and errors are those of the `LocalCluster` methods with the same names.

    Attributes:
        cluster: The wrapped `LocalCluster`, for its non-blocking methods.
    """

    def __init__(
        self,
        replicas: int = 3,
        groups: int | Sequence[int] = 1,
        *,
        directory: str | Path | None = None,
        settings: Mapping[str, Any] | None = None,
        sites: str | Sequence[str] = (),
    ) -> None:
        """Validate the arguments without starting any server."""
        self.cluster = LocalCluster(
            replicas, groups, directory=directory, settings=settings, sites=sites
        )

    def __repr__(self) -> str:
        return f"<Async{repr(self.cluster)[1:]}"

    async def start(self) -> None:
        """Start all servers and wait until they serve. On failure, clean up everything."""
        try:
            await self._run(self.cluster.start)
        except asyncio.CancelledError:
            await self._run(self.cluster.close)  # the start may have just completed
            raise

    async def close(self) -> None:
        """Stop all servers and delete their data."""
        await self._run(self.cluster.close)

    @property
    def nameserver(self) -> str:
        """The nameserver's `host:port`, to pass to clients."""
        return self.cluster.nameserver

    @property
    def grpc(self) -> str:
        """The gRPC endpoints for RocketMQ's 5.x clients, joined by `;`."""
        return self.cluster.grpc

    async def leader(self, group: str | None = None, *, timeout_s: float = READY_TIMEOUT_S) -> str:
        """Wait for a broker group to have a leader, and return the leader's replica id."""
        return await self._run(self.cluster.leader, group, timeout_s=timeout_s)

    async def wait_until_serving(self, timeout_s: float = READY_TIMEOUT_S) -> None:
        """Wait until the nameserver knows the leader of every broker group that has a quorum."""
        await self._run(self.cluster.wait_until_serving, timeout_s)

    async def kill(self, replica_id: str) -> None:
        """Crash a replica, as `kill -9` would."""
        await self._run(self.cluster.kill, replica_id)

    async def kill_leader(self, group: str | None = None) -> str:
        """Crash the leader of a broker group and return its replica id."""
        return await self._run(self.cluster.kill_leader, group)

    async def stop(self, replica_id: str) -> None:
        """Stop a replica gracefully, as SIGTERM would."""
        await self._run(self.cluster.stop, replica_id)

    async def restart(self, *replica_ids: str) -> list[str]:
        """Restart the given replicas, by default all that are down, and return their ids."""
        return await self._run(self.cluster.restart, *replica_ids)

    async def pause(self, replica_id: str) -> None:
        """Freeze a replica, as SIGSTOP would."""
        await self._run(self.cluster.pause, replica_id)

    def resume(self, *replica_ids: str) -> None:
        """Resume the given paused replicas, by default all."""
        self.cluster.resume(*replica_ids)

    def partition(self, *islands: Sequence[str]) -> Partition:
        """Cut the network between sets of replicas. Return a context manager that restores it."""
        return self.cluster.partition(*islands)

    def heal(self) -> None:
        """Heal the network partition."""
        self.cluster.heal()

    async def mend(self) -> None:
        """Undo all faults and wait until the cluster serves."""
        await self._run(self.cluster.mend)

    async def kill_site(self, site: str) -> list[str]:
        """Crash all replicas of a site and return their ids."""
        return await self._run(self.cluster.kill_site, site)

    async def switch_site(self, site: str, *, force: bool = False) -> list[SwitchResult]:
        """Move the votes of all broker groups to a site."""
        return await self._run(self.cluster.switch_site, site, force=force)

    async def wait_until_replicated(self, timeout_s: float = READY_TIMEOUT_S) -> None:
        """Wait until all running replicas, standbys too, have what their leaders have now."""
        await self._run(self.cluster.wait_until_replicated, timeout_s)

    def time(self) -> float:
        """Return the brokers' time in seconds since the epoch, including the skipped time."""
        return self.cluster.time()

    async def advance(
        self, *, days: float = 0, hours: float = 0, minutes: float = 0, seconds: float = 0
    ) -> None:
        """Skip time in all brokers, firing delays, retries, leases and retention."""
        await self._run(
            self.cluster.advance, days=days, hours=hours, minutes=minutes, seconds=seconds
        )

    async def create_topic(
        self,
        name: str,
        *,
        queue_count: int | None = None,
        groups: Sequence[str] | None = None,
        lite: bool = False,
    ) -> None:
        """Create a topic and wait until the nameserver lists it."""
        await self._run(
            self.cluster.create_topic, name, queue_count=queue_count, groups=groups, lite=lite
        )

    async def delete_topic(self, name: str) -> None:
        """Delete a topic and its messages."""
        await self._run(self.cluster.delete_topic, name)

    async def add_group(self, replicas: int = 3) -> str:
        """Add a broker group to the running cluster and return its name."""
        return await self._run(self.cluster.add_group, replicas)

    async def _run[**P, T](
        self, function: Callable[P, T], *args: P.args, **keywords: P.kwargs
    ) -> T:
        """Run a call in a thread. On cancellation, interrupt it and wait for its cleanup."""
        call = asyncio.ensure_future(asyncio.to_thread(function, *args, **keywords))
        try:
            return await asyncio.shield(call)
        except asyncio.CancelledError:
            self.cluster.interrupted.set()
            while not call.done():  # the task may be cancelled repeatedly
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.wait([call])
            self.cluster.interrupted.clear()
            if not call.cancelled():
                call.exception()  # mark as retrieved
            raise
