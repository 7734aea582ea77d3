"""The topics that have refused a consumer's outputs with a transient error. No I/O.

An ack-and-send waits for such a topic until its timeout. If every call did, one full topic would
starve the inputs for all others, and their leases would end unused. After one wait has failed,
further calls for that topic therefore get a single attempt, until it has accepted an output. A
refused input uses up no retry, so it can be attempted any number of times.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from dledger.model import MessageQueue

_LONG_SHARE: Final = 0.1  # of the timeout
_REPEAT_S: Final = 0.25  # for a repeated call, so that a loop without pauses floods no broker


class BusyTopics:
    """The failed waits of one consumer."""

    def __init__(self, timeout_s: float) -> None:
        self._long_s = _LONG_SHARE * timeout_s
        self._busy: set[tuple[str, str]] = set()  # topic and broker group

    def patience_s(self, queues: Iterable[MessageQueue], *, is_repeated: bool) -> float:
        """Return how long a call may wait for these queues."""
        if self._busy.isdisjoint(map(_key, queues)):
            return math.inf
        return min(_REPEAT_S, self._long_s) if is_repeated else 0.0

    def record_failure(self, queues: Iterable[MessageQueue]) -> None:
        """Record a call that has waited in vain until its timeout."""
        self._busy.update(map(_key, queues))

    def record_cancellation(self, queues: Iterable[MessageQueue], waited_s: float) -> None:
        """Record a cancelled call. After a long wait, the caller's own deadline has ended it."""
        if waited_s > max(self._long_s, _REPEAT_S):
            self.record_failure(queues)

    def record_success(self, queues: Iterable[MessageQueue]) -> None:
        """Record that all the queues have accepted an output."""
        if self._busy:
            self._busy.difference_update(map(_key, queues))


def _key(queue: MessageQueue) -> tuple[str, str]:
    return queue.topic, queue.broker_name
