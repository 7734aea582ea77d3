"""The cluster's health, consumer groups, topics and clients, computed from one poll. No I/O."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from cli.diagnosis.causes import State, of_hold, plural
from cli.diagnosis.checks import Observation, best_informed
from cli.web.charts import Sample
from dledger.codes import EXCHANGE_SUFFIX, REPLIES_SUFFIX
from dledger.findings import LONG_MS, REFUSAL_RECENT_MS, Finding, Kind, Level, Verdict, verdict
from dledger.remoting.bodies.backlogs import Hold

if TYPE_CHECKING:
    from cli.cluster.roles import Roles, StandbyLag
    from cli.diagnosis.cluster_status import ClusterStatus
    from dledger.remoting.bodies.backlogs import Backlogs, ClientInfo, GroupBacklog, TopicBacklog

PERCENT: Final = 100
CLUSTER: Final = ("cluster", "")  # its subject in the chart history


class Status(NamedTuple):
    """A state with its label, and a detail for it."""

    state: State
    label: str
    detail: str = ""


@dataclass(frozen=True, kw_only=True)
class GroupRow:
    """A consumer group's figures, summed over all broker groups. See `GroupBacklog`.

    Attributes:
        since_ms: The store time of the oldest unconsumed message, or 0 if there is none.
        refusal: The text of a refusal within the last seconds, or "".
        hold: The most decisive reason for which a broker group withholds messages, if any.
        now_ms: The current time on the broker that reported `since_ms`.
    """

    name: str
    lag: int = 0
    in_flight: int = 0
    retries: int = 0
    dead_letters: int = 0
    deleted: int = 0
    rate: float = 0.0
    lags: Mapping[str, int] = field(default_factory=dict)
    since_ms: int = 0
    topic: str = ""
    members: int = 0
    refusal: str = ""
    hold: Hold | None = None
    is_disabled: bool = False
    is_broadcasting: bool = False
    has_hidden_topics: bool = False
    now_ms: int = 0

    @property
    def age_ms(self) -> int:
        """The age of the oldest unconsumed message."""
        return max(0, self.now_ms - self.since_ms) if self.since_ms else 0

    @property
    def status(self) -> Status:
        """The facts that the brokers know. Only the group's own page asks its consumers."""
        if self.is_broadcasting:
            return Status(State.UNKNOWN, "Broadcasting", "consumers keep their own offsets")
        lost = f"retention deleted {plural(self.deleted, 'message')} unconsumed" * bool(
            self.deleted
        )
        if not self.lag:
            if self.hold is not None and self.hold.kind == Kind.PAUSED:
                return Status(State.WAITING, "Paused", lost)
            if self.retries:
                return Status(State.WAITING, "Retrying", lost)
            if self.has_hidden_topics:
                return Status(State.UNKNOWN, "Unknown", "it has topics that you may not see")
            if self.deleted:
                return Status(State.WAITING, "Messages lost", lost)
            return (
                Status(State.PASSED, "Dead letters")
                if self.dead_letters
                else Status(State.DONE, "No lag")
            )
        if self.is_disabled:
            return Status(State.STUCK, "Disabled", lost)
        if self.hold is not None and self.hold.is_stuck:
            return Status(State.STUCK, of_hold(self.hold).cause.value, self.hold.text)
        if self.refusal:
            return Status(State.STUCK, "Refused", self.refusal)
        if not self.members:
            return Status(State.STUCK, "No consumer", lost)
        is_retrying = self.retries >= self.lag - self.in_flight and self.retries > 0
        if self.age_ms > LONG_MS:
            detail = lost or (self.hold.text if self.hold else "")
            return Status(State.STUCK, "Retrying" if is_retrying else "Lagging", detail)
        if is_retrying:
            return Status(State.WAITING, "Retrying", lost)
        return Status(State.MOVING, "Online", lost)


@dataclass(frozen=True, kw_only=True)
class TopicRow:
    """A topic's figures, summed over all broker groups. See `TopicBacklog`.

    Attributes:
        lags: The lag of each consumer group that the user may see.
        age_ms: The age of the oldest message, if no consumer group consumes the topic.
    """

    name: str
    queues: int = 0
    messages: int = 0
    size_bytes: int = 0
    rate: float = 0.0
    lags: Mapping[str, int] = field(default_factory=dict)
    is_internal: bool = False
    is_consumed: bool = False
    is_kept: bool = False
    age_ms: int = 0

    @property
    def lag(self) -> int:
        """The lag of the slowest consumer group."""
        return max(self.lags.values(), default=0)

    @property
    def is_unconsumed(self) -> bool:
        """Whether the topic has messages but no consumer group."""
        if self.name.endswith((EXCHANGE_SUFFIX, REPLIES_SUFFIX)) and not self.is_kept:
            return False  # Celery reads events, commands and replies without storing offsets
        return bool(self.messages) and not (self.is_consumed or self.is_internal)


@dataclass(frozen=True, kw_only=True)
class ReplicaRow:
    """A replica's figures.

    Attributes:
        role: `leader`, `follower`, `standby`, `candidate`, `silent` or `unknown`. Figures that a
            replica did not report are None.
        lag: For a standby, its lag according to the leader.
        disk: Disk usage in percent, or None if it is unknown.
        behind: The number of committed entries that the replica has not applied.
        sends, reads: Messages per second over the last minute.
        latency_ms: Send latency over the last minute.
    """

    name: str
    address: str
    role: str
    site: str = ""
    lag: StandbyLag | None = None
    disk: int | None = None
    behind: int | None = None
    version: str = ""
    started_ms: int = 0
    sends: float | None = None
    reads: float | None = None
    latency_ms: float = 0.0

    @property
    def is_well(self) -> bool:
        """Whether the replica is a leader, a follower or a standby."""
        return self.role in ("leader", "follower", "standby")


@dataclass(frozen=True, kw_only=True)
class Overview:
    """The result of one poll.

    Attributes:
        at_ms: The time of the poll.
        findings: The health check results, most important first.
        groups: The consumer groups, ordered by their oldest unconsumed message.
        topics: The topics by name, or None if a broker is too old to describe them.
        clients: The connected clients; `has_more_clients` if the list was truncated.
        brokers: The replicas of each broker group.
        missing: The error for each broker group whose data is missing.
        denial: The error if the user may see no consumer group or topic.
        failure: The error if no broker group responded.
        timers: The number of pending delayed messages.
        is_closed: Whether the cluster denied access, and therefore requires a login.
    """

    at_ms: int
    findings: Sequence[Finding] = ()
    groups: Sequence[GroupRow] = ()
    topics: Mapping[str, TopicRow] | None = None
    clients: Sequence[ClientInfo] = ()
    has_more_clients: bool = False
    brokers: Mapping[str, Sequence[ReplicaRow]] = field(default_factory=dict)
    missing: Mapping[str, str] = field(default_factory=dict)
    denial: str = ""
    failure: str = ""
    timers: int = 0
    is_closed: bool = False

    def of_level(self, level: Level, *, is_unknown: bool = False) -> list[Finding]:
        """Return the findings of one severity."""
        return [f for f in self.findings if f.level is level and f.is_unknown == is_unknown]

    @property
    def problems(self) -> list[Finding]:
        """The findings about failures or a lack of redundancy."""
        return self.of_level(Level.PROBLEM)

    @property
    def warnings(self) -> list[Finding]:
        """The findings that need attention but are not failures."""
        return self.of_level(Level.WARNING)

    @property
    def unchecked(self) -> list[Finding]:
        """The findings of checks that lacked data."""
        return self.of_level(Level.WARNING, is_unknown=True)

    @property
    def passed(self) -> list[Finding]:
        """The findings of checks that passed."""
        return self.of_level(Level.GOOD)

    @property
    def unconsumed(self) -> list[TopicRow]:
        """The topics with messages but no consumer group: task queues first, then the oldest."""
        found = [topic for topic in (self.topics or {}).values() if topic.is_unconsumed]
        return sorted(found, key=lambda topic: (not topic.is_kept, -topic.age_ms))

    @property
    def status(self) -> Status:
        """The headline. It is green only if every check had data and passed."""
        if self.failure:
            return Status(State.STUCK, "The cluster does not answer", self.failure)
        late = sum(group.status.state is State.STUCK for group in self.groups)
        if self.problems or self.missing:
            return Status(State.STUCK, "The cluster needs attention")
        if late:
            verb = "needs" if late == 1 else "need"
            return Status(State.STUCK, f"{plural(late, 'consumer group')} {verb} attention")
        if unconsumed := len(self.unconsumed):
            verb = "has" if unconsumed == 1 else "have"
            return Status(State.WAITING, f"{plural(unconsumed, 'topic')} {verb} no consumer")
        if any(group.deleted for group in self.groups):
            return Status(State.WAITING, "Retention has deleted unconsumed messages")
        if self.warnings:
            return Status(State.WAITING, f"The cluster has {plural(len(self.warnings), 'warning')}")
        if self.denial or verdict(self.findings) is Verdict.UNKNOWN:
            return Status(State.UNKNOWN, "The cluster's health is partly unknown")
        return Status(State.DONE, "The cluster is healthy")

    @property
    def totals(self) -> Sample:
        """The figures of the whole cluster."""
        replicas = [r for rows in self.brokers.values() for r in rows if r.sends is not None]
        leaders = [(r.sends or 0.0, r.latency_ms) for r in replicas if r.role == "leader"]
        sends = sum(rate for rate, _ in leaders)
        return Sample(
            self.at_ms,
            sends if leaders else math.nan,
            sum(replica.reads or 0.0 for replica in replicas) if leaders else math.nan,
            math.nan if self.failure or self.denial else sum(group.lag for group in self.groups),
            sum(rate * took_ms for rate, took_ms in leaders) / sends if sends else math.nan,
        )

    def samples(self) -> dict[Hashable, Sample]:
        """Return the figures for the charts. There are none while a broker group is missing."""
        if self.missing or self.failure:
            return {}
        found: dict[Hashable, Sample] = {CLUSTER: self.totals}
        for topic in (self.topics or {}).values():
            if not topic.is_internal:
                lag = topic.lag if topic.lags else math.nan
                found["topic", topic.name] = Sample(self.at_ms, produced=topic.rate, lag=lag)
        for group in self.groups:
            lag = math.nan if group.is_broadcasting else group.lag
            found["group", group.name] = Sample(self.at_ms, delivered=group.rate, lag=lag)
        return found


def make_overview(
    at_ms: int,
    examination: ClusterStatus,
    backlogs: Mapping[str, Backlogs],
    missing: Mapping[str, str],
    denial: str = "",
    failure: str = "",
) -> Overview:
    """Build the overview from the cluster's status and the consumer backlogs."""
    brokers: dict[str, list[ReplicaRow]] = {}
    for group in sorted({each.group for each in examination.replicas}):
        members = [each for each in examination.replicas if each.group == group]
        newest = max(each.number("commitIndex") for each in members)
        rows = [_replica(each, newest, best_informed(members).roles) for each in members]
        brokers[group] = sorted(rows, key=lambda row: row.name)
    groups = merged(backlogs)
    # A client connects to every broker group, from a different port each time.
    clients = {
        (c.client_id, c.group, c.is_producer): c for b in backlogs.values() for c in b.clients
    }
    return Overview(
        at_ms=at_ms,
        findings=examination.findings(),
        groups=groups,
        topics=_topics(backlogs, groups),
        clients=[clients[key] for key in sorted(clients)],
        has_more_clients=any(each.has_more_clients for each in backlogs.values()),
        brokers=brokers,
        missing=missing,
        denial=denial,
        failure=failure,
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
        rows, key=lambda r: (-r.age_ms, -r.lag, -r.deleted, -r.dead_letters - r.retries, r.name)
    )


def _group(name: str, timed: Sequence[tuple[int, GroupBacklog]]) -> GroupRow:
    waiting = [(part.oldest_ms, now_ms, part.topic) for now_ms, part in timed if part.oldest_ms]
    since_ms, now_ms, topic = min(waiting, default=(0, timed[0][0], ""))
    parts = [part for _, part in timed]
    lags: Counter[str] = Counter()
    for part in parts:
        lags.update(part.lags)
    refusals = (
        part.refusal.text
        for at_ms, part in timed
        if part.refusal is not None and at_ms - part.refusal.at_ms <= REFUSAL_RECENT_MS
    )
    holds = (part.hold for part in sorted(parts, key=lambda part: part.oldest_ms) if part.hold)
    return GroupRow(
        name=name,
        lag=sum(part.behind for part in parts),
        in_flight=sum(part.in_hand for part in parts),
        retries=sum(part.retries for part in parts),
        dead_letters=sum(part.dead_letters for part in parts),
        deleted=sum(part.deleted for part in parts),
        rate=sum(part.rate for part in parts),
        lags=lags,
        since_ms=since_ms,
        topic=topic,
        members=max(part.members for part in parts),
        refusal=next(refusals, ""),
        hold=max(holds, key=lambda hold: hold.is_stuck, default=None),
        is_disabled=any(part.is_disabled for part in parts),
        is_broadcasting=any(part.is_broadcasting for part in parts),
        has_hidden_topics=any(part.has_hidden_topics for part in parts),
        now_ms=now_ms,
    )


def _topics(
    backlogs: Mapping[str, Backlogs], groups: Sequence[GroupRow]
) -> dict[str, TopicRow] | None:
    parts: dict[str, list[tuple[int, TopicBacklog]]] = {}
    for each in backlogs.values():
        if each.topics is None:
            return None
        for topic in each.topics:
            parts.setdefault(topic.topic, []).append((each.now_ms, topic))
    lags: dict[str, dict[str, int]] = {}
    for group in groups:
        for name, lag in group.lags.items():
            lags.setdefault(name, {})[group.name] = lag
    return {
        name: TopicRow(
            name=name,
            queues=sum(part.queues for _, part in timed),
            messages=sum(part.messages for _, part in timed),
            size_bytes=sum(part.size_bytes for _, part in timed),
            rate=sum(part.rate for _, part in timed),
            lags=lags.get(name, {}),
            is_internal=any(part.is_internal for _, part in timed),
            is_consumed=any(part.is_consumed for _, part in timed),
            is_kept=any(part.is_kept for _, part in timed),
            age_ms=max((now - part.oldest_ms for now, part in timed if part.oldest_ms), default=0),
        )
        for name, timed in sorted(parts.items())
    }


def _replica(seen: Observation, newest: int, roles: Roles) -> ReplicaRow:
    table, lag = seen.table, roles.lags.get(seen.name)
    if table is None:
        role = "unknown" if seen.is_responding else "silent"
        return ReplicaRow(name=seen.name, address=seen.address, role=role, site=seen.site, lag=lag)
    ratio = _number(table.get("commitLogDiskRatio", ""))
    role = table.get("raftRole", "").lower() or "unknown"
    return ReplicaRow(
        name=seen.name,
        address=seen.address,
        role="standby" if role == "follower" and seen.name in roles.standbys else role,
        site=seen.site,
        lag=lag,
        disk=None if ratio is None else round(ratio * PERCENT),
        behind=max(0, newest - seen.number("appliedIndex")) if "appliedIndex" in table else None,
        version=table.get("programVersion", ""),
        started_ms=seen.number("bootTimestamp"),
        sends=_minute_rate(table.get("putTps", "")),
        reads=_minute_rate(table.get("getTransferredTps", "")),
        latency_ms=_number(table.get("putLatencyMillis", "")) or 0.0,
    )


def _minute_rate(rates: str) -> float | None:
    """Return the one-minute rate, the second of the three rates that a replica reports."""
    parts = rates.split()
    return _number(parts[1]) if len(parts) > 1 else None


def _number(text: str) -> float | None:
    try:
        return float(text)
    except ValueError:
        return None
