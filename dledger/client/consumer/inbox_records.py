"""What the inbox records of a message mean for its acknowledgement. No I/O."""

from __future__ import annotations

import logging
import time
from typing import Final

from dledger.message import ReceivedMessage
from dledger.message.delivery_state import DeliveryState, RecordState

logger = logging.getLogger("dledger.inbox")

_SILENCE_S: Final = 60.0
_WARNINGS: Final = {
    RecordState.PENDING: (
        "a message is acknowledged before its inbox record is committed, so it is lost unless a "
        "commit follows; commit first, inside the loop or `with message:`"
    ),
    RecordState.ROLLED_BACK: (
        "a message is acknowledged although its inbox record was rolled back, so the changes of "
        "that transaction are lost; to retry it, raise; to drop it, record it again and commit"
    ),
    RecordState.ABANDONED: (
        "a message is not acknowledged, because its inbox record was not committed; commit before "
        "the handler returns"
    ),
}

_due_s: dict[tuple[str, RecordState], float] = {}  # by consumer group


def may_acknowledge(message: ReceivedMessage, state: DeliveryState) -> bool:
    """Return whether the records allow an acknowledgement, and warn of uncommitted ones."""
    is_allowed, now_s = not state.has_record(RecordState.ABANDONED), time.monotonic()
    for record in filter(state.has_record, RecordState if is_allowed else [RecordState.ABANDONED]):
        if now_s >= _due_s.get((state.group, record), 0.0):
            _due_s[state.group, record] = now_s + _SILENCE_S
            logger.warning("%s: group=%s id=%s", _WARNINGS[record], state.group, message.message_id)
    return is_allowed
