"""Counting and reporting of the send outcomes of `dledger produce`."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from cli.errors import ExitCode
from cli.output import print_notice
from cli.streams.input import LineSet
from dledger.errors import DLedgerError, MessageRejectedError

if TYPE_CHECKING:
    from dledger.client.results import SendResult

INTERRUPTED = 130


@dataclass(kw_only=True)
class ProduceCounts:
    """The send outcomes of the input lines.

    Attributes:
        acknowledged: Lines stored on a majority.
        blank: Skipped lines: blank ones between JSON objects, and `obsolete` ones.
        obsolete: Exported events and control commands of Celery.
        empty: Lines that were sent as messages without a body.
        failed: Lines definitely not stored.
        unknown: Lines that were not acknowledged but may be stored.
        resent: Lines acknowledged after an attempt with an unknown outcome.
        deduplicated: Resent lines that the broker recognized as already stored.
        duplicates: Other acknowledged lines whose deduplication ids were already stored.
        twice: Lines that may be stored twice, because the retry could not be deduplicated.
        input_left: Whether input after the last counted line was left unsent.
        taken: The number of unsent lines that had already been read from the input.
    """

    lines: int = 0
    acknowledged: int = 0
    blank: int = 0
    obsolete: int = 0
    empty: int = 0
    failed: LineSet = field(default_factory=LineSet)
    unknown: LineSet = field(default_factory=LineSet)
    resent: int = 0
    deduplicated: int = 0
    duplicates: int = 0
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

    def record_outcome(self, number: int, future: asyncio.Future[SendResult]) -> None:
        """Record the outcome of sending one line."""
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
            elif result.deduplicated:
                self.duplicates += 1
        elif isinstance(error, DLedgerError):
            self.record_failure(number, error)
        else:
            raise error

    def record_failure(self, number: int, error: DLedgerError) -> None:
        """Record a line whose send failed or has an unknown outcome."""
        (self.failed if error.definite else self.unknown).add(number)
        self.first_error = self.first_error or f"line {number}: {error}"
        # Skip an invalid line. Stop on any other error, since continuing would leave a gap.
        self.gave_up = self.gave_up or not isinstance(error, MessageRejectedError)

    @property
    def seconds(self) -> float:
        """The total duration, or the time elapsed so far."""
        return (self.ended or time.monotonic()) - self.began

    @property
    def exit_code(self) -> int:
        """The exit code. In order of precedence: unknown outcomes, failures, an interruption."""
        if self.unknown.count:
            return ExitCode.UNKNOWN
        if self.failed.count or (self.input_left and not self.interrupted):
            return ExitCode.FAILED
        return INTERRUPTED if self.interrupted else ExitCode.DONE

    def print_interim_summary(self) -> int:
        """Print the counts while sends are still in flight, and return the exit code."""
        unknown = self.lines - self.blank - self.acknowledged - self.failed.count
        text = f"\nacknowledged {self.acknowledged:,}, unknown {unknown:,}"
        if self.failed.count:
            text += f", failed {self.failed.count:,}"
        if self.taken:
            text += f", read and not sent {self.taken:,}"
        print_notice(text)
        return ExitCode.UNKNOWN if unknown else self.exit_code or INTERRUPTED

    def to_json(self) -> dict[str, Any]:
        """Return the `--json` output. Lines are 1-based ranges `[start, stop)`."""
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
            "duplicates": self.duplicates,
            "possible_duplicates": self.twice.count,
            "failed_lines": self.failed.ranges(),
            "unknown_lines": self.unknown.ranges(),
            "possible_duplicate_lines": self.twice.ranges(),
            "longest_pause_ms": round(self.pause_max_s * 1000, 1),
            "seconds": round(self.seconds, 3),
            "messages_per_second": round(self.acknowledged / max(self.seconds, 1e-9)),
        }

    def to_text(self) -> str:
        """Return the human-readable summary."""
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
        if self.duplicates:
            text += f"\n{self.duplicates:,} were duplicates by their ids and were not stored again"
        if self.resent:
            text += f"\n{self.resent:,} were sent again after an unknown outcome"
            text += f" ({self.deduplicated:,} were there already): "
            count = self.twice.count
            text += f"{count:,} may be there twice" if count else "each is there once"
        return text
