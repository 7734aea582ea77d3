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
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from broker.append.deduplication import RECHECK_S, still_in_flight_error
from broker.context import BrokerContext
from broker.dedup.limit import id_limit
from broker.dedup.peers import IDS_PER_QUERY, TIMEOUT_S, PeerUnavailableError, TopicPeers
from broker.dedup.table import IdTable, Prefetched, PrefetchNeededError
from broker.messages.fair_share import Shortage, is_in_reserve
from broker.service import Service
from broker.task_health import FATAL_ERRORS
from dledger.errors import (
    DLedgerError,
    FlowControlError,
    NotLeaderError,
    TopicNotFoundError,
)
from dledger.model import TopicConfig
from dledger.remoting.bodies.dedup import FoundIds, StoredSend
from dledger.resources import Resource

CONTEST_PAUSE_S: Final = 0.005
CONTESTS_MAX: Final = 8
ROUND_IDS_MAX: Final = IDS_PER_QUERY  # the requests of a round wait for each other

Found = dict[bytes, StoredSend]


@dataclass(slots=True)
class Lookup:
    """A request that waits for the decision about its ids.

    Attributes:
        topics: The topics whose peers may have the ids.
        digests: The digests of the ids.
        proceed: Receives the ids that are not new. It must append the others before it returns, and
            report them to `Admission.begin`. It may raise `DLedgerError`.
        fail: Receives the error if nothing was appended.
    """

    topics: Sequence[TopicConfig]
    digests: list[bytes]
    proceed: Callable[[Found], None]
    fail: Callable[[DLedgerError], None]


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

    def __init__(self, context: BrokerContext, table: IdTable, peers: TopicPeers) -> None:
        self._context = context
        self._table = table
        self._peers = peers
        self._appending: dict[bytes, Append] = {}
        self._ended: list[Append] = []  # those with `resolved_at`
        # By the IDs of a request's topics: the waiting requests, and the claimed ids.
        self._waiting: dict[tuple[int, ...], list[Lookup]] = {}
        self._claims: dict[tuple[int, ...], set[bytes]] = {}

    def look_up(self, lookup: Lookup) -> None:
        """Call one of the request's callbacks, at once if that needs no peer and few reads.

        Requests for the same topics proceed in order, except those that wait for their original.
        """
        key = tuple(sorted({topic.topic_id for topic in lookup.topics}))
        if key in self._waiting:
            self._waiting[key].append(lookup)
            return
        if self._peers.is_alone(lookup.topics):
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

    async def report(self, digests: list[bytes]) -> FoundIds:
        """Respond to a peer's query.

        Raises:
            NotLeaderError, FlowControlError: This replica does not know all ids of its group.
        """
        raft = self._context.raft
        try:
            async with asyncio.timeout(TIMEOUT_S):  # after it, the peer no longer waits
                prefetched = await self._table.prefetch(digests)
        except TimeoutError:
            raise FlowControlError("too many duplicates are being looked up; try again") from None
        await raft.read_barrier()
        raft.apply_deferred()
        if not raft.is_serving:
            raise NotLeaderError(raft.leader_id, raft.term)
        self._drop_resolved()
        stored = self._table.find(digests, prefetched)
        unknown = [digest for digest in digests if digest not in stored]
        claims = (self._appending.keys(), *self._claims.values())
        return FoundIds(stored, not all(claim.isdisjoint(unknown) for claim in claims))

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
            elsewhere = await self._claim(key, lookups)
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
            for lookup in lookups:
                self._decide(lookup, elsewhere, prefetched)
        self._claims.pop(key, None)

    async def _claim(self, key: tuple[int, ...], lookups: list[Lookup]) -> Found:
        """Claim the ids of these requests, and return those that peers have stored."""
        raft, topics = self._context.raft, lookups[0].topics
        await self._peers.join_all(topics)
        digests = _digests_of(lookups)
        for _ in range(CONTESTS_MAX):
            names, term = self._peers.names(topics), raft.term
            if names is None:
                raise TopicNotFoundError("the topic was deleted meanwhile")
            if not raft.is_serving:
                raise NotLeaderError(raft.leader_id, term)
            self._claims[key] = set(digests)
            responses = await self._peers.find(names, digests)
            if raft.term != term:
                raise NotLeaderError(raft.leader_id, raft.term)
            if not any(response.is_contested for response in responses):
                return _merged(responses)
            del self._claims[key]
            # Each broker group pauses for a different time, so that one of them wins.
            rank = sum(name < self._context.config.broker_name for name in names)
            await asyncio.sleep(CONTEST_PAUSE_S * (1 + 2 * rank))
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


def _merged(responses: Iterable[FoundIds]) -> Found:
    return {digest: send for response in responses for digest, send in response.stored.items()}


def _without_effect(error: DLedgerError) -> DLedgerError:
    """Return a definite error: even if joining the peers may take effect, no message is stored."""
    return error if error.definite else FlowControlError(f"the ids were not looked up: {error}")
