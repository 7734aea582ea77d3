"""Conversion between exceptions and error responses.

An error response carries a code, a remark, and whether the request may have taken effect.
"""

from __future__ import annotations

from dledger.codes import EXT_OUTCOME, OUTCOME_REFUSED, OUTCOME_UNKNOWN, ResponseCode
from dledger.errors import BrokerResponseError, DLedgerError, NotPermittedError
from dledger.remoting.commands import Command


def error_to_response(error: BaseException) -> tuple[int, dict[str, object], str]:
    """Return the response code, extension fields and remark for an exception."""
    if isinstance(error, DLedgerError):
        code = error.code if isinstance(error, BrokerResponseError) else error.response_code
        outcome = OUTCOME_REFUSED if error.definite else OUTCOME_UNKNOWN
        return code, {EXT_OUTCOME: outcome}, str(error) or type(error).__name__
    return ResponseCode.SYSTEM_ERROR, {EXT_OUTCOME: OUTCOME_UNKNOWN}, f"internal error: {error!r}"


def response_error(response: Command, address: str = "") -> BrokerResponseError:
    """Return the exception for an error response.

    dledger servers state in an extension field whether the request may have taken effect. Without
    that field, the request is assumed to have had no effect, unless the code is SYSTEM_ERROR, which
    can also mean that replication timed out.
    """
    try:
        outcome = response.ext.get(EXT_OUTCOME)
    except DLedgerError:
        outcome = None
    if outcome is None:
        definite = response.code != ResponseCode.SYSTEM_ERROR
    else:
        definite = outcome == OUTCOME_REFUSED
    is_denied = response.code == ResponseCode.NO_PERMISSION
    kind = NotPermittedError if is_denied else BrokerResponseError
    return kind(response.code, response.remark, address=address, definite=definite)
