"""Names of administrative operations on messages and offsets, for the audit log.

These operations use the same request codes as producers and consumers, so the admin client names
them in an extension field. The name grants nothing, and brokers that do not know it ignore it.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

EXT_OPERATION: Final = "dlOperation"
EXT_OPERATION_MESSAGE: Final = "dlOperationMessage"


class Operation(StrEnum):
    """An operation, as the audit log names it."""

    RETRY = "retry"
    SKIP = "skip"
    GIVE_UP = "give-up"
    REPLAY = "replay"
    SEND = "send"
    RESEND = "resend"
    RESET = "reset"

    def fields(self, message_id: str = "") -> dict[str, str]:
        """Returns the extension fields that name this operation and the message it concerns."""
        fields = {EXT_OPERATION: self.value}
        return {**fields, EXT_OPERATION_MESSAGE: message_id} if message_id else fields
