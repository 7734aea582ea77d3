"""The topics that have refused a consumer's outputs for a passing reason. No I/O.

An ack-and-send waits for such a topic until its timeout. If every call did, one full topic would
starve the inputs for all others, and their leases would end unused. After one wait has failed,
further calls therefore get a single attempt:

* An input without a lease stays in the consumer at no cost. It does not wait for that topic again
  until the topic has accepted an output.
* A leased input uses up a retry with each delivery, so the consumer must not race through its
  backlog. The inputs of each `receive` wait once, for any topic.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from dledger.model import MessageQueue


class BusyTopics:
    """The failed waits of one consumer."""

    def __init__(self) -> None:
        self._busy: set[tuple[str, str]] = set()  # (topic, broker group)
        self._failed_s = -math.inf  # the end of the latest failed wait

    def may_wait(self, queues: Iterable[MessageQueue], leased_s: float | None) -> bool:
        """Return whether a call may wait for these queues. `leased_s` is when its lease began."""
        if leased_s is not None:
            return leased_s >= self._failed_s
        return self._busy.isdisjoint(map(_key, queues))

    def record_failure(self, queues: Iterable[MessageQueue], now_s: float) -> None:
        """Record that a wait for at least one of the queues has failed."""
        self._busy.update(map(_key, queues))
        self._failed_s = now_s

    def record_success(self, queues: Iterable[MessageQueue]) -> None:
        """Record that all the queues have accepted an output."""
        self._busy.difference_update(map(_key, queues))


def _key(queue: MessageQueue) -> tuple[str, str]:
    return queue.topic, queue.broker_name
