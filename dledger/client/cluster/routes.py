"""A client's cache of topic routes and broker group leaders. No I/O; the session updates it.

A cached route stays in use when the nameserver stops listing the topic, for example after a
nameserver restart or during an election. Only the brokers decide whether a topic exists. The route
expires once it has been both unlisted and unused for some time.

There are three sources for a broker group's leader, and each can be stale: the nameserver's address
for broker id 0, the hint in a "not leader" response, and this client's own successes and failures.
The rules are:

* A success, or a hint with a higher term, takes precedence.
* A hint of the same term does not restore an address that has just failed. The followers of a
  killed leader keep naming it until they elect another.
* The nameserver overrides a known leader only when its own entry *changes*.
* A former generation's replicas may still serve. Their responses count only once a nameserver or a
  current replica has named them again.

While no leader is known, `LeaderFinder` probes every replica.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from dledger.codes import Permission
from dledger.model import MessageQueue
from dledger.remoting.bodies.routes import TopicRouteData
from dledger.remoting.bodies.routes import parse_order as parse_order

FAILED_FOR_MS = 1_000  # how long hints for a failed address are ignored


class LeaderState:
    """The known leader and addresses of one broker group, up to `ADDRESSES_MAX` addresses."""

    ADDRESSES_MAX = 32

    def __init__(self, name: str) -> None:
        self.name = name
        self.leader: str | None = None
        self.term = 0  # the known leader's term; 0 if unknown
        self._registered: str | None = None  # the leader last reported by the nameserver
        self._addresses: dict[str, None] = {}
        self._failed_at_ms: dict[str, int] = {}
        self._former: set[str] = set()  # the addresses of the previous generation

    def __repr__(self) -> str:
        return f"<LeaderState {self.name} leader={self.leader} term={self.term}>"

    @property
    def addresses(self) -> list[str]:
        """All known replica addresses, with the leader first."""
        rest = [address for address in self._addresses if address != self.leader]
        return [self.leader, *rest] if self.leader is not None else rest

    def reachable(self, now_ms: int) -> list[str]:
        """Return the addresses that have not failed recently, with the leader first."""
        return [address for address in self.addresses if not self._failed_recently(address, now_ms)]

    def superseded(self) -> None:
        """Forget the replicas, because a nameserver lists another generation."""
        self._former, self._addresses = {*self._addresses}, {}
        self.leader, self.term, self._registered = None, 0, None

    def registered(self, leader: str | None, addresses: list[str], now_ms: int) -> None:
        """Record the leader (broker id 0) and the addresses reported by a nameserver."""
        hinted = self.leader
        self._former.difference_update(addresses)
        self._addresses = dict.fromkeys(addresses[: self.ADDRESSES_MAX])
        if hinted is not None:
            self._addresses.setdefault(hinted)
        changed, self._registered = leader != self._registered, leader
        if leader is None or self._failed_recently(leader, now_ms):
            return
        if self.leader is None or (changed and leader != self.leader):
            self.leader, self.term = leader, 0

    def hinted(self, source: str, leader: str | None, term: int, now_ms: int) -> None:
        """Record a "not leader" response from `source`, with its leader hint and term."""
        if self.leader == source:
            self.leader = None
        if leader is None or leader == source or term < self.term or source in self._former:
            return
        self._former.discard(leader)
        if term == self.term and self.leader is not None:
            return
        if term <= self.term and self._failed_recently(leader, now_ms):
            return
        if term > self.term and self._failed_recently(leader, now_ms) and self.term == 0:
            # The failed leader's term is unknown, so the hint may refer to that same term.
            self.term = term
            return
        if len(self._addresses) < self.ADDRESSES_MAX:
            self._addresses.setdefault(leader)
        self.leader, self.term = leader, term

    def failed(self, address: str, now_ms: int) -> None:
        """Record that `address` was unreachable or did not respond."""
        self._failed_at_ms[address] = now_ms
        if len(self._failed_at_ms) > self.ADDRESSES_MAX:
            del self._failed_at_ms[min(self._failed_at_ms, key=self._failed_at_ms.__getitem__)]
        if self.leader == address:
            self.leader = None

    def succeeded(self, address: str) -> None:
        """Record that `address` handled a request that only a leader handles."""
        self._failed_at_ms.pop(address, None)
        if self.leader != address and address not in self._former:
            self._addresses.setdefault(address)
            self.leader = address

    def _failed_recently(self, address: str, now_ms: int) -> bool:
        failed_at_ms = self._failed_at_ms.get(address)
        return failed_at_ms is not None and now_ms - failed_at_ms < FAILED_FOR_MS


@dataclass(frozen=True, slots=True)
class TopicRoute:
    """The queues of a topic and the addresses of its broker groups.

    Attributes:
        publish_queues: The writable queues, sorted. For an order topic, these are the configured
            queues in their configured order, even if a broker group is down, so that keys never
            move.
        subscribe_queues: The readable queues, sorted.
        groups: Replica addresses by broker group and broker id. Id 0 is the leader, if any.
        guessed: The topic does not exist yet, and these are the queues that its first send will
            create.
        has_priorities: Whether the topic has priorities in all its broker groups; None if unknown.
        read_only: The broker groups that accept no sends, although keys may be pinned to them.
    """

    topic: str
    publish_queues: tuple[MessageQueue, ...]
    subscribe_queues: tuple[MessageQueue, ...]
    groups: dict[str, dict[int, str]]
    guessed: bool = False
    has_priorities: bool | None = None
    read_only: frozenset[str] = frozenset()


def topic_route(
    topic: str, data: TopicRouteData, *, queues_max: int | None = None, guessed: bool = False
) -> TopicRoute:
    """Build a route from a nameserver's response.

    Args:
        topic: The route's topic. The response may instead describe the default topic, whose
            settings automatically created topics inherit.
        data: The response body.
        queues_max: Maximum number of queues per broker group.
        guessed: The topic does not exist yet, and the route lists the queues that its first send
            will create.
    """
    groups = {data.broker_name: dict(data.addresses) for data in data.broker_datas}
    publish: set[MessageQueue] = set()
    readable: set[MessageQueue] = set()
    for entry in data.queue_datas:
        name = entry.broker_name
        if not groups.get(name):
            continue
        for count, bit, queues in (
            (entry.write_queue_count, Permission.WRITE, publish),
            (entry.read_queue_count, Permission.READ, readable),
        ):
            if entry.permission & bit:
                count = count if queues_max is None else min(count, queues_max)
                queues.update(MessageQueue(topic, name, index) for index in range(count))
    ordered = [
        MessageQueue(topic, name, index)
        for name, count in parse_order(data.order_topic_conf or "").items()
        for index in range(count)
    ]
    chosen = ordered or sorted(publish)
    flags = {entry.has_priorities for entry in data.queue_datas}
    has_priorities = None if guessed or not flags or None in flags else all(flags)
    read_only = frozenset(
        entry.broker_name for entry in data.queue_datas if not entry.permission & Permission.WRITE
    )
    return TopicRoute(
        topic, tuple(chosen), tuple(sorted(readable)), groups, guessed, has_priorities, read_only
    )


class RouteCache:
    """Routes of up to `TOPICS_MAX` topics, and the leader state of each broker group."""

    TOPICS_MAX = 10_000

    def __init__(self) -> None:
        self._routes: dict[str, TopicRoute] = {}
        self._unlisted_ms: dict[str, int] = {}  # since when a route is unlisted and unused
        self._leader_states: dict[str, LeaderState] = {}

    def __repr__(self) -> str:
        return f"<RouteCache topics={len(self._routes)} groups={sorted(self._leader_states)}>"

    @property
    def topics(self) -> list[str]:
        """Sorted names of the topics with a cached route."""
        return sorted(self._routes)

    def route(self, topic: str) -> TopicRoute | None:
        """Return a topic's cached route, or None."""
        return self._routes.get(topic)

    def update(self, route: TopicRoute, now_ms: int) -> bool:
        """Store a route and return whether the topic's queues or addresses changed."""
        for name, addresses in route.groups.items():
            self.record_broker_group(name, addresses, now_ms)
        before = self._routes.pop(route.topic, None)
        if len(self._routes) >= self.TOPICS_MAX:
            self.forget(next(iter(self._routes)))
        self._routes[route.topic] = route
        if route.guessed:
            self.record_unlisted(route.topic, now_ms)
        else:
            self._unlisted_ms.pop(route.topic, None)
        return before != route

    def record_broker_group(self, broker_name: str, addresses: dict[int, str], now_ms: int) -> None:
        """Record a broker group's addresses from a route or from cluster information."""
        if addresses:
            self.leader_state(broker_name).registered(
                addresses.get(0), [addresses[number] for number in sorted(addresses)], now_ms
            )

    def forget(self, topic: str) -> None:
        """Drop a topic's route, for example after the topic was deleted."""
        self._routes.pop(topic, None)
        self._unlisted_ms.pop(topic, None)

    def record_unlisted(self, topic: str, now_ms: int) -> None:
        """Record that a nameserver does not list a topic."""
        if topic in self._routes:
            self._unlisted_ms.setdefault(topic, now_ms)

    def is_unlisted(self, topic: str) -> bool:
        """Return whether a nameserver has failed to list a topic since its route was last used."""
        return topic in self._unlisted_ms

    def record_use(self, topic: str) -> None:
        """Postpone the expiry of a topic's route."""
        self._unlisted_ms.pop(topic, None)

    def expire(self, before_ms: int) -> None:
        """Drop the routes that have been unlisted and unused since before the given time."""
        for topic in [topic for topic, since in self._unlisted_ms.items() if since < before_ms]:
            self.forget(topic)

    def leader_state(self, broker_name: str) -> LeaderState:
        """Return the leader state of a broker group, creating it if necessary."""
        leader_state = self._leader_states.get(broker_name)
        if leader_state is None:
            leader_state = self._leader_states[broker_name] = LeaderState(broker_name)
        return leader_state

    def broker_names(self, topics: Iterable[str] | None = None) -> list[str]:
        """Return the sorted broker groups of the given topics, or of all cached topics."""
        wanted = self._routes if topics is None else topics
        routes = [self._routes[topic] for topic in wanted if topic in self._routes]
        return sorted({name for route in routes for name in route.groups})

    def group_names(self) -> list[str]:
        """Return the sorted names of all broker groups seen so far."""
        return sorted(self._leader_states)
