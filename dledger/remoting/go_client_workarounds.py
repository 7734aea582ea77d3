"""Suppression of error responses that RocketMQ's Go client misinterprets. No I/O.

The Go client (2.1.2) ignores the response code of two requests:

* It treats a refused CONSUMER_SEND_MESSAGE_BACK as a success, so the failed message is never
  redelivered.
* It treats a failed GET_CONSUMER_LIST_BY_GROUP as an empty member list, releases all its queues and
  idles until its next rebalance, 20 s later.

If it gets no response, it times out after 3 s, keeps its state and retries.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from dledger.codes import EXT_OUTCOME, OUTCOME_UNKNOWN, RequestCode, ResponseCode
from dledger.remoting.commands import Command

_GO: Final = "GO"
_REQUESTS: Final = frozenset(
    {RequestCode.CONSUMER_SEND_MESSAGE_BACK, RequestCode.GET_CONSUMER_LIST_BY_GROUP}
)
# Transient errors. Other errors are sent as usual, since a retry would fail the same way.
_TRANSIENT_CODES: Final = frozenset(
    {ResponseCode.SERVICE_NOT_AVAILABLE, ResponseCode.SYSTEM_BUSY, ResponseCode.FLOW_CONTROL}
)


def should_suppress(command: Command, code: int, ext: object) -> bool:
    """Return whether to drop an error response that RocketMQ's Go client would misinterpret.

    `command` is the request. `code` and `ext` belong to the response.
    """
    if command.language != _GO or command.code not in _REQUESTS:
        return False
    is_unknown = isinstance(ext, Mapping) and ext.get(EXT_OUTCOME) == OUTCOME_UNKNOWN
    return code in _TRANSIENT_CODES or (code == ResponseCode.SYSTEM_ERROR and is_unknown)
