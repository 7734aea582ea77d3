"""NATS JetStream: a stream with three replicas, with nats-py."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import subprocess
import time
import uuid
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import nats
from nats.aio.msg import Msg
from nats.js.api import AckPolicy, ConsumerConfig, StorageType, StreamConfig

from benchmarks.peers.peer import (
    INSTALL_DIR,
    Handle,
    Send,
    Throughput,
    closing,
    send_until_acked,
)
from benchmarks.peers.servers import Servers
from benchmarks.peers.work_queue import GROUP, WAIT_S, Take, WorkQueuePeer
from cli.cluster import free_port_base

CONFIG = """server_name: n{number}
listen: "127.0.0.1:{port}"
jetstream {{ store_dir: "{directory}/n{number}" {sync} }}
cluster {{ name: peers, listen: "127.0.0.1:{cluster_port}", routes: [{routes}] }}
"""
ATTEMPT_S = 0.25  # requests get no response without a leader, so retry soon
READY_S = 60.0
FETCH = 500


class _JetStream(WorkQueuePeer):
    """Three NATS servers. A publish returns when the stream has acknowledged it."""

    consensus = "Raft"
    acks = "not confirmed"
    client = "nats-py"
    sync = ""

    def binary(self) -> str | None:
        raise NotImplementedError

    def missing(self) -> str | None:
        return None if self.binary() else "no such nats-server installed"

    def version(self) -> str:
        command = [str(self.binary()), "--version"]
        text = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        return text.rpartition("v")[2].strip()

    def start(self, directory: Path) -> None:
        self._servers = Servers(directory)
        self._base = free_port_base(6)
        self._killed: str | None = None
        for number in range(3):
            self._start(number)
        for number in range(3):
            self._servers.wait_port(f"n{number}", self._base + number)
        asyncio.run(asyncio.wait_for(self._first_stream(), READY_S))

    def _start(self, number: int) -> None:
        routes = ", ".join(f'"nats://127.0.0.1:{self._base + 3 + other}"' for other in range(3))
        path = self._servers.directory / f"n{number}.conf"
        text = CONFIG.format(
            number=number,
            port=self._base + number,
            cluster_port=self._base + 3 + number,
            routes=routes,
            directory=self._servers.directory,
            sync=self.sync,
        )
        path.write_text(text)
        self._servers.start(f"n{number}", [str(self.binary()), "-c", str(path)])

    async def _first_stream(self) -> None:
        """Create a stream, retrying until the new cluster has elected a leader."""
        await send_until_acked(lambda body: self.create(body.decode()), b"first")

    def stop(self) -> None:
        self._servers.stop()

    def nodes(self) -> dict[str, int]:
        return {f"n{number}": self._servers.pid(f"n{number}") for number in range(3)}

    async def _connect(self, *numbers: int) -> nats.NATS:
        async def quiet(_: Exception) -> None:
            """Ignore the error. The harness detects failures itself."""

        return await nats.connect(
            [f"nats://127.0.0.1:{self._base + number}" for number in numbers or range(3)],
            max_reconnect_attempts=-1,
            reconnect_time_wait=0.02,
            dont_randomize=True,
            error_cb=quiet,
        )

    async def _leader(self, topic: str) -> int:
        connection = await self._connect()
        async with closing(connection):
            while True:
                with contextlib.suppress(nats.errors.Error):
                    info = await connection.jetstream().stream_info(topic)
                    if info.cluster is not None and info.cluster.leader:
                        return int(info.cluster.leader[1:])
                await asyncio.sleep(0.05)

    async def create(self, topic: str) -> None:
        connection = await self._connect()
        async with closing(connection):
            config = StreamConfig(
                name=topic, subjects=[topic], num_replicas=3, storage=StorageType.FILE
            )
            await connection.jetstream().add_stream(config)

    @contextlib.asynccontextmanager
    async def publisher(self, topic: str, *, killing: bool = False) -> AsyncIterator[Send]:
        leader = await self._leader(topic)
        connection = await self._connect((leader + 1) % 3 if killing else leader)
        async with closing(connection):
            stream = connection.jetstream(publish_async_max_pending=10_000)

            async def send(body: bytes) -> None:
                await (await stream.publish_async(topic, body))

            async def send_with_timeout(body: bytes) -> None:
                await stream.publish(topic, body, timeout=ATTEMPT_S)

            yield send_with_timeout if killing else send

    @contextlib.asynccontextmanager
    async def subscriber(self, topic: str, handle: Handle) -> AsyncIterator[None]:
        async def take(message: Msg) -> None:
            handle(message.data)  # the client acknowledges when the callback returns

        connection = await self._connect(await self._leader(topic))
        async with closing(connection):
            await connection.jetstream().subscribe(topic, durable="handler", cb=take)
            yield

    async def consume(self, topic: str, count: int, seconds: float, each: int) -> Throughput:
        connection = await self._connect(await self._leader(topic))
        async with closing(connection):
            policy = AckPolicy.EXPLICIT if each == 1 else AckPolicy.ALL
            durable = f"c{uuid.uuid4().hex[:8]}"
            config = ConsumerConfig(ack_policy=policy, max_ack_pending=10_000)
            subscription = await connection.jetstream().pull_subscribe(
                topic, durable=durable, config=config
            )
            read = 0
            started = time.perf_counter()
            while read < count and time.perf_counter() < started + seconds:
                messages = await subscription.fetch(FETCH, timeout=5)
                for message in messages:
                    read += 1
                    if read % each == 0:
                        await message.ack()
            return Throughput(read, time.perf_counter() - started)

    async def fill(self, topic: str, bodies: Sequence[bytes], prefetch: int) -> None:
        """Store a backlog, and create the durable consumer that the workers share."""
        await super().fill(topic, bodies, prefetch)
        connection = await self._connect()
        async with closing(connection):
            config = ConsumerConfig(durable_name=GROUP, ack_policy=AckPolicy.EXPLICIT)
            info = await connection.jetstream().add_consumer(topic, config)
            self._consumer_leader = int(info.cluster.leader[1:])

    @contextlib.asynccontextmanager
    async def worker(self, topic: str, prefetch: int) -> AsyncIterator[Take]:
        connection = await self._connect(self._consumer_leader)
        async with closing(connection):
            subscription = await connection.jetstream().pull_subscribe_bind(GROUP, topic)

            async def take() -> list[bytes]:
                try:
                    messages = await subscription.fetch(prefetch, timeout=WAIT_S)
                except TimeoutError:
                    return []
                await self._acknowledge(messages)
                return [message.data for message in messages]

            yield take
            await connection.flush()

    async def _acknowledge(self, messages: list[Msg]) -> None:
        for message in messages:
            await message.ack()

    async def unacknowledged(self, topic: str) -> int:
        connection = await self._connect()
        async with closing(connection):
            info = await connection.jetstream().consumer_info(topic, GROUP)
            return info.num_pending + info.num_ack_pending

    async def leader(self, topic: str) -> str:
        return f"n{await self._leader(topic)}"

    def kill(self, node: str) -> None:
        self._servers.kill(node)
        self._killed = node

    def restart_killed(self) -> None:
        if self._killed is not None:
            number = int(self._killed[1:])
            self._start(number)
            self._servers.wait_port(self._killed, self._base + number)
            self._killed = None
            asyncio.run(asyncio.wait_for(self._wait_healthy(), READY_S))

    async def _wait_healthy(self) -> None:
        """Wait until every stream has a leader and up-to-date followers."""
        connection = await self._connect()
        async with closing(connection):
            manager = connection.jsm()
            while True:
                with contextlib.suppress(nats.errors.Error):
                    clusters = [info.cluster for info in await manager.streams_info()]
                    if all(
                        cluster is not None
                        and cluster.leader
                        and all(peer.current for peer in cluster.replicas or [])
                        for cluster in clusters
                    ):
                        return
                await asyncio.sleep(0.1)


class NatsDebian(_JetStream):
    """Debian's NATS server, which cannot sync before it acknowledges."""

    title = "NATS JetStream R3 of Debian, default"
    synced = "none (every 2 minutes)"

    def binary(self) -> str | None:
        return shutil.which("nats-server", path="/usr/bin:/usr/sbin")


class NatsSynced(_JetStream):
    """A newer NATS server, configured to sync every write."""

    title = "NATS JetStream R3, sync always"
    synced = "a majority's"
    sync = ", sync_interval: always"

    def binary(self) -> str | None:
        path = INSTALL_DIR / "bin" / "nats-server"
        return str(path) if path.exists() else None


class NatsConfirmed(NatsSynced):
    """The same servers, with workers that wait for the confirmation of each acknowledgement."""

    title = "NATS JetStream R3, sync always, `ack_sync`"
    acks = "confirmed"
    is_variant = True

    async def _acknowledge(self, messages: list[Msg]) -> None:
        if len(messages) == 1:  # without the cost of a task
            await messages[0].ack_sync(READY_S)
        else:
            await asyncio.gather(*(message.ack_sync(READY_S) for message in messages))
