"""The hosts, network, oracle and history of a run, shared by the raft and broker layers."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from random import Random
from typing import Any, Protocol

from dledger.errors import (
    CorruptRecordError,
    DiskFullError,
    InvariantError,
    ReplicaRemovedError,
    ReplicaSupersededError,
    StoreError,
)
from dledger.raft.config import RaftConfig
from dledger.raft.engine import Engine
from jepsen_tests.history import Fault, Note, Phase, Record
from jepsen_tests.sim.host import Host
from jepsen_tests.sim.loop import VirtualLoop
from jepsen_tests.sim.network import Network
from jepsen_tests.sim.oracle import Oracle
from jepsen_tests.sim.plan import Plan
from jepsen_tests.sim.trace import DISKS, LINKS, Trace

LEADER_BOUND_S = 3.0
PROGRESS_BOUND_S = 4.0
CONVERGE_BOUND_S = 12.0
OBSERVE_S = 0.05


class Server(Protocol):
    """The program on a host: a Raft replica or a whole broker."""

    node: Any  # RaftNode, None until it is open
    log: Any
    repairs_log: bool  # from its peers

    async def run(self) -> None:
        """Open the stores and serve until the process must exit."""
        ...

    def compact(self, keep: int) -> int:
        """Compact the log, keeping `keep` entries. Return the number of segments removed."""
        ...

    def close_files(self) -> None:
        """Release real handles outside the simulation, as process exit would."""
        ...


class LivenessError(Exception):
    """The system did not recover in time after all faults had ended."""


class World:
    """The simulated components of one Raft group.

    A further group is created `beside` the previous one. They share the network, the trace and the
    history.
    """

    def __init__(
        self,
        loop: VirtualLoop,
        plan: Plan,
        make_server: Callable[[World, Host], Server],
        *,
        engine_class: type[Engine] = Engine,
        ignores_sync: bool = False,
        write_trace: Callable[[str], None] | None = None,
        beside: World | None = None,
        standbys: int = 0,
    ) -> None:
        self.loop = loop
        self.plan = plan
        self.engine_class = engine_class
        self.random = Random(f"world/{plan.seed}")
        self.trace: Trace = beside.trace if beside else Trace(loop, write_trace)
        self.network: Network = (
            beside.network
            if beside
            else Network(
                loop, Random(f"network/{plan.seed}"), delay_s=plan.delay_s, jitter_s=plan.jitter_s
            )
        )
        self.start_s = loop.time()
        self.number: int = beside.number + 1 if beside else 0
        letter, subnet = chr(ord("r") + self.number), self.number + 2 if beside else 0
        names = [f"{letter}{number}" for number in range(plan.replicas + standbys)]
        self.oracle = Oracle(loop, self.start_s, names[: plan.replicas])
        self.history: list[Record] = beside.history if beside else []
        self.watchers: list[Callable[[], None]] = []  # called after each observation of the nodes
        self.outside: set[str] = set()  # replicas removed and not yet voters again
        self.hosts: dict[str, Host] = {}
        self._make_server = make_server
        self.absent = ""  # the replica kept down until it needs a snapshot
        self.clocks_moved_s = 0.0  # sum of all clock jumps
        self._fault_id = 0
        # Hooks that start a burst of writes or reads. The clients set them.
        self.flood: Callable[[Host, int], None] = lambda _host, _count: None
        self.ask: Callable[[Host, int], None] = lambda _host, _count: None
        self._after_acknowledgement: list[Callable[[], None]] = []
        for number, name in enumerate(names):
            self.hosts[name] = Host(
                self.network,
                name,
                f"10.0.{subnet}.{number + 1}",
                plan.seed,
                sync_s=plan.sync_s,
                ignores_sync=ignores_sync,
            )

    def raft_config(self) -> RaftConfig:
        """Return the default Raft settings, scaled to the plan's heartbeat.

        `spare_patience_ms` grows with network and disk latency. Otherwise few plans would exercise
        deferred followers.
        """
        plan = self.plan
        beat = plan.heartbeat_ms
        commit_ms = round(1000 * (2 * plan.delay_s + plan.jitter_s + 2 * plan.sync_s))
        return RaftConfig(
            heartbeat_ms=beat,
            election_timeout_min_ms=4 * beat,
            election_timeout_max_ms=8 * beat,
            check_quorum_ms=12 * beat,
            spare_delay_ms=beat,
            spare_patience_ms=max(5, commit_ms),
            append_bytes_max=plan.append_bytes_max,
            proposal_timeout_ms=plan.proposal_timeout_ms,
        )

    def leader_bound_s(self) -> float:
        """Return how long a healed group may remain without a serving leader."""
        slowest = max(host.disk.sync_s for host in self.hosts.values())
        return LEADER_BOUND_S + 0.04 * self.plan.heartbeat_ms + 10 * slowest

    def now_ns(self) -> int:
        """Return the virtual time in nanoseconds, for the history."""
        return int(self.loop.time() * 1e9)

    # --- Processes ---------------------------------------------------------------------------

    def start(self, host: Host) -> None:
        """Start a host's server, unless it is running or has failed permanently."""
        if host.is_running or host.refused:
            return
        self.evict(host)
        server = self._make_server(self, host)
        self.trace.note(host.name, "start")
        self.trace.end_faults(host.name)
        host.start(server, lambda: self._serve(host, server))

    def evict(self, host: Host) -> None:
        """Kill any foreign process that occupies the replica's port."""
        if host.foreign_service is not None:
            host.foreign_service.kill()
            self.network.process_died(host.foreign_service)
            host.foreign_service = None

    async def _serve(self, host: Host, server: Server) -> None:
        """Run a server as a process's main function, and report its exit for a restart."""
        incarnation = host.incarnation
        try:
            await server.run()
            why: BaseException | None = None
        except Exception as error:
            why = error
        if host.incarnation == incarnation:
            # Schedule this outside the process, which is about to end.
            self.network.after(0.0, self._ended, host, incarnation, why)

    def _ended(self, host: Host, incarnation: int, error: BaseException | None) -> None:
        if host.incarnation != incarnation or not host.is_running:
            return
        self.trace.note(host.name, f"ended: {type(error).__name__}: {error}")
        if isinstance(error, ReplicaRemovedError) and self.plan.changes_gap_s:
            host.refused = str(error)
            self.outside.add(host.name)
        elif isinstance(error, ReplicaSupersededError) and self.oracle.is_outdated(host.name):
            pass  # it rejoins at its next start
        elif isinstance(error, StoreError) and host.is_edited:
            pass  # expected: the edited [[replicas]] is rejected, then restored
        elif isinstance(error, CorruptRecordError) and host.damaged:
            host.refused = str(error)
            is_repairable = host.app.repairs_log and not self.oracle.is_outdated(host.name)
            if is_repairable and (peer := self._peer_with_copy(host, error.physical_offset)):
                self.oracle.violated("not-repaired", f"{peer} has a copy for {host.name}: {error}")
        elif isinstance(error, DiskFullError):
            pass
        elif isinstance(error, StoreError) and (host.disk.failed or host.disk.refused):
            host.disk.failed = host.disk.refused = 0
        else:
            self.oracle.violated("process-ended", f"{host.name}: {type(error).__name__}: {error}")
        self.kill(host)
        self.restart_later(host, 0.5)

    def _peer_with_copy(self, host: Host, offset: int) -> str | None:
        """Return a running peer with a record that differs only by the host's flipped bits."""
        for peer in self.hosts.values():
            if peer is host or not peer.is_running or peer.name in self.outside:
                continue
            if (record := peer.log_files().record_at(offset)) is not None:
                local = host.log_files().read(offset, len(record))
                flipped = int.from_bytes(local) ^ int.from_bytes(record)
                if 0 < flipped.bit_count() <= len(host.damaged):
                    return peer.name
        return None

    def kill(self, host: Host) -> None:
        """Kill a host's process."""
        self._close_files(host)
        host.kill()

    def power_off(self, host: Host) -> None:
        """Cut a host's power."""
        self._close_files(host)
        host.power_off()

    def _close_files(self, host: Host) -> None:
        if host.is_running:
            host.disk.crash_in = 0  # closing the state is a disk operation too
            host.app.close_files()

    def restart_later(self, host: Host, delay_s: float) -> None:
        """Restart a host's process after a delay."""
        self.network.after(delay_s, self.start, host)

    def crash_at(self, host: Host, operations: int, *, power: bool) -> None:
        """Kill the process, or cut the power, after a given number of disk operations."""

        def die() -> None:
            self.trace.note(host.name, "crash point reached")
            process = host.process
            files = host.disk.files
            if process is None or not process.is_alive:
                return
            # The running callback still finishes, but has no external effect: its disk is off and
            # its connections are gone.
            if power:
                self.power_off(host)
            else:
                self.kill(host)
            files._is_off = True
            self.restart_later(host, 0.3)

        host.disk.on_crash = die
        host.disk.crash_in, host.disk.crash_from = operations, None

    def leader(self) -> Host | None:
        """Return the serving leader with the highest term in the latest generation, or None."""
        best: Host | None = None
        term, oracle = -1, self.oracle
        for host in self.hosts.values():
            node = host.app.node if host.is_running and not host.is_paused else None
            is_current = oracle.generation_of(host.name) == oracle.serving_generation
            if node is not None and node.is_serving and node.term > term and is_current:
                best, term = host, node.term
        return best

    def serving(self) -> list[Host]:
        """Return every host that believes it is the serving leader."""
        return [
            host
            for host in self.hosts.values()
            if host.is_running and host.app.node is not None and host.app.node.is_serving
        ]

    def at_acknowledgement(self, callback: Callable[[], None]) -> None:
        """Register a one-time callback for the next acknowledgement to a client."""
        self._after_acknowledgement.append(callback)

    def on_acknowledged(self) -> None:
        """Run the callbacks that wait for an acknowledgement."""
        waiting, self._after_acknowledgement = self._after_acknowledgement, []
        for callback in waiting:
            callback()

    # --- Phases ------------------------------------------------------------------------------

    async def observe(self) -> None:
        """Observe all nodes periodically until cancelled."""
        loop = self.loop
        cancelled: asyncio.Future[None] = loop.create_future()

        def look() -> None:  # twice as fast as a loop with `sleep`
            if not cancelled.done():
                self.observe_now()
                loop.call_later(OBSERVE_S, loop.call_soon, look)

        look()
        await cancelled

    def observe_now(self) -> None:
        """Check all running nodes against the oracle, then call the watchers."""
        for host in self.hosts.values():
            if host.is_running and host.process is not None and host.app.node is not None:
                self.oracle.observe(host.process.name, host.name, host.app.node, host.app.log)
        for watch in self.watchers:
            watch()

    def heal(self) -> None:
        """End all faults, and resume or restart every host."""
        self.trace.note("WORLD", "heal")
        self._after_acknowledgement.clear()
        self.calm()
        for host in self.hosts.values():
            if host.is_paused and host.process is not None:
                host.process.resume()
            if not host.is_running:
                self.start(host)

    def heal_links(self) -> None:
        """Restore cut links. Slow links stay slow."""
        self.network.heal()
        self.trace.end_faults(LINKS)

    def calm(self) -> None:
        """End all network and disk faults."""
        self.network.calm()
        self.trace.end_faults(LINKS)
        for host in self.hosts.values():
            host.disk.heal()
        self.trace.end_faults(DISKS)

    async def wait(self, what: str, condition: Callable[[], object], bound_s: float) -> float:
        """Wait for a condition and return the virtual time that it took.

        Raises:
            LivenessError: The condition did not hold within `bound_s`.
        """
        begin = self.loop.time()
        while not condition():
            if self.loop.time() - begin > bound_s:
                raise LivenessError(f"not within {bound_s} s: {what}")
            await asyncio.sleep(0.01)
        return self.loop.time() - begin

    def healthy(self) -> list[Host]:
        """Return the hosts that have not failed permanently."""
        return [host for host in self.hosts.values() if not host.refused]

    def converged(self) -> bool:
        """Return whether all healthy replicas have fully applied logs of equal length."""
        applied = set()
        for host in self.healthy():
            node = host.app.node if host.is_running else None
            if node is None:
                return False
            applied.add((node.applied_index, host.app.log.last_index))
        return len(applied) == 1 and len(set(next(iter(applied)))) == 1

    def phase(self, name: str) -> None:
        """Record the start of a phase in the trace and the history."""
        self.trace.note("WORLD", f"phase {name}")
        self.history.append(Phase(name=name, t=self.now_ns()))

    def add_faults(self) -> None:
        """Add the faults to the history, with evidence that they took effect."""
        held = self.network.held_back
        now_s = self.loop.time() - self.start_s
        for trouble in self.trace.faults:
            self._fault_id += 1
            end_s = now_s if trouble.end_s is None else trouble.end_s
            self.history.append(
                Fault(
                    id=self._fault_id,
                    name=trouble.text,
                    inv=int((trouble.begin_s + self.start_s) * 1e9),
                    ret=int((end_s + self.start_s) * 1e9),
                    proof={"held_back": held},
                )
            )

    def note(self, name: str, node: str, **details: Any) -> None:
        """Add a note to the trace and the history."""
        self.trace.note(node, f"{name} {details}" if details else name)
        self.history.append(Note(name=name, t=self.now_ns(), node=node, details=details))


def definite(error: BaseException) -> bool:
    """Return whether an error guarantees that the operation had no effect."""
    return bool(getattr(error, "definite", False)) and not isinstance(error, InvariantError)


__all__ = ["LivenessError", "Server", "World", "contextlib", "definite"]
