"""The cluster health checks, which evaluate the status that the servers report. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from cli.cluster.roles import Roles, read_roles
from cli.output import duration
from cli.shell_quoting import command_line
from dledger.codes import DEAD_LETTER_PREFIX
from dledger.findings import WARNING_SHARE, Finding, Kind, Level, unknown
from dledger.tls.expiry import WARNING_DAYS

if TYPE_CHECKING:
    from dledger.remoting.bodies.backlogs import PendingLoss, RetentionRisks

ENTRIES_BEHIND_MAX = 10_000
STANDBY_LAG_MAX_S = 30
CLOCK_APART_MAX_MS = 500
FREE_INODES_MIN = 100
DISK_USED_MAX = 0.85
_AVAILABILITY: Final = frozenset(
    {Kind.NAMESERVER, Kind.BROKERS, Kind.QUORUM, Kind.LEADER, Kind.DISK, Kind.TASKS}
)


class Check(NamedTuple):
    """A health check's documentation: when it reports a problem and when a warning."""

    problem: str
    warning: str = ""


_NEAR: Final = f"{WARNING_SHARE:.0%} of the limit is used"

CHECKS: Final[Mapping[str, Check]] = {
    Kind.NAMESERVER: Check("a nameserver does not respond"),
    Kind.BROKERS: Check("no nameserver knows a broker"),
    Kind.QUORUM: Check(
        (
            "no majority responds; a replica is unreachable or does not follow the "
            "leader, and one more failure would lose the majority; no replica is "
            "registered"
        ),
        (
            "a replica is unreachable or does not follow the leader, but the group can "
            "survive another failure; the group has only two replicas"
        ),
    ),
    Kind.LEADER: Check(
        "a broker group has no leader, so writes fail",
        ("your user lacks permission to check a replica"),
    ),
    Kind.ROUTE: Check(
        "a nameserver reports the wrong leader",
        "a nameserver does not know a follower, or is not yet in the leader's settings",
    ),
    Kind.LAG: Check("", f"a replica is more than {ENTRIES_BEHIND_MAX:,} entries behind"),
    Kind.SWITCH: Check("", "a switch is in progress, or has reached only some broker groups"),
    Kind.LOST_SITE: Check("", "only a forced switch can replace the voters that do not respond"),
    Kind.LOST_MESSAGES: Check("", "messages that a forced switch lost wait in a replica's export"),
    Kind.DELETION_PAUSED: Check("", "consumed messages stay until an upgrade from 0.2 is complete"),
    Kind.STANDBY: Check(
        "a former leader has missed a forced switch",
        (
            f"a standby is disconnected, or more than {STANDBY_LAG_MAX_S} s behind; another "
            "replica has missed a forced switch"
        ),
    ),
    Kind.SITES: Check("", "the cluster would not survive the loss of a site"),
    Kind.DISK: Check(
        "a disk is full, so writes are refused",
        f"a disk is more than {DISK_USED_MAX:.0%} full, or recently caused early deletions",
    ),
    Kind.TASKS: Check("a background task of a replica, such as retention, keeps failing"),
    Kind.CLOCKS: Check("", f"replica clocks differ by more than {CLOCK_APART_MAX_MS} ms"),
    Kind.VERSIONS: Check("", "replicas or nameservers run different versions"),
    Kind.LEVEL: Check(""),  # only reports whether an upgrade is complete
    Kind.CERTIFICATES: Check(
        "a server's certificate has expired",
        f"the certificate or CA of a replica or nameserver expires within {WARNING_DAYS} days",
    ),
    Kind.SETTINGS: Check("replicas of a broker group differ in a setting that must match"),
    Kind.AGREEMENT: Check(
        "broker groups differ in users or access control; nameservers differ in order topics",
        (
            "broker groups differ in a setting, a topic's attributes or a consumer group; a "
            "broker group is being retired or could not be compared"
        ),
    ),
    Kind.SUBSCRIPTIONS: Check("members of a consumer group have different subscriptions"),
    Kind.RETENTION: Check(
        "unconsumed messages are in the last quarter of their retention",
        "unconsumed messages are past half of their retention, or were deleted in the last day",
    ),
    Kind.KEPT_DISK: Check("messages that must stay have used up their share of the disk", _NEAR),
    Kind.BACKLOG: Check("a topic's backlog is at its limit", _NEAR),
    Kind.DEDUP_IDS: Check("new deduplication ids are refused, in one topic or in all", _NEAR),
    Kind.DEDUP_LOOKUP: Check(
        "another broker group that may have a topic's ids does not respond",
        "the leader is loading its index of ids",
    ),
    Kind.DELAYED: Check("delayed messages are refused, in one topic or in all", _NEAR),
    Kind.LITE_TOPICS: Check("a parent topic takes no new lite topics", _NEAR),
    Kind.TOPICS: Check("no topic can be created", _NEAR),
    Kind.GROUPS: Check("no consumer group can be created", _NEAR),
    Kind.TEAM_QUOTA: Check(
        "a team has reached its quota of bytes, delayed messages or ids",
        f"it has reached another quota; {_NEAR}",
    ),
    Kind.RATE_QUOTA: Check("", "the rate quota of a topic slows its producers down"),
    Kind.READ_ONLY: Check("", "a topic is read-only"),
    Kind.FENCED: Check("a forgotten broker group runs again", "a retired broker group still runs"),
    Kind.OVERLOAD: Check(
        "too many writes wait for replication, so further ones are refused", _NEAR
    ),
    Kind.CLIENTS: Check("a server refuses further connections, members or requests", _NEAR),
    Kind.SENDS: Check("", "a leader did not report its limits"),
    Kind.CONSUMER_LAG: Check(
        "",
        "a consumer group is stuck, or has left a message unconsumed for over a minute; a known "
        "cause has [its own kind](stuck-consumers.md)",
    ),
    Kind.DEAD_LETTER: Check("", "a consumer group has dead letters that were not replayed"),
    Kind.OVERDUE: Check("", "a delayed message has been due for over a minute"),
    Kind.TRANSACTION: Check("", "a transaction has been open for over a minute"),
    Kind.ABANDONED: Check("", "the message of an abandoned transaction is still stored"),
    Kind.RIGHTS: Check("", "your user lacks permission to check a nameserver or a replica"),
}


@dataclass(frozen=True, kw_only=True)
class Observation:
    """The result of querying one server.

    Attributes:
        group: The name of the broker group, or "" for a nameserver.
        address: The address that was queried.
        table: The replica's runtime information, or None if the request failed.
        denial: The auth error, if the replica denied the request.
        refusal: The reason, if the replica refused the connection.
        is_expired: Whether the reason for the denial is a certificate's period of validity.
        sampled_ms: The local wall clock time halfway between request and response.
        round_trip_ms: The request's duration, which limits the accuracy of clock comparisons.
        settings: The settings that must match across the broker group, as strings.
        nameservers: The nameservers in the replica's settings.
        known_as: The replica's id according to its peers.
        site: Its site according to itself or its peers, or "".
    """

    group: str
    address: str
    table: Mapping[str, str] | None
    denial: str = ""
    refusal: str = ""
    is_expired: bool = False
    sampled_ms: float = 0.0
    round_trip_ms: float = 0.0
    settings: Mapping[str, str] = field(default_factory=dict)
    nameservers: Collection[str] = ()
    known_as: str = ""
    site: str = ""

    @cached_property
    def roles(self) -> Roles:
        """The roles in its broker group, as far as the replica knows them."""
        return read_roles(self.table or {})

    @property
    def rank(self) -> tuple[int, int]:
        """The key by which the current leader outranks a former one."""
        return self.roles.switched_ms, self.number("raftTerm")

    @property
    def name(self) -> str:
        """The replica's id, or its address if the id is unknown."""
        return (self.table or {}).get("replicaId") or self.known_as or self.address

    def number(self, key: str) -> int:
        """Return an integer from `table`, or 0 if it is missing or malformed."""
        try:
            return int((self.table or {}).get(key) or 0)
        except ValueError:
            return 0

    @property
    def is_responding(self) -> bool:
        """Whether the replica responded, even if with an error."""
        return self.table is not None or bool(self.denial or self.refusal)

    @property
    def serves(self) -> bool:
        """Whether the replica is the leader and accepts writes."""
        return (self.table or {}).get("raftServing") == "true"


Routes = Mapping[str, Mapping[int, str]]  # addresses by broker name and id
Members = Mapping[str, Mapping[str, str]]  # expressions by client id and topic


def diagnose(
    nameservers: Mapping[str, Routes | None],
    replicas: Sequence[Observation],
    differences: Mapping[str, Members],
    remembered: Collection[str] = (),
    subscription_errors: Sequence[str] = (),
    *,
    auth_errors: Mapping[str, str] | None = None,
    refusals: Mapping[str, str] | None = None,
    others: Sequence[Observation] = (),
) -> list[Finding]:
    """Run all checks and return their findings. A check passes only if it covers all its servers.

    Args:
        nameservers: Each nameserver's routes, or None if it is unreachable or denied the request.
        replicas: The status of every known replica.
        differences: Consumer groups whose members have different subscriptions.
        remembered: Broker groups that have registered in the past.
        subscription_errors: Errors that prevented checking some consumer groups.
        auth_errors: Authentication and authorization errors, by nameserver address.
        refusals: The reasons of the nameservers that refused the connection, by address.
        others: The versions and certificates of the nameservers.
    """
    findings = [*_nameservers(nameservers, auth_errors or {}, refusals or {})]
    brokers = list(replicas)
    for group in sorted(set(remembered) - {each.group for each in replicas}):
        brokers.append(Observation(group=group, address=f"the replicas of {group}", table=None))
        subscription_errors = [*subscription_errors, f"no leader of {group} was found"]
        text = f"{group}: none of its replicas is registered; if it was shut down for good: "
        text += command_line("broker-group forget", group)
        findings.append(Finding(kind=Kind.QUORUM, level=Level.PROBLEM, text=text))
    for group in sorted({each.group for each in replicas}):
        members = [each for each in replicas if each.group == group]
        findings += [*_quorum(group, members), *_client_limits(group, members)]
        if not any(each.serves for each in members):
            subscription_errors = [*subscription_errors, f"no leader of {group} was found"]
        if all(each.table is None for each in members):
            continue
        findings += [*_lag(group, members), *_disks(group, members), *_tasks(group, members)]
        findings += [*_routes(group, members, nameservers), *_level(group, members)]
        findings += _settings(group, members)
    findings += [*_clocks(brokers), *_versions([*brokers, *others])]
    findings += _certificates([*brokers, *others])
    findings += _subscriptions(differences, subscription_errors, is_checked=bool(replicas))
    if not replicas and any(routes is not None for routes in nameservers.values()):
        text = "no nameserver knows a broker"
        findings.append(Finding(kind=Kind.BROKERS, level=Level.PROBLEM, text=text))
    return findings


def best_informed(members: Sequence[Observation]) -> Observation:
    """Return a broker group's leader, or else the replica with the newest view of the group."""
    return max(
        members,
        key=lambda it: (it.roles.switched_ms, it.serves, it.rank, it.number("commitIndex")),
    )


def _leader(members: Sequence[Observation]) -> Observation | None:
    informed = best_informed(members)
    return informed if informed.serves else None


def _without_standbys(members: Sequence[Observation]) -> list[Observation]:
    standbys = best_informed(members).roles.standbys
    return [each for each in members if each.name not in standbys]


def prevents_restart(finding: Finding) -> bool:
    """Return whether a finding makes it unsafe to stop one more host.

    Other problems must not prevent a rolling restart, which causes some and is the remedy of
    others: settings differ until it ends, and it puts higher limits into effect.
    """
    if finding.is_unknown:
        return finding.kind == Kind.LEADER
    return finding.level is Level.PROBLEM and finding.kind in _AVAILABILITY


def majority_risks(replicas: Sequence[Observation]) -> Iterator[str]:
    """Yield why each broker group might stop committing without one of its voters.

    A single voter is exempt, because no restart of it can avoid downtime.
    """
    for group in sorted({each.group for each in replicas}):
        members = [each for each in replicas if each.group == group]
        leader, members = _leader(members), _without_standbys(members)
        if leader is None:
            yield f"{group}: no replica is known to serve as leader"
            continue
        learners = _learners(leader)
        voters = [e for e in members if e.address not in learners and not _is_removed(e, leader)]
        oldest = leader.number("commitIndex") - ENTRIES_BEHIND_MAX
        current = sum(
            each.number("commitIndex") >= oldest and not _is_detached(each, leader)
            for each in voters
            if each.table is not None
        )
        needed = len(voters) // 2 + 1
        if len(voters) > 1 and current <= needed:
            yield (
                f"{group}: a majority needs {needed} of its {len(voters)} voters, and only "
                f"{current} are known to be up to date"
            )


def _nameservers(
    nameservers: Mapping[str, Routes | None],
    auth_errors: Mapping[str, str],
    refusals: Mapping[str, str],
) -> Iterable[Finding]:
    for address, routes in nameservers.items():
        if address in auth_errors:
            text = f"{address} denied access: {auth_errors[address]}"
            yield unknown(Kind.RIGHTS, text)
        elif address in refusals:
            text = f"nameserver {address} refuses new connections: {refusals[address]}"
            yield Finding(kind=Kind.CLIENTS, level=Level.PROBLEM, text=text)
        elif routes is None:
            text = f"{address} does not answer"
            yield Finding(kind=Kind.NAMESERVER, level=Level.PROBLEM, text=text)
        else:
            text = f"{address} answers; broker groups: {', '.join(sorted(routes)) or 'none'}"
            yield Finding(kind=Kind.NAMESERVER, level=Level.GOOD, text=text)


def _quorum(group: str, members: Sequence[Observation]) -> Iterable[Finding]:
    leader, members = _leader(members), _without_standbys(members)
    silent = [each.name for each in members if not each.is_responding]
    learners = _learners(leader)
    members = [each for each in members if not _is_removed(each, leader)]
    voters = [each for each in members if each.address not in learners]
    detached = [each.name for each in voters if _is_detached(each, leader)]
    answering = sum(each.is_responding for each in voters)
    available = answering - len(detached)
    needed = len(voters) // 2 + 1
    text = f"{group}: {answering} of {len(voters)} replicas answer"
    if len(voters) < len(members):
        text += f", {len(members) - len(voters)} more are catching up and do not count yet"
    if silent:
        text += f", silent: {', '.join(silent)}"
    if detached and leader is not None:
        text += f", not following {leader.name}: {', '.join(detached)}"
    if available < needed:
        level = Level.PROBLEM
    elif available == len(voters):
        level = Level.WARNING if silent or len(voters) == 2 else Level.GOOD
        text += "; it stops when one of them is lost: add a third" if len(voters) == 2 else ""
    else:
        # Without a spare voter, the next failure loses the quorum.
        level = Level.PROBLEM if available == needed else Level.WARNING
    yield Finding(kind=Kind.QUORUM, level=level, text=text)
    refused = [each for each in members if each.denial]
    for each in refused:
        text = f"{group}: {each.name} was not checked: {each.denial}"
        yield unknown(Kind.RIGHTS, text)
    if leader is None and any(each.denial or each.refusal for each in members):
        text = f"{group}: the leader is unknown, since not all replicas could be checked"
        yield unknown(Kind.LEADER, text)
    elif leader is None:
        text = f"{group}: no replica serves as leader; writes fail"
        yield Finding(kind=Kind.LEADER, level=Level.PROBLEM, text=text)
    else:
        text = f"{group}: {leader.name} leads in term {leader.number('raftTerm')}"
        yield Finding(kind=Kind.LEADER, level=Level.GOOD, text=text)


def _is_removed(replica: Observation, leader: Observation | None) -> bool:
    """Return whether a replica responds although the leader does not list it as a member."""
    table = {} if leader is None else leader.table or {}
    if replica.table is None or "raftVoters" not in table:
        return False
    return replica.name not in f"{table['raftVoters']};{table.get('raftLearners', '')}".split(";")


def _is_detached(replica: Observation, leader: Observation | None) -> bool:
    """Return whether a replica responds to clients but does not follow the leader."""
    return leader is not None and (replica.table or {}).get("raftLeader") not in (None, leader.name)


def _learners(leader: Observation | None) -> set[str]:
    """Return the addresses of the non-voting members, according to the leader."""
    table = {} if leader is None else leader.table or {}
    names = set(table.get("raftLearners", "").split(";")) - {""}
    entries = (part.partition("=") for part in table.get("raftMembers", "").split(";"))
    return {address for name, _, address in entries if name in names}


def _lag(group: str, members: Sequence[Observation]) -> Iterable[Finding]:
    members = _without_standbys(members)
    answering = [each for each in members if "appliedIndex" in (each.table or {})]
    if not answering:
        return
    newest = max((each.number("commitIndex") for each in answering), default=0)
    behind = {each.name: newest - each.number("appliedIndex") for each in answering}
    late = {name: count for name, count in behind.items() if count > ENTRIES_BEHIND_MAX}
    if late:
        text = f"{group}: " + ", ".join(f"{name} is {n} entries behind" for name, n in late.items())
    else:
        text = f"{group}: replicas are at most {max(behind.values())} entries behind"
    yield _covering(Kind.LAG, Level.WARNING if late else Level.GOOD, text, members, answering)


def _disks(group: str, members: Sequence[Observation]) -> Iterable[Finding]:
    known = [each for each in members if "commitLogDiskRatio" in (each.table or {})]
    fullest = 0.0
    level, text = Level.GOOD, ""
    for each in members:
        table = each.table or {}
        used = _ratio(table.get("commitLogDiskRatio"))
        fullest = max(fullest, used)
        if table.get("diskFull") == "true":
            names = table.get("diskFullAt", "").replace(";", " and ") or each.name
            leaders = (member.table or {} for member in members if member.serves)
            is_writable = any(leader.get("diskFull") != "true" for leader in leaders)
            effect = "the other replicas still accept writes" if is_writable else "writes fail"
            level, text = Level.PROBLEM, f"{group}: the disk of {names} is full; {effect}"
            break
        if used > DISK_USED_MAX:
            level = Level.WARNING
            text = f"{group}: the disk of {each.name} is {used:.0%} full"
    for each in members:
        inodes = (each.table or {}).get("diskFreeInodes", "")
        if inodes.isdecimal() and int(inodes) < FREE_INODES_MIN:
            level = Level.PROBLEM
            text = f"{text}; " if text else f"{group}: "
            text += f"the disk of {each.name} has {inodes} free inodes, and the log cannot "
            text += "grow without them; delete other programs' files"
            break
    if names := " and ".join(
        m.name for m in members if (m.table or {}).get("diskOverQuota") == "true"
    ):
        level = Level.PROBLEM
        text = f"{text}; " if text else f"{group}: "
        text += f"a disk quota keeps the log of {names} from growing; raise the quota"
    if any((each.table or {}).get("deletedEarlyLastHour") == "true" for each in members):
        level = Level.WARNING if level is Level.GOOD else level
        text = f"{text}; " if text else f"{group}: "
        text += "messages were deleted early for lack of space in the last hour; "
        text += "if broker groups share a disk, limit each with store.retention_bytes"
    if text or known:
        text = text or f"{group}: no disk is more than {fullest:.1%} full"
        yield _covering(Kind.DISK, level, text, members, known)


def _tasks(group: str, members: Sequence[Observation]) -> Iterable[Finding]:
    known = [each for each in members if "failingTasks" in (each.table or {})]
    failures = [
        f"{group}: the task {task} of {each.name} keeps failing: {table.get(f'failingTask.{task}')}"
        for each in known
        if (table := each.table)
        for task in filter(None, table["failingTasks"].split(";"))
    ]
    for text in failures:
        yield Finding(kind=Kind.TASKS, level=Level.PROBLEM, text=text)
    if known and not failures:
        text = f"{group}: no background task keeps failing"
        yield _covering(Kind.TASKS, Level.GOOD, text, members, known)


def _client_limits(group: str, members: Sequence[Observation]) -> Iterable[Finding]:
    for each in members:
        if each.refusal:
            text = f"{group}: {each.name} refuses new connections: {each.refusal}"
            yield Finding(kind=Kind.CLIENTS, level=Level.PROBLEM, text=text)
        try:
            reported = (each.table or {}).get("clientLimits", "[]")
            findings = msgspec.json.decode(reported, type=list[Finding])
        except msgspec.DecodeError as error:
            findings = [unknown(Kind.CLIENTS, f"sent an invalid report of its clients: {error}")]
        for finding in findings:
            yield msgspec.structs.replace(finding, text=f"{group}: {each.name} has {finding.text}")


def _covering(
    kind: Kind,
    level: Level,
    text: str,
    servers: Sequence[Observation],
    known: Sequence[Observation],
) -> Finding:
    """Return a statement about `servers`. It cannot pass if only some of them are `known`."""
    if names := [each.name for each in servers if each not in known]:
        text += f"; unknown for {', '.join(names)}"
        if level is Level.GOOD:
            return unknown(kind, text)
    return Finding(kind=kind, level=level, text=text)


def _routes(
    group: str, members: Sequence[Observation], nameservers: Mapping[str, Routes | None]
) -> Iterable[Finding]:
    leader, members = _leader(members), _without_standbys(members)  # standbys do not register
    if leader is None:
        return
    # Without a common address, the leader may only have other names for the same nameservers.
    is_comparable = any(address in nameservers for address in leader.nameservers)
    for address, routes in nameservers.items():
        if routes is None:
            continue
        known = routes.get(group, {})
        missing = [e.name for e in members if e.table and e.address not in known.values()]
        if 0 not in known and is_comparable and address not in leader.nameservers:
            text = f"{group}: {address} is not in the settings of the leader {leader.name}; "
            text += "restart the replicas with this nameserver before clients use it"
            yield Finding(kind=Kind.ROUTE, level=Level.WARNING, text=text)
        elif known.get(0) != leader.address:
            text = f"{group}: {address} names {known.get(0) or 'nobody'} as the leader, "
            text += f"it is {leader.address}"
            yield Finding(kind=Kind.ROUTE, level=Level.PROBLEM, text=text)
        elif missing:
            text = f"{group}: {address} does not know {', '.join(missing)}"
            yield Finding(kind=Kind.ROUTE, level=Level.WARNING, text=text)
        else:
            text = f"{group}: {address} knows the leader and the followers"
            text += "" if all(each.table for each in members) else " that answer"
            yield Finding(kind=Kind.ROUTE, level=Level.GOOD, text=text)


def _clocks(replicas: Sequence[Observation]) -> Iterable[Finding]:
    timed = [each for each in replicas if each.number("wallClockMs")]
    known = {
        each.name: (each.number("wallClockMs") - each.sampled_ms, each.round_trip_ms)
        for each in timed
    }
    if not known:
        return
    first, last = (f(known, key=lambda name: known[name][0]) for f in (min, max))
    apart_ms = known[last][0] - known[first][0]
    uncertainty_ms = (known[last][1] + known[first][1]) / 2
    level = Level.WARNING if apart_ms - uncertainty_ms > CLOCK_APART_MAX_MS else Level.GOOD
    text = f"clocks are {apart_ms:.0f} ms apart (uncertainty {uncertainty_ms:.0f} ms)"
    if level is Level.WARNING:
        text += f": {first} is behind {last}; delayed messages may be late after a fail-over"
    yield _covering(Kind.CLOCKS, level, text, replicas, timed)


def _versions(servers: Sequence[Observation]) -> Iterable[Finding]:
    known = [each for each in servers if (each.table or {}).get("programVersion")]
    versions: dict[str, list[str]] = {}
    for each in known:
        versions.setdefault((each.table or {})["programVersion"], []).append(each.name)
    if len(versions) > 1:
        shown = "; ".join(f"{v}: {', '.join(names)}" for v, names in sorted(versions.items()))
        yield _covering(Kind.VERSIONS, Level.WARNING, f"versions differ: {shown}", servers, known)
    elif versions:
        text = f"the servers that report it run version {next(iter(versions))}"
        if len(known) == len(servers):
            text = f"all replicas run version {next(iter(versions))}, as do the nameservers"
        yield _covering(Kind.VERSIONS, Level.GOOD, text, servers, known)


def _certificates(servers: Sequence[Observation]) -> Iterable[Finding]:
    for each in servers:
        if each.is_expired:
            text = f"{each.name}: {each.denial}"
            yield Finding(kind=Kind.CERTIFICATES, level=Level.PROBLEM, text=text)
    known = [each for each in servers if each.table is not None]
    texts = {each.name: (each.table or {}).get("certificateDaysLeft", "") for each in known}
    left = {name: int(text) for name, text in texts.items() if text.isdecimal()}
    soon = {name: days for name, days in left.items() if days < WARNING_DAYS}
    if soon:
        shown = ", ".join(f"{name}: {days} days" for name, days in sorted(soon.items()))
        text = f"certificates or their CAs expire soon, after which connections fail: {shown}"
        yield _covering(Kind.CERTIFICATES, Level.WARNING, text, servers, known)
    elif left:
        text = f"the servers' certificates are valid for at least {min(left.values())} days"
        yield _covering(Kind.CERTIFICATES, Level.GOOD, text, servers, known)


def _level(group: str, members: Sequence[Observation]) -> Iterable[Finding]:
    """Report the feature level, which shows whether an upgrade is complete."""
    if not any({"groupLevel", "programVersion"} & set(each.table or {}) for each in members):
        return
    reached = max(each.number("groupLevel") for each in members)
    known = max(each.number("programLevel") for each in members)
    text = f"{group}: at feature level {reached}"
    if reached < known:
        text += (
            f" of {known} until all its replicas run the new version (rebuild or remove one that "
            f"is lost); you can still go back to a version with level {reached}"
        )
    yield Finding(kind=Kind.LEVEL, level=Level.GOOD, text=text)


def _settings(group: str, members: Sequence[Observation]) -> Iterable[Finding]:
    """Check that replicas agree on settings that the leader applies to all, like retention."""
    values: dict[str, dict[str, list[str]]] = {}
    for each in members:
        for name, text in each.settings.items():
            values.setdefault(name, {}).setdefault(text, []).append(each.name)
    different = {name: found for name, found in sorted(values.items()) if len(found) > 1}
    for name, found in different.items():
        shown = "; ".join(f"{text} on {', '.join(names)}" for text, names in found.items())
        text = f"{group}: {name} must be the same on all replicas: {shown}"
        yield Finding(kind=Kind.SETTINGS, level=Level.PROBLEM, text=text)
    if values and not different:
        text = f"{group}: the replicas agree on all settings that must match"
        known = [each for each in members if each.settings]
        yield _covering(Kind.SETTINGS, Level.GOOD, text, members, known)


def _subscriptions(
    differences: Mapping[str, Members], subscription_errors: Sequence[str], *, is_checked: bool
) -> Iterable[Finding]:
    for why in subscription_errors:
        text = f"not all consumer groups could be checked: {why}"
        yield unknown(Kind.SUBSCRIPTIONS, text)
    for group, members in sorted(differences.items()):
        shown = "; ".join(
            f"{client}: {', '.join(f'{topic} {text}' for topic, text in sorted(topics.items()))}"
            for client, topics in _kinds(members)
        )
        text = f"members of {group} have different subscriptions: {shown}"
        yield Finding(kind=Kind.SUBSCRIPTIONS, level=Level.PROBLEM, text=text)
    if not differences and not subscription_errors and is_checked:
        text = "in every consumer group, all members have the same subscriptions"
        yield Finding(kind=Kind.SUBSCRIPTIONS, level=Level.GOOD, text=text)


def _kinds(members: Members) -> list[tuple[str, Mapping[str, str]]]:
    """Return one consumer group member for each distinct set of subscriptions."""
    seen: dict[tuple[tuple[str, str], ...], tuple[str, Mapping[str, str]]] = {}
    for client, topics in sorted(members.items()):
        seen.setdefault(tuple(sorted(topics.items())), (client, topics))
    return list(seen.values())


def _ratio(text: str | None) -> float:
    try:
        return float(text or 0)
    except ValueError:
        return 0.0


def retention_findings(risks: RetentionRisks) -> Iterator[Finding]:
    """Yield the findings for the unconsumed messages that retention is about to delete."""
    for loss in risks.losses:
        is_dead_letter = loss.topic.startswith(DEAD_LETTER_PREFIX)
        yield Finding(
            kind=Kind.RETENTION,
            level=_loss_level(loss),
            text=_describe_loss(loss),
            topic=loss.topic,
            group=loss.topic.removeprefix(DEAD_LETTER_PREFIX) if is_dead_letter else loss.group,
        )
    if more := risks.loss_count - len(risks.losses):
        text = f"{more:,} more backlogs are near their retention"
        yield Finding(kind=Kind.RETENTION, level=Level.WARNING, text=text)
    for text in risks.refusals:  # from a broker without GET_FINDINGS
        yield Finding(kind=Kind.BACKLOG, level=Level.PROBLEM, text=text.removeprefix("[BACKLOG] "))
    if not risks.loss_count and not risks.refusals:
        text = "no unconsumed message is near its retention"
        yield Finding(kind=Kind.RETENTION, level=Level.GOOD, text=text)


def _loss_level(loss: PendingLoss) -> Level:
    """Report a problem in the last quarter of the retention."""
    return Level.PROBLEM if 3 * loss.left_ms <= loss.age_ms else Level.WARNING


def _describe_loss(loss: PendingLoss) -> str:
    when = f"in {duration(loss.left_ms / 1000)}" if loss.left_ms else "now"
    if loss.topic.startswith(DEAD_LETTER_PREFIX):
        owner = loss.topic.removeprefix(DEAD_LETTER_PREFIX)
        return (
            f"{loss.count:,} dead letters of {owner} are beyond their limit and will be deleted, "
            f"starting {when}: {command_line('dlq show', owner)}"
        )
    remedy = command_line("topic update", loss.topic, keep_until_consumed=True)
    release = command_line("consumer release", group=loss.group, topic=loss.topic)
    return (
        f"consumer group {loss.group} will lose unconsumed messages of {loss.topic} {when} "
        f"({loss.count:,} are waiting): let it catch up, or run {remedy}; if the group no longer "
        f"needs the topic, run {release}"
    )
