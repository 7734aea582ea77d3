"""Queues that are private to one process: worker control queues, replies and events.

A mailbox has no topic or consumer group of its own, so it leaves nothing to clean up. Its process
tails the topics of the bound exchanges, starting at the time of the binding. All connections of the
process share the mailbox.

A mailbox without a consumer stores only its start offsets. That matters because Celery declares one
for each thread that sends tasks, in case the thread requests a result.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

from dledger.celery import worker
from dledger.celery.cluster_client import ClusterClient
from dledger.celery.inbox import Inbox
from dledger.celery.payload import is_dropped, published, to_payload
from dledger.celery.routing import Binding, Names, expression_of
from dledger.celery.topic_cursor import TopicCursor
from dledger.client.consumer.offset_requests import Offsets
from dledger.client.consumer.pull_consumer import AsyncPullConsumer
from dledger.client.leasing.pop_requests import is_permanent
from dledger.client.retry import backoff_s
from dledger.codes import MAILBOX_GROUP
from dledger.errors import DLedgerError, OffsetOutOfRangeError, PermissionDeniedError
from dledger.message import ReceivedMessage
from dledger.model import MessageQueue
from dledger.remoting.bodies.clients import SubscriptionData

logger = logging.getLogger(__name__)

_WAIT_S: Final = 20.0
_PAUSE_MAX_S: Final = 2.0
_POLL_S: Final = 0.05
_ROUTE_CHECK_S: Final = 1.0


class _Reader(AsyncPullConsumer):
    """A pull consumer that announces no subscriptions.

    All mailboxes use the same consumer group but read different topics. If they announced their
    subscriptions, brokers would warn that the subscriptions are inconsistent.
    """

    def _announced(self, topics: list[str]) -> list[SubscriptionData]:
        return []

    async def leader_time_ms(self, queue: MessageQueue) -> int:
        """Return the time of a queue's leader, or this host's if an older broker reports none."""
        _, wall_ms = await Offsets(self._session).end(queue)
        return wall_ms or self._session.wall_ms()


async def cursor_at_end(cluster_client: ClusterClient, topic: str) -> TopicCursor:
    """Return a cursor at the current end of a topic, creating the topic if necessary."""
    client = cluster_client.queues
    await client.ensure_topic(topic, is_ordered=True)
    try:
        bounds = await client.admin.bounds(topic)
    except DLedgerError:
        if await client.is_listed(topic):
            raise
        # Its broker group has left the routes. A new process would create the topic elsewhere too.
        await client.create_ordered_topic(topic, force=True)
        bounds = await client.admin.bounds(topic)
    return TopicCursor({found.queue: found.offset_max for found in bounds}, time.monotonic())


class TopicTailer:
    """The pull tasks of one mailbox. Use on the event loop only.

    Args:
        group: The consumer group under which to pull.
        cursors: The cursors by topic. Their positions advance as messages are read.
        deliver: Called with each message and the bindings of its topic.
        is_full: Returns whether pulling should pause because the consumer is behind.
    """

    def __init__(
        self,
        cluster_client: ClusterClient,
        group: str,
        cursors: dict[str, TopicCursor],
        *,
        deliver: Callable[[ReceivedMessage, Sequence[Binding]], None],
        is_full: Callable[[], bool],
    ) -> None:
        self._cursors = cursors
        self._deliver = deliver
        self._is_full = is_full
        self._puller = _Reader(group, **cluster_client.identity)
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Start pulling all topics."""
        await self._puller.start()
        for topic in self._cursors:
            self.add(topic)

    async def read_once(self) -> None:
        """Deliver the messages that are available now."""
        await self._puller.start()
        for topic, cursor in list(self._cursors.items()):
            cursor.add_queues(routed := await self._puller.queues(topic))
            for queue in routed:
                self._puller.seek(queue, cursor.positions[queue])
                while await self._take(queue, cursor, 0) and not self._is_full():
                    pass

    def add(self, topic: str) -> None:
        """Start pulling another topic."""
        self._tasks.append(asyncio.create_task(self._follow(topic), name=f"celery-tail {topic}"))

    async def _follow(self, topic: str) -> None:
        """Pull each queue that a topic has now or gets later."""
        cursor, pulled = self._cursors[topic], set[MessageQueue]()
        while True:
            for queue in cursor.positions.keys() - pulled:
                pulled.add(queue)
                self._puller.seek(queue, cursor.positions[queue])
                name = f"celery-tail {topic}/{queue.queue_id}"
                self._tasks.append(asyncio.create_task(self._run(queue, cursor), name=name))
            await asyncio.sleep(_ROUTE_CHECK_S)
            with contextlib.suppress(DLedgerError):  # the pulls report a missing route
                cursor.add_queues(await self._puller.queues(topic))

    def restart_pulls(self, topic: str) -> None:
        """Restart a topic's pulls, so that they use a tag filter that includes a new binding."""
        for queue, position in self._cursors[topic].positions.items():
            self._puller.seek(queue, position)

    async def close(self) -> None:
        """Stop pulling. The cursors keep their positions."""
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        await self._puller.close()

    async def _run(self, queue: MessageQueue, cursor: TopicCursor) -> None:
        failures = 0
        while True:
            try:
                await self._take(queue, cursor, _WAIT_S)
                failures = 0
            except Exception as error:
                if not isinstance(error, DLedgerError):  # a bug here must not stop the worker
                    logger.exception("cannot read messages, retrying: queue=%s", queue)
                elif is_permanent(error) and not failures:
                    logger.error("cannot read messages, retrying: queue=%s error=%s", queue, error)
                failures += 1
                logger.debug("cannot pull messages from a queue: queue=%s error=%s", queue, error)
                await asyncio.sleep(backoff_s(failures, _POLL_S, _PAUSE_MAX_S))
            while self._is_full():  # noqa: ASYNC110 - another thread takes them
                await asyncio.sleep(_POLL_S)

    async def _take(self, queue: MessageQueue, cursor: TopicCursor, wait_s: float) -> bool:
        """Pull once, and return whether more messages may follow."""
        if not cursor.has_clock(queue.broker_name):
            wall_ms = await self._puller.leader_time_ms(queue)
            cursor.set_clock(queue.broker_name, wall_ms, time.monotonic())
        expression = expression_of(cursor.bindings)
        try:
            messages = await self._puller.pull(queue, timeout_s=wait_s, expression=expression)
        except OffsetOutOfRangeError as error:
            # Beyond the end, offsets were assigned again. The cursor skips what it has read.
            cursor.positions[queue] = error.offset_min
            self._puller.seek(queue, cursor.positions[queue])
            return True
        for message in messages:
            if cursor.advance(queue, message) and cursor.admit(queue, message):
                self._deliver(message, cursor.bindings)
        cursor.positions[queue] = await self._puller.position(queue)
        return bool(messages)


IDLE_MAX_S: Final = 3600.0
MAILBOXES_MAX: Final = 10_000
_WAITING_MAX: Final = 10_000


class Mailbox:
    """A process-private queue: its buffered messages and its consumer."""

    def __init__(self, cluster_client: ClusterClient, group: str, idle_max_s: float) -> None:
        self.idle_max_s = idle_max_s
        self.idle_since_s = time.monotonic()
        self._cluster_client = cluster_client
        self._group = group
        self._cursors: dict[str, TopicCursor] = {}
        self._binding = asyncio.Lock()
        self._tail: TopicTailer | None = None
        self._payloads: deque[dict[str, Any]] = deque()
        self._inbox: Inbox | None = None
        self._reader: Callable[[dict[str, Any]], None] | None = None

    @property
    def is_read(self) -> bool:
        """Whether the mailbox has a consumer."""
        return self._reader is not None

    @property
    def is_idle(self) -> bool:
        """Whether the mailbox has had no consumer for longer than `idle_max_s`."""
        return not self.is_read and time.monotonic() > self.idle_since_s + self.idle_max_s

    def bind(self, binding: Binding) -> None:
        """Receive the messages that match `binding` from now on."""
        self._cluster_client.run(self._bind(binding))

    async def _bind(self, binding: Binding) -> None:
        topic = binding.destination.topic
        async with self._binding:
            cursor = self._cursors.get(topic)
            if cursor is None:
                cursor = await cursor_at_end(self._cluster_client, topic)
                cursor.bindings.append(binding)
                self._cursors[topic] = cursor
                if self._tail is not None:
                    self._tail.add(topic)
            elif binding not in cursor.bindings:
                cursor.bindings.append(binding)
                if self._tail is not None:
                    self._tail.restart_pulls(topic)

    def unbind(self, binding: Binding) -> None:
        """Receive no more messages through `binding`."""
        self._catch_up()
        cursor = self._cursors.get(binding.destination.topic)
        if cursor is not None:
            cursor.bindings = [other for other in cursor.bindings if other != binding]

    def consume(self, reader: Callable[[dict[str, Any]], None], inbox: Inbox) -> None:
        """Deliver messages to `reader` on the thread that runs `inbox`.

        Raises:
            DLedgerError: A broker refuses this consumer. A Celery worker logs that and retries.
        """
        self._cluster_client.run(self._open(raises=not worker.is_worker()))
        self._inbox, self._reader = inbox, reader
        for _ in range(len(self._payloads)):
            inbox.put(self._deliver_buffered)

    async def _open(self, *, raises: bool) -> None:
        await self._close()
        try:
            self._tail = await self._caught_up_tail()
        except DLedgerError as error:
            if raises and is_permanent(error):
                raise
            self._tail = self._new_tail(self._group)
        await self._tail.start()

    async def _caught_up_tail(self) -> TopicTailer:
        """Return a tailer that has read the available messages, under a group that is permitted.

        Permissions that were granted for earlier releases name the group without a prefix.
        """
        denials = []
        for group in dict.fromkeys([self._group, MAILBOX_GROUP]):
            tail = self._new_tail(group)
            try:
                await tail.read_once()
            except BaseException as error:
                await tail.close()
                if not isinstance(error, PermissionDeniedError):
                    raise
                denials.append(error)
            else:
                self._group = group
                return tail
        raise denials[0]

    def _new_tail(self, group: str) -> TopicTailer:
        return TopicTailer(
            self._cluster_client,
            group,
            self._cursors,
            deliver=self._arrived,
            is_full=lambda: len(self._payloads) > _WAITING_MAX,
        )

    def cancel(self) -> None:
        """Remove the mailbox's consumer. Undelivered messages remain for the next consumer."""
        self._reader = self._inbox = None
        self.idle_since_s = time.monotonic()
        self._cluster_client.run(self._close())

    async def _close(self) -> None:
        tail, self._tail = self._tail, None
        if tail is not None:
            await tail.close()

    def get(self) -> dict[str, Any] | None:
        """Return the next message, or `None` if there is none."""
        if not self._payloads:
            self._catch_up()
        with contextlib.suppress(IndexError):
            return self._payloads.popleft()
        return None

    def length(self) -> int:
        """Return the number of undelivered messages."""
        self._catch_up()
        return len(self._payloads)

    def _catch_up(self) -> None:
        """Buffer the available messages, unless a consumer's tailer does so anyway."""
        if self._tail is None:
            self._cluster_client.run(self._read_once())

    async def _read_once(self) -> None:
        await (await self._caught_up_tail()).close()

    def put_back(self, payload: dict[str, Any]) -> None:
        """Requeue a message at the front and mark it as redelivered."""
        payload["properties"]["delivery_info"]["redelivered"] = True
        self._payloads.appendleft(payload)
        if self._inbox is not None:
            self._inbox.put(self._deliver_buffered)

    def purge(self) -> int:
        """Discard the buffered messages and return their number."""
        count = self.length()
        self._payloads.clear()
        return count

    def _arrived(self, message: ReceivedMessage, bindings: Sequence[Binding]) -> None:
        try:
            payload = to_payload(message)
        except ValueError as error:
            logger.warning("malformed message skipped: topic=%s error=%s", message.topic, error)
            return
        how = published(payload)
        if is_dropped(payload, message) or not any(binding.matches(*how) for binding in bindings):
            return
        self._payloads.append(payload)
        if self._inbox is not None:
            self._inbox.put(self._deliver_buffered)

    def _deliver_buffered(self) -> None:
        if self._reader is not None and self._payloads:
            self._reader(self._payloads.popleft())


def open_mailbox(
    cluster_client: ClusterClient, names: Names, queue: str, idle_max_s: float | None
) -> Mailbox:
    """Return the named process-private queue, creating it if necessary.

    Before a queue is created, the queues that have been without a consumer for too long are
    removed.
    """
    mailboxes, name = cluster_client.mailboxes, names.queue(queue)
    found = mailboxes.get(name)
    if found is None:
        for other, mailbox in list(mailboxes.items()):
            is_full = len(mailboxes) >= MAILBOXES_MAX
            if mailbox.is_idle or (is_full and not mailbox.is_read):
                mailboxes.pop(other, None)
        found = mailboxes.setdefault(
            name, Mailbox(cluster_client, names.readers(), idle_max_s or IDLE_MAX_S)
        )
    found.idle_since_s = time.monotonic()
    return found
