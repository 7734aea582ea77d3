"""Parsing and formatting of times, and of sizes and durations, such as `72h` and `64 MiB`.

The suffix of a field's name gives its unit, so the same text can set `retention_hours` or
`idle_timeout_s`. Ambiguous text is refused: `1 G` could mean GB or GiB, and `1M` a minute or a
month.
"""

from __future__ import annotations

import re
from datetime import datetime, tzinfo
from typing import Final

_QUANTITY: Final = re.compile(r"([0-9]+(?:\.[0-9]+)?)\s*([A-Za-z]+)")
# `fromisoformat` alone takes any character for the `T`, and reads 12.30 as 12:00:00.3.
_TIME: Final = re.compile(
    r"[0-9W-]{7,10}([Tt _]\d\d(:?\d\d(:?\d\d([.,]\d+)?)?)? ?(Z|[+-][0-9:]+)?)?"
)
_SECONDS: Final = {
    **dict.fromkeys(("ms", "millisecond", "milliseconds"), 0.001),
    **dict.fromkeys(("s", "sec", "second", "seconds"), 1.0),
    **dict.fromkeys(("m", "min", "minute", "minutes"), 60.0),
    **dict.fromkeys(("h", "hour", "hours"), 3600.0),
    **dict.fromkeys(("d", "day", "days"), 86_400.0),
    **dict.fromkeys(("w", "week", "weeks"), 604_800.0),
}
_BYTES: Final = {
    "b": 1,
    **{f"{letter}b": 1000**power for power, letter in enumerate("kmgt", 1)},
    **{f"{letter}ib": 1024**power for power, letter in enumerate("kmgt", 1)},
    **{f"{letter}i": 1024**power for power, letter in enumerate("kmgt", 1)},  # as in Kubernetes
}
# Field name suffix, accepted units, the field's own unit in seconds or bytes, and an example.
_KINDS: Final = (
    ("_bytes_per_s", _BYTES, 1, "4MiB or 10MB"),
    ("_ms", _SECONDS, 0.001, "500ms or 2s"),
    ("_s", _SECONDS, 1.0, "30s or 5min"),
    ("_hours", _SECONDS, 3600.0, "72h or 3d"),
    ("_bytes", _BYTES, 1, "64MiB or 1GB"),
)


def example(field: str) -> str:
    """Return example values for a field, or "" if the field is not a size or a duration."""
    return next((text for end, _, _, text in _KINDS if _ends(field, end)), "")


def units_of(field: str) -> dict[str, float]:
    """Return the units that a field accepts, in lower case, as multiples of its own unit."""
    kinds = ((units, one) for end, units, one, _ in _KINDS if _ends(field, end))
    units, one = next(kinds, ({}, 1))
    return {name: size / one for name, size in units.items()}


def parse_quantity(field: str, text: str) -> float | None:
    """Convert a quantity to the field's unit. Return None if it is invalid for the field.

    Args:
        field: The field's name, such as `retention_hours` or `pending_bytes_max`.
        text: A number followed by a unit.
    """
    found = _QUANTITY.fullmatch(text.strip())
    if found is None or found[2] == "M":
        return None
    unit = units_of(field).get(found[2].lower())
    return None if unit is None else round(float(found[1]) * unit, 9)


def parse_time_ms(text: str, zone: tzinfo | None = None) -> int:
    """Convert an ISO 8601 time to ms since the epoch.

    Args:
        text: A date, or a date and a time.
        zone: The zone of a time that names none. Defaults to the local zone.

    Raises:
        ValueError: The text is invalid, or is a local time that occurs twice or never.
    """
    text = text.strip()
    try:
        at = datetime.fromisoformat(text if _TIME.fullmatch(text) else "")
        at = at.replace(tzinfo=at.tzinfo or zone)
        seconds, other_seconds = at.timestamp(), at.replace(fold=1).timestamp()
    except ValueError, OverflowError, OSError:
        raise ValueError(f"must be a time such as 2026-01-31T12:00, not {text[:40]!r}") from None
    if seconds != other_seconds:
        raise ValueError(f"must have a zone, such as +01:00, because the clocks change at {text}")
    return round(seconds * 1_000_000) // 1000


def format_duration(seconds: float) -> str:
    """Format a duration in its two largest units, such as `2 d 5 h`."""
    left = int(seconds)
    parts: list[str] = []
    for name, size in (("d", 86_400), ("h", 3600), ("min", 60), ("s", 1)):
        if left >= size or (name == "s" and not parts):
            parts.append(f"{left // size} {name}")
            left %= size
        elif parts:
            break
    return " ".join(parts[:2])


def format_size(size_bytes: float) -> str:
    """Format a byte count in binary units, such as `1.5 GiB`."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if size_bytes < 1024:
            return f"{size_bytes:.0f} B" if unit == "B" else f"{size_bytes:.1f} {unit}"
        size_bytes /= 1024
    return f"{size_bytes:.1f} TiB"


def _ends(field: str, end: str) -> bool:
    return field.removesuffix("_max").removesuffix("_min").endswith(end)
