"""Queues that belong to one process, whichever of its connections declares them or reads them.

One that nobody reads costs next to nothing: the offsets from which on it counts. Celery makes one
for each thread that sends tasks, in case it should ask for a result.

Reads for queues that belong to one process: worker mailboxes, replies, events.

Such a queue has neither topic nor group. Its process reads along what is published to the exchanges
it is bound to, from the moment of the binding on. So nothing is left to be cleaned up.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

from dledger.celery.cluster_client import Link
from dledger.celery.inbox import Arrivals
from dledger.celery.naming import Binding, expression_of
from dledger.celery.payload import has_expired, published, to_payload
from dledger.client.consumer.pop_requests import is_lasting
from dledger.client.consumer.pull_consumer import AsyncPullConsumer
from dledger.client.retry import backoff_s
from dledger.errors import DLedgerError, OffsetOutOfRangeError
from dledger.message import ReceivedMessage
from dledger.model import MessageQueue
from dledger.remoting.bodies import SubscriptionData

logger = logging.getLogger(__name__)

GROUP: Final = "celery%readers"  # of all of them; it never commits anything
_WAIT_S: Final = 20.0
_PAUSE_MAX_S: Final = 2.0
_LOOK_S: Final = 0.05


class _Reader(AsyncPullConsumer):
    """Names no subscriptions: brokers would warn that the members of `GROUP` disagree."""

    def _announced(self, topics: list[str]) -> list[SubscriptionData]:
        return []


class Place:
    """A topic that a queue reads along: what it wants there, and how far it has come."""

    __slots__ = ("bindings", "positions")

    def __init__(self, positions: dict[MessageQueue, int]) -> None:
        self.bindings: list[Binding] = []
        self.positions = positions


async def place_now(link: Link, topic: str) -> Place:
    """Returns a place where only what comes from now on counts."""
    await link.ensure_topic(topic, is_exchange=True)
    return Place({found.queue: found.offset_max for found in await link.admin.bounds(topic)})


class Tail:
    """Reads along. Loop only."""

    def __init__(
        self,
        link: Link,
        places: dict[str, Place],
        *,
        deliver: Callable[[ReceivedMessage, Sequence[Binding]], None],
        failed: Callable[[DLedgerError], None],
        is_full: Callable[[], bool],
    ) -> None:
        """Starts nothing.

        Args:
            link: The way to the cluster.
            places: Where, by topic; their positions follow.
            deliver: Gets each message with the bindings of which one may want it.
            failed: Is told of what will not pass by itself.
            is_full: Whether more is delivered than is taken.
        """
        self._places = places
        self._deliver = deliver
        self._failed = failed
        self._is_full = is_full
        self._puller = _Reader(GROUP, **link.identity)
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Begins to read."""
        await self._puller.start()
        for topic in self._places:
            self.add(topic)

    async def read_once(self) -> None:
        """Delivers what is there already; instead of `start`."""
        await self._puller.start()
        for place in self._places.values():
            for queue, position in list(place.positions.items()):
                self._puller.seek(queue, position)
                await self._take(queue, place, 0)

    def add(self, topic: str) -> None:
        """Reads a topic, too."""
        loop = asyncio.get_running_loop()
        place = self._places[topic]
        for queue, position in place.positions.items():
            self._puller.seek(queue, position)
            name = f"celery-tail {queue.topic}/{queue.queue_id}"
            self._tasks.append(loop.create_task(self._run(queue, place), name=name))

    def ask_again(self, topic: str) -> None:
        """Has pulls under way end: more is wanted than they ask for."""
        for queue, position in self._places[topic].positions.items():
            self._puller.seek(queue, position)

    async def close(self) -> None:
        """Ends it. The positions say where to go on."""
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        await self._puller.close()

    async def _run(self, queue: MessageQueue, place: Place) -> None:
        failures = 0
        while True:
            try:
                await self._take(queue, place, _WAIT_S)
                failures = 0
            except OffsetOutOfRangeError:  # it has slept for days
                await self._puller.seek_to_end(queue)
                continue
            except Exception as error:
                if not isinstance(error, DLedgerError):  # a fault of ours must not end the worker
                    logger.exception("messages not read, trying again: queue=%s", queue)
                elif is_lasting(error):
                    self._failed(error)
                    return
                failures += 1
                logger.debug("not read queue=%s error=%s", queue, error)
                await asyncio.sleep(backoff_s(failures, _LOOK_S, _PAUSE_MAX_S))
            while self._is_full():  # noqa: ASYNC110 - another thread takes them
                await asyncio.sleep(_LOOK_S)

    async def _take(self, queue: MessageQueue, place: Place, wait_s: float) -> None:
        expression = expression_of(place.bindings)
        for message in await self._puller.pull(queue, timeout_s=wait_s, expression=expression):
            self._deliver(message, place.bindings)
        place.positions[queue] = await self._puller.position(queue)


IDLE_MAX_S: Final = 3600.0
MAILBOXES_MAX: Final = 10_000
_WAITING_MAX: Final = 10_000


class Mailbox:
    """One such queue: what has arrived, and who wants it."""

    def __init__(self, link: Link, idle_max_s: float) -> None:
        self.idle_max_s = idle_max_s
        self.idle_since_s = time.monotonic()
        self._link = link
        self._places: dict[str, Place] = {}
        self._binding = asyncio.Lock()
        self._tail: Tail | None = None
        self._payloads: deque[dict[str, Any]] = deque()
        self._arrivals: Arrivals | None = None
        self._reader: Callable[[dict[str, Any]], None] | None = None

    def __len__(self) -> int:
        return len(self._payloads)

    @property
    def is_read(self) -> bool:
        """Whether somebody reads it."""
        return self._reader is not None

    @property
    def is_idle(self) -> bool:
        """Whether nobody has read it for so long that nobody will."""
        return not self.is_read and time.monotonic() > self.idle_since_s + self.idle_max_s

    def bind(self, binding: Binding) -> None:
        """Gets what is published from now on."""
        self._link.run(self._bind(binding))

    async def _bind(self, binding: Binding) -> None:
        topic = binding.place.topic
        async with self._binding:
            place = self._places.get(topic)
            if place is None:
                place = await place_now(self._link, topic)
                place.bindings.append(binding)
                self._places[topic] = place
                if self._tail is not None:
                    self._tail.add(topic)
            elif binding not in place.bindings:
                place.bindings.append(binding)
                if self._tail is not None:
                    self._tail.ask_again(topic)

    def consume(
        self,
        reader: Callable[[dict[str, Any]], None],
        arrivals: Arrivals,
        failed: Callable[[DLedgerError], None],
    ) -> None:
        """Has what arrives handed to a reader, by the connection of these arrivals."""
        self._arrivals, self._reader = arrivals, reader
        for _ in range(len(self._payloads)):
            arrivals.put(self._hand_over)
        self._link.run(self._open(failed))

    async def _open(self, failed: Callable[[DLedgerError], None]) -> None:
        await self._close()
        self._tail = self._new_tail(failed)
        await self._tail.start()

    def _new_tail(self, failed: Callable[[DLedgerError], None]) -> Tail:
        return Tail(
            self._link,
            self._places,
            deliver=self._arrived,
            failed=failed,
            is_full=lambda: len(self._payloads) > _WAITING_MAX,
        )

    def cancel(self) -> None:
        """Keeps what arrives for the next reader."""
        self._reader = self._arrivals = None
        self.idle_since_s = time.monotonic()
        self._link.run(self._close())

    async def _close(self) -> None:
        tail, self._tail = self._tail, None
        if tail is not None:
            await tail.close()

    def get(self) -> dict[str, Any] | None:
        """Returns the next one, if there is one."""
        if not self._payloads and self._tail is None:
            self._link.run(self._read_once())
        with contextlib.suppress(IndexError):
            return self._payloads.popleft()
        return None

    async def _read_once(self) -> None:
        tail = self._new_tail(lambda error: None)
        try:
            await tail.read_once()
        finally:
            await tail.close()

    def put_back(self, payload: dict[str, Any]) -> None:
        """Has a payload come again, first."""
        payload["properties"]["delivery_info"]["redelivered"] = True
        self._payloads.appendleft(payload)
        if self._arrivals is not None:
            self._arrivals.put(self._hand_over)

    def purge(self) -> int:
        """Drops what has arrived; returns how much."""
        count = len(self._payloads)
        self._payloads.clear()
        return count

    def _arrived(self, message: ReceivedMessage, bindings: Sequence[Binding]) -> None:
        try:
            payload = to_payload(message)
        except ValueError as error:
            logger.warning("malformed message skipped: topic=%s error=%s", message.topic, error)
            return
        how = published(payload)
        if has_expired(payload, message) or not any(binding.wants(*how) for binding in bindings):
            return
        self._payloads.append(payload)
        if self._arrivals is not None:
            self._arrivals.put(self._hand_over)

    def _hand_over(self) -> None:
        if self._reader is not None and self._payloads:
            self._reader(self._payloads.popleft())


def open_mailbox(link: Link, name: str, idle_max_s: float | None) -> Mailbox:
    """Returns the one of this name, which is made if need be; those that nobody will read go."""
    mailboxes = link.mailboxes
    found = mailboxes.get(name)
    if found is None:
        for other, mailbox in list(mailboxes.items()):
            is_full = len(mailboxes) >= MAILBOXES_MAX
            if mailbox.is_idle or (is_full and not mailbox.is_read):
                mailboxes.pop(other, None)
        found = mailboxes.setdefault(name, Mailbox(link, idle_max_s or IDLE_MAX_S))
    found.idle_since_s = time.monotonic()
    return found
