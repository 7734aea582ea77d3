"""The topics that have refused a consumer's outputs because they were busy or full. No I/O.

An ack-and-send waits for such a topic until its timeout. If every call did, one full topic would
starve the inputs for all others, and their leases would end unused. After one wait has failed, the
inputs that the consumer holds at that time therefore get a single attempt.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from dledger.model import MessageQueue


class BusyTopics:
    """The time of each topic's latest refusal, until it accepts an output again."""

    def __init__(self) -> None:
        self._refused_s: dict[tuple[str, str], float] = {}  # by topic and broker group

    def may_wait(self, queues: Iterable[MessageQueue], received_s: float) -> bool:
        """Return whether an input was received after the latest refusal of all these queues."""
        refused_s = (self._refused_s.get(_key(queue), -math.inf) for queue in queues)
        return received_s >= max(refused_s, default=-math.inf)

    def record_refusal(self, queues: Iterable[MessageQueue], now_s: float) -> None:
        """Record that at least one of the queues has refused an output."""
        self._refused_s.update(dict.fromkeys(map(_key, queues), now_s))

    def record_success(self, queues: Iterable[MessageQueue]) -> None:
        """Record that all the queues have accepted an output."""
        for queue in queues if self._refused_s else ():
            self._refused_s.pop(_key(queue), None)


def _key(queue: MessageQueue) -> tuple[str, str]:
    return queue.topic, queue.broker_name
