"""Process nemeses: kill (F4) and pause (F5)."""

from __future__ import annotations

import os
import signal
from collections.abc import Sequence
from typing import Protocol

from dledger.errors import DLedgerError
from jepsen_tests.hosts.cluster import process_state
from jepsen_tests.hosts.shell import HarnessError
from jepsen_tests.nemeses.base import (
    ALL,
    CLIENT,
    FOLLOWER,
    LEADER,
    MAJORITY,
    Injection,
    Nemesis,
    NemesisContext,
)


class KillNemesis(Nemesis):
    """SIGKILL followed by a restart (F4). Proof: the process exits and gets a new pid."""

    name = "F4"
    title = "kill -9 and restart"
    targets = (LEADER, LEADER, FOLLOWER, MAJORITY, ALL)
    hold_s = (0.5, 3.0)

    def begin(self, context: NemesisContext) -> Injection:
        """Kill the target."""
        group, target = context.group(), self.choose_target(context)
        chosen = context.pick(group, target)
        injection = Injection(f"kill {target}", chosen, group)
        pids = {replica: context.cluster.pid(replica) for replica in chosen}
        for replica in chosen:
            context.cluster.signal(replica, signal.SIGKILL)
        for replica in chosen:
            context.cluster.wait_gone(replica, 10.0)
        injection.details["pids"] = pids
        injection.proof["gone"] = all(context.cluster.pid(replica) is None for replica in chosen)
        return injection

    def end(self, context: NemesisContext, injection: Injection) -> None:
        """Restart the target."""
        new = {replica: context.cluster.start(replica) for replica in injection.targets}
        old = injection.details.pop("pids")
        injection.proof["pids"] = {replica: [old[replica], new[replica]] for replica in new}
        injection.took_effect = bool(injection.proof["gone"]) and all(
            new[replica] != old[replica] for replica in new
        )


class SignalSender(Protocol):
    """The part of a cluster that sends signals to replicas."""

    def signal(self, replica: str, number: signal.Signals) -> int:
        """Signal a replica and return its pid; raise `HarnessError` if it is not running."""
        ...


def stop_all(cluster: SignalSender, replicas: Sequence[str]) -> dict[str, int]:
    """Pause either all or none of `replicas` with SIGSTOP, and return their pids.

    Raises:
        DLedgerError: Another fault has killed a replica. The others are resumed, because a
            replica left paused would look like a hang.
    """
    stopped: dict[str, int] = {}
    try:
        for replica in replicas:
            stopped[replica] = cluster.signal(replica, signal.SIGSTOP)
    except DLedgerError:
        for replica in stopped:
            cluster.signal(replica, signal.SIGCONT)
        raise
    return stopped


class PauseNemesis(Nemesis):
    """SIGSTOP for longer than the timeouts, then SIGCONT (F5). Proof: process state T.

    The target can also be a client. Its producers or consumers then resume with stale state.
    """

    name = "F5"
    title = "SIGSTOP and SIGCONT"
    targets = (LEADER, LEADER, FOLLOWER, MAJORITY, CLIENT)

    def begin(self, context: NemesisContext) -> Injection:
        """Pause the target."""
        target = self.choose_target(context)
        if target == CLIENT:
            return self._begin_client(context)
        group = context.group()
        chosen = context.pick(group, target)
        pids = stop_all(context.cluster, chosen)
        return Injection(f"pause {target}", chosen, group, {"pids": pids})

    @staticmethod
    def _begin_client(context: NemesisContext) -> Injection:
        pids = context.worker_pids()
        if not pids:
            raise HarnessError("no client process is running")
        host = context.rng.choice(sorted(pids))
        os.kill(pids[host], signal.SIGSTOP)
        return Injection(f"pause client {host}", [host], "", {"pids": {host: pids[host]}})

    def end(self, context: NemesisContext, injection: Injection) -> None:
        """Resume the target."""
        pids = injection.details.pop("pids")
        states = {name: process_state(pid) for name, pid in pids.items()}
        failures: list[str] = []
        for name, pid in pids.items():
            try:
                # The pid cannot have been reused, because the process has not been reaped.
                os.kill(pid, signal.SIGCONT)
            except OSError as error:
                failures.append(f"{name}: {error.strerror}")
        injection.proof["states"] = states
        if failures:
            injection.proof["failures"] = failures
        injection.took_effect = all(state == "T" for state in states.values())
