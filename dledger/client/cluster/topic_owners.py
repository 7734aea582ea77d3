"""The check that a topic is new, which a nameserver's routes cannot show.

A broker group that is starting registers before it has a leader, and lists its topics only then.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from dledger.codes import RequestCode, ResponseCode
from dledger.errors import BrokerResponseError, DLedgerError
from dledger.remoting.headers import GetTopicConfigHeader

TIMEOUT_S: Final = 2.0
# A user without permission for a topic cannot create it either, which the send then reports.
_ABSENCE_CODES: Final = (ResponseCode.TOPIC_NOT_EXIST, ResponseCode.NO_PERMISSION)


async def possible_owners(
    call_leader: Callable[..., Awaitable[object]], broker_names: Sequence[str], topic: str
) -> list[str]:
    """Return the broker groups whose leaders do not state that they lack a topic."""

    async def lacks_topic(name: str) -> bool:
        header = GetTopicConfigHeader(topic=topic)
        try:
            await call_leader(name, RequestCode.GET_TOPIC_CONFIG, header, timeout_s=TIMEOUT_S)
        except DLedgerError as error:
            return isinstance(error, BrokerResponseError) and error.code in _ABSENCE_CODES
        return False

    answers = await asyncio.gather(*map(lacks_topic, broker_names))
    return [name for name, lacks in zip(broker_names, answers, strict=True) if not lacks]
