"""Phrases that several findings use. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from dledger.resources import Resource
from dledger.units import format_duration, format_size

if TYPE_CHECKING:
    from broker.monitoring.disk_usage import Pin

_NAMED_MAX: Final = 3
_NOUNS: Final = {
    Resource.DELAYED_MESSAGES: "delayed message",
    Resource.DEDUP_IDS: "deduplication id",
    Resource.LITE_TOPICS: "lite topic",
    Resource.TRANSACTIONS: "open transaction",
    Resource.TOPICS: "topic",
    Resource.GROUPS: "consumer group",
}


def amount_of(resource: Resource, amount: int) -> str:
    """Format an amount with its unit, such as `1,200 lite topics`."""
    if resource in _NOUNS:
        return f"{amount:,} {_NOUNS[resource]}{'' if amount == 1 else 's'}"
    return format_size(amount) + " of delayed messages" * (resource is Resource.DELAYED_BYTES)


def some_topics(names: Sequence[str]) -> str:
    """Name the first few topics, and count the others."""
    more = f" and {len(names) - _NAMED_MAX:,} more" * (len(names) > _NAMED_MAX)
    return f"topic{'s' * (len(names) > 1)} {', '.join(names[:_NAMED_MAX])}{more}"


def describe_pin(pin: Pin) -> str:
    """Say whom a topic's unconsumed messages wait for, and since when."""
    if pin.group is None:
        whom = "its first consumer group"
    else:
        whom = f"consumer group {pin.group}" if pin.group else "another user's consumer group"
    return f"and has waited {format_duration(pin.age_ms / 1000)} for {whom}"
