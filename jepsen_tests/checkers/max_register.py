"""Exact checker for committed offsets as a max-register (rules M1-M3).

The broker keeps the largest committed offset. This applies the log checker's technique to values
instead of offsets. Let P(v) be the time at which the register reached v; P is non-decreasing.

* An acknowledged commit of v, or a fetch of v, bounds P(v) from above by its completion.
* A fetch of v bounds P of every larger value from below by its invocation.
* v can be fetched only after the first commit of exactly v was invoked.
"""

from __future__ import annotations

from typing import NamedTuple

from jepsen_tests.checkers.log_store import ALWAYS, NEVER
from jepsen_tests.checkers.verdict import Violation
from jepsen_tests.history import Commit, Fetch

_NONE_YET = 0  # "no committed offset" is treated as offset 0


class Bound(NamedTuple):
    """A time bound and the number of the record that set it."""

    time: int
    number: int


class MaxRegister:
    """The commits and fetches of one group on one queue."""

    def __init__(self, subject: str) -> None:
        self.subject = subject
        self._first_commit: dict[int, Bound] = {}  # earliest invocation, excluding failed commits
        self._upper: dict[int, Bound] = {}
        self._fetched: dict[int, Bound] = {}  # latest invocation of a fetch of the value

    def add_commit(self, number: int, op: Commit) -> None:
        """Add a commit, unless it failed."""
        if op.status == "fail":
            return
        self._first_commit[op.offset] = min(
            self._first_commit.get(op.offset, Bound(NEVER, -1)), Bound(op.inv, number)
        )
        if op.status == "ok":
            self._end(op.offset, op.ret, number)

    def add_fetch(self, number: int, op: Fetch) -> None:
        """Add a fetch, if it succeeded."""
        if op.status != "ok":
            return
        value = _NONE_YET if op.offset is None else op.offset
        self._end(value, op.ret, number)
        self._fetched[value] = max(
            self._fetched.get(value, Bound(ALWAYS, -1)), Bound(op.inv, number)
        )

    def _end(self, value: int, time: int, number: int) -> None:
        self._upper[value] = min(self._upper.get(value, Bound(NEVER, -1)), Bound(time, number))

    def check(self) -> list[Violation]:
        """Return the violations, at most one per rule."""
        found: list[Violation] = []
        for value, fetch in sorted(self._fetched.items()):
            if value > _NONE_YET and value not in self._first_commit:
                text = f"offset {value} was fetched, but never committed"
                found.append(Violation("M1", "phantom offset", self.subject, text, (fetch.number,)))
                break
        values = sorted(self._upper.keys() | self._first_commit.keys() | self._fetched.keys())
        lowest: dict[int, Bound] = {}
        least = Bound(NEVER, -1)
        for value in reversed(values):
            least = min(least, self._upper.get(value, least))
            lowest[value] = least
        highest, from_fetch = Bound(ALWAYS, -1), False
        for value in values:
            if value in self._fetched and value > _NONE_YET:
                own = self._first_commit.get(value, highest)
                if own > highest:
                    highest, from_fetch = own, False
            if value > _NONE_YET and highest.time > lowest[value].time:
                rule, kind = ("M2", "offset went back") if from_fetch else ("M3", "from the future")
                text = (
                    f"at offset {value}: the second operation was invoked after the first completed"
                )
                witnesses = (lowest[value].number, highest.number)
                found.append(Violation(rule, kind, self.subject, text, witnesses))
                break
            fetch_bound = self._fetched.get(value)
            if fetch_bound is not None and fetch_bound > highest:
                highest, from_fetch = fetch_bound, True
        return found
