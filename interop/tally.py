"""Detection of lost messages, duplicates and stalls during leader changes. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from interop.cases import Verdict

# Messages that must arrive after a leader change to show that the program has recovered.
GOING_ON: Final = 50


class Tally:
    """Counts of the messages that a program sent and received.

    Attributes:
        acknowledged: Number of acknowledged sends per body.
        came: Number of deliveries per body, or the count reported by a counting program.
        arrived: Number of acknowledged messages that were delivered.
        failed: Number of failed sends.
        is_stopped: The program has stopped sending.
        changes: Number of leader changes.
    """

    def __init__(self) -> None:
        self.acknowledged: Counter[str] = Counter()
        self.came: Counter[str] = Counter()
        self.failed = 0
        self.is_stopped = False
        self.changes = 0
        self.arrived = 0
        self._goal = GOING_ON

    def follow(self, records: Iterable[Mapping[str, Any]], condition: Callable[[], bool]) -> bool:
        """Process the program's records until `condition` holds, and return whether it does."""
        for record in records:
            self.take(record)
            if condition():
                return True
        return False

    def take(self, record: Mapping[str, Any]) -> None:
        """Update the counts from one record of the program."""
        text = record.get("text", "")
        before = min(self.came[text], self.acknowledged[text])
        match record.get("event"):
            case "sent":
                self.acknowledged[text] += 1
            case "consumed":
                self.came[text] += 1
            case "counted":
                self.came[text] = record["count"]
            case "failed":
                self.failed += 1
            case "stopped":
                self.is_stopped = True
        self.arrived += min(self.came[text], self.acknowledged[text]) - before

    def changed(self) -> None:
        """Record a leader change."""
        self.changes += 1
        self._goal = self.acknowledged.total() + GOING_ON

    @property
    def goes_on(self) -> bool:
        """Whether messages sent after the last leader change have arrived."""
        return self.arrived >= self._goal

    @property
    def is_complete(self) -> bool:
        """Whether sending has stopped and every acknowledged message has arrived."""
        return self.is_stopped and not self.missing

    @property
    def missing(self) -> int:
        """The number of acknowledged messages that have not arrived."""
        return self.acknowledged.total() - self.arrived

    @property
    def repeated(self) -> int:
        """The number of deliveries in excess of acknowledged sends."""
        return (self.came - self.acknowledged).total()

    def verdict(self, case: str, *, goes_on: bool, is_exact: bool) -> Verdict:
        """Return the verdict for the program.

        Args:
            goes_on: The program recovered after every leader change.
            is_exact: The program counts messages, so a duplicate is a failure.
        """
        is_right = goes_on and self.is_complete and not (is_exact and self.repeated)
        came = f"{self.missing} missing" if self.missing else "all came"
        words = [f"{self.acknowledged.total()} acknowledged, {came}, {self.repeated} twice"]
        if self.failed:
            words.append(f"failed sends: {self.failed}")
        if not goes_on:
            words.append(f"stood still after change {self.changes}" if self.changes else "no start")
        return Verdict(case=case, verdict="yes" if is_right else "no", detail="; ".join(words))
