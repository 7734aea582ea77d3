"""Strategies that assign a topic's queues to the members of a consumer group. No I/O.

There is no coordinator. Each member (or a broker) fetches the member list, sorts members and queues
in the same way and computes its own share, so all members must use the same strategy. During a
rebalance two members may briefly read the same queue. That can duplicate messages but cannot lose
them.
"""

from __future__ import annotations

import bisect
import hashlib
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import partial

from dledger.codes import RETRY_PREFIX
from dledger.model import MessageQueue

STRATEGIES = ("AVG", "AVG_BY_CIRCLE", "CONSISTENT_HASH", "MACHINE_ROOM", "CONFIG")
VIRTUAL_NODES = 10

Strategy = Callable[[Sequence[MessageQueue], Sequence[str], str], list[MessageQueue]]


def allocate_average(
    queues: Sequence[MessageQueue], members: Sequence[str], me: str
) -> list[MessageQueue]:
    """Return this member's share as a contiguous range. Shares differ by at most one queue.

    Args:
        queues: All queues of the topic, in any order.
        members: Client ids of the consumer group, in any order.
        me: This member's client id. If it is not in `members`, it gets no queues: the brokers do
            not know it yet, so the other members do not count it.

    Source:
        Allocation strategy `AVG` of the RocketMQ clients.
    """
    order = sorted(set(members))
    if me not in order:
        return []
    ranked = sorted(set(queues))
    mine, remainder = order.index(me), len(ranked) % len(order)
    if len(ranked) <= len(order):
        size, start = 1, mine
    else:
        size = len(ranked) // len(order) + (1 if mine < remainder else 0)
        start = mine * size + (0 if mine < remainder else remainder)
    return ranked[start : start + size]


def allocate_circle(
    queues: Sequence[MessageQueue], members: Sequence[str], me: str
) -> list[MessageQueue]:
    """Return this member's share when queues are assigned round robin (`AVG_BY_CIRCLE`)."""
    order = sorted(set(members))
    if me not in order:
        return []
    return sorted(set(queues))[order.index(me) :: len(order)]


def allocate_consistent_hash(
    queues: Sequence[MessageQueue],
    members: Sequence[str],
    me: str,
    *,
    virtual_nodes: int = VIRTUAL_NODES,
) -> list[MessageQueue]:
    """Return the queues that map to this member on a hash ring (`CONSISTENT_HASH`).

    When a member joins or leaves, only its own queues move. Shares may be very uneven.

    Args:
        queues, members, me: As for `allocate_average`.
        virtual_nodes: Positions on the ring per member. Must be equal for all members.
    """
    order = sorted(set(members))
    if me not in order:
        return []
    # On a hash collision the later member wins, as in the RocketMQ clients.
    ring = {_ring_hash(f"{name}-{n}"): name for name in order for n in range(virtual_nodes)}
    positions = sorted(ring)

    def owner(queue: MessageQueue) -> str:
        at = bisect.bisect_left(positions, _ring_hash(_java_text(queue)))
        return ring[positions[at % len(positions)]]

    return [queue for queue in sorted(set(queues)) if owner(queue) == me]


def allocate_machine_room(
    queues: Sequence[MessageQueue], members: Sequence[str], me: str, *, rooms: Collection[str]
) -> list[MessageQueue]:
    """Return this member's share of the queues in the given machine rooms (`MACHINE_ROOM`).

    A queue's machine room (data center) is the prefix of its broker name: `room@broker`. The
    consumer group does not read queues in other machine rooms.

    Args:
        queues, members, me: As for `allocate_average`.
        rooms: The machine rooms to read. Must be equal for all members.
    """
    order = sorted(set(members))
    if me not in order:
        return []
    near = [queue for queue in sorted(set(queues)) if _room(queue) in rooms]
    size, remainder = divmod(len(near), len(order))
    mine = order.index(me)
    share = near[mine * size : (mine + 1) * size]
    if mine < remainder:
        share.append(near[size * len(order) + mine])
    return share


def allocate_configured(
    queues: Sequence[MessageQueue],
    members: Sequence[str],
    me: str,
    *,
    configured: Collection[MessageQueue],
) -> list[MessageQueue]:
    """Return the configured queues, regardless of the other members (`CONFIG`).

    The queues of the retry topic cannot be configured in advance, so they are shared evenly.
    """
    if queues and all(queue.topic.startswith(RETRY_PREFIX) for queue in queues):
        return allocate_average(queues, members, me)
    return sorted(set(queues).intersection(configured))


def strategy(
    name: str,
    *,
    virtual_nodes: int = VIRTUAL_NODES,
    rooms: Collection[str] = (),
    configured: Collection[MessageQueue] = (),
) -> Strategy:
    """Return the strategy with the given protocol name.

    Args:
        name: One of `STRATEGIES`.
        virtual_nodes: Parameter of `CONSISTENT_HASH`.
        rooms: Parameter of `MACHINE_ROOM`.
        configured: Parameter of `CONFIG`.
    """
    strategies: dict[str, Strategy] = {
        "AVG": allocate_average,
        "AVG_BY_CIRCLE": allocate_circle,
        "CONSISTENT_HASH": partial(allocate_consistent_hash, virtual_nodes=virtual_nodes),
        "MACHINE_ROOM": partial(allocate_machine_room, rooms=frozenset(rooms)),
        "CONFIG": partial(allocate_configured, configured=frozenset(configured)),
    }
    return strategies[name]


def _ring_hash(key: str) -> int:
    return int.from_bytes(hashlib.md5(key.encode(), usedforsecurity=False).digest()[:4], "big")


def _java_text(queue: MessageQueue) -> str:
    """Format a queue as the RocketMQ clients do before they hash it."""
    return (
        f"MessageQueue [topic={queue.topic}, brokerName={queue.broker_name}, "
        f"queueId={queue.queue_id}]"
    )


def _room(queue: MessageQueue) -> str | None:
    parts = queue.broker_name.split("@")
    return parts[0] if len(parts) == 2 else None


@dataclass(frozen=True, slots=True)
class Change:
    """The queues that a consumer loses and gains in a rebalance. Both lists are sorted."""

    revoked: list[MessageQueue]
    added: list[MessageQueue]


def difference(held: Iterable[MessageQueue], wanted: Iterable[MessageQueue]) -> Change:
    """Return the queues to revoke and to add in order to reach the `wanted` assignment."""
    before, after = set(held), set(wanted)
    return Change(sorted(before - after), sorted(after - before))
