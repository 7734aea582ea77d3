"""RabbitMQ: a quorum queue on three nodes, with aio-pika."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import aio_pika
from aio_pika.abc import AbstractConnection, AbstractIncomingMessage

from benchmarks.peers.conda import MissingError, installed
from benchmarks.peers.peer import Handle, MessageCounter, Send, Throughput, closing
from benchmarks.peers.rabbitmq_node import PACKAGE, Nodes
from benchmarks.peers.servers import Servers
from benchmarks.peers.work_queue import Take, WorkQueuePeer, take_all
from cli.cluster import free_port_base

PREFETCH = 1000


class RabbitMQ(WorkQueuePeer):
    """Three RabbitMQ nodes, used with publisher confirms and consumer acks."""

    title = "RabbitMQ quorum queue"
    consensus = "Raft"
    synced = "a majority's"
    acks = "not confirmed"
    client = "aio-pika"

    def missing(self) -> str | None:
        try:
            installed(*PACKAGE)
        except MissingError as error:
            return str(error)
        return None

    def version(self) -> str:
        files = (installed(*PACKAGE) / "conda-meta").glob(f"{PACKAGE[0]}-*.json")
        return next(files).name.removeprefix(f"{PACKAGE[0]}-").partition("-")[0]

    def start(self, directory: Path) -> None:
        self._servers = Servers(directory)
        self._leaders: dict[str, int] = {}  # queue -> number of the node that leads it
        self._killed: int | None = None
        self._kills = 0
        self._nodes = Nodes(self._servers, free_port_base(7), 3)
        self._nodes.start(1, 2, 3)

    def stop(self) -> None:
        self._servers.stop()

    def nodes(self) -> dict[str, int]:
        return {f"rabbit{number}": self._servers.pid(f"rabbit{number}") for number in (1, 2, 3)}

    async def _connect(self, number: int) -> AbstractConnection:
        return await aio_pika.connect(f"amqp://guest:guest@127.0.0.1:{self._nodes.port(number)}/")

    async def create(self, topic: str) -> None:
        # The node on which a queue is declared becomes its leader.
        self._leaders[topic] = number = 1 + self._kills % 3
        connection = await self._connect(number)
        async with closing(connection):
            channel = await connection.channel()
            await channel.declare_queue(topic, durable=True, arguments={"x-queue-type": "quorum"})

    @contextlib.asynccontextmanager
    async def publisher(self, topic: str, *, killing: bool = False) -> AsyncIterator[Send]:
        # A connection to a surviving node waits for the new leader without reconnecting.
        leader = self._leaders[topic]
        connection = await self._connect(leader % 3 + 1 if killing else leader)
        async with closing(connection):
            channel = await connection.channel(publisher_confirms=True)
            exchange = channel.default_exchange

            async def send(body: bytes) -> None:
                message = aio_pika.Message(body, delivery_mode=aio_pika.DeliveryMode.PERSISTENT)
                await exchange.publish(message, routing_key=topic)

            yield send

    def subscriber(self, topic: str, handle: Handle) -> AbstractAsyncContextManager[None]:
        async def take(message: AbstractIncomingMessage) -> None:
            handle(message.body)
            await message.ack()

        return self._consumer(topic, take)

    async def consume(self, topic: str, count: int, seconds: float, each: int) -> Throughput:
        until = MessageCounter(count)

        async def take(message: AbstractIncomingMessage) -> None:
            until.add()
            if until.messages <= count and until.messages % each == 0:
                await message.ack(multiple=each > 1)

        async with self._consumer(topic, take):
            return await until.done(seconds)

    @contextlib.asynccontextmanager
    async def _consumer(
        self,
        topic: str,
        take: Callable[[AbstractIncomingMessage], Awaitable[None]],
        prefetch: int = PREFETCH,
    ) -> AsyncIterator[None]:
        connection = await self._connect(self._leaders[topic])
        async with closing(connection):
            channel = await connection.channel()
            await channel.set_qos(prefetch_count=prefetch)
            queue = await channel.get_queue(topic)
            tag = await queue.consume(take)
            yield
            await queue.cancel(tag)  # a channel that only closes drops its buffered acks

    @contextlib.asynccontextmanager
    async def worker(self, topic: str, prefetch: int) -> AsyncIterator[Take]:
        """Consume by push, since RabbitMQ advises against polling with `basic.get`."""
        delivered = asyncio.Queue[AbstractIncomingMessage]()

        async def take() -> list[bytes]:
            messages = await take_all(delivered)
            await asyncio.gather(*(message.ack() for message in messages))
            return [message.body for message in messages]

        async with self._consumer(topic, delivered.put, prefetch):
            yield take

    async def unacknowledged(self, topic: str) -> int:
        connection = await self._connect(self._leaders[topic])
        async with closing(connection):
            channel = await connection.channel()
            while True:  # a consumer's messages count only once it is gone
                found = (await channel.declare_queue(topic, passive=True)).declaration_result
                if not found.consumer_count:
                    return found.message_count
                await asyncio.sleep(0.1)

    async def leader(self, topic: str) -> str:
        return f"rabbit{self._leaders[topic]}"

    def kill(self, node: str) -> None:
        self._servers.kill(node)
        self._killed = int(node.removeprefix("rabbit"))
        self._kills += 1

    def restart_killed(self) -> None:
        if self._killed is not None:
            self._nodes.start(self._killed)
            self._killed = None
