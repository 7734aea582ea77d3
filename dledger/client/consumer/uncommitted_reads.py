"""The warning for a pull consumer that reads a kept topic and never commits.

The topic waits for the consumer's group from its first pull. A missing commit does not show that
the group is done with the topic, so only an operator can release it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from dledger.client.cluster.session import ClientSession
from dledger.client.consumer.offset_requests import Offsets
from dledger.errors import DLedgerError
from dledger.model import MessageQueue

logger = logging.getLogger(__name__)

_TIMEOUT_S: Final = 1.0


async def warn_if_awaited(
    session: ClientSession, group: str, queues: Iterable[MessageQueue]
) -> None:
    """Warn about the kept topics of some queues in which a group has never made progress."""
    offsets = Offsets(session)
    with suppress(DLedgerError, TimeoutError):
        async with asyncio.timeout(_TIMEOUT_S):
            for topic, queue in {queue.topic: queue for queue in queues}.items():
                first = await offsets.subscription_time(group, queue)
                if first and first.is_kept and not await _has_progress(session, group, topic):
                    logger.warning(
                        "a topic that is kept until consumed waits for a consumer group that has "
                        "committed nothing; call commit(), or run `dledger consumer release` and "
                        "look at messages without a group: topic=%s group=%s",
                        *(topic, group),
                    )


async def _has_progress(session: ClientSession, group: str, topic: str) -> bool:
    """Brokers give a group that they know from another broker group the oldest offset."""
    offsets = Offsets(session)
    for queue in (await session.route(topic)).subscribe_queues:
        committed = await offsets.committed(group, queue)
        if committed is not None and committed > await offsets.minimum(queue):
            return True
    return False
