"""Base class for the peers that speak RocketMQ remoting: dledger and Apache RocketMQ."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import re
import statistics
import time
from collections.abc import AsyncIterator
from pathlib import Path

from benchmarks import single_send_throughput
from benchmarks.peers import jvm
from benchmarks.peers.peer import Handle, MessageCounter, Peer, Send, Throughput
from benchmarks.peers.servers import Servers
from dledger import (
    AsyncAdmin,
    AsyncProducer,
    AsyncPullConsumer,
    AsyncPushConsumer,
    ConsumeFrom,
    Message,
    ProducerConfig,
    PullConsumerConfig,
    ReceivedMessage,
)
from dledger.model import MessageQueue

QUEUES = 4
JARS = "rocketmq"
OPENED = ("java.base/sun.nio.ch", "java.base/java.nio", "java.base/jdk.internal.ref")
JAVA_THREADS = 64  # default of Apache's benchmark client
WARM_UP_S = 3.0  # for a newly started JVM
WINDOW = 1000
PULL = 500  # same batch size as the other peers' consumers
_RATE = re.compile(r"Send TPS: (\d+)")


def java(heap: str, *more: str) -> list[str]:
    """Return the start of a `java` command line with Apache RocketMQ's class path."""
    more += tuple(f"--add-opens={package}=ALL-UNNAMED" for package in OPENED)
    more += tuple(f"--add-exports={package}=ALL-UNNAMED" for package in OPENED)
    return jvm.command(JARS, heap, *more)


class RemotingPeer(Peer):
    """A cluster behind a nameserver, used through dledger's client."""

    client = "dledger, automatic batches"

    @property
    def nameserver(self) -> str:
        """The nameserver address."""
        raise NotImplementedError

    async def create(self, topic: str) -> None:
        async with AsyncAdmin(nameserver=self.nameserver) as admin:
            await admin.create_topic(topic, queue_count=QUEUES)

    @contextlib.asynccontextmanager
    async def publisher(self, topic: str, *, killing: bool = False) -> AsyncIterator[Send]:
        config = ProducerConfig(in_flight_max=WINDOW)
        async with AsyncProducer("peers", nameserver=self.nameserver, config=config) as producer:

            async def send(body: bytes) -> None:
                await producer.send(Message(topic, body))

            yield send

    async def consume(self, topic: str, count: int, seconds: float, each: int) -> Throughput:
        """Consume with a push consumer if `each` is 1, otherwise with a pull consumer.

        The push consumer acks a message when its handler returns and commits every few seconds. The
        pull consumer commits in the background after a pull, with one commit in flight per queue,
        and waits for the final commit.
        """
        if each == 1:
            until = MessageCounter(count)
            async with self.subscriber(topic, lambda _: until.add()):
                return await until.done(seconds)
        read = 0
        config = PullConsumerConfig(pull_count_max=PULL, pull_bytes_max=2 * 1024 * 1024)
        group = f"pullers-{topic}"
        async with AsyncPullConsumer(group, nameserver=self.nameserver, config=config) as consumer:
            queues = await consumer.queues(topic)
            for queue in queues:
                await consumer.seek_to_begin(queue)
            started = time.perf_counter()
            end = started + seconds

            async def drain(queue: MessageQueue) -> None:
                nonlocal read
                committing: asyncio.Task[object] | None = None
                while read < count and time.perf_counter() < end:
                    messages = await consumer.pull(queue, timeout_s=0)
                    if not messages:
                        break
                    read += len(messages)
                    if committing is None or committing.done():
                        offset = messages[-1].queue_offset + 1
                        committing = asyncio.create_task(consumer.commit(queue, offset))
                if committing is not None:
                    await committing
                await consumer.commit(queue, await consumer.position(queue))

            async with asyncio.TaskGroup() as tasks:
                for queue in queues:
                    tasks.create_task(drain(queue))
            return Throughput(read, time.perf_counter() - started)

    @contextlib.asynccontextmanager
    async def subscriber(self, topic: str, handle: Handle) -> AsyncIterator[None]:
        async with AsyncPushConsumer(
            f"handlers-{topic}",
            subscriptions={topic: "*"},
            nameserver=self.nameserver,
            consume_from=ConsumeFrom.EARLIEST,
        ) as consumer:

            async def take(message: ReceivedMessage) -> None:
                handle(message.body)

            running = asyncio.create_task(consumer.run(take))
            try:
                yield
            finally:
                consumer.stop()
                await running

    async def unbatched_sends(self, topic: str, size: int, count: int) -> float:
        """Return the message rate with one message per request."""
        address = await single_send_throughput.leader_of(self.nameserver, topic, QUEUES)
        options = argparse.Namespace(queues=QUEUES, size=size, messages=count, window=WINDOW)
        return (await single_send_throughput.send(address, topic, options))["messages_per_s"]

    def java_client(self, directory: Path, topic: str, size: int, seconds: float) -> float:
        """Return the send rate that Apache RocketMQ's benchmark producer reports."""
        servers = Servers(directory)
        main = "org.apache.rocketmq.example.benchmark.Producer"
        command = [*java("512m", f"-Duser.home={directory}"), main, "-n", self.nameserver]
        command += ["-t", topic, "-s", str(size), "-w", str(JAVA_THREADS), "-ri", "1000"]
        servers.start("benchmark", command)
        try:
            servers.wait("benchmark", lambda: any(_rates(servers)))
            time.sleep(WARM_UP_S + seconds)
            rates = _rates(servers)
        finally:
            servers.stop()
        return statistics.median(rates[-max(1, round(seconds)) :])


def _rates(servers: Servers) -> list[float]:
    """Return the per-second rates that the benchmark client has printed."""
    return [float(rate) for rate in _RATE.findall(servers.output("benchmark"))]
