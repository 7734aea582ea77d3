"""The raft layer: `RaftNode`, `TcpTransport` and `CommitLog` replicating a list of numbers.

It covers elections, replication, durability, log recovery and catch-up, but not brokers, remoting,
clients or LMDB. It runs about ten times faster than the broker layer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

from dledger.errors import DiskFailureError, DLedgerError
from dledger.raft.member_configuration import Configuration, Member, bootstrap
from dledger.raft.node import RaftNode
from dledger.raft.transport import TcpTransport, TransportConfig
from jepsen_tests.history import Append, Read, make_value
from jepsen_tests.sim.host import Host, SimulatedSyncWorker
from jepsen_tests.sim.list_snapshots import (
    ListSnapshots,
    ListState,
    finish_installation,
    load_state,
)
from jepsen_tests.sim.world import World, definite
from jepsen_tests.simulated_files import PowerLossError
from store.log.commit_log import CommitLog
from store.log.config import StoreConfig

QUEUE = "log"
COMMAND = b"\x10"
RAFT_PORT = 10_912
OPERATION_TIMEOUT_S = 6.0
AFTERWARDS_S = 0.0001  # makes a read start strictly after the acknowledgement
FLOOD_BODY_BYTES = 1_500  # a flood fills a segment, so that compaction can remove it
DIRECTORY = Path("/data/log")


class ListMachine:
    """A state machine that appends each entry's number to a list and returns (offset, index)."""

    def __init__(self, state: ListState, world: World, process: str) -> None:
        self.state = state
        self._world = world
        self._process = process

    @property
    def applied_index(self) -> int:
        """Index of the last entry applied."""
        return self.state.applied_index

    def apply(self, entries: Sequence[Any]) -> list[object]:
        """Report the entries to the oracle and apply them."""
        state = self.state
        self._world.oracle.applied(self._process, state.applied_index, entries)
        results: list[object] = []
        for entry in entries:
            state.applied_index = entry.index
            body = bytes(entry.body)
            if body[0] == COMMAND[0]:
                state.values.append(int.from_bytes(body[1:9], "big"))
            results.append((len(state.values) - 1, entry.index))
        return results


class RaftServer:
    """One replica's process."""

    repairs_log = False
    node_class: type[RaftNode] = RaftNode
    machine_class: type[ListMachine] = ListMachine

    def __init__(self, world: World, host: Host) -> None:
        self.world = world
        self.host = host
        self.node: RaftNode | None = None
        self.log: CommitLog | None = None
        self.machine: ListMachine | None = None
        self.snapshots: ListSnapshots | None = None
        self._failed: asyncio.Future[BaseException] | None = None

    def state(self) -> ListState:
        """Return the host's applied state."""
        return load_state(self.host)

    def compact(self, keep: int) -> int:
        """Take a snapshot and compact the log. Return the number of segments removed."""
        if self.snapshots is None:
            return 0
        try:
            count = self.snapshots.compact(keep)
        except PowerLossError:  # a crash point was reached
            return 0
        except OSError as error:  # stops the replica, as in the broker's `SegmentDeleter`
            self._fatal(DiskFailureError(f"cannot remove old log segments: {error}"))
            return 0
        if count and self.log is not None and self.machine is not None:
            first, needed = self.log.first_index, self.machine.applied_index - keep
            if first > needed:
                text = f"{self.host.name}: log starts at {first}, but entry {needed} is needed"
                self.world.oracle.violated("log-dropped", text)
        return count

    async def run(self) -> None:
        """Open the log, join the group and run until a fatal error."""
        world, host = self.world, self.host
        process = host.process
        name = process.name if process else host.name
        self._failed = world.loop.create_future()
        installed = finish_installation(host, DIRECTORY, self._store_config())
        if installed is not None:
            host.resumed += 1
            world.oracle.installed(host.name, installed)
        log = self.log = self.open_log()
        world.oracle.opened(name, host.name, log, is_damaged=bool(host.damaged), boots=host.boots)
        self.machine = self.machine_class(self.state(), world, name)
        self.snapshots = ListSnapshots(
            host,
            log,
            self.machine.state,
            lambda applied_index: world.oracle.installed(host.name, applied_index),
            install_s=world.plan.install_s,
        )
        random = Random(f"{world.plan.seed}/{name}")
        node = self._make_node(log, random)
        node.add_listener(Listener(world, host, node, log))
        await node.start()
        self.node = node
        raise await self._failed

    def open_log(self) -> CommitLog:
        """Open the log on the host's disk."""
        world, host = self.world, self.host
        return CommitLog.open(
            DIRECTORY,
            self._store_config(),
            host.disk.files,
            sync_worker=SimulatedSyncWorker(world.loop, host.disk),
            clock=host.clock,
        )

    def _store_config(self) -> StoreConfig:
        return StoreConfig(segment_bytes=self.world.plan.segment_bytes, tail_cache_bytes=64 * 1024)

    def _make_node(self, log: CommitLog, random: Random) -> RaftNode:
        world, host = self.world, self.host
        transport = TcpTransport(
            TransportConfig(
                cluster_name="sim",
                group_name="sim",
                replica_id=host.name,
                listen_host=host.address,
                listen_port=RAFT_PORT,
            ),
            random,
        )
        joining: Configuration | None = getattr(host, "joining", None)
        bootstrap_ = joining or self.first_configuration()
        me = bootstrap_.member(host.name)
        return self.node_class(
            replica_id=host.name,
            bootstrap=bootstrap_,
            incarnation=0 if me is None else me.incarnation,
            # Short delays, so that followers learn of commits as quickly as under heavy load.
            config=replace(world.raft_config(), commit_notice_ms=5, apply_delay_ms=5),
            log=log,
            machine=self.machine,  # type: ignore[arg-type]
            transport=transport,
            clock=host.clock,
            random=random,
            on_fatal=self._fatal,
            engine_class=world.engine_class,
            snapshots=self.snapshots,
        )

    def first_configuration(self) -> Configuration:
        """Return the group's initial configuration."""
        names = self.host.take_replicas(list(self.world.hosts))
        members = [
            Member(
                id=name,
                number=number,
                address=f"{self.world.hosts[name].address}:{RAFT_PORT}",
                raft_address=f"{self.world.hosts[name].address}:{RAFT_PORT}",
            )
            for number, name in enumerate(names)
        ]
        return bootstrap(members)

    async def stop(self) -> None:
        """Shut down gracefully."""
        if self.node is not None and self.log is not None:
            await self.node.stop()
            self.log.close()

    def _fatal(self, error: BaseException) -> None:
        if self._failed is not None and not self._failed.done():
            self._failed.set_result(error)

    def close_files(self) -> None:
        """Do nothing: this server has no handles outside the simulation."""


class Listener:
    """A listener that reports leaders, votes and sent messages to the oracle."""

    def __init__(self, world: World, host: Host, node: RaftNode, log: Any) -> None:
        self._world = world
        self._host = host
        self._node = node
        self._log = log
        transport: Any = getattr(node, "_transport", None)  # absent with the stock library
        if transport is not None:
            self._send = transport.send
            transport.send = self._noted_send

    def _noted_send(self, peer_id: str, message: dict[str, Any]) -> bool:
        """Report and send a message. A sent vote is binding even if the replica then crashes."""
        if message["type"] in ("response_vote", "request_vote"):
            name = self._host.name
            candidate = peer_id if message["type"] == "response_vote" else name
            self._world.oracle.voted(name, message["term"], candidate)
        self._world.oracle.sent(self._host.name, peer_id, message.get("prevLogIdx", 0))
        return bool(self._send(peer_id, message))

    def on_serving(self, term: int) -> None:
        """Check the new leader against the oracle."""
        process = self._host.process
        name = process.name if process else self._host.name
        self._world.note("leads", name, term=term)
        self._world.oracle.serving(name, self._host.name, term, self._node, self._log)

    def on_stopped_serving(self) -> None:
        """Trace the loss of leadership."""
        self._world.trace.note(self._host.name, "stopped serving")

    def on_leader_changed(self, leader_id: str | None, term: int) -> None:
        """Trace the leader change."""
        self._world.trace.note(self._host.name, f"leader of term {term}: {leader_id}")


class RaftClients:
    """Clients that append and read numbers through any replica that claims to be the leader."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._next_process = 0
        self.acknowledged = 0
        self.progress_at = 0.0
        self.flooding: list[asyncio.Task[bool]] = []
        self.asking: list[asyncio.Task[None]] = []
        world.flood = self.flood
        world.ask = self.ask

    def flood(self, host: Host, count: int) -> None:
        """Start `count` concurrent appends on a host, each from a different client."""
        size = max(self._world.plan.body_bytes // 2, FLOOD_BODY_BYTES)
        for _ in range(count):
            process = self.process()
            work = self.append(host, process, make_value(process, 1), size)
            self.flooding.append(self._world.loop.create_task(work))

    def ask(self, host: Host, count: int) -> None:
        """Start `count` sequential reads on a host."""

        async def read() -> None:
            for _ in range(count):
                await self.read(host, self.process())

        self.asking.append(self._world.loop.create_task(read()))

    async def run(self, until: float) -> None:
        """Run all clients until the given virtual time."""
        await self._run(until)
        if self.flooding or self.asking:
            await asyncio.wait([*self.flooding, *self.asking])

    async def _run(self, until: float) -> None:
        plan = self._world.plan
        clients = [
            self._client(Random(f"client/{plan.seed}/{number}"), until)
            for number in range(plan.clients)
        ]
        await asyncio.gather(*clients)

    def process(self) -> int:
        """Return a new process number for the history."""
        self._next_process += 1
        return self._next_process

    async def _client(self, random: Random, until: float) -> None:
        world = self._world
        process, sequence = self.process(), 0
        while world.loop.time() < until:
            await asyncio.sleep(random.expovariate(world.plan.rate / world.plan.clients))
            serving = world.serving()
            if not serving:
                await asyncio.sleep(0.01)
                continue
            host = random.choice(serving)
            if random.random() < 0.2:
                if not await self.read(host, process):
                    process = self.process()
                continue
            sequence += 1
            size = random.randrange(world.plan.body_bytes)
            if not await self.append(host, process, make_value(process, sequence), size):
                process, sequence = self.process(), 0

    async def append(self, host: Host, process: int, value: int, padding: int) -> bool:
        """Append a number and record the outcome. Return False if the outcome is unknown."""
        world = self._world
        body = COMMAND + value.to_bytes(8, "big") + bytes(padding)
        begin = world.now_ns()
        offset, error = None, ""
        status: Any = "ok"
        try:
            offset, index = await self._in_process(host, host.app.node.submit(body))
            world.oracle.acknowledged(index, host.app.log)
            self.acknowledged += 1
            self.progress_at = world.loop.time()
            world.on_acknowledged()
            self._read_from_stale_leaders(host)
        except DLedgerError as exc:
            status, error = ("fail" if definite(exc) else "info"), str(exc)
        except TimeoutError:
            status, error = "info", "no answer"
        end = world.now_ns()
        world.trace.note(f"client{process}", f"append {value} {status} {offset} {error}")
        world.history.append(
            Append(
                process=process,
                queue=QUEUE,
                value=value,
                inv=begin,
                ret=end,
                status=status,
                offset=offset,
                node=host.name,
                error=error,
            )
        )
        return bool(status != "info")

    def _read_from_stale_leaders(self, leader: Host) -> None:
        """Read from any other self-declared leader, which lacks the write just acknowledged."""

        async def ask(host: Host) -> None:
            await asyncio.sleep(AFTERWARDS_S)
            await self.read(host, self.process())

        for host in self._world.serving():
            if host is not leader and not host.is_paused:
                self.asking.append(self._world.loop.create_task(ask(host)))

    async def read(self, host: Host, process: int) -> bool:
        """Read the last numbers after a read barrier, and record the outcome."""
        world = self._world
        begin = world.now_ns()

        async def read() -> tuple[int, list[int]]:
            await self.barrier(host.app.node)
            values = host.app.machine.state.values
            return len(values), values[-5:]

        status: Any = "ok"
        length, values, error = 0, [], ""
        try:
            length, values = await self._in_process(host, read())
        except (DLedgerError, TimeoutError) as exc:
            status, error = "fail", str(exc)
        world.history.append(
            Read(
                process=process,
                queue=QUEUE,
                inv=begin,
                ret=world.now_ns(),
                status=status,
                start=length - len(values),
                max=len(values),
                values=values,
                end=length if status == "ok" else None,
                node=host.name,
                error=error,
            )
        )
        return True

    async def barrier(self, node: RaftNode) -> None:
        """Wait until a read on the node is linearizable."""
        await node.read_barrier()

    async def _in_process(self, host: Host, work: Any) -> Any:
        """Run work in the host's process. Raise TimeoutError if the process dies or hangs."""
        process = host.process
        if process is None or not process.is_alive:
            work.close()
            raise TimeoutError
        task = process.spawn(work)
        done, _ = await asyncio.wait({task}, timeout=OPERATION_TIMEOUT_S)
        # Retrieve the exception of a task that finishes late, as in a paused process.
        task.add_done_callback(lambda late: late.cancelled() or late.exception())
        if not done or not process.is_alive:
            raise TimeoutError
        return task.result()

    async def prove_progress(self, deadline: float) -> None:
        """Append until a write is acknowledged or the deadline passes."""
        world = self._world
        while world.loop.time() < deadline:
            before = self.acknowledged
            host = world.leader()
            if host is not None:
                await self.append(host, self.process(), make_value(self._next_process, 0), 8)
                if self.acknowledged > before:
                    return
            await asyncio.sleep(0.01)

    def final_reads(self) -> None:
        """Record the complete list of every healthy replica."""
        world = self._world
        for host in world.healthy():
            values = list(host.app.machine.state.values)
            now = world.now_ns()
            world.history.append(
                Read(
                    process=self.process(),
                    queue=QUEUE,
                    inv=now,
                    ret=now + 1,
                    status="ok",
                    start=0,
                    max=len(values) + 1,
                    values=values,
                    end=len(values),
                    whole=True,
                    final=True,
                    node=host.name,
                )
            )
