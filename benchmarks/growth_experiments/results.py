"""Data model of the scaling experiments: setup, points, series, plots and goal checks."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from benchmarks.growth_experiments.fit import PowerLaw, fit


@dataclass(frozen=True, kw_only=True)
class Point:
    """A measured point.

    Attributes:
        x, y: Coordinates in the units of the plot.
        limit: The limit program's result at the same time, in the unit of y.
        more: Additional measurements.
    """

    x: float
    y: float
    limit: float | None = None
    more: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class Series:
    """A named series of points. Only points with x >= `fit_from` are fitted."""

    name: str
    points: Sequence[Point]
    fit_from: float = 0.0

    @property
    def law(self) -> PowerLaw | None:
        """The fitted power law, or None if there are too few points."""
        return fit([(point.x, point.y) for point in self.points if point.x >= self.fit_from])


@dataclass(frozen=True, kw_only=True)
class Plot:
    """A chart of one or more series.

    Attributes:
        name: File name without the extension.
        title, x_label, y_label: Display text. Labels include units.
        bound: Upper goal for y, drawn as a line.
        x_is_bytes: Whether x is a size in bytes.
        over_time: Whether x is elapsed time. If so, scales are linear, without a fit.
    """

    name: str
    title: str
    x_label: str
    y_label: str
    series: Sequence[Series]
    bound: float | None = None
    x_is_bytes: bool = False
    over_time: bool = False


@dataclass(frozen=True, kw_only=True)
class Check:
    """A goal: `value` must be at most (or at least) `goal`."""

    name: str
    value: float
    goal: float
    at_most: bool = True

    @property
    def reached(self) -> bool:
        """Whether the goal is met."""
        return self.value <= self.goal if self.at_most else self.value >= self.goal


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """The result of one experiment."""

    plots: Sequence[Plot]
    checks: Sequence[Check] = ()


@dataclass(frozen=True, kw_only=True)
class Setup:
    """Parameters shared by all experiments.

    Attributes:
        quick: Use tiny sizes, as a smoke test.
        rounds: Measurements of each rate, of which the median is reported.
        messages: Messages sent per rate measurement.
        trials: Restarts and failovers per point.
        phase_s: Duration of a time-bounded measurement.
        log_gb: Final log length.
        retained: Numbers of retained messages to measure at.
        filled: Directory that keeps the filled replicas for later runs, or None.
        limit_megabytes: Amount that the limit program writes per measurement.
        directory: Parent of the clusters' temporary directories.
        print_progress: Progress callback.
    """

    quick: bool
    rounds: int
    messages: int
    trials: int
    phase_s: float
    log_gb: float
    retained: Sequence[int]
    filled: str | None
    limit_megabytes: int
    directory: str
    print_progress: Callable[[str], None]


@dataclass(frozen=True, kw_only=True)
class Experiment:
    """A scaling experiment. `minutes` is its rough duration on two idle cores."""

    name: str
    about: str
    minutes: float
    run: Callable[[Setup], Outcome]


def as_json(outcome: Outcome) -> dict[str, Any]:
    """Convert an outcome to JSON data, including the fitted exponents."""
    plots = []
    for plot in outcome.plots:
        content = asdict(plot)
        for series, entry in zip(plot.series, content["series"], strict=True):
            law = None if plot.over_time else series.law
            entry["law"] = None if law is None else asdict(law)
        plots.append(content)
    checks = [{**asdict(check), "reached": check.reached} for check in outcome.checks]
    return {"plots": plots, "checks": checks}


def from_json(content: Mapping[str, Any]) -> Outcome:
    """Rebuild an outcome from the result of `as_json`."""
    plots = [
        Plot(
            **{
                **plot,
                "series": [
                    Series(
                        name=series["name"],
                        points=[Point(**point) for point in series["points"]],
                        fit_from=series["fit_from"],
                    )
                    for series in plot["series"]
                ],
            }
        )
        for plot in content["plots"]
    ]
    names = ("name", "value", "goal", "at_most")
    checks = [Check(**{name: check[name] for name in names}) for check in content["checks"]]
    return Outcome(plots=plots, checks=checks)
