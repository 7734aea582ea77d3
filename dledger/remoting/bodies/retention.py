"""Body of GET_RETENTION_RISKS (dledger extension)."""

from __future__ import annotations

import msgspec
from msgspec import Struct

from dledger.remoting.bodies.codec import decode_json


class PendingLoss(Struct, frozen=True, kw_only=True, rename="camel"):
    """Unconsumed messages whose oldest has used up more than half of its retention.

    Attributes:
        topic, group: The topic, and the consumer group that has not consumed the messages.
        count: Number of the group's unconsumed messages that retention may delete.
        age_ms: Age of the oldest.
        left_ms: Time until retention may delete the oldest; 0 if it already may.
    """

    topic: str
    group: str
    count: int
    age_ms: int
    left_ms: int


class RetentionRisks(Struct, frozen=True, kw_only=True, rename="camel"):
    """The retention warnings of one broker group.

    Attributes:
        losses: The most urgent losses, soonest first.
        loss_count: Number of all pending losses.
        refusals: The latest error of each topic that recently refused sends because of its backlog.
    """

    losses: list[PendingLoss] = []
    loss_count: int = 0
    refusals: list[str] = []


def encode_retention_risks(risks: RetentionRisks) -> bytes:
    """Encode the response body of GET_RETENTION_RISKS."""
    return msgspec.json.encode(risks)


def decode_retention_risks(data: bytes) -> RetentionRisks:
    """Decode the response body of GET_RETENTION_RISKS."""
    return decode_json(data, RetentionRisks)
