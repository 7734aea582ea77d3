"""Model of a link that delays, duplicates, reorders, corrupts or drops frames. No I/O."""

from __future__ import annotations

import heapq
import itertools
import random
from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

QUEUED_MAX = 20_000
_IP_PROTOCOL_AT = 14 + 9
_TCP = 6
_PAYLOAD_AT = 14 + 20 + 20  # Ethernet, IPv4 and TCP without options


@dataclass(frozen=True, kw_only=True)
class LinkShape:
    """Fault parameters for one direction between two hosts.

    Attributes:
        delay_ms: Delay of every frame.
        jitter_ms: Maximum random deviation from the delay; preserves frame order.
        loss: Fraction of frames dropped.
        duplicate: Fraction of frames delivered twice.
        reorder: Fraction of frames that overtake the frames in flight.
        corrupt: Fraction of TCP frames with one payload bit flipped. The receiver's checksum
            turns this into loss.
    """

    delay_ms: float = 0.0
    jitter_ms: float = 0.0
    loss: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0
    corrupt: float = 0.0

    def to_json(self) -> dict[str, float]:
        """Return the parameters as a JSON-serializable dict."""
        return asdict(self)

    @classmethod
    def from_json(cls, table: Mapping[str, Any]) -> LinkShape:
        """Build a shape from the output of `to_json`."""
        return cls(**{name: float(value) for name, value in table.items()})


class ShapedLink:
    """The queue of frames in flight in one direction between two hosts.

    Frames stay in order unless chosen for reordering. All choices come from one seeded generator,
    so the same seed and frames give the same result.
    """

    def __init__(self, shape: LinkShape, rng: random.Random) -> None:
        self._shape = shape
        self._rng = rng
        self._heap: list[tuple[float, int, bytes]] = []
        self._numbers = itertools.count()
        self._last = 0.0
        self.counts: Counter[str] = Counter()

    def put(self, frame: bytes, now: float) -> None:
        """Enqueue an Ethernet frame; `now` is a monotonic time in seconds."""
        shape, rng, counts = self._shape, self._rng, self.counts
        counts["seen"] += 1
        if shape.loss and rng.random() < shape.loss:
            counts["lost"] += 1
            return
        if shape.corrupt and rng.random() < shape.corrupt and is_tcp_payload(frame):
            frame = flip_bit(frame, rng)
            counts["corrupted"] += 1
        self._schedule(frame, now)
        if shape.duplicate and rng.random() < shape.duplicate:
            counts["duplicated"] += 1
            self._schedule(frame, now)

    def _schedule(self, frame: bytes, now: float) -> None:
        shape, rng = self._shape, self._rng
        if len(self._heap) >= QUEUED_MAX:
            self.counts["overflowed"] += 1
            return
        late_ms = shape.delay_ms
        if shape.jitter_ms:
            late_ms += rng.uniform(-shape.jitter_ms, shape.jitter_ms)
        due = now + max(0.0, late_ms) / 1000
        if shape.reorder and rng.random() < shape.reorder:
            if self._heap:
                self.counts["overtook"] += 1
            due = now
        else:
            due = self._last = max(due, self._last)
        if due > now:
            self.counts["delayed"] += 1
        heapq.heappush(self._heap, (due, next(self._numbers), frame))

    def take(self, now: float) -> list[bytes]:
        """Dequeue and return the frames that are due, in order."""
        found = []
        while self._heap and self._heap[0][0] <= now:
            found.append(heapq.heappop(self._heap)[2])
        return found

    def next_due(self) -> float | None:
        """Return the time at which the next frame is due, or None if the queue is empty."""
        return self._heap[0][0] if self._heap else None

    def drain(self) -> list[bytes]:
        """Dequeue and return all frames in order, for when the link heals."""
        return self.take(float("inf"))


def is_tcp_payload(frame: bytes) -> bool:
    """Return whether a frame is an IPv4 TCP segment with a payload."""
    return (
        len(frame) > _PAYLOAD_AT + 12
        and frame[12:14] == b"\x08\x00"
        and frame[_IP_PROTOCOL_AT] == _TCP
    )


def flip_bit(frame: bytes, rng: random.Random) -> bytes:
    """Return the frame with one bit of its TCP payload flipped."""
    damaged = bytearray(frame)
    damaged[rng.randrange(_PAYLOAD_AT + 12, len(frame))] ^= 1 << rng.randrange(8)
    return bytes(damaged)
