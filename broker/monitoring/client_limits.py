"""Findings about the limits on the clients of one replica, which the leader cannot see. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from broker.context import BrokerContext
from broker.forwarding import Forwarder
from dledger.findings import WARNING_SHARE, Finding, Kind, Level


def client_limit_findings(context: BrokerContext, forwarder: Forwarder) -> Iterator[Finding]:
    """Yield a finding for each limit that is nearly reached."""
    limits, clients = context.config.limits, context.clients.statistics()
    group_count = clients.consumer_group_count + clients.producer_group_count
    poll_count = max(map(len, context.waiting_tables), default=0)
    for protocol, peers in context.client_addresses().items():
        hosts = Counter(peer.rpartition(":")[0] for peer in peers)
        for host, count in hosts.most_common(1):
            noun = f"{protocol} connections, {count:,} of them from {host}"
            yield from _near_limit(len(peers), limits.connections_max, noun)
    if clients.member_count >= WARNING_SHARE * limits.members_max:  # the search reads all groups
        count, group = context.clients.largest_group()
        noun = f"group members, {count:,} of them in {group}"
        yield from _near_limit(clients.member_count, limits.members_max, noun)
    yield from _near_limit(group_count, limits.groups_max, "connected groups")
    yield from _near_limit(poll_count, limits.parked_pulls_max, "waiting pulls or pops")
    yield from _near_limit(forwarder.count, limits.forwards_max, "forwarded requests")
    yield from _near_limit(forwarder.size_bytes, limits.forward_bytes_max, "forwarded bytes")


def _near_limit(used: int, limit: int, noun: str) -> Iterator[Finding]:
    if used >= WARNING_SHARE * limit:
        level = Level.PROBLEM if used >= limit else Level.WARNING
        text = f"{used:,} {noun}; the limit is {limit:,}"
        yield Finding(kind=Kind.CLIENTS, level=level, text=text)
