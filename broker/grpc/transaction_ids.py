"""Transaction ids for 5.x clients. No I/O.

An id encodes the position of the half message (the stored but uncommitted transactional message).
Any replica can therefore commit or roll back the transaction at any time without a lookup table.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from broker.grpc.statuses import CallRefusedError
from dledger.grpc.codes import Code

_ID = re.compile(r"([0-9a-f]{1,15})-([0-9a-f]{1,15})")


class TransactionId(NamedTuple):
    """The position of a transaction's uncommitted (half) message: queue and physical offset."""

    half_offset: int
    physical_offset: int

    def encode(self) -> str:
        """Return the id as the string that clients receive."""
        return f"{self.half_offset:x}-{self.physical_offset:x}"


def decode_transaction_id(text: str) -> TransactionId:
    """Parse a transaction id.

    Raises:
        CallRefusedError: The id is malformed.
    """
    match = _ID.fullmatch(text)
    if match is None:
        status = Code.INVALID_TRANSACTION_ID
        raise CallRefusedError(
            status, (f"invalid transaction id {text[:80]!r}: not issued by this broker")
        )
    return TransactionId(int(match[1], 16), int(match[2], 16))
