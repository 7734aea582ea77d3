"""Mapping of errors to the status codes in responses to 5.x clients.

A forwarded request fails with a remoting response code. Local errors are mapped through their
response code too, so a client gets the same status from every replica.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from broker.access.authorizer import UnknownUserError
from dledger.codes import ResponseCode
from dledger.errors import BrokerResponseError, DLedgerError, RequestError
from dledger.grpc.codes import Code

_CODES: Final[Mapping[int, Code]] = MappingProxyType(
    {
        ResponseCode.SUCCESS: Code.OK,
        ResponseCode.SYSTEM_BUSY: Code.TOO_MANY_REQUESTS,
        ResponseCode.FLOW_CONTROL: Code.TOO_MANY_REQUESTS,
        ResponseCode.POLLING_FULL: Code.TOO_MANY_REQUESTS,
        ResponseCode.REQUEST_CODE_NOT_SUPPORTED: Code.NOT_IMPLEMENTED,
        ResponseCode.MESSAGE_ILLEGAL: Code.BAD_REQUEST,
        ResponseCode.INVALID_PARAMETER: Code.BAD_REQUEST,
        ResponseCode.SERVICE_NOT_AVAILABLE: Code.HA_NOT_AVAILABLE,
        ResponseCode.NO_PERMISSION: Code.FORBIDDEN,
        ResponseCode.TOPIC_NOT_EXIST: Code.TOPIC_NOT_FOUND,
        ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST: Code.CONSUMER_GROUP_NOT_FOUND,
        ResponseCode.QUERY_NOT_FOUND: Code.NOT_FOUND,
        ResponseCode.PULL_NOT_FOUND: Code.MESSAGE_NOT_FOUND,
        ResponseCode.PULL_RETRY_IMMEDIATELY: Code.MESSAGE_NOT_FOUND,
        ResponseCode.POLLING_TIMEOUT: Code.MESSAGE_NOT_FOUND,
        ResponseCode.NO_MESSAGE: Code.INVALID_RECEIPT_HANDLE,
        ResponseCode.SUBSCRIPTION_PARSE_FAILED: Code.ILLEGAL_FILTER_EXPRESSION,
        ResponseCode.ILLEGAL_OPERATION: Code.BAD_REQUEST,
        ResponseCode.LMQ_QUOTA_EXCEEDED: Code.LITE_TOPIC_QUOTA_EXCEEDED,
        ResponseCode.LITE_SUBSCRIPTION_QUOTA_EXCEEDED: Code.LITE_SUBSCRIPTION_QUOTA_EXCEEDED,
    }
)


class CallRefusedError(RequestError):
    """A call was refused with a specific 5.x status code and had no effect."""

    def __init__(self, status: Code, text: str) -> None:
        super().__init__(text)
        self.status = status


def status_of(error: BaseException) -> tuple[Code, str]:
    """Return the status code and text to report for an error."""
    text = str(error) or type(error).__name__
    if isinstance(error, CallRefusedError):
        return error.status, text
    if not isinstance(error, DLedgerError):
        return Code.INTERNAL_SERVER_ERROR, f"internal error: {error!r}"
    if isinstance(error, UnknownUserError):
        return Code.UNAUTHORIZED, text
    if isinstance(error, BrokerResponseError):
        return status_of_response(error.code, definite=error.definite), error.remark or text
    return status_of_response(error.response_code, definite=error.definite), text


def status_of_response(code: int, *, definite: bool) -> Code:
    """Return the 5.x status code for a remoting response code.

    Args:
        code: A `ResponseCode`.
        definite: Whether the request certainly had no effect.
    """
    if code != ResponseCode.SUCCESS and not definite:
        return Code.PROXY_TIMEOUT  # outcome unknown: clients retry a send with the same id
    return _CODES.get(code, Code.INTERNAL_SERVER_ERROR)
