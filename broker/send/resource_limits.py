"""The limits of the resources that all topics of a broker group share."""

from __future__ import annotations

from broker.append.kept_share import SHARE
from broker.context import BrokerContext
from broker.dedup.limit import id_limit
from dledger.resources import Resource


def limit_of(context: BrokerContext, resource: Resource) -> int | None:
    """Return the limit for all topics together, or None if only the disk limits the resource."""
    config, limit = context.config, None
    match resource:
        case Resource.DELAYED_MESSAGES:
            limit = config.timers.pending_max
        case Resource.DELAYED_BYTES:
            limit = config.timers.pending_bytes_max
        case Resource.DEDUP_IDS:
            limit = id_limit(context).id_count
        case Resource.STORED_BYTES:
            limit = max(0, context.gate.usable_bytes)
        case Resource.KEPT_BYTES:
            limit = max(0, int(SHARE * context.gate.usable_bytes))
        case Resource.TOPICS:
            limit = config.limits.topics_max
        case Resource.GROUPS:
            limit = config.limits.groups_max
    return limit
