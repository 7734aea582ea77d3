"""The client workload of the broker layer.

Everything above the sockets is production code: `broker.server.Broker` with its handlers,
`RaftNode`, `TcpTransport`, `RemotingServer`, `CommitLog`, the LMDB state, `NameserverServer` and
the clients. The brokers are set up in `broker_server`.
"""

from __future__ import annotations

import asyncio
import shutil
from contextlib import ExitStack
from pathlib import Path
from random import Random
from typing import Any

from broker.reading.message_reader import MessageReader
from broker.system_topics import CARRIER_TOPICS
from dledger.errors import CorruptRecordError, DLedgerError, RepairPendingError
from dledger.message import Message, decode_stored
from jepsen_tests.history import Append, Read, Value, make_value, queue_name
from jepsen_tests.sim.broker_client import (
    BROKER_NAME,
    NAMESERVER,
    NAMESERVER_PORT,
    QUEUES,
    TOPIC,
    Client,
    Clients,
)
from jepsen_tests.sim.broker_server import state_directory
from jepsen_tests.sim.file_faults import watched
from jepsen_tests.sim.host import Host
from jepsen_tests.sim.loop import HostClock, Process
from jepsen_tests.sim.retention import DeletionTracker, value_of
from jepsen_tests.sim.small_limits import small_limits
from jepsen_tests.sim.workloads import KINDS
from jepsen_tests.sim.world import LivenessError, World, definite
from nameserver.server import NameserverConfig, NameserverServer

REPAIR_BOUND_S = 10.0
QUEUES_MAX = 8
FLOOD_BODY_BYTES = 6_000  # large enough to fill segments for retention to delete


class BrokerClients(Clients):
    """The nameserver and the clients, which record their operations in the history."""

    def __init__(self, world: World) -> None:
        self.acknowledged = 0
        self.progress_at = 0.0
        world.network.add_machine("ns", NAMESERVER)
        self._nameserver = Process(world.loop, "ns", "ns")
        super().__init__(world)
        self._features = [KINDS[name](self) for name in self._chosen()]
        self._flooding: list[asyncio.Task[bool]] = []
        world.flood = self.flood
        self._dropped = DeletionTracker(world, self.topics)
        world.dropped = self._dropped  # type: ignore[attr-defined]
        self._directory = state_directory(world)
        self._files = ExitStack()
        self._files.enter_context(watched(self._directory, self._changed))
        self._files.enter_context(small_limits(world.plan.seed))

    def _changed(self, operation: str, path: Path) -> None:
        """Route a change of a real file to the simulated disk of the owning host."""
        name = path.relative_to(self._directory).parts[0]
        self.world.hosts[name].change_file(operation, path)

    def close_files(self) -> None:
        """Remove the directory of the LMDB environments."""
        self._files.close()
        shutil.rmtree(self._directory, ignore_errors=True)

    def flood(self, _host: Host, count: int) -> None:
        """Start `count` concurrent sends of large messages."""
        for number in range(count):
            client = self.clients[number % len(self.clients)]
            work = self._append(client, self.process(), 1, FLOOD_BODY_BYTES, number % QUEUES)
            self._flooding.append(client.process.spawn(work))

    async def prepare(self) -> None:
        """Start the nameserver and clients, and create the topic with a first send."""
        world = self.world
        nameserver = NameserverServer(
            NameserverConfig(host=NAMESERVER, port=NAMESERVER_PORT), HostClock(world.loop)
        )
        await self._nameserver.spawn(nameserver.start())
        for client in self.clients:
            await client.process.spawn(client.start())
        deadline = world.loop.time() + 20.0
        while not self.acknowledged:
            if world.loop.time() > deadline:
                raise LivenessError("the first message was not acknowledged within 20 s")
            await self._run(self.clients[0], self._append(self.clients[0], self.process(), 0, 0))
            await asyncio.sleep(0.05)
        for feature in self._features:
            await feature.start()

    def _chosen(self) -> list[str]:
        chosen = set(self.world.plan.features)
        if chosen & {"delays", "topics"}:
            chosen.add("group")  # only a waiting consumer observes delivery times
        return [name for name in KINDS if name in chosen]

    def topics(self) -> list[str]:
        """Return the topics of the run."""
        return [
            *super().topics(),
            *(topic for feature in self._features for topic in feature.topics),
        ]

    async def run(self, until: float) -> None:
        """Run all workloads until the virtual time `until`."""
        tasks = [
            client.process.spawn(self._run_worker(client, worker, until))
            for client in self.clients
            for worker in range(self.world.plan.window)
        ]
        tasks += [
            client.process.spawn(work)
            for feature in self._features
            for client, work in feature.work(until)
        ]
        await asyncio.gather(*tasks)
        if self._flooding:
            await asyncio.wait(self._flooding)

    async def settle(self) -> None:
        """Finish the optional workloads."""
        for feature in self._features:
            try:
                await feature.settle()
            except LivenessError as error:
                self.world.oracle.violated("liveness", str(error))  # the final reads still run

    async def _run_worker(self, client: Client, worker: int, until: float) -> None:
        """Run random operations sequentially until `until`."""
        world, plan = self.world, self.world.plan
        random = Random(f"lane/{plan.seed}/{client.process.name}/{worker}")
        process, sequence = self.process(), 0
        while world.loop.time() < until:
            await asyncio.sleep(random.expovariate(plan.rate / (plan.clients * plan.window)))
            choice = random.random()
            queue = random.randrange(QUEUES)
            if choice < 0.15:
                await self._length(client, process, queue)
            elif choice < 0.3 and worker == 0:
                await self._pull(client, process, queue, random)
            else:
                sequence += 1
                padding = random.randrange(plan.body_bytes)
                if not await self._append(client, process, sequence, padding, queue):
                    process, sequence = self.process(), 0

    async def _append(
        self, client: Client, process: int, sequence: int, padding: int, queue: int = 0
    ) -> bool:
        world = self.world
        value = make_value(process, sequence)
        begin = world.now_ns()
        offset, error = None, ""
        status: Any = "ok"
        body = value.to_bytes(8, "big") + bytes(padding)
        try:
            result = await client.producer.send(Message(TOPIC, body), queue=self.queues[queue])
            offset = result.queue_offset
            self.acknowledged += 1
            self.progress_at = world.loop.time()
            world.on_acknowledged()
        except DLedgerError as exc:
            status, error = ("fail" if definite(exc) else "info"), f"{type(exc).__name__}: {exc}"
        world.trace.note(client.process.name, f"send {value} {queue} {status} {offset} {error}")
        world.history.append(
            Append(
                process=process,
                queue=self._name(queue),
                value=value,
                inv=begin,
                ret=world.now_ns(),
                status=status,
                offset=offset,
                error=error,
            )
        )
        return bool(status != "info")

    async def _length(self, client: Client, process: int, queue: int) -> None:
        """Record a linearizable read of a queue's end offset."""
        world = self.world
        begin = world.now_ns()
        end, error = None, ""
        status: Any = "ok"
        try:
            end = await client.consumer.offset_max(self.queues[queue])
        except DLedgerError as exc:
            status, error = "fail", str(exc)
        world.history.append(
            Read(
                process=process,
                queue=self._name(queue),
                inv=begin,
                ret=world.now_ns(),
                status=status,
                end=end,
                error=error,
            )
        )

    async def _pull(self, client: Client, process: int, queue: int, random: Random) -> None:
        """Record a pull from any replica, which may be stale but never uncommitted."""
        world = self.world
        begin = world.now_ns()
        consumer, name = client.consumer, self.queues[queue]
        status: Any = "ok"
        start, first, error = 0, None, ""
        values: list[Value] = []
        try:
            consumer.seek(name, await consumer.position(name))
            start = await consumer.position(name)
            if random.random() < 0.5:
                start = random.randrange(start + 1)
                consumer.seek(name, start)
            messages = await consumer.pull(name, count_max=32, timeout_s=0.2)
            values = [int.from_bytes(message.body[:8], "big") for message in messages]
            first = messages[0].queue_offset if messages else None
        except DLedgerError as exc:
            status, error = "fail", str(exc)
        world.history.append(
            Read(
                process=process,
                queue=self._name(queue),
                inv=begin,
                ret=world.now_ns(),
                status=status,
                start=start,
                max=32,
                first=first,
                values=values,
                eventual=True,
                error=error,
            )
        )

    async def prove_progress(self, deadline: float) -> None:
        """Require an acknowledged send from every client before the deadline."""
        world = self.world

        async def prove(client: Client) -> None:
            while world.loop.time() < deadline:
                if await self._append(client, self.process(), 0, 8):
                    last = world.history[-1]
                    if isinstance(last, Append) and last.status == "ok":
                        return
                await asyncio.sleep(0.05)
            raise LivenessError(
                f"no send from {client.process.name} was acknowledged after healing"
            )

        for client in self.clients:
            await self._run(client, prove(client))

    async def _run(self, client: Client, work: Any) -> Any:
        return await client.process.spawn(work)

    async def final_reads(self) -> None:
        """Read every queue from every replica and compare the state digests."""
        world = self.world
        digests = {}
        for host in world.healthy():
            if host.damaged:
                await self._wait_for_repairs(host)
        for host in world.healthy():
            try:
                digests[host.name] = self._read_all(host)
            except (CorruptRecordError, RepairPendingError) as error:
                if not host.damaged:
                    raise
                host.refused = str(error)
        if len(set(digests.values())) > 1:
            world.oracle.violated("state-digest", f"replicas differ: {digests}")

    async def _wait_for_repairs(self, host: Host) -> None:
        """Read a damaged replica's whole log, until it is repaired or the replica has stopped."""
        world, index = self.world, 0
        deadline = world.loop.time() + REPAIR_BOUND_S
        while not host.refused and host.app.log is not None:
            log = host.app.log
            try:
                entries = log.read_entries(max(index, log.first_index), 1000, 1 << 20)
            except CorruptRecordError:
                return  # it has no peers
            except RepairPendingError as error:
                if world.loop.time() > deadline:
                    raise LivenessError(f"{host.name}: {error}") from error
                await asyncio.sleep(0.05)
                continue
            if not entries:
                return
            index = entries[-1].index + 1

    def _read_all(self, host: Host) -> str:
        """Read every queue of a replica and return its state digest."""
        store = host.app.broker.store
        for name in self.topics():
            topic = store.topic(name)
            for queue in range(QUEUES_MAX):
                ended = self._dropped.ended.get(queue_name(name, BROKER_NAME, queue))
                if topic is not None and (topic.topic_id, queue) in store.queues:
                    self._read_queue(host, name, topic, queue)
                elif ended is not None or (topic is not None and queue < QUEUES):
                    self._record_read(host, name, queue, ended or 0, ended or 0, [])
        self._check_index(host)
        return str(store.digest())

    def _check_index(self, host: Host) -> None:
        """Check that a replica finds each of its messages by unique key and by original offset."""
        store, log = host.app.broker.store, host.app.broker.log
        reader = MessageReader(store, log)
        for (topic_id, queue_id), (low, high) in store.queues.items():
            for unit in store.read_units(topic_id, queue_id, low, high - low):
                stored = log.read(unit.physical_offset, unit.size_bytes)
                message = decode_stored(stored, decompress=False)
                steps = store.find_by_key(topic_id, message.unique_key, unique=True)
                is_found = any(unit.physical_offset in step for step in steps)
                is_indexed = is_found or message.topic in CARRIER_TOPICS
                if not is_indexed or reader.view(message.physical_offset) != stored:
                    text = f"{host.name} cannot find {message.topic} {message.queue_offset}"
                    self.world.oracle.violated("index", text)

    def _read_queue(self, host: Host, name: str, topic: Any, queue: int) -> None:
        store, log = host.app.broker.store, host.app.broker.log
        low, high = store.queue_bounds(topic.topic_id, queue)
        units = store.read_units(topic.topic_id, queue, low, high - low) if high > low else []
        values: list[Value] = [
            value_of(log.read(unit.physical_offset, unit.size_bytes)) for unit in units
        ]
        self._record_read(host, name, queue, low, high, values)

    def _record_read(
        self, host: Host, name: str, queue: int, low: int, high: int, values: list[Value]
    ) -> None:
        now = self.world.now_ns()
        self.world.history.append(
            Read(
                process=self.process(),
                queue=queue_name(name, BROKER_NAME, queue),
                inv=now,
                ret=now + 1,
                status="ok",
                start=low,
                max=len(values) + 1,
                values=values,
                end=high,
                low=low,
                whole=True,
                final=True,
                node=host.name,
            )
        )

    def _name(self, queue: int) -> str:
        return queue_name(TOPIC, BROKER_NAME, queue)
