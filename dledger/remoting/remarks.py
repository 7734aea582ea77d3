"""The reason for a refusal, derived from the remark of a server that does not state it in fields.

Such servers are Apache RocketMQ and the first releases of dledger. No other module reads remarks.
"""

from __future__ import annotations

import re
from typing import Final

from dledger.codes import Refusal

_QUOTA: Final = re.compile(r"\[QUOTA\].*; send batches of ([1-9]\d{0,8})$")
_BACKLOG: Final = re.compile(r"its backlog of (\d{1,19}) plus \d+ would exceed \S+ = (\d{1,19})")
_PATTERNS: Final = {
    Refusal.NO_SUCH_QUEUE: re.compile(r"^request queueId\[\d+\] is illegal"),
    Refusal.TIMERS_FULL: re.compile(r"timers\.pending(_bytes)?_max"),
    Refusal.BACKLOG_FULL: re.compile(r"^\[BACKLOG\]"),
    Refusal.MESSAGE_GONE: re.compile(r"look message by offset failed"),
    Refusal.REPLY_NOT_DELIVERED: re.compile(r"^push reply message"),
}


def refusal_in(remark: str) -> tuple[Refusal | None, int]:
    """Return the reason that a remark gives, if any, and the batch size that it advises, or 0."""
    if advised := _QUOTA.match(remark):
        return Refusal.BATCH_OVER_QUOTA, int(advised[1])
    if (backlog := _BACKLOG.search(remark)) and int(backlog[1]) < int(backlog[2]):
        return Refusal.BACKLOG_NEARLY_FULL, 0
    return next((reason for reason, text in _PATTERNS.items() if text.search(remark)), None), 0
