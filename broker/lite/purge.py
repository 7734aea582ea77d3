"""Handler for PURGE_LITE_TOPIC (dledger extension). Leader only."""

from __future__ import annotations

import logging

from broker.access.permissions import DELETE, on_topic
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.messages.lite_rules import not_a_parent
from broker.replicated.commands import encode_entry
from broker.replicated.feature_levels import Level, LevelTooLowError
from broker.replicated.lite_commands import SweepLite
from broker.replicated.lite_table import QUEUE_ID, LiteTable
from dledger.attributes import check_unprotected
from dledger.codes import RequestCode as Code
from dledger.errors import InvalidParameterError
from dledger.lite import check_lite_name
from dledger.remoting.bodies.lite import EXT_PURGED, PurgeLiteTopicHeader
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

logger = logging.getLogger(__name__)


class LitePurgeHandlers:
    """Handler that empties one lite topic for all consumer groups."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context

    @handles(Code.PURGE_LITE_TOPIC, at=HandledBy.LEADER, requires=[on_topic(DELETE)])
    async def purge(self, connection: Connection, command: Command) -> None:
        """Remove a lite topic's messages below an offset, oldest first. Idempotent.

        Durability: committed on a majority and applied here before the response.
        """
        context, header = self._context, command.header(PurgeLiteTopicHeader)
        parent, name = context.existing_topic(header.topic), check_lite_name(header.lite_topic)
        if not parent.is_lite:
            raise InvalidParameterError(str(not_a_parent(parent.name)))
        check_unprotected(parent, "purge")
        if context.store.level < Level.DATA_IN_LOG:
            raise LevelTooLowError("purging a lite topic", Level.DATA_IN_LOG, context.store.level)
        low, high = context.store.queue_bounds(parent.topic_id, QUEUE_ID)
        stop = context.numbering.inward(parent.topic_id, QUEUE_ID, header.offset)
        if not 0 <= stop <= high:
            end = context.numbering.outward(high)
            raise InvalidParameterError(f"invalid offset {header.offset}: expected 0 to {end}")
        table, count = LiteTable(context.store.rows, parent.topic_id), 0
        if (topic := table.topic(name)) is not None and low < stop:
            count = table.count_from(name, topic, low) - table.count_from(name, topic, stop)
        # No check of the write gate: this must work on a disk that the backlog has filled.
        entry = encode_entry(SweepLite(parent.topic_id, [(name, stop)], is_purge=True))
        is_complete = False
        while not is_complete:
            is_complete = bool(await context.raft.submit(entry))
        context.audit(command, f"purged lite topic {name} of topic {parent.name}: count={count}")
        logger.info("lite topic purged: topic=%s name=%s count=%d", parent.name, name, count)
        connection.reply(command, 0, {EXT_PURGED: str(count)})
