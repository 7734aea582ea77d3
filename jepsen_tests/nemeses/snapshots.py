"""Snapshot nemesis (F7): forces a snapshot installation and disrupts the transfer."""

from __future__ import annotations

import contextlib
import re
import signal
import time
from collections.abc import Callable, Mapping
from typing import Any, ClassVar

from jepsen_tests.hosts.capabilities import Backend, Capabilities
from jepsen_tests.nemeses.base import FOLLOWER, LEADER, Injection, Nemesis, NemesisContext
from jepsen_tests.nemeses.partitions import both_ways

SEGMENT_BYTES = 128 * 1024
_TRIM_S = 15.0
_INSTALL_S = 15.0
_POLL_S = 0.05
# Must exceed the workload's bandwidth, or the snapshot would stall until the limit is removed.
_SENDING_RATE = "8mbit"
_INSTALLED = re.compile(r"snapshot installed: applied_index=(\d+)")
_RECEIVING = re.compile(r"receiving a snapshot: applied_index=(\d+)")
_CUT, _PAUSE, _KILL = "cut off", "stopped", "killed"
_CALM, _NARROW, _KILLED, _LEADER_CUT = (
    "",
    "over a rate-limited link",
    "killed while receiving",
    "sender cut off while sending",
)


class SnapshotNemesis(Nemesis):
    """Snapshot installation (F7): the target stays away until the leader has compacted its log.

    A targeted leader is partitioned from its peers, so the snapshot must discard the writes that
    clients still send to it. A targeted follower is partitioned, paused or killed, in rotation.

    The fault during the transfer also rotates: none, a rate limit, killing the receiver, or
    partitioning the sender. Proof: the target logs that it has installed a snapshot.
    """

    name = "F7"
    title = "compaction and a snapshot during other faults"
    targets = (LEADER, FOLLOWER)
    hold_s = (3.5, 5.0)
    settings: ClassVar[Mapping[str, Mapping[str, Any]]] = {
        "store": {"segment_bytes": SEGMENT_BYTES, "retention_bytes": 4 * SEGMENT_BYTES},
        "timing": {"retention_check_s": 0.3, "retention_wait_s": 1.5},
        # Data in flight arrives after the heal, however old it is, so keep the window small.
        "raft": {"window_bytes": SEGMENT_BYTES, "append_bytes_max": SEGMENT_BYTES // 2},
    }

    def __init__(self) -> None:
        self._injections = 0

    def unavailable(self, capabilities: Capabilities) -> str:
        """Return "": this nemesis runs on every backend."""
        return ""

    def choose_target(self, context: NemesisContext) -> str:
        """Alternate between leader and follower, unless the run fixes the target."""
        return context.target or self.targets[self._injections % len(self.targets)]

    def begin(self, context: NemesisContext) -> Injection:
        """Partition, pause or kill the target."""
        group, target = context.group(), self.choose_target(context)
        replica = context.pick(group, target)[0]
        number, self._injections = self._injections, self._injections + 1
        how = _CUT if target == LEADER else (_PAUSE, _KILL, _CUT)[number // 2 % 3]
        meanwhile = (_CALM, _NARROW, _KILLED, _LEADER_CUT)[number % 4]
        if meanwhile == _NARROW and context.capabilities.backend is Backend.PROXY:
            meanwhile = _CALM
        variant = " ".join(("snapshot for a", target, how, meanwhile)).strip()
        details = {
            "how": how,
            "meanwhile": meanwhile,
            "installed": len(_installs(context, replica)),
        }
        injection = Injection(variant, [replica], group, details)
        if how == _CUT:
            peers = [member for member in context.members(group) if member != replica]
            details["token"] = context.cuts.add(both_ways([replica], peers))
        elif how == _PAUSE:
            context.cluster.signal(replica, signal.SIGSTOP)
        else:
            context.cluster.kill(replica)
        return injection

    def end(self, context: NemesisContext, injection: Injection) -> None:
        """Wait for compaction, reconnect the target, and disrupt the snapshot transfer."""
        replica, details = injection.targets[0], injection.details
        before = details.pop("installed")
        try:
            too_short = _wait(lambda: _needs_snapshot(context, injection), _TRIM_S)
        finally:
            self._reconnect(context, replica, details)
        injection.proof["logTooShort"] = too_short
        if too_short:
            self._disturb(context, injection, details.pop("meanwhile"))
        _wait(lambda: len(_installs(context, replica)) > before, _INSTALL_S)
        self._remove_rate_limit(context, injection)
        installs = _installs(context, replica)[before:]
        injection.proof["snapshotsInstalled"] = installs
        injection.took_effect = bool(installs)

    @staticmethod
    def _reconnect(context: NemesisContext, replica: str, details: dict[str, Any]) -> None:
        how = details.pop("how")
        if how == _CUT:
            context.cuts.remove(details.pop("token"))
        elif how == _PAUSE:
            context.cluster.signal(replica, signal.SIGCONT)
        else:
            context.cluster.start(replica)

    @staticmethod
    def _disturb(context: NemesisContext, injection: Injection, meanwhile: str) -> None:
        replica = injection.targets[0]
        leader = context.cluster.leader(injection.group)
        if meanwhile == _NARROW and leader not in (None, replica):
            context.namespaces.set_rate(str(leader), _SENDING_RATE)
            injection.details["narrow"] = leader
        elif meanwhile in (_KILLED, _LEADER_CUT):
            seen = len(_lines(context, replica, _RECEIVING))
            _wait(lambda: len(_lines(context, replica, _RECEIVING)) > seen, 3.0)
            if meanwhile == _KILLED:
                context.cluster.kill(replica)
                context.cluster.start(replica)
            elif leader not in (None, replica):
                peers = [member for member in context.members(injection.group) if member != leader]
                token = context.cuts.add(both_ways([str(leader)], peers))
                time.sleep(2.0)
                context.cuts.remove(token)
        injection.proof["meanwhile"] = meanwhile

    @staticmethod
    def _remove_rate_limit(context: NemesisContext, injection: Injection) -> None:
        narrow = injection.details.pop("narrow", None)
        if narrow is not None:
            context.namespaces.set_rate(narrow, "")


def _needs_snapshot(context: NemesisContext, injection: Injection) -> bool:
    """Return whether the leader's log starts after the end of the target's log."""
    replica = injection.targets[0]
    leader = context.cluster.leader(injection.group)
    if leader in (None, replica):
        return False
    theirs, ours = _segments(context, str(leader)), _segments(context, replica)
    if not theirs or not ours:
        return False
    injection.proof["leaderBegins"], injection.proof["targetEndsBefore"] = (
        theirs[0],
        ours[-1] + SEGMENT_BYTES,
    )
    return theirs[0] >= ours[-1] + SEGMENT_BYTES


def _segments(context: NemesisContext, replica: str) -> list[int]:
    """Return the sorted base offsets of a replica's segments."""
    directory = context.cluster.volumes.directory(replica) / "log"
    with contextlib.suppress(OSError):
        return sorted(int(path.name) for path in directory.iterdir() if path.name.isdigit())
    return []


def _installs(context: NemesisContext, replica: str) -> list[int]:
    return _lines(context, replica, _INSTALLED)


def _lines(context: NemesisContext, replica: str, pattern: re.Pattern[str]) -> list[int]:
    """Return the applied indexes from the replica's log lines that match `pattern`."""
    with contextlib.suppress(OSError):
        text = context.cluster.log_path(replica).read_text(encoding="utf-8", errors="replace")
        return [int(found) for found in pattern.findall(text)]
    return []


def _wait(condition: Callable[[], bool], timeout_s: float) -> bool:
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(_POLL_S)
    return True
