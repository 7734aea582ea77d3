"""Handlers by which broker groups look up each other's deduplication ids, and pass them on."""

from __future__ import annotations

from collections import defaultdict
from typing import Annotated, Final

from msgspec import Meta
from msgspec.structs import replace

from broker.access.permissions import SERVERS, UPDATE, on_cluster
from broker.context import BrokerContext
from broker.dedup.admission import Admission
from broker.dedup.homes import Homes
from broker.dedup.limit import id_limit, import_room
from broker.dedup.log_rows import is_live, read_live_rows
from broker.dedup.peers import TopicPeers
from broker.dedup.table import IdTable
from broker.handler_registry import HandledBy, handles
from broker.messages.fair_share import Shortage
from broker.other_groups import OtherGroups
from broker.replicated import dedup_table, id_ranges
from broker.replicated.commands import encode_entry
from broker.replicated.dedup_table import DIGEST_BYTES, IdRow, PutIds, RemovePeer
from broker.system_topics import SCHEDULE_TOPIC
from dledger.codes import EXT_ID_QUERY, EXT_RETIRED
from dledger.codes import RequestCode as Code
from dledger.errors import InvalidParameterError, TopicNotFoundError
from dledger.remoting.bodies.dedup import CopiedIds, CopyIds, JoinTopic, PrepareHomes, decode_query
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

COPY_ROWS_MAX: Final = 512
COPY_IDS_MAX: Final = 8192
COPY_BYTES: Final = 256 * 1024
_LOG_POSITION: Final = 1 << 38  # positions count the state rows, and from here the log's entries
_TIME_MAX_MS: Final = 1 << 61

# The request of FIND_DEDUP_IDS.
Digests = list[Annotated[bytes, Meta(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES)]]
# The request of IMPORT_DEDUP_IDS: rows by topic, with the time left in place of their expiry.
CopiedRows = dict[str, list[IdRow]]


class DedupHandlers:
    """Handlers for the requests about deduplication ids that are not sends."""

    def __init__(
        self,
        context: BrokerContext,
        table: IdTable,
        peers: TopicPeers,
        homes: Homes,
        admission: Admission,
        others: OtherGroups,
    ) -> None:
        self._context = context
        self._table = table
        self._peers = peers
        self._homes = homes
        self._admission = admission
        self._others = others

    @handles(Code.JOIN_DEDUP_PEERS, at=HandledBy.LEADER, requires=[SERVERS])
    async def join(self, connection: Connection, command: Command) -> None:
        """Record that another broker group stores ids of a topic.

        Durability: committed on a majority before the response.
        """
        self._others.check_target(command)
        request = decode_body(command.body, JoinTopic)
        is_peer = await self._peers.admit(request)
        await self._homes.check_generation(request)
        connection.reply(command, body=encode_body(is_peer))

    @handles(Code.FIND_DEDUP_IDS, at=HandledBy.LEADER, requires=[SERVERS])
    async def find(self, connection: Connection, command: Command) -> None:
        """Respond with the messages that this broker group has stored under some ids.

        Durability: the pointers of a home are synced on a majority before the response.
        """
        self._others.check_target(command)
        text = command.ext.get(EXT_ID_QUERY)
        query = None if text is None else decode_query(text)
        found = await self._admission.report(decode_body(command.body, Digests), query)
        connection.reply(command, body=encode_body(found))

    @handles(Code.PREPARE_DEDUP_HOMES, at=HandledBy.LEADER, requires=[SERVERS])
    async def prepare_homes(self, connection: Connection, command: Command) -> None:
        """Take a step toward the homes of a topic's ids, and respond with the own clock."""
        self._others.check_target(command)
        clock = await self._homes.take_step(decode_body(command.body, PrepareHomes))
        connection.reply(command, body=encode_body(clock))

    @handles(Code.REMOVE_DEDUP_PEER, at=HandledBy.LEADER, requires=[on_cluster(UPDATE)])
    async def remove_peer(self, connection: Connection, command: Command) -> None:
        """Stop looking up ids in a broker group that is retired or lost.

        Durability: committed on a majority before the response.
        """
        name = decode_body(command.body, str)
        if not name:
            raise InvalidParameterError("the name of the broker group must not be empty")
        is_own = name == self._context.config.broker_name
        removal = RemovePeer("" if is_own else name, EXT_RETIRED in command.ext)
        await self._context.raft.submit(encode_entry(removal))
        self._context.audit(command, f"stopped looking up deduplication ids in {name}")
        connection.reply(command)

    @handles(Code.COPY_DEDUP_IDS, at=HandledBy.LEADER, requires=[on_cluster(UPDATE)])
    async def copy(self, connection: Connection, command: Command) -> None:
        """Copy the next batch of ids to other broker groups. They stay here as well.

        Durability: committed on a majority of each target before the response.
        """
        request = decode_body(command.body, CopyIds)
        context, store = self._context, self._context.store
        await context.raft.read_barrier()
        by_target: dict[str, CopiedRows] = defaultdict(lambda: defaultdict(list))
        found, position = await self._rows_after(request.after)
        count = 0
        for row in found:
            topic = store.topic_by_id(row.topic_id)
            left_ms = row.expires_ms - context.group_clock.now_ms()
            if topic is None or left_ms <= 0 or row.is_pointer:
                continue
            origin = row.broker_name or context.config.broker_name
            copy = replace(row, expires_ms=left_ms, broker_name=origin)
            if not row.unique_keys:
                # The mark of an input of ack-and-send follows the retries and dead letters. Their
                # new broker group may lack the input's topic, but has every system topic.
                by_target[request.target][SCHEDULE_TOPIC].append(copy)
            elif request.marks_only:
                continue
            else:
                target = request.topic_targets.get(topic.name, request.target)
                by_target[target][topic.name].append(copy)
            count += row.count
        for target, rows in by_target.items():
            await self._others.call(target, Code.IMPORT_DEDUP_IDS, rows)
        if count:
            context.audit(
                command, f"copied deduplication ids to {','.join(by_target)}: count={count}"
            )
        connection.reply(command, body=encode_body(CopiedIds(position, count)))

    async def _rows_after(self, position: int) -> tuple[list[IdRow], int]:
        """Return some rows after a position, and the position of the last. It is 0 at the end."""
        context, rows, count = self._context, list[IdRow](), 0
        state_rows = dedup_table.rows_after(context.store.rows, position, COPY_ROWS_MAX)
        for number, row in state_rows:
            if is_live(context, row):
                rows.append(row)
            position, count = number, count + row.count
            if count >= COPY_IDS_MAX:
                break
        if state_rows:
            return rows, position
        start = position + 1 - _LOG_POSITION
        for each in id_ranges.ranges(context.store.rows):
            if (first := max(start, each.first_index)) <= each.last_index:
                rows, next_index = await read_live_rows(context, first, each.last_index, COPY_BYTES)
                return rows, _LOG_POSITION + next_index - 1
        return [], 0

    @handles(Code.IMPORT_DEDUP_IDS, at=HandledBy.LEADER, requires=[SERVERS])
    async def import_ids(self, connection: Connection, command: Command) -> None:
        """Store the ids that another broker group copies, except those that are already here.

        Durability: committed on a majority before the response.
        """
        context = self._context
        self._others.check_target(command)
        new: list[IdRow] = []
        for name, rows in decode_body(command.body, CopiedRows).items():
            topic = context.store.topic(name)
            if topic is None:
                raise TopicNotFoundError(f"topic {name} does not exist: create it here first")
            await self._peers.join(topic)
            for row in rows:
                _check_row(row)
            digests = [row.digests[:DIGEST_BYTES] for row in rows]
            known = self._table.find(digests, await self._table.prefetch(digests))
            for row in rows:
                if row.digests[:DIGEST_BYTES] not in known:
                    expires_ms = context.group_clock.now_ms() + row.expires_ms
                    new.append(replace(row, topic_id=topic.topic_id, expires_ms=expires_ms))
        if new:
            context.gate.check()
            if sum(row.count for row in new) > import_room(context):
                limit = id_limit(context)
                raise limit.error(Shortage(limit.id_count))
            await context.raft.submit(encode_entry(PutIds(context.group_clock.now_ms(), new)))
        connection.reply(command)


def _check_row(row: IdRow) -> None:
    count = row.unique_keys.count(b"\x02") + 1
    if not (len(row.digests) == count * DIGEST_BYTES and 0 < row.expires_ms < _TIME_MAX_MS):
        raise InvalidParameterError("a copied row of deduplication ids is malformed")
