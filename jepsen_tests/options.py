"""The options of a run."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

RESULTS = Path("jepsen-results")


@dataclass(frozen=True, kw_only=True)
class RunOptions:
    """The options of one run.

    Attributes:
        workload: A name from `workloads.registry`.
        nemeses: Names from `nemeses.registry`; empty for a run without faults.
        time_s: The duration of the load phase.
        seed: The seed for faults, targets, timing and operations. The scheduling of real
            processes is not deterministic, so equal seeds give similar but not identical runs.
        rate: The target operations per second of all clients together; 0 is unlimited.
        target: The target of every fault, or "" for random targets.
        nameserver: The address of an external cluster, which is neither started nor disrupted.
        out: The parent directory of the run's folder.
        plant: The name of a control in `controls.CONTROLS` whose fault is planted.
        keep_data: Whether to keep the replicas' data even if no rule is violated.
    """

    workload: str = "W1"
    nemeses: list[str] = field(default_factory=list)
    time_s: float = 60.0
    seed: int = 1
    replicas: int = 3
    groups: int = 1
    rate: float = 3000.0
    target: str = ""
    nameserver: str = ""
    out: Path = RESULTS
    plant: str = ""
    keep_data: bool = False
    label: str = ""
