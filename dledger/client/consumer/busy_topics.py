"""The topics that have refused a consumer's outputs with a transient error. No I/O.

An ack-and-send waits for such a topic until its timeout. If every call did, one full topic would
starve the inputs for all others, and their leases would end unused. After one wait has failed,
further calls for that topic therefore get a single attempt:

* An input without a lease stays in the consumer at no cost. It does not wait for that topic again
  until the topic has accepted an output.
* A leased input uses up a retry with each delivery, so the consumer must not race through its
  backlog. The inputs of each `receive` wait once in full. After that, other topics get a short
  wait, which suffices for a quota and leaves the leases time.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from dledger.model import MessageQueue

_SHORT_SHARE: Final = 0.1  # of the timeout
_REPEAT_S: Final = 0.25  # for a repeated call, so that a loop without pauses floods no broker


class BusyTopics:
    """The failed waits of one consumer."""

    def __init__(self, timeout_s: float) -> None:
        self._short_s = _SHORT_SHARE * timeout_s
        self._failed_s: dict[tuple[str, str], float] = {}  # by topic and broker group
        self._latest_s = -math.inf  # the end of the latest failed wait

    def patience_s(
        self, queues: Iterable[MessageQueue], leased_s: float | None, *, is_repeated: bool
    ) -> float:
        """Return how long a call may wait for these queues. `leased_s` is when its lease began."""
        since_s = -math.inf if leased_s is None else leased_s
        if any(self._failed_s.get(_key(queue), -math.inf) > since_s for queue in queues):
            return min(_REPEAT_S, self._short_s) if is_repeated else 0.0
        return self._short_s if leased_s is not None and self._latest_s > leased_s else math.inf

    def record_failure(
        self, queues: Iterable[MessageQueue], now_s: float, patience_s: float
    ) -> None:
        """Record a failed call, unless it was a single attempt at a topic known to be busy."""
        if patience_s >= self._short_s:
            self._failed_s.update(dict.fromkeys(map(_key, queues), now_s))
            self._latest_s = now_s

    def record_success(self, queues: Iterable[MessageQueue]) -> None:
        """Record that all the queues have accepted an output."""
        for queue in queues if self._failed_s else ():
            self._failed_s.pop(_key(queue), None)


def _key(queue: MessageQueue) -> tuple[str, str]:
    return queue.topic, queue.broker_name
