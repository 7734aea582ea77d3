"""Recording and counting of one worker's operations."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping
from pathlib import Path

from dledger.errors import DLedgerError
from jepsen_tests.history import HistoryWriter, Record, Status, make_value

PROCESSES_PER_WORKER = 1_000_000
_ERROR_CHARACTERS = 120

now_ns = time.monotonic_ns


class Process:
    """A sequential process in Jepsen's sense, renumbered after each indeterminate operation."""

    __slots__ = ("_recorder", "_sequence", "number")

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._sequence = 0
        self.number = recorder.new_number()

    def new_value(self) -> int:
        """Return a value that is unique within the run."""
        self._sequence += 1
        return make_value(self.number, self._sequence)

    def crashed(self) -> None:
        """Take a new process number after an indeterminate (`info`) operation."""
        self.number = self._recorder.new_number()
        self._sequence = 0


class Recorder:
    """One history file and its counters. Use from a single event loop."""

    def __init__(self, path: Path, index: int, replicas: Mapping[str, str]) -> None:
        self._writer = HistoryWriter(path)
        self._next_number = index * PROCESSES_PER_WORKER
        self._names = {address.rpartition(":")[0]: name for name, address in replicas.items()}
        self.counts: Counter[str] = Counter()

    def new_number(self) -> int:
        """Return an unused process number."""
        self._next_number += 1
        return self._next_number

    def note(self, kind: str, status: Status, record: Record) -> None:
        """Write an operation and count it by kind and status."""
        self.counts[f"{kind}-{status}"] += 1
        self._writer.write(record)

    def event(self, record: Record) -> None:
        """Write a record without counting it."""
        self._writer.write(record)

    def node_of(self, offset_message_id: str) -> str:
        """Return the replica that stored a message, decoded from its offset message id."""
        raw = offset_message_id[:8]
        try:
            ip = ".".join(str(part) for part in bytes.fromhex(raw))
        except ValueError:
            return ""
        return self._names.get(ip, ip)

    def flush(self) -> None:
        """Flush buffered records to the operating system."""
        self._writer.flush()

    def close(self) -> None:
        """Close the history file."""
        self._writer.close()


def status_of(error: BaseException) -> Status:
    """Return `fail` for a definite error, otherwise `info`."""
    return "fail" if isinstance(error, DLedgerError) and error.definite else "info"


def describe_error(error: BaseException) -> str:
    """Return an error's type and message, truncated for the history."""
    return f"{type(error).__name__}: {error}"[:_ERROR_CHARACTERS]
