"""The wake-ups of consumers that wait with NOTIFICATION, and have yet to pop. Leader only.

A notification leases nothing. If all were answered for each message, all but one of the pops that
follow would be in vain. A consumer group therefore has at most one open wake-up for each available
message. Its next pop closes the oldest. If none comes in time, because the consumer is busy or has
died, all its other consumers are woken. This decides only who asks first, never who gets a message.

The consumer is chosen at random: the one that has waited longest is the same in all broker groups.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from random import Random
from typing import Final

from broker.filters.group_filter import Filter, normal_filter
from broker.pop.request_state import PopRequest
from broker.pull.long_polls import LongPolls

TIMEOUT_S: Final = 0.05

type _Key = tuple[str, int, Filter]  # the consumer group, the topic ID and the filter


class WakeUps:
    """The open wake-ups of all consumer groups.

    Args:
        polls: The waiting pops and notifications.
        serve: Serves a notification regardless of the open wake-ups.
        random: Chooses the consumers.
    """

    def __init__(
        self, polls: LongPolls[PopRequest], serve: Callable[[PopRequest], None], random: Random
    ) -> None:
        self._polls = polls
        self._serve = serve
        self._random = random
        self._open: dict[_Key, deque[PopRequest]] = {}

    def demand(self, woken: PopRequest) -> int:
        """Return the number of messages for which all notifications like this one are answered."""
        return len(self._open.get(_key(woken), ())) + len(self._rivals(woken)) + 1

    def choose(self, woken: PopRequest, message_count: int) -> list[PopRequest]:
        """Return the notifications like this one that are to be answered, and open wake-ups."""
        key, candidates = _key(woken), [woken, *self._rivals(woken)]
        count = message_count - len(self._open.get(key, ()))
        if count >= len(candidates):
            return candidates
        chosen = self._random.sample(candidates, max(count, 0))
        for each in chosen:
            self._open.setdefault(key, deque()).append(each)
            asyncio.get_running_loop().call_later(TIMEOUT_S, self._expire, each)
        return chosen

    def close(self, pop: PopRequest) -> None:
        """Close the oldest wake-up that a pop may be due to."""
        if self._open and (wake_ups := self._open.get(key := _key(pop))):
            wake_ups.popleft()
            if not wake_ups:
                del self._open[key]

    def _rivals(self, notification: PopRequest) -> list[PopRequest]:
        waiting = self._polls.table.waiting(notification.scope, notification.source)
        return [each for each in waiting if each.signature == notification.signature]

    def _expire(self, notification: PopRequest) -> None:
        if notification in self._open.get(key := _key(notification), ()):
            del self._open[key]
            for each in self._rivals(notification):
                self._polls.end(each, self._serve)
        self._polls.wake_all(notification.scope)  # a pop may have failed, and left its message


def _key(request: PopRequest) -> _Key:
    return request.group, request.topic.topic_id, normal_filter(*request.filter)
