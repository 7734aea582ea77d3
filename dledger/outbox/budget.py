"""How a relay shares its memory among topics, and which rows it does not wait for. No I/O.

A relay keeps claiming while earlier rows are in flight. A topic may use a quarter of what is still
free, and a smaller part as the relay fills. Even a hundred topics whose sends hang thus leave room
for the others.

A *destination* is a topic in one broker group. It is *jammed* if it has stored nothing for
`STALL_S` while its topic uses half of its allowance. It then gets no more rows, and those in flight
no longer count against the topic's other destinations.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

# Below the producer's own limits, at which all topics would wait in one line.
ROWS_MAX: Final = 8000
BYTES_MAX: Final = 48 << 20
STALL_S: Final = 1.0
ANY_GROUP: Final = ""  # the broker group of a row that the producer may send to any
_SHARES: Final = 4


class Destination(NamedTuple):
    """A topic in one broker group."""

    topic: str
    broker_name: str


class Load(NamedTuple):
    """The rows in flight to one destination, and how long it has stored none."""

    row_count: int
    size_bytes: int
    silent_s: float


class Room(NamedTuple):
    """What a claim may take. Its last row may exceed `size_bytes`."""

    row_count: int
    size_bytes: int
    takes_unordered: bool = True


class Budget:
    """The room for one claim.

    Attributes:
        total: The room for all topics together.
        jammed: The destinations that get no more rows.
    """

    def __init__(
        self,
        count_max: int,
        loads: Mapping[Destination, Load] | None = None,
        groups: Mapping[str, Collection[str]] | None = None,
        given_up: Collection[Destination] = (),
    ) -> None:
        """Divide the room.

        Args:
            count_max: The maximum number of rows in a claim, and in flight for one topic.
            loads: What is in flight.
            groups: The broker groups of each topic in `loads` and `given_up`, if they are known.
            given_up: Destinations that count as jammed in any case.
        """
        loads = loads or {}
        rows, size = _sum(loads.values())
        self.total = Room(min(count_max, _share(rows, ROWS_MAX)), _share(size, BYTES_MAX))
        self.jammed = set(given_up)
        self._rooms: dict[str, Room] = {}
        by_topic: dict[str, dict[Destination, Load]] = defaultdict(dict)
        for destination in (*given_up, *loads):
            by_topic[destination.topic][destination] = loads.get(destination, Load(0, 0, 0.0))
        for topic, own in by_topic.items():
            self._rooms[topic] = self._room(topic, own, (groups or {}).get(topic) or [ANY_GROUP])

    def room(self, topic: str) -> Room | None:
        """Return the room for a topic, or None if it has none."""
        room = self._rooms.get(topic, self.total)
        return room if room.row_count > 0 and room.size_bytes > 0 else None

    def _room(self, topic: str, loads: dict[Destination, Load], groups: Collection[str]) -> Room:
        rows, size = _sum(loads.values())
        if 2 * rows >= self.total.row_count or 2 * size >= self.total.size_bytes:
            self.jammed.update(each for each, load in loads.items() if load.silent_s >= STALL_S)
        if all(Destination(topic, name) in self.jammed for name in groups):
            return Room(0, 0)
        rows, size = _sum([load for each, load in loads.items() if each not in self.jammed])
        takes_unordered = Destination(topic, ANY_GROUP) not in self.jammed
        return Room(self.total.row_count - rows, self.total.size_bytes - size, takes_unordered)


def _sum(loads: Collection[Load]) -> tuple[int, int]:
    return sum(load.row_count for load in loads), sum(load.size_bytes for load in loads)


def _share(used: int, limit: int) -> int:
    free = max(0, limit - used)
    return -(-free * free // (_SHARES * limit))
