"""The queue counts that `dledger topic order` has fixed for this broker group. No I/O.

Nameservers store the counts and return them with each registration. The broker needs them for sends
that name no queue, as all sends of 5.x clients do.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping

from dledger.errors import RemoteProtocolError
from dledger.model import TopicConfig
from dledger.remoting.bodies.routes import parse_order


class TopicOrders:
    """The fixed queue counts of order topics, as each nameserver last reported them."""

    def __init__(self) -> None:
        self._reported: dict[str, dict[str, int]] = {}
        self._counts: dict[str, int] = {}

    def update(self, nameserver: str, broker_name: str, orders: Mapping[str, str]) -> None:
        """Replace a nameserver's order configurations, which are given by topic."""
        counts = self._reported[nameserver] = {}
        for topic, text in orders.items():
            with contextlib.suppress(RemoteProtocolError):  # route queries report the error
                counts[topic] = parse_order(text).get(broker_name, 0)
        self._counts = {}
        for address in sorted(self._reported):
            self._counts.update(self._reported[address])

    def __contains__(self, topic: str) -> bool:
        return topic in self._counts

    def queue_count(self, topic: TopicConfig) -> int:
        """Return the number of queues over which sends to a topic are distributed."""
        count = max(1, topic.write_queue_count or topic.read_queue_count)
        return min(count, self._counts.get(topic.name) or count)
