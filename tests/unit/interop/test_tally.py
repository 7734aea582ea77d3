"""Tests for counting lost and duplicate messages across leader changes."""

import pytest

from interop.tally import GOING_ON, Tally


def sent(*texts):
    return [{"event": "sent", "text": text} for text in texts]


def consumed(*texts):
    return [{"event": "consumed", "text": text} for text in texts]


def counted(**counts):
    return [{"event": "counted", "text": text, "count": count} for text, count in counts.items()]


def followed(*records):
    tally = Tally()
    assert not tally.follow([one for some in records for one in some], lambda: False)
    return tally


STOPPED = [{"event": "stopped"}]
FAILED = [{"event": "failed", "text": "c"}]


@pytest.mark.parametrize(
    ("records", "is_exact", "verdict", "detail"),
    [
        pytest.param(consumed("a", "b"), False, "yes", "all came, 0 twice", id="all"),
        pytest.param(consumed("b", "a", "b"), False, "yes", "all came, 1 twice", id="repeated"),
        pytest.param(consumed("b", "b", "b"), False, "no", "1 missing, 2 twice", id="lost"),
        pytest.param(counted(a=1, b=1), True, "yes", "all came, 0 twice", id="counted"),
        pytest.param(counted(a=1, b=2), True, "no", "all came, 1 twice", id="counted twice"),
        pytest.param(
            [*FAILED, *consumed("a", "b", "c")],
            False,
            "yes",
            "all came, 1 twice; failed sends: 1",
            id="stored although it failed",
        ),
    ],
)
def test_consumed_messages_are_compared_with_acknowledged_sends(records, is_exact, verdict, detail):
    for order in ([sent("a", "b"), records], [records, sent("a", "b")]):
        tally = followed(*order, STOPPED)
        found = tally.verdict("one", goes_on=True, is_exact=is_exact)
        assert (found.verdict, found.detail) == (verdict, f"2 acknowledged, {detail}")


def test_progress_requires_new_messages_after_each_leader_change():
    texts = [str(number) for number in range(2 * GOING_ON)]
    tally = followed(sent(*texts[:GOING_ON]), consumed(*texts[: GOING_ON - 1]))
    assert not tally.goes_on
    assert tally.follow(consumed(texts[GOING_ON - 1]), lambda: tally.goes_on)
    tally.changed()
    assert not tally.goes_on
    assert not tally.follow(sent(*texts[GOING_ON:]), lambda: tally.goes_on)
    stood = tally.verdict("one", goes_on=False, is_exact=False)
    assert stood.verdict == "no"
    assert stood.detail.endswith("; stood still after change 1")
    assert tally.follow(consumed(*texts[GOING_ON:]), lambda: tally.goes_on)
    assert not tally.is_complete
    assert tally.follow(STOPPED, lambda: tally.is_complete)
