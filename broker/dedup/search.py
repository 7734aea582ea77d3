"""The search for deduplication ids in other broker groups. Serving leader only.

The leader claims an id, and asks its home. Only after that response does it ask the broker groups
in the earlier pointers, and those that either side does not cover. It then looks in its own table.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence

import msgspec

from broker.context import BrokerContext
from broker.dedup.homes import CLAIM_MS, Homes, home_of, view_digest
from broker.dedup.peers import (
    IDS_PER_QUERY,
    TIMEOUT_S,
    PeerUnavailableError,
    TopicPeers,
    gather_all,
)
from broker.messages.retention_policy import policy_of
from broker.other_groups import OtherGroups
from broker.task_health import FATAL_ERRORS
from dledger.codes import EXT_ID_QUERY, Refusal
from dledger.codes import RequestCode as Code
from dledger.errors import DLedgerError, TopicNotFoundError
from dledger.model import TopicConfig
from dledger.remoting.bodies.dedup import FoundIds, IdQuery, StoredSend, TopicIds
from dledger.remoting.bodies.migration import decode_body

type Digests = dict[int, list[bytes]]  # by topic ID
type _Plan = Mapping[str, Digests]  # by the broker group to ask


class Queries:
    """Client for FIND_DEDUP_IDS, which does not let one silent broker group delay every round."""

    def __init__(self, context: BrokerContext, peers: TopicPeers, others: OtherGroups) -> None:
        self._context = context
        self._peers = peers
        self._others = others
        self._silent: dict[str, DLedgerError] = {}  # with the reason
        self._wanted: set[str] = set()  # the silent ones that lookups have needed since a probe

    async def ask(
        self, name: str, query: IdQuery, digests: list[bytes], *, has_homes: bool
    ) -> FoundIds:
        """Look ids up, or raise `PeerUnavailableError`. With homes, its refusal is that of some."""
        if has_homes and name in self._silent:
            self._wanted.add(name)
            raise PeerUnavailableError(self._silent[name]).because(Refusal.ID_UNAVAILABLE)
        ext = {EXT_ID_QUERY: msgspec.json.encode(query).decode()}
        try:
            body = await self._others.call(
                name, Code.FIND_DEDUP_IDS, digests, timeout_s=TIMEOUT_S, ext=ext
            )
            return decode_body(body, FoundIds)
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            if has_homes and self._silent.setdefault(name, error) is error:
                self._context.tasks.spawn(self._probe(name), "dedup-peers")
            refusal = Refusal.ID_UNAVAILABLE if has_homes else None
            raise PeerUnavailableError(error).because(refusal) from error

    async def _probe(self, name: str) -> None:
        try:
            while not await self._peers.responds(name) and name in self._wanted:
                self._wanted.remove(name)
        finally:
            del self._silent[name]
            self._wanted.discard(name)


class Search:
    """One search for claimed ids: at their homes, and then wherever these point.

    Attributes:
        stored: The ids that other broker groups have.
        errors: The ids that needed a broker group which did not respond.
        is_contested: Whether another broker group is about to store one of the ids.
    """

    def __init__(
        self,
        context: BrokerContext,
        peers: TopicPeers,
        homes: Homes,
        queries: Queries,
        topics: Sequence[TopicConfig],
    ) -> None:
        """Raises `TopicNotFoundError` if a topic was deleted, or has left its peers."""
        self._context = context
        self._homes = homes
        self._queries = queries
        self._topics = {topic.topic_id: topic for topic in topics}
        self._peers: dict[int, Collection[str]] = {}
        for topic in topics:
            if (names := peers.names(topic)) is None:
                raise TopicNotFoundError("the topic was deleted meanwhile")
            self._peers[topic.topic_id] = set(names)
        self._views = {topic.topic_id: homes.view(topic) for topic in topics}
        self._began_ms = context.group_clock.now_ms()
        self._ends_ms = {each: self._expiry_ms(each) + CLAIM_MS for each in self._topics}
        self.stored: dict[bytes, StoredSend] = {}
        self.errors: dict[bytes, PeerUnavailableError] = {}
        self.is_contested = False

    @property
    def rank(self) -> int:
        """The number of peers whose names precede this broker group's."""
        names = {name for names in self._peers.values() for name in names}
        return sum(name < self._context.config.broker_name for name in names)

    @property
    def is_outdated(self) -> bool:
        """Whether an id that is appended now would expire later than the search has stated."""
        return any(self._expiry_ms(each) > end_ms for each, end_ms in self._ends_ms.items())

    async def run(self, digests: Digests) -> None:
        """Search, and raise `PeerUnavailableError` if a peer without homes does not respond."""
        for start in range(0, max(map(len, digests.values()), default=0), IDS_PER_QUERY):
            part = {each: digests[each][start : start + IDS_PER_QUERY] for each in digests}
            first = self._first_plan(part)
            responses = await self._ask_all(first)
            # Of two senders, the later at the home learns of the earlier, which has a claim by now.
            if not self.is_contested and any(self._views.values()):
                await self._ask_all(self._second_plan(first, responses))

    def _expiry_ms(self, topic_id: int) -> int:
        topic = self._context.store.topic_by_id(topic_id) or self._topics[topic_id]
        return self._context.group_clock.now_ms() + policy_of(topic).dedup_window_ms

    def _first_plan(self, digests: Digests) -> _Plan:
        plan = _empty_plan()
        for topic_id, some in digests.items():
            if view := self._views[topic_id]:
                for digest in some:
                    plan[home_of(digest, view)][topic_id].append(digest)
            elif some:
                for name in self._peers[topic_id]:
                    plan[name][topic_id] = some
        return plan

    def _second_plan(self, first: _Plan, responses: Mapping[str, FoundIds]) -> _Plan:
        plan = _empty_plan()
        for topic_id, view in self._views.items():
            topic, peers = self._topics[topic_id], self._peers[topic_id]
            own = self._homes.uncovered(topic, view) if view else []
            for home, response in responses.items() if view else ():
                uncovered = {*own, *response.uncovered.get(topic.name, peers)}
                for digest in first[home].get(topic_id, ()):
                    if digest not in self.stored:
                        for name in uncovered.union(response.pointers.get(digest, ())):
                            if name != home and name in peers:
                                plan[name][topic_id].append(digest)
        return plan

    async def _ask_all(self, plan: _Plan) -> dict[str, FoundIds]:
        responses: dict[str, FoundIds] = {}

        async def ask(name: str) -> None:
            try:
                responses[name] = response = await self._ask(name, plan[name])
            except PeerUnavailableError as error:
                if not error.refusal:
                    raise
                self.errors |= dict.fromkeys(_joined(plan[name]), error)
            else:
                self.stored |= response.stored
                self.is_contested |= response.is_contested

        await gather_all(map(ask, sorted(plan)))
        return responses

    async def _ask(self, name: str, digests: Digests) -> FoundIds:
        own_name = self._context.config.broker_name
        if name == own_name:  # its claims and its table take the place of pointers to it
            uncovered = {self._topics[each].name: list[str]() for each in digests}
            return FoundIds({}, False, await self._homes.pointers(_joined(digests)), uncovered)
        topics = [
            TopicIds(
                self._topics[each].name,
                view_digest(self._views[each]),
                self._ends_ms[each],
                len(some),
            )
            for each, some in digests.items()
        ]
        query, has_homes = IdQuery(own_name, self._began_ms, topics), any(self._views.values())
        return await self._queries.ask(name, query, _joined(digests), has_homes=has_homes)


def _empty_plan() -> dict[str, Digests]:
    return defaultdict(lambda: defaultdict(list))


def _joined(digests: Digests) -> list[bytes]:
    return [digest for some in digests.values() for digest in some]
