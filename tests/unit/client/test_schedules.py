"""Tests for the due times of schedules, and for the runs that a scheduler sends."""

import bisect
import functools
from datetime import UTC, datetime, timedelta, tzinfo
from zoneinfo import ZoneInfo

import pytest

from dledger.client.schedules.runs import Run, Runs
from dledger.client.schedules.timetables import Cron, Interval
from dledger.errors import ConfigError

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
YEAR = range(1_798_761_600_000, 1_798_761_600_000 + 365 * DAY, MINUTE)  # 2027
ZONES = ["Europe/Berlin", "Australia/Lord_Howe", "Pacific/Chatham", "America/Santiago"]
HOURLY = {
    "0 * * * *": lambda at: at.minute == 0,
    "45 * * * SUN": lambda at: at.minute == 45 and at.weekday() == 6,
}
OTHERS = {
    "30 2 * * *": lambda at: (at.hour, at.minute) == (2, 30),
    "0 0 * * *": lambda at: (at.hour, at.minute) == (0, 0),
    "*/15 0-3,23 * * SAT,SUN": lambda at: (
        at.minute % 15 == 0 and at.hour in (0, 1, 2, 3, 23) and at.weekday() >= 5
    ),
    "0 */3 * * *": lambda at: at.minute == 0 and at.hour % 3 == 0,
    "15 5 1 * MON": lambda at: (at.hour, at.minute) == (5, 15) and 1 in (at.day, at.isoweekday()),
}


@functools.lru_cache(maxsize=1)
def minutes_of(zone):
    """Return each minute of the year with its local time, and the local times just skipped."""
    zone, step, found = ZoneInfo(zone), timedelta(minutes=1), []
    before = datetime.fromtimestamp(YEAR.start / 1000 - 60, zone).replace(tzinfo=None)
    for time_ms in YEAR:
        local = datetime.fromtimestamp(time_ms / 1000, zone).replace(tzinfo=None)
        skipped = [before + n * step for n in range(1, (local - before) // step)]
        if local.minute % 15 == 0:  # as every due time above is
            found.append((time_ms, local, skipped))
        before = local
    return found


@pytest.mark.parametrize("zone", ZONES)
def test_a_year_of_due_times_agrees_with_a_search_by_minute(zone):
    minutes = minutes_of(zone)
    changes = [at for at, local, skipped in minutes if skipped or local.fold]
    assert changes
    for expression, matches in (HOURLY | OTHERS).items():
        if expression in HOURLY:
            expected = [at for at, local, _ in minutes if matches(local)]
        else:
            expected = [
                at
                for at, local, skipped in minutes
                if (matches(local) and not local.fold) or any(map(matches, skipped))
            ]
        after = Cron(expression, zone).after
        assert [after(at) for at in [YEAR[0] - 1, *expected[:-1]]] == expected, expression
        assert after(expected[-1]) >= YEAR.stop
        for change in changes:  # schedulers start at any time
            for at in range(change - 4 * HOUR, change + 2 * HOUR, 7 * MINUTE + 1):
                assert after(at) == expected[bisect.bisect(expected, at)], (expression, at)


def test_a_zone_of_pytz_is_used_by_its_name():
    class Pytz(tzinfo):
        zone = "Europe/Berlin"

    assert Cron("0 9 * * *", Pytz()).after(YEAR.start) == YEAR.start + 8 * HOUR


def test_seconds_and_further_conditions():
    assert Cron("*/20 * * * * *", UTC).after(20_000) == 40_000
    leap_monday = Cron.of_fields([5], [6], "UTC", lambda d: f"{d:%m%d%u}" == "02291")
    assert Run("", leap_monday.after(YEAR.start)).due_at == "2044-02-29T06:05:00Z"


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda: Cron("61 * * * *", UTC), "bad minute"),
        (lambda: Cron("daily", UTC), "must be a cron expression"),
        (lambda: Cron("0 0 30 2 *", UTC), "day-of-month"),
        (lambda: Cron("0 0 1 1 *", UTC, lambda _: False), "matches no date"),
        (lambda: Cron("* * * * *", "Berlin"), "timezone = 'Berlin'"),
        (lambda: Cron("* * * * *", "Europe"), "timezone = 'Europe'"),
        (lambda: Cron("* * * * *", tzinfo()), "must be a ZoneInfo"),
        (lambda: Interval(0), "at least 0.1"),
        (lambda: Runs("a", Interval(1), 0, 86_400), "catch_up_s"),
    ],
)
def test_an_invalid_schedule_is_refused(make, text):
    with pytest.raises(ConfigError, match=text):
        make()


def test_the_ids_of_a_run_never_change():
    run = Run("nightly", YEAR.start + 500)
    assert run.dedup_id == "nightly@2027-01-01T00:00:00.500000Z"
    assert run.task_id == "676fa838-7d5c-5ee7-b03a-0a21d9f46770"
    assert Run("\n" * 999, 0).dedup_id.isprintable()


def sent_by(runs, now_ms):
    found = []
    while run := runs.pending(now_ms):
        found.append(run.due_ms)
        runs.sent(run)
    return found


def test_a_new_scheduler_sends_only_the_latest_run_of_its_catch_up_period():
    assert sent_by(Runs("a", Interval(10), DAY + 5000, 60), DAY + 5000) == [DAY]
    assert sent_by(Runs("a", Interval(3600), DAY + 2 * MINUTE, 60), DAY + 2 * MINUTE) == []
    assert sent_by(Runs("a", Interval(3600), DAY + 2 * MINUTE, 7200), DAY + 2 * MINUTE) == [DAY]


@pytest.mark.parametrize(
    ("period_ms", "pause_ms", "expected", "skips"),
    [
        (10_000, 35_000, [10_000, 20_000, 30_000], False),
        (30_000, HOUR, [HOUR - MINUTE, HOUR - 30_000, HOUR], True),
        (HOUR, 90 * MINUTE, [HOUR], False),
        (HOUR, 330 * MINUTE, [5 * HOUR], True),
        (DAY, DAY + 13 * HOUR, [], True),
    ],
)
def test_the_runs_after_a_pause(period_ms, pause_ms, expected, skips, caplog):
    runs = Runs(f"every {period_ms}", Interval(period_ms / 1000), 1, 0)
    assert sent_by(runs, pause_ms) == expected
    assert ("skipping late runs" in caplog.text) == skips


def test_a_failed_run_is_repeated_after_a_pause(caplog):
    runs = Runs("a", Interval(3600), 1, 0)
    assert runs.wait_s(HOUR - 300) == 0.3
    runs.failed(run := runs.pending(HOUR), OSError("no leader"), HOUR)
    assert (runs.pending(HOUR), runs.wait_s(HOUR)) == (None, 0.1)
    assert runs.pending(HOUR + 100) == run
    assert "no leader" in caplog.text


def test_a_clock_that_was_days_ahead_does_not_silence_the_schedule():
    runs = Runs("a", Interval(3600), 9 * DAY, 0)
    runs.failed(runs.pending(9 * DAY), OSError(), 9 * DAY)
    assert sent_by(runs, DAY - 1) == []
    assert sent_by(runs, DAY) == [DAY]
