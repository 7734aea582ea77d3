"""What follows if a pull consumer reads a kept topic and never commits.

The topic waits for the consumer's group from its first pull, and would do so for good after a
script that only looks at messages. A consumer that ends normally without a commit therefore undoes
its own subscription. It never undoes that of an earlier member, nor that of a group with progress.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from functools import partial
from typing import Final

from dledger.client.cluster.session import ClientSession
from dledger.client.consumer.initial_offsets import InitialOffsets
from dledger.client.consumer.offset_requests import Offsets
from dledger.codes import RequestCode
from dledger.errors import DLedgerError
from dledger.model import MessageQueue
from dledger.remoting.bodies.topic_groups import ReleaseTopicHeader

logger = logging.getLogger(__name__)

_TIMEOUT_S: Final = 3.0  # per topic
_NOT_FINISHED: Final = "the consumer was not closed by the normal end of a `with` block"
_NOT_REVOCABLE: Final = "the group has subscribed before, or does not start at the earliest message"


async def release_topics(
    session: ClientSession,
    group: str,
    queues: Iterable[MessageQueue],
    initial: InitialOffsets | None,
) -> None:
    """Release the kept topics of some queues from a group, or warn that they still wait for it.

    The consumer must have left its group. `initial` is None if its work may be unfinished, so that
    nothing is released.
    """
    offsets = Offsets(session)
    for topic, queue in {queue.topic: queue for queue in queues}.items():
        first = None
        reason = _NOT_FINISHED if initial is None else _NOT_REVOCABLE
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                first = await offsets.subscription_time(group, queue)
                if not (first and first.is_kept) or await _has_progress(session, group, topic):
                    continue
                if initial is not None and initial.is_revocable(first):
                    await session.change_groups(partial(_release, session, group, topic))
                    logger.info(
                        "topic does not wait for a consumer group that has only looked at it: "
                        "topic=%s group=%s",
                        *(topic, group),
                    )
                    continue
        except (DLedgerError, TimeoutError) as error:
            if first is None:
                continue  # most topics are not kept
            reason = str(error) or "no broker responded in time"
        logger.warning(
            "a topic that is kept until consumed waits for a consumer group that has committed "
            "nothing; call commit(), or run `dledger consumer release`: "
            "topic=%s group=%s reason=%s",
            *(topic, group, reason),
        )


async def _has_progress(session: ClientSession, group: str, topic: str) -> bool:
    """Brokers give a group that they know from another broker group the oldest offset."""
    offsets = Offsets(session)
    for queue in (await session.route(topic)).subscribe_queues:
        committed = await offsets.committed(group, queue)
        if committed is not None and committed > await offsets.minimum(queue):
            return True
    return False


async def _release(session: ClientSession, group: str, topic: str, broker_name: str) -> None:
    header = ReleaseTopicHeader(topic=topic, group=group)
    await session.call_leader(broker_name, RequestCode.RELEASE_TOPIC, header)
