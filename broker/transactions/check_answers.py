"""What a leader knows about the answers to its checks of open transactions. No I/O.

A producer with a backlog of checks answers them slowly, or drops some. A check that is still
unanswered must then not count toward `check_max`. dledger's producer reports such checks as
pending, which is an answer too, because its backlog may come from another broker group. Some
clients never answer "unknown", so the checks of a producer group that answers nothing do count.
"""

from __future__ import annotations

from typing import Final

_ACTIVE_INTERVALS: Final = 2  # for which an answer shows that a producer group works on checks


class CheckAnswers:
    """The recent answers of each producer group."""

    def __init__(self, interval_s: float) -> None:
        self._active_s = _ACTIVE_INTERVALS * interval_s
        self._active_until_s: dict[str, float] = {}  # by producer group
        self._unknown: set[int] = set()  # the half offsets whose latest check got "unknown"

    def record(self, group: str, half_offset: int, now_s: float, *, is_unknown: bool) -> None:
        """Record an answer about an open transaction."""
        self._active_until_s[group] = now_s + self._active_s
        if is_unknown:
            self._unknown.add(half_offset)

    def may_be_queued(self, group: str, half_offset: int) -> bool:
        """Return whether a transaction's latest check is unanswered while others get answers."""
        return group in self._active_until_s and half_offset not in self._unknown

    def forget(self, half_offset: int) -> None:
        """Forget the answer about a transaction that ends or is checked again."""
        self._unknown.discard(half_offset)

    def expire(self, now_s: float) -> None:
        """Forget the producer groups that have not answered recently."""
        self._active_until_s = {
            group: until_s for group, until_s in self._active_until_s.items() if until_s >= now_s
        }
