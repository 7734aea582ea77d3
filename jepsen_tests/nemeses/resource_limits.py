"""Resource limit nemesis (F12): CPU, memory and file descriptors."""

from __future__ import annotations

import contextlib
import time
from pathlib import Path

from jepsen_tests.hosts.capabilities import Capabilities
from jepsen_tests.hosts.shell import HarnessError, run_tool
from jepsen_tests.nemeses.base import ALL, FOLLOWER, LEADER, Injection, Nemesis, NemesisContext

_CGROUP = Path("/sys/fs/cgroup")
_PERIOD_US = 100_000
# In addition to current usage, because existing pages stay charged to their old cgroup. A busy
# replica allocates about 0.5 MB per second for its log, so a higher limit would have no effect.
_MEMORY_BYTES = 1024 * 1024
# Nearly all descriptors below this limit are in use from startup, so new opens fail. A limit equal
# to the number in use would leave gaps between them free.
_DESCRIPTORS = 10


class LimitNemesis(Nemesis):
    """Resource limits (F12): 10 % of a CPU, 1 MiB of additional memory, or ten descriptors."""

    name = "F12"
    title = "CPU, memory, descriptors"
    targets = (LEADER, LEADER, FOLLOWER, ALL)
    hold_s = (4.0, 6.0)

    def __init__(self) -> None:
        self._injections = 0

    def unavailable(self, capabilities: Capabilities) -> str:
        """Return why cgroups or prlimit are unavailable, or ""."""
        return capabilities.cgroup or capabilities.prlimit

    def begin(self, context: NemesisContext) -> Injection:
        """Apply the next kind of limit to the target."""
        group, target = context.group(), self.choose_target(context)
        shape = ("cpu", "descriptors", "memory")[self._injections % 3]
        self._injections += 1
        if shape == "memory" and target == ALL:
            target = LEADER
        chosen = context.pick(group, target)
        injection = Injection(f"{shape} limit on {target}", chosen, group, {"shape": shape})
        pids = {replica: _pid(context, replica) for replica in chosen}
        if shape == "descriptors":
            for pid in pids.values():
                run_tool(["prlimit", "--pid", str(pid), f"--nofile={_DESCRIPTORS}:"])
            injection.proof["descriptorsInUse"] = {
                name: _descriptors(pid) for name, pid in pids.items()
            }
            injection.details["pids"] = pids
            return injection
        for replica, pid in pids.items():
            path = _cgroup_path(context, shape, replica)
            path.mkdir(exist_ok=True)
            if shape == "cpu":
                (path / "cpu.cfs_period_us").write_text(str(_PERIOD_US))
                (path / "cpu.cfs_quota_us").write_text(str(_PERIOD_US // 10))
            else:
                # Only new allocations count: existing pages stay charged to the old cgroup.
                (path / "memory.limit_in_bytes").write_text(str(_MEMORY_BYTES))
            (path / "cgroup.procs").write_text(str(pid))
        return injection

    def end(self, context: NemesisContext, injection: Injection) -> None:
        """Remove the limits and restart the replicas that have exited."""
        shape = injection.details.pop("shape")
        if shape == "descriptors":
            self._end_descriptors(context, injection)
        else:
            evidence = {}
            for replica in injection.targets:
                path = _cgroup_path(context, shape, replica)
                evidence[replica] = _throttled(path) if shape == "cpu" else _hits(path)
                _remove_cgroup(path)
            name = "periodsThrottled" if shape == "cpu" else "memoryLimitHits"
            injection.proof[name] = evidence
            # A throttled leader sends so little that its followers may stay below their limit.
            injection.took_effect = any(evidence.values())
        for replica in injection.targets:
            if context.cluster.pid(replica) is None:
                injection.proof[f"{replica} ended"] = context.cluster.wait_gone(replica, 0.1)
            context.cluster.start(replica)

    @staticmethod
    def _end_descriptors(context: NemesisContext, injection: Injection) -> None:
        """Prove that new connections get no response, then raise the descriptor limit."""
        from cli.cluster import probe

        silent = {}
        for replica in injection.targets:
            address = context.cluster.addressing.control(replica)
            response = context.network.call(
                lambda address=address: probe.broker_runtime(address, timeout_s=0.5)  # type: ignore[misc]
            )
            silent[replica] = response is None
        for pid in injection.details.pop("pids").values():
            with contextlib.suppress(HarnessError):
                run_tool(["prlimit", "--pid", str(pid), "--nofile=4096:"])
        injection.proof["refusedConnections"] = silent
        injection.took_effect = all(silent.values())


def _pid(context: NemesisContext, replica: str) -> int:
    pid = context.cluster.pid(replica)
    if pid is None:
        raise HarnessError(f"{replica} is not running")
    return pid


def _cgroup_path(context: NemesisContext, controller: str, replica: str) -> Path:
    return _CGROUP / controller / f"dl{context.run_id}-{replica}"


def _descriptors(pid: int) -> int:
    return len(list(Path(f"/proc/{pid}/fd").iterdir()))


def _throttled(path: Path) -> int:
    text = (path / "cpu.stat").read_text(encoding="ascii")
    facts = dict(line.split() for line in text.splitlines())
    return int(facts.get("nr_throttled", 0))


def _hits(path: Path) -> int:
    return int((path / "memory.failcnt").read_text(encoding="ascii"))


def remove_cgroups(run_id: str) -> None:
    """Remove the cgroups of a run."""
    for path in _CGROUP.glob(f"*/dl{run_id}-*"):
        _remove_cgroup(path)


def _remove_cgroup(path: Path) -> None:
    """Move a cgroup's processes to its parent and remove the cgroup."""
    deadline = time.monotonic() + 3.0
    while path.exists() and time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            for pid in (path / "cgroup.procs").read_text(encoding="ascii").split():
                (path.parent / "cgroup.procs").write_text(pid)
        with contextlib.suppress(OSError):
            path.rmdir()
            return
        time.sleep(0.05)
