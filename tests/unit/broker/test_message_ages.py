"""Tests of the record of apply times, from which the time to live takes the ages of messages."""

from random import Random

import pytest

from broker.reading.message_ages import AGE_ERROR_MAX, MARKS_MAX, ApplyTimes


def test_an_entry_has_the_first_time_that_covers_it():
    times = ApplyTimes()
    for index, now_s in ((5, 1.0), (5, 2.0), (9, 3.0)):
        times.record(index, now_s)
    assert [times.applied_by(index) for index in (1, 5, 6, 9, 10)] == [1.0, 1.0, 3.0, 3.0, None]


@pytest.mark.parametrize("gaps_s", [(0.001,), (0.0, 1e-6, 0.01, 30.0), (3600.0,)], ids=str)
def test_thinning_bounds_the_memory_and_never_makes_an_entry_older(gaps_s):
    random, times, applied_s = Random(1), ApplyTimes(), [0.0]
    for index in range(1, 5 * MARKS_MAX):
        applied_s.append(applied_s[-1] + random.choice(gaps_s))
        times.record(index, applied_s[-1])
        assert len(times) <= MARKS_MAX
    for index, at_s in enumerate(applied_s[1:], 1):
        assert 0 <= times.applied_by(index) - at_s <= (applied_s[-1] - at_s) * AGE_ERROR_MAX
