"""Tests for short Jepsen runs on real processes, and for their cleanup."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress
from dataclasses import fields
from pathlib import Path

import pytest

from jepsen_tests.checkers.verdict import Outcome
from jepsen_tests.history import Half, Phase, read_history
from jepsen_tests.hosts.capabilities import (
    Backend,
    Capabilities,
    choose_hosts,
    probe_capabilities,
)
from jepsen_tests.hosts.cluster import ClusterUnderTest
from jepsen_tests.hosts.shell import HarnessError
from jepsen_tests.runner import RunOptions, run
from tests.support.preconditions import require_namespaces

pytestmark = pytest.mark.slow

ABILITIES = [field.name for field in fields(Capabilities) if field.type == "str"]


@pytest.fixture(scope="module")
def hosts() -> None:
    require_namespaces()


def command(out: Path, *more: str) -> list[str]:
    start = [sys.executable, "-P", "-m", "cli", "jepsen", "run", "--workload", "W1"]
    return [*start, "--nemesis", "F1", "--target", "leader", "--out", str(out), *more]


def processes_of(marker: str) -> list[str]:
    """Return the pids of the processes whose command line contains `marker`."""
    found = []
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if marker.encode() in (path / "cmdline").read_bytes():
                found.append(path.name)
    return found


def namespaces_of(pids: list[str]) -> set[Path]:
    """Return the named network namespaces of these processes, ignoring other runs.

    Without root, the names exist only in the run's own mount namespace.
    """
    inodes = set()
    for pid in pids:
        with suppress(OSError):
            inodes.add(os.stat(f"/proc/{pid}/ns/net").st_ino)
    found = set()
    root = "/" if os.geteuid() == 0 else f"/proc/{pids[-1]}/root"
    for path in Path(root, "run/netns").glob("dl*"):
        with suppress(OSError):
            if path.stat().st_ino in inodes:
                found.add(path)
    return found


@pytest.mark.usefixtures("hosts")
def test_isolating_the_leader_loses_no_acknowledged_append(tmp_path: Path) -> None:
    done = subprocess.run(
        command(tmp_path, "--time", "10", "--seed", "3", "--rate", "600", "--json"),
        capture_output=True,
        text=True,
        timeout=250,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-2000:] + done.stdout[-2000:]
    result = json.loads(done.stdout)
    folder = Path(result["folder"])
    assert result["verdict"] == "valid"
    assert result["figures"]["faultsThatBit"] >= 1
    assert result["figures"]["leaderChangesByFault"] >= 1
    for name in ("history.jsonl", "verdict.json", "faults.json", "gaps.tsv", "timeline.html"):
        assert (folder / name).stat().st_size > 0
    assert "<svg" in (folder / "timeline.html").read_text(encoding="utf-8")


def test_the_proxy_backend_runs_and_reports_unsupported_faults(
    tmp_path: Path,
) -> None:
    more = ("--nemesis", "F1,F6", "--hosts", "proxy", "--time", "10", "--rate", "600", "--json")
    done = subprocess.run(
        command(tmp_path, *more), capture_output=True, text=True, timeout=250, check=False
    )
    assert done.returncode == 5, done.stderr[-2000:] + done.stdout[-2000:]
    result = json.loads(done.stdout)
    # There are no violations, but a requested fault was skipped.
    assert result["violations"] == []
    assert result["skippedFaults"] == {"F6": "not available here: needs namespaces"}
    assert result["unknownBecause"] == ["F6: not available here: needs namespaces"]
    assert result["figures"]["faultsThatBit"] >= 1
    assert result["figures"]["leaderChangesByFault"] >= 1
    versions = json.loads(Path(result["folder"], "versions.json").read_text(encoding="utf-8"))
    assert versions["machine"]["backend"] == "proxy"


def test_an_aborted_run_is_unknown_and_records_all_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def never(*_arguments: object) -> None:
        raise HarnessError("not healthy")

    monkeypatch.setattr(ClusterUnderTest, "wait_healthy", never)
    able = choose_hosts(probe_capabilities(), "proxy")
    result = run(RunOptions(workload="W4", time_s=3, out=tmp_path), print, capabilities=able)
    assert result.outcome is Outcome.UNKNOWN, result.verdict
    assert result.reasons[0] == "not healthy"
    records = list(read_history(result.folder / "history.jsonl"))
    [end] = [each.t for each in records if isinstance(each, Phase) and each.name == "end"]
    # The client was writing when the run was aborted, and was allowed to finish.
    assert max(each.ret for each in records if isinstance(each, Half)) < end - 1e9


def test_an_unavailable_host_backend_is_rejected_with_the_reason(tmp_path: Path) -> None:
    able = Capabilities(**dict.fromkeys(ABILITIES, "no such luck"))
    assert able.backend is Backend.PROXY
    for wanted in ("netns", "user"):
        with pytest.raises(HarnessError, match="no such luck"):
            choose_hosts(able, wanted)
    everything = Capabilities(**dict.fromkeys(ABILITIES, ""))
    assert choose_hosts(everything, "auto").backend is Backend.NETNS_ROOT
    assert choose_hosts(everything, "user").backend is Backend.NETNS_USER
    assert choose_hosts(everything, "proxy").backend is Backend.PROXY
    done = subprocess.run(
        command(tmp_path, "--hosts", "moon"), capture_output=True, text=True, check=False
    )
    assert (done.returncode, "unknown kind of hosts moon" in done.stderr) == (2, True)


@pytest.mark.usefixtures("hosts")
def test_sigterm_stops_a_run_and_cleans_up(tmp_path: Path) -> None:
    child = subprocess.Popen(
        command(tmp_path, "--time", "60"), stdout=subprocess.DEVNULL, stderr=subprocess.PIPE
    )
    try:
        assert child.stderr is not None
        for line in child.stderr:
            if b"ok," in line:
                break
        spaces = namespaces_of(processes_of(str(tmp_path)))
        assert len(spaces) > 3  # one per replica, plus the clients'
        child.send_signal(signal.SIGTERM)
        assert child.wait(120) == 1
    finally:
        child.kill()
        child.wait()
        if child.stderr is not None:
            child.stderr.close()
    assert not [path for path in spaces if path.exists()]
    assert not processes_of(str(tmp_path))
