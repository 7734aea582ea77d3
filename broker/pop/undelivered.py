"""The release of messages that a pop has leased but could not read. Leader only."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Final

from broker.context import BrokerContext
from broker.replicated.commands import encode_entry
from broker.replicated.feature_levels import Level
from broker.replicated.pop_commands import Change, ChangeVisibility
from broker.replicated.pop_table import RunKey
from broker.task_health import FATAL_ERRORS
from dledger.errors import DLedgerError

logger = logging.getLogger(__name__)

_VISIBLE_AT_ONCE: Final = 0


async def release_undelivered(
    context: BrokerContext, group: str, topic: str, messages: Iterable[tuple[int, RunKey, int]]
) -> None:
    """Make messages visible again without counting their delivery.

    If that fails, they are redelivered when their lease ends.

    Args:
        context: The broker context.
        group, topic: The consumer group and the topic of the pop.
        messages: The queue ID, run and offset of each message.
    """
    if context.store.level < Level.TOPIC_POLICIES:
        return
    changes = [Change(group, topic, *each, _VISIBLE_AT_ONCE, is_release=True) for each in messages]
    command = ChangeVisibility(context.clock.wall_ms(), changes, context.group_clock.stamp_ms())
    try:
        context.gate.check()
        await context.raft.submit(encode_entry(command))
    except FATAL_ERRORS:
        raise
    except DLedgerError as error:
        logger.debug("cannot release undelivered messages: group=%s error=%s", group, error)
