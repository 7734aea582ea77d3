"""A bounded table in memory, in which no team can push out the entries of a smaller one. No I/O."""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable, Hashable

# Returns the team of a topic or consumer group: `TeamDirectory.name_of_owner`.
type TeamOf = Callable[[str], str]


def no_team(_name: str) -> str:
    """Return the team of any name where no teams exist."""
    return ""


class SharedTable[Key: Hashable, Value](dict[Key, Value]):
    """A dict whose limit the teams share. Add and remove keys only through its own methods.

    At the limit, the team that holds the most loses its least recently written entry.

    Attributes:
        lost_count: The number of writes that were refused, and of entries that were evicted.
    """

    def __init__(
        self,
        limit: float = math.inf,
        team_of: TeamOf = no_team,
        on_evicted: Callable[[Key, Value], None] | None = None,
    ) -> None:
        super().__init__()
        self.lost_count = 0
        self._limit = limit
        self._team_of = team_of
        self._on_evicted = on_evicted
        self._held: dict[str, OrderedDict[Key, None]] = {}  # by team
        self._teams: dict[Key, str] = {}

    def put(self, name: str, key: Key, value: Value) -> None:
        """Write the newest entry of the team that owns the topic or consumer group `name`."""
        self[key] = value
        if key in self._teams:
            self._held[self._teams[key]].move_to_end(key)
            return
        team = self._teams[key] = self._team_of(name)
        if team not in self._held:
            self._held[team] = OrderedDict()
        self._held[team][key] = None
        if len(self) > self._limit:
            self.evict()

    def offer(self, name: str, key: Key, value: Value) -> bool:
        """Act like `put`, unless the team would replace its own entry, which resets a counter."""
        if key not in self and len(self) >= self._limit:
            own = self._held.get(self._team_of(name), ())
            if len(own) + 1 >= max(map(len, self._held.values())):
                self.lost_count += 1
                return False
        self.put(name, key, value)
        return True

    def evict(self) -> Value:
        """Remove and return the oldest entry of the team that holds the most."""
        key = next(iter(max(self._held.values(), key=len)))
        value = self[key]
        self.discard(key)
        self.lost_count += 1
        if self._on_evicted is not None:
            self._on_evicted(key, value)
        return value

    def discard(self, key: Key) -> None:
        """Remove an entry, if it exists."""
        if key in self:
            del self[key], self._held[team := self._teams.pop(key)][key]
            if not self._held[team]:
                del self._held[team]

    def discard_if(self, is_obsolete: Callable[[Key], bool]) -> None:
        """Remove the entries whose keys pass a test."""
        for key in [*filter(is_obsolete, self)]:
            self.discard(key)
