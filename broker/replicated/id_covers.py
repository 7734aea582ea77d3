"""Which peers a lookup of a deduplication id may leave out. No I/O. See `broker.dedup.homes`.

A broker group *covers* a peer while it has a pointer for each of the peer's ids whose home it is.
Ids expire by the peer's clock, which stops during an outage, but pointers by the home's. A pointer
therefore outlives its id by a *slack*, and a cover ends unless the peer's clock keeps up.

Row in `dedup_ids`: "o", topic id u32 -> msgpack `Covers`. Requires `Level.GROUP_FILTERS`. A change
of the topic's peers deletes it, and so does a new generation, which may have lost pointers.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Annotated, Final

import msgspec

from store.state.feature_tables import DEDUP_IDS, RowChanges, RowReader
from store.state.keys import TOPIC_ID
from store.state.write_batch import WriteBatch

SLACK_MIN_MS: Final = 600_000
_ALL: Final = 1 << 30

_Time = Annotated[int, msgspec.Meta(ge=0, lt=1 << 56)]


class PeerClock(msgspec.Struct, frozen=True):
    """Response of PREPARE_DEDUP_HOMES, unless the receiver cannot be a home.

    Attributes:
        view: The digest of its view of the topic.
        generation: The base of its offsets.
        expires_ms: The time by which its stored and claimed ids of the topic have expired.
    """

    view: str
    generation: Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]
    clock_ms: _Time
    expires_ms: _Time


class Cover(msgspec.Struct, frozen=True, array_like=True):
    """The latest reading of a peer's clock.

    Attributes:
        read_ms: The own clock before the reading.
        lag_ms: The least difference between the two clocks since the cover began.
    """

    generation: int
    clock_ms: int
    read_ms: int
    lag_ms: int
    slack_ms: int

    def is_due(self, now_ms: int) -> bool:
        """Return whether the peer's clock should be read again."""
        return now_ms >= self.read_ms + self.slack_ms // 8


class Covers(msgspec.Struct, frozen=True, array_like=True):
    """The covers of a topic's peers.

    Attributes:
        gaps: By peer, the time on its clock by which its ids without pointers have expired.
    """

    peers: dict[str, Cover] = {}
    gaps: dict[str, int] = {}

    def includes(self, name: str, now_ms: int) -> bool:
        """Return whether a peer is covered."""
        cover = self.peers.get(name)
        return (
            cover is not None
            and self.gaps.get(name, 0) <= cover.clock_ms
            and now_ms < cover.clock_ms + cover.lag_ms + cover.slack_ms
        )

    def changes_for(self, clocks: dict[str, PeerClock], read_ms: int, window_ms: int) -> Covers:
        """Return the changes for readings. A peer that has fallen behind begins with a gap."""
        changes, slack_ms = Covers(), slack_of(window_ms)
        for name, peer in clocks.items():
            old, lag_ms = self.peers.get(name), read_ms - peer.clock_ms
            limits = lag_ms, slack_ms
            if old and old.generation == peer.generation and lag_ms < old.lag_ms + old.slack_ms / 2:
                limits = min(old.lag_ms, lag_ms), min(old.slack_ms, slack_ms)
            else:
                changes.gaps[name] = peer.expires_ms
            changes.peers[name] = Cover(peer.generation, peer.clock_ms, read_ms, *limits)
        return changes


class PutCovers(msgspec.Struct, frozen=True, array_like=True):
    """Command that adds to a topic's `Covers`. Result: None.

    Only an empty one creates the row, so that readings from before its deletion have no effect.
    """

    topic_id: int
    changes: Covers


_decode = lru_cache(1024)(msgspec.msgpack.Decoder(Covers).decode)


def slack_of(window_ms: int) -> int:
    """Return the time by which a pointer outlives its id."""
    return max(SLACK_MIN_MS, window_ms // 4)


def covers_of(rows: RowReader | RowChanges, topic_id: int) -> Covers | None:
    """Return a topic's covers, or None if this broker group keeps no pointers for it."""
    raw = rows.get(DEDUP_IDS, _key(topic_id))
    return None if raw is None else _decode(raw)


def apply(batch: WriteBatch, command: PutCovers) -> None:
    """Replace readings, and extend gaps."""
    old, new = covers_of(batch.rows, command.topic_id), command.changes
    if batch.has_topic(command.topic_id) and (old is not None or new == Covers()):
        old = old or Covers()
        gaps = {name: max(end_ms, old.gaps.get(name, 0)) for name, end_ms in new.gaps.items()}
        merged = Covers(old.peers | new.peers, old.gaps | gaps)
        batch.rows.put(DEDUP_IDS, _key(command.topic_id), msgspec.msgpack.encode(merged))


def drop(rows: RowChanges, topic_id: int | None = None) -> None:
    """Delete the covers of a topic, or of all."""
    for key, _ in rows.scan(DEDUP_IDS, b"o" if topic_id is None else _key(topic_id), limit=_ALL):
        rows.delete(DEDUP_IDS, key)


def _key(topic_id: int) -> bytes:
    return b"o" + TOPIC_ID.pack(topic_id)
