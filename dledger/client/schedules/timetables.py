"""The due times of intervals and cron expressions, in ms since the epoch. No I/O."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from typing import Any, Final, Protocol, Self
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from dledger.errors import ConfigError

INTERVAL_MIN_S: Final = 0.1
_LOOK_AHEAD: Final = timedelta(), timedelta(hours=3)  # no clock is set back by more
_YEARS_MAX: Final = 50  # any combination of month, day and weekday recurs in this time


class Timetable(Protocol):
    """A set of due times that is the same in every process."""

    def after(self, time_ms: int) -> int:
        """Return the first due time after `time_ms`."""


class Interval:
    """The multiples of a period since the epoch."""

    def __init__(self, every: float | timedelta) -> None:
        seconds = every.total_seconds() if isinstance(every, timedelta) else every
        if not INTERVAL_MIN_S <= seconds < math.inf:
            raise ConfigError("every", every, f"must be at least {INTERVAL_MIN_S} s")
        self._period_ms = round(seconds * 1000)

    def after(self, time_ms: int) -> int:
        """Return the first due time after `time_ms`."""
        return (time_ms // self._period_ms + 1) * self._period_ms


class Cron:
    """The times at which the clock of a time zone matches a cron expression.

    An expression that matches every hour follows the clock through its changes. Any other is due
    once for each local time: for a repeated one the first time, for a skipped one after the change.

    cronsim gets only naive times, because in zones such as Australia/Lord_Howe it skips matches.

    Args:
        expression: Five fields, or six with the seconds first.
        zone: A time zone, or its name.
        is_day: A further condition for the local date.

    Raises:
        ConfigError: An argument is invalid, or no time matches.
    """

    def __init__(
        self, expression: str, zone: str | tzinfo, is_day: Callable[[date], bool] = bool
    ) -> None:
        self._expression, self._zone, self._is_day = expression, _time_zone(zone), is_day
        rule = "must be a cron expression such as '30 2 * * MON-FRI'"
        try:
            self._is_hourly = len(CronSim(expression, datetime.now(UTC)).hours) == 24
        except CronSimError as error:
            raise ConfigError("cron", expression, f"{str(error).lower()}: {rule}") from None
        self.after(0)

    @classmethod
    def of_fields(
        cls,
        minutes: Iterable[int],
        hours: Iterable[int],
        zone: str | tzinfo,
        is_day: Callable[[date], bool],
    ) -> Self:
        """Return the timetable of an expression that another library has parsed."""
        fields = [",".join(map(str, sorted(values))) for values in (minutes, hours)]
        return cls(" ".join([*fields, "* * *"]), zone, is_day)

    def after(self, time_ms: int) -> int:
        """Return the first due time after `time_ms`."""
        now = datetime.fromtimestamp(time_ms // 1000, UTC)
        # If the clock is about to be set back, earlier local times lie ahead too.
        offsets = [(now + ahead).astimezone(self._zone).utcoffset() for ahead in _LOOK_AHEAD]
        start = now.replace(tzinfo=None) + min(offset or timedelta() for offset in offsets)
        later: list[int] = []
        for local in self._local_times(start):
            instants = self._instants(local)
            later += [each for each in instants if each > time_ms]
            if instants and instants[0] > time_ms:
                return min(later)
        raise ConfigError("cron", self._expression, "matches no date")

    def _local_times(self, start: datetime) -> Iterator[datetime]:
        matches = CronSim(self._expression, start)
        while (local := next(matches, None)) and local.year <= start.year + _YEARS_MAX:
            if self._is_day(local.date()):
                yield local
            else:
                matches = CronSim(self._expression, datetime.combine(local, time.max))

    def _instants(self, local: datetime) -> list[int]:
        """Return the due times for a local time, in ascending order."""
        while True:
            first, second = (
                round(local.replace(tzinfo=self._zone, fold=fold).timestamp()) * 1000
                for fold in (0, 1)
            )
            if first <= second:
                return sorted({first, second}) if self._is_hourly else [first]
            if self._is_hourly:  # the clock skips this time
                return []
            local = local.replace(second=0) + timedelta(minutes=1)


def _time_zone(zone: str | tzinfo) -> tzinfo:
    """Other implementations of `tzinfo` give wrong offsets for the times that `Cron` builds."""
    if isinstance(zone, ZoneInfo | timezone):
        return zone
    name: Any = getattr(zone, "zone", zone)  # pytz
    try:
        return UTC if name == "UTC" else ZoneInfo(name)
    except KeyError, OSError, TypeError, ValueError:
        rule = "must be a ZoneInfo, or a name such as 'Europe/Berlin' (which may need tzdata)"
        raise ConfigError("timezone", zone, rule) from None
