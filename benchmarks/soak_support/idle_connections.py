"""Idle connections for `benchmarks/soak.py`: `python idle_connections.py COUNT ADDRESS...`.

Each connection is reopened when it is lost. Prints the connection count as JSON every few seconds,
and exits when stdin is closed.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from dledger.net.descriptors import raise_limit

RETRY_S = 1.0
REPORT_S = 5.0
_AT_ONCE = 50


class IdleConnections:
    """A set of idle connections, spread evenly over the addresses.

    Attributes:
        connected: Number of open connections.
    """

    def __init__(self, addresses: Sequence[str], count: int) -> None:
        self._addresses = addresses
        self._count = count
        self._connect_slots = asyncio.Semaphore(_AT_ONCE)
        self.connected = 0

    async def run(self) -> None:
        """Keep all connections open until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for number in range(self._count):
                tasks.create_task(self._keep_open(self._addresses[number % len(self._addresses)]))

    async def _keep_open(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        while True:
            try:
                async with self._connect_slots:
                    reader, writer = await asyncio.open_connection(host, int(port))
            except OSError:
                await asyncio.sleep(RETRY_S)
                continue
            self.connected += 1
            try:
                await reader.read()  # until the server closes it, e.g. on idle timeout
            except OSError:
                pass
            finally:
                self.connected -= 1
                writer.close()
            await asyncio.sleep(RETRY_S)


async def report(crowd: IdleConnections) -> None:
    """Print the connection count periodically."""
    while True:
        sys.stdout.write(json.dumps({"connected": crowd.connected}) + "\n")
        sys.stdout.flush()
        await asyncio.sleep(REPORT_S)


async def run(count: int, addresses: Sequence[str]) -> None:
    """Keep the connections open until stdin is closed."""
    crowd = IdleConnections(addresses, count)
    tasks = [asyncio.create_task(crowd.run()), asyncio.create_task(report(crowd))]
    await asyncio.to_thread(sys.stdin.read)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


if __name__ == "__main__":
    raise_limit()
    asyncio.run(run(int(sys.argv[1]), sys.argv[2:]))
