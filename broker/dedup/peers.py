"""The other broker groups that store deduplication ids of a topic. Serving leader only.

A message may go to any broker group of its topic, so any of the topic's *peers* may have its id.
Before a broker group stores its first id of a topic, or becomes a home (`homes`), it joins them:

1. It records in its own log that it stores ids of the topic.
2. It announces that to every broker group that the nameservers have ever seen. One that has done
   step 1 too records the newcomer in its log, and responds that it is a peer.
3. It records these peers.

Of two broker groups, the later to do step 1 thus reaches the other in step 2, and both know each
other before the later one stores an id. From then on, the peers do not depend on routes, so a peer
that is down is never overlooked. Only `broker-group retire` and `forget` remove a peer.

A restore cuts the logs at different points, so one of two peers may have forgotten the other. Each
new leader therefore repeats steps 2 and 3 in the background until all have responded. Until then,
it also does so briefly before it stores its first id of the topic. A silent broker group stops
sends only if it is a peer.

A broker group that is fenced leaves its peers, and its ids are void (`broker.replicated.fence`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from broker.context import BrokerContext
from broker.other_groups import OtherGroups, TargetUnavailableError
from broker.replicated.commands import encode_entry
from broker.replicated.dedup_table import AddPeers, Peers, peers_of
from broker.service import Service
from broker.task_health import FATAL_ERRORS
from dledger.codes import RequestCode as Code
from dledger.errors import DLedgerError, FlowControlError
from dledger.model import TopicConfig
from dledger.remoting.bodies.dedup import FoundIds, JoinTopic
from dledger.remoting.bodies.migration import decode_body

logger = logging.getLogger(__name__)

TASK: Final = "dedup-rejoin"
TIMEOUT_S: Final = 2.0
REJOIN_TIMEOUT_S: Final = 0.5  # sends may wait for it
REJOIN_AGAIN_S: Final = 1.0
TOPICS_PER_ITERATION: Final = 100
IDS_PER_QUERY: Final = 1024

_ALONE: Final = Peers((), is_complete=True)


class PeerUnavailableError(FlowControlError):
    """A broker group that may have a message's id did not respond. Nothing was stored."""

    def __init__(self, reason: DLedgerError) -> None:
        super().__init__(
            "a deduplication id must be looked up in every broker group that may have it, but "
            f"{reason}; if that broker group is gone for good, run `dledger broker-group forget`"
        )


class TopicPeers(Service):
    """Client for the broker groups that share the deduplication ids of topics."""

    def __init__(self, context: BrokerContext, others: OtherGroups) -> None:
        self._context = context
        self._others = others
        self._joined_terms: dict[int, int] = {}  # by topic ID: the term of the latest announcement

    def is_alone(self, topics: Iterable[TopicConfig]) -> bool:
        """Return whether these topics have no peers, and need no `join`."""
        rows, term = self._context.store.rows, self._context.raft.term
        return all(
            self._joined_terms.get(topic.topic_id) == term
            and peers_of(rows, topic.topic_id) == _ALONE
            for topic in topics
        )

    def names(self, topic: TopicConfig) -> tuple[str, ...] | None:
        """Return a topic's peers, or None if `join` is necessary first."""
        peers = peers_of(self._context.store.rows, topic.topic_id)
        return peers.names if peers is not None and peers.is_complete else None

    def needed_by(self, topic: TopicConfig) -> Collection[str] | None:
        """Return the broker groups that a topic's lookups need, or None if it uses no ids."""
        peers = peers_of(self._context.store.rows, topic.topic_id)
        if peers is None:
            return None
        return peers.names if peers.is_complete else self._others.last_known_names()

    async def responds(self, name: str) -> bool:
        """Return whether a broker group responds to a lookup now."""

        async def look_up() -> FoundIds:
            with suppress(TargetUnavailableError):  # the leader that responded last may have moved
                return await self._call(name, Code.FIND_DEDUP_IDS, [], FoundIds)
            return await self._call(name, Code.FIND_DEDUP_IDS, [], FoundIds)

        return await attempt(look_up(), TIMEOUT_S) is not None

    async def join(self, topic: TopicConfig) -> None:
        """Become a peer of a topic. One that already is announces itself again once per term.

        Raises:
            PeerUnavailableError: A broker group, or every nameserver, did not respond.
            DLedgerError: As for `RaftNode.submit`. The call can be repeated.
        """
        known, term = peers_of(self._context.store.rows, topic.topic_id), self._context.raft.term
        if known is None or not known.is_complete:
            await self._join(topic, is_recorded=known is not None)
        elif self._joined_terms.get(topic.topic_id) != term:
            names = await attempt(self._others.names(), TIMEOUT_S)
            await self._rejoin(topic, names or (), REJOIN_TIMEOUT_S)
        self._joined_terms[topic.topic_id] = term

    async def join_all(self, topics: Iterable[TopicConfig]) -> None:
        """`join` topics concurrently, so that a silent server delays a request only once."""
        term = self._context.raft.term
        due = {
            topic.topic_id: topic
            for topic in topics
            if self._joined_terms.get(topic.topic_id) != term or self.names(topic) is None
        }
        await gather_all(map(self.join, due.values()))

    async def admit(self, request: JoinTopic) -> bool:
        """Record a broker group that joins; return whether this one stores the topic's ids."""
        await self._context.raft.read_barrier()
        topic = self._context.store.topic(request.topic)
        known = None if topic is None else peers_of(self._context.store.rows, topic.topic_id)
        if topic is None or known is None:
            return False
        if request.broker_name not in known.names:
            await self._add(topic, Peers((request.broker_name,)))
        return True

    def on_serving(self, term: int) -> None:
        """Announce this broker group again."""
        self._joined_terms.clear()
        self._context.tasks.spawn(self._rejoin_all(term), TASK)

    async def _join(self, topic: TopicConfig, *, is_recorded: bool) -> None:
        if not is_recorded:
            await self._add(topic, Peers())
        with unavailable():
            names = await self._others.names()
            responses = await gather_all([self._announce(name, topic) for name in names])
        peers = tuple(name for name, is_peer in zip(names, responses, strict=True) if is_peer)
        await self._add(topic, Peers(peers, is_complete=True))

    async def _rejoin_all(self, term: int) -> None:
        raft = self._context.raft
        heard = await self._topics_to_announce()
        while heard and raft.is_serving and raft.term == term:
            try:
                if await self._rejoin_round(heard, term):
                    return
            except FATAL_ERRORS:
                raise
            except DLedgerError as error:
                logger.debug("cannot announce the deduplication ids yet: reason=%s", error)
            await asyncio.sleep(REJOIN_AGAIN_S)

    async def _topics_to_announce(self) -> dict[int, set[str]]:
        """Return, for each topic with ids, an empty set of the broker groups that responded."""
        store, heard = self._context.store, dict[int, set[str]]()
        for number, topic in enumerate(list(store.topics.values()), 1):
            if peers_of(store.rows, topic.topic_id) is not None:
                heard[topic.topic_id] = set()
            if number % TOPICS_PER_ITERATION == 0:
                await asyncio.sleep(0)
        return heard

    async def _rejoin_round(self, heard: dict[int, set[str]], term: int) -> bool:
        """Make the announcements that `heard` lacks, and return whether all got a response."""
        store, silent = self._context.store, set[str]()
        names = await self._others.names()
        if self._context.fence.is_fenced:
            return True
        for topic_id, done in heard.items():
            topic, known = store.topic_by_id(topic_id), peers_of(store.rows, topic_id)
            if topic is not None and known is not None:
                # The nameservers of a restored cluster do not know a peer until it has started.
                missing = {*names, *known.names} - done - silent
                done |= await self._rejoin(topic, missing, TIMEOUT_S)
                silent |= missing - done
                if done.issuperset((*names, *known.names)):
                    self._joined_terms[topic_id] = term
            await asyncio.sleep(0)
        return not silent

    async def _rejoin(
        self, topic: TopicConfig, names: Collection[str], timeout_s: float
    ) -> set[str]:
        """Announce this broker group, record the peers, and return the names that responded."""
        names = sorted(names)
        calls = [attempt(self._announce(name, topic), timeout_s) for name in names]
        responses = dict(zip(names, await asyncio.gather(*calls), strict=True))
        if (known := peers_of(self._context.store.rows, topic.topic_id)) is not None:
            new = tuple(name for name in names if responses[name] and name not in known.names)
            if new:
                await self._add(topic, Peers(new))
        return {name for name in names if responses[name] is not None}

    async def _announce(self, name: str, topic: TopicConfig) -> bool:
        request = JoinTopic(
            topic.name, self._context.config.broker_name, self._context.numbering.base
        )
        return await self._call(name, Code.JOIN_DEDUP_PEERS, request, bool)

    async def _call[T](self, name: str, code: Code, request: object, result: type[T]) -> T:
        body = await self._others.call(name, code, request, timeout_s=TIMEOUT_S)
        return decode_body(body, result)

    async def _add(self, topic: TopicConfig, peers: Peers) -> None:
        await self._context.raft.submit(encode_entry(AddPeers(topic.topic_id, peers)))


async def attempt[T](call: Awaitable[T], timeout_s: float) -> T | None:
    """Await a request to other servers, and return None if it fails or takes too long."""
    try:
        async with asyncio.timeout(timeout_s):
            return await call
    except FATAL_ERRORS:
        raise
    except DLedgerError, TimeoutError:
        return None


async def gather_all[T](calls: Iterable[Awaitable[T]]) -> list[T]:
    """Await calls concurrently. Once all have ended, raise the first error."""
    results: list[T] = []
    for result in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
        results.append(result)
    return results


@contextmanager
def unavailable() -> Iterator[None]:
    """Turn the error of a request to other servers into `PeerUnavailableError`."""
    try:
        yield
    except FATAL_ERRORS:
        raise
    except DLedgerError as error:
        raise PeerUnavailableError(error) from error
