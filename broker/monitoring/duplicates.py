"""Handler for GET_DUPLICATES, which looks up deduplication ids and dropped duplicates."""

from __future__ import annotations

import asyncio
import heapq
from typing import Final

from broker.access.permissions import SUB, USE, checks, of_topic
from broker.context import BrokerContext
from broker.dedup.table import IdTable, digests_of
from broker.handler_registry import HandledBy, handles
from broker.scheduling.time_slices import paced
from dledger.codes import RequestCode as Code
from dledger.dedup import ID_LENGTH_MAX
from dledger.errors import NotLeaderError
from dledger.remoting.bodies.duplicates import LISTED_MAX, DedupRecord, Duplicates, DuplicatesHeader
from dledger.remoting.bodies.migration import encode_body
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

TOPICS_PER_ITERATION: Final = 256


class DuplicateHandlers:
    """Handler that reports duplicates to tools. Serving leader only."""

    def __init__(self, context: BrokerContext, ids: IdTable) -> None:
        self._context = context
        self._ids = ids

    @handles(
        Code.GET_DUPLICATES,
        at=HandledBy.LEADER,
        requires=[checks("Pub or Sub or Get on a topic for its count, Sub for its ids and keys")],
    )
    async def report(self, connection: Connection, command: Command) -> None:
        """Respond with the `Duplicates` of one topic, or of all that the user may see."""
        context, header = self._context, command.header(DuplicatesHeader)
        if header.topic:
            context.require(command, of_topic(header.topic, SUB if header.search else USE))
        known, counts, dropped = context.duplicates, {}, []
        async for name in paced([header.topic] if header.topic else known.counts):
            if (
                not header.search
                and name in known.counts
                and context.may(command, of_topic(name, USE))
            ):
                counts[name] = known.counts[name]
            if context.may(command, of_topic(name, SUB)):
                dropped += known.find(name, header.search)[:LISTED_MAX]
        body = Duplicates(
            counts=counts,
            dropped=heapq.nlargest(LISTED_MAX, dropped, key=lambda each: each.dropped_ms),
            records=await self._records(command, header.topic, header.search),
        )
        connection.reply(command, body=encode_body(body))

    async def _records(self, command: Command, topic: str, dedup_id: str) -> list[DedupRecord]:
        """Look an id up in one topic or in all. Its digest differs from topic to topic."""
        if not 0 < len(dedup_id) <= ID_LENGTH_MAX:
            return []
        context, raw, records = self._context, dedup_id.encode(errors="replace"), []
        await context.raft.read_barrier()  # a deposed leader would miss the newest ids
        names = [topic] if topic else list(context.store.topics)
        for at in range(0, len(names), TOPICS_PER_ITERATION):
            topics = {
                digests_of(name, [raw])[0]: name for name in names[at : at + TOPICS_PER_ITERATION]
            }
            prefetched = await self._ids.prefetch(list(topics))
            if not context.raft.is_serving:
                raise NotLeaderError
            records += [
                DedupRecord(
                    topic=topics[digest],
                    dedup_id=dedup_id,
                    message_id=stored.unique_key,
                    offset_message_id=stored.offset_message_id,
                    broker_name=stored.broker_name,
                )
                for digest, stored in self._ids.find(list(topics), prefetched).items()
                if context.may(command, of_topic(topics[digest], SUB))
            ]
            if len(records) >= LISTED_MAX:
                break
            await asyncio.sleep(0)
        return records[:LISTED_MAX]
