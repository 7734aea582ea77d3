"""Answers that a client takes for something else, so that it is better off with none. Pure.

RocketMQ's Go client (2.1.2) does not look at the code of every answer. A refused "send back" is
done for it: the message that its program could not process never comes again. An error in place of
a group's members is an empty list: it gives all its queues back, and stands still until it looks
again, 20 s later. Without an answer it waits for three seconds, keeps what it has, and tries again.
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
# What may be another answer soon. Any other refusal stays what it is: nobody gains by asking again.
_FOR_NOW: Final = frozenset(
    {ResponseCode.SERVICE_NOT_AVAILABLE, ResponseCode.SYSTEM_BUSY, ResponseCode.FLOW_CONTROL}
)


def is_misread(command: Command, code: int, ext: object) -> bool:
    """Returns whether a request's client should rather get no answer than this one.

    Args:
        command: The request.
        code, ext: Of the answer.
    """
    if command.language != _GO or command.code not in _REQUESTS:
        return False
    is_unknown = isinstance(ext, Mapping) and ext.get(EXT_OUTCOME) == OUTCOME_UNKNOWN
    return code in _FOR_NOW or (code == ResponseCode.SYSTEM_ERROR and is_unknown)
