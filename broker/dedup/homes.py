"""The homes of deduplication ids, which spare a lookup most of the peers. Serving leader only.

A topic's *view* is this broker group with its peers. In a view of at least `VIEW_MIN`, a hash gives
each id a *home*, which keeps *pointers* to the broker groups that may have stored it. A lookup asks
the home first, and then only these and the peers that are not covered (`id_covers`).

A broker group that answers a lookup without the pointers that it would need, as for another view
or on a full disk, first ends its cover of the sender. Every doubt thus costs requests, not ids.

Pointers are ordinary rows of ids in a system topic, and are always synced. Homes do not use the
catalog, so ids never wait for its owner. The marks of ack-and-send have no home, because an input
is redelivered by its own broker group.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import lru_cache
from hashlib import blake2b
from typing import Final

from broker.context import BrokerContext
from broker.dedup.limit import has_room_for_pointers
from broker.dedup.peers import (
    TIMEOUT_S,
    PeerUnavailableError,
    TopicPeers,
    attempt,
    gather_all,
    unavailable,
)
from broker.dedup.table import IdTable
from broker.messages.retention_policy import policy_of
from broker.other_groups import LEADER_TIMEOUT_S, OtherGroups
from broker.replicated import dedup_table, id_ranges
from broker.replicated.commands import encode_entry
from broker.replicated.dedup_table import PutIds, pointer_row
from broker.replicated.feature_levels import Level
from broker.replicated.id_covers import Covers, PeerClock, PutCovers, covers_of, slack_of
from broker.scheduling.keyed_locks import KeyedLocks
from broker.service import Service
from broker.system_topics import POINTER_TOPIC
from dledger.codes import RequestCode as Code
from dledger.model import TopicConfig
from dledger.remoting.bodies.dedup import (
    FoundIds,
    HomeStep,
    IdQuery,
    JoinTopic,
    PrepareHomes,
    TopicIds,
)
from dledger.remoting.bodies.migration import decode_body

VIEW_MIN: Final = 4  # in a smaller view, asking all peers is faster than storing a pointer
CLAIM_MS: Final = 60_000  # from the start of a lookup to the append
REVIEW_MS: Final = 5_000

type View = tuple[str, ...]


def home_of(digest: bytes, view: View) -> str:
    """Return the home of an id."""
    return view[int.from_bytes(digest[:4]) % len(view)]


@lru_cache(1024)
def view_digest(view: View) -> str:
    """Return the text by which broker groups compare their views."""
    return blake2b("\0".join(view).encode(), digest_size=8).hexdigest()


class Homes(Service):
    """This broker group's pointers and covers.

    Attributes:
        used: The IDs of the topics whose ids this leader may be storing.
    """

    def __init__(
        self, context: BrokerContext, table: IdTable, peers: TopicPeers, others: OtherGroups
    ) -> None:
        self._context = context
        self._table = table
        self._peers = peers
        self._others = others
        self._name = context.config.broker_name
        self.used: set[int] = set()
        self._review_ms: dict[int, int] = {}  # by topic ID: the earliest time of the next review
        self._locks = KeyedLocks[int]()  # by topic ID
        self._writing: list[tuple[str, set[bytes]]] = []  # the pointers that are proposed

    def on_serving(self, term: int) -> None:
        """Forget the lookups of earlier terms."""
        self.used.clear()
        self._review_ms.clear()

    def view(self, topic: TopicConfig) -> View:
        """Return a topic's view, or () if its ids have no homes."""
        names = self._name, *(self._peers.names(topic) or ())
        if len(names) < VIEW_MIN or self._context.store.level < Level.GROUP_FILTERS:
            return ()
        return tuple(sorted(names))

    def uncovered(self, topic: TopicConfig, view: View) -> list[str]:
        """Return the peers that every lookup must ask. Renew the covers in the background."""
        context, now_ms = self._context, self._context.group_clock.now_ms()
        if now_ms >= self._review_ms.get(topic.topic_id, 0):
            self._review_ms[topic.topic_id] = now_ms + REVIEW_MS
            context.tasks.spawn(attempt(self._cover(topic), 2 * LEADER_TIMEOUT_S), "dedup-covers")
        covers = covers_of(context.store.rows, topic.topic_id) or Covers()
        return [name for name in view if name != self._name and not covers.includes(name, now_ms)]

    async def pointers(self, digests: list[bytes]) -> dict[bytes, list[str]]:
        """Return the broker groups that may have stored ids whose home is this one."""
        return {each: [*names] for each, names in (await self._table.pointers(digests)).items()}

    # --- lookups of other broker groups -----------------------------------------------------

    async def register(self, query: IdQuery, digests: list[bytes]) -> FoundIds:
        """Commit the pointers or the gaps that a lookup needs. Return whom else it must ask."""
        found, start, store = FoundIds({}, is_contested=False), 0, self._context.store
        for ids in query.topics:
            some, start = digests[start : start + ids.count], start + ids.count
            topic = store.topic(ids.topic)
            if topic is None or not (view := self.view(topic)):
                continue  # it has no covers
            if ids.view != view_digest(view):
                await self._add_gap(topic, query.broker_name, ids.expires_ms)
            elif own := [each for each in some if home_of(each, view) == self._name]:
                covers = covers_of(store.rows, topic.topic_id) or Covers()
                found.pointers.update(await self._point(topic, covers, query, ids, own))
                if self.view(topic) == view:
                    found.uncovered[topic.name] = self.uncovered(topic, view)
        return found

    async def check_generation(self, request: JoinTopic) -> None:
        """End the cover of a restored peer, which may have stored ids before it found this one."""
        store, name = self._context.store, request.broker_name
        if (topic := store.topic(request.topic)) is not None:
            cover = (covers_of(store.rows, topic.topic_id) or Covers()).peers.get(name)
            if cover is not None and cover.generation != request.generation:
                await self._add_gap(topic, name, 0)

    async def _point(
        self, topic: TopicConfig, covers: Covers, query: IdQuery, ids: TopicIds, own: list[bytes]
    ) -> dict[bytes, list[str]]:
        """Add the sender to the pointers of ids, and return the broker groups that were there."""
        context, sender = self._context, query.broker_name
        known = await self._table.pointers(own)
        now_ms, slack_ms = context.group_clock.now_ms(), slack_of(ids.expires_ms - query.clock_ms)
        end_ms = ids.expires_ms + now_ms - query.clock_ms + slack_ms
        if cover := covers.peers.get(sender):
            end_ms = max(end_ms, ids.expires_ms + cover.lag_ms + cover.slack_ms)
        new = [each for each in own if each not in known or known[each].get(sender, 0) < end_ms]
        found = {each: [*names] for each, names in known.items()}
        for name, digests in self._writing:
            for each in digests.intersection(own):
                found.setdefault(each, []).append(name)
        if not new:
            return found
        keeper = context.store.topic(POINTER_TOPIC)
        if keeper is None or not has_room_for_pointers(context, len(new)):
            await self._add_gap(topic, sender, ids.expires_ms)
            return found
        # The surplus spares the repetitions of an id further pointers.
        row = pointer_row(keeper.topic_id, end_ms + slack_ms // 4, new, sender)
        self._writing.append(writing := (sender, set(new)))
        try:
            await context.raft.submit(encode_entry(PutIds(now_ms, [row])))
        finally:
            self._writing.remove(writing)
        return found

    async def _add_gap(self, topic: TopicConfig, name: str, expires_ms: int) -> None:
        """End the cover of a peer until its clock has reached a time, and has been read again."""
        covers = covers_of(self._context.store.rows, topic.topic_id)
        if covers is not None and name in self.view(topic):
            cover = covers.peers.get(name)
            end_ms = max(expires_ms, cover.clock_ms + 1 if cover else 0)
            if covers.gaps.get(name, 0) < end_ms:
                surplus_ms = slack_of(policy_of(topic).dedup_window_ms) // 8
                await self._put(topic, Covers(gaps={name: end_ms + surplus_ms}))

    # --- covers -----------------------------------------------------------------------------

    async def prepare(self, topic: TopicConfig) -> None:
        """Before the first id, make all broker groups of a large topic peers that cover each other.

        Otherwise each would join with its own first id, and find ids without pointers. A failure
        has only that effect.
        """
        store, names = self._context.store, [self._name, *self._others.last_known_names()]
        has_ids = id_ranges.count_of(store.rows, topic.topic_id)
        if len(names) >= VIEW_MIN and store.level >= Level.GROUP_FILTERS and not has_ids:
            with suppress(PeerUnavailableError):
                if not (view := self.view(topic)) or self.uncovered(topic, view):
                    holders = await self._ask_all(names, topic, HomeStep.READ)
                    if len(holders) >= VIEW_MIN:
                        await self._ask_all(holders, topic, HomeStep.JOIN)
                        await self._ask_all(holders, topic, HomeStep.COVER)

    async def take_step(self, request: PrepareHomes) -> PeerClock | None:
        """Take a step, and return the own clock. Return None if this cannot be a home."""
        context, store = self._context, self._context.store
        await context.raft.read_barrier()
        topic = store.topic(request.topic)
        is_old = store.level < Level.GROUP_FILTERS or dedup_table.counts(store.rows)[1]
        if topic is None or is_old or context.fence.refuses_sends:
            return None
        if request.step is HomeStep.JOIN:
            async with self._locks[topic.topic_id]:
                await self._peers.join_all([topic])
        elif request.step is HomeStep.COVER:
            await self._cover(topic)
        now_ms, end_ms = context.group_clock.now_ms(), id_ranges.expiry(store.rows, topic.topic_id)
        if topic.topic_id in self.used:
            end_ms = max(end_ms, now_ms + policy_of(topic).dedup_window_ms + CLAIM_MS)
        return PeerClock(view_digest(self.view(topic)), context.numbering.base, now_ms, end_ms)

    async def _cover(self, topic: TopicConfig) -> None:
        """Read the clocks of the peers that are due. Only a reading of the same view counts."""
        context, rows = self._context, self._context.store.rows
        async with self._locks[topic.topic_id]:
            term = context.raft.term
            if self.view(topic) and covers_of(rows, topic.topic_id) is None:
                await self._put(topic, Covers())
            covers, view = covers_of(rows, topic.topic_id), self.view(topic)
            if covers is None:
                return
            now_ms = context.group_clock.now_ms()
            current = {name for name, cover in covers.peers.items() if not cover.is_due(now_ms)}
            due = sorted({*view} - current - {self._name})
            calls = [attempt(self._ask(name, topic, HomeStep.READ), TIMEOUT_S) for name in due]
            clocks = {
                name: clock
                for name, clock in zip(due, await asyncio.gather(*calls), strict=True)
                if clock is not None and clock.view == view_digest(view)
            }
            if clocks and context.raft.term == term:
                window_ms = policy_of(context.existing_topic(topic.name)).dedup_window_ms
                await self._put(topic, covers.changes_for(clocks, now_ms, window_ms))

    async def _ask_all(self, names: list[str], topic: TopicConfig, step: HomeStep) -> list[str]:
        """Have broker groups take a step, and return those that can be homes."""
        with unavailable():
            clocks = await gather_all([self._ask(name, topic, step) for name in names])
        return [name for name, clock in zip(names, clocks, strict=True) if clock is not None]

    async def _ask(self, name: str, topic: TopicConfig, step: HomeStep) -> PeerClock | None:
        request = PrepareHomes(topic.name, step)
        if name == self._name:
            return await self.take_step(request)
        timeout_s = TIMEOUT_S if step is HomeStep.READ else LEADER_TIMEOUT_S
        body = await self._others.call(name, Code.PREPARE_DEDUP_HOMES, request, timeout_s=timeout_s)
        return decode_body(body, PeerClock | None)  # type: ignore[arg-type]

    async def _put(self, topic: TopicConfig, changes: Covers) -> None:
        await self._context.raft.submit(encode_entry(PutCovers(topic.topic_id, changes)))
