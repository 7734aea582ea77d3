"""Ordered consumption: locks at the brokers, and one message of a queue in hand at a time.

Three things keep a queue's order. A member reads a queue only while it holds its lock, which the
brokers give to one member at a time. It considers its own lock dead some time before the
brokers would give it to another. And it hands out a message only when the one before it is
processed: a message whose handler failed comes again before anything behind it.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol, TypeVar

from dledger.client.cluster.session import ClientSession
from dledger.client.consumer.process_queue import ProcessQueue
from dledger.codes import RequestCode
from dledger.errors import DLedgerError
from dledger.model import MessageQueue
from dledger.remoting.bodies import LockBatchBody, decode_locked_queues, encode_lock_batch
from dledger.runtime.lifecycle import start_task

logger = logging.getLogger(__name__)

_UNLOCK_S = 3.0


class Handed(Protocol):
    """A delivery, as far as order is concerned."""

    @property
    def window(self) -> ProcessQueue:
        """The window of the message's queue."""
        ...


D = TypeVar("D", bound=Handed)


class QueueLocks:
    """One member's locks. `is_held` from any thread, the rest on the loop.

    An attempt to unlock that got no answer may arrive at any later time, and free a queue that the
    member has locked again. So it locks such a queue under a new name, which that attempt misses.
    """

    def __init__(
        self,
        session: ClientSession,
        group: str,
        *,
        valid_s: float,
        now_s: Callable[[], float],
    ) -> None:
        """Holds nothing yet.

        Args:
            session: The client's ties to the cluster.
            group: The consumer group.
            valid_s: How long a lock counts after its renewal was asked for.
            now_s: Monotonic time.
        """
        self._session = session
        self._group = group
        self._valid_s = valid_s
        self._now_s = now_s
        self._until: dict[MessageQueue, float] = {}
        self._in_doubt: set[MessageQueue] = set()  # such an attempt may be on its way
        self._renamed: Counter[MessageQueue] = Counter()
        # By broker group: a renewal that is under way must not come after the unlocking.
        self._turns: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    def is_held(self, queue: MessageQueue) -> bool:
        """Whether the lock on a queue still counts."""
        return self._until.get(queue, 0.0) > self._now_s()

    @property
    def queues(self) -> list[MessageQueue]:
        """Those locked and not given back, also if they are not read any more."""
        return list(self._until)

    async def lock(self, queues: Iterable[MessageQueue]) -> set[MessageQueue]:
        """Asks for locks, or renews them.

        Returns:
            The queues locked now. Those of brokers that could not be asked are not among them, but
            what was held before still counts for the rest of its time.
        """
        granted = await asyncio.gather(
            *(start_task(self._lock(name, wanted)) for name, wanted in _by_broker(queues).items())
        )
        return set().union(*granted)

    async def _lock(self, name: str, wanted: list[MessageQueue]) -> set[MessageQueue]:
        held: set[MessageQueue] = set()
        async with self._turns[name]:
            doubted = self._in_doubt.intersection(wanted)
            try:
                for owner, queues in _grouped(doubted, self._owner).items():
                    await self._give_back(name, owner, queues)  # or it would stand in our own way
                    self._in_doubt.difference_update(queues)
                    self._renamed.update(queues)
                for owner, queues in _grouped(wanted, self._owner).items():
                    held |= await self._take(name, owner, queues)
            except DLedgerError as error:
                logger.info("queues not locked broker=%s error=%s", name, error)
        return held

    async def _take(self, name: str, owner: str, wanted: list[MessageQueue]) -> set[MessageQueue]:
        # From before it was asked: the broker reckons from when it answered, or later.
        asked_s = self._now_s()
        response = await self._session.call_leader(
            name, RequestCode.LOCK_BATCH_MQ, None, self._body(owner, wanted)
        )
        held = set(decode_locked_queues(response.body)).intersection(wanted)
        for queue in wanted:
            if queue in held:
                self._until[queue] = asked_s + self._valid_s
            else:
                self._until.pop(queue, None)
        return held

    async def unlock(self, queues: Iterable[MessageQueue]) -> None:
        """Gives locks back; where that fails they expire by themselves."""
        await asyncio.gather(
            *(
                start_task(self._unlock(name, given_up))
                for name, given_up in _by_broker(queues).items()
            )
        )

    async def _unlock(self, name: str, given_up: list[MessageQueue]) -> None:
        async with self._turns[name]:
            for queue in given_up:
                self._until.pop(queue, None)
            try:
                for owner, queues in _grouped(given_up, self._owner).items():
                    await self._give_back(name, owner, queues)
            except DLedgerError as error:
                logger.info("queues not unlocked broker=%s error=%s", name, error)

    async def _give_back(self, name: str, owner: str, queues: list[MessageQueue]) -> None:
        await self._session.call_leader(
            name,
            RequestCode.UNLOCK_BATCH_MQ,
            None,
            self._body(owner, queues),
            timeout_s=_UNLOCK_S,
            on_doubt=lambda: self._in_doubt.update(queues),
        )

    def _owner(self, queue: MessageQueue) -> str:
        """Returns the name under which a queue is locked."""
        client_id, number = self._session.client_id, self._renamed[queue]
        return f"{client_id}#{number}" if number else client_id

    def _body(self, owner: str, queues: list[MessageQueue]) -> bytes:
        return encode_lock_batch(
            LockBatchBody(consumer_group=self._group, client_id=owner, queues=queues)
        )


class OrderedLine(dict[ProcessQueue, deque[D]]):
    """What waits behind the message in hand, by window. Any thread.

    Invariant: of one window at most one delivery is outside: ready to be taken, in hand, or waiting
    to come again.
    """

    def __init__(self, is_held: Callable[[MessageQueue], bool]) -> None:
        super().__init__()
        self._is_held = is_held
        self._lock = threading.Lock()
        self._outside: set[ProcessQueue] = set()
        self._in_hand: dict[MessageQueue, D] = {}

    def offer(self, window: ProcessQueue, deliveries: list[D]) -> D | None:
        """Puts messages in line; returns the one that can be taken at once, if any."""
        with self._lock:
            waiting = self.setdefault(window, deque())
            waiting.extend(deliveries)
            return self._next(window)

    def take(self, delivery: D) -> bool:
        """Hands a delivery out; `False`, and its window dropped, if its lock has died."""
        with self._lock:
            window = delivery.window
            if window.dropped or not self._is_held(window.queue):
                window.dropped = True
                return False
            self._in_hand[window.queue] = delivery
            return True

    def finish(self, delivery: D) -> D | None:
        """Notes that a delivery is processed; returns the next one to be taken."""
        with self._lock:
            self._leave_hand(delivery)
            window = delivery.window
            self._outside.discard(window)
            return self._next(window)

    def fail(self, delivery: D) -> None:
        """Notes that processing failed: the delivery stays in front, out of everybody's hands."""
        with self._lock:
            self._leave_hand(delivery)

    def take_behind(self, delivery: D, count_max: int) -> list[D]:
        """Returns what waits behind a delivery in hand, to be processed together with it."""
        with self._lock:
            waiting = self.get(delivery.window)
            if not waiting or delivery.window.dropped:
                return []
            return [waiting.popleft() for _ in range(min(count_max, len(waiting)))]

    def put_behind(self, deliveries: Sequence[D]) -> None:
        """Puts back what was taken so: it waits in front of its line again."""
        with self._lock:
            waiting = self.get(deliveries[0].window) if deliveries else None
            if waiting is not None:
                waiting.extendleft(reversed(deliveries))

    def pass_on(self, delivery: D, following: D) -> None:
        """Notes that a delivery is processed, and the one behind it in hand as well."""
        with self._lock:
            if self._in_hand.get(delivery.window.queue) is delivery:
                self._in_hand[delivery.window.queue] = following

    def forget(self, window: ProcessQueue) -> None:
        """Drops what waits of a window. What is in hand stays in hand."""
        with self._lock:
            self.pop(window, None)
            self._outside.discard(window)

    def is_in_hand(self, queue: MessageQueue) -> bool:
        """Whether a message of the queue is being processed, of whatever window."""
        return queue in self._in_hand

    def _leave_hand(self, delivery: D) -> None:
        queue = delivery.window.queue
        if self._in_hand.get(queue) is delivery:
            del self._in_hand[queue]

    def _next(self, window: ProcessQueue) -> D | None:
        waiting = self.get(window)
        if not waiting or window in self._outside or window.dropped:
            return None
        self._outside.add(window)
        return waiting.popleft()


class LockKeeper:
    """Renews locks until cancelled, and says which windows have lost theirs."""

    def __init__(
        self,
        locks: QueueLocks,
        windows: Callable[[], list[ProcessQueue]],
        lost: Callable[[ProcessQueue], None],
        *,
        renew_s: float,
    ) -> None:
        self._locks = locks
        self._windows = windows
        self._lost = lost
        self._renew_s = renew_s

    async def run(self) -> None:
        """Renews at its interval, and sooner where a renewal failed."""
        pause_s = self._renew_s
        while True:
            await asyncio.sleep(pause_s)
            held = [window for window in self._windows() if not window.dropped]
            granted = await self._locks.lock([window.queue for window in held])
            for window in self._windows():
                if window.dropped or not self._locks.is_held(window.queue):
                    logger.warning("lock lost queue=%s", window.queue)
                    self._lost(window)
            missing = any(window.queue not in granted for window in held)
            pause_s = self._renew_s / 20 if missing else self._renew_s


def _by_broker(queues: Iterable[MessageQueue]) -> dict[str, list[MessageQueue]]:
    return _grouped(queues, lambda queue: queue.broker_name)


def _grouped(
    queues: Iterable[MessageQueue], key: Callable[[MessageQueue], str]
) -> dict[str, list[MessageQueue]]:
    groups: dict[str, list[MessageQueue]] = {}
    for queue in sorted(queues):
        groups.setdefault(key(queue), []).append(queue)
    return groups
