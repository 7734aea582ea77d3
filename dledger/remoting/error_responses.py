"""Conversion between exceptions and error responses.

An error response carries a code, a remark for people, and fields for programs: whether the request
may have taken effect, and for some refusals the reason.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from dledger.codes import (
    EXT_ADVISED_COUNT,
    EXT_OUTCOME,
    EXT_REFUSAL,
    OUTCOME_REFUSED,
    OUTCOME_UNKNOWN,
    Refusal,
    ResponseCode,
)
from dledger.errors import BrokerResponseError, DLedgerError, NotPermittedError
from dledger.remoting.commands import Command

_QUOTA: Final = re.compile(r"\[QUOTA\].*; send batches of ([1-9]\d{0,8})$")
_BACKLOG: Final = re.compile(r"its backlog of (\d{1,19}) plus \d+ would exceed \S+ = (\d{1,19})")
_PATTERNS: Final = {
    Refusal.NO_SUCH_QUEUE: re.compile(r"^request queueId\[\d+\] is illegal"),
    Refusal.TIMERS_FULL: re.compile(r"timers\.pending(_bytes)?_max"),
    Refusal.DELAY_IN_BATCH: re.compile(r"^delayed messages in a batch are not supported"),
    Refusal.BACKLOG_FULL: re.compile(r"^\[BACKLOG\]"),
    Refusal.MESSAGE_GONE: re.compile(r"look message by offset failed"),
    Refusal.REPLY_NOT_DELIVERED: re.compile(r"^push reply message"),
}


def error_to_response(error: BaseException) -> tuple[int, dict[str, object], str]:
    """Return the response code, extension fields and remark for an exception."""
    if isinstance(error, DLedgerError):
        code = error.code if isinstance(error, BrokerResponseError) else error.response_code
        outcome = OUTCOME_REFUSED if error.definite else OUTCOME_UNKNOWN
        fields: dict[str, object] = {EXT_OUTCOME: outcome}
        if error.refusal is not None:
            fields[EXT_REFUSAL] = error.refusal.value
        if error.advised_count:
            fields[EXT_ADVISED_COUNT] = str(error.advised_count)
        return code, fields, str(error) or type(error).__name__
    return ResponseCode.SYSTEM_ERROR, {EXT_OUTCOME: OUTCOME_UNKNOWN}, f"internal error: {error!r}"


def response_error(response: Command, address: str = "") -> BrokerResponseError:
    """Return the exception for an error response.

    dledger servers state in an extension field whether the request may have taken effect. Without
    that field, the request is assumed to have had no effect, unless the code is SYSTEM_ERROR, which
    can also mean that replication timed out.
    """
    try:
        fields: Mapping[str, str] = response.ext
    except DLedgerError:
        fields = {}
    outcome = fields.get(EXT_OUTCOME)
    if outcome is None:
        definite = response.code != ResponseCode.SYSTEM_ERROR
    else:
        definite = outcome == OUTCOME_REFUSED
    is_denied = response.code == ResponseCode.NO_PERMISSION
    kind = NotPermittedError if is_denied else BrokerResponseError
    error = kind(response.code, response.remark, address=address, definite=definite)
    if EXT_REFUSAL not in fields:
        return error.because(*refusal_in(response.remark))
    try:
        advised_count = max(0, int(fields.get(EXT_ADVISED_COUNT, 0)))
        return error.because(Refusal(fields[EXT_REFUSAL]), advised_count)
    except ValueError:
        return error  # a reason that only newer clients know


def refusal_in(remark: str) -> tuple[Refusal | None, int]:
    """Return the reason that a remark gives, if any, and the batch size that it advises, or 0.

    Apache RocketMQ and the first releases of dledger do not state reasons in fields. No other code
    reads remarks.
    """
    if advised := _QUOTA.match(remark):
        return Refusal.BATCH_OVER_QUOTA, int(advised[1])
    if (backlog := _BACKLOG.search(remark)) and int(backlog[1]) < int(backlog[2]):
        return Refusal.BACKLOG_NEARLY_FULL, 0
    return next((reason for reason, text in _PATTERNS.items() if text.search(remark)), None), 0
