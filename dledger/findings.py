"""The kinds of findings, which the brokers, the command line and the console share. No I/O.

A *finding* describes the current state of a cluster. Its *kind* has a remedy and a manual page.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from enum import IntEnum, StrEnum
from typing import Final, NamedTuple
from urllib.parse import urlencode

import msgspec

WARNING_SHARE: Final = 0.7  # of a limit; its largest holder may be refused from 0.8

# A message that waits or is processed for longer than this needs attention.
LONG_MS: Final = 60_000
REFUSAL_RECENT_MS: Final = 10_000  # a refused consumer tries again within this time


class Level(IntEnum):
    """The severity of a finding."""

    GOOD = 0
    WARNING = 1  # works, but needs attention
    PROBLEM = 2  # broken, or would not survive one more failure


class Verdict(StrEnum):
    """The summary of all findings."""

    HEALTHY = "healthy"
    UNKNOWN = "unknown"
    NOT_HEALTHY = "not healthy"


class Kind(StrEnum):
    """The kinds of findings. A cause is listed before its possible effects."""

    # Servers
    BROKERS = "brokers"
    LEADER = "leader"
    QUORUM = "quorum"
    NAMESERVER = "nameserver"
    ROUTE = "route"
    # Sends
    FENCED = "fenced"
    KEPT_DISK = "kept-disk"
    DISK = "disk"
    DEDUP_IDS = "dedup-ids"
    DELAYED = "delayed"
    TOPICS = "topics"
    GROUPS = "groups"
    OVERLOAD = "overload"
    CLIENTS = "clients"
    TEAM_QUOTA = "team-quota"
    BACKLOG = "backlog"
    LITE_TOPICS = "lite-topics"
    DEDUP_LOOKUP = "dedup-lookup"
    RATE_QUOTA = "rate-quota"
    READ_ONLY = "read-only"
    SENDS = "sends"
    # Deliveries
    RETENTION = "retention"
    SUBSCRIPTIONS = "subscriptions"
    REPAIR = "repair"
    NO_GROUP = "no-group"
    DISABLED = "disabled"
    UNREADABLE = "unreadable"
    CRASH_LOOP = "crash-loop"
    OUTPUTS = "outputs"
    ROUTING = "routing"
    COPIES = "copies"
    IN_FLIGHT_LIMIT = "in-flight-limit"
    NO_CONSUMER = "no-consumer"
    PAUSED = "paused"
    REFUSED = "refused"
    DELIVERY_QUOTA = "delivery-quota"
    FAILING = "failing"
    DEAD_LETTER = "dead-letter"
    IN_FLIGHT = "in-flight"
    ORDER = "order"
    PRIORITY = "priority"
    REDELIVERIES = "redeliveries"
    QUEUE_LOCK = "queue-lock"
    RESET = "reset"
    NOT_DUE = "not-due"
    OVERDUE = "overdue"
    TRANSACTION = "transaction"
    ABANDONED = "abandoned"
    CONSUMER_LAG = "consumer-lag"
    # Maintenance
    TASKS = "tasks"
    LAG = "lag"
    SWITCH = "switch"
    LOST_SITE = "lost-site"
    LOST_MESSAGES = "lost-messages"
    DOUBTED_OFFSETS = "doubted-offsets"
    DELETION_PAUSED = "deletion-paused"
    STANDBY = "standby"
    SITES = "sites"
    SETTINGS = "settings"
    AGREEMENT = "agreement"
    CATALOG = "catalog"
    CERTIFICATES = "certificates"
    CLOCKS = "clocks"
    VERSIONS = "versions"
    LEVEL = "level"
    RIGHTS = "rights"


class Advice(NamedTuple):
    """What to do about a kind of finding.

    Attributes:
        page: The page of the manual, relative to `docs/`, with an optional anchor.
        remedy: An instruction that fits every finding of the kind.
    """

    page: str
    remedy: str


_RUNBOOKS: Final = "operations/runbooks.md"
_CONSUMERS: Final = "operations/stuck-consumers.md"

CATALOG: Final[Mapping[str, Advice]] = {
    Kind.BROKERS: Advice(
        f"{_RUNBOOKS}#a-nameserver-is-unreachable",
        "start the replicas, and check that they can reach the nameservers",
    ),
    Kind.LEADER: Advice(
        f"{_RUNBOOKS}#a-broker-group-has-no-leader",
        "start a majority of the replicas, and check that they can reach each other",
    ),
    Kind.QUORUM: Advice(
        f"{_RUNBOOKS}#a-replica-is-down-or-behind", "start, reconnect or add the missing replicas"
    ),
    Kind.NAMESERVER: Advice(
        f"{_RUNBOOKS}#a-nameserver-is-unreachable",
        "start the nameserver, or repair the network path to it",
    ),
    Kind.ROUTE: Advice(
        f"{_RUNBOOKS}#a-nameserver-is-unreachable",
        "check that every replica can reach this nameserver",
    ),
    Kind.FENCED: Advice(
        "operations/broker-groups.md#retire-a-broker-group",
        "finish with `dledger broker-group retire` and stop it, or put it into service with "
        "`dledger broker-group add`",
    ),
    Kind.KEPT_DISK: Advice(
        f"{_RUNBOOKS}#unconsumed-messages-fill-the-disk",
        "let the consumer group catch up, or run `dledger consumer release` if it no longer reads "
        "the topic; otherwise remove delayed messages or dead letters, or enlarge the disk",
    ),
    Kind.DISK: Advice(
        f"{_RUNBOOKS}#a-disk-is-full",
        "enlarge the disk, delete unrelated files, or shorten the retention",
    ),
    Kind.DEDUP_IDS: Advice(
        f"{_RUNBOOKS}#deduplication-ids-reach-their-limit",
        "raise the limit, and let new ids expire sooner with `dledger topic update --dedup-window`",
    ),
    Kind.DELAYED: Advice(
        f"{_RUNBOOKS}#delayed-messages-reach-their-limit",
        "cancel delayed messages that are no longer needed, or raise the limit",
    ),
    Kind.TOPICS: Advice(
        f"{_RUNBOOKS}#topics-or-consumer-groups-reach-their-limit",
        "remove unused topics with `dledger topic delete`, or raise the limit",
    ),
    Kind.GROUPS: Advice(
        f"{_RUNBOOKS}#topics-or-consumer-groups-reach-their-limit",
        "remove unused consumer groups with `dledger consumer delete`, or raise the limit",
    ),
    Kind.OVERLOAD: Advice(
        f"{_RUNBOOKS}#sends-are-slow",
        "check the replicas' disks and network, or limit the producers with `dledger topic quota`",
    ),
    Kind.CLIENTS: Advice(
        f"{_RUNBOOKS}#a-replica-has-too-many-clients",
        "make the applications reuse and close their clients, or raise the limit",
    ),
    Kind.TEAM_QUOTA: Advice(
        "operations/quotas.md#when-a-team-reaches-a-quota",
        "use less, or ask an administrator to raise the quota with `dledger team set`",
    ),
    Kind.BACKLOG: Advice(
        f"{_RUNBOOKS}#sends-fail-at-a-backlog-limit",
        "let the consumer group catch up, or run `dledger consumer release` if it no longer reads "
        "the topic; if it is the only group, first skip the messages with `dledger consumer reset`",
    ),
    Kind.LITE_TOPICS: Advice(
        "how-to/lite-topics.md#let-lite-topics-expire",
        "let lite topics expire sooner, or raise the limit",
    ),
    Kind.DEDUP_LOOKUP: Advice(
        f"{_RUNBOOKS}#deduplication-ids-cannot-be-looked-up",
        "start the broker groups that are down, or wait until the index of ids is loaded",
    ),
    Kind.RATE_QUOTA: Advice(
        "operations/quotas.md#when-a-quota-is-used-up",
        "send less, or raise the quota with `dledger topic quota`",
    ),
    Kind.READ_ONLY: Advice(
        f"{_RUNBOOKS}#a-topic-is-read-only",
        "if that is not intended, run `dledger topic update --permission rw`",
    ),
    Kind.SENDS: Advice("operations/upgrade.md#upgrade", "upgrade the broker group"),
    Kind.RETENTION: Advice(
        f"{_RUNBOOKS}#retention-deletes-unconsumed-messages",
        "start the consumers, or keep the messages longer",
    ),
    Kind.SUBSCRIPTIONS: Advice(
        f"{_RUNBOOKS}#a-consumer-group-lags",
        "give all members the same topics and filters, or narrow the group's filter",
    ),
    Kind.REPAIR: Advice(
        f"{_CONSUMERS}#damaged-messages",
        "keep the other replicas running, so that the leader can fetch an intact copy",
    ),
    Kind.NO_GROUP: Advice(
        f"{_CONSUMERS}#refused-reads",
        "create the consumer group, or raise its team's quota; topics keep no messages for a "
        "group that is refused",
    ),
    Kind.DISABLED: Advice(f"{_CONSUMERS}#refused-reads", "enable it with `mqadmin updateSubGroup`"),
    Kind.UNREADABLE: Advice(f"{_CONSUMERS}#refused-reads", "allow reading in the topic's settings"),
    Kind.CRASH_LOOP: Advice(
        f"{_CONSUMERS}#missing-consumers",
        "read the consumers' logs; `dledger consumer history` shows when each one left",
    ),
    Kind.OUTPUTS: Advice(
        f"{_CONSUMERS}#copies-that-wait",
        "run `dledger broker-group blocked-outputs`, and remove the cause that it names",
    ),
    Kind.ROUTING: Advice(
        f"{_CONSUMERS}#copies-that-wait",
        "let the workers of the queue catch up, or free disk space",
    ),
    Kind.COPIES: Advice(
        f"{_CONSUMERS}#copies-that-wait",
        "start the slowest consumer group, delete dead letters, or enlarge the disk",
    ),
    Kind.IN_FLIGHT_LIMIT: Advice(
        f"{_CONSUMERS}#unfinished-messages",
        "fix the failures, and make the consumers acknowledge what they receive",
    ),
    Kind.NO_CONSUMER: Advice(
        f"{_CONSUMERS}#missing-consumers",
        "start a consumer that subscribes to it, or run `dledger consumer release` if the group "
        "no longer reads the topic",
    ),
    Kind.PAUSED: Advice(
        f"{_CONSUMERS}#missing-consumers",
        "resume or close the consumer; for a paused group, run `dledger consumer resume`",
    ),
    Kind.REFUSED: Advice(
        f"{_CONSUMERS}#refused-reads",
        "grant the permission, or remove the cause that the error names",
    ),
    Kind.DELIVERY_QUOTA: Advice(
        f"{_CONSUMERS}#refused-reads", "wait, or raise the quota of the group or its team"
    ),
    Kind.FAILING: Advice(
        f"{_CONSUMERS}#unfinished-messages",
        "fix the cause, then run `dledger job retry`; or run `dledger message give-up`",
    ),
    Kind.DEAD_LETTER: Advice(
        f"{_CONSUMERS}#unfinished-messages", "fix the cause, and run `dledger dlq replay`"
    ),
    Kind.IN_FLIGHT: Advice(
        f"{_CONSUMERS}#unfinished-messages",
        "inspect the consumer's process, or run `dledger message skip` or `dledger message "
        "give-up`",
    ),
    Kind.ORDER: Advice(
        f"{_CONSUMERS}#messages-that-go-first", "finish or skip the oldest message of the queue"
    ),
    Kind.PRIORITY: Advice(
        f"{_CONSUMERS}#messages-that-go-first",
        "add consumers, send fewer messages with a high priority, or let lower priorities "
        "through with `dledger consumer priority`",
    ),
    Kind.REDELIVERIES: Advice(
        f"{_CONSUMERS}#messages-that-go-first",
        "fix the failures, or give the consumers longer leases",
    ),
    Kind.QUEUE_LOCK: Advice(
        f"{_CONSUMERS}#messages-that-wait-for-an-event",
        "wait until the lock expires; a consumer that is closed releases its locks",
    ),
    Kind.RESET: Advice(
        f"{_CONSUMERS}#messages-that-wait-for-an-event",
        "wait for the consumer's next pull, or restart it",
    ),
    Kind.NOT_DUE: Advice(
        f"{_CONSUMERS}#messages-that-wait-for-an-event",
        "wait until it is due; `dledger message retry` delivers a failed message now",
    ),
    Kind.OVERDUE: Advice(
        f"{_RUNBOOKS}#delayed-messages-are-overdue",
        "remove what keeps the leader from writing; if many were due at once, wait",
    ),
    Kind.TRANSACTION: Advice(
        f"{_CONSUMERS}#messages-that-wait-for-an-event",
        "keep a producer of its producer group running, with a checker that knows the outcome",
    ),
    Kind.ABANDONED: Advice(
        f"{_RUNBOOKS}#transactions-are-abandoned",
        "read them in TRANS_CHECK_MAX_TIME_TOPIC, and send those again whose transaction committed",
    ),
    Kind.CONSUMER_LAG: Advice(
        f"{_CONSUMERS}#unfinished-messages",
        "check that the application takes and finishes messages; if it is only slow, add consumers",
    ),
    Kind.TASKS: Advice(
        f"{_RUNBOOKS}#a-background-task-keeps-failing", "remove the cause that the error names"
    ),
    Kind.LAG: Advice(
        f"{_RUNBOOKS}#a-replica-is-down-or-behind", "check the replica's disk and network"
    ),
    Kind.LOST_SITE: Advice(
        "operations/sites.md#force-a-switch",
        "start the voters, or if they are lost, run `dledger site switch SITE --force`",
    ),
    Kind.LOST_MESSAGES: Advice(
        "operations/sites.md#when-the-old-site-returns",
        "send or discard them with `dledger site recover`",
    ),
    Kind.SWITCH: Advice(
        "operations/sites.md#switch-as-planned",
        "start the missing replicas, and run `dledger site switch` if the votes are to move",
    ),
    Kind.DOUBTED_OFFSETS: Advice(
        "operations/upgrade.md#feature-levels",
        "complete the upgrade, or remove the replicas that cannot be upgraded",
    ),
    Kind.DELETION_PAUSED: Advice(
        "operations/upgrade.md#feature-levels",
        "upgrade or start the other replicas, and rebuild or remove any that is lost",
    ),
    Kind.STANDBY: Advice(
        "operations/monitoring.md#watch-the-standbys",
        "start the standby, and check its disk and the network between the sites",
    ),
    Kind.SITES: Advice(
        "operations/sites.md#plan-the-sites",
        "run a nameserver and a replica of each broker group in another site",
    ),
    Kind.SETTINGS: Advice(
        "operations/settings.md#change-a-setting-with-a-restart",
        "give all replicas the same value, and restart them one at a time",
    ),
    Kind.CATALOG: Advice(
        "operations/broker-groups.md#the-catalog",
        "see `dledger catalog show`; start or forget a missing broker group, run `dledger "
        "broker-group add` for one with another catalog, and make users and teams equal",
    ),
    Kind.AGREEMENT: Advice(
        "operations/broker-groups.md", "complete the change while every broker group has a leader"
    ),
    Kind.CERTIFICATES: Advice("security/tls.md#renew-certificates", "renew the certificates"),
    Kind.CLOCKS: Advice(
        f"{_RUNBOOKS}#a-clock-is-wrong", "run chrony or systemd-timesyncd on every host"
    ),
    Kind.VERSIONS: Advice("operations/upgrade.md#upgrade", "run one version on all servers"),
    Kind.LEVEL: Advice("operations/upgrade.md#feature-levels", "upgrade all replicas"),
    Kind.RIGHTS: Advice("security/users.md#roles", "ask a user who may inspect the cluster"),
}
_OF_NEWER_BROKER: Final = Advice(_RUNBOOKS, "see the manual of the broker's version")
_RANKS: Final[Mapping[str, int]] = {kind: rank for rank, kind in enumerate(Kind)}
# Scripts know these kinds by the name of a broader check.
_CHECKS: Final[Mapping[str, str]] = {
    Kind.KEPT_DISK: Kind.RETENTION,
    Kind.BACKLOG: Kind.RETENTION,
    Kind.LOST_SITE: Kind.SWITCH,
}


class Finding(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One statement about the current state of a cluster.

    Attributes:
        kind: A `Kind`, or one that only a newer broker knows.
        level: The severity.
        text: The statement.
        topic, group, team: Whom it is about, or "". `group` is a consumer group.
        is_unknown: Whether it only says that a check lacked data.
        is_effect: Whether it is about those who suffer from what someone else does.
    """

    kind: str
    level: Level
    text: str
    topic: str = ""
    group: str = ""
    team: str = ""
    is_unknown: bool = False
    is_effect: bool = False

    @property
    def check(self) -> str:
        """The name of the check in the JSON output of `dledger doctor`."""
        return _CHECKS.get(self.kind, self.kind)

    @property
    def advice(self) -> Advice | None:
        """The remedy and the manual page, or None if nothing is known to be wrong."""
        if self.level is Level.GOOD or self.is_unknown:
            return None
        return CATALOG.get(self.kind, _OF_NEWER_BROKER)

    @property
    def links(self) -> dict[str, str]:
        """The paths of the console's pages about the finding's subjects, by their titles."""
        subjects = (("group", self.group), ("topic", self.topic), ("team", self.team))
        return {
            f"{page} {name}": f"/{page}?{urlencode({'name': name})}"
            for page, name in subjects
            if name
        }


def unknown(kind: Kind, text: str) -> Finding:
    """Return the finding that a check lacked data; `text` says why."""
    return Finding(kind=kind, level=Level.WARNING, text=text, is_unknown=True)


def by_importance(findings: Iterable[Finding]) -> list[Finding]:
    """Sort by severity, and causes before effects. Equal findings keep their order."""
    return sorted(
        findings,
        key=lambda f: (-f.level, f.is_unknown, f.is_effect, _RANKS.get(f.kind, len(_RANKS))),
    )


def verdict(findings: Collection[Finding]) -> Verdict:
    """Sum findings up. A cluster is healthy only if every check had its data."""
    if worst(findings) is Level.PROBLEM:
        return Verdict.NOT_HEALTHY
    is_known = findings and not any(finding.is_unknown for finding in findings)
    return Verdict.HEALTHY if is_known else Verdict.UNKNOWN


def worst(findings: Iterable[Finding]) -> Level:
    """Return the highest severity among the findings."""
    return max((finding.level for finding in findings), default=Level.GOOD)
