"""What connections of the simulated network share: machines, links, time and chance."""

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
    """One direction of a connection, as its link sees it."""

    pair: tuple[str, str]
    source: Any

    def healed(self, delay_s: float) -> None:
        """The link works again; what waits arrives after so long."""
        ...

    def hurry(self) -> None:
        """The link is fast again."""
        ...


class LinkState:
    """What happens to packets from one machine to another."""

    __slots__ = ("cut_at", "delay_s", "is_cut", "jitter_s", "lost", "rate")

    def __init__(self, delay_s: float, jitter_s: float) -> None:
        self.delay_s = delay_s
        self.jitter_s = jitter_s
        self.rate = 0.0  # bytes per second; 0: unlimited
        self.is_cut = False
        self.cut_at = 0.0
        self.lost = 0


class Machine:
    """A host as the network sees it."""

    __slots__ = ("address", "is_on", "name", "ports")

    def __init__(self, name: str, address: str) -> None:
        self.name = name
        self.address = address
        self.is_on = True
        self.ports: dict[int, Listener] = {}


class Medium:
    """All machines and links, and the only source of what happens between them."""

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
        self.checksum = 0  # of every delivery and its time
        self.delivered = 0
        self.delivered_bytes = 0
        self.traffic: dict[tuple[str, str], list[int]] = {}  # deliveries and bytes by link
        self.held_back = 0  # deliveries that a fault kept from happening: proof that faults bite
        self.quiet_at = 0.0  # when what faults have held back is there
        self.split_chance = 0.02
        self._free = contextvars.Context()  # of what belongs to no process

    def forget(self, pipe: Stream) -> None:
        """Drops a stream of which nothing is left."""
        self.pipes[pipe.pair].pop(id(pipe), None)

    def latency(self, link: LinkState) -> float:
        """Draws the time a packet takes."""
        if link.jitter_s:
            return link.delay_s + link.jitter_s * self.random.random()
        return link.delay_s

    def after(self, delay_s: float, callback: Callable[..., None], *args: Any) -> None:
        """Schedules something that no process owns."""
        self.loop.call_later(delay_s, callback, *args, context=self._free)

    def note(self, data: bytes) -> None:
        """Makes a delivery part of the run's fingerprint."""
        self.checksum = crc32(data, crc32(_TIME.pack(self.loop._now), self.checksum))


class Listener:
    """A bound port; stands in for `asyncio.Server`."""

    def __init__(
        self,
        network: Medium,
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
        """What carries `getsockname`; itself."""
        return [self]

    def getsockname(self) -> tuple[str, int]:
        """Returns the bound address."""
        return self.machine.address, self.port

    def fileno(self) -> int:
        """Returns what the operating system calls it: nothing."""
        return -1

    async def start_serving(self) -> None:
        """Does nothing: who listens here serves; there is no moment in between."""

    def is_serving(self) -> bool:
        """Whether it still listens."""
        return self.machine.ports.get(self.port) is self

    def close(self) -> None:
        """Stops listening."""
        if self.machine.ports.get(self.port) is self:
            del self.machine.ports[self.port]

    async def wait_closed(self) -> None:
        """Returns at once."""
