"""Performance goals, mostly ratios of two medians from one run, and their table."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from benchmarks.peers.report import UNITS, number
from interop.table import markdown_row

MARKER = "goals"  # marks the table in the Markdown page
US, LIMIT, RELEASE = "dledger", "limit", "release"
RELEASE_COMMIT = "aba68bc"
# Peers that, like dledger, acknowledge only after a majority has synced.
DURABLE = ("rabbitmq", "kafka-synced", "nats-synced")
EVERY_PEER = (*DURABLE, "kafka", "nats", "redis", "apache")

ONE_BY_ONE = "publish, one after the other, 1 KiB"
AFTER_LOAD = f"{ONE_BY_ONE}, right after a load"
END_TO_END = "end to end at 1,000/s, 1 KiB"
# (case name, metric)
Row = tuple[str, str]
SMALL: Row = ("publish, window 1,000, 128 B", "messages_per_s")
LARGE: Row = ("publish, window 1,000, 1 KiB", "messages_per_s")
UNBATCHED: Row = ("publish, one message a request, window 1,000, 1 KiB", "messages_per_s")
JAVA: Row = ("publish, Apache's Java client, 64 threads, 1 KiB", "messages_per_s")
IDLE_MEMORY: Row = ("memory of a node, idle", "MB")
DURABILITY: Row = ("what syncing adds to a single send", "µs")
REQUEST_COST: Row = ("processor time of a single send, all processes", "µs")
HALF_RATE: Row = ("publish at half of the maximum rate, 1 KiB", "p99_ms")


class Goal(NamedTuple):
    """A bound on a dledger metric: a minimum for rates, otherwise a maximum.

    Attributes:
        row: The case and metric.
        bound: A multiple of the reference value, or an absolute value without `peers`.
        peers: The best result among these peers is the reference value.
        their_row: The peers' case and metric, if different from `row`.
    """

    row: Row
    bound: float
    peers: tuple[str, ...] = ()
    their_row: Row | None = None


GOALS = (
    Goal((ONE_BY_ONE, "p50_ms"), 0.8, DURABLE),
    Goal((ONE_BY_ONE, "p99_ms"), 1, DURABLE),
    Goal((AFTER_LOAD, "p99_ms"), 1, DURABLE),
    Goal(DURABILITY, 2, (LIMIT,)),
    Goal((END_TO_END, "p50_ms"), 4, (LIMIT,)),
    Goal((END_TO_END, "p99_ms"), 4, (LIMIT,)),
    Goal((END_TO_END, "p50_ms"), 1, EVERY_PEER),
    Goal((END_TO_END, "p99_ms"), 1, EVERY_PEER),
    Goal(REQUEST_COST, 1 / 3, (RELEASE,)),
    Goal(HALF_RATE, 1 / 3, (RELEASE,)),
    Goal(SMALL, 3, ("kafka",)),
    Goal(LARGE, 4, ("kafka",)),
    Goal(UNBATCHED, 1, (US,), LARGE),
    Goal(JAVA, 10, ("apache",)),
    Goal(IDLE_MEMORY, 40),
)


def markdown(lines: Iterable[Mapping[str, Any]], goals: Iterable[Goal] = GOALS) -> str:
    """Return a table with one row per goal. Goals without data are "not measured"."""
    found = {(line["peer"], line["name"], line["figure"]): line for line in lines}
    head = ["case", "dledger", "compared with", "ratio", "goal"]
    rows = [head, ["---"] * len(head), *(_cells(goal, found) for goal in goals)]
    return "\n".join(map(markdown_row, rows))


def _cells(goal: Goal, found: Mapping[tuple[str, ...], Mapping[str, Any]]) -> list[str]:
    name, figure = goal.row
    is_rate = figure == "messages_per_s"
    case = f"{name}, {UNITS.get(figure, figure)}"
    bound = f"{'at least' if is_rate else 'at most'} {round(goal.bound, 2):g}"
    ours = found.get((US, *goal.row))
    keys = [(peer, *(goal.their_row or goal.row)) for peer in goal.peers]
    theirs = [found[key] for key in keys if key in found]
    if ours is None or (goal.peers and not theirs):
        return [case, "not measured", "", "", bound]
    measured, compared, ratio = ours["value"], "", ""
    if theirs:
        best = (max if is_rate else min)(theirs, key=lambda line: line["value"])
        title = best["name"] if goal.their_row else best.get("title", best["peer"])
        measured /= best["value"]
        compared, ratio = f"{number(best['value'])} ({title})", f"{measured:.2f}"
    is_reached = measured >= goal.bound if is_rate else measured <= goal.bound
    return [case, number(ours["value"]), compared, ratio, bound + " (reached)" * is_reached]
