"""What a channel has taken from its queues, and may still take; its queues share this.

Messages wait in a line between the client's thread, which fills it, and kombu's, which hands them
over as soon as the worker may have another one. What both would tell each other for each message is
said once for many.

How far to read ahead of a worker. Pure.

Taking one message from the brokers costs them as much as taking many. Therefore a worker whose
tasks take milliseconds gets more at once than it may have, by as much as it does in a moment. One
whose tasks take long gets nothing ahead: others may be idle.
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
AHEAD_S: Final = 0.25  # so much work is read ahead
_WINDOW_S: Final = 0.2  # over which the pace is measured: more than it takes to fill an idle pool


class Pace:
    """What a worker has done of late."""

    def __init__(self) -> None:
        """Knows of nothing."""
        self.ahead = 0  # messages
        self._since_s = 0.0
        self._done = 0

    def look(self, now_s: float, done: int) -> int:
        """Returns how many messages to read ahead; `done`: how many are done by now, ever."""
        elapsed_s = now_s - self._since_s
        if elapsed_s >= _WINDOW_S:
            rate = (done - self._done) / elapsed_s
            self.restart(now_s, done)
            self.ahead = min(AHEAD_MAX, int(rate * AHEAD_S))
        return self.ahead

    def restart(self, now_s: float, done: int) -> None:
        """Reads nothing ahead until it is clear how quickly the worker goes on."""
        self.ahead, self._since_s, self._done = 0, now_s, done


# How many messages wait here at most, where the worker sets no limit.
UNLIMITED: Final = 128
# After a first acknowledgement the next ones are gathered for so long.
GATHER_S: Final = 0.02
# What was read ahead goes back if the worker takes nothing for so long; a message that has come
# again so often stays, since each time counts as a delivery.
PATIENCE_S: Final = 1.0
RETURNS_MAX: Final = 3


class Recipient(Protocol):
    """Gets messages on kombu's thread; a queue is one."""

    def hand_over(self, payload: dict[str, Any], held: Held) -> None:
        """Takes one."""
        ...


class Arrived(NamedTuple):
    """A message that waits in the line."""

    recipient: Recipient
    payload: dict[str, Any]
    held: Held


class Supply:
    """The line of one channel."""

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
        """Begins with nothing.

        Args:
            link: The way to the cluster.
            arrivals: Where kombu's thread is called.
            lease_s: For how long messages are out at a time.
            allowed: Returns how many more the worker may have; None: no limit.
            failed: Is told on the loop of what will not pass by itself.
            now: The time in seconds, as any thread sees it.
        """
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
        self._is_called = False  # kombu's thread looks at the line, or will
        self._handed = 0
        self._pace = Pace()
        self.reads_ahead = True  # not where going back a few times makes a dead letter
        self._done = 0
        self._endings: deque[tuple[Held, Ending]] = deque()
        self._is_telling = False  # the client's thread looks at the endings, or will
        self._told_s = 0.0
        self._watching: asyncio.Task[None] | None = None

    def next_tag(self) -> str:
        """Returns a delivery tag that no other message of the channel has."""
        return str(next(self._numbers))

    # --- taking ---------------------------------------------------------------------------------

    def left(self) -> int:
        """Returns how many messages may be taken now; none if it is better to wait for more."""
        allowed = self._allowed()
        if allowed is None:
            return UNLIMITED - len(self._line)
        ahead = self._pace.look(self._now(), self._done) if self.reads_ahead else 0
        left = allowed + ahead - len(self._line)
        return left if left > ahead // 2 else 0

    def put(self, arrived: list[Arrived]) -> None:
        """Adds messages to the line. Loop only."""
        self._line.extend(arrived)
        self._call()
        if self._watching is None and self._line:
            self._watching = asyncio.get_running_loop().create_task(
                self._watch(), name="celery-line"
            )

    async def _watch(self) -> None:
        """Gives back what was read ahead of a worker that has become slow."""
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
        async with self.turns.taking:  # nothing that was sent later is taken before it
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

    # --- handing over ---------------------------------------------------------------------------

    def _call(self) -> None:
        """Has kombu's thread look at the line. Any thread."""
        if self._line and not self._is_called and self._allowed() != 0:
            self._is_called = True
            self._arrivals.put(self._hand_over)

    def _hand_over(self) -> bool:
        """Hands over what the worker may have; returns whether that was anything."""
        before = self._handed
        try:
            # No more than are here now: in the pool `solo` this runs the tasks, and the worker has
            # more to do than that.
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
            self._call()  # another thread may have made room just now
            if self.turns.is_waiting and not (self._is_telling and self._line) and self.left() > 0:
                self.link.call_soon(self.turns.changed)  # else it hears of that with the endings
        return self._handed > before

    def withdraw(self, recipient: Recipient) -> None:
        """Gives back what waits for a recipient. Kombu's thread, after the last was put."""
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
        """Looks again whether there is room. Any thread."""
        self._call()
        self.link.call_soon(self.turns.changed)

    # --- settling -------------------------------------------------------------------------------

    def end(self, held: Held, ending: Ending) -> None:
        """Settles a message without waiting for it. Any thread."""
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
        """Tells the brokers of what has ended. Loop only."""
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
        """Gives back what has not ended, once the brokers know the rest. Loop only."""
        self.tell()
        if self._watching is not None:
            self._watching.cancel()
            self._watching = None
        await self.holds.close(timeout_s)
