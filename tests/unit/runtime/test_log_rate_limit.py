"""Rate limiting of repeated log lines."""

import logging

from dledger.runtime.logs import RepeatedLines


def written(filter_, created_s, template, *values, level=logging.WARNING):
    """Return the formatted line, or None if the filter suppresses it."""
    record = logging.LogRecord("name", level, "file", 1, template, values, None)
    record.created = created_s
    return record.getMessage() if filter_.filter(record) else None


def test_lines_are_limited_per_template_and_level():
    limit = RepeatedLines(lines_max=2, window_s=60)
    lines = [written(limit, 100 + number, "refused peer=%d", number) for number in range(5)]
    assert lines == ["refused peer=0", "refused peer=1", None, None, None]
    assert written(limit, 105, "refused peer=%d", 5, level=logging.INFO) == "refused peer=5"
    assert written(limit, 105, "something else") == "something else"
    later = written(limit, 160, "refused 100%% peer=%d", 6)
    assert later == "refused 100% peer=6"
    assert written(limit, 160, "refused peer=%d", 7) == (
        "refused peer=7 [3 similar lines were suppressed]"
    )
    assert written(limit, 161, "refused peer=%d", 8) == "refused peer=8"


def test_a_clock_that_is_set_back_does_not_silence_the_log():
    limit = RepeatedLines(lines_max=1, window_s=60)
    assert written(limit, 1000, "x") == "x"
    assert written(limit, 1001, "x") is None
    assert written(limit, 10, "x") == "x [1 similar lines were suppressed]"
