"""Reads for queues that belong to one process: worker mailboxes, replies, events.

Such a queue has neither topic nor group. Its process reads along what is published to the exchanges
it is bound to, from the moment of the binding on. So nothing is left to be cleaned up.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Final

from dledger.celery.link import Link
from dledger.celery.names import Binding, expression_of
from dledger.client.consuming.popper import is_lasting
from dledger.client.consuming.pull_consumer import AsyncPullConsumer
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
