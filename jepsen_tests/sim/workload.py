"""Base class and helpers for the optional workloads of the broker layer."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from random import Random
from typing import Any

from dledger.model import MessageQueue
from jepsen_tests.history import Send, queue_name
from jepsen_tests.sim.broker_client import Client, Clients
from jepsen_tests.sim.retention import DeletionTracker
from jepsen_tests.sim.retention import value_of as value_in
from jepsen_tests.sim.world import World

BACKOFF_S = 0.1
DRAIN_S = 40.0
_ARRIVING_S = 0.5  # time for delayed data to arrive once its connection resumes
_DELIVERY_S = 1.5


def history_name(queue: MessageQueue) -> str:
    """Return the name that identifies a queue in the history."""
    return queue_name(queue.topic, queue.broker_name, queue.queue_id)


def body_of(value: int) -> bytes:
    """Encode a value as a message body."""
    return value.to_bytes(8, "big")


def value_of(body: bytes) -> int:
    """Decode the value in a message body."""
    return int.from_bytes(body[:8], "big")


class Feature:
    """An optional client workload, selected by `Plan.features`."""

    topics: tuple[str, ...] = ()

    def __init__(self, clients: Clients) -> None:
        self.clients = clients
        self.world: World = clients.world
        self._due_s = 0.0  # latest due time of a completed delayed send
        self._late_s = 0.0  # longest delay of a send that may still be in flight

    async def start(self) -> None:
        """Set up the workload. Runs outside any simulated process."""

    def work(self, until: float) -> list[tuple[Client, Coroutine[Any, Any, None]]]:
        """Return the (client, coroutine) pairs to run until `until`."""
        return []

    async def settle(self) -> None:
        """Finish the workload after all faults are healed."""

    @property
    def arrived_at(self) -> float:
        """The time by which all data delayed by partitions has arrived."""
        return self.world.network.quiet_at + _ARRIVING_S

    def record_due(self, sent: Send) -> None:
        """Record the due time of a completed delayed send."""
        delay_s = sent.delay_ms / 1000
        self._due_s = max(self._due_s, sent.ret / 1e9 + delay_s)
        if sent.status == "info":
            self._late_s = max(self._late_s, delay_s)

    async def wait_due(self) -> None:
        """Wait until the recorded delayed messages should have been delivered."""
        due_s = max(self._due_s, self.arrived_at + self._late_s)
        await asyncio.sleep(max(0.0, due_s - self.world.loop.time()) + _DELIVERY_S)

    def deadline(self) -> float:
        """Return the time by which the workload must finish.

        The deadline is extended by the sum of all clock jumps, because timers fire late if a clock
        moves back or a new leader's clock is behind.
        """
        return self.world.loop.time() + DRAIN_S + self.world.clocks_moved_s

    def random(self, name: object) -> Random:
        """Return a deterministic random generator for a named part of the workload."""
        return Random(f"{type(self).__name__}/{self.world.plan.seed}/{name}")

    def values_in(self, topic: str) -> set[int]:
        """Return a topic's values on the leader, including deleted values."""
        return self.dropped(topic).union(self.stored_in(topic))

    def stored_in(self, topic: str) -> list[int]:
        """Return a topic's stored values on the leader, including duplicates."""
        leader = self.world.leader()
        config = None if leader is None else leader.app.broker.store.topic(topic)
        if leader is None or config is None:
            return []
        leader.app.node.apply_deferred()  # the read barrier that every request passes
        broker, found = leader.app.broker, []
        for topic_id, queue_id in list(broker.store.queues):
            if topic_id == config.topic_id:
                low, high = broker.store.queue_bounds(topic_id, queue_id)
                found += [
                    value_in(broker.log.read(unit.physical_offset, unit.size_bytes))
                    for unit in broker.store.read_units(topic_id, queue_id, low, high - low)
                ]
        return found

    def dropped(self, topic: str) -> set[int]:
        """Return a topic's values that retention or topic deletion removed."""
        dropped: DeletionTracker = self.world.dropped  # type: ignore[attr-defined]
        return dropped.values.get(topic, set())
