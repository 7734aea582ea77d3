"""The other broker groups that store deduplication ids of a topic. Serving leader only.

A message may go to any broker group of its topic, so an id must be looked up in all that may have
it: the topic's *peers*. Before a broker group stores its first id of a topic, it joins them:

1. It records in its own log that it stores ids of the topic.
2. It announces that to every broker group that the nameservers have ever seen. One that has done
   step 1 too records the newcomer in its log, and responds that it is a peer.
3. It records these peers.

Of two broker groups, the later to do step 1 thus reaches the other in step 2, and both know each
other before the later one stores an id. From then on, the peers do not depend on routes, so a peer
that is down is never overlooked. Only `broker-group retire` and `forget` remove a peer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable
from typing import Final, TypeVar

from broker.context import BrokerContext
from broker.other_groups import OlderVersionError, OtherGroups
from broker.replicated.commands import encode_entry
from broker.replicated.dedup_table import AddPeers, Peers, peers_of
from broker.task_health import FATAL_ERRORS
from dledger.codes import RequestCode as Code
from dledger.errors import DLedgerError, FlowControlError
from dledger.model import TopicConfig
from dledger.remoting.bodies.dedup import FoundIds, JoinTopic
from dledger.remoting.bodies.migration import decode_body

TIMEOUT_S: Final = 2.0

T = TypeVar("T")


class PeerUnavailableError(FlowControlError):
    """A broker group that may have a message's id did not respond. Nothing was stored."""

    def __init__(self, reason: DLedgerError) -> None:
        super().__init__(
            "a deduplication id must be looked up in every broker group that may have it, but "
            f"{reason}; if that broker group is gone for good, run `dledger broker-group forget`"
        )


class TopicPeers:
    """Client for the broker groups that share the deduplication ids of topics."""

    def __init__(self, context: BrokerContext, others: OtherGroups) -> None:
        self._context = context
        self._others = others

    def names(self, topics: Iterable[TopicConfig]) -> set[str] | None:
        """Return the peers of all these topics, or None if `join` is necessary first."""
        names: set[str] = set()
        for topic in topics:
            peers = peers_of(self._context.store.rows, topic.topic_id)
            if peers is None or not peers.is_complete:
                return None
            names.update(peers.names)
        return names

    async def join(self, topic: TopicConfig) -> None:
        """Become a peer of a topic, unless this broker group already is one.

        Raises:
            PeerUnavailableError: A broker group, or every nameserver, did not respond.
            DLedgerError: As for `RaftNode.submit`. The call can be repeated.
        """
        known = peers_of(self._context.store.rows, topic.topic_id)
        if known is None:
            await self._add(topic, Peers())
        elif known.is_complete:
            return
        [names] = await _all([self._others.names()])
        responses = await _all([self._announce(name, topic) for name in names])
        peers = tuple(name for name, is_peer in zip(names, responses, strict=True) if is_peer)
        await self._add(topic, Peers(peers, is_complete=True))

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

    async def find(self, names: Iterable[str], digests: list[bytes]) -> list[FoundIds]:
        """Look ids up in other broker groups.

        Raises:
            PeerUnavailableError: One of them did not respond.
        """
        calls = [self._call(name, Code.FIND_DEDUP_IDS, digests, FoundIds) for name in sorted(names)]
        return await _all(calls)

    async def _announce(self, name: str, topic: TopicConfig) -> bool:
        request = JoinTopic(topic.name, self._context.config.broker_name)
        try:
            return await self._call(name, Code.JOIN_DEDUP_PEERS, request, bool)
        except OlderVersionError:
            return False  # it has no ids, and announces itself once it is upgraded

    async def _call(self, name: str, code: Code, request: object, result: type[T]) -> T:
        body = await self._others.call(name, code, request, timeout_s=TIMEOUT_S)
        return decode_body(body, result)

    async def _add(self, topic: TopicConfig, peers: Peers) -> None:
        await self._context.raft.submit(encode_entry(AddPeers(topic.topic_id, peers)))


async def _all(calls: Iterable[Awaitable[T]]) -> list[T]:
    """Await requests to other servers concurrently, and raise if any of them fails."""
    results: list[T] = []
    for result in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(result, DLedgerError) and not isinstance(result, FATAL_ERRORS):
            raise PeerUnavailableError(result) from result
        if isinstance(result, BaseException):
            raise result
        results.append(result)
    return results
