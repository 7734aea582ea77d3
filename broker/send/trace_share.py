"""The limit on the trace topic. Serving leader only.

Every user may send to it, so without a limit anyone could make a full log delete others' messages.
"""

from __future__ import annotations

from typing import Final

from broker.context import BrokerContext
from dledger.errors import FlowControlError
from dledger.message.trace import TRACE_TOPIC
from dledger.resources import Resource
from dledger.teams import Quota
from dledger.units import format_size

TRACE_SHARE: Final = 0.1


def trace_refusal(context: BrokerContext) -> FlowControlError | None:
    """Return the error for a send to the trace topic, or None. A quota replaces the share."""
    team = context.teams.owner(TRACE_TOPIC)
    if context.authorizer is None or (team is not None and Quota.STORED_BYTES in team.quotas):
        return None
    usable_bytes = max(0, context.gate.usable_bytes)
    log_bytes = min(usable_bytes, context.config.store.retention_bytes or usable_bytes)
    held_bytes = context.usage.of(Resource.STORED_BYTES, TRACE_TOPIC)
    if held_bytes <= TRACE_SHARE * log_bytes:
        return None
    return FlowControlError(
        f"the trace topic refuses sends: its {format_size(held_bytes)} exceed {TRACE_SHARE:.0%} of "
        f"the log's space; allow more with `dledger team set {TRACE_TOPIC} --stored-bytes SIZE`"
    )
