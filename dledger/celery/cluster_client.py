"""The event loop, producer and admin client that a process's kombu connections share.

Celery keeps ten connections for publishing alone. Each connection holds a reference to the
`ClusterClient` of its cluster, which closes when the last reference is released.
"""

from __future__ import annotations

import asyncio
import atexit
import functools
import logging
import os
import threading
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final, TypeVar

from dledger.celery.options import Cluster
from dledger.client.admin.client import AsyncAdmin
from dledger.client.producer.producer import AsyncProducer
from dledger.client.sync.background_loop import BackgroundLoop
from dledger.client.sync.primitives import Semaphore
from dledger.client.tasks import TaskSet
from dledger.errors import ClientClosedError, DLedgerError, RouteNotFoundError
from dledger.message import Message
from dledger.model import GroupConfig
from dledger.runtime import forks

if TYPE_CHECKING:
    from dledger.celery.mailboxes import Mailbox

logger = logging.getLogger(__name__)

T = TypeVar("T")
CLOSE_S: Final = 10.0
_UNCONFIRMED_MAX: Final = 5000
_EXCHANGE_QUEUES: Final = 1  # keeps the messages of an exchange in order


class ClusterClient:
    """The asyncio clients of one cluster, on a background loop shared by all threads."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.ref_count = 0
        self.mailboxes: dict[str, Mailbox] = {}  # the queues private to this process
        self._loop = BackgroundLoop(f"dledger {cluster.nameservers[0]}")
        self._producer: AsyncProducer | None = None
        self._admin: AsyncAdmin | None = None
        self._tasks = TaskSet()
        self._unconfirmed = Semaphore(_UNCONFIRMED_MAX)
        self._creating = asyncio.Lock()
        self._known: set[str] = set()  # topics, groups and settings known to exist

    def __repr__(self) -> str:
        return f"<ClusterClient {self.cluster} references={self.ref_count}>"

    @property
    def identity(self) -> dict[str, Any]:
        """The keyword arguments that connect a client to the cluster."""
        cluster = self.cluster
        return {
            "nameserver": cluster.nameservers,
            "access_key": cluster.access_key,
            "secret_key": cluster.secret_key,
            "tls": cluster.tls,
        }

    @property
    def is_open(self) -> bool:
        """Whether the client is usable: false after `close` and in a forked child."""
        return self._loop.is_running

    # --- lifecycle ------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the loop and the clients. The brokers need not be running yet."""
        forks.register_fork_handler(self)
        self._loop.start()
        self._loop.run(self._start())

    async def _start(self) -> None:
        self._producer = AsyncProducer("celery", **self.identity)
        self._admin = AsyncAdmin(**self.identity)
        await self._producer.start()
        await self._admin.start()

    def close(self) -> None:
        """Wait for the messages in flight, then stop the loop."""
        if not self._loop.is_running:
            return
        try:
            self._loop.run(self._close())
        except ClientClosedError:
            pass  # closed by another thread
        finally:
            self._loop.stop()

    async def _close(self) -> None:
        await self._tasks.drain(CLOSE_S)
        await self.producer.close()
        await self.admin.close()

    def forked(self) -> None:
        """Mark the client as unusable in a forked child."""
        self._loop.forked()

    # --- operations -----------------------------------------------------------------------------

    @property
    def producer(self) -> AsyncProducer:
        """The producer. Use on the event loop only."""
        assert self._producer is not None
        return self._producer

    @property
    def admin(self) -> AsyncAdmin:
        """The admin client. Use on the event loop only."""
        assert self._admin is not None
        return self._admin

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop and return its result."""
        return self._loop.run(work)

    def send_and_wait(
        self, message: Message, deliver_at: float | None, *, is_exchange: bool
    ) -> None:
        """Send a message from another thread and block until it is committed.

        This is faster than `run(send(...))`, because it needs fewer event loop iterations.
        """
        if is_exchange and message.topic not in self._known:
            self._loop.run(self.ensure_topic(message.topic, is_exchange=True))
        producer = self.producer
        send = functools.partial(producer.send, message, deliver_at=deliver_at)
        self._loop.run_future(send, producer.flush)

    def call_soon(self, callback: Callable[..., object], *args: object) -> None:
        """Schedule a callback on the loop. Thread-safe."""
        self._loop.call_soon(callback, *args)

    def begin(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Run a coroutine in the background and log its failure. Thread-safe."""
        self._loop.call_soon(self.spawn, work, name)

    def send_later(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Run a send in the background, blocking while too many are in flight."""
        self._unconfirmed.take()

        async def send() -> None:
            try:
                await work
            finally:
                self._unconfirmed.release()

        sending = send()
        try:
            self.begin(sending, name)
        except ClientClosedError:
            sending.close()
            work.close()
            self._unconfirmed.release()
            raise

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Run a coroutine in the background and log its failure. Call on the event loop."""
        self._tasks.spawn(work, name)

    async def send(
        self, message: Message, deliver_at: float | None = None, *, is_exchange: bool = False
    ) -> None:
        """Send a message and wait until a majority of replicas has it."""
        if is_exchange:
            await self.ensure_topic(message.topic, is_exchange=True)
        await self.producer.send(message, deliver_at=deliver_at)

    async def has_topic(self, topic: str) -> bool:
        """Return whether a topic exists."""
        try:
            await self.admin.queues(topic)
        except RouteNotFoundError:
            return False
        return True

    async def ensure_topic(self, topic: str, *, is_exchange: bool = False) -> None:
        """Create a topic if it does not exist."""
        if topic in self._known:
            return
        async with self._creating:
            if topic not in self._known and not await self.has_topic(topic):
                await self._create_topic(topic, is_exchange=is_exchange)
            self._known.add(topic)

    async def _create_topic(self, topic: str, *, is_exchange: bool) -> None:
        if is_exchange:
            names = sorted((await self.admin.cluster()).brokers)[:1]
            await self.admin.create_topic(topic, queue_count=_EXCHANGE_QUEUES, broker_names=names)
        else:
            await self.admin.create_topic(topic)
        logger.info("topic created: topic=%s", topic)

    async def prioritize(self, topic: str, priority_max: int) -> None:
        """Make `topic` a priority topic that supports the priorities 0 to `priority_max`."""
        name = f"{topic} priorities {priority_max}"
        if name in self._known:
            return
        known = (await self.admin.topic(topic)).values()
        if any(config.write_queue_count <= priority_max for config in known):
            await self.admin.create_topic(topic, queue_count=priority_max + 1)
        if any(config.attributes.get("message.type") != "PRIORITY" for config in known):
            await self.admin.inspector().change_topic(topic, {"message.type": "PRIORITY"})
        self._known.add(name)

    async def limit_deliveries(self, group: str, count: int) -> None:
        """Configure a consumer group to dead-letter a message after `count` deliveries."""
        name = f"{group} {count}"
        if name in self._known:
            return
        groups = {config.name: config for config in await self.admin.groups()}
        config = groups.get(group, GroupConfig(name=group))
        if group not in groups or config.retry_max != count - 1:
            changed = {field: getattr(config, field) for field in config.__struct_fields__}
            await self.admin.create_group(GroupConfig(**{**changed, "retry_max": count - 1}))
        self._known.add(name)

    def is_known(self, name: str) -> bool:
        """Return whether the named topic, consumer group or setting is cached as existing."""
        return name in self._known

    def mark_known(self, name: str) -> None:
        """Record in the cache that the named topic, consumer group or setting exists."""
        self._known.add(name)

    def forget(self, name: str) -> None:
        """Remove a deleted queue, its consumer group and its settings from the cache."""
        self._known = {known for known in self._known if known.partition(" ")[0] != name}


class ClusterClientPool:
    """The reference-counted cluster clients of this process."""

    def __init__(self) -> None:
        self._locks: dict[int, threading.Lock] = {}  # by process id
        self._clients: dict[Cluster, ClusterClient] = {}
        self._pid = os.getpid()

    @property
    def _lock(self) -> threading.Lock:
        """The pool's lock, created on first use because gevent may patch locks after import."""
        return self._locks.setdefault(self._pid, threading.Lock())

    def take(self, cluster: Cluster) -> ClusterClient:
        """Return the client of a cluster, starting it if necessary, and count the reference."""
        if self._pid != os.getpid():  # after a fork, drop the parent's clients and lock
            self.__init__()  # type: ignore[misc]
        with self._lock:
            cluster_client = self._clients.get(cluster)
            if cluster_client is None or not cluster_client.is_open:
                cluster_client = ClusterClient(cluster)
                cluster_client.start()
                self._clients[cluster] = cluster_client
            cluster_client.ref_count += 1
            return cluster_client

    def release(self, cluster_client: ClusterClient) -> None:
        """Release a reference, and close the client if it was the last."""
        if self._pid != os.getpid():
            return
        with self._lock:
            cluster_client.ref_count -= 1
            if cluster_client.ref_count:
                return
            if self._clients.get(cluster_client.cluster) is cluster_client:
                del self._clients[cluster_client.cluster]
        cluster_client.close()

    def close(self) -> None:
        """Close the remaining clients at interpreter exit."""
        if self._pid != os.getpid():
            return
        for cluster_client in list(self._clients.values()):
            try:
                cluster_client.close()
            except DLedgerError as error:
                logger.debug(
                    "cluster client not closed cleanly: client=%s error=%s", cluster_client, error
                )


CLUSTER_CLIENTS: Final = ClusterClientPool()
atexit.register(CLUSTER_CLIENTS.close)
