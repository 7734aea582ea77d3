"""A producer in which a refused message does not hold up the messages of other flows.

Some refusals concern only one *flow* of a topic (see `Pending.flow`). The refused messages, and the
later ones of their flow, then wait outside the send buffer. After a pause they return to its front,
so each flow stays in order.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Any, Final

from dledger.client.producer.accumulator import Flow, Pending, QueueBuffer, TopicAccumulator
from dledger.client.producer.batch_retries import count_attempt
from dledger.client.producer.producer import AsyncProducer
from dledger.client.producer.sender import Outcome
from dledger.client.retry import backoff_s
from dledger.client.tasks import TaskSet
from dledger.codes import Refusal
from dledger.errors import DLedgerError

_OF_A_FLOW: Final = frozenset({Refusal.BOUND_QUEUE_FULL, Refusal.TIMERS_FULL})


def _was_refused(item: Pending) -> bool:
    return item.error is not None and item.error.refusal in _OF_A_FLOW


@dataclass(slots=True)
class _Deferred:
    """The deferred messages of one topic, and the refusal of each of their flows."""

    items: list[Pending] = field(default_factory=list)
    errors: dict[Flow, DLedgerError | None] = field(default_factory=dict)
    refused_at: float = 0.0  # the last refusal, on the loop's clock


class DeferringProducer(AsyncProducer):
    """A producer whose callers await each send. Deferred messages do not count as in flight."""

    def __init__(self, group: str, **options: Any) -> None:
        """Take the arguments of `AsyncProducer`."""
        super().__init__(group, **options)
        self._sender.deferred_refusals = _OF_A_FLOW
        self._deferred: dict[str, _Deferred] = {}  # by topic
        # By topic, when a message that had been refused was last stored, since the last pause.
        self._recovered_at: dict[str, float] = {}
        self._pauses = TaskSet()

    async def wait_idle(self) -> None:
        """Wait until every accepted message has a result, including the deferred ones."""
        while self._in_flight or self._pauses.count:
            await self._pauses.drain(self.config.send_timeout_s)
            await super().wait_idle()

    def _forget_topics(self) -> None:
        super()._forget_topics()
        for name in self._recovered_at.keys() - self._topics.keys():
            del self._recovered_at[name]

    def _start(self, topic: TopicAccumulator, buffer: QueueBuffer, batch: list[Pending]) -> None:
        if deferred := self._deferred.get(topic.name):
            batch = self._defer_refused_flows(deferred, batch)
        elif recovered_at := self._recovered_at.get(topic.name):
            for item in filter(_was_refused, batch):  # see `extend_deadlines`
                item.deadline = max(item.deadline, recovered_at + self.config.send_timeout_s)
        if batch:
            super()._start(topic, buffer, batch)
            return
        buffer.busy = True
        topic.streams.discard(buffer)
        self._running_loop.call_soon(self._complete_batch, topic, buffer, Outcome())

    def _defer_refused_flows(self, deferred: _Deferred, batch: list[Pending]) -> list[Pending]:
        """Defer the messages of refused flows without a request, and return the others."""
        refused: list[Pending] = []
        others: list[Pending] = []
        for item in batch:
            if error := deferred.errors.get(item.flow):
                item.error = error
            if error and item.attempts and item.deadline <= self._now():
                self._running_loop.call_soon(self._fail_unsent, [item], error)
            else:
                (refused if error else others).append(item)
        count_attempt(refused, definite=True)
        deferred.items += refused
        # A release admits waiting messages, which would mark a starting queue as ready again.
        self._running_loop.call_soon(self._release, refused)
        return others

    def _complete_batch(
        self, topic: TopicAccumulator, buffer: QueueBuffer, outcome: Outcome
    ) -> None:
        if outcome.deferred:
            if topic.name not in self._deferred:
                self._deferred[topic.name] = _Deferred()
                self._pauses.spawn(self._pause(topic.name), f"deferred sends to {topic.name}")
            deferred = self._deferred[topic.name]
            deferred.items += outcome.deferred
            deferred.errors.update((item.flow, item.error) for item in outcome.deferred)
            deferred.refused_at = self._now()
            self._release(outcome.deferred)
        elif outcome.sent and _was_refused(outcome.done[0]):
            self._recovered_at[topic.name] = self._now()
        super()._complete_batch(topic, buffer, outcome)

    async def _pause(self, name: str) -> None:
        """Pause, then resume. The pause follows the last refusal, so that others get a turn."""
        deferred, now = self._deferred[name], self._now
        pause_s = backoff_s(deferred.items[0].attempts)
        latest = min(deferred.items[0].deadline, now() + self.config.send_timeout_s / 4)
        try:
            while (left_s := min(deferred.refused_at + pause_s, latest) - now()) > 0:  # noqa: ASYNC110
                await asyncio.sleep(left_s)
        finally:
            self._resume(self._topic(name), self._deferred.pop(name).items)

    def _resume(self, topic: TopicAccumulator, items: list[Pending]) -> None:
        self._recovered_at.pop(topic.name, None)
        self._in_flight += len(items)
        self._in_flight_bytes += sum(len(item.body) for item in items)
        self._idle.clear()
        topic.prepend(items)
        self._dispatch(topic)
