"""What this client knows of topics and broker groups: pure, fed by the session.

A route that a nameserver no longer gives (it restarted, or the group has no leader for a moment)
stays in use until another one comes: brokers have the last word on what exists.

Who leads a broker group, as far as this client knows: pure bookkeeping.

Three sources tell, and each can be out of date: the nameserver's id 0 address, the hint in a "not
leader" answer, and our own successes and failures. Rules: a hint or success of a higher term beats
all; an address that has just failed is not believed again on hearsay of the same term (the
followers of a killed leader name it until they have elected another); the nameserver is believed
when it *changes* its mind. While nobody is known, `finder` asks every replica.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from dledger.codes import Permission
from dledger.errors import RemoteProtocolError
from dledger.model import MessageQueue
from dledger.remoting.bodies import TopicRouteData

FAILED_FOR_MS = 1_000  # how long a failure outweighs hearsay


class LeaderBook:
    """The state of knowledge about one broker group. Bounded by `ADDRESSES_MAX` addresses."""

    ADDRESSES_MAX = 32

    def __init__(self, name: str) -> None:
        self.name = name
        self.leader: str | None = None
        self.term = 0  # of the leader believed in; 0 when no one told
        self._registered: str | None = None  # what the nameserver said last
        self._addresses: dict[str, None] = {}
        self._failed_at_ms: dict[str, int] = {}

    def __repr__(self) -> str:
        return f"<LeaderBook {self.name} leader={self.leader} term={self.term}>"

    @property
    def addresses(self) -> list[str]:
        """Every replica address known, the leader first."""
        rest = [address for address in self._addresses if address != self.leader]
        return [self.leader, *rest] if self.leader is not None else rest

    def reachable(self, now_ms: int) -> list[str]:
        """Returns the addresses that have not failed just now, the leader first."""
        return [address for address in self.addresses if not self._doubtful(address, now_ms)]

    def registered(self, leader: str | None, addresses: list[str], now_ms: int) -> None:
        """Notes a route: the id 0 address if there is one, and all addresses of the group."""
        hinted = self.leader
        self._addresses = dict.fromkeys(addresses[: self.ADDRESSES_MAX])
        if hinted is not None:
            self._addresses.setdefault(hinted)
        changed, self._registered = leader != self._registered, leader
        if leader is None or self._doubtful(leader, now_ms):
            return
        if self.leader is None or (changed and leader != self.leader):
            self.leader, self.term = leader, 0

    def hinted(self, source: str, leader: str | None, term: int, now_ms: int) -> None:
        """Notes the answer of `source` that it does not lead, and whom it takes for the leader."""
        if self.leader == source:
            self.leader = None
        if leader is None or leader == source or term < self.term:
            return
        if term == self.term and self.leader is not None:
            return
        if term <= self.term and self._doubtful(leader, now_ms):
            return
        if term > self.term and self._doubtful(leader, now_ms) and self.term == 0:
            # Its term was never told us, so this may be the very leadership that just failed.
            self.term = term
            return
        if len(self._addresses) < self.ADDRESSES_MAX:
            self._addresses.setdefault(leader)
        self.leader, self.term = leader, term

    def failed(self, address: str, now_ms: int) -> None:
        """Notes that a request to `address` found no one or was not answered."""
        self._failed_at_ms[address] = now_ms
        if len(self._failed_at_ms) > self.ADDRESSES_MAX:
            del self._failed_at_ms[min(self._failed_at_ms, key=self._failed_at_ms.__getitem__)]
        if self.leader == address:
            self.leader = None

    def succeeded(self, address: str) -> None:
        """Notes that `address` did what only a leader does."""
        self._failed_at_ms.pop(address, None)
        if self.leader != address:
            self._addresses.setdefault(address)
            self.leader = address

    def _doubtful(self, address: str, now_ms: int) -> bool:
        failed_at_ms = self._failed_at_ms.get(address)
        return failed_at_ms is not None and now_ms - failed_at_ms < FAILED_FOR_MS


@dataclass(frozen=True, slots=True)
class TopicRoute:
    """Where a topic's queues are; both lists sorted, but for an order topic's first one.

    Attributes:
        publish_queues: Queues that take messages. Those of an order topic are what was configured,
            in that order, whether or not their groups are up: so keys never move.
        subscribe_queues: Queues that can be read.
        groups: Broker name to replica addresses by broker id (0: the leader, if there is one).
        guessed: The topic does not exist yet; these are the queues its first send will create.
    """

    topic: str
    publish_queues: tuple[MessageQueue, ...]
    subscribe_queues: tuple[MessageQueue, ...]
    groups: dict[str, dict[int, str]]
    guessed: bool = False


def topic_route(
    topic: str, data: TopicRouteData, *, queues_max: int | None = None, guessed: bool = False
) -> TopicRoute:
    """Returns the route in a nameserver's answer.

    Args:
        topic: The topic it is for; that of the answer may be the template for new topics.
        data: The answer.
        queues_max: Take at most that many queues of each broker.
        guessed: See `TopicRoute`.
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
    return TopicRoute(topic, tuple(chosen), tuple(sorted(readable)), groups, guessed)


def parse_order(text: str) -> dict[str, int]:
    """Returns queue counts by broker group, from `broker-a:4;broker-b:4` as nameservers keep it.

    Raises:
        RemoteProtocolError: It is not of that form. Guessing would break the order it is for.
    """
    counts: dict[str, int] = {}
    for part in filter(None, text.split(";")):
        name, _, count = part.partition(":")
        if not name or not count.isascii() or not count.isdigit() or len(count) > 5:
            raise RemoteProtocolError(
                f"an order configuration is GROUP:QUEUES;..., it cannot hold {part[:100]!r}"
            )
        counts[name] = int(count)
    return counts


class RouteCache:
    """Routes by topic and leader knowledge by broker name. At most `TOPICS_MAX` topics."""

    TOPICS_MAX = 10_000

    def __init__(self) -> None:
        self._routes: dict[str, TopicRoute] = {}
        self._books: dict[str, LeaderBook] = {}

    def __repr__(self) -> str:
        return f"<RouteCache topics={len(self._routes)} groups={sorted(self._books)}>"

    @property
    def topics(self) -> list[str]:
        """Topics with a route, sorted."""
        return sorted(self._routes)

    def route(self, topic: str) -> TopicRoute | None:
        """Returns the newest route of a topic, if one came."""
        return self._routes.get(topic)

    def update(self, route: TopicRoute, now_ms: int) -> bool:
        """Takes a route; returns whether the topic's queues or addresses changed."""
        for name, addresses in route.groups.items():
            self.note_group(name, addresses, now_ms)
        before = self._routes.pop(route.topic, None)
        if len(self._routes) >= self.TOPICS_MAX:
            del self._routes[next(iter(self._routes))]
        self._routes[route.topic] = route
        return before != route

    def note_group(self, broker_name: str, addresses: dict[int, str], now_ms: int) -> None:
        """Takes the addresses of a broker group, learned from whatever answer."""
        if addresses:
            self.book(broker_name).registered(
                addresses.get(0), [addresses[number] for number in sorted(addresses)], now_ms
            )

    def forget(self, topic: str) -> None:
        """Drops a topic, for instance because it was deleted."""
        self._routes.pop(topic, None)

    def book(self, broker_name: str) -> LeaderBook:
        """Returns what is known about who leads a broker group."""
        book = self._books.get(broker_name)
        if book is None:
            book = self._books[broker_name] = LeaderBook(broker_name)
        return book

    def broker_names(self, topics: Iterable[str] | None = None) -> list[str]:
        """Returns the broker groups of these topics (of all), sorted."""
        wanted = self._routes if topics is None else topics
        routes = [self._routes[topic] for topic in wanted if topic in self._routes]
        return sorted({name for route in routes for name in route.groups})

    def group_names(self) -> list[str]:
        """Returns all broker groups that were ever heard of, sorted."""
        return sorted(self._books)
