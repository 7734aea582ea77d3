"""The roles, sites and standby lags that a replica reports for its broker group. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

import msgspec

from dledger.units import format_duration, format_size


@dataclass(frozen=True)
class StandbyLag:
    """A leader's view of a standby. The lag is None until the standby has confirmed an entry."""

    is_connected: bool
    size_bytes: int | None = None
    seconds: float | None = None

    @property
    def amount(self) -> str:
        """The lag in seconds and bytes, as text."""
        if self.seconds is None or self.size_bytes is None:
            return "unknown"
        age = f"{self.seconds:.1f} s" if self.seconds < 60 else format_duration(self.seconds)
        return f"{age}, {format_size(self.size_bytes)}"

    def __str__(self) -> str:
        return self.amount if self.is_connected else f"{self.amount} (disconnected)"


@dataclass(frozen=True, kw_only=True)
class Roles:
    """One replica's view of its broker group. All collections hold replica IDs.

    Attributes:
        switched_ms: The time of the latest forced switch, or 0. It outranks terms.
        kept_ms: The time of the last entry that it kept, or 0 if that is unknown.
        leaving: The voters that a planned switch has yet to demote.
        sites: The site of each replica that has one in the reporting replica's settings.
        lags: The lag of each standby. Only a leader reports it.
    """

    switched_ms: int = 0
    kept_ms: int = 0
    voters: tuple[str, ...] = ()
    standbys: tuple[str, ...] = ()
    leaving: tuple[str, ...] = ()
    sites: Mapping[str, str] = field(default_factory=dict)
    lags: Mapping[str, StandbyLag] = field(default_factory=dict)


def read_roles(table: Mapping[str, str]) -> Roles:
    """Parse a replica's runtime information. Earlier releases report only the voters."""

    def names(key: str) -> tuple[str, ...]:
        return tuple(filter(None, table.get(key, "").split(";")))

    try:
        lags = msgspec.json.decode(table.get("standbyLags", "{}"), type=dict[str, StandbyLag])
    except msgspec.DecodeError:
        lags = {}
    switched, kept = table.get("raftSwitchedMs", ""), table.get("raftKeptMs", "")
    return Roles(
        switched_ms=int(switched) if switched.isdecimal() else 0,
        kept_ms=int(kept) if kept.isdecimal() else 0,
        voters=names("raftVoters"),
        standbys=names("raftStandbys"),
        leaving=names("raftLeavingVoters"),
        sites=dict(part.partition("=")[::2] for part in names("replicaSites")),
        lags=lags,
    )
