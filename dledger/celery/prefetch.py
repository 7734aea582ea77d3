"""The prefetch buffer that the queues of a channel share.

The client's thread fills the buffer, and kombu's thread delivers from it whenever the worker's
prefetch count allows. Wake-ups between the two threads are coalesced.

Fetching one message costs the broker about as much as fetching many. For a worker with short tasks,
the buffer therefore reads ahead of the prefetch count, by about `AHEAD_S` of work. It does not read
ahead for a worker with long tasks, since other workers may be idle.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple, Protocol

from dledger.celery.cluster_client import Link
from dledger.celery.fetcher import Turns
from dledger.celery.inbox import Arrivals
from dledger.client.consumer.lease_renewal import Ending, Held, Holds
from dledger.errors import ClientClosedError, DLedgerError

AHEAD_MAX: Final = 128
AHEAD_S: Final = 0.25  # seconds of work to read ahead
_WINDOW_S: Final = 0.2  # for measuring the rate; longer than filling an idle pool takes


class Pace:
    """The read-ahead size, derived from the worker's recent completion rate. No I/O."""

    def __init__(self) -> None:
        self.ahead = 0  # messages
        self._since_s = 0.0
        self._done = 0

    def look(self, now_s: float, done: int) -> int:
        """Return the number of messages to read ahead, given the total completed so far."""
        elapsed_s = now_s - self._since_s
        if elapsed_s >= _WINDOW_S:
            rate = (done - self._done) / elapsed_s
            self.restart(now_s, done)
            self.ahead = min(AHEAD_MAX, int(rate * AHEAD_S))
        return self.ahead

    def restart(self, now_s: float, done: int) -> None:
        """Stop reading ahead until a new rate has been measured."""
        self.ahead, self._since_s, self._done = 0, now_s, done


# The buffer size if the worker sets no prefetch count.
UNLIMITED: Final = 128
# The minimum interval between batches of acknowledgements.
GATHER_S: Final = 0.02
# Read-ahead messages are requeued if the worker takes none for `STALL_TIMEOUT_S`. A message with
# `REQUEUES_MAX` redeliveries stays, since each one counts towards its delivery limit.
PATIENCE_S: Final = 1.0
RETURNS_MAX: Final = 3


class Recipient(Protocol):
    """A receiver of messages on kombu's thread, such as a `SharedQueue`."""

    def hand_over(self, payload: dict[str, Any], held: Held) -> None:
        """Deliver one message."""
        ...


class Arrived(NamedTuple):
    """A message in the prefetch buffer."""

    recipient: Recipient
    payload: dict[str, Any]
    held: Held


class Supply:
    """The prefetch buffer and pending acknowledgements of one channel.

    Args:
        inbox: Runs callbacks on kombu's thread.
        allowed: Returns how many more messages the worker accepts, or `None` for no limit.
        failed: Called on the event loop with a permanent error.
        now: A thread-safe monotonic clock, in seconds.
    """

    def __init__(
        self,
        link: Link,
        arrivals: Arrivals,
        *,
        lease_s: float,
        allowed: Callable[[], int | None],
        failed: Callable[[DLedgerError], None],
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self.link = link
        self.lease_s = lease_s
        self.failed = failed
        self.holds = Holds(lease_s)
        self.turns = Turns(self)
        self._arrivals = arrivals
        self._allowed = allowed
        self._now = now
        self._numbers = itertools.count(1)
        self._line: deque[Arrived] = deque()
        self._is_called = False  # delivery is scheduled or running on kombu's thread
        self._handed = 0
        self._pace = Pace()
        self.reads_ahead = True  # off if a few requeues would dead-letter a task
        self._done = 0
        self._endings: deque[tuple[Held, Ending]] = deque()
        self._is_telling = False  # a flush is scheduled on the event loop
        self._told_s = 0.0
        self._watching: asyncio.Task[None] | None = None

    def next_tag(self) -> str:
        """Return a delivery tag that is unique within the channel."""
        return str(next(self._numbers))

    # --- fetching -------------------------------------------------------------------------------

    def left(self) -> int:
        """Return how many messages may be fetched; 0 until a worthwhile batch fits."""
        allowed = self._allowed()
        if allowed is None:
            return UNLIMITED - len(self._line)
        ahead = self._pace.look(self._now(), self._done) if self.reads_ahead else 0
        left = allowed + ahead - len(self._line)
        return left if left > ahead // 2 else 0

    def put(self, arrived: list[Arrived]) -> None:
        """Add messages to the buffer. Call on the event loop."""
        self._line.extend(arrived)
        self._call()
        if self._watching is None and self._line:
            self._watching = asyncio.get_running_loop().create_task(
                self._watch(), name="celery-line"
            )

    async def _watch(self) -> None:
        """Requeue the read-ahead messages if the worker stalls."""
        handed = -1
        while self._line:
            if handed == self._handed:
                await self._give_back()
            handed = self._handed
            await asyncio.sleep(PATIENCE_S)
        self._watching = None

    async def _give_back(self) -> None:
        allowed = self._allowed()
        if allowed is None:
            return
        async with self.turns.taking:  # keeps later messages from being fetched first
            self._pace.restart(self._now(), self._done)
            kept: list[Arrived] = []
            returned: list[Arrived] = []
            for _ in range(len(self._line) - allowed):
                try:
                    arrived = self._line.pop()
                except IndexError:
                    break
                is_old = arrived.held.message.reconsume_times >= RETURNS_MAX
                (kept if is_old else returned).append(arrived)
            self._line.extend(reversed(kept))
            self._call()
            for arrived in reversed(returned):
                self.holds.end(arrived.held, Ending.AGAIN)
            for arrived in returned:
                await arrived.held.ended.wait()
        self.turns.changed()

    # --- delivering -----------------------------------------------------------------------------

    def _call(self) -> None:
        """Wake kombu's thread to process the prefetch buffer. Thread-safe."""
        if self._line and not self._is_called and self._allowed() != 0:
            self._is_called = True
            self._arrivals.put(self._hand_over)

    def _hand_over(self) -> bool:
        """Deliver as many messages as the worker accepts; return whether there were any."""
        before = self._handed
        try:
            # Deliver only the messages buffered now: with the `solo` pool this call runs the tasks,
            # and the worker has other work too.
            for _ in range(len(self._line)):
                if self._allowed() == 0:
                    break
                try:
                    arrived = self._line.popleft()
                except IndexError:
                    break
                self._handed += 1
                arrived.recipient.hand_over(arrived.payload, arrived.held)
        finally:
            self._is_called = False
            self._call()  # another thread may have just freed capacity
            if self.turns.is_waiting and not (self._is_telling and self._line) and self.left() > 0:
                self.link.call_soon(self.turns.changed)  # otherwise the next flush does
        return self._handed > before

    def withdraw(self, recipient: Recipient) -> None:
        """Requeue a recipient's buffered messages. Call on kombu's thread after fetching stops."""
        for _ in range(len(self._line)):
            try:
                arrived = self._line.popleft()
            except IndexError:
                break
            if arrived.recipient is recipient:
                self.end(arrived.held, Ending.AGAIN)
            else:
                self._line.append(arrived)

    def changed(self) -> None:
        """Resume delivering and fetching after a change in capacity. Thread-safe."""
        self._call()
        self.link.call_soon(self.turns.changed)

    # --- acknowledging --------------------------------------------------------------------------

    def end(self, held: Held, ending: Ending) -> None:
        """Acknowledge, requeue or dead-letter a message in the background. Thread-safe."""
        self._done += 1
        self._endings.append((held, ending))
        self._call()
        if ending is not Ending.DONE:
            self.link.call_soon(self.tell)
        elif not self._is_telling:
            self._is_telling = True
            try:
                self.link.call_soon(self._tell_soon)
            except ClientClosedError:
                self._is_telling = False
                raise

    def _tell_soon(self) -> None:
        loop = asyncio.get_running_loop()
        wait_s = self._told_s + GATHER_S - loop.time()
        if wait_s > 0:
            loop.call_later(wait_s, self.tell)
        else:
            self.tell()

    def tell(self) -> None:
        """Send the pending dispositions to the brokers. Call on the event loop."""
        self._is_telling = False
        self._told_s = asyncio.get_running_loop().time()
        processed = []
        while self._endings:
            held, ending = self._endings.popleft()
            if ending is Ending.DONE:
                processed.append(held)
            else:
                self.holds.end(held, ending)
        self.holds.end_processed(processed)
        self.turns.changed()

    async def close(self, timeout_s: float) -> None:
        """Send the pending dispositions and requeue all other messages. Call on the event loop."""
        self.tell()
        if self._watching is not None:
            self._watching.cancel()
            self._watching = None
        await self.holds.close(timeout_s)
