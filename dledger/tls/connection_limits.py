"""Limits on connections that have not completed their handshake or first request. No I/O.

Limits apply per source address, so that one client cannot lock out the others. An IPv6 /64 network
counts as one source, since a single host can own it.
"""

from __future__ import annotations

import ipaddress
import logging
from collections.abc import Iterator
from dataclasses import dataclass

from dledger.errors import ConfigError

logger = logging.getLogger(__name__)

_IDLE_SOURCES_MAX = 4096  # sources tracked only for their handshake rate


@dataclass(frozen=True, kw_only=True)
class PendingConnectionLimits:
    """Limits that apply until a connection completes its handshake or first request.

    Attributes:
        connections_max: Total pending connections. Beyond it, the oldest connection of the source
            with the most is evicted.
        connections_per_address_max: Pending connections per source. Beyond it, the source's oldest
            is evicted.
        handshakes_per_address_s: TLS handshakes per second per source, and also the burst size.
            Further handshakes are delayed.
        silent_s: Timeout for a connection that sends nothing.
        handshake_s: Timeout for a TLS handshake, including any rate-limit delay.
    """

    connections_max: int = 4096
    connections_per_address_max: int = 1024
    handshakes_per_address_s: int = 500
    silent_s: float = 60.0
    handshake_s: float = 10.0

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            if value <= 0:
                raise ConfigError(name, value, "must be greater than 0")


def source_of(host: str) -> str:
    """Return the key under which a host is rate-limited: its IPv4 address or IPv6 /64 prefix."""
    if ":" not in host:
        return host
    try:
        address = ipaddress.IPv6Address(host.partition("%")[0])
    except ValueError:
        return host
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return str(ipaddress.IPv6Address(int(address) >> 64 << 64))


class PendingConnections[T]:
    """Connections that have not completed their handshake or first request.

    They are grouped by source address, oldest first.
    """

    def __init__(self, limits: PendingConnectionLimits) -> None:
        self.limits = limits
        self._sources: dict[str, dict[T, None]] = {}
        self._count = 0
        # Rate limiter state: when each source's handshakes so far are paid off at the allowed rate.
        self._busy_until_s: dict[str, float] = {}

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[T]:
        return (connection for of_source in self._sources.values() for connection in of_source)

    def add(self, connection: T, host: str) -> T | None:
        """Add a connection. If a limit is reached, return an older one for the caller to abort."""
        evicted: T | None = None
        source = source_of(host)
        of_source = self._sources.setdefault(source, {})
        if len(of_source) >= self.limits.connections_per_address_max:
            evicted = self._drop_oldest(source)
        elif self._count >= self.limits.connections_max:
            evicted = self._drop_oldest(max(self._sources, key=lambda one: len(self._sources[one])))
        self._sources.setdefault(source, of_source)[connection] = None
        self._count += 1
        return evicted

    def left(self, connection: T, host: str) -> None:
        """Remove a connection that was admitted or closed. Ignore unknown connections."""
        source = source_of(host)
        of_source = self._sources.get(source)
        if of_source is not None and connection in of_source:
            self._remove(source, connection)

    def handshake_wait_s(self, host: str, now_s: float) -> float:
        """Count a TLS handshake from `host`, and return the seconds that rate limiting delays it.

        `now_s` is monotonic time.
        """
        rate = self.limits.handshakes_per_address_s
        source = source_of(host)
        until_s = max(self._busy_until_s.get(source, now_s), now_s) + 1 / rate
        if source not in self._busy_until_s and len(self._busy_until_s) >= _IDLE_SOURCES_MAX:
            busy = {one: until for one, until in self._busy_until_s.items() if until > now_s}
            self._busy_until_s = busy if len(busy) < _IDLE_SOURCES_MAX else {}
        self._busy_until_s[source] = until_s
        return max(0.0, until_s - now_s - 1.0)

    def _drop_oldest(self, source: str) -> T:
        logger.warning(
            "too many connections have not sent a request yet, closing the oldest: source=%s "
            "pending=%d",
            source,
            len(self._sources[source]),
        )
        oldest = next(iter(self._sources[source]))
        self._remove(source, oldest)
        return oldest

    def _remove(self, source: str, connection: T) -> None:
        of_source = self._sources[source]
        del of_source[connection]
        self._count -= 1
        if not of_source:
            del self._sources[source]
