"""Tests for the growth benchmark's power-law fits, result pages and plots."""

import math
import xml.etree.ElementTree

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.growth_experiments import report
from benchmarks.growth_experiments.fit import fit
from benchmarks.growth_experiments.plots import draw, heading
from benchmarks.growth_experiments.results import (
    Check,
    Outcome,
    Plot,
    Point,
    Series,
    as_json,
    from_json,
)
from benchmarks.machine import InsufficientDiskError, require_disk_space

SVG = "{http://www.w3.org/2000/svg}"
MACHINE = {
    "cpu": "a processor",
    "processors": 2,
    "memory_gib": 8,
    "kernel": "6.1",
    "python": "3.11",
    "libraries": {"lmdb": "1.4"},
    "commit": "abc",
    "load_average": [0.1, 0.1, 0.1],
    "measured_at": "2026-01-01 00:00:00Z",
}


@given(
    exponent=st.floats(-3, 3),
    factor=st.floats(1e-3, 1e6),
    x=st.lists(st.integers(1, 10**6), min_size=2, max_size=20, unique=True),
)
def test_fit_recovers_an_exact_power_law(exponent, factor, x):
    law = fit([(value, factor * value**exponent) for value in x])
    assert law is not None
    # Close points far from x = 1 determine the factor poorly, so check a fitted value instead.
    assert law.exponent == pytest.approx(exponent, abs=1e-4)
    assert law.at(x[0]) == pytest.approx(factor * x[0] ** exponent, rel=1e-6)
    assert (law.error is None) == (len(x) == 2)
    assert not law.error or law.error < 1e-4


def test_fit_of_scattered_points_reports_its_standard_error():
    law = fit([(1, 10), (10, 30), (100, 10)])
    assert law is not None
    assert law.exponent == pytest.approx(0)
    assert law.factor == pytest.approx(10 * 3 ** (1 / 3))
    # Squared log residuals, with 3 - 2 degrees of freedom, divided by the spread of log x.
    rest = math.log(3) ** 2 * 2 / 3
    assert law.error == pytest.approx(math.sqrt(rest / (2 * math.log(10) ** 2)))
    assert str(law) == "+0.00 ± 0.28"


def test_fit_returns_none_without_two_usable_points():
    assert fit([]) is None
    assert fit([(5, 1)]) is None
    assert fit([(5, 1), (5, 2)]) is None
    assert fit([(1, 1), (0, 5), (3, 0), (-1, 2)]) is None


def plot(**changes):
    points = [Point(x=x, y=1000 * x**0.5, limit=9000.0 * x) for x in (1, 10, 100)]
    content = {
        "name": "some",
        "title": "Something",
        "x_label": "things",
        "y_label": "messages/s",
        "series": [Series(name="all of them", points=points)],
    }
    return Plot(**{**content, **changes})


def test_an_outcome_round_trips_through_json():
    outcome = Outcome(
        plots=[plot(bound=20.0, x_is_bytes=True), plot(over_time=True)],
        checks=[Check(name="pause", value=25, goal=20), Check(name="told", value=1, goal=1)],
    )
    content = as_json(outcome)
    assert content["plots"][0]["series"][0]["law"]["exponent"] == pytest.approx(0.5)
    assert content["plots"][1]["series"][0]["law"] is None
    assert [check["reached"] for check in content["checks"]] == [False, True]
    assert as_json(from_json(content)) == content


def test_points_below_fit_from_are_excluded_from_the_fit():
    points = [Point(x=x, y=min(x, 10)) for x in (1, 5, 10, 50, 100)]
    assert Series(name="s", points=points, fit_from=10).law.exponent == pytest.approx(0)
    assert Series(name="s", points=points).law.exponent > 0.3


def test_the_page_lists_points_exponents_goals_and_plots():
    outcome = Outcome(plots=[plot()], checks=[Check(name="pause, ms", value=25, goal=20)])
    text = report.content({"some": {"machine": MACHINE, **as_json(outcome)}})
    assert "2 x a processor" in text
    row = next(line for line in text.splitlines() if "all of them" in line)
    assert "1: 1,000, 10: 3,162, 100: 10,000" in row
    assert "+0.50" in row and "0.11 to 0.01" in row
    assert "| pause, ms | 25 | at most 20 | no |" in text
    assert "![Something](some.svg)" in text


def test_long_series_are_downsampled_and_keep_the_last_point():
    points = [Point(x=x, y=x) for x in range(1, 101)]
    rows = report.exponents({"e": Outcome(plots=[plot(series=[Series(name="s", points=points)])])})
    cells = rows[-1].split("|")[3].split(", ")
    assert len(cells) <= report.POINTS_MAX + 1
    assert cells[0].strip() == "1: 1" and cells[-1].strip() == "100: 100"


@pytest.mark.parametrize(
    ("value", "is_bytes", "text"),
    [
        (0.0173, False, "0.0173"),
        (12345.6, False, "12,346"),
        (16, True, "16 B"),
        (4 * 1024 * 1024, True, "4 MiB"),
        (2**41, True, "2,048 GiB"),
    ],
)
def test_numbers_are_formatted_compactly(value, is_bytes, text):
    assert report.short(value, is_bytes) == text


def test_a_plot_has_axes_points_and_the_exponent(tmp_path):
    draw(plot(), tmp_path / "a" / "some.svg")
    root = xml.etree.ElementTree.parse(tmp_path / "a" / "some.svg").getroot()
    texts = ["".join(element.itertext()) for element in root.iter(f"{SVG}text")]
    assert "Something: exponent +0.50 ± 0.00" in texts
    assert {"things", "messages/s", "100", "limit program at the same moment"} <= set(texts)
    draw(plot(), tmp_path / "b.svg")
    assert (tmp_path / "b.svg").read_bytes() == (tmp_path / "a" / "some.svg").read_bytes()
    assert heading(plot(over_time=True)) == "Something"


def test_the_benchmark_does_not_start_without_enough_disk_space(tmp_path):
    require_disk_space(tmp_path, -1e18, "nothing")
    with pytest.raises(InsufficientDiskError, match=r"a long log needs 1000000002.0 GB"):
        require_disk_space(tmp_path, 1e18, "a long log")
