"""A scenario: the cluster, the application and the steps of one run. Plain data."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import MISSING, dataclass, field, fields, replace
from typing import Any, Final, Literal

BROKER_NAMES: Final = ("broker-a", "broker-b", "broker-c", "broker-d", "broker-e")
HOUR_S: Final = 3600.0
DAY_S: Final = 24 * HOUR_S
OLD_FILTER: Final = "red"
KEYS: Final = ("alice", "bob", "carol", "dave")  # shard keys and lite topics
DRAIN_TIMEOUT_S: Final = 1.0  # after it, an ordered consumer hands a busy queue over
SEGMENT_BYTES: Final = 64 * 1024

TopicKind = Literal["plain", "priority", "lite"]
ConsumerKind = Literal["push", "ordered", "broadcasting", "pull", "simple", "lite"]
LEASING: Final[tuple[ConsumerKind, ...]] = ("simple", "lite")
Outage = Literal["killed", "powered-off", "isolated", "with-clients", "with-nameserver"]
SendKind = Literal["single", "batch", "transaction", "dedup-id", "outbox"]
# Celery's exchanges, with their types. A task for "celery" goes to the queue of that name.
EXCHANGES: Final[dict[str, Literal["direct", "topic", "fanout"]]] = {
    "celery": "direct",
    "work": "direct",
    "news": "topic",
    "all": "fanout",
}
TEAM_LIMITS: Final = {
    "stored_bytes": 20_000,
    "delayed_messages": 2,
    "dedup_ids": 4,
    "send_messages_per_second": 4,
    "delivery_messages_per_second": 8,
}


@dataclass(frozen=True, kw_only=True)
class Cluster:
    """The brokers and their settings. A limit of 0 means no limit.

    Attributes:
        broker_groups: The number of broker groups that run from the start.
        replicas, standbys: The number of replicas in the first site, and in the second. The
            third and later broker groups have at most one in each.
        ids_max, timers_max: The limits on deduplication ids and on pending delayed messages.
        team_quota: The one of `TEAM_LIMITS` that the application has, if any.
        latency_s: The latency of packets and of disk syncs.
        relays: The number of relays of the outbox.
        has_eager_stocks: Leaders lease messages ahead even if few are consumed.
        has_early_homes: Deduplication ids have homes from two broker groups on.
        old_level: If set, the replicas begin with a release whose highest feature level it is.
    """

    broker_groups: int = 1
    replicas: int = 1
    standbys: int = 0
    retention_s: float = 72 * HOUR_S
    retention_bytes: int = 0
    disk_bytes: int = 0
    ids_max: int = 0
    timers_max: int = 0
    team_quota: str = ""
    snapshot_s: float = 300.0
    latency_s: float = 0.001
    relays: int = 1
    has_eager_stocks: bool = False
    has_early_homes: bool = False
    old_level: int = 0

    def of(self, broker_name: str) -> Cluster:
        """Return the settings of one broker group."""
        if broker_name in BROKER_NAMES[:2]:
            return self
        return replace(self, replicas=1, standbys=min(1, self.standbys))

    @property
    def has_followers(self) -> bool:
        """Whether a broker group has several replicas."""
        return self.replicas + self.standbys > 1


@dataclass(frozen=True, kw_only=True)
class Topic:
    """A topic.

    Attributes:
        has_tasks: It is a work queue, with a consumer group of its own name.
        policy: Arguments of `Admin.retention().set`.
        broker_names: The broker groups in which it is created. By default, that is the first one
            for a parent of lite topics, and all for any other topic.
    """

    name: str
    kind: TopicKind = "plain"
    queue_count: int = 1
    has_tasks: bool = False
    policy: Mapping[str, float] = field(default_factory=dict)
    broker_names: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class Group:
    """A consumer group and its handler.

    Attributes:
        members: The topics to which each member subscribes.
        consume_from: None leaves the start of a push consumer to its default.
        tag: The filter of all subscriptions.
        old_version_s: If set, every other start of a member is a rollback to `OLD_FILTER`, which
            lasts about this long.
        by_name: Lite consumers subscribe to each lite topic, not with a wildcard.
        manual_ack: Consumers pass their messages to workers, which acknowledge in any order.
        automatic: Consumers use a handler or loops, which renew leases. Otherwise simple and lite
            consumers call `receive`, and push consumers use a handler, or `poll` with `manual_ack`.
        has_blocks: Messages are processed in `with message:`.
        returns_tasks: The handler starts a task for each message, and returns it.
        breaks: The share of the messages at which a loop ends without reading the message.
        output: The topic to which the handler passes each message with ack-and-send.
        fails, hangs, crashes: The share of the messages for which the handler does that at first.
        snoozes: The share of the messages that the handler snoozes several times.
        timeout_s: The time limit of its handlers, if any.
        fatal_max: The most messages that kill a member at every delivery.
        keeps_offsets: A pull consumer resumes from offsets in its own database, and seeks to those
            of earlier messages.
        commit_delay_s: How long a pull consumer waits before it commits a position.
    """

    name: str
    kind: ConsumerKind
    members: tuple[tuple[str, ...], ...]
    consume_from: Literal["earliest", "latest"] | None = "earliest"
    tag: str = "*"
    old_version_s: float = 0.0
    by_name: bool = False
    manual_ack: bool = False
    automatic: Literal["", "handler", "loops"] = ""
    has_blocks: bool = False
    returns_tasks: bool = False
    breaks: float = 0.0
    output: str = ""
    retry_max: int = 16
    lease_s: float = 2.0
    fails: float = 0.0
    hangs: float = 0.0
    crashes: float = 0.0
    snoozes: float = 0.0
    timeout_s: float = 0.0
    fatal_max: int = 0
    keeps_offsets: bool = False
    commit_delay_s: float = 0.0

    @property
    def topics(self) -> list[str]:
        """The topics of all members."""
        return sorted({topic for topics in self.members for topic in topics})


@dataclass(frozen=True, kw_only=True)
class Step:
    """Something that happens `at_s` seconds after the start.

    `number` names the step's messages and seeds its random choices, so that a step behaves the same
    when other steps are removed.
    """

    at_s: float
    number: int


@dataclass(frozen=True, kw_only=True)
class Send(Step):
    """Send messages. `key` is their shard key, or their lite topic in a parent topic."""

    topic: str
    kind: SendKind = "single"
    count: int = 1
    size_bytes: int = 0
    key: str = ""
    tag: str = ""
    delay_s: float = 0.0
    ttl_s: float = 0.0
    priority: int = 0
    is_task: bool = False
    is_scheduled: bool = False  # messages with ids are the runs of a schedule


@dataclass(frozen=True, kw_only=True)
class StartMember(Step):
    """Start a member of a consumer group."""

    group: str
    member: int = 0


@dataclass(frozen=True, kw_only=True)
class StopMember(Step):
    """Close a member of a consumer group, or kill its process."""

    group: str
    member: int = 0
    is_killed: bool = False


@dataclass(frozen=True, kw_only=True)
class Publish(Step):
    """Publish Celery tasks one after the other, from a long-running process or a new one."""

    exchange: str
    routing_key: str
    count: int = 1
    is_new_process: bool = False


@dataclass(frozen=True, kw_only=True)
class QueueStep(Step):
    """A step that waits for its Celery queue's previous step, and is repeated until it succeeds."""

    queue: str


@dataclass(frozen=True, kw_only=True)
class StartWorker(QueueStep):
    """Start the queue's worker, which declares the queue and its present bindings."""


@dataclass(frozen=True, kw_only=True)
class StopWorker(QueueStep):
    """Kill the queue's worker."""


@dataclass(frozen=True, kw_only=True)
class Bind(QueueStep):
    """Declare the queue, and bind it to an exchange."""

    exchange: str
    routing_key: str


@dataclass(frozen=True, kw_only=True)
class Unbind(QueueStep):
    """Remove a binding."""

    exchange: str
    routing_key: str


@dataclass(frozen=True, kw_only=True)
class DeleteQueue(QueueStep):
    """Kill the queue's worker, and delete the queue with its tasks and bindings."""


@dataclass(frozen=True, kw_only=True)
class Fault(Step):
    """Inject one of the faults of `Nemesis` into a broker group."""

    kind: str
    broker_name: str = BROKER_NAMES[0]


@dataclass(frozen=True, kw_only=True)
class GroupOutage(Fault):
    """Inject one of `outages.KINDS` into all replicas of a broker group."""

    seconds: float


@dataclass(frozen=True, kw_only=True)
class Install(Step):
    """Restart a replica with the present or the old release, after the previous installation."""

    broker_name: str
    replica: int
    is_rollback: bool = False


@dataclass(frozen=True, kw_only=True)
class OperatorStep(Step):
    """A step that waits for the operator's previous step, and is repeated until it succeeds."""


@dataclass(frozen=True, kw_only=True)
class SetPolicy(OperatorStep):
    """Change one argument of a topic's policy."""

    topic: str
    name: str
    value: float


@dataclass(frozen=True, kw_only=True)
class ResetOffsets(OperatorStep):
    """Reset a consumer group's offsets in a topic."""

    group: str
    topic: str
    to: Literal["earliest", "latest"]


@dataclass(frozen=True, kw_only=True)
class PurgeLiteTopic(OperatorStep):
    """Remove the messages of the lite topic `key`."""

    topic: str
    key: str


@dataclass(frozen=True, kw_only=True)
class ReplayDeadLetters(OperatorStep):
    """Replay the dead letters of a consumer group."""

    group: str


@dataclass(frozen=True, kw_only=True)
class ChangeJobs(OperatorStep):
    """Change an unfinished job of a consumer group, or all its waiting jobs."""

    group: str
    action: Literal["retry", "snooze", "cancel"]
    is_all: bool = False


@dataclass(frozen=True, kw_only=True)
class PauseGroup(OperatorStep):
    """Pause or resume a consumer group."""

    group: str
    is_paused: bool = True


@dataclass(frozen=True, kw_only=True)
class DeleteDeadLetters(OperatorStep):
    """Delete the dead letters of all consumer groups."""


@dataclass(frozen=True, kw_only=True)
class RaiseTeamQuota(OperatorStep):
    """Raise the quota of the application's team."""


@dataclass(frozen=True, kw_only=True)
class RaiseIdLimit(OperatorStep):
    """Raise the limit on deduplication ids in all broker groups."""


@dataclass(frozen=True, kw_only=True)
class RecreateTopic(OperatorStep):
    """Delete a topic, and create it again with its first policy.

    With `awaits_handoff`, a recorded deletion is repeated only after it has been handed off.
    """

    topic: str
    awaits_handoff: bool = False


@dataclass(frozen=True, kw_only=True)
class DeleteByMistake(OperatorStep):
    """Try once to purge the lite topics of a protected topic, and to delete it."""

    topic: str


@dataclass(frozen=True, kw_only=True)
class RecreateGroup(OperatorStep):
    """Stop a consumer group's members, delete the group, and create it again."""

    group: str


@dataclass(frozen=True, kw_only=True)
class ReleaseGroup(OperatorStep):
    """Stop a consumer group's members, and have a topic stop waiting for the group."""

    group: str
    topic: str


@dataclass(frozen=True, kw_only=True)
class AddBrokerGroup(OperatorStep):
    """Start a broker group, and extend the topics to it."""

    broker_name: str = BROKER_NAMES[1]


@dataclass(frozen=True, kw_only=True)
class ExtendTopic(OperatorStep):
    """Extend a topic to a running broker group, if the topic exists."""

    topic: str
    broker_name: str


@dataclass(frozen=True, kw_only=True)
class ExtendExchange(OperatorStep):
    """Extend the topic of a Celery exchange, as `ExtendTopic` does."""

    exchange: str
    broker_name: str


@dataclass(frozen=True, kw_only=True)
class RetireBrokerGroup(OperatorStep):
    """Retire a broker group, stop it and forget it, unless it is the only one.

    Attributes:
        is_contested: Whether two operators first move delayed messages in opposite directions.
    """

    broker_name: str
    is_contested: bool = False


@dataclass(frozen=True, kw_only=True)
class MoveCatalog(OperatorStep):
    """Move the catalog to each of some broker groups at the same time, and accept a refusal."""

    broker_names: tuple[str, ...]


@dataclass(frozen=True, kw_only=True)
class LoseOwner(OperatorStep):
    """Move the catalog to a new broker group without topics, lose that for good, and forget it."""

    broker_name: str
    owning_s: float
    down_s: float


@dataclass(frozen=True, kw_only=True)
class ReplaceReplica(OperatorStep):
    """Remove a replica, erase its disk and add it again."""

    broker_name: str = BROKER_NAMES[0]


@dataclass(frozen=True, kw_only=True)
class Restore(OperatorStep):
    """Take a backup, let `loss_s` seconds pass, and replace the cluster with a restored one.

    With `until`, the backup is updated meanwhile, and restored to the time before those seconds.
    Consumers keep running, unless `stops_consumers` is set.
    """

    loss_s: float = 0.0
    until: bool = False
    stops_consumers: bool = False


@dataclass(frozen=True, kw_only=True)
class LoseMajority(Restore):
    """Cut a replica off for `loss_s` seconds, lose its peers, and restore its broker group from it.

    The restore begins `away_s` seconds after the loss. With standbys, it is an ordinary `Restore`.
    """

    away_s: float = 0.0


@dataclass(frozen=True, kw_only=True)
class SwitchSite(OperatorStep):
    """Move the votes of all broker groups to their standbys, in a planned switch.

    Attributes:
        crashes: How many replicas of each broker group crash in each phase of the switch.
        is_interrupted: Whether the operator's first command is killed.
    """

    crashes: int = 0
    is_interrupted: bool = False


@dataclass(frozen=True, kw_only=True)
class SupersedeSwitch(SwitchSite):
    """Switch as planned, and then begin a generation that keeps the whole log."""


@dataclass(frozen=True, kw_only=True)
class ForceSwitch(SwitchSite):
    """Lose the active site, force a switch, and wait until that site has returned as standbys.

    Attributes:
        lag_s: The longest time for which a standby is cut off before the outage.
        outage: What happens to the active site. Unless it stops, it stays alive in isolation, or
            still reaches the clients, or both them and the nameserver.
        elections: How many elections it holds meanwhile, if it is alive.
        away_s: The time from the switch until its return.
        link_s: The further time until it reaches the other site, and not only the nameserver.
        is_overruled: Whether the new site is lost too, before the old one hears of the switch.
            The old site then supersedes it, and the new site is the one that returns. Clocks
            order the two switches, so this has no effect in a scenario with clock faults.
    """

    lag_s: float = 0.0
    outage: Outage = "killed"
    elections: int = 0
    away_s: float = 0.0
    link_s: float = 0.0
    is_overruled: bool = False


@dataclass(frozen=True, kw_only=True)
class RecoverMessages(OperatorStep):
    """Run `site recover` to send the lost messages, or to discard them.

    Attributes:
        is_interrupted: Whether the command is killed several times before it can finish.
    """

    discards: bool = False
    is_interrupted: bool = False


@dataclass(frozen=True, kw_only=True)
class Diagnose(OperatorStep):
    """Run `doctor`, `consumer why`, and `message explain` for some messages."""


@dataclass(frozen=True, kw_only=True)
class SkipTime(OperatorStep):
    """Move all clocks forward."""

    seconds: float


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """One run. After `seconds`, all faults end and all members start."""

    seed: int
    seconds: float
    cluster: Cluster
    topics: tuple[Topic, ...]
    groups: tuple[Group, ...]
    steps: tuple[Step, ...]

    def topic(self, name: str) -> Topic:
        """Return the topic with this name."""
        return next(topic for topic in self.topics if topic.name == name)

    def group(self, name: str) -> Group:
        """Return the consumer group with this name."""
        return next(group for group in self.groups if group.name == name)

    def sharing_groups(self, topic: str) -> list[Group]:
        """Return a topic's consumer groups whose offsets the brokers store."""
        return [
            group for group in self.groups if topic in group.topics and group.kind != "broadcasting"
        ]

    def is_consumed(self, topic: str) -> bool:
        """Return whether a topic has the consumer groups that it needs to empty its backlog."""
        groups = self.sharing_groups(topic)
        if self.topic(topic).has_tasks:
            return any(group.name == topic for group in groups)
        return bool(groups)

    def is_for_celery(self, topic: str) -> bool:
        """Return whether a topic is that of a Celery queue or exchange."""
        return topic in self.queues or topic.removesuffix("%exchange") in EXCHANGES

    @property
    def queues(self) -> list[str]:
        """The names of its Celery queues. An exchange may keep its tasks for one of them."""
        publishes = (step for step in self.steps if isinstance(step, Publish | Bind))
        names = {step.exchange for step in publishes if step.exchange == step.routing_key}
        return sorted(names | {step.queue for step in self.steps if isinstance(step, QueueStep)})

    @property
    def broker_names(self) -> tuple[str, ...]:
        """The broker groups that have machines: at least two, of which one may never run."""
        added = (
            step.broker_name for step in self.steps if isinstance(step, AddBrokerGroup | LoseOwner)
        )
        counts = (BROKER_NAMES.index(name) + 1 for name in added)
        return BROKER_NAMES[: max(2, self.cluster.broker_groups, *counts)]

    @property
    def has_several_broker_groups(self) -> bool:
        """Whether more than one broker group runs at some time."""
        is_added = any(isinstance(step, AddBrokerGroup) for step in self.steps)
        return self.cluster.broker_groups > 1 or is_added

    @property
    def faults(self) -> set[str]:
        """The kinds of its faults."""
        restarts = {"install"} if self.cluster.old_level else set()
        return ({fault_of(step) for step in self.steps} | restarts) - {"", "heal"}

    @property
    def may_lack_room(self) -> bool:
        """Whether a disk or a limit of the cluster can be full."""
        cluster = self.cluster
        return any((cluster.disk_bytes, cluster.ids_max, cluster.timers_max, self.has_full_disk))

    @property
    def has_full_disk(self) -> bool:
        """Whether a fault fills a disk."""
        return not self.faults.isdisjoint({"disk-full", "disk-full-leader"})

    def describe(self) -> list[str]:
        """Return one line for each part and step."""
        return [
            *(describe(part) for part in (self.cluster, *self.topics, *self.groups)),
            *(f"{step.at_s:5.2f} s  #{step.number:<3} {describe(step)}" for step in self.steps),
            f"{self.seconds:5.2f} s  all faults end, and all members start",
        ]


def fault_of(step: Step) -> str:
    """Return the kind of fault that a step injects, or ""."""
    if isinstance(step, ForceSwitch | SupersedeSwitch):
        return "site-loss"
    if isinstance(step, LoseMajority):
        return "majority-loss"
    if isinstance(step, Install):
        return "install"
    if isinstance(step, SwitchSite):
        return "crash-point" if step.crashes else ""
    return step.kind if isinstance(step, Fault) else ""


def non_defaults(part: Any) -> dict[str, Any]:
    """Return the defaults of those fields of a part or step that have another value."""
    defaults = {
        each.name: each.default if each.default_factory is MISSING else each.default_factory()
        for each in fields(part)
    }
    return {name: value for name, value in defaults.items() if getattr(part, name) != value}


def describe(part: Any) -> str:
    """Return a part or step as its class name and the fields that differ from their defaults."""
    names = [name for name in non_defaults(part) if name not in ("at_s", "number")]
    return " ".join([type(part).__name__, *(f"{name}={getattr(part, name)}" for name in names)])
