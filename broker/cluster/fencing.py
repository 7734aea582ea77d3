"""The start and the end of a forgotten broker group's fence. See `broker.replicated.fence`.

`forget` leaves a tombstone in each nameserver. A nameserver that has one says so in response to
each registration, until the leader reports that the fence is replicated. From then on, every
nameserver takes the fence from the leader's registration, even one that has missed `forget`.
"""

from __future__ import annotations

import logging

from broker.access.permissions import UPDATE, on_cluster
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.replicated.commands import encode_entry
from broker.replicated.feature_levels import Level
from broker.replicated.fence import SetFenced
from dledger.codes import RequestCode as Code
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

logger = logging.getLogger(__name__)


def can_replicate_fence(context: BrokerContext) -> bool:
    """Return whether this replica is the leader of a broker group that can store a fence."""
    return context.raft.is_serving and context.store.level >= Level.FIFTH_RELEASE


async def replicate_fence(context: BrokerContext) -> None:
    """Store a fence that only a nameserver has stated so far, if that is possible.

    Raises:
        DLedgerError: As for `RaftNode.submit`. The call can be repeated.
    """
    fence = context.fence
    if fence.is_fenced and not fence.stored.is_fenced and can_replicate_fence(context):
        await context.raft.submit(encode_entry(SetFenced(True)))
        logger.warning(
            "this broker group was forgotten; it refuses sends until `dledger broker-group add`: "
            "broker_name=%s",
            context.config.broker_name,
        )


class FenceProcessor:
    """Handler that ends the fence."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context

    @handles(Code.UNFENCE, at=HandledBy.LEADER, requires=[on_cluster(UPDATE)])
    async def unfence(self, connection: Connection, command: Command) -> None:
        """Accept sends again. The caller has deleted the nameservers' tombstones.

        Durability: committed on a majority before the response.
        """
        context = self._context
        await context.raft.read_barrier()
        if context.fence.is_fenced:
            if context.store.level >= Level.FIFTH_RELEASE:
                await replicate_fence(context)
                await context.raft.submit(encode_entry(SetFenced(False)))
            else:
                context.fence.reload()
            logger.info("broker group unfenced: broker_name=%s", context.config.broker_name)
        connection.reply(command)
