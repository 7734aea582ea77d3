"""The types of the values of topic and consumer group attributes. No I/O.

A value has three forms: the text that a broker stores, the argument of a Python method, and the
text that a user types in a command or in the console. Invalid input raises `ValueError`.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, Final

from dledger.units import parse_quantity

FOREVER_MS: Final = 100 * 365 * 86_400_000
_NUMBER_MAX: Final = (1 << 63) - 1
_RATE_MAX: Final = 10**12
_TIME_UNITS: Final = (("d", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1000), ("ms", 1))
_SIZE_UNITS: Final = (
    *((f"{letter}iB", 1024**power) for power, letter in zip((4, 3, 2, 1), "TGMK", strict=True)),
    *((f"{letter}B", 1000**power) for power, letter in zip((4, 3, 2, 1), "TGMk", strict=True)),
    ("B", 1),
)


class Text:
    """Any text, and the base class of the other types.

    Attributes:
        metavar, example: A placeholder for a typed value, and such a value.
        expected_typed, expected_argument: Descriptions of the valid values in these forms.
    """

    metavar = "TEXT"
    example = expected_typed = expected_argument = ""

    @property
    def expected(self) -> str:
        """A description of the valid stored texts."""
        return "text"

    def parse(self, text: str) -> Any:
        """Return the value of a stored text, or None if the text stands for the default."""
        return text

    def store(self, argument: Any) -> str | None:
        """Return the text to store for a Python argument, or None to restore the default."""
        return None if argument == 0 and argument is not False else str(argument).lower()

    def read_typed(self, text: str) -> Any:
        """Return the Python argument for a typed value."""
        return self.parse(text)

    def show(self, value: Any) -> str:
        """Return a parsed value as a user would type it."""
        return str(value)


class Choice(Text):
    """One of several words, in any case."""

    def __init__(self, *words: str) -> None:
        self._words = {word.lower(): word for word in words}

    @property
    def expected(self) -> str:
        return " or ".join(self._words.values())

    def parse(self, text: str) -> Any:
        if (word := self._words.get(text.strip().lower())) is None:
            raise ValueError(text)
        return word


class Switch(Choice):
    """A boolean."""

    def __init__(self) -> None:
        super().__init__("true", "false")

    def parse(self, text: str) -> bool:
        return bool(super().parse(text) == "true")

    def store(self, argument: Any) -> str | None:
        return super().store(bool(argument) if argument in (0, 1) else argument)

    def show(self, value: Any) -> str:
        return "on" if value else "off"


class Rate(Text):
    """A positive number, which may have a fraction."""

    @property
    def expected(self) -> str:
        return f"a number in (0, {_RATE_MAX}]"

    def parse(self, text: str) -> float:
        if not 0 < (value := float(text)) <= _RATE_MAX:
            raise ValueError(text)
        return value


@dataclass(frozen=True)
class Count(Text):
    """A whole number. The numbers in `defaults` stand for the default."""

    minimum: int = 1
    maximum: int = _NUMBER_MAX
    defaults: tuple[int, ...] = ()

    metavar = "N"
    expected_typed = "a whole number above 0, or off"

    @property
    def expected(self) -> str:
        others = "".join(f" or {number}" for number in self.defaults)
        if self.maximum == _NUMBER_MAX:
            return f"a positive whole number{others}"
        return f"from {self.minimum} to {self.maximum}{others}"

    def parse(self, text: str) -> int | None:
        value = int(text)
        if value in self.defaults:
            return None
        if not self.minimum <= value <= self.maximum:
            raise ValueError(text)
        return value

    def read_typed(self, text: str) -> Any:
        if not (text.isascii() and text.isdigit()):
            raise ValueError(text)
        return self.parse(text)


class Size(Count):
    """A number of bytes."""

    metavar, example = "SIZE", "1MiB"

    @property
    def expected_typed(self) -> str:  # type: ignore[override]
        if self.maximum == _NUMBER_MAX:
            return "a size such as 500MiB or 10GB, or off"
        return f"a size of at most {self.show(self.maximum)}, or off"

    def read_typed(self, text: str) -> Any:
        size_bytes = parse_quantity("size_bytes", text)
        return super().read_typed(text if size_bytes is None else f"{size_bytes // 1:.0f}")

    def show(self, value: int) -> str:
        return _in_largest_unit(value, _SIZE_UNITS)


class Milliseconds(Count):
    """A duration. Its Python argument is in seconds."""

    metavar, example = "TIME", "12h"
    expected_typed = "a time above 0 with its unit, such as 90s, 5min, 12h or 30d, or default"
    expected_argument = "a number of 0 or more"

    def parse(self, text: str) -> int | None:
        value = super().parse(text)
        return value and min(value, FOREVER_MS)

    def store(self, argument: float) -> str | None:
        if argument is True or not 0 <= argument < math.inf:
            raise ValueError(argument)
        return super().store(math.ceil(round(argument * 1000, 3)))

    def read_typed(self, text: str) -> float:
        seconds = parse_quantity("duration_s", text)
        if not seconds or seconds * 1000 > FOREVER_MS:
            raise ValueError(text)
        return seconds

    def show(self, value: int) -> str:
        return _in_largest_unit(value, _TIME_UNITS)


class MillisecondsOrForever(Milliseconds):
    """A duration that may be endless: -1 when stored, and `math.inf` in Python."""

    expected_typed = "a time above 0 with its unit, such as 5min, 12h or 30d, or forever or default"

    @property
    def expected(self) -> str:
        return f"{super().expected} or -1"

    def parse(self, text: str) -> int | None:
        return FOREVER_MS if int(text) == -1 else super().parse(text)

    def store(self, argument: float) -> str | None:
        return "-1" if argument == math.inf else super().store(argument)

    def read_typed(self, text: str) -> float:
        return math.inf if text.lower() == "forever" else super().read_typed(text)

    def show(self, value: int) -> str:
        return "forever" if value == FOREVER_MS else super().show(value)


class Minutes(Count):
    """A duration in whole minutes. Its Python argument is in seconds."""

    metavar = "DURATION"
    expected_typed = "whole minutes from 1min to 30d, such as 90min or 12h, or off"
    expected_argument = "a multiple of 60, or 0"

    def store(self, argument: float) -> str | None:
        minutes, rest = divmod(argument, 60)
        if rest or minutes < 0:
            raise ValueError(argument)
        return super().store(int(minutes))

    def read_typed(self, text: str) -> float:
        seconds = parse_quantity("duration_s", text) or 0
        self.parse(self.store(seconds) or "")
        return seconds

    def show(self, value: int) -> str:
        return _in_largest_unit(value * 60_000, _TIME_UNITS)


def _in_largest_unit(amount: int, units: tuple[tuple[str, int], ...]) -> str:
    number, name = min((amount // size, name) for name, size in units if amount % size == 0)
    return f"{number}{name}"
