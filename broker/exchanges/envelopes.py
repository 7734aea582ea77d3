"""The routing fields of a message in an exchange's topic. No I/O.

The body of such a message begins with one line of JSON: the envelope of kombu, Celery's messaging
library.
"""

from __future__ import annotations

import json
from typing import Final, NamedTuple

import msgspec

from dledger.message import decode_stored, inflate

_KEY_MAX: Final = 255  # the limit of AMQP, which also bounds the cost of matching


class Routing(NamedTuple):
    """The exchange, routing key and priority with which a message was published."""

    exchange: str = ""
    routing_key: str = ""
    priority: int = 0


class _DeliveryInfo(msgspec.Struct, frozen=True):
    exchange: str | None = None
    routing_key: str | None = None


class _Properties(msgspec.Struct, frozen=True):
    delivery_info: _DeliveryInfo = _DeliveryInfo()
    priority: object = None


class _Envelope(msgspec.Struct, frozen=True):
    properties: _Properties


def routing_of(stored: bytes) -> Routing | None:
    """Return the routing fields of a stored message, or None if its envelope is malformed."""
    message = decode_stored(stored, decompress=False)
    if not inflate(message):
        return None
    try:  # `json` also reads NaN and lone surrogates, which kombu writes and msgspec rejects
        envelope = json.loads(message.body.partition(b"\n")[0])
        properties = msgspec.convert(envelope, _Envelope).properties
    except (ValueError, msgspec.ValidationError, RecursionError):
        return None
    info, priority = properties.delivery_info, properties.priority
    return Routing(
        (info.exchange or "")[: _KEY_MAX + 1],
        (info.routing_key or "")[: _KEY_MAX + 1],
        max(0, priority) if isinstance(priority, int) else 0,
    )
