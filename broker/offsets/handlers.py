"""Consumer offsets (14, 15) and the offsets of queues (29, 30, 31, 32). Serving leader only.

What a client asks here decides where it begins to read, so the answers that may not be stale
(14 and 30) are given only after a majority has confirmed that this replica still leads.
"""

from __future__ import annotations

from collections.abc import Callable

from broker.access.permissions import SEE, SUB, USE, on_group, on_topic
from broker.context import BrokerContext
from broker.handler_registry import Place, answers, settle
from broker.offsets.commit_batcher import OffsetCommits
from broker.pull.latest_offset import came_ms, end_at
from broker.replicated.offset_resets import PendingResets
from broker.replicated.topic_generations import first_offset
from broker.runtime.consumer_activity import QueueOf
from broker.runtime.message_reader import MessageReader
from broker.topics.catalog import Catalog, definite_failure
from dledger.codes import EXT_KEPT, EXT_ONLY, EXT_WALL_MS, ONLY_FIRST
from dledger.codes import RequestCode as Code
from dledger.errors import (
    DLedgerError,
    GroupNotFoundError,
    InvalidParameterError,
    NotFoundError,
    NotLeaderError,
    TopicNotFoundError,
)
from dledger.model import ConsumeFrom, GroupConfig, TopicConfig
from dledger.remoting.commands import Command
from dledger.remoting.headers import (
    GetEarliestStoreTimeHeader,
    GetMaxOffsetHeader,
    GetMinOffsetHeader,
    QueryConsumerOffsetHeader,
    SearchOffsetHeader,
    UpdateConsumerOffsetHeader,
)
from dledger.remoting.server import Connection


class OffsetProcessor:
    """Answers questions for offsets and takes consumer offsets."""

    def __init__(
        self,
        context: BrokerContext,
        catalog: Catalog,
        commits: OffsetCommits,
        reader: MessageReader,
        resets: PendingResets,
        *,
        redirect: Callable[[Connection, Command], None],
    ) -> None:
        """Prepares the processor.

        Args:
            context: The broker's parts.
            catalog: Topics and groups.
            commits: Gathers consumer offsets.
            reader: Reads stored messages.
            resets: Which groups have still to move.
            redirect: Takes a request that had no effect because this replica stopped leading.
        """
        self._redirect = redirect
        self._context = context
        self._catalog = catalog
        self._commits = commits
        self._reader = reader
        self._resets = resets

    @answers(Code.QUERY_CONSUMER_OFFSET, at=Place.LEADER, needs=[on_group(SEE), on_topic(SEE)])
    async def query_consumer_offset(self, connection: Connection, command: Command) -> None:
        """14: the next offset a group will consume.

        Raises:
            NotFoundError: None is stored. Not so for the beginning of a young queue, where
                clients of RocketMQ expect it; see `BrokerConfig.young_queue_bytes`. Nor for groups
                that begin at the end: of where that is, their clients would ask too late.
        """
        header = command.header(QueryConsumerOffsetHeader)
        await self._context.raft.read_barrier()
        store = self._context.store
        offset = self._reset_target(header.consumer_group, header.topic, header.queue_id)
        if offset is None:
            offset = store.consumer_offset(header.consumer_group, header.topic, header.queue_id)
        if offset is None and header.set_zero_if_not_found is not False:
            offset = self._young_beginning(header.topic, header.queue_id)
            if offset is None:
                offset = self._end_at_start(header.consumer_group, header.topic, header.queue_id)
        if offset is None:
            raise NotFoundError("Not found, maybe this group consumer boot first")
        connection.reply(command, 0, {"offset": str(offset)})

    @answers(Code.UPDATE_CONSUMER_OFFSET, at=Place.LEADER, needs=[on_group(SUB), on_topic(SUB)])
    def update_consumer_offset(self, connection: Connection, command: Command) -> None:
        """15: stores the next offset a group will consume; going back is allowed.

        A commit from before a reset that is still to be followed, or from before the topic was
        deleted and created again, is ignored, with success; so is one that EXT_ONLY rules out.

        Raises:
            DLedgerError: Refused.
        """
        header = command.header(UpdateConsumerOffsetHeader)
        topic = self._topic(header.topic)
        _check_queue(topic, header.queue_id, max(topic.read_queue_count, topic.write_queue_count))
        if header.commit_offset < 0:
            raise InvalidParameterError("commitOffset must not be negative")

        if self._is_outdated(header.consumer_group, topic, header.queue_id, header.commit_offset):
            self._context.tasks.spawn(self._ignore(connection, command), "outdated-offset")
            return

        offset = header.commit_offset

        def committed(error: DLedgerError | None) -> None:
            if error is None and offset != header.commit_offset:
                connection.reply(command, 0, {EXT_KEPT: offset})
            else:
                settle(connection, command, error, self._redirect)

        def with_group(group: GroupConfig | None, error: DLedgerError | None) -> None:
            nonlocal offset
            if group is None:
                # Whether the group will exist may be unknown; the offset certainly is not stored.
                committed(definite_failure(error, f"group {header.consumer_group}"))
                return
            place = group.name, topic.name, header.queue_id
            if EXT_ONLY in command.ext:
                ahead = self._commits.under_way(*place)
                known = self._context.store.consumer_offset(*place) if ahead is None else ahead
                if known is not None and (command.ext[EXT_ONLY] == ONLY_FIRST or offset <= known):
                    offset = known  # which is stored when this is answered
            try:
                self._commits.add(*place, offset, committed)
            except DLedgerError as refused:
                committed(refused)
            else:
                self._note_offset(*place, offset)

        name = header.consumer_group
        if self._context.store.group(name) is None and not self._catalog.may_create_group(name):
            raise _unknown_group(name)
        self._catalog.ensure_group(name, with_group)

    async def _ignore(self, connection: Connection, command: Command) -> None:
        """Answers a commit that is outdated, unless that was decided by a replaced leader."""
        try:
            await self._context.raft.read_barrier()
        except NotLeaderError:
            self._redirect(connection, command)
        except DLedgerError as error:
            connection.reply_error(command, error)
        else:
            connection.reply(command)

    def commit_from_pull(self, group: str, topic: str, queue_id: int, offset: int) -> None:
        """Takes the offset that a pull carries. Best effort: the pull matters more.

        Pulls repeat the same offset many times; only a new one costs an entry. A lower one is
        ignored: it was overtaken by a commit, on another way. Clients that go back say so with a
        commit, all of them: RocketMQ's store an offset that was reset, or corrected, at once.
        """
        if not self._context.raft.is_serving or self._context.store.group(group) is None:
            return
        known = self._commits.under_way(group, topic, queue_id)
        if known is None:
            known = self._context.store.consumer_offset(group, topic, queue_id)
        if known is not None and offset <= known:
            return
        if self._is_outdated(group, self._topic(topic), queue_id, offset):
            return
        try:
            self._commits.add(group, topic, queue_id, offset)
        except DLedgerError:
            return
        self._note_offset(group, topic, queue_id, offset)

    def _note_offset(self, group: str, topic: str, queue_id: int, offset: int) -> None:
        queue = QueueOf(group, topic, queue_id)
        self._context.activity.committed(queue, offset, self._context.clock.wall_ms())

    @answers(Code.GET_MAX_OFFSET, at=Place.LEADER, needs=[on_topic(USE)])
    async def max_offset(self, connection: Connection, command: Command) -> None:
        """30: the offset of the next message."""
        header = command.header(GetMaxOffsetHeader)
        await self._context.raft.read_barrier()
        _, offset_max = self._bounds(header.topic, header.queue_id)
        now_ms = self._context.clock.wall_ms()
        connection.reply(command, 0, {"offset": str(offset_max), EXT_WALL_MS: str(now_ms)})

    @answers(Code.GET_MIN_OFFSET, at=Place.LEADER, needs=[on_topic(USE)])
    def min_offset(self, connection: Connection, command: Command) -> None:
        """31: the offset of the oldest message held."""
        header = command.header(GetMinOffsetHeader)
        offset_min, _ = self._bounds(header.topic, header.queue_id)
        connection.reply(command, 0, {"offset": str(offset_min)})

    @answers(Code.SEARCH_OFFSET_BY_TIMESTAMP, at=Place.LEADER, needs=[on_topic(USE)])
    def search_by_time(self, connection: Connection, command: Command) -> None:
        """29: the offset that belongs to a store timestamp."""
        header = command.header(SearchOffsetHeader)
        topic = self._topic(header.topic)
        _check_queue(topic, header.queue_id, topic.read_queue_count)
        upper = header.boundary_type.upper() == "UPPER"
        offset = self._reader.search_by_time(
            topic, header.queue_id, header.timestamp_ms, upper=upper
        )
        connection.reply(command, 0, {"offset": str(offset)})

    @answers(Code.GET_EARLIEST_MESSAGE_STORE_TIME, at=Place.LEADER, needs=[on_topic(USE)])
    def earliest_store_time(self, connection: Connection, command: Command) -> None:
        """32: when the oldest message of a queue was stored; -1 for an empty queue."""
        header = command.header(GetEarliestStoreTimeHeader)
        offset_min, _ = self._bounds(header.topic, header.queue_id)
        topic = self._topic(header.topic)
        time_ms = self._reader.store_timestamp(topic.topic_id, header.queue_id, offset_min)
        connection.reply(command, 0, {"timestamp": str(-1 if time_ms is None else time_ms)})

    def _reset_target(self, group: str, name: str, queue_id: int) -> int | None:
        topic = self._context.store.topic(name)
        return None if topic is None else self._resets.target((group, topic.topic_id, queue_id))

    def _is_outdated(self, group: str, topic: TopicConfig, queue_id: int, offset: int) -> bool:
        """Tells whether a commit is older than a reset, or belongs to an earlier life of the topic.

        One of the very offset that a reset leads to has followed it.
        """
        store = self._context.store
        target = self._resets.target((group, topic.topic_id, queue_id))
        if target is not None and offset != target:
            return True
        if target is not None:
            self._resets.has_come((group, topic.topic_id, queue_id), offset)
        elif offset < store.queue_bounds(topic.topic_id, queue_id)[0]:
            return offset < first_offset(store.rows, topic.name, queue_id)
        return False

    def _young_beginning(self, name: str, queue_id: int) -> int | None:
        """Returns the first offset of a queue that has not grown far from it yet."""
        store = self._context.store
        topic = store.topic(name)
        if topic is None:
            return None
        first = first_offset(store.rows, name, queue_id)
        young_bytes = self._context.config.young_queue_bytes
        is_young = self._reader.begins_young(topic.topic_id, queue_id, young_bytes, first=first)
        return first if is_young else None

    def _end_at_start(self, group: str, name: str, queue_id: int) -> int | None:
        """Returns where a queue ended when a group came that wants to begin there."""
        context, topic = self._context, self._context.store.topic(name)
        entry = context.clients.consumer_group(group)
        at_ms = came_ms(context, group, name)
        if topic is None or entry is None or at_ms is None:
            return None
        if entry.consume_from != ConsumeFrom.LATEST.value or queue_id >= topic.read_queue_count:
            return None
        return end_at(context, self._reader, topic, queue_id, at_ms)

    def _bounds(self, name: str, queue_id: int) -> tuple[int, int]:
        topic = self._topic(name)
        _check_queue(topic, queue_id, max(topic.read_queue_count, topic.write_queue_count))
        return self._context.store.queue_bounds(topic.topic_id, queue_id)

    def _topic(self, name: str) -> TopicConfig:
        topic = self._context.store.topic(name)
        if topic is None:
            raise TopicNotFoundError(f"topic[{name}] not exist")
        return topic


def _check_queue(topic: TopicConfig, queue_id: int, limit: int) -> None:
    if not 0 <= queue_id < limit:
        raise InvalidParameterError(
            f"queueId[{queue_id}] is illegal, topic {topic.name} has {limit} queues"
        )


def _unknown_group(name: str) -> GroupNotFoundError:
    return GroupNotFoundError(f"subscription group [{name}] does not exist")
