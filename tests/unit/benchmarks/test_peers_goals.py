"""Tests for the goals table of the broker comparison."""

import pytest

from benchmarks.peers import goals, report
from benchmarks.peers.goals import Goal
from benchmarks.peers.report import Results, Sample

LATENCY = ("send", "p50_ms")
RATE = ("send", "messages_per_s")


def cells(goal, *samples):
    lines = report.lines(Results(facts={"b": {"title": "Peer B"}}, samples=list(samples)))
    return [cell.strip() for cell in goals.markdown(lines, [goal]).splitlines()[2].split("|")[1:-1]]


@pytest.mark.parametrize(
    ("row", "ours", "bound", "expected"),
    [
        (LATENCY, 1.6, 0.8, ["1.6", "2 (Peer B)", "0.80", "at most 0.8 (reached)"]),
        (LATENCY, 3.0, 0.8, ["3", "2 (Peer B)", "1.50", "at most 0.8"]),
        (RATE, 12.0, 3, ["12", "4 (a)", "3.00", "at least 3 (reached)"]),
        (RATE, 8.0, 3, ["8", "4 (a)", "2.00", "at least 3"]),
    ],
)
def test_a_goal_is_compared_with_the_best_of_its_listed_peers(row, ours, bound, expected):
    values = {"dledger": ours, "a": 4.0, "b": 2.0, "quickest": 0.1, "highest": 99.0}
    samples = [Sample(peer, *row, value) for peer, value in values.items()]
    assert cells(Goal(row, bound, ("a", "b", "absent")), *samples)[1:] == expected


def test_a_goal_whose_peers_did_not_run_is_not_reached():
    found = cells(Goal(LATENCY, 1, ("a",)), Sample("dledger", *LATENCY, 0.1))
    assert found == ["send, p50, ms", "not measured", "", "", "at most 1"]


def test_a_goal_may_be_absolute_or_relative_to_another_row():
    samples = [Sample("dledger", *RATE, 30.0), Sample("dledger", "batches", RATE[1], 60.0)]
    assert cells(Goal(RATE, 20), *samples)[1:] == ["30", "", "", "at least 20 (reached)"]
    other = Goal(RATE, 1, ("dledger",), ("batches", RATE[1]))
    assert cells(other, *samples)[1:] == ["30", "60 (batches)", "0.50", "at least 1"]
