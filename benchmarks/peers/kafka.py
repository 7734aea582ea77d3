"""Apache Kafka: three KRaft nodes and single-partition topics, with confluent-kafka."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    KafkaException,
    Producer,
    ShareConsumer,
    TopicPartition,
)
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ClusterMetadata,
    ConfigEntry,
    ConfigResource,
    NewTopic,
    ResourceType,
)

from benchmarks.peers import jvm
from benchmarks.peers.peer import Handle, Send, Throughput
from benchmarks.peers.servers import Servers
from benchmarks.peers.work_queue import GROUP, WAIT_S, Take, WorkQueuePeer
from cli.cluster import free_port_base

JARS = "kafka"
CLUSTER = "ZGxlZGdlciBiZW5jaG1hcg"  # any 16 bytes
NUMBERS = (1, 2, 3)
CONFIG = """process.roles=broker,controller
node.id={number}
controller.quorum.voters={voters}
controller.listener.names=CONTROLLER
listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller_port}
log.dirs={directory}
min.insync.replicas=2
offsets.topic.num.partitions=1
share.coordinator.state.topic.num.partitions=1
"""
POLL_S = 0.1
READY_S = 10.0
READ = 500


class Kafka(jvm.Nodes, WorkQueuePeer):
    """Kafka, which acknowledges once all in-sync replicas (at least two) have a message."""

    title = "Kafka, default"
    consensus = "all in-sync replicas, which Raft chooses"
    synced = "none (left to the system)"
    acks = "confirmed, replicated, not synced"
    client = "confluent-kafka"
    warm_up = 8.0  # for three JVMs
    config = CONFIG
    numbers = NUMBERS

    def missing(self) -> str | None:
        return jvm.missing(JARS)

    def version(self) -> str:
        return jvm.version(JARS)

    def start(self, directory: Path) -> None:
        self._servers = Servers(directory)
        self._base = free_port_base(6)
        self._killed = None
        self._unconfirmed: dict[str, int] = {}  # topic -> messages without a confirmed ack
        for number in NUMBERS:
            self._format(number)
        for number in NUMBERS:
            self._start(number)
        self._wait_healthy()

    def _port(self, number: int) -> int:
        return self._base + number - 1

    def _format(self, number: int) -> None:
        """Write a node's configuration and format its storage."""
        voters = (f"{other}@127.0.0.1:{self._port(other) + 3}" for other in NUMBERS)
        path = self._servers.directory / f"n{number}.properties"
        text = self.config.format(
            number=number,
            voters=",".join(voters),
            port=self._port(number),
            controller_port=self._port(number) + 3,
            directory=self._servers.directory / f"n{number}",
        )
        path.write_text(text)
        command = [*jvm.command(JARS, "256m"), "kafka.tools.StorageTool", "format"]
        command += ["-t", CLUSTER, "-c", str(path)]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)

    def _start(self, number: int) -> None:
        command = [*jvm.command(JARS, "1g"), "kafka.Kafka", f"n{number}.properties"]
        self._servers.start(f"n{number}", command)

    def _wait_healthy(self) -> None:
        """Wait until all nodes listen and every partition has three in-sync replicas."""
        for number in NUMBERS:
            self._servers.wait_port(f"n{number}", self._port(number))

        def is_healthy() -> bool:
            try:
                found = self._metadata()
            except KafkaException:
                return False
            parts = [part for topic in found.topics.values() for part in topic.partitions.values()]
            return len(found.brokers) == 3 and all(len(part.isrs) == 3 for part in parts)

        self._servers.wait("n1", is_healthy)

    def _client(self, **more: object) -> dict[str, Any]:
        places = ",".join(f"127.0.0.1:{self._port(number)}" for number in NUMBERS)
        return {"bootstrap.servers": places, "log_level": 0, **more}

    def _metadata(self) -> ClusterMetadata:
        return AdminClient(self._client()).list_topics(timeout=READY_S)

    async def create(self, topic: str) -> None:
        admin = AdminClient(self._client())
        wanted = NewTopic(topic, num_partitions=1, replication_factor=3)
        await asyncio.wrap_future(admin.create_topics([wanted])[topic])

    def _producer(self) -> Producer:
        # Idempotence limits the requests in flight to 5, the Java client's default. A broker
        # handles a connection's requests sequentially, so many small ones would pile up. linger.ms
        # is 0 instead of the default 5.
        options = {"acks": "all", "enable.idempotence": True, "linger.ms": 0}
        return Producer(self._client(**options))

    @contextlib.asynccontextmanager
    async def publisher(self, topic: str, *, killing: bool = False) -> AsyncIterator[Send]:
        producer, loop = self._producer(), asyncio.get_running_loop()

        async def send(body: bytes) -> None:
            done = loop.create_future()

            def settle(error: object) -> None:
                if not done.done():
                    done.set_exception(KafkaException(error)) if error else done.set_result(None)

            producer.produce(
                topic, body, on_delivery=lambda error, _: loop.call_soon_threadsafe(settle, error)
            )
            await done

        async with _repeating(lambda: producer.poll(POLL_S)):
            yield send

    async def publish(self, topic: str, body: bytes, window: int, seconds: float) -> Throughput:
        """Publish in the client's usual way: one loop sends and polls for acks."""
        producer = self._producer()
        sent = acknowledged = 0

        def count(error: object, _: object) -> None:
            nonlocal acknowledged
            if error:
                raise KafkaException(error)
            acknowledged += 1

        started = time.perf_counter()
        while time.perf_counter() < started + seconds:
            for _ in range(window - (sent - acknowledged)):
                producer.produce(topic, body, on_delivery=count)
                sent += 1
            producer.poll(POLL_S)
        producer.flush()
        return Throughput(acknowledged, time.perf_counter() - started)

    @contextlib.contextmanager
    def _consumer(self, topic: str, group: str, *, commits: bool) -> Iterator[Consumer]:
        options = {"group.id": group, "enable.auto.commit": commits}
        consumer = Consumer(self._client(**options))
        consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
        try:
            yield consumer
        finally:
            consumer.close()

    @contextlib.asynccontextmanager
    async def subscriber(self, topic: str, handle: Handle) -> AsyncIterator[None]:
        with self._consumer(topic, "handlers", commits=True) as consumer:

            def take() -> None:
                message = consumer.poll(POLL_S)
                if message is not None and not message.error():
                    handle(message.value())

            async with _repeating(take):
                yield

    async def consume(self, topic: str, count: int, seconds: float, each: int) -> Throughput:
        """Consume singly with auto-commit, or in batches of 500 with a commit each."""
        with self._consumer(topic, f"each-{each}", commits=each == 1) as consumer:
            # keep the initial metadata lookup out of the timing
            read = len(consumer.consume(1, READY_S))
            started = time.perf_counter()
            while read < count and time.perf_counter() < started + seconds:
                messages = consumer.consume(1 if each == 1 else READ, POLL_S)
                read += len(messages)
                if messages and each > 1:
                    consumer.commit(message=messages[-1])
            if each > 1:
                last = consumer.position([TopicPartition(topic, 0)])
                consumer.commit(offsets=last, asynchronous=False)
            return Throughput(read, time.perf_counter() - started)

    async def fill(self, topic: str, bodies: Sequence[bytes], prefetch: int) -> None:
        """Store batches of `prefetch` messages, because a share consumer leases whole batches."""
        admin = AdminClient(self._client())
        start = ConfigEntry(
            "share.auto.offset.reset", "earliest", incremental_operation=AlterConfigOpType.SET
        )
        group = ConfigResource(ResourceType.GROUP, f"{GROUP}-{topic}", incremental_configs=[start])
        await asyncio.wrap_future(admin.incremental_alter_configs([group])[group])
        # acks=1 only shortens the filling: consumers get a message once it is replicated.
        options = {"acks": 1, "batch.num.messages": prefetch, "linger.ms": 1000}
        producer = Producer(self._client(**options))
        for body in bodies:
            producer.produce(topic, body)
        await asyncio.to_thread(producer.flush)
        self._unconfirmed[topic] = len(bodies)

    @contextlib.asynccontextmanager
    async def worker(self, topic: str, prefetch: int) -> AsyncIterator[Take]:
        """Join a share group. The client blocks, so each worker has a thread."""
        options = {
            "group.id": f"{GROUP}-{topic}",
            "share.acknowledgement.mode": "explicit",
            "max.poll.records": prefetch,
        }
        consumer, loop = ShareConsumer(self._client(**options)), asyncio.get_running_loop()
        consumer.subscribe([topic])

        def poll() -> list[bytes]:
            messages = consumer.poll(WAIT_S)
            if len(messages) > prefetch:
                raise RuntimeError(f"leased {len(messages)} messages with prefetch {prefetch}")
            for message in messages:
                if message.error():
                    raise KafkaException(message.error())
                consumer.acknowledge(message)
            for error in consumer.commit_sync().values():
                if error is not None:
                    raise error
            return [message.value() for message in messages]

        async def take() -> list[bytes]:
            bodies = await loop.run_in_executor(thread, poll)
            self._unconfirmed[topic] -= len(bodies)
            return bodies

        with ThreadPoolExecutor(1) as thread:
            try:
                yield take
            finally:
                await loop.run_in_executor(thread, consumer.close)

    async def unacknowledged(self, topic: str) -> int:
        """Count by the broker's confirmations: this client cannot query a share group."""
        return self._unconfirmed[topic]

    async def leader(self, topic: str) -> str:
        return f"n{self._metadata().topics[topic].partitions[0].leader}"


class KafkaSynced(Kafka):
    """Kafka with an fsync on every replica before it acknowledges an append."""

    title = "Kafka, synced"
    synced = "all in-sync replicas'"
    acks = "confirmed, synced on all in-sync replicas"
    config = CONFIG + "log.flush.interval.messages=1\n"


@contextlib.asynccontextmanager
async def _repeating(work: Callable[[], object]) -> AsyncIterator[None]:
    """Call `work` repeatedly in a thread until the block exits."""
    over = False

    def repeat() -> None:
        while not over:
            work()

    running = asyncio.create_task(asyncio.to_thread(repeat))
    try:
        yield
    finally:
        over = True
        await running
