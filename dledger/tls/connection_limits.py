"""What connections may take before anybody has shown who they are. Pure.

Bounds hold for each address, so that one stranger in a loop does not keep others out. An IPv6 host
has 2^64 addresses for itself, and counts as one.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Generic, TypeVar

from dledger.errors import ConfigError

T = TypeVar("T")

_IDLE_SOURCES_MAX = 4096  # remembered for their rate alone


@dataclass(frozen=True, kw_only=True)
class StrangerLimits:
    """Bounds before a connection's first whole request or handshake.

    Attributes:
        connections_max: All strangers together. One more ends the oldest of whoever has most.
        connections_per_address_max: Those of one address; one more ends its oldest.
        handshakes_per_address_s: TLS handshakes that one address gets in a second, and at once;
            further ones wait for their turn.
        silent_s: A connection without a single byte is closed after this time.
        handshake_s: A TLS handshake ends within this time, waiting for its turn included.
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
    """Returns what counts as one address: an IPv4 address, or the first half of an IPv6 one."""
    if ":" not in host:
        return host
    try:
        address = ipaddress.IPv6Address(host.partition("%")[0])
    except ValueError:
        return host
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return str(ipaddress.IPv6Address(int(address) >> 64 << 64))


class Strangers(Generic[T]):
    """Who has come and is not known yet, the oldest first."""

    def __init__(self, limits: StrangerLimits) -> None:
        self.limits = limits
        self._sources: dict[str, dict[T, None]] = {}
        self._count = 0
        # When a source would have used up its share if it went on at the allowed rate.
        self._busy_until_s: dict[str, float] = {}

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[T]:
        return (who for of_source in self._sources.values() for who in of_source)

    def came(self, who: T, host: str) -> T | None:
        """Notes a newcomer; returns who has to go for it, and counts no more from now on."""
        gone: T | None = None
        source = source_of(host)
        of_source = self._sources.setdefault(source, {})
        if len(of_source) >= self.limits.connections_per_address_max:
            gone = self._drop_oldest(source)
        elif self._count >= self.limits.connections_max:
            gone = self._drop_oldest(max(self._sources, key=lambda one: len(self._sources[one])))
        self._sources.setdefault(source, of_source)[who] = None
        self._count += 1
        return gone

    def left(self, who: T, host: str) -> None:
        """Notes that somebody is known now, or gone. Whoever was dropped may say so again."""
        source = source_of(host)
        of_source = self._sources.get(source)
        if of_source is not None and who in of_source:
            self._remove(source, who)

    def handshake_wait_s(self, host: str, now_s: float) -> float:
        """Returns how long a handshake has to wait for its turn, and counts it.

        Args:
            host: Where it comes from.
            now_s: The time, by any clock that does not go back.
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
        oldest = next(iter(self._sources[source]))
        self._remove(source, oldest)
        return oldest

    def _remove(self, source: str, who: T) -> None:
        of_source = self._sources[source]
        del of_source[who]
        self._count -= 1
        if not of_source:
            del self._sources[source]
