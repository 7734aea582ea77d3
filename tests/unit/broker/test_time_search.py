"""Tests for the binary search for the first message at or after a timestamp."""

import random

from broker.reading.message_reader import first_at_or_after


def test_time_search_finds_the_first_message_at_or_after_the_time():
    rng = random.Random(3)
    for _ in range(300):
        start = rng.randrange(5)
        times = sorted(rng.randrange(10) for _ in range(rng.randrange(8)))
        wanted = rng.randrange(12)
        stop = start + len(times)
        expected = next((start + n for n, t in enumerate(times) if t >= wanted), stop)
        read = dict(enumerate(times, start)).__getitem__
        assert first_at_or_after(start, stop, wanted, read) == expected


def test_time_search_terminates_on_unsorted_timestamps():
    rng = random.Random(4)
    for _ in range(100):
        times = [rng.randrange(10) for _ in range(20)]
        assert 0 <= first_at_or_after(0, 20, rng.randrange(12), times.__getitem__) <= 20
