"""The question to a push consumer, before it is moved, which messages it has yet to process.

RocketMQ's Java and Go push consumers drop their prefetched messages when they are moved. The broker
has no offset of a broadcasting one, so only the consumer knows where it must continue.
"""

from __future__ import annotations

import logging
from typing import Final

from dledger.codes import RequestCode
from dledger.errors import DLedgerError
from dledger.model import MessageQueue
from dledger.remoting.admin_headers import GetRunningInfoHeader
from dledger.remoting.bodies.admin import decode_running_info
from dledger.remoting.headers import to_ext
from dledger.remoting.server import Connection

logger = logging.getLogger(__name__)

_TIMEOUT_S: Final = 10.0  # RocketMQ's clients wait 30 s for the response to their pull


async def restart_offset(
    connection: Connection, group: str, client_id: str, queue: MessageQueue, target: int
) -> int | None:
    """Lower `target` to a consumer's first unprocessed message. Return None if that is unknown."""
    ext = to_ext(GetRunningInfoHeader(group=group, client_id=client_id))
    try:
        response = await connection.request(
            RequestCode.GET_CONSUMER_RUNNING_INFO, ext, b"", _TIMEOUT_S
        )
        held = None if response.code else decode_running_info(response.body).queues.get(queue)
    except DLedgerError:
        held = None
    if held is None:
        logger.warning(
            "a broadcasting consumer does not report its prefetched messages after a forced "
            "switch, so it repeats the whole queue: group=%s client=%r queue=%s",
            group,
            client_id,
            queue,
        )
        return None
    buffers = (held.cached_min, held.cached_count), (held.transaction_min, held.transaction_count)
    return max(0, min([target, *(first for first, count in buffers if count)]))
