"""Whether a replica can be counted on, so that the next one may be restarted; as `/ready` says."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final

from cli.cluster import probe
from cli.cluster.status import ReplicaQuestion
from cli.errors import CommandError

_POLL_S: Final = 0.2


def wait_ready(
    replicas: Sequence[ReplicaQuestion], timeout_s: float, say: Callable[[str], None]
) -> None:
    """Waits until replicas vote and have applied what their leaders had committed when asked.

    Args:
        replicas: Whom to wait for.
        timeout_s: For all of them together.
        say: Gets a line whenever there is another reason to wait.

    Raises:
        CommandError: One was not ready in time; the text says why.
    """
    deadline = time.monotonic() + timeout_s
    for replica in replicas:
        told, wanted = "", None
        while True:
            table, refusal = probe.look_at(replica.address)
            if wanted is None:
                wanted = _committed(table or {})
            reason = refusal or _reason(table or {}, wanted)
            if not reason:
                break
            if time.monotonic() >= deadline:
                raise CommandError(f"{replica.id} is not ready: {reason}")
            if reason != told:
                told = reason
                say(f"{replica.id}: {reason}")
            time.sleep(_POLL_S)


def _committed(table: dict[str, str]) -> int | None:
    """Returns what the leader of a replica has committed; None if nobody says."""
    leader = probe.broker_runtime(table["raftLeaderAddress"]) if table.get("raftLeader") else None
    return int(leader["commitIndex"]) if leader and leader.get("raftServing") == "true" else None


def _reason(table: dict[str, str], wanted: int | None) -> str:
    """Returns why a replica cannot be counted on yet, "" if it can."""
    if not table:
        return "does not answer yet"
    if table.get("raftMember") != "voter":
        return "does not vote yet: it is catching up"
    if wanted is None or not table.get("raftLeader"):
        return "its group has no leader"
    behind = wanted - int(table.get("appliedIndex", 0))
    return f"{behind} entries behind" if behind > 0 else ""
