"""The result of a run."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from jepsen_tests.checkers.verdict import Outcome, Verdict
from jepsen_tests.history import Fault


@dataclass
class RunResult:
    """The verdict and figures of one run.

    Attributes:
        outcome: `valid`, `violated` or `unknown`.
        reasons: Why the outcome is unknown; the harness's reasons precede the checkers'.
        skipped: The requested nemeses that were unavailable, with the reason for each.
        figures: Operation counts, rates, leader changes and similar statistics.
    """

    folder: Path
    outcome: Outcome
    verdict: Verdict | None = None
    reasons: list[str] = field(default_factory=list)
    skipped: dict[str, str] = field(default_factory=dict)
    figures: dict[str, Any] = field(default_factory=dict)
    faults: list[Fault] = field(default_factory=list)

    def to_json(self) -> dict[str, Any]:
        """Return the result as a JSON-serializable dict."""
        return {
            **(self.verdict.to_dict() if self.verdict is not None else {}),
            "verdict": self.outcome.value,
            "unknownBecause": self.reasons,
            "skippedFaults": self.skipped,
            "figures": self.figures,
            "folder": str(self.folder),
        }
