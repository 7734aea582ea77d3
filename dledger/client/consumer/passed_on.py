"""The leased messages that a handler or loop has passed on to other threads or tasks."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from typing import Final

from dledger.client.consumer.lease_outcomes import LeasedDelivery, LeaseOutcomes

logger = logging.getLogger(__name__)

OVERDUE_S: Final = 300.0
_CHECK_S: Final = 1.0
_GRACE_S: Final = 5.0  # for a queued message to begin its block, while the consumer closes


class PassedOn:
    """A bounded set of deliveries that await `ack` or the end of a block. Use on the event loop.

    Their leases are renewed for as long as that takes.

    Attributes:
        full_until_s: The loop time at which `wait_for_room` last found room after a wait.
    """

    def __init__(self, outcomes: LeaseOutcomes, count_max: int) -> None:
        self.full_until_s = -math.inf
        self._outcomes = outcomes
        self._count_max = count_max
        self._due_s: dict[LeasedDelivery, float] = {}  # when to warn about each
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_full(self) -> bool:
        """Whether the consumer must lease no more messages."""
        return bool(self._due_s) and self._prune() >= self._count_max

    def add(self, delivery: LeasedDelivery) -> None:
        """Count a delivery until it has an outcome."""
        if self._outcomes.is_open(delivery):
            loop = asyncio.get_running_loop()
            self._due_s.setdefault(delivery, loop.time() + OVERDUE_S)
            self._timer = self._timer or loop.call_later(_CHECK_S, self._check)

    async def wait_for_room(self) -> int:
        """Wait until the set is not full, and return how many more deliveries it can take."""
        if self._due_s:
            await asyncio.sleep(0)  # a worker that is waiting may have just scheduled `add`
        while self.is_full:
            self._outcomes.ended.clear()
            await self._outcomes.ended.wait()
            self.full_until_s = asyncio.get_running_loop().time()
        return self._count_max - len(self._due_s)

    async def drain(self, is_working: Callable[[], bool]) -> None:
        """Wait for the outcomes, for as long as they arrive or the application is working."""
        await asyncio.sleep(0)  # as in `wait_for_room`
        while self._prune():
            self._outcomes.ended.clear()
            was_working = is_working()
            try:
                await asyncio.wait_for(self._outcomes.ended.wait(), _GRACE_S)
            except TimeoutError:
                if not (was_working or is_working()):
                    return

    def release_unclaimed(self) -> None:
        """Give back the messages whose blocks have not begun."""
        for delivery in list(self._due_s):
            if delivery.state.number in self._outcomes.pending:
                self._outcomes.release(delivery)

    def close(self) -> None:
        """Stop the periodic check."""
        self._due_s.clear()
        if self._timer is not None:
            self._timer.cancel()

    def _prune(self) -> int:
        is_open = self._outcomes.is_open
        self._due_s = {each: due_s for each, due_s in self._due_s.items() if is_open(each)}
        return len(self._due_s)

    def _check(self) -> None:
        """Retry the messages whose `ack_and_send` has failed, and report forgotten ones."""
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(_CHECK_S, self._check) if self._prune() else None
        unclaimed = [each for each in self._due_s if each.state.number in self._outcomes.pending]
        for delivery in unclaimed:
            if delivery.state.awaits_outputs and not delivery.state.is_sending:
                self._outcomes.end(delivery, None)
        if overdue := [each for each in unclaimed if self._due_s[each] <= loop.time()]:
            logger.warning(
                "messages are waiting for `with message:` or ack(): group=%s count=%d oldest_id=%s",
                self._outcomes.group,
                len(overdue),
                overdue[0].lease.message.message_id,
            )
            self._due_s.update(dict.fromkeys(unclaimed, loop.time() + OVERDUE_S))
