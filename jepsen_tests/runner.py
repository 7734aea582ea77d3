"""Runner that tests a cluster of real processes with one workload and checks the history."""

from __future__ import annotations

import contextlib
import json
import random
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Any

from dledger.errors import DLedgerError
from jepsen_tests.checkers import Outcome, check_file
from jepsen_tests.client_killer import ClientKiller
from jepsen_tests.databases import SERVERS, DatabaseServer
from jepsen_tests.external_cluster import ExternalRun
from jepsen_tests.history import Meta
from jepsen_tests.hosts.addressing import Addressing, HostAddressing, ProxyAddressing
from jepsen_tests.hosts.capabilities import (
    Backend,
    Capabilities,
    probe_capabilities,
    tool_versions,
)
from jepsen_tests.hosts.cleanup import CleanUp, RunStoppedError
from jepsen_tests.hosts.cluster import ClusterPlan, ClusterUnderTest, new_run_id
from jepsen_tests.hosts.network import NamespaceNetwork, Network
from jepsen_tests.hosts.proxies import ProxyNetwork
from jepsen_tests.hosts.shell import HarnessError
from jepsen_tests.hosts.volumes import FolderVolumes, ImageVolumes, Volumes, remove_tree
from jepsen_tests.nemeses.base import Nemesis, NemesisContext
from jepsen_tests.nemeses.leader_monitor import LeaderMonitor
from jepsen_tests.nemeses.partitions import IneffectiveNemesis
from jepsen_tests.nemeses.registry import make_nemeses
from jepsen_tests.nemeses.resource_limits import remove_cgroups
from jepsen_tests.options import RunOptions
from jepsen_tests.planted_faults.brokers import PLANTS
from jepsen_tests.report.writer import write_report
from jepsen_tests.run_log import RunLog, merge_histories
from jepsen_tests.run_result import RunResult
from jepsen_tests.schedule import Schedule
from jepsen_tests.worker_pool import WorkerPool
from jepsen_tests.workloads.plan import WorkerPlan
from jepsen_tests.workloads.registry import Stage, Workload, find_workload

FINAL_INDEX = 90
CLOCK_SKEW_MS_MAX = 600_000
_STOP_S = 15.0
_SETTLE_S = 75.0
_HEALTHY_S = 60.0
_PLANTED_HEALTHY_S = 8.0  # a replica with a planted fault may never recover
_DRAIN_S = 100.0
_FINAL_S = 120.0
_BREAK_OFF_S = 5.0  # time for open operations to complete and be recorded
_PROGRESS_S = 1.0
_HARNESS_BROKER = "jepsen_tests.hosts.broker"
_SETTINGS: dict[str, Any] = {"store": {"segment_bytes": 16 * 1024 * 1024}}

Reporter = Callable[[str], None]


def run(
    options: RunOptions, report: Reporter, *, capabilities: Capabilities | None = None
) -> RunResult:
    """Execute one run and return its result.

    Args:
        options: The workload, nemeses and other parameters.
        report: Called with each line of progress output.
        capabilities: This machine's capabilities; probed if None.

    Raises:
        HarnessError: The run could not be set up, so there is no history to check.
        RunStoppedError: A signal stopped the run. Cleanup has completed.
    """
    workload = find_workload(options.workload)
    if options.nameserver and not workload.supports_external:
        text = f"{workload.name} needs a cluster of its own: leave out --nameserver"
        raise HarnessError(text)
    folder = _make_folder(options)
    machine = capabilities or probe_capabilities()
    if options.nameserver:
        return _run_external(ExternalRun(options, workload, folder, report), machine)
    nemeses, skipped = make_nemeses(options.nemeses, machine)
    if options.plant == "K19":
        nemeses = [IneffectiveNemesis()]
    if options.nemeses and not nemeses:
        result = _not_available(
            folder, options, ("none of the requested nemeses can run on this machine")
        )
        result.skipped = skipped
        return result
    with CleanUp() as clean_up:
        current_run = _Run(options, workload, nemeses, folder, machine, report, clean_up)
        current_run.execute()
    return current_run.conclude(skipped)


@dataclass(frozen=True)
class Attempt:
    """The result of one run in a series, or the reason it could not be completed."""

    seconds: float
    result: RunResult | None = None
    problem: str = ""


def attempt(work: Callable[[], RunResult]) -> Attempt:
    """Call `work` and capture its error, so that later runs can continue.

    Raises:
        RunStoppedError: A signal stopped the run.
    """
    begin = time.monotonic()
    try:
        result = work()
    except RunStoppedError:
        raise
    except DLedgerError as error:
        return Attempt(time.monotonic() - begin, None, f"the run could not be completed: {error}")
    return Attempt(time.monotonic() - begin, result)


def _run_external(current_run: ExternalRun, machine: Capabilities) -> RunResult:
    current_run.execute()
    history = current_run.write_history(versions())
    verdict = check_file(history)
    result = RunResult(
        folder=current_run.folder,
        outcome=verdict.outcome,
        verdict=verdict,
        reasons=[*current_run.problems, *(f"{r.code}: {r.text}" for r in verdict.reasons)],
        figures=current_run.figures,
    )
    if current_run.problems and result.outcome is Outcome.VALID:
        result.outcome = Outcome.UNKNOWN
    write_report(
        result,
        current_run.options,
        machine,
        current_run.log,
        history,
        sorted(current_run.masters),
        versions(),
    )
    return result


class _Run:
    """The state of one run."""

    def __init__(
        self,
        options: RunOptions,
        workload: Workload,
        nemeses: list[Nemesis],
        folder: Path,
        machine: Capabilities,
        report: Reporter,
        clean_up: CleanUp,
    ) -> None:
        self.options = options
        self.workload = workload
        self.nemeses = nemeses
        self.folder = folder
        self.machine = machine
        self.clean_up = clean_up
        self._report_line = report
        self.run_id = new_run_id()
        self.log = RunLog(folder / "faults.jsonl")
        self.problems: list[str] = []
        self.figures: dict[str, Any] = {}
        self._begin_ns = time.monotonic_ns()
        self._shown_at = 0.0
        self.client_killer: ClientKiller | None = None  # set only during the load
        self.database: DatabaseServer | None = None
        self._build()

    def _build(self) -> None:
        options = self.options
        clocks = any(nemesis.needs_clock for nemesis in self.nemeses)
        plant = ("--plant", options.plant) if options.plant in PLANTS else ()
        is_proxy = self.machine.backend is Backend.PROXY
        plan = ClusterPlan(
            groups=options.groups,
            replicas=options.replicas,
            broker_module=_HARNESS_BROKER if clocks or plant or is_proxy else "broker",
            broker_arguments={"*": plant},
            wall_clocks=clocks,
            settings=_settings(self.workload, self.nemeses),
        )
        self.clients = [f"c{number}" for number in range(1, len(self.workload.workers) + 1)]
        hosts = [*plan.all_replicas(), ClusterUnderTest.nameserver_host, *self.clients]
        self.network, addressing = self._make_network(plan, hosts)
        self.volumes = self._make_volumes(plan)
        self.cluster = ClusterUnderTest(
            plan, self.network, addressing, self.volumes, self.folder / "nodes"
        )
        self.pool = WorkerPool(self.network, self.folder / "workers")
        self.monitor = LeaderMonitor(self.cluster, self.log.note)

    def _make_network(self, plan: ClusterPlan, hosts: list[str]) -> tuple[Network, Addressing]:
        if self.machine.backend is Backend.PROXY:
            proxies = ProxyNetwork(hosts, self.clean_up)
            rng = random.Random(self.run_id)
            return proxies, ProxyAddressing(proxies, plan.all_replicas(), rng)
        network = NamespaceNetwork(self.run_id, hosts, self.clean_up)
        return network, HostAddressing(network)

    def _make_volumes(self, plan: ClusterPlan) -> Volumes:
        if any(nemesis.needs_images for nemesis in self.nemeses):
            ram = self.folder / "disks"
            return ImageVolumes(ram, plan.all_replicas(), self.clean_up)
        return FolderVolumes(self.folder / "data")

    # --- phases -----------------------------------------------------------------------------------

    def execute(self) -> None:
        """Run all phases. A harness error after setup becomes a reason for `unknown`."""
        self.log.phase("setup")
        if self.workload.database:
            stack = contextlib.ExitStack()
            self.clean_up.add("database", stack.close)
            self.database = stack.enter_context(SERVERS[self.workload.database]())
        self.cluster.prepare()
        self.clean_up.add("cluster", self.cluster.stop_all)
        self.clean_up.add("workers", self.pool.kill)
        self.clean_up.add("limits", partial(remove_cgroups, self.run_id))
        self.cluster.start_all()
        self.cluster.wait_serving()
        self.report(f"serving: {self.options.replicas} replicas on {self.machine.backend.value}")
        self.pool.run(self._plan(self.workload.setup, 0, self.clients[0]), 30.0)
        self.monitor.start()
        self.clean_up.add("monitor", self.monitor.stop)
        try:
            self._load()
            self._heal()
            self._final()
        except HarnessError as error:
            self.problems.append(str(error))
            self.report(f"harness: {error}")
            # Stop gracefully: a killed client leaves unrecorded sends, which look like phantoms.
            self.pool.stop(_BREAK_OFF_S, *Stage)
        self.monitor.stop()
        self.log.phase("end")
        self._count()

    def _load(self) -> None:
        kinds = zip(self.workload.workers, self.clients, strict=True)
        self.pool.start(*(self._plan(kind, n, host) for n, (kind, host) in enumerate(kinds, 1)))
        context = NemesisContext(
            cluster=self.cluster,
            network=self.network,
            capabilities=self.machine,
            monitor=self.monitor,
            rng=random.Random(f"{self.options.seed}-targets"),
            run_id=self.run_id,
            client_hosts=self.clients,
            worker_pids=self.pool.pids,
            target=self.options.target,
            database=self.database,
        )
        self.client_killer = ClientKiller(
            self.pool,
            self.log,
            self.workload.killable,
            random.Random(f"{self.options.seed}-deaths"),
            self._plan,
            self.workload.kill_gap_s,
        )
        rng = random.Random(f"{self.options.seed}-times")
        schedule = Schedule(context, self.log, self.nemeses, rng, self.report, self._tick)
        self.load_begin_ns = self.log.phase("load")
        schedule.run(time.monotonic() + self.options.time_s)
        self.client_killer = None
        context.cuts.clear()

    def _heal(self) -> None:
        load_end_ns = self.log.phase("heal")
        self.network.reset()
        self.figures["loadSeconds"] = round((load_end_ns - self.load_begin_ns) / 1e9, 3)
        self._stop_workers(_STOP_S, Stage.LOAD)
        for replica in self.cluster.replicas:
            self.cluster.start(replica)
        begin = time.monotonic()
        self.cluster.wait_healthy(_PLANTED_HEALTHY_S if self.options.plant else _HEALTHY_S)
        self.figures["healthyAfterSeconds"] = round(time.monotonic() - begin, 3)
        self.log.phase("drain")
        self._stop_workers(_SETTLE_S, Stage.SETTLE)
        self._stop_workers(_DRAIN_S, Stage.DRAIN)

    def _stop_workers(self, timeout_s: float, stage: Stage) -> None:
        for name, reason in self.pool.stop(timeout_s, stage).items():
            self.problems.append(f"{name}: {reason}")

    def _final(self) -> None:
        self.log.phase("final")
        self.report("final read of every queue from every replica")
        self.pool.run(self._plan("final", FINAL_INDEX, self.clients[0]), _FINAL_S)

    def _plan(self, kind: str, index: int, host: str) -> WorkerPlan:
        options, clients = self.options, len(self.clients)
        addressing = self.cluster.addressing
        return WorkerPlan(
            kind=kind,
            index=index,
            host=host,
            history=str(self.folder / "workers" / f"history-{index}-{kind}.jsonl"),
            nameserver=addressing.nameserver(host),
            topic="jepsen",
            queue_count=self.workload.queue_count,
            replicas={name: addressing.control(name) for name in self.cluster.replicas},
            dial=addressing.dial(host),
            seed=options.seed * 1000 + index,
            timeout_s=0.0005 if options.plant == "K20" else 1.0,
            rate=min(options.rate or 1e9, self.workload.rate_max) / clients,
            retry_max=self.workload.retry_max,
            plant=options.plant,
            database=self.database.url if self.database else "",
        )

    def _count(self) -> None:
        counts = self.pool.counts()
        operations = sum(n for name, n in counts.items() if not name.startswith("final"))
        seconds = self.figures.get("loadSeconds") or self.options.time_s
        leaders = self.monitor.leaders
        by_fault = [f for f in self.log.faults.values() if f.proof.get("newLeaders")]
        self.figures |= {
            "operations": operations,
            "operationsPerSecond": round(operations / seconds, 1),
            "faults": len(self.log.faults),
            "faultsThatBit": sum(fault.bit is True for fault in self.log.faults.values()),
            "leaderChanges": max(0, len(leaders) - self.options.groups),
            "leaderChangesByFault": len(by_fault),
        }

    # --- progress ------------------------------------------------------------------------------

    def report(self, text: str) -> None:
        """Report a line of progress, prefixed with the time since the load started."""
        at = (time.monotonic_ns() - getattr(self, "load_begin_ns", self._begin_ns)) / 1e9
        self._report_line(f"[{at:6.1f} s] {text}")

    def _tick(self) -> None:
        reason = self.pool.failed()
        if reason:
            raise HarnessError(reason)
        if (
            self.client_killer is not None
            and (replacement := self.client_killer.tick()) is not None
        ):
            self.report(f"killed and replaced: {replacement.plan.kind} (now pid {replacement.pid})")
        now = time.monotonic()
        if now - self._shown_at < _PROGRESS_S:
            return
        self._shown_at = now
        counts = self.pool.counts()
        shown = {
            status: sum(n for name, n in counts.items() if name.endswith(f"-{status}"))
            for status in ("ok", "info", "fail")
        }
        leaders = " ".join(
            f"{seen.leader}/{seen.term}"
            for group in self.cluster.plan.group_names()
            if (seen := self.monitor.current(group)) is not None
        )
        self.report(
            f"{shown['ok']:,} ok, {shown['info']:,} indeterminate, {shown['fail']:,} "
            f"failed; leader {leaders or '?'}"
        )

    # --- after the run -------------------------------------------------------------------------

    def conclude(self, skipped: dict[str, str]) -> RunResult:
        """Merge and check the history, then write the report."""
        self.log.close()
        parts = [self.log.path, *sorted((self.folder / "workers").glob("history-*.jsonl"))]
        history = self.folder / "history.jsonl"
        size = merge_histories(history, self._meta(skipped), parts)
        for part in parts:
            part.unlink(missing_ok=True)
        self.figures["historyBytes"] = size
        begin = time.monotonic()
        verdict = check_file(history)
        self.figures["judgeSeconds"] = round(time.monotonic() - begin, 3)
        result = RunResult(
            folder=self.folder,
            outcome=verdict.outcome,
            verdict=verdict,
            reasons=[*self.problems, *(f"{r.code}: {r.text}" for r in verdict.reasons)],
            skipped=skipped,
            figures=self.figures,
            faults=list(self.log.faults.values()),
        )
        if result.outcome is Outcome.VALID and (self.problems or skipped):
            result.reasons += [f"{name}: {reason}" for name, reason in skipped.items()]
            result.outcome = Outcome.UNKNOWN
        write_report(
            result, self.options, self.machine, self.log, history, self.cluster.replicas, versions()
        )
        if result.outcome is not Outcome.VIOLATED and not self.options.keep_data:
            remove_tree(self.folder / "data")
        return result

    def _promises(self) -> dict[str, Any]:
        """Return the `Meta` guarantees, with timing relaxed if a nemesis skews the clocks."""
        if any(nemesis.needs_clock for nemesis in self.nemeses):
            return {"delay_tolerance_ms": CLOCK_SKEW_MS_MAX}
        return dict(self.workload.promises)

    def _meta(self, skipped: dict[str, str]) -> Meta:
        options = self.options
        return Meta(
            workload=self.workload.name,
            nemeses=[nemesis.name for nemesis in self.nemeses],
            seed=options.seed,
            replicas=options.replicas,
            nodes=self.cluster.replicas,
            started_unix_ms=int(time.time() * 1000),
            versions=versions(),
            details={
                "cluster": self.cluster.describe(),
                "capabilities": self.machine.to_json(),
                "skipped": skipped,
                "figures": self.figures,
                "target": options.target,
                "rate": options.rate,
            },
            acks_min=int(self.workload.acks_min_per_s * options.time_s),
            **self._promises(),
        )


def _settings(workload: Workload, nemeses: list[Nemesis]) -> dict[str, Any]:
    """Return the broker settings, merged with those that the workload and nemeses require."""
    found: dict[str, Any] = {section: dict(table) for section, table in _SETTINGS.items()}
    for wanted in (workload.settings, *(nemesis.settings for nemesis in nemeses)):
        for name, value in wanted.items():
            if isinstance(value, Mapping):
                found.setdefault(name, {}).update(value)
            else:
                found[name] = value
    return found


def versions() -> dict[str, str]:
    """Return the versions of the tools and libraries that a run depends on."""
    found = tool_versions()
    for name in ("dledger-mq", "pysyncobj", "lmdb", "msgspec", "uvloop"):
        with contextlib.suppress(ImportError):
            found[name] = version(name)
    return found


def _make_folder(options: RunOptions) -> Path:
    stamp = datetime.now(UTC).strftime("%Y%m%d-%H%M%S")
    faults = "+".join(options.nemeses) or "none"
    label = f"-{options.label}" if options.label else ""
    name = f"{stamp}-{options.workload.upper()}-{faults}-seed{options.seed}{label}"
    folder = (options.out / name).absolute()
    try:
        folder.mkdir(parents=True)
    except OSError as error:
        raise HarnessError(f"cannot create {folder}: {error.strerror}") from error
    return folder


def _not_available(folder: Path, options: RunOptions, reason: str) -> RunResult:
    result = RunResult(folder=folder, outcome=Outcome.UNKNOWN, reasons=[f"not available: {reason}"])
    text = json.dumps({"options": str(options), **result.to_json()}, indent=2)
    (folder / "verdict.json").write_text(text + "\n", encoding="utf-8")
    return result


def report_to_stderr(text: str) -> None:
    """Write a line of progress to stderr."""
    sys.stderr.write(text + "\n")
    sys.stderr.flush()


def exit_code(result: RunResult) -> int:
    """Return 0 for valid, 4 for violated, 5 for unknown."""
    return {Outcome.VALID: 0, Outcome.VIOLATED: 4, Outcome.UNKNOWN: 5}[result.outcome]


__all__ = ["RunOptions", "RunResult", "exit_code", "report_to_stderr", "run", "versions"]
