"""The start and the end of a broker group's fence and retirement. See `broker.replicated.fence`.

`forget` leaves a tombstone in each nameserver, which returns it in response to each registration.
The leader replicates the fence and reports its ID. Every nameserver, even one that has missed
`forget`, then keeps that ID as the tombstone until the leader reports the end of that fence. A
broker group that is restored to another state is thus fenced again.
"""

from __future__ import annotations

import asyncio
import logging

from broker.access.permissions import UPDATE, on_cluster
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.replicated.commands import encode_entry
from broker.replicated.feature_levels import Level
from broker.replicated.fence import SetFenced, SetRetired
from broker.topics.initial_offsets import encode_initial_offsets
from dledger.codes import RequestCode as Code
from dledger.message import validate_group
from dledger.remoting.bodies.migration import decode_body
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

logger = logging.getLogger(__name__)


def reported_fence(context: BrokerContext) -> bool | None:
    """Return whether the broker group is fenced, or None if this replica must not report that."""
    if not _can_replicate(context) or _is_renewal_due(context):
        return None
    return context.fence.stored.is_fenced


def reported_retirement(context: BrokerContext) -> bool | None:
    """Return whether the broker group is retired, or None if this replica may be outdated."""
    return context.fence.stored.is_retired if context.raft.is_serving else None


def _can_replicate(context: BrokerContext) -> bool:
    return context.raft.is_serving and context.store.level >= Level.DATA_IN_LOG


def _is_renewal_due(context: BrokerContext) -> bool:
    """A fence from before this process may be from a backup, and have ended in another copy."""
    stored = context.fence.stored
    return stored.is_fenced and stored.fence_id < context.boot_ms


async def replicate_fence(context: BrokerContext) -> None:
    """Store a fence that only a nameserver has stated so far, or renew its ID, if that is possible.

    Raises:
        DLedgerError: As for `RaftNode.submit`. The call can be repeated.
    """
    fence = context.fence
    is_new = fence.is_fenced and not fence.stored.is_fenced
    if (is_new or _is_renewal_due(context)) and _can_replicate(context):
        fence_id = max(context.clock.wall_ms(), context.boot_ms)
        await context.raft.submit(encode_entry(SetFenced(True, fence_id, fence.forgotten_ms)))
        logger.warning(
            "this broker group was forgotten; it refuses sends until `dledger broker-group add`: "
            "broker_name=%s",
            context.config.broker_name,
        )


class FenceHandlers:
    """Handlers that end the fence, and that set and remove the mark of a retirement."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context

    @handles(Code.UNFENCE, at=HandledBy.LEADER, requires=[on_cluster(UPDATE)])
    async def unfence(self, connection: Connection, command: Command) -> None:
        """Accept sends again. The caller has deleted the nameservers' tombstones.

        The request names each topic's consumer groups elsewhere. One that has never been here
        starts at the oldest message, or it would skip those sent before its next member starts.

        Durability: committed on a majority before the response.
        """
        context, consumers = self._context, decode_body(command.body, dict[str, list[str]])
        for group in set().union(*consumers.values()):
            validate_group(group)
        await context.raft.read_barrier()
        if context.fence.is_fenced:
            for name, groups in consumers.items():
                await self._start_groups(name, groups)
            if context.store.level >= Level.DATA_IN_LOG:
                await replicate_fence(context)
                await context.raft.submit(encode_entry(SetFenced(False)))
            else:
                context.fence.reload()
            context.audit(command, "unfenced this broker group")
            logger.info("broker group unfenced: broker_name=%s", context.config.broker_name)
        connection.reply(command)

    @handles(Code.SET_RETIRED, at=HandledBy.LEADER, requires=[on_cluster(UPDATE)])
    async def set_retired(self, connection: Connection, command: Command) -> None:
        """Stop storing new messages, or start again. Idempotent.

        Durability: committed on a majority and applied here before the response.
        """
        context, is_retired = self._context, decode_body(command.body, bool)
        await replicate_fence(context)  # the next entry would supersede a nameserver's notice
        await context.raft.submit(encode_entry(SetRetired(is_retired)))
        context.audit(command, f"set retired={is_retired} of this broker group")
        await context.raft.apply_barrier()
        logger.info(
            "retirement changed: broker_name=%s retired=%s", context.config.broker_name, is_retired
        )
        connection.reply(command)

    async def _start_groups(self, name: str, groups: list[str]) -> None:
        store = self._context.store
        if (topic := store.topic(name)) is not None and not topic.is_lite:
            queues = range(topic.read_queue_count)
            starts = {at: store.queue_bounds(topic.topic_id, at)[0] for at in queues}
            for command in encode_initial_offsets(store, name, starts, groups):
                await self._context.raft.submit(command)
        await asyncio.sleep(0)
