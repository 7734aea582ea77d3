"""What the features of the broker layer's clients have in common."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from random import Random
from typing import Any

from dledger.model import MessageQueue
from jepsen_tests.history import Send, queue_name
from jepsen_tests.sim.broker_client import Client, Clients
from jepsen_tests.sim.retention import Dropped
from jepsen_tests.sim.retention import value_of as value_in
from jepsen_tests.sim.world import World

REST_S = 0.1
DRAIN_S = 40.0
_ARRIVING_S = 0.5  # for what a fault has held back, from when its connection goes on
_DELIVERY_S = 1.5


def place(queue: MessageQueue) -> str:
    """Returns the name of a queue in histories."""
    return queue_name(queue.topic, queue.broker_name, queue.queue_id)


def body_of(value: int) -> bytes:
    """Returns a short body."""
    return value.to_bytes(8, "big")


def value_of(body: bytes) -> int:
    """Returns the number in a body."""
    return int.from_bytes(body[:8], "big")


class Feature:
    """One thing that clients do during a run."""

    topics: tuple[str, ...] = ()

    def __init__(self, clients: Clients) -> None:
        self.clients = clients
        self.world: World = clients.world
        self._due_s = 0.0  # the last delayed message that was answered
        self._late_s = 0.0  # the longest delay of one that may still be on its way

    async def start(self) -> None:
        """Prepares it; in the context of no process."""

    def work(self, until: float) -> list[tuple[Client, Coroutine[Any, Any, None]]]:
        """Returns what the clients do until then."""
        return []

    async def settle(self) -> None:
        """Brings it to an end after everything was healed."""

    @property
    def arrived_at(self) -> float:
        """When all that was sent before links were cut has come, at the latest."""
        return self.world.network.quiet_at + _ARRIVING_S

    def note_due(self, sent: Send) -> None:
        """Takes note of a delayed message whose send has ended."""
        delay_s = sent.delay_ms / 1000
        self._due_s = max(self._due_s, sent.ret / 1e9 + delay_s)
        if sent.status == "info":
            self._late_s = max(self._late_s, delay_s)

    async def wait_due(self) -> None:
        """Waits until the messages noted are delivered."""
        due_s = max(self._due_s, self.arrived_at + self._late_s)
        await asyncio.sleep(max(0.0, due_s - self.world.loop.time()) + _DELIVERY_S)

    def deadline(self) -> float:
        """Returns until when everything has to come to its end.

        What is to come at a time comes later by as much as the clocks were put back, or as one
        leader's runs behind another's.
        """
        return self.world.loop.time() + DRAIN_S + self.world.clocks_moved_s

    def random(self, name: object) -> Random:
        """Returns the chance of a part."""
        return Random(f"{type(self).__name__}/{self.world.plan.seed}/{name}")

    def values_in(self, topic: str) -> set[int]:
        """Returns the values that a topic holds or has held, as whoever leads has them."""
        return self.dropped(topic).union(self.stored_in(topic))

    def stored_in(self, topic: str) -> list[int]:
        """Returns the values that a topic holds, each as often as it does."""
        leader = self.world.leader()
        config = None if leader is None else leader.app.broker.store.topic(topic)
        if leader is None or config is None:
            return []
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
        """Returns the values of a topic that retention or its deletion has dropped."""
        dropped: Dropped = self.world.dropped  # type: ignore[attr-defined]
        return dropped.values.get(topic, set())
