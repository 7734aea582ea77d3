"""Check that a topic's route reflects its settings. No I/O."""

from __future__ import annotations

from dledger.client.cluster.routes import TopicRoute
from dledger.codes import Permission
from dledger.model import TopicConfig


def route_has_queues(route: TopicRoute, group: str, config: TopicConfig) -> bool:
    """Return whether a route lists all queues that `config` gives the topic in a broker group."""
    if not config.permission & Permission.READ:
        return group in route.groups
    count = sum(queue.broker_name == group for queue in route.subscribe_queues)
    return count >= config.read_queue_count
