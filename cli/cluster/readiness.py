"""The readiness check for rolling restarts, equivalent to a broker's `/ready` endpoint."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final

from cli.cluster import probe
from cli.cluster.status import ReplicaTarget
from cli.errors import CommandError

_POLL_S: Final = 0.2


def wait_ready(
    replicas: Sequence[ReplicaTarget], timeout_s: float, report: Callable[[str], None]
) -> None:
    """Wait until each replica is a voter and has applied its leader's commit index.

    The commit index is sampled once per replica, when its leader first responds.

    Args:
        replicas: The replicas to wait for.
        timeout_s: The maximum total wait.
        report: Called whenever the reason for waiting changes.

    Raises:
        CommandError: A replica was not ready in time. The message gives the reason.
    """
    deadline = time.monotonic() + timeout_s
    for replica in replicas:
        reported, wanted = "", None
        while True:
            table, denial = probe.try_broker_runtime(replica.address)
            if wanted is None:
                wanted = _committed(table or {})
            reason = denial or _reason(table or {}, wanted)
            if not reason:
                break
            if time.monotonic() >= deadline:
                raise CommandError(f"{replica.id} is not ready: {reason}")
            if reason != reported:
                reported = reason
                report(f"{replica.id}: {reason}")
            time.sleep(_POLL_S)


def _committed(table: dict[str, str]) -> int | None:
    """Return the leader's commit index, given a replica's runtime information, or None.

    The index is known only once the leader has applied an entry of its own term.
    """
    leader = probe.broker_runtime(table["raftLeaderAddress"]) if table.get("raftLeader") else None
    return int(leader["commitIndex"]) if leader and leader.get("raftServing") == "true" else None


def _reason(table: dict[str, str], wanted: int | None) -> str:
    """Return why a replica is not ready, or "" if it is."""
    if not table:
        return "does not answer yet"
    if table.get("raftMember") != "voter":
        return "not a voter yet: still catching up"
    if wanted is None or not table.get("raftLeader"):
        return "its broker group has no leader"
    behind = wanted - int(table.get("appliedIndex", 0))
    return f"{behind} entries behind" if behind > 0 else ""
