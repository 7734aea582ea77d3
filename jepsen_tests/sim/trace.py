"""The event trace of a run: always a fingerprint, optionally also readable text."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass

from jepsen_tests.sim.loop import START_S, VirtualLoop

LINKS = "links"  # event: all links are healed
DISKS = "disks"


@dataclass(slots=True)
class FaultSpan:
    """An injected fault and its time span; `ends_with` names the event that ends it."""

    begin_s: float
    text: str
    end_s: float | None = None
    ends_with: str = ""


class Trace:
    """A recorder of events. Two runs of the same seed have the same digest."""

    def __init__(self, loop: VirtualLoop, write: Callable[[str], None] | None = None) -> None:
        self._loop = loop
        self._digest = hashlib.blake2b(digest_size=8)
        self.write = write
        self.faults: list[FaultSpan] = []
        self._active: list[FaultSpan] = []
        self.counts: dict[str, int] = {}
        self.hidden = ""  # run-specific path to strip from lines

    def note(self, who: str, what: str) -> None:
        """Add a line to the trace."""
        if self.hidden:
            what = what.replace(self.hidden, "")
        line = f"{self._loop.time() - START_S:9.4f} {who:<14} {what}"
        self._digest.update(line.encode())
        if self.write is not None:
            self.write(line)

    def fault(self, kind: str, what: str, *, seconds: float = 0.0, ends_with: str = "") -> None:
        """Record an injected fault.

        Args:
            kind: The fault's name in plans.
            what: The target and parameters.
            seconds: The duration, if known in advance.
            ends_with: Otherwise, the event that ends the fault; see `end_faults`.
        """
        self.counts[kind] = self.counts.get(kind, 0) + 1
        begin_s = round(self._loop.time() - START_S, 4)
        end_s = None if ends_with else begin_s + seconds
        span = FaultSpan(begin_s, f"{kind}: {what}", end_s, ends_with)
        self.faults.append(span)
        if ends_with:
            self._active.append(span)
        self.note("FAULT", span.text)

    def end_faults(self, what: str) -> None:
        """End the faults that last until an event: a replica name, `LINKS` or `DISKS`."""
        if self._active:
            now_s = round(self._loop.time() - START_S, 4)
            for span in self._active:
                if span.ends_with == what:
                    span.end_s = now_s
            self._active = [span for span in self._active if span.end_s is None]

    def digest(self, checksum: int) -> str:
        """Return the fingerprint of the trace and the network checksum."""
        combined = self._digest.copy()
        combined.update(b"%d" % checksum)
        return combined.hexdigest()
