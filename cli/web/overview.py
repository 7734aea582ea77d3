"""The start page's data, computed from the cluster's status. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from cli.diagnosis.checks import Finding, Level, Observation
from cli.diagnosis.reasons import LONG_MS, State

if TYPE_CHECKING:
    from cli.diagnosis.cluster_status import ClusterStatus
    from dledger.remoting.bodies.backlogs import Backlogs, GroupBacklog

PERCENT: Final = 100


@dataclass(frozen=True, kw_only=True)
class GroupRow:
    """A consumer group's figures, summed over all broker groups.

    Attributes:
        name: The consumer group's name.
        behind, in_hand: The number of unconsumed messages, and how many of them are unacked.
        retries, dead_letters: The number of messages awaiting redelivery, and of dead letters.
        since_ms: The store time of the oldest unconsumed message, or 0 if there is none.
        topic: The topic of that message.
        members: The number of online consumers.
        now_ms: The current time on the broker that reported `since_ms`.
    """

    name: str
    behind: int = 0
    in_hand: int = 0
    retries: int = 0
    dead_letters: int = 0
    since_ms: int = 0
    topic: str = ""
    members: int = 0
    now_ms: int = 0

    @property
    def age_ms(self) -> int:
        """The age of the oldest unconsumed message."""
        return max(0, self.now_ms - self.since_ms) if self.since_ms else 0

    @property
    def state(self) -> State:
        """The consumption state, estimated from this row without querying the consumers."""
        if not self.since_ms:
            return State.WAITING if self.dead_letters or self.retries else State.DONE
        if not self.members or self.age_ms > LONG_MS:
            return State.STUCK
        return State.MOVING

    @property
    def cause(self) -> str:
        """A short explanation of `state`."""
        if not self.since_ms:
            failed = f"{self.retries:,} failed, due again" if self.retries else ""
            letters = f"{self.dead_letters:,} dead letter{'s' if self.dead_letters > 1 else ''}"
            return (
                ", ".join(filter(None, (failed, letters * bool(self.dead_letters)))) or "keeps up"
            )
        if not self.members:
            return "no member is online"
        return "members work on it" if self.in_hand else "no member has taken it"


@dataclass(frozen=True, kw_only=True)
class ReplicaRow:
    """A replica's figures.

    Attributes:
        role: `leader`, `follower`, `candidate`, `silent` or `refused`.
        disk: Disk usage in percent, or None if it is unknown.
        behind: The number of committed entries that the replica has not applied.
        sends, reads: Messages per second over the last minute.
        latency_ms: Send latency over the last minute.
    """

    name: str
    address: str
    role: str
    disk: int | None = None
    behind: int = 0
    version: str = ""
    started_ms: int = 0
    sends: float = 0.0
    reads: float = 0.0
    latency_ms: float = 0.0

    @property
    def is_well(self) -> bool:
        """Whether the replica is a leader or a follower."""
        return self.role in ("leader", "follower")


@dataclass(frozen=True, kw_only=True)
class Overview:
    """The data shown on the start page.

    Attributes:
        at_ms: The time of the poll.
        findings: The health check results, most severe first.
        groups: The consumer groups, ordered by their oldest unconsumed message.
        brokers: The replicas of each broker group.
        missing: The error for each broker group whose data is missing from `groups`.
        denial: The error if no consumer group data could be fetched.
        timers: The number of pending delayed messages.
        is_closed: Whether the cluster denied access, and therefore requires a login.
    """

    at_ms: int
    findings: Sequence[Finding] = ()
    groups: Sequence[GroupRow] = ()
    brokers: Mapping[str, Sequence[ReplicaRow]] = field(default_factory=dict)
    missing: Mapping[str, str] = field(default_factory=dict)
    denial: str = ""
    timers: int = 0
    is_closed: bool = False

    def of_level(self, level: Level) -> list[Finding]:
        """Return the findings of one severity."""
        return [finding for finding in self.findings if finding.level is level]

    @property
    def problems(self) -> list[Finding]:
        """The findings about failures or a lack of redundancy."""
        return self.of_level(Level.PROBLEM)

    @property
    def warnings(self) -> list[Finding]:
        """The findings that need attention but are not failures."""
        return self.of_level(Level.WARNING)

    @property
    def late(self) -> list[GroupRow]:
        """The consumer groups that are stuck."""
        return [group for group in self.groups if group.state is State.STUCK]


def make_overview(
    at_ms: int,
    examination: ClusterStatus,
    backlogs: Mapping[str, Backlogs],
    missing: Mapping[str, str],
    denial: str = "",
) -> Overview:
    """Build the overview from the cluster's status and the consumer backlogs."""
    findings = examination.findings() if examination.has_routes else []
    brokers: dict[str, list[ReplicaRow]] = {}
    for group in sorted({each.group for each in examination.replicas}):
        members = [each for each in examination.replicas if each.group == group]
        newest = max(each.number("commitIndex") for each in members)
        rows = [_replica(each, newest) for each in members]
        brokers[group] = sorted(rows, key=lambda row: row.name)
    return Overview(
        at_ms=at_ms,
        findings=sorted(findings, key=lambda finding: -finding.level),
        groups=merged(backlogs),
        brokers=brokers,
        missing=missing,
        denial=denial,
        timers=sum(each.timers for each in backlogs.values()),
        is_closed=bool(examination.denial),
    )


def merged(backlogs: Mapping[str, Backlogs]) -> list[GroupRow]:
    """Merge backlogs across broker groups into one row per consumer group, most delayed first."""
    parts: dict[str, list[tuple[int, GroupBacklog]]] = {}
    for each in backlogs.values():
        for group in each.groups:
            parts.setdefault(group.group, []).append((each.now_ms, group))
    rows = [_group(name, found) for name, found in parts.items()]
    return sorted(
        rows, key=lambda row: (-row.age_ms, -row.behind, -row.dead_letters - row.retries, row.name)
    )


def _group(name: str, parts: Sequence[tuple[int, GroupBacklog]]) -> GroupRow:
    waiting = [(part.oldest_ms, now_ms, part.topic) for now_ms, part in parts if part.oldest_ms]
    since_ms, now_ms, topic = min(waiting, default=(0, parts[0][0], ""))
    return GroupRow(
        name=name,
        behind=sum(part.behind for _, part in parts),
        in_hand=sum(part.in_hand for _, part in parts),
        retries=sum(part.retries for _, part in parts),
        dead_letters=sum(part.dead_letters for _, part in parts),
        since_ms=since_ms,
        topic=topic,
        members=max(part.members for _, part in parts),
        now_ms=now_ms,
    )


def _replica(seen: Observation, newest: int) -> ReplicaRow:
    table = seen.table
    if table is None:
        role = "refused" if seen.denial else "silent"
        return ReplicaRow(name=seen.name, address=seen.address, role=role)
    return ReplicaRow(
        name=seen.name,
        address=seen.address,
        role=table.get("raftRole", "").lower() or "unknown",
        disk=round(_number(table.get("commitLogDiskRatio", "0")) * PERCENT),
        behind=max(0, newest - seen.number("appliedIndex")),
        version=table.get("programVersion", ""),
        started_ms=seen.number("bootTimestamp"),
        sends=_minute_rate(table.get("putTps", "")),
        reads=_minute_rate(table.get("getTransferredTps", "")),
        latency_ms=_number(table.get("putLatencyMillis", "0")),
    )


def _minute_rate(rates: str) -> float:
    """Return the one-minute rate, the second of the three rates that a replica reports."""
    parts = rates.split()
    return _number(parts[1]) if len(parts) > 1 else 0.0


def _number(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        return 0.0
