"""Rule E1: every committed transfer is posted to the ledger exactly once, and no other is."""

from __future__ import annotations

from collections import defaultdict

from jepsen_tests.checkers.verdict import Reason, Violation
from jepsen_tests.history import Posting, Transfer, Value

_EXAMPLES_MAX = 5  # reported per kind of violation


class Ledger:
    """The transfers and postings of a history, with their record numbers."""

    def __init__(self) -> None:
        self._transfers: dict[Value, tuple[int, Transfer]] = {}
        self._postings: dict[Value, list[tuple[int, Posting]]] = defaultdict(list)

    def add_transfer(self, number: int, transfer: Transfer) -> None:
        """Record a transfer."""
        self._transfers[transfer.value] = number, transfer

    def add_posting(self, number: int, posting: Posting) -> None:
        """Record an entry of the final ledger."""
        self._postings[posting.value].append((number, posting))

    def check(self, reasons: list[Reason], counts: dict[str, int | float]) -> list[Violation]:
        """Return the violations, and add the number of each kind to `counts`."""
        if self._transfers and not self._postings:
            reasons.append(Reason("no-final-read", "the ledger was not read, or is empty"))
            return []
        found: dict[str, list[Violation]] = defaultdict(list)
        for value in {**self._transfers, **self._postings}:
            if (violation := self._check_transfer(value)) is not None:
                found[violation.kind].append(violation)
        counts.update({f"transfers_{kind}": len(each) for kind, each in found.items()})
        return [violation for each in found.values() for violation in each[:_EXAMPLES_MAX]]

    def _check_transfer(self, value: Value) -> Violation | None:
        postings = self._postings.get(value, [])
        witnesses = [number for number, _ in postings]
        expected: list[tuple[int, int]] = []
        if value in self._transfers:
            number, transfer = self._transfers[value]
            witnesses.insert(0, number)
            if transfer.status == "ok" or (transfer.status == "info" and postings):
                expected = [(transfer.source, -transfer.amount), (transfer.target, transfer.amount)]
        posted = sorted((posting.account, posting.amount) for _, posting in postings)
        if posted == sorted(expected):
            return None
        if not set(posted) <= set(expected):
            kind = "invented"
        else:
            kind = "duplicated" if len(set(posted)) < len(posted) else "lost"
        text = f"the postings (account, amount) are {posted}, not {sorted(expected)}"
        return Violation("E1", kind, f"transfer {value}", text, tuple(witnesses))
