"""State shared by all simulated connections: machines, links, clock and randomness."""

from __future__ import annotations

import contextvars
from collections.abc import Callable
from random import Random
from struct import Struct
from typing import Any, Protocol

from dledger.checksum import crc32
from jepsen_tests.sim.loop import Process, VirtualLoop

_TIME = Struct("<d")


class Stream(Protocol):
    """One direction of a connection, as seen by its link."""

    pair: tuple[str, str]
    source: Any

    def healed(self, delay_s: float) -> None:
        """Resume delivery after `delay_s`."""
        ...

    def flush_throttled(self) -> None:
        """Deliver the data queued behind a rate limit immediately."""
        ...


class LinkState:
    """The latency, rate limit and partition state of a one-way link."""

    __slots__ = ("cut_at", "delay_s", "is_cut", "jitter_s", "lost", "rate")

    def __init__(self, delay_s: float, jitter_s: float) -> None:
        self.delay_s = delay_s
        self.jitter_s = jitter_s
        self.rate = 0.0  # bytes per second; 0 means unlimited
        self.is_cut = False
        self.cut_at = 0.0
        self.lost = 0


class Machine:
    """A host's address, power state and bound ports."""

    __slots__ = ("address", "is_on", "name", "ports")

    def __init__(self, name: str, address: str) -> None:
        self.name = name
        self.address = address
        self.is_on = True
        self.ports: dict[int, Listener] = {}


class NetworkState:
    """The machines, links, streams and delivery statistics of the network."""

    def __init__(
        self, loop: VirtualLoop, random: Random, *, delay_s: float, jitter_s: float
    ) -> None:
        self.loop = loop
        self.random = random
        self.delay_s = delay_s
        self.jitter_s = jitter_s
        self.machines: dict[str, Machine] = {}
        self.by_address: dict[str, Machine] = {}
        self.links: dict[tuple[str, str], LinkState] = {}
        self.pipes: dict[tuple[str, str], dict[int, Stream]] = {}
        self.checksum = 0  # covers every delivery and its time
        self.delivered = 0
        self.delivered_bytes = 0
        self.traffic: dict[tuple[str, str], list[int]] = {}  # deliveries and bytes by link
        self.held_back = 0  # deliveries blocked by faults; shows that faults take effect
        self.quiet_at = 0.0  # time by which all blocked streams have resumed
        self.split_chance = 0.02
        self._free = contextvars.Context()  # context for callbacks that no process owns

    def forget(self, pipe: Stream) -> None:
        """Remove a closed stream."""
        self.pipes[pipe.pair].pop(id(pipe), None)

    def latency(self, link: LinkState) -> float:
        """Draw the latency of one packet."""
        if link.jitter_s:
            return link.delay_s + link.jitter_s * self.random.random()
        return link.delay_s

    def after(self, delay_s: float, callback: Callable[..., None], *args: Any) -> None:
        """Schedule a callback that no process owns."""
        self.loop.call_later(delay_s, callback, *args, context=self._free)

    def note(self, data: bytes) -> None:
        """Add a delivery to the run's fingerprint."""
        self.checksum = crc32(data, crc32(_TIME.pack(self.loop._now), self.checksum))


class Listener:
    """A bound port; the simulated equivalent of `asyncio.Server`."""

    def __init__(
        self,
        network: NetworkState,
        machine: Machine,
        port: int,
        factory: Callable[[], Any],
        process: Process,
        context: contextvars.Context,
    ) -> None:
        self.network = network
        self.machine = machine
        self.port = port
        self.factory = factory
        self.process: Process | None = process
        self.context = context

    @property
    def sockets(self) -> list[Listener]:
        """The listening sockets; the listener acts as its own socket."""
        return [self]

    def getsockname(self) -> tuple[str, int]:
        """Return the bound address."""
        return self.machine.address, self.port

    def fileno(self) -> int:
        """Return -1: there is no file descriptor."""
        return -1

    async def start_serving(self) -> None:
        """Do nothing: a listener serves as soon as it is bound."""

    def is_serving(self) -> bool:
        """Return whether the port is still bound."""
        return self.machine.ports.get(self.port) is self

    def close(self) -> None:
        """Stop listening."""
        if self.machine.ports.get(self.port) is self:
            del self.machine.ports[self.port]

    async def wait_closed(self) -> None:
        """Return immediately."""
