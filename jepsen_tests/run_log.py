"""The harness's own history records, and the merging of partial histories."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable
from pathlib import Path

from jepsen_tests.history import Fault, HistoryWriter, Meta, Note, Phase, Record, encode_record
from jepsen_tests.nemeses.base import Injection


class RunLog:
    """Writer of phase, fault and note records. Writes are thread-safe."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._writer = HistoryWriter(path)
        self._lock = threading.Lock()
        self._ids = 0
        self.faults: dict[int, Fault] = {}
        self.phases: list[Phase] = []
        self.notes: list[Note] = []

    def phase(self, name: str) -> int:
        """Record the start of a phase and return its timestamp."""
        record = Phase(name=name, t=time.monotonic_ns())
        self.phases.append(record)
        self._write(record)
        return record.t

    def note(self, record: Note) -> None:
        """Record a timeline annotation."""
        self.notes.append(record)
        self._write(record)

    def begin_fault(self, name: str, injection: Injection, inv: int) -> int:
        """Record the start of a fault and return its id."""
        self._ids += 1
        fault = Fault(
            id=self._ids,
            name=name,
            inv=inv,
            targets=list(injection.targets),
            details={"variant": injection.variant, "group": injection.group},
        )
        self.faults[fault.id] = fault
        self._write(fault)
        return fault.id

    def end_fault(self, fault_id: int, injection: Injection) -> Fault:
        """Record the end of a fault, with its proof."""
        fault = self.faults[fault_id]
        fault.ret = time.monotonic_ns()
        fault.bit = injection.took_effect
        fault.proof = dict(injection.proof)
        self._write(fault)
        return fault

    def leaders_after_fault(self, fault_id: int, leaders: list[str]) -> None:
        """Add the leaders elected during a fault to its proof."""
        if leaders:
            fault = self.faults[fault_id]
            fault.proof["newLeaders"] = leaders
            self._write(fault)

    def close(self) -> None:
        """Close the file."""
        with self._lock:
            self._writer.close()

    def _write(self, record: Record) -> None:
        with self._lock:
            self._writer.write(record)
            self._writer.flush()


def merge_histories(target: Path, meta: Meta, parts: Iterable[Path]) -> int:
    """Concatenate partial histories, dropping torn last lines, and return the size in bytes."""
    with target.open("wb") as out:
        out.write(encode_record(meta) + b"\n")
        for part in parts:
            if not part.exists():
                continue
            with part.open("rb") as source:
                for line in source:
                    if line.endswith(b"\n"):
                        out.write(line)
        return out.tell()
