"""The limits on the number and the size of delayed messages. The checks have no side effects."""

from __future__ import annotations

from typing import Final

from broker.capacity.usage import Usage
from broker.messages.fair_share import Shortage
from dledger.codes import Refusal
from dledger.errors import FlowControlError
from dledger.resources import Resource

_SETTINGS_AND_UNITS: Final = {
    Resource.DELAYED_MESSAGES: ("timers.pending_max", "messages"),
    Resource.DELAYED_BYTES: ("timers.pending_bytes_max", "bytes"),
}


def check_timer_limits(usage: Usage, count: int = 1) -> None:
    """Raise `FlowControlError` unless `count` more timers fit. For work that has no fair share."""
    for resource, amount in ((Resource.DELAYED_MESSAGES, count), (Resource.DELAYED_BYTES, 1)):
        _refuse(resource, usage.exhaustion(resource, amount))


def check_timer_share(
    usage: Usage, topic: str, count: int, size_bytes: int, *, is_output: bool = False
) -> None:
    """Raise `FlowControlError` unless delayed messages fit into their topic's fair share."""
    needs = (Resource.DELAYED_MESSAGES, count), (Resource.DELAYED_BYTES, size_bytes)
    for resource, amount in needs:
        _refuse(resource, usage.shortage(resource, topic, amount, is_output=is_output))


def _refuse(resource: Resource, shortage: Shortage | None) -> None:
    if shortage is not None:
        setting, unit = _SETTINGS_AND_UNITS[resource]
        reason = shortage.describe(f"{setting} = {shortage.limit}", unit)
        raise FlowControlError(f"too many delayed messages are waiting: {reason}").because(
            Refusal.TIMERS_FULL
        )
