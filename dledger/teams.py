"""Teams, which own topics and consumer groups by name prefix, and their quotas. No I/O."""

from __future__ import annotations

import itertools
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from enum import StrEnum
from typing import Final, TypedDict

from msgspec import Struct

from dledger.codes import GROUP_TOPIC_PREFIXES
from dledger.errors import InvalidParameterError
from dledger.units import format_size

TEAMS_MAX: Final = 1000
PREFIXES_MAX: Final = 32  # per team
_LIMIT_MAX: Final = (1 << 63) - 1
_NAME: Final = re.compile(r"[a-zA-Z0-9_-][%|a-zA-Z0-9_-]{0,126}")


class Quota(StrEnum):
    """What can be limited for a team. Each broker group counts separately."""

    STORED_BYTES = "stored_bytes"
    DELAYED_MESSAGES = "delayed_messages"
    DEDUP_IDS = "dedup_ids"
    TOPICS = "topics"
    GROUPS = "groups"
    SEND_MESSAGES = "send_messages_per_second"
    SEND_BYTES = "send_bytes_per_second"
    DELIVERY_MESSAGES = "delivery_messages_per_second"
    DELIVERY_BYTES = "delivery_bytes_per_second"

    @property
    def label(self) -> str:
        """The plural noun for what the quota counts."""
        return _LABELS[self]

    @property
    def is_size(self) -> bool:
        """Whether the quota counts bytes."""
        return self in (Quota.STORED_BYTES, Quota.SEND_BYTES, Quota.DELIVERY_BYTES)

    def show(self, amount: int) -> str:
        """Format an amount for people."""
        return format_size(amount) if self.is_size else f"{amount:,}"


# Each pair is in messages and in bytes.
SEND_RATES: Final = (Quota.SEND_MESSAGES, Quota.SEND_BYTES)
DELIVERY_RATES: Final = (Quota.DELIVERY_MESSAGES, Quota.DELIVERY_BYTES)
AMOUNTS: Final = tuple(each for each in Quota if each not in SEND_RATES + DELIVERY_RATES)
_LABELS: Final = {
    Quota.STORED_BYTES: "stored bytes",
    Quota.DELAYED_MESSAGES: "delayed messages",
    Quota.DEDUP_IDS: "deduplication ids",
    Quota.TOPICS: "topics",
    Quota.GROUPS: "consumer groups",
    Quota.SEND_MESSAGES: "messages sent per second",
    Quota.SEND_BYTES: "bytes sent per second",
    Quota.DELIVERY_MESSAGES: "messages delivered per second",
    Quota.DELIVERY_BYTES: "bytes delivered per second",
}


class QuotaOptions(TypedDict, total=False):
    """The quotas that `Teams.set` takes. None removes a quota."""

    stored_bytes: int | None
    delayed_messages: int | None
    dedup_ids: int | None
    topics: int | None
    groups: int | None
    send_messages_per_second: int | None
    send_bytes_per_second: int | None
    delivery_messages_per_second: int | None
    delivery_bytes_per_second: int | None


class Team(Struct, frozen=True):
    """The definition of a team.

    Attributes:
        name: The team's name.
        prefixes: The team owns the names that start with one of these, unless another team has a
            longer prefix for them.
        quotas: The limit of each `Quota` that is set.
    """

    name: str
    prefixes: tuple[str, ...]
    quotas: dict[str, int] = {}


class QuotaUsage(Struct, frozen=True):
    """A team's use of one resource in one broker group.

    Attributes:
        used: The amount. A rate is the leader's average over the last 10 to 20 s.
        limit: The quota, or None if there is none.
        is_reached: Whether the quota refuses requests now.
        largest: The topic or consumer group that uses most. Empty if there is none, or if the
            caller may not see it.
    """

    used: int
    limit: int | None = None
    is_reached: bool = False
    largest: str = ""


class TeamChange(Struct, frozen=True):
    """A team's creation or change. What it does not name stays. A limit of None removes a quota."""

    name: str
    prefixes: tuple[str, ...] | None = None
    quotas: dict[str, int | None] = {}

    def check(self) -> None:
        """Raise `InvalidParameterError` if a name, a prefix or a quota is invalid."""
        _check_name("team name", self.name)
        if self.prefixes is not None and not 0 < len(self.prefixes) <= PREFIXES_MAX:
            raise InvalidParameterError(
                f"team {self.name} has {len(self.prefixes)} prefixes: pass 1 to {PREFIXES_MAX}"
            )
        for prefix in self.prefixes or ():
            _check_name("prefix", prefix)
        for quota, limit in self.quotas.items():
            if quota not in _LABELS:
                raise InvalidParameterError(
                    f"{quota[:80]!r} is not a quota; choose from {', '.join(Quota)}"
                )
            if limit is not None and not (type(limit) is int and 0 < limit <= _LIMIT_MAX):
                raise InvalidParameterError(
                    f"{quota} = {limit!r} is invalid: pass a whole number above 0, or None"
                )


class TeamDirectory:
    """The teams of a broker group, and the owner of each name.

    Attributes:
        by_name: The teams.
        by_prefix: The name of the team that has each prefix.
    """

    def __init__(self, teams: Iterable[Team] = ()) -> None:
        self.load(teams)

    def load(self, teams: Iterable[Team]) -> None:
        """Replace all teams."""
        self.by_name = {team.name: team for team in teams}
        self.by_prefix = {
            prefix: name for name, team in self.by_name.items() for prefix in team.prefixes
        }
        self._lengths = sorted({*map(len, self.by_prefix)}, reverse=True)

    def owner(self, name: str) -> Team | None:
        """Return the team of a topic or consumer group.

        A retry or dead-letter topic has the team of its consumer group.
        """
        if not self._lengths:
            return None
        name = group_of_topic(name) or name
        for length in self._lengths:
            if (team := self.by_prefix.get(name[:length])) is not None:
                return self.by_name[team]
        return None

    def name_of_owner(self, name: str) -> str:
        """Return the name of a topic's or consumer group's team, or "" if it has none."""
        team = self.owner(name) if self._lengths else None
        return "" if team is None else team.name

    def interleaved(self, names: Iterable[str]) -> list[str]:
        """Return names with their teams in turn, so that a limit cuts only the largest teams'."""
        counts: defaultdict[str, Iterator[int]] = defaultdict(itertools.count)
        return sorted(names, key=lambda name: next(counts[self.name_of_owner(name)]))

    def changed(self, change: TeamChange) -> Team:
        """Return a team as a change would leave it. A new team's prefix defaults to its name.

        Raises:
            InvalidParameterError: The change is invalid, or takes another team's prefix.
        """
        change.check()
        name = change.name
        if name not in self.by_name and len(self.by_name) >= TEAMS_MAX:
            raise InvalidParameterError(
                f"the limit of {TEAMS_MAX} teams is reached: delete an unused team first"
            )
        before = self.by_name.get(name, Team(name, (name,)))
        prefixes = tuple(sorted({*(change.prefixes or before.prefixes)}))
        for prefix in prefixes:
            if (other := self.by_prefix.get(prefix, name)) != name:
                raise InvalidParameterError(
                    f"the prefix {prefix} belongs to team {other}: remove it there first"
                )
        limits = sorted({**before.quotas, **change.quotas}.items())
        return Team(name, prefixes, {quota: limit for quota, limit in limits if limit})


def group_of_topic(name: str) -> str | None:
    """Return the consumer group of a retry or dead-letter topic, or None for other topics."""
    return name[name.index("%", 1) + 1 :] if name.startswith(GROUP_TOPIC_PREFIXES) else None


def properties_of(team: Team | None) -> dict[str, str]:
    """Return a team's settings as text, by name."""
    if team is None:
        return {}
    limits = {quota: str(limit) for quota, limit in team.quotas.items()}
    return {"prefixes": ",".join(team.prefixes), **limits}


def _check_name(what: str, text: str) -> None:
    if not (isinstance(text, str) and _NAME.fullmatch(text)):
        raise InvalidParameterError(
            f"{what} {text!r:.80} is invalid: use 1 to 127 letters, digits, _ and -"
        )
