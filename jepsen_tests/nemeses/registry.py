"""Lookup of nemeses by name."""

from __future__ import annotations

from collections.abc import Mapping

from jepsen_tests.hosts.capabilities import Capabilities
from jepsen_tests.hosts.shell import HarnessError
from jepsen_tests.nemeses.base import Nemesis
from jepsen_tests.nemeses.clocks import ClockNemesis
from jepsen_tests.nemeses.combined import MixNemesis
from jepsen_tests.nemeses.disks import BitFlipNemesis, DiskNemesis, PowerNemesis
from jepsen_tests.nemeses.links import LinkNemesis
from jepsen_tests.nemeses.membership import MembershipNemesis
from jepsen_tests.nemeses.partitions import ClientCutNemesis, IsolateNemesis, TopologyNemesis
from jepsen_tests.nemeses.pipelines import DatabaseNemesis, FullTopicNemesis
from jepsen_tests.nemeses.processes import KillNemesis, PauseNemesis
from jepsen_tests.nemeses.resource_limits import LimitNemesis
from jepsen_tests.nemeses.snapshots import SnapshotNemesis

NEMESES: Mapping[str, type[Nemesis]] = {
    kind.name: kind
    for kind in (
        IsolateNemesis,
        TopologyNemesis,
        ClientCutNemesis,
        KillNemesis,
        PauseNemesis,
        LinkNemesis,
        SnapshotNemesis,
        ClockNemesis,
        DiskNemesis,
        PowerNemesis,
        BitFlipNemesis,
        LimitNemesis,
        MembershipNemesis,
        MixNemesis,
        DatabaseNemesis,
        FullTopicNemesis,
    )
}

ALL_NAMES = tuple(sorted(NEMESES, key=lambda name: int(name[1:])))


def parse_nemeses(text: str) -> list[str]:
    """Parse a list such as `F1,F4`; `none` or "" means no faults.

    Raises:
        HarnessError: A name is unknown.
    """
    names = [part.strip().upper() for part in text.split(",") if part.strip()]
    names = [name for name in names if name != "NONE"]
    for name in names:
        if name not in ALL_NAMES:
            raise HarnessError(
                f"unknown nemesis {name}: expected one of {', '.join(ALL_NAMES)} or none"
            )
    return list(dict.fromkeys(names))


def make_nemeses(
    names: list[str], capabilities: Capabilities
) -> tuple[list[Nemesis], dict[str, str]]:
    """Return the nemeses that can run on this machine, and the reason for each one skipped."""
    usable: list[Nemesis] = []
    skipped: dict[str, str] = {}
    for name in names:
        nemesis = NEMESES[name]()
        reason = nemesis.unavailable(capabilities)
        if reason:
            skipped[name] = f"not available here: {reason}"
        else:
            usable.append(nemesis)
    return usable, skipped
