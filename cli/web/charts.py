"""Line charts of the last hour: converts samples into SVG points. No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

HOUR_MS: Final = 3_600_000
EVERY_MS: Final = 10_000  # sampling interval
WIDTH, HEIGHT = 600, 120
GAP_MS: Final = 120_000  # a longer gap between samples breaks the line
_STEPS: Final = (1, 2, 5, 10)


class Sample(NamedTuple):
    """The cluster's throughput in messages per second and its send latency at one time."""

    at_ms: int
    sends: float
    reads: float
    latency_ms: float


class History:
    """Samples of the last hour."""

    def __init__(self) -> None:
        self._samples: deque[Sample] = deque(maxlen=HOUR_MS // EVERY_MS)

    def add(self, sample: Sample) -> None:
        """Add a sample, unless the previous sample is too recent."""
        if not self._samples or sample.at_ms - self._samples[-1].at_ms >= EVERY_MS - 1000:
            self._samples.append(sample)

    def since(self, now_ms: int) -> list[Sample]:
        """Return the samples of the last hour, oldest first."""
        return [sample for sample in self._samples if sample.at_ms > now_ms - HOUR_MS]


@dataclass(frozen=True, kw_only=True)
class Line:
    """One series of a chart.

    Attributes:
        name: The label.
        now: The latest value.
        parts: The `points` attribute of each SVG polyline.
    """

    name: str
    now: float
    parts: Sequence[str]


@dataclass(frozen=True, kw_only=True)
class Chart:
    """A chart; `top` is the value at its upper edge."""

    title: str
    unit: str
    top: float
    lines: Sequence[Line]


def charts(samples: Sequence[Sample], now_ms: int) -> list[Chart]:
    """Return the throughput and send latency charts for the last hour."""
    if not samples:
        return []

    def chart(title: str, unit: str, series: Mapping[str, Sequence[tuple[int, float]]]) -> Chart:
        top = round_up(max(value for points in series.values() for _, value in points))
        lines = [
            Line(name=name, now=points[-1][1], parts=_parts(points, top, now_ms))
            for name, points in series.items()
        ]
        return Chart(title=title, unit=unit, top=top, lines=lines)

    sent = [(sample.at_ms, sample.sends) for sample in samples]
    read = [(sample.at_ms, sample.reads) for sample in samples]
    shown = [chart("Messages a second", "", {"sent": sent, "read": read})]
    # Without sends, the latency is undefined rather than zero.
    took = [(sample.at_ms, sample.latency_ms) for sample in samples if sample.sends]
    if took:
        shown.append(chart("Time for a send", "ms", {"on average": took}))
    return shown


def round_up(value: float) -> float:
    """Round up to the next of 1, 2, 5, 10, 20, and so on."""
    size = 1.0
    while size * 10 < value:
        size *= 10
    return next(step * size for step in _STEPS if step * size >= value)


def _parts(points: Iterable[tuple[int, float]], top: float, now_ms: int) -> list[str]:
    parts: list[list[str]] = []
    last_ms = 0
    for at_ms, value in points:
        if not parts or at_ms - last_ms > GAP_MS:
            parts.append([])
        x = WIDTH * (1 - (now_ms - at_ms) / HOUR_MS)
        parts[-1].append(f"{max(0.0, x):.1f},{HEIGHT * (1 - value / top):.1f}")
        last_ms = at_ms
    return [" ".join(part) for part in parts]
