"""The explanation of a message that cannot be found because it was a duplicate."""

from __future__ import annotations

from typing import TYPE_CHECKING

from cli.diagnosis.causes import moment
from dledger.errors import DLedgerError, NotFoundError

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin


async def not_found(admin: AsyncAdmin, topic: str, text: str, failure: str) -> NotFoundError:
    """Return the error for a failed search by id or key: `failure`, and what may explain it."""
    try:
        found = await admin.duplicates(topic, search=text)
    except DLedgerError:
        return NotFoundError(f"{failure}; it is unknown whether it was dropped as a duplicate")
    if found.dropped:
        latest = found.dropped[0]
        why = (
            f"it was dropped as a duplicate at {moment(latest.dropped_ms)}, because topic "
            f"{latest.topic} had message {latest.original_id} under the deduplication id "
            f"{latest.dedup_id}"
        )
    elif found.records:
        record = found.records[0]
        why = f"it is the deduplication id of message {record.message_id} in topic {record.topic}"
    elif found.missing:
        why = f"it is unknown whether {' or '.join(found.missing)} has it"
    else:
        why = "retention may have deleted it; "
        why += "if it may have been a duplicate, try `dledger message query TOPIC --dedup-id ID`"
    return NotFoundError(f"{failure}; {why}")
