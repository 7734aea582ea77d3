"""A simulated network of machines, links and TCP-like connections.

A connection is a pair of ordered byte streams. A cut link loses no data: bytes arrive in order some
time after the link heals, unless the TCP user timeout expires or the connection is reset first. A
killed process closes its connections. A powered-off machine is silent, and resets old connections
when it returns.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable
from random import Random
from typing import Any

from jepsen_tests.sim.connection import Endpoint, Pipe
from jepsen_tests.sim.loop import Process, VirtualLoop
from jepsen_tests.sim.network_state import LinkState, Listener, Machine, NetworkState

SYN_RETRY_S = 0.25


class Network(NetworkState):
    """The simulated network, with fault injection and connection setup."""

    def __init__(
        self, loop: VirtualLoop, random: Random, *, delay_s: float, jitter_s: float
    ) -> None:
        super().__init__(loop, random, delay_s=delay_s, jitter_s=jitter_s)
        self._next_id = 1
        self._distances: dict[tuple[str, str], float] = {}  # added latency that is not a fault
        self.severed: set[tuple[str, str]] = set()  # cut links that `heal` leaves alone
        self._next_port = 40_000
        loop.network = self

    # --- machines and links ------------------------------------------------------------------

    def add_machine(self, name: str, address: str) -> None:
        """Add a machine and link it to all others."""
        machine = Machine(name, address)
        for other in self.machines:
            for pair in ((name, other), (other, name)):
                self.links[pair] = LinkState(self.delay_s, self.jitter_s)
        self.links[name, name] = LinkState(0.00002, 0.0)
        self.machines[name] = machine
        self.by_address[address] = machine

    def set_distance(self, sender: str, receiver: str, delay_s: float) -> None:
        """Add latency to a link for good."""
        self._distances[sender, receiver] = delay_s
        self.links[sender, receiver].delay_s = self.delay_s + delay_s

    def cut(self, sender: str, receiver: str) -> None:
        """Block traffic from `sender` to `receiver`."""
        link = self.links[sender, receiver]
        if not link.is_cut:
            link.is_cut = True
            link.cut_at = self.loop.time()

    def isolate(self, name: str, others: list[str]) -> None:
        """Block traffic between a machine and `others` in both directions."""
        for other in others:
            if other != name:
                self.cut(name, other)
                self.cut(other, name)

    def heal(self) -> None:
        """Restore all cut links. Streams resume after a retransmission delay."""
        for pair, link in self.links.items():
            if link.is_cut and pair not in self.severed:
                link.is_cut = False
                silence = self.loop.time() - link.cut_at
                for pipe in list(self.pipes.get(pair, {}).values()):
                    delay_s = self.random.uniform(0.0, min(1.5, 0.02 + 0.7 * silence))
                    self.quiet_at = max(self.quiet_at, self.loop.time() + delay_s)
                    pipe.healed(delay_s)

    def calm(self) -> None:
        """Restore all links and remove added latency and rate limits."""
        self.heal()
        for pair, link in self.links.items():
            if link.rate:
                link.rate = 0.0
                for pipe in list(self.pipes.get(pair, {}).values()):
                    pipe.flush_throttled()
            if pair[0] != pair[1]:
                link.delay_s = self.delay_s + self._distances.get(pair, 0.0)
                link.jitter_s = self.jitter_s

    def reset_connections(self, a: str, b: str) -> int:
        """Reset all connections between two machines and return the endpoint count."""
        endpoints = [
            end
            for pair in ((a, b), (b, a))
            for pipe in self.pipes.get(pair, {}).values()
            for end in (pipe.source,)
        ]
        for endpoint in endpoints:
            endpoint.lose_soon(ConnectionResetError("connection reset (simulated)"))
        return len(endpoints)

    # --- processes and power -----------------------------------------------------------------

    def process_died(self, process: Process) -> None:
        """Close the sockets of a dead process, as the kernel would."""
        self._unlisten(process)
        for endpoint in list(process.endpoints.values()):
            endpoint.mark_dead(notify_peer=True)
        process.endpoints.clear()

    def power_off(self, name: str, process: Process | None) -> None:
        """Take a machine off the network without notifying its peers."""
        machine = self.machines[name]
        machine.is_on = False
        if process is not None:
            self._unlisten(process)
            for endpoint in list(process.endpoints.values()):
                endpoint.mark_dead(notify_peer=False)
            process.endpoints.clear()

    def power_on(self, name: str) -> None:
        """Bring a machine back; it resets old connections when their data arrives."""
        self.machines[name].is_on = True
        for pair, pipes in self.pipes.items():
            if pair[1] == name:
                for pipe in list(pipes.values()):
                    pipe.healed(self.random.uniform(0.0, 0.4))

    def _unlisten(self, process: Process) -> None:
        for listener in process.listeners:
            listener.machine.ports.pop(listener.port, None)
        process.listeners.clear()

    # --- called by the event loop ----------------------------------------------------------

    def listen(self, process: Process, factory: Callable[[], Any], port: int) -> Listener:
        """Bind a port on the process's machine."""
        machine = self.machines[process.host]
        port = port or self._port()
        if port in machine.ports:
            raise OSError(98, "Address already in use (simulated)")
        listener = Listener(self, machine, port, factory, process, contextvars.copy_context())
        machine.ports[port] = listener
        process.listeners.append(listener)
        return listener

    async def connect(
        self, process: Process, factory: Callable[[], Any], address: str, port: int
    ) -> tuple[Any, Any]:
        """Open a connection, waiting indefinitely while the target is unreachable."""
        target = self.by_address.get(address)
        if target is None:
            raise OSError(101, f"Network is unreachable: {address}")
        there, back = self.links[process.host, target.name], self.links[target.name, process.host]
        # The handshake takes one round trip. Resend a lost SYN until the caller cancels.
        while True:
            await asyncio.sleep(self.latency(there))
            if target.is_on and not there.is_cut and not back.is_cut:
                break
            there.lost += 1
            self.held_back += 1
            await asyncio.sleep(SYN_RETRY_S * self.random.uniform(0.5, 1.5))
        listener = target.ports.get(port)
        if listener is None or listener.process is None or not listener.process.is_alive:
            await asyncio.sleep(self.latency(back))
            raise ConnectionRefusedError(111, f"Connect call failed ({address}, {port})")
        source = (self.machines[process.host].address, self._port())
        here = Endpoint(self, process, contextvars.copy_context(), source, (address, port))
        peer = Endpoint(self, listener.process, listener.context, (address, port), source)
        self._join(here, peer)
        peer.open_with(listener.factory)
        try:
            await asyncio.sleep(self.latency(back))
            if here.is_lost:
                raise ConnectionResetError("reset while connecting (simulated)")
        except BaseException:
            here.abort()
            raise
        protocol = factory()
        here.protocol = protocol
        protocol.connection_made(here)
        here.flush_inbox()
        return here, protocol

    def _join(self, here: Endpoint, peer: Endpoint) -> None:
        number = self._next_id
        self._next_id += 1
        for source, target in ((here, peer), (peer, here)):
            pair = (source.process.host, target.process.host)
            pipe = Pipe(self, number, pair, source, target)
            source.out = pipe
            source.id = number
            source.peer = target
            source.process.endpoints[number] = source
            self.pipes.setdefault(pair, {})[id(pipe)] = pipe

    def _port(self) -> int:
        self._next_port += 1
        return self._next_port
