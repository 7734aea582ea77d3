"""Handlers for consumer offsets and queue offsets. Serving leader only.

QUERY_CONSUMER_OFFSET and GET_MAX_OFFSET determine where a client starts reading and must not be
stale. They are served only after a majority has confirmed this replica's leadership.
"""

from __future__ import annotations

from collections.abc import Callable

from broker.access.permissions import SEE, SUB, USE, on_group, on_topic
from broker.activity.consumer_activity import GroupQueue
from broker.clients.crashes import CrashHandlers
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles, respond
from broker.messages.retention_policy import policy_of
from broker.offsets.commit_batcher import OffsetCommits
from broker.pull.admission import check_not_lite, is_behind_rewind
from broker.pull.latest_offset import SubscriptionTimeHandlers, end_at_subscription
from broker.reading.message_reader import MessageReader
from broker.replicated.forced_switch import epoch_of_switch, is_only_rewind
from broker.replicated.offset_resets import PendingResets, is_fenced, offset_epoch
from broker.replicated.topic_generations import first_offset
from broker.system_topics import reads_whole
from broker.topics.auto_creation import AutoCreator, definite_failure
from broker.topics.history_recorder import HistoryRecorder
from dledger.codes import (
    EXT_BY_HAND,
    EXT_CLAIM,
    EXT_KEPT,
    EXT_OFFSET_EPOCH,
    EXT_ONLY,
    EXT_WALL_MS,
    LANGUAGE,
    ONLY_FIRST,
)
from dledger.codes import RequestCode as Code
from dledger.errors import (
    DLedgerError,
    FlowControlError,
    InvalidParameterError,
    NotFoundError,
    NotLeaderError,
)
from dledger.model import GroupConfig, TopicConfig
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


class OffsetHandlers:
    """Handlers that query offsets and commit consumer offsets."""

    def __init__(
        self,
        context: BrokerContext,
        creator: AutoCreator,
        commits: OffsetCommits,
        reader: MessageReader,
        resets: PendingResets,
        times: SubscriptionTimeHandlers,
        crashes: CrashHandlers,
        *,
        redirect: Callable[[Connection, Command], None],
    ) -> None:
        """`redirect` receives requests that had no effect because leadership was lost."""
        self._redirect = redirect
        self._context = context
        self._creator = creator
        self._commits = commits
        self._reader = reader
        self._resets = resets
        self._times = times
        self._crashes = crashes
        self._history = HistoryRecorder(context)

    @handles(
        Code.QUERY_CONSUMER_OFFSET, at=HandledBy.LEADER, requires=[on_group(SEE), on_topic(SEE)]
    )
    async def query_consumer_offset(self, connection: Connection, command: Command) -> None:
        """Respond with the next offset that a consumer group will consume.

        If the consumer group has no stored offset, there are three fallbacks:

        * In a retry or dead-letter topic, respond with the offset of the oldest message.
        * If the queue's first message is recent (see `BrokerConfig.young_queue_bytes`), respond
          with its offset, as RocketMQ's clients expect.
        * If the consumer group starts at the latest message, respond with the queue's end offset at
          the time it subscribed. Its clients would query the end later and miss messages. In a
          kept topic, a group whose setting is unknown gets the offset of the oldest message.

        With EXT_CLAIM, the body reports repeated crashes of the queue's earlier owners.

        Raises:
            NotFoundError: No offset is stored and no fallback applies.
        """
        header = command.header(QueryConsumerOffsetHeader)
        await self._context.raft.read_barrier()
        store = self._context.store
        offset, epoch = None, 0
        if (topic := store.topic(header.topic)) is not None:
            key = header.consumer_group, topic.topic_id, header.queue_id
            offset, epoch = self._resets.target(key), offset_epoch(store.rows, key)
        if offset is None:
            offset = store.consumer_offset(header.consumer_group, header.topic, header.queue_id)
        if offset is None and header.set_zero_if_not_found is not False:
            if topic is not None and reads_whole(header.consumer_group, topic.name):
                offset = store.queue_bounds(topic.topic_id, header.queue_id)[0]
            else:
                offset = self._young_queue_start(header.topic, header.queue_id)
            if offset is None:
                offset = await self._end_at_subscription(
                    header.consumer_group, header.topic, header.queue_id
                )
        if offset is None:
            raise NotFoundError("Not found, maybe this group consumer boot first")
        queue = GroupQueue(header.consumer_group, header.topic, header.queue_id)
        report = self._crashes.claim(connection.id, queue) if EXT_CLAIM in command.ext else b""
        ext = {"offset": str(self._context.numbering.outward(offset)), EXT_OFFSET_EPOCH: str(epoch)}
        connection.reply(command, 0, ext, body=report)

    @handles(
        Code.UPDATE_CONSUMER_OFFSET, at=HandledBy.LEADER, requires=[on_group(SUB), on_topic(SUB)]
    )
    def update_consumer_offset(self, connection: Connection, command: Command) -> None:
        """Commit the next offset that a consumer group will consume. It may move backwards.

        These commits succeed but have no effect:

        * a commit from a consumer that has not yet moved to the target of an offset reset
        * a commit with an older offset epoch (header field EXT_OFFSET_EPOCH)
        * a commit for a topic that has since been deleted and re-created
        * a conditional commit (header field EXT_ONLY) whose condition does not hold
        * a consumer's commit of an offset from another generation (see `Numbering`)

        Raises:
            DLedgerError: The request was refused.
        """
        header = command.header(UpdateConsumerOffsetHeader)
        topic = self._context.existing_topic(header.topic)
        _check_queue(topic, header.queue_id, topic.queue_count)
        check_not_lite(self._context, topic, header.consumer_group)
        if header.commit_offset < 0:
            raise InvalidParameterError(
                f"commitOffset must not be negative, got {header.commit_offset}"
            )

        numbering, is_by_hand = self._context.numbering, EXT_BY_HAND in command.ext
        convert = numbering.inward if is_by_hand else numbering.current
        wanted = convert(topic.topic_id, header.queue_id, header.commit_offset)
        if is_by_hand:
            self._check_no_pending_reset(header, topic, wanted)
        if wanted is None or self._is_outdated(
            header.consumer_group, topic, header.queue_id, wanted, header.offset_epoch
        ):
            self._context.tasks.spawn(self._ignore(connection, command), "outdated-offset")
            return

        offset = wanted
        if self._skips_future_messages(topic, header.queue_id, offset):
            raise self._beyond_end_error(topic, header.queue_id, offset)

        def committed(error: DLedgerError | None) -> None:
            if error is None:
                self._confirm(connection, command, header, numbering.outward(offset))
            else:
                respond(connection, command, error, self._redirect)

        def with_group(group: GroupConfig | None, error: DLedgerError | None) -> None:
            nonlocal offset
            if group is None:
                # The group's creation may be indeterminate, but the offset was not stored.
                committed(definite_failure(error, f"group {header.consumer_group}"))
                return
            queue_ref = group.name, topic.name, header.queue_id
            known, only = (
                self._commits.latest(self._context.store, *queue_ref),
                command.ext.get(EXT_ONLY),
            )
            if only is not None and known is not None and (only == ONLY_FIRST or offset <= known):
                offset = known  # commit it again, so that it is durable before the response
            try:
                if known is None and only == ONLY_FIRST:
                    self._record_start(group.name, topic, header.queue_id, offset)
                elif offset != known:
                    by_member = bool(self._context.clients.client_id_of(group.name, connection.id))
                    self._record_period(topic, GroupQueue(*queue_ref), known, offset, by_member)
                self._commits.add(*queue_ref, offset, committed)
            except DLedgerError as refused:
                committed(refused)
            else:
                self._record_activity(*queue_ref, offset)

        self._context.scheduler.charge(6)
        self._creator.ensure_group(header.consumer_group, with_group)

    def _confirm(
        self,
        connection: Connection,
        command: Command,
        header: UpdateConsumerOffsetHeader,
        offset: int,
    ) -> None:
        """Respond to a commit that has stored `offset`, and audit it if a tool made it."""
        if EXT_BY_HAND in command.ext:
            self._context.audit(
                command,
                f"committed an offset of group {header.consumer_group} in topic {header.topic}: "
                f"queue={header.queue_id} offset={offset}",
            )
        if offset == header.commit_offset:
            connection.reply(command)
        else:
            connection.reply(command, 0, {EXT_KEPT: offset})

    def _record_start(self, group: str, topic: TopicConfig, queue_id: int, offset: int) -> None:
        """Propose what precedes an initial offset in the log. Its commit reports the outcome."""
        for entry in self._times.start_entries(group, topic.name):
            self._context.raft.propose(entry, lambda *_: None)
        self._history.starts(group, topic, queue_id, offset)

    def _check_no_pending_reset(
        self, header: UpdateConsumerOffsetHeader, topic: TopicConfig, offset: int | None
    ) -> None:
        """Raise `InvalidParameterError` if a pending offset reset would undo a commit."""
        target = self._resets.target((header.consumer_group, topic.topic_id, header.queue_id))
        if target is not None and target != offset:
            target = self._context.numbering.outward(target)
            raise InvalidParameterError(
                f"{header.consumer_group} has yet to follow a reset to offset {target} in queue "
                f"{header.queue_id} of {topic.name}: replace that reset, as move_offset does"
            )

    def _skips_future_messages(self, topic: TopicConfig, queue_id: int, offset: int) -> bool:
        """Return whether a commit is beyond the queue's end, where that is not allowed.

        After a forced switch without a base, it may be the offset of a lost message.
        """
        store = self._context.store
        is_checked = policy_of(topic).keep_until_consumed or epoch_of_switch(store.rows) > 0
        return is_checked and offset > store.queue_bounds(topic.topic_id, queue_id)[1]

    def _beyond_end_error(self, topic: TopicConfig, queue_id: int, offset: int) -> DLedgerError:
        offset = self._context.numbering.outward(offset)
        if self._context.store.applied_index < self._context.raft.commit_index:
            # A follower may have served the messages already.
            return FlowControlError(
                f"the leader has yet to apply offset {offset} of queue {queue_id} of "
                f"{topic.name}: try again"
            )
        is_kept = policy_of(topic).keep_until_consumed
        reason = (
            "keeps its messages until they are consumed" if is_kept else "has had a forced switch"
        )
        return InvalidParameterError(
            f"offset {offset} is beyond the end of queue {queue_id} of {topic.name}, "
            f"which {reason}: commit at most the queue's end"
        )

    async def _ignore(self, connection: Connection, command: Command) -> None:
        """Respond to an outdated commit with success, after confirming leadership."""
        try:
            await self._context.raft.read_barrier()
        except NotLeaderError:
            self._redirect(connection, command)
        except DLedgerError as error:
            connection.reply_error(command, error)
        else:
            connection.reply(command)

    def commit_from_pull(self, group: str, topic: str, queue_id: int, offset: int) -> None:
        """Commit the offset carried by a pull, on a best-effort basis.

        Pulls repeat the same offset many times, so only an offset above the committed one is
        proposed. A lower offset is outdated: to move backwards, clients always send an explicit
        commit request. RocketMQ's clients do so immediately after a reset or correction.
        """
        if not self._context.raft.is_serving or self._context.store.group(group) is None:
            return
        known = self._commits.latest(self._context.store, group, topic, queue_id)
        if known is not None and offset <= known:
            return
        config = self._context.existing_topic(topic)
        if self._is_outdated(group, config, queue_id, offset):
            return
        if self._skips_future_messages(config, queue_id, offset):
            return
        try:
            self._record_period(config, GroupQueue(group, topic, queue_id), known, offset, True)
            self._commits.add(group, topic, queue_id, offset)
        except DLedgerError:
            return
        self._record_activity(group, topic, queue_id, offset)

    def record_member_commit(self, topic: TopicConfig, queue: GroupQueue, offset: int) -> None:
        """Record in the offset's history a member's commit that another handler proposes next.

        Raises:
            DLedgerError: Nothing was recorded, so the offset must not be stored.
        """
        known = self._commits.latest(self._context.store, *queue)
        self._record_period(topic, queue, known, offset, True)
        self._record_activity(*queue, offset)

    def _record_period(
        self, topic: TopicConfig, queue: GroupQueue, known: int | None, offset: int, by_member: bool
    ) -> None:
        """Record in the offset's history what a commit from `known` to `offset` proves."""
        manner = self._history.manner_of_commit(queue.group, topic, by_member=by_member)
        first = offset if known is None else None
        self._history.advances(queue, manner, first=first, flush=self._commits.flush)

    def _record_activity(self, group: str, topic: str, queue_id: int, offset: int) -> None:
        queue = GroupQueue(group, topic, queue_id)
        context = self._context
        if (count := context.activity.committed(queue, offset, context.clock.wall_ms())) > 0:
            context.jobs.finished(group, count)

    @handles(Code.GET_MAX_OFFSET, at=HandledBy.LEADER, requires=[on_topic(USE)])
    async def max_offset(self, connection: Connection, command: Command) -> None:
        """Respond with the offset that a queue's next message will get."""
        header = command.header(GetMaxOffsetHeader)
        await self._context.raft.read_barrier()
        _, offset_max = self._bounds(header.topic, header.queue_id)
        offset_max = self._context.numbering.outward(offset_max)
        now_ms = self._context.clock.wall_ms()
        connection.reply(command, 0, {"offset": str(offset_max), EXT_WALL_MS: str(now_ms)})

    @handles(Code.GET_MIN_OFFSET, at=HandledBy.LEADER, requires=[on_topic(USE)])
    def min_offset(self, connection: Connection, command: Command) -> None:
        """Respond with the offset of a queue's oldest retained message.

        RocketMQ's clients refuse to seek below it, so they get the message's earliest offset.
        """
        header, numbering = command.header(GetMinOffsetHeader), self._context.numbering
        offset_min, _ = self._bounds(header.topic, header.queue_id)
        if command.client_language == LANGUAGE:
            offset_min = numbering.outward(offset_min)
        else:
            topic_id = self._context.existing_topic(header.topic).topic_id
            offset_min = numbering.lowest(topic_id, header.queue_id, offset_min)
        connection.reply(command, 0, {"offset": str(offset_min)})

    @handles(Code.SEARCH_OFFSET_BY_TIMESTAMP, at=HandledBy.LEADER, requires=[on_topic(USE)])
    def search_by_time(self, connection: Connection, command: Command) -> None:
        """Respond with the queue offset for a store timestamp."""
        header = command.header(SearchOffsetHeader)
        topic = self._context.existing_topic(header.topic)
        _check_queue(topic, header.queue_id, topic.read_queue_count)
        upper = header.boundary_type.upper() == "UPPER"
        offset = self._reader.search_by_time(
            topic, header.queue_id, header.timestamp_ms, upper=upper
        )
        connection.reply(command, 0, {"offset": str(self._context.numbering.outward(offset))})

    @handles(Code.GET_EARLIEST_MESSAGE_STORE_TIME, at=HandledBy.LEADER, requires=[on_topic(USE)])
    def earliest_store_time(self, connection: Connection, command: Command) -> None:
        """Respond with the store time of a queue's oldest message, or -1 if it is empty."""
        header = command.header(GetEarliestStoreTimeHeader)
        offset_min, _ = self._bounds(header.topic, header.queue_id)
        topic = self._context.existing_topic(header.topic)
        time_ms = self._reader.store_timestamp(topic.topic_id, header.queue_id, offset_min)
        connection.reply(command, 0, {"timestamp": str(-1 if time_ms is None else time_ms)})

    def _is_outdated(
        self, group: str, topic: TopicConfig, queue_id: int, offset: int, epoch: int | None = None
    ) -> bool:
        """Return whether a commit predates a reset or belongs to an earlier topic generation.

        A commit of exactly the reset's target offset completes the reset, in any epoch. That of a
        forced switch needs a pull: its target is what a consumer that has not moved commits too.
        """
        store, key = self._context.store, (group, topic.topic_id, queue_id)
        target = self._resets.target(key)
        if target is not None and is_behind_rewind(self._context, key, target, offset):
            self._resets.record_reached(key, target)
            target = None
        if target is not None and offset != target:
            return True
        if target is not None:
            if not is_only_rewind(store.rows, key):
                self._resets.record_reached(key, offset)
        elif is_fenced(store.rows, key, epoch):
            return True
        elif offset < store.queue_bounds(topic.topic_id, queue_id)[0]:
            return offset < first_offset(store.rows, topic.name, queue_id)
        return False

    def _young_queue_start(self, name: str, queue_id: int) -> int | None:
        """Return a queue's first offset if its first message is near the log's end, else None."""
        store = self._context.store
        topic = store.topic(name)
        if topic is None:
            return None
        first = first_offset(store.rows, name, queue_id)
        young_bytes = self._context.config.young_queue_bytes
        is_young = self._reader.is_young_queue(topic.topic_id, queue_id, young_bytes, first=first)
        return first if is_young else None

    async def _end_at_subscription(self, group: str, name: str, queue_id: int) -> int | None:
        """Return a queue's end offset at `start_ms`, or None if the client is to choose."""
        context = self._context
        at_ms = await self._times.start_ms(group, name) if context.store.topic(name) else None
        topic = context.store.topic(name)
        if topic is None or at_ms is None or queue_id >= topic.read_queue_count:
            return None
        return end_at_subscription(context, self._reader, GroupQueue(group, name, queue_id), at_ms)

    def _bounds(self, name: str, queue_id: int) -> tuple[int, int]:
        topic = self._context.existing_topic(name)
        _check_queue(topic, queue_id, topic.queue_count)
        return self._context.store.queue_bounds(topic.topic_id, queue_id)


def _check_queue(topic: TopicConfig, queue_id: int, limit: int) -> None:
    if not 0 <= queue_id < limit:
        raise InvalidParameterError(
            f"queueId[{queue_id}] is illegal, topic {topic.name} has {limit} queues"
        )
