"""What became of the lines that were sent, counted and told."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from cli.errors import ExitCode
from cli.output import note
from cli.streams.input import LineSet
from dledger.errors import DLedgerError, MessageRejectedError

if TYPE_CHECKING:
    from dledger.client.results import SendResult

INTERRUPTED = 130


@dataclass(kw_only=True)
class ProduceCounts:
    """What became of the lines.

    Attributes:
        acknowledged: Stored on a majority.
        failed: Certainly not stored.
        unknown: Never acknowledged, but perhaps stored.
        resent: Acknowledged after an attempt of unknown outcome.
        deduplicated: How many of these the first attempt had stored, as the broker noticed.
        twice: Perhaps stored twice: sent again to a broker that does not notice.
        input_left: What follows the last counted line in the input was not sent.
        taken: So many of these lines had been taken from the input.
    """

    lines: int = 0
    acknowledged: int = 0
    failed: LineSet = field(default_factory=LineSet)
    unknown: LineSet = field(default_factory=LineSet)
    resent: int = 0
    deduplicated: int = 0
    twice: LineSet = field(default_factory=LineSet)
    first_error: str = ""
    gave_up: bool = False
    input_left: bool = False
    taken: int = 0
    interrupted: bool = False
    pause_max_s: float = 0.0
    began: float = field(default_factory=time.monotonic)
    last_acknowledged: float | None = None
    ended: float | None = None

    def settle(self, number: int, future: asyncio.Future[SendResult]) -> None:
        """Counts the outcome of one line."""
        error = future.exception()
        if error is None:
            now = time.monotonic()
            if self.last_acknowledged is not None:
                self.pause_max_s = max(self.pause_max_s, now - self.last_acknowledged)
            self.last_acknowledged = now
            self.acknowledged += 1
            result = future.result()
            if result.outcome_unknown_attempts:
                self.resent += 1
                self.deduplicated += result.deduplicated
                if result.may_be_twice:
                    self.twice.add(number)
        elif isinstance(error, DLedgerError):
            self.refuse(number, error)
        else:
            raise error

    def refuse(self, number: int, error: DLedgerError) -> None:
        """Counts a line that was given up."""
        (self.failed if error.definite else self.unknown).add(number)
        self.first_error = self.first_error or f"line {number}: {error}"
        # A line that can never be a message is left out; anything else would make a gap.
        self.gave_up = self.gave_up or not isinstance(error, MessageRejectedError)

    @property
    def seconds(self) -> float:
        """How long it took, or takes so far."""
        return (self.ended or time.monotonic()) - self.began

    @property
    def exit_code(self) -> int:
        """Unknown outcomes weigh more than certain failures, these more than an early end."""
        if self.unknown.count:
            return ExitCode.UNKNOWN
        if self.failed.count or (self.input_left and not self.interrupted):
            return ExitCode.FAILED
        return INTERRUPTED if self.interrupted else ExitCode.DONE

    def say_at_once(self) -> int:
        """Says what is known while messages are under way; returns the exit code."""
        unknown = self.lines - self.acknowledged - self.failed.count
        text = f"\nacknowledged {self.acknowledged:,}, unknown {unknown:,}"
        if self.failed.count:
            text += f", failed {self.failed.count:,}"
        if self.taken:
            text += f", read and not sent {self.taken:,}"
        note(text)
        return ExitCode.UNKNOWN if unknown else self.exit_code or INTERRUPTED

    def to_json(self) -> dict[str, Any]:
        """Returns the form that `--json` prints; lines are ranges [start, stop) from 1."""
        return {
            "lines": self.lines,
            "interrupted": self.interrupted,
            "input_left": self.input_left,
            "lines_taken_not_sent": self.taken,
            "acknowledged": self.acknowledged,
            "failed": self.failed.count,
            "unknown": self.unknown.count,
            "resent": self.resent,
            "deduplicated": self.deduplicated,
            "possible_duplicates": self.twice.count,
            "failed_lines": self.failed.ranges(),
            "unknown_lines": self.unknown.ranges(),
            "possible_duplicate_lines": self.twice.ranges(),
            "longest_pause_ms": round(self.pause_max_s * 1000, 1),
            "seconds": round(self.seconds, 3),
            "messages_per_second": round(self.acknowledged / max(self.seconds, 1e-9)),
        }

    def to_text(self) -> str:
        """Returns the line that a person reads at the end."""
        text = (
            f"acknowledged {self.acknowledged:,}  failed {self.failed.count:,}  "
            f"unknown {self.unknown.count:,}  in {self.seconds:.1f} s "
            f"({self.acknowledged / max(self.seconds, 1e-9):,.0f}/s, "
            f"longest pause {self.pause_max_s * 1000:,.0f} ms)"
        )
        if self.interrupted or self.input_left:
            text += f"\nstopped after line {self.lines:,}"
        if self.input_left:
            text += "; what follows in the input was not sent"
        if self.taken:
            text += f", of which {self.taken:,} lines had been read"
        if self.resent:
            text += f"\n{self.resent:,} were sent again after an unknown outcome"
            text += f" ({self.deduplicated:,} were there already): "
            count = self.twice.count
            text += f"{count:,} may be there twice" if count else "each is there once"
        return text
