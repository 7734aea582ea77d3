"""Tests for short runs of the transfer workload that ends in a database, through the inbox."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from jepsen_tests.checkers.verdict import Outcome
from jepsen_tests.databases import NotInstalledError
from jepsen_tests.history import Note, Posting, Transfer, read_history
from jepsen_tests.hosts.capabilities import choose_hosts, probe_capabilities
from jepsen_tests.run_result import RunResult
from jepsen_tests.runner import RunOptions, run
from jepsen_tests.workloads.churn import DROPPED, JOINED
from jepsen_tests.workloads.registry import WORKLOADS
from jepsen_tests.workloads.transfers import SKIPPED

pytestmark = pytest.mark.slow


def short_run(folder: Path, **options) -> RunResult:
    machine = choose_hosts(probe_capabilities(), "proxy")
    chosen = RunOptions(replicas=1, seed=1, rate=300, out=folder, **options)
    try:
        return run(chosen, print, capabilities=machine)
    except NotInstalledError as error:
        pytest.skip(str(error))


@pytest.fixture(autouse=True)
def _rare_kills(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave the processors to the workers: starting a replacement takes a second."""
    for name in ("W9-POSTGRES", "W9-MARIADB"):
        monkeypatch.setitem(WORKLOADS, name, replace(WORKLOADS[name], kill_gap_s=(6.0, 8.0)))


def test_every_transfer_appears_once(tmp_path: Path) -> None:
    result = short_run(tmp_path, workload="W9-MARIADB", nemeses=["F15", "F16"], time_s=15)
    assert result.outcome is Outcome.VALID, (result.reasons, result.verdict.violations)
    records = list(read_history(result.folder / "history.jsonl"))
    committed = sum(isinstance(each, Transfer) and each.status == "ok" for each in records)
    assert sum(isinstance(each, Posting) for each in records) == 2 * committed > 0
    assert {DROPPED, JOINED, SKIPPED} <= {each.name for each in records if isinstance(each, Note)}
    assert {"F15", "F16"} <= {fault.name for fault in result.faults if fault.bit}


def test_without_the_inbox_transfers_appear_twice(tmp_path: Path) -> None:
    result = short_run(tmp_path, workload="W9-POSTGRES", plant="K24", time_s=6)
    assert result.outcome is Outcome.VIOLATED
    assert {(each.rule, each.kind) for each in result.verdict.violations} == {("E1", "duplicated")}
