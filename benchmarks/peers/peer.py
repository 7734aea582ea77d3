"""The interface that every compared broker implements, and shared helpers."""

from __future__ import annotations

import abc
import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
INSTALL_DIR = ROOT / "build" / "peers"

Send = Callable[[bytes], Awaitable[object]]
Handle = Callable[[bytes], None]  # handler of a message body


class Throughput(NamedTuple):
    """A message count and the time it took."""

    messages: int
    seconds: float

    @property
    def rate(self) -> float:
        """Messages per second."""
        return self.messages / self.seconds if self.seconds > 0 else 0.0


class Peer(abc.ABC):
    """A three-node cluster on loopback and its Python client.

    The synchronous methods are called outside an event loop. Each case gets a new event loop, so a
    connection lasts for one case.

    Attributes:
        title: Column heading in the table.
        consensus: The replication protocol.
        synced: The disks that are synced before a message is acknowledged.
        client: The client library.
        acks: Whether a worker's acknowledgement is confirmed, and how durable it is then.
        warm_up: Multiplier of the warm-up time needed to reach full speed.
        is_variant: Only its workers differ from another peer's, so it runs only their cases.
    """

    title: str
    consensus: str
    synced: str
    client: str
    acks: str = ""
    warm_up: float = 1.0
    is_variant: bool = False

    @abc.abstractmethod
    def missing(self) -> str | None:
        """Return the reason why this peer cannot run here, or None."""

    @abc.abstractmethod
    def version(self) -> str:
        """Return the server version."""

    @abc.abstractmethod
    def start(self, directory: Path) -> None:
        """Start all nodes in an empty directory and wait until they accept messages."""

    @abc.abstractmethod
    def stop(self) -> None:
        """Stop all processes."""

    @abc.abstractmethod
    def nodes(self) -> dict[str, int]:
        """Return the pids of the processes that store messages, by node name."""

    @abc.abstractmethod
    async def create(self, topic: str) -> None:
        """Create a queue, stream or topic with three replicas."""

    @abc.abstractmethod
    def publisher(self, topic: str, *, killing: bool = False) -> AbstractAsyncContextManager[Send]:
        """Connect and provide a function that sends one message and awaits its ack.

        Args:
            topic: The destination.
            killing: The leader will be killed, so connect for the fastest recovery.
        """

    @abc.abstractmethod
    def subscriber(self, topic: str, handle: Handle) -> AbstractAsyncContextManager[None]:
        """Connect a consumer that receives messages on arrival and acknowledges each.

        `handle` may be called in another thread.
        """

    @abc.abstractmethod
    async def consume(self, topic: str, count: int, seconds: float, each: int) -> Throughput:
        """Read a backlog from the start, acknowledging every `each` messages.

        Stop after `count` messages or `seconds`, whichever comes first.
        """

    @abc.abstractmethod
    async def leader(self, topic: str) -> str:
        """Return the node that leads the topic."""

    @abc.abstractmethod
    def kill(self, node: str) -> None:
        """Kill a node with SIGKILL and wait for it to exit."""

    async def kill_leader(self, topic: str) -> float:
        """Kill the topic's leader and return the `perf_counter` time of the kill."""
        node = await self.leader(topic)
        killed_at = time.perf_counter()
        self.kill(node)
        return killed_at

    @abc.abstractmethod
    def restart_killed(self) -> None:
        """Restart the killed node and wait until all nodes have joined the cluster."""

    async def publish(self, topic: str, body: bytes, window: int, seconds: float) -> Throughput:
        """Publish from `window` tasks, each with one message in flight."""
        async with self.publisher(topic) as send:
            await send(body)
            sent = 0
            started = time.perf_counter()
            end = started + seconds

            async def work() -> None:
                nonlocal sent
                while time.perf_counter() < end:
                    await send(body)
                    sent += 1

            async with asyncio.TaskGroup() as group:
                for _ in range(window):
                    group.create_task(work())
            return Throughput(sent, time.perf_counter() - started)


async def send_until_acked(send: Send, body: bytes) -> None:
    """Retry a send until it is acknowledged."""
    while True:
        try:
            await send(body)
        except Exception:  # each client raises its own errors for a killed server
            await asyncio.sleep(0.01)
        else:
            return


class MessageCounter:
    """A message counter that can be awaited until a target count or a timeout."""

    def __init__(self, count: int) -> None:
        self.messages = 0
        self._count = count
        self._last = 0.0
        self._full = asyncio.Event()

    def add(self) -> None:
        """Count one message."""
        self.messages += 1
        if self.messages >= self._count and not self._full.is_set():
            self._last = time.perf_counter()
            self._full.set()

    async def done(self, seconds: float) -> Throughput:
        """Wait up to `seconds` for the target count. Return the count and the wait."""
        started = time.perf_counter()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._full.wait()
        if not self._full.is_set():
            self._last = time.perf_counter()
        return Throughput(min(self.messages, self._count), self._last - started)


@contextlib.asynccontextmanager
async def closing(connection: object) -> AsyncIterator[None]:
    """Close a connection on exit, ignoring errors."""
    try:
        yield
    finally:
        with contextlib.suppress(Exception):
            async with asyncio.timeout(5):
                await connection.close()  # type: ignore[attr-defined]
