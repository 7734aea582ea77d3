"""Handlers for INVOKE_BROKER_TO_RESET_OFFSET and CLONE_GROUP_OFFSET. Serving leader only."""

from __future__ import annotations

import asyncio
import logging

from broker.access.permissions import MAKE, PIN, SEE, USE, checks, of_topic, on_group, on_topic
from broker.activity.consumer_activity import GroupQueue
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.messages.retention_policy import policy_of
from broker.offsets.commit_batcher import OffsetCommits
from broker.reading.message_reader import MessageReader
from broker.replicated.commands import encode_entry
from broker.replicated.lite_table import LiteTable
from broker.replicated.offset_resets import Key, PendingResets, ResetOffsets, ResetsFollowed
from broker.replicated.pop_commands import Ack, Acked, AckMessages
from broker.replicated.pop_table import (
    SPAN_MAX,
    pack_bits,
    queue_key,
    queue_row,
    run_of_message,
    run_pages,
    unpack_bits,
    valid_cursor,
)
from broker.replicated.topic_groups import ReleaseTopic, has_group_table, waits_for
from broker.scheduling.bulk_changes import PartlyDoneError, change_each
from broker.scheduling.time_slices import paced
from broker.topics.auto_creation import AutoCreator
from broker.topics.consumption import Consumption, awaited_groups, implicit_groups
from broker.topics.history_recorder import HistoryRecorder, is_skip
from dledger.access.audit import EXT_OPERATION, EXT_OPERATION_MESSAGE, Operation
from dledger.codes import DEAD_LETTER_PREFIX, RETRY_PREFIX
from dledger.codes import RequestCode as Code
from dledger.errors import (
    DLedgerError,
    FlowControlError,
    InvalidParameterError,
)
from dledger.message import decode_stored, validate_group
from dledger.model import MessageQueue, TopicConfig
from dledger.offset_history import EventKind, OffsetEvent
from dledger.remoting.admin_headers import CloneGroupOffsetHeader, ResetOffsetHeader
from dledger.remoting.bodies.queue_stats import encode_offset_table
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

logger = logging.getLogger(__name__)

LATEST = -1
_RUNS_PER_STEP = 512
_PINS = checks("Sub or Create or Update on a topic whose messages this would pin")


class ResetHandlers:
    """Handlers that reset the offsets of consumer groups."""

    def __init__(
        self,
        context: BrokerContext,
        creator: AutoCreator,
        reader: MessageReader,
        commits: OffsetCommits,
    ) -> None:
        self._commits = commits
        self._context = context
        self._creator = creator
        self._reader = reader
        self._outward = context.numbering.outward
        self._history = HistoryRecorder(context)
        self.pending = PendingResets(context.store.rows, self._follow)

    @handles(
        Code.INVOKE_BROKER_TO_RESET_OFFSET,
        at=HandledBy.LEADER,
        requires=[on_group(MAKE, "group"), on_topic(USE), _PINS],
    )
    async def reset(self, connection: Connection, command: Command) -> None:
        """Reset a consumer group in one or all queues of a topic and respond with the offsets.

        The target is the first message stored at or after `timestamp` (-1 means the end of the
        queue), or an explicit `offset` for a single queue. Consumers need not be online: they move
        with their next pull at the latest.

        If the request names the operation `skip` or `give-up`, only the message before `offset` is
        passed, and the group keeps its progress beyond that message.

        Raises:
            TopicNotFoundError, GroupNotFoundError: The topic or group does not exist.
            InvalidParameterError: The queue or offset is out of range, or the group broadcasts.
            PartlyDoneError: The message at `offset` was deleted during the call.

        Durability: committed on a majority and applied here before the response.
        """
        header = command.header(ResetOffsetHeader)
        topic = self._context.existing_topic(header.topic)
        self._check_group(header.group)
        queue_ids = list(range(topic.read_queue_count))
        if header.queue_id is not None and header.queue_id != -1:
            if header.queue_id not in queue_ids:
                raise InvalidParameterError(f"topic {topic.name} has no queue {header.queue_id}")
            queue_ids = [header.queue_id]
        explicit = header.offset if header.offset is not None and header.offset >= 0 else None
        if explicit is not None and len(queue_ids) != 1:
            raise InvalidParameterError(
                f"offset {explicit} needs a queue id: an offset applies to one queue only"
            )
        targets = [
            (queue_id, self._target(topic, queue_id, header.timestamp_ms, explicit))
            for queue_id in queue_ids
        ]
        self._authorize(command, header.group, topic.name, targets)
        skips = command.ext.get(EXT_OPERATION) in (Operation.SKIP, Operation.GIVE_UP)
        if skips and explicit:
            at = self._context.numbering.of_kept_message(topic.topic_id, queue_ids[0], explicit - 1)
            await self._skip(command, header.group, topic, queue_ids[0], at)
        else:
            await self._propose(command, header.group, topic.name, targets)
            if explicit is not None:
                self._check_still_stored(topic, *targets[0])
        name = self._context.config.broker_name
        table = {MessageQueue(topic.name, name, at): self._outward(to) for at, to in targets}
        await self._context.raft.apply_barrier()
        connection.reply(command, body=encode_offset_table(table))

    @handles(
        Code.CLONE_GROUP_OFFSET,
        at=HandledBy.LEADER,
        requires=[on_group(SEE, "srcGroup"), on_group(MAKE, "destGroup"), _PINS],
    )
    async def clone(self, connection: Connection, command: Command) -> None:
        """Copy one consumer group's offsets to another consumer group, for one topic or all.

        If the source consumer group has members online, topics that they do not subscribe to are
        skipped, unless the request sets `offline`. A topic that has released the source does not
        begin to wait for the target, unless the request names it. Neither do the source's own retry
        and dead-letter topics, which the target does not read.
        """
        header = command.header(CloneGroupOffsetHeader)
        validate_group(header.source_group)
        self._check_group(header.target_group)
        # A deposed leader could have stale offsets for the source group, or none.
        await self._context.raft.read_barrier()
        store, source = self._context.store, header.source_group
        online = self._context.clients.consumer_group(source)
        by_topic: dict[str, list[tuple[int, int]]] = {}
        async for topic in paced(sorted(store.topics_with_offsets(source))):
            is_consumed = header.offline or online is None or topic in online.subscriptions
            if is_consumed and header.topic in (None, "", topic):
                for (_, queue_id), offset in store.consumer_offsets(source, topic).items():
                    by_topic.setdefault(topic, []).append((queue_id, offset))
        for topic, targets in list(by_topic.items()):
            if not self._stays_released(header, topic):
                self._authorize(command, header.target_group, topic, targets)
            elif not self._context.may(command, of_topic(topic, PIN)):
                del by_topic[topic]  # it would stay pinned if the release failed
        await change_each(
            by_topic, lambda topic: self._clone(command, header, topic, by_topic[topic])
        )
        await self._context.raft.apply_barrier()
        connection.reply(command)

    def _authorize(
        self, command: Command, group: str, topic: str, targets: list[tuple[int, int]]
    ) -> None:
        """Raise `PermissionDeniedError` if offsets would pin a topic that the user may not pin."""
        context = self._context
        if context.authorizer is not None and self._pins(group, topic, targets):
            is_visible = context.may(command, of_topic(topic, USE + MAKE))
            need = of_topic(topic if is_visible else "", PIN)
            context.require(command, need, named=need.name)

    def _pins(self, group: str, name: str, targets: list[tuple[int, int]]) -> bool:
        """Return whether offsets add a group to a topic, or enlarge a kept or limited backlog."""
        context, topic = self._context, self._context.store.topic(name)
        if topic is None or group not in {*awaited_groups(context, name), *implicit_groups(name)}:
            return True
        policy, position = policy_of(topic), Consumption(context.store, {}).position
        limits = policy.keep_until_consumed, policy.backlog_messages_max, policy.backlog_bytes_max
        return any(limits) and any(offset < position(group, topic, at) for at, offset in targets)

    def _stays_released(self, header: CloneGroupOffsetHeader, topic: str) -> bool:
        """Return whether a clone must not make a topic begin to wait for its target."""
        store, source, target = self._context.store, header.source_group, header.target_group
        is_own = topic in (RETRY_PREFIX + source, DEAD_LETTER_PREFIX + source)
        is_released = store.group(source) is not None and not waits_for(store, topic, source)
        is_listed = has_group_table(store) and waits_for(store, topic, target)
        return not header.topic and (is_own or is_released) and not is_listed

    async def _clone(
        self,
        command: Command,
        header: CloneGroupOffsetHeader,
        topic: str,
        targets: list[tuple[int, int]],
    ) -> None:
        target, stays_released = header.target_group, self._stays_released(header, topic)
        if stays_released and not has_group_table(self._context.store):
            return  # without the table, a topic waits for every group that has offsets in it
        await asyncio.sleep(0)  # for its turn
        await self._propose(command, target, topic, targets)
        if stays_released:
            await self._context.raft.submit(encode_entry(ReleaseTopic(topic, target)))

    async def _skip(
        self, command: Command, group: str, topic: TopicConfig, queue_id: int, offset: int
    ) -> None:
        """Pass one message, unless the consumer group is past it already."""
        context, store, shown = self._context, self._context.store, self._outward(offset)
        await context.raft.read_barrier()
        self._check_same_message(command, topic, queue_id, offset)
        key = queue_key(group, topic.topic_id, queue_id)
        stored = self._commits.latest(store, group, topic.name, queue_id)
        cursor = valid_cursor(queue_row(store.rows, key), -1 if stored is None else stored)
        event = OffsetEvent(EventKind.SKIPPED, context.clock.wall_ms(), offset, offset + 1)
        is_lite = topic.is_lite and LiteTable(store.rows, topic.topic_id).group(group) is not None
        if offset < cursor or is_lite:
            run = run_of_message(store.rows, key, offset) if cursor >= 0 else None
            if run is not None:
                ack = Ack(group, topic.name, queue_id, run, pack_bits(1 << offset - run.start))
                await self._acknowledge(ack, event)
                context.audit(
                    command,
                    f"skipped a message for group {group} in topic {topic.name}: "
                    f"queue={queue_id} offset={shown}",
                )
            elif is_lite:  # moving the offset would void the positions in all lite topics
                raise InvalidParameterError(
                    f"the message at {shown} is not in flight for consumer group {group}: in a "
                    "lite topic, only a delivered message can be skipped"
                )
            return
        at = max(stored or 0, store.queue_bounds(topic.topic_id, queue_id)[0])
        if at < offset:
            raise InvalidParameterError(
                f"consumer group {group} is at offset {self._outward(at)} of {topic.name} queue "
                f"{queue_id}: the message at {shown} is not the next one"
            )
        if at == offset:
            # Consumers that have yet to follow an earlier reset must still drop what they have.
            pending = self.pending.target((group, topic.topic_id, queue_id))
            is_reset = pending is not None and not is_skip(
                context, group, topic.topic_id, queue_id, pending
            )
            await self._propose(
                command, group, topic.name, [(queue_id, offset + 1)], None if is_reset else event
            )

    def _check_same_message(
        self, command: Command, topic: TopicConfig, queue_id: int, offset: int
    ) -> None:
        """Raise if the offset of the message that a request names has been assigned again."""
        named = command.ext.get(EXT_OPERATION_MESSAGE)
        stored = self._reader.stored(topic.topic_id, queue_id, offset) if named else None
        if stored and decode_stored(stored, decompress=False).offset_message_id != named:
            raise InvalidParameterError(
                f"offset {self._outward(offset)} of {topic.name} queue {queue_id} now has another "
                "message, as after a forced switch: look the message up again"
            )

    async def _acknowledge(self, ack: Ack, event: OffsetEvent) -> None:
        """Acknowledge a popped message on behalf of an operator."""
        self._context.gate.check()
        self._history.propose(ack.group, ack.topic, [(ack.queue_id, event)])
        if await self._context.raft.submit(encode_entry(AckMessages([ack]))) == (Acked.STALE,):
            raise FlowControlError("the message was delivered again meanwhile; try again")

    async def _propose(
        self,
        command: Command,
        group: str,
        topic: str,
        targets: list[tuple[int, int]],
        skip: OffsetEvent | None = None,
    ) -> None:
        acked = {
            at: await self._acked_before(group, topic, at, to) for at, to in targets if not skip
        }
        self._context.gate.check()
        self._warn_of_new_group(group, topic)
        self._creator.ensure_group_soon(group)
        self._context.scheduler.charge(10 * len(targets))
        self._commits.flush()  # earlier commits must not undo the reset
        events = []
        for queue_id, offset in targets:
            event = skip or self._reset_event(group, topic, queue_id, offset, acked[queue_id])
            events.append((queue_id, event))
            self._context.activity.period_ended(GroupQueue(group, topic, queue_id))
        shown = [(at, self._outward(offset)) for at, offset in targets]
        before = (self._commits.latest(self._context.store, group, topic, at) for at, _ in shown)
        moves = " ".join(
            f"queue{at}={None if old is None else self._outward(old)}->{new}"
            for old, (at, new) in zip(before, shown, strict=True)
        )
        await self._context.raft.submit(encode_entry(ResetOffsets(group, topic, targets, events)))
        self._context.audit(
            command, f"moved the offsets of group {group} in topic {topic}: {moves}"
        )
        logger.info(
            "consumer offsets reset: group=%s topic=%s new_offsets=%s", group, topic, shown[:64]
        )

    def _warn_of_new_group(self, group: str, name: str) -> None:
        """Warn if a reset creates a group for which a topic will keep messages or refuse sends."""
        store = self._context.store
        if group == name or store.group(group) is not None or (topic := store.topic(name)) is None:
            return
        if (policy := policy_of(topic)).keep_until_consumed or policy.has_backlog_limit:
            logger.warning(
                "an offset reset makes a topic wait for a new consumer group; delete the group if "
                "its name is a mistake: group=%s topic=%s",
                group,
                name,
            )

    def _reset_event(
        self, group: str, name: str, queue_id: int, offset: int, acked: int
    ) -> OffsetEvent:
        context, topic = self._context, self._context.store.topic(name)
        low = pulled = 0
        if topic is not None:
            low, _ = context.store.queue_bounds(topic.topic_id, queue_id)
            pulled = context.statistics.pull_offset(group, topic.topic_id, queue_id) or 0
        now_ms = context.clock.wall_ms()
        return OffsetEvent(EventKind.RESET, now_ms, low, offset, pulled, acked=acked)

    async def _acked_before(self, group: str, name: str, queue_id: int, offset: int) -> int:
        """Count the popped messages that are done, from the committed offset up to `offset`."""
        store = self._context.store
        topic, stored = store.topic(name), store.consumer_offset(group, name, queue_id)
        if topic is None or stored is None or offset <= stored:
            return 0
        key = queue_key(group, topic.topic_id, queue_id)
        stop, unacked = min(offset, valid_cursor(queue_row(store.rows, key), stored)), 0
        for page in run_pages(store.rows, key, _RUNS_PER_STEP) if stop > stored else ():
            unacked += sum(
                (unpack_bits(run.bits) & (1 << min(stop - start, SPAN_MAX)) - 1).bit_count()
                for start, run in page
                if start < stop
            )
            if len(page) == _RUNS_PER_STEP:
                await asyncio.sleep(0)
        return max(0, stop - stored - unacked)

    def _check_group(self, name: str) -> None:
        validate_group(name)
        self._creator.check_group(name)
        online = self._context.clients.consumer_group(name)
        if online is not None and online.message_model == "BROADCASTING":
            raise InvalidParameterError(
                f"cannot set the offsets of consumer group {name}: it broadcasts, so "
                "its consumers keep their own offsets"
            )

    def _check_still_stored(self, topic: TopicConfig, queue_id: int, offset: int) -> None:
        """Raise if a trim that preceded the reset in the log has deleted its target."""
        offset_min, _ = self._context.store.queue_bounds(topic.topic_id, queue_id)
        if offset < offset_min:
            raise PartlyDoneError(
                f"retention has just deleted offset {self._outward(offset)} of queue {queue_id}: "
                f"the consumer group continues at {self._outward(offset_min)}"
            )

    def _target(
        self, topic: TopicConfig, queue_id: int, timestamp_ms: int, explicit: int | None
    ) -> int:
        offset_min, offset_max = self._context.store.queue_bounds(topic.topic_id, queue_id)
        if explicit is not None:
            stored = self._context.numbering.inward(topic.topic_id, queue_id, explicit)
            if not offset_min <= stored <= offset_max:
                raise InvalidParameterError(
                    f"invalid offset {explicit} for queue {queue_id}: expected "
                    f"{self._outward(offset_min)} to {self._outward(offset_max)}"
                )
            return stored
        if timestamp_ms == LATEST:
            return offset_max
        return self._reader.search_by_time(topic, queue_id, timestamp_ms, upper=False)

    def _follow(self, key: Key, offset: int) -> None:
        group, topic_id, queue_id = key
        command = encode_entry(ResetsFollowed(group, topic_id, [(queue_id, offset)]))

        def done(_result: object, error: DLedgerError | None) -> None:
            self.pending.settled(key, offset)
            if error is not None:
                logger.info(
                    (
                        "cannot record that a consumer group has completed an offset reset: "
                        "group=%s reason=%s"
                    ),
                    group,
                    error,
                )

        self._commits.flush()  # commits made before the consumer reached the target
        topic = self._context.store.topic_by_id(topic_id)
        if topic is not None:
            self._commits.discard_proposed(group, topic.name, queue_id)
        try:
            self._context.raft.propose(command, done)
        except DLedgerError as error:
            done(None, error)
