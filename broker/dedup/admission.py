"""The decision which messages with deduplication ids are new. Serving leader only.

An id is new if it is not in the table, not being appended, and in none of the topic's peers. The
applied table and the appends in flight cover all that can commit here, because a leader serves only
after it has applied everything of earlier terms. The state machine therefore does not check again.

Two broker groups may get the same id at once. Each *claims* its ids before it queries the other,
and reports its claims to queries, so at least one of them sees the other's claim and starts again.
A claim needs no log entry: it is only used in the term in which it was made, and a query is
answered only by a confirmed leader.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, Protocol

from broker.append.deduplication import RECHECK_S, still_in_flight_error
from broker.context import BrokerContext
from broker.dedup.homes import Homes
from broker.dedup.limit import id_limit
from broker.dedup.peers import (
    IDS_PER_QUERY,
    TIMEOUT_S,
    PeerUnavailableError,
    TopicPeers,
    gather_all,
)
from broker.dedup.search import Digests, Queries, Search
from broker.dedup.table import IdTable, Prefetched, PrefetchNeededError
from broker.messages.fair_share import Shortage, is_in_reserve
from broker.service import Service
from broker.task_health import FATAL_ERRORS
from dledger.errors import (
    DLedgerError,
    FlowControlError,
    NotLeaderError,
)
from dledger.model import TopicConfig
from dledger.remoting.bodies.dedup import FoundIds, IdQuery, StoredSend
from dledger.resources import Resource

CONTEST_PAUSE_S: Final = 0.005
CONTESTS_MAX: Final = 8
ROUND_IDS_MAX: Final = IDS_PER_QUERY  # the requests of a round wait for each other

Found = dict[bytes, StoredSend]


class Messages(Protocol):
    """Messages for one topic, with the digests of their ids."""

    topic: TopicConfig
    digests: list[bytes]


@dataclass(slots=True)
class Lookup:
    """A request that waits for the decision about its ids.

    Attributes:
        sends: The messages, whose ids the peers of their topics may have.
        digests: Their digests, and those of ids that only this broker group can have.
        proceed: Receives the ids that are not new. It must append the others before it returns, and
            report them to `Admission.begin`. It may raise `DLedgerError`.
        fail: Receives the error if nothing was appended.
    """

    sends: Sequence[Messages]
    digests: list[bytes]
    proceed: Callable[[Found], None]
    fail: Callable[[DLedgerError], None]

    @property
    def topics(self) -> dict[int, TopicConfig]:
        """The topics of the messages, by ID."""
        return {send.topic.topic_id: send.topic for send in self.sends}


@dataclass(slots=True)
class Append:
    """The ids of messages that are being appended.

    Attributes:
        waiting: The requests with one of these ids.
        resolved_at: Once the append is committed or has timed out, a log index that is applied
            only after its entry.
    """

    digests: list[bytes]
    waiting: list[Lookup] = field(default_factory=list)
    resolved_at: int = 0


class Admission(Service):
    """Serializer of the requests that share a deduplication id."""

    def __init__(
        self,
        context: BrokerContext,
        table: IdTable,
        peers: TopicPeers,
        homes: Homes,
        queries: Queries,
    ) -> None:
        self._context = context
        self._table = table
        self._peers = peers
        self._homes = homes
        self._queries = queries
        self._appending: dict[bytes, Append] = {}
        self._ended: list[Append] = []  # those with `resolved_at`
        # By the IDs of a request's topics: the waiting requests, and the claimed ids.
        self._waiting: dict[tuple[int, ...], list[Lookup]] = {}
        self._claims: dict[tuple[int, ...], set[bytes]] = {}

    def look_up(self, lookup: Lookup) -> None:
        """Call one of the request's callbacks, at once if that needs no peer and few reads.

        Requests for the same topics proceed in order, except those that wait for their original.
        """
        topics = lookup.topics
        key = tuple(sorted(topics))
        if key in self._waiting:
            self._waiting[key].append(lookup)
            return
        if self._peers.is_alone(topics.values()):
            self._homes.used.update(key)
            with suppress(PrefetchNeededError):
                self._decide(lookup, {}, None)
                return
        self._waiting[key] = [lookup]
        self._context.tasks.spawn(self._decide_waiting(key), "dedup-peers")

    def has_ample_room(self, count: int) -> bool:
        """Return whether `check_capacity` passes for `count` more ids, whatever their topics."""
        used = self._table.count + len(self._appending)
        return not is_in_reserve(used + count, id_limit(self._context).id_count)

    def check_capacity(
        self, count: int, shares: Mapping[str, int] | None = None, *, is_output: bool = False
    ) -> None:
        """Raise `FlowControlError` unless the table can take `count` more ids.

        `shares` has those of the ids that must also fit into their topic's fair share.
        """
        if self.has_ample_room(count):
            return
        context = self._context
        context.raft.apply_deferred()  # until then, committed ids count for no topic
        self._drop_resolved()
        limit, used = id_limit(context), self._table.count + len(self._appending)
        if used + count > limit.id_count:
            raise limit.error(Shortage(limit.id_count))
        for topic, added in (shares or {}).items():
            ids = context.usage.holdings(Resource.DEDUP_IDS, topic)
            if shortage := ids.shortage(topic, added, used, limit.id_count, is_output=is_output):
                raise limit.error(shortage)
            used += added

    def is_appending(self, digests: list[bytes]) -> bool:
        """Return whether a lookup of these ids may have to wait for an append in flight."""
        return not self._appending.keys().isdisjoint(digests) and bool(self._original(digests))

    def begin(self, digests: list[bytes]) -> Append:
        """Record that the appender has accepted messages with these ids."""
        append = Append(digests)
        self._appending.update(dict.fromkeys(digests, append))
        return append

    def end(self, append: Append, error: DLedgerError | None) -> None:
        """Record that an append was committed or has failed."""
        context = self._context
        if error is not None and error.definite:
            self._remove(append)
        else:
            append.resolved_at = context.log.last_index if error else context.raft.commit_index
            self._ended.append(append)
        for lookup in append.waiting:  # later, because proposing is not allowed during an apply
            asyncio.get_running_loop().call_soon(self.look_up, lookup)
        append.waiting = []

    async def report(self, digests: list[bytes], query: IdQuery | None = None) -> FoundIds:
        """Respond to a peer's query. Older versions send only the digests.

        Raises:
            NotLeaderError, FlowControlError: This replica does not know all ids of its group.
        """
        raft, term = self._context.raft, self._context.raft.term
        if not raft.is_serving:
            raise NotLeaderError(raft.leader_id, term)
        # The pointers first: a claim that is made after the check below finds them.
        found = await self._homes.register(query, digests) if query else FoundIds({}, False)
        try:
            async with asyncio.timeout(TIMEOUT_S):  # after it, the peer no longer waits
                prefetched = await self._table.prefetch(digests)
        except TimeoutError:
            raise FlowControlError("too many duplicates are being looked up; try again") from None
        await raft.read_barrier()
        raft.apply_deferred()
        if not raft.is_serving or raft.term != term:
            raise NotLeaderError(raft.leader_id, raft.term)
        self._drop_resolved()
        stored = self._table.find(digests, prefetched)
        unknown = [digest for digest in digests if digest not in stored]
        claims = (self._appending.keys(), *self._claims.values())
        is_contested = not all(claim.isdisjoint(unknown) for claim in claims)
        return FoundIds(stored, is_contested, found.pointers, found.uncovered)

    # --- leadership -------------------------------------------------------------------------

    def on_serving(self, term: int) -> None:
        """Forget the appends of earlier terms, which are applied or discarded by now."""
        self._appending.clear()
        self._ended.clear()

    # --- internals --------------------------------------------------------------------------

    def _decide(self, lookup: Lookup, elsewhere: Found, prefetched: Prefetched | None) -> None:
        try:
            raft = self._context.raft
            if not raft.is_serving:
                raise NotLeaderError(raft.leader_id, raft.term)
            original = self._original(lookup.digests)
            if original is not None and original.resolved_at:
                raft.apply_deferred()
                original = self._original(lookup.digests)
            if original is None:
                found = self._table.find(lookup.digests, prefetched)
                if elsewhere:
                    found |= {each: elsewhere[each] for each in elsewhere.keys() & lookup.digests}
                lookup.proceed(found)
            elif original.resolved_at:
                # Without the pause, the client would retry in a tight loop.
                loop = asyncio.get_running_loop()
                loop.call_later(RECHECK_S, lookup.fail, still_in_flight_error())
            else:
                original.waiting.append(lookup)
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            lookup.fail(error)

    def _original(self, digests: list[bytes]) -> Append | None:
        """Return an append in flight that has one of the ids."""
        self._drop_resolved()
        appending = self._appending
        if appending.keys().isdisjoint(digests):
            return None
        return next(appending[digest] for digest in digests if digest in appending)

    def _drop_resolved(self) -> None:
        applied_index, ended = self._context.raft.applied_index, self._ended
        self._ended = [append for append in ended if append.resolved_at > applied_index]
        for append in ended:
            if append.resolved_at <= applied_index:
                self._remove(append)

    def _remove(self, append: Append) -> None:
        appending = self._appending
        for digest in append.digests:
            if appending.get(digest) is append:
                del appending[digest]

    async def _decide_waiting(self, key: tuple[int, ...]) -> None:
        """Decide the waiting requests in rounds, with one query per peer and round."""
        waiting = self._waiting[key]
        try:
            while waiting:
                lookups = _take_round(waiting)
                prefetched = await self._table.prefetch(_digests_of(lookups))
                await self._decide_round(key, lookups, prefetched)
        finally:
            del self._waiting[key]

    async def _decide_round(
        self, key: tuple[int, ...], lookups: list[Lookup], prefetched: Prefetched
    ) -> None:
        try:
            search = await self._claim(key, lookups)
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            if isinstance(error, PeerUnavailableError):
                # Each further round would wait for the peer too, while more requests pile up.
                lookups = lookups + self._waiting[key]
                self._waiting[key].clear()
            for lookup in lookups:
                lookup.fail(_without_effect(error))
        else:
            errors = search.errors
            for lookup in lookups:
                if errors and (missing := [it for it in lookup.digests if it in errors]):
                    lookup.fail(errors[missing[0]])
                else:
                    self._decide(lookup, search.stored, prefetched)
        self._claims.pop(key, None)

    async def _claim(self, key: tuple[int, ...], lookups: list[Lookup]) -> Search:
        """Claim the ids of these requests, and search for them in the peers."""
        context, raft, topics = self._context, self._context.raft, [*lookups[0].topics.values()]
        await self._peers.join_all(topics)
        if unused := [topic for topic in topics if topic.topic_id not in self._homes.used]:
            await gather_all(map(self._homes.prepare, unused))
        digests: Digests = defaultdict(list)
        for lookup in lookups:
            for send in lookup.sends:
                digests[send.topic.topic_id] += send.digests
        for _ in range(CONTESTS_MAX):
            term = raft.term
            search = Search(context, self._peers, self._homes, self._queries, topics)
            if not raft.is_serving:
                raise NotLeaderError(raft.leader_id, term)
            self._homes.used.update(key)
            self._claims[key] = set(_digests_of(lookups))
            await search.run(digests)
            if raft.term != term:
                raise NotLeaderError(raft.leader_id, raft.term)
            if not search.is_contested and not search.is_outdated:
                return search
            del self._claims[key]
            # Each broker group pauses for a different time, so that one of them wins.
            await asyncio.sleep(CONTEST_PAUSE_S * (1 + 2 * search.rank))
        raise FlowControlError("another broker group is storing the same ids; try again")


def _digests_of(lookups: Iterable[Lookup]) -> list[bytes]:
    return [digest for lookup in lookups for digest in lookup.digests]


def _take_round(waiting: list[Lookup]) -> list[Lookup]:
    """Remove and return the requests for the next query, at least one."""
    count = total = 0
    while count < len(waiting) and total < ROUND_IDS_MAX:
        total += len(waiting[count].digests)
        count += 1
    taken = waiting[:count]
    del waiting[:count]
    return taken


def _without_effect(error: DLedgerError) -> DLedgerError:
    """Return a definite error: even if joining the peers may take effect, no message is stored."""
    return error if error.definite else FlowControlError(f"the ids were not looked up: {error}")
