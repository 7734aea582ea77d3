"""Parameters of a benchmark workload, and a helper that runs its tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterable
from dataclasses import dataclass
from typing import Any

from dledger.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class Load:
    """Parameters of a benchmark workload.

    Attributes:
        nameserver: One `host:port`, or several joined by `;`.
        topic: The topic to use. It is created if it does not exist.
        queues: Number of queues, if the topic is created.
        messages: Number of messages to send or read.
        size_bytes: Size of each message body.
        window: Maximum number of messages in flight.
        rate_per_s: Send rate of the paced workloads.
        batch: Number of messages in an explicit batch.
        groups: Number of consumer groups in the fan-out workload.
    """

    nameserver: str
    topic: str = "dledger_bench"
    queues: int = 4
    messages: int = 100_000
    size_bytes: int = 1024
    window: int = 1000
    rate_per_s: float = 1000.0
    batch: int = 100
    groups: int = 10

    def __post_init__(self) -> None:
        for name in ("queues", "messages", "size_bytes", "window", "rate_per_s", "batch", "groups"):
            if getattr(self, name) <= 0:
                raise ConfigError(f"bench.{name}", getattr(self, name), "must be greater than 0")


async def run_all(works: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Run coroutines concurrently. The first error cancels the rest and is raised unwrapped."""
    try:
        async with asyncio.TaskGroup() as group:
            for work in works:
                group.create_task(work)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from errors.exceptions[0].__cause__
