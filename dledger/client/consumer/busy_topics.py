"""The topics that have refused a consumer's outputs with a transient error. No I/O.

An ack-and-send waits for such a topic until its timeout. If every call did, one full topic would
starve the inputs for all others, and their leases would end unused. After one wait has failed,
further calls for that topic therefore get a single attempt, until it has accepted an output. A
refused input uses up no retry, so it can be attempted any number of times.

Single attempts can lose each free place in a topic to a producer that waits. One call at a time
therefore waits again at intervals. With a lease it waits briefly, since other leases could end.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterable
from typing import Final

from dledger.model import MessageQueue

_LONG_SHARE: Final = 0.1  # of the timeout: the shortest wait that marks a topic as busy
_REST_FACTOR: Final = 6.0  # times the length of a wait: the time until the next
_DELAY_SHARE: Final = 0.5  # of the time for which a topic has been busy
_DELAY_MAX_S: Final = 300.0
_REPEAT_S: Final = 0.25  # for a repeated call, so that a loop without pauses floods no broker
_UNROUTED: Final = ""  # in place of a broker group


class BusyTopics:
    """The failed waits of one consumer."""

    def __init__(self, timeout_s: float) -> None:
        self._long_s = _LONG_SHARE * timeout_s
        self._rest_s = _REST_FACTOR * timeout_s
        self._since_s: dict[tuple[str, str], float] = {}  # by topic and broker group
        self._next_wait_s = -math.inf

    def take_patience_s(
        self, queues: Iterable[MessageQueue], now_s: float, *, is_leased: bool, is_repeated: bool
    ) -> float:
        """Return how long a call that starts now may wait for these queues."""
        if self._since_s.keys().isdisjoint(map(_key, queues)):
            return math.inf
        if now_s >= self._next_wait_s:
            self._next_wait_s = now_s + (_REST_FACTOR * self._long_s if is_leased else self._rest_s)
            return self._long_s if is_leased else math.inf
        return min(_REPEAT_S, self._long_s) if is_repeated else 0.0

    def redelivery_delay_s(self, topics: Container[str], now_s: float) -> float:
        """Return a delay for a leased input, which grows while its topics stay busy.

        A broker delivers due inputs before new ones, so refused inputs could take all the time.
        """
        since_s = (at for (topic, _), at in self._since_s.items() if topic in topics)
        return min(_DELAY_SHARE * (now_s - min(since_s, default=now_s)), _DELAY_MAX_S)

    def record_failure(self, queues: Iterable[MessageQueue], began_s: float, now_s: float) -> None:
        """Record a failed wait, including one that a cancellation or a lost lease has ended."""
        if now_s - began_s > self._long_s:
            self._since_s = dict.fromkeys(map(_key, queues), now_s) | self._since_s
            self._next_wait_s = now_s + self._rest_s

    def record_route(self, topic: str, now_s: float, *, is_missing: bool) -> None:
        """Record the lookup of a topic's route, which fails while its broker group is down."""
        if is_missing:
            self._since_s.setdefault((topic, _UNROUTED), now_s)
        else:
            self._since_s.pop((topic, _UNROUTED), None)

    def record_success(self, queues: Iterable[MessageQueue]) -> None:
        """Record that all the queues have accepted an output."""
        for queue in queues if self._since_s else ():
            self._since_s.pop(_key(queue), None)


def _key(queue: MessageQueue) -> tuple[str, str]:
    return queue.topic, queue.broker_name
