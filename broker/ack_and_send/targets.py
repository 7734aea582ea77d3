"""The choice of the queues in which pending outputs are stored. No I/O."""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from dledger.codes import Permission
from dledger.remoting.bodies.dedup import OutputSet
from dledger.remoting.bodies.routes import TopicRouteData, parse_order


class Target(NamedTuple):
    """The broker group that stores a destination's outputs.

    Attributes:
        queue_count: The number of its queues that take outputs, or 0 if each keeps its queue id.
        has_priorities: Whether each of these queues is a priority.
    """

    broker_name: str
    queue_count: int = 0
    has_priorities: bool = False

    def place(self, outputs: OutputSet) -> OutputSet:
        """Return a set whose outputs all have one of the target's queues."""
        if not self.queue_count:
            return outputs
        placed = [replace(one, queue_id=self._queue(one.queue_id)) for one in outputs.outputs]
        return replace(outputs, outputs=placed)

    def _queue(self, queue_id: int) -> int:
        count = self.queue_count
        return min(queue_id, count - 1) if self.has_priorities else queue_id % count


def target_for(broker_name: str, route: TopicRouteData | None) -> Target:
    """Return the target of outputs for a broker group: itself, unless producers have left it.

    Producers never leave a pinned queue, even if it accepts nothing.

    Another target is safe even if the broker group is merely down. It became a peer of the topic
    when it was asked about the outputs, so no other stores an id that it may have without its
    response.

    Raises:
        RemoteProtocolError: The topic's order configuration is malformed.
    """
    if route is None:
        return Target(broker_name)
    counts = {
        queues.broker_name: queues.write_queue_count
        for queues in route.queue_datas
        if queues.write_queue_count and queues.permission & Permission.WRITE
    }
    if pins := {name: n for name, n in parse_order(route.order_topic_conf).items() if n}:
        counts = {name: n for name, n in pins.items() if name in counts or name == broker_name}
    name = broker_name if broker_name in counts or not counts else min(counts)
    ranked = {queues.broker_name for queues in route.queue_datas if queues.has_priorities}
    return Target(name, counts.get(name, 0), name in ranked)
