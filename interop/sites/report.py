"""The figures and verdicts of a run."""

from __future__ import annotations

import time
from collections.abc import Collection


class Report:
    """A printer of results that counts the failed checks."""

    def __init__(self) -> None:
        self.passed = 0
        self.failed = 0
        self._began = time.monotonic()

    def step(self, text: str) -> None:
        """Print what the run does next."""
        print(f"[{time.monotonic() - self._began:3.0f} s] {text}", flush=True)

    def note(self, text: str) -> None:
        """Print a figure that has no target."""
        print(f"         {text}", flush=True)

    def check(self, holds: bool, text: str) -> None:
        """Print and count a verdict."""
        self.passed += holds
        self.failed += not holds
        print(f"  {'ok    ' if holds else 'FAILED'} {text}", flush=True)


def some(items: Collection[str], shown: int = 5) -> str:
    """Return the number of items, and the first few."""
    return f"{len(items)} ({', '.join(sorted(items)[:shown])})" if items else "0"
