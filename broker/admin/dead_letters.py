"""Handler for DELETE_DEAD_LETTERS (dledger extension). Leader only."""

from __future__ import annotations

import logging

from broker import system_topics
from broker.access.permissions import DELETE, on_group
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.replicated import commands
from broker.replicated.forced_switch import epoch_of_switch
from broker.topics.history_recorder import HistoryRecorder
from dledger.attributes import check_unprotected
from dledger.codes import RequestCode as Code
from dledger.errors import InvalidParameterError
from dledger.remoting.admin_headers import DeleteDeadLettersHeader
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

logger = logging.getLogger(__name__)


class DeadLetterHandlers:
    """Handler that deletes the oldest dead letters of a consumer group."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context

    @handles(Code.DELETE_DEAD_LETTERS, at=HandledBy.LEADER, requires=[on_group(DELETE, "group")])
    async def delete(self, connection: Connection, command: Command) -> None:
        """Delete the dead letters of one queue that are below an offset. Idempotent.

        Durability: committed on a majority and applied here before the response.
        """
        context, header = self._context, command.header(DeleteDeadLettersHeader)
        name = system_topics.dead_letter_topic(header.group)
        topic = context.existing_topic(name)
        check_unprotected(topic, "purge")
        if not 0 <= header.queue_id < topic.read_queue_count:
            raise InvalidParameterError(
                f"invalid queueId {header.queue_id}: expected 0 to {topic.read_queue_count - 1}"
            )
        numbering, epoch = context.numbering, header.offset_epoch
        # Even kept dead letters must stay, since their replay may be lost.
        stop = numbering.current(topic.topic_id, header.queue_id, header.offset)
        if stop is None or (epoch is not None and epoch < epoch_of_switch(context.store.rows)):
            raise InvalidParameterError(
                f"offset {header.offset} of {name} predates a forced switch or a restore: list "
                "the dead letters again"
            )
        low, high = context.store.queue_bounds(topic.topic_id, header.queue_id)
        if not 0 <= stop <= high:
            expected = f"{numbering.base} to {numbering.outward(high)}"
            raise InvalidParameterError(f"invalid offset {header.offset}: expected {expected}")
        # No check of the write gate: this must work on a disk that dead letters have filled.
        minimum = (topic.topic_id, header.queue_id, stop)
        history = HistoryRecorder(context)
        events = history.trim_events([(minimum[:2], stop)])
        await context.raft.submit(commands.encode_trim_queues([minimum]))
        history.deleted(events)
        count = max(0, stop - low)
        context.audit(
            command,
            f"deleted dead letters of group {header.group}: count={count} "
            f"queue={header.queue_id} before_offset={header.offset}",
        )
        logger.info("dead letters deleted: group=%s count=%d", header.group, count)
        await context.raft.apply_barrier()
        connection.reply(command)
