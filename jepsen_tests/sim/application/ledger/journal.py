"""The facts of a run. Times are virtual seconds, without the time that was skipped."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

from jepsen_tests.sim.application.scenario import DAY_S, Scenario, Step

DEAD_LETTERS: Final = "%DLQ%"
GROUP_TOPIC_PREFIXES: Final = ("%RETRY%", DEAD_LETTERS)
TASKS_ONLY: Final = 0.5  # an unset `keep_until_consumed`: certain only for tasks
ABANDONED: Final = "TRANS_CHECK_MAX_TIME_TOPIC"
UNEXPLAINED: Final = "an error"  # a value of `Explanation.cause`
ROLLED_BACK: Final = "the transaction was rolled back"  # a value of `Sent.error`
ALWAYS: Final = (0.0, math.inf)  # a span of time
_TICK_S: Final = 1e-9

Action = Literal[
    "skip-time",
    "reset-earliest",
    "reset-latest",
    "delete-topic",
    "delete-group",
    "release",
    "replay-group",
    "replay-topic",
    "delete-letters",
    "purge",
    "mistake",
    "retry",
    "snooze",
    "cancel",
    "pause",
    "resume",
    "raise-id-limit",
    "raise-team-quota",
    "retire",
    "restore",
    "switch",
    "force-switch",
    "lose-majority",
]
# These lose the end of a broker group's log, while the rest of the cluster keeps running.
TRUNCATING: Final[list[Action]] = ["force-switch", "lose-majority"]
LOSING: Final[list[Action]] = ["restore", *TRUNCATING]
MOVING_OFFSETS: Final[list[Action]] = ["reset-earliest", "reset-latest", "delete-group", *LOSING]


class Position(NamedTuple):
    """The place of a stored message. The offset is the store's, without a generation's base."""

    broker_name: str
    topic: str
    queue_id: int
    offset: int

    def __str__(self) -> str:
        return f"{self.topic}/{self.broker_name}/{self.queue_id}@{self.offset}"


class Labels(NamedTuple):
    """What a message carries besides its body and its tag."""

    keys: tuple[str, ...]
    flag: int
    origin: str  # a user property


class Failure(NamedTuple):
    """A call of a producer that has raised an error."""

    begin_s: float
    end_s: float
    error: str


@dataclass(kw_only=True)
class Sent:
    """A message that the application has tried to send.

    Attributes:
        status: "refused" promises that it is never stored, as does a rollback. "recovered" means
            that it was acknowledged and lost, and that `site recover` has succeeded since.
        end_s: When the last attempt ended.
        bodies: The content of each attempt.
        sequence: Messages of one sequence must enter a queue in the order of `Journal.sent`.
        batch: Messages of one batch must be stored together.
        copies_max: How often the documented retries may store it.
        input_id: The message whose output it is.
        has_varying_ids: Whether its attempts have different deduplication ids.
        error: The error of the last attempt.
    """

    id: str
    topic: str
    kind: str
    begin_s: float
    end_s: float = math.inf
    status: Literal["unknown", "acknowledged", "recovered", "refused"] = "unknown"
    bodies: list[bytes] = field(default_factory=list)
    key: str = ""
    tag: str = ""
    labels: Labels | None = None
    is_task: bool = False
    is_scheduled: bool = False
    delay_s: float = 0.0
    ttl_s: float = 0.0
    sequence: str = ""
    batch: str = ""
    copies_max: int = 1
    input_id: str = ""
    has_varying_ids: bool = False
    error: str = ""
    failures: list[Failure] = field(default_factory=list)

    @property
    def is_promised(self) -> bool:
        """Whether it must be stored."""
        return self.status in ("acknowledged", "recovered")


@dataclass(kw_only=True)
class Removal:
    """The deletion of stored messages.

    Attributes:
        cause: "retention" stands for all deletions that no operator has ordered.
        offsets: Each consumer group's committed offset in the queue just before.
        log_bytes: The size of the broker group's log just before.
        segment_bytes: The size of the segment in which the size limit ends. It may be oversized.
        removed_bytes: The size of all messages that the same log entry deletes.
        is_late: Whether the broker group had missed the deletion of the topic.
    """

    at_s: float
    cause: Literal["retention", "topic-deleted", "retired", "restore"]
    offsets: dict[str, int] = field(default_factory=dict)
    log_bytes: int = 0
    segment_bytes: int = 0
    removed_bytes: int = 0
    is_late: bool = False


@dataclass(kw_only=True)
class Copy:
    """A message in a queue: its original, a retry or a dead letter.

    Attributes:
        seen_s: It was stored at this time or shortly before.
        passed_s: When each consumer group's committed offset was first seen beyond it.
        only_for: The group of lite consumers to which it was replayed, if not to all.
        identity: Its unique key, and its offset message id or the former one that it states.
        is_recovered: Whether it states a former id.
    """

    id: str
    position: Position
    body: bytes
    size_bytes: int
    seen_s: float
    passed_s: dict[str, float] = field(default_factory=dict)
    removal: Removal | None = None
    only_for: str = ""
    identity: tuple[str, str] = ("", "")
    is_recovered: bool = False


@dataclass(kw_only=True)
class Delivery:
    """One call of a handler.

    Attributes:
        key: The message's lite topic or shard key.
        started_s: When the member's process had started.
        is_stocked: The leader had leased the message ahead of the pop.
        requested_s: When the call began that returned a leased message.
        processed_s: When the handler succeeded.
        acknowledged_s: When the broker confirmed an explicit acknowledgement.
        refused_s: When the broker refused that acknowledgement for its receipt handle.
        end_s: When the consumer was done with it, unless it was killed before.
        exit_s: When the member's process ended.
        troubles: Whether the handler "hung", "crashed", "failed", "snoozed" or "timed-out", and the
            types of the errors that ack-and-send raised.
    """

    group: str
    id: str
    position: Position
    body: bytes
    tag: str
    begin_s: float
    key: str = ""
    unique_key: str = ""
    labels: Labels | None = None
    started_s: float = 0.0
    is_stocked: bool = False
    is_recovered: bool = False
    requested_s: float = 0.0
    processed_s: float = math.inf
    acknowledged_s: float = math.inf
    refused_s: float = math.inf
    end_s: float = math.inf
    exit_s: float = math.inf
    troubles: set[str] = field(default_factory=set)


@dataclass(kw_only=True)
class Operation:
    """A command of the operator, which took effect between `begin_s` and `end_s`.

    After an attempt with an unknown outcome, it may take effect again at any time.

    Attributes:
        done_s: When the command succeeded.
        letter: The dead letter of a replay, or the one job that is changed.
        key: The lite topic of a purge, or the id of that job.
        waiting: The topics that still waited for the group after its deletion or release.
        handoff_s: The period in which only a recorded deletion could take effect.
    """

    action: Action
    begin_s: float
    end_s: float = math.inf
    done_s: float = math.inf
    topic: str = ""
    group: str = ""
    broker_name: str = ""
    seconds: float = 0.0
    letter: Position | None = None
    key: str = ""
    waiting: list[str] = field(default_factory=list)
    handoff_s: tuple[float, float] | None = None


@dataclass(kw_only=True)
class Setting:
    """A value of a topic's policy, which may be in effect from `begin_s` to `end_s`.

    Attributes:
        may_recur: An attempt to set it had an unknown outcome, so it never ends for certain.
    """

    value: float
    begin_s: float
    end_s: float = math.inf
    may_recur: bool = False


@dataclass(kw_only=True)
class Explanation:
    """What `message explain` has said. `cause` is the label that users see."""

    group: str
    id: str
    cause: str
    text: str
    begin_s: float
    end_s: float


@dataclass(kw_only=True)
class Diagnosis:
    """The checks that `doctor` has failed, each with its finding, and if it warns of exports."""

    begin_s: float
    problems: list[tuple[str, str]]
    reports_loss: bool = False


@dataclass(kw_only=True)
class LagReport:
    """The topics in which `consumer why` has found a consumer group to lag, and the causes."""

    group: str
    topics: set[str]
    causes: set[str] = field(default_factory=set)
    begin_s: float
    end_s: float


@dataclass
class Exported:
    """A message in the export of a replica that a forced switch has superseded.

    Attributes:
        at_s: When the switch had ended.
        is_replayed: Whether it is a dead letter that was replayed to one group of lite consumers.
        is_delivered_copy: Whether it was read from a timer's delivery, because the original is
            deleted or damaged. The log does not connect such a copy with its deduplication id.
        may_be_sent: Whether a recovery has begun that should send it.
        is_recovered: Whether such a recovery has succeeded.
        settled_s: When it was recovered or discarded.
    """

    id: str
    topic: str
    body: bytes
    at_s: float = 0.0
    is_replayed: bool = False
    is_delivered_copy: bool = False
    may_be_sent: bool = False
    is_recovered: bool = False
    settled_s: float = math.inf

    @property
    def is_retry(self) -> bool:
        """Whether it is a copy for one consumer group, which no recovery sends."""
        return self.is_replayed or self.topic.startswith(GROUP_TOPIC_PREFIXES)


class Seek(NamedTuple):
    """A seek to the offset at which a consumer had read the message `wanted`."""

    position: Position
    wanted: str
    read_s: float
    found: str
    at_s: float


@dataclass(kw_only=True)
class Task:
    """A task that the application has tried to publish to a Celery exchange. See `Sent`."""

    id: str
    exchange: str
    routing_key: str
    begin_s: float
    end_s: float = math.inf
    status: Literal["unknown", "acknowledged", "refused"] = "unknown"
    error: str = ""


@dataclass
class QueueChange:
    """One attempt to change a Celery queue. Its times are like those of an `Operation`."""

    action: Literal["bind", "unbind", "delete"]
    queue: str
    exchange: str
    routing_key: str
    begin_s: float
    end_s: float = math.inf
    done_s: float = math.inf


class Receipt(NamedTuple):
    """The arrival of a task at a worker whose process had started at `started_s`."""

    started_s: float
    at_s: float


class Journal:
    """Everything that the ledger knows about a run.

    Attributes:
        starts: When each member's `start()` returned, by consumer group and topic.
        ends: How many processes of each consumer group's members have ended.
        short_disks: When each broker group was seen with disks that allow early deletion.
        named: The messages that clients have seen at each offset, which includes its base.
        exported: The messages of all exports.
        unreplicated: The messages that the survivor of a lost majority may have lacked.
        lost_identities: The identities of each message's lost copies.
        lost_s: When a forced switch last left a message without any copy.
        lost_copies_s: When a forced switch last lost a copy, by topic and message.
        undone: The messages that a restore has made unfinished again for consumers that kept their
            position or their prefetched messages, by consumer group and message.
        voided: How many deliveries forced switches have voided, by consumer group and message.
        trimmed_s: When a replica exported from a log in which retention had deleted lost entries.
        receipts: The arrivals at workers, by Celery queue and task.
        done: The steps that have taken effect, besides sends.
        drain_s: When the last step had ended.
    """

    def __init__(self, scenario: Scenario, now: Callable[[], float]) -> None:
        self.scenario = scenario
        self.now = now
        self.sent: dict[str, Sent] = {}
        self.copies: dict[str, list[Copy]] = defaultdict(list)
        self.deliveries: dict[tuple[str, str], list[Delivery]] = defaultdict(list)
        self.operations: list[Operation] = []
        self.starts: dict[tuple[str, str], list[float]] = defaultdict(list)
        self.ends = Counter[str]()
        self.short_disks: dict[str, list[float]] = defaultdict(list)
        self.explanations: list[Explanation] = []
        self.diagnoses: list[Diagnosis] = []
        self.lag_reports: list[LagReport] = []
        self.named: dict[Position, set[str]] = defaultdict(set)
        self.seeks: list[Seek] = []
        self.exported: list[Exported] = []
        self.unreplicated: set[str] = set()
        self.lost_identities: dict[str, set[tuple[str, str]]] = defaultdict(set)
        self.lost_s: dict[str, float] = {}
        self.lost_copies_s: dict[tuple[str, str], float] = {}
        self.undone: set[tuple[str, str]] = set()
        self.voided: Counter[tuple[str, str]] = Counter()
        self.trimmed_s: list[float] = []
        self.tasks: dict[str, Task] = {}
        self.queue_changes: list[QueueChange] = []
        self.receipts: dict[tuple[str, str], list[Receipt]] = defaultdict(list)
        self.done: list[Step] = []
        self.drain_s = math.inf
        self._settings: dict[tuple[str, str], list[Setting]] = {}
        self._ticked_s = 0.0

    def tick(self) -> float:
        """Return the time, made unique so that it orders the events of one instant."""
        self._ticked_s = max(self.now(), self._ticked_s + _TICK_S)
        return self._ticked_s

    def originals(self, sent: Sent) -> list[Copy]:
        """Return a message's copies in its own topic."""
        return self.copies_in(sent.topic, sent.id)

    def copies_in(self, topic: str, message_id: str) -> list[Copy]:
        """Return a message's copies in a topic."""
        return [copy for copy in self.copies[message_id] if copy.position.topic == topic]

    def failures(self, text: str) -> Iterator[tuple[Sent, Failure]]:
        """Yield the failed calls whose error contains a text, each with its message."""
        for sent in self.sent.values():
            yield from ((sent, each) for each in sent.failures if text in each.error)

    def count_storing(self) -> int:
        """Return how many broker groups have ever stored a message."""
        return len({copy.position.broker_name for each in self.copies.values() for copy in each})

    def find(
        self, *actions: Action, topic: str = "", group: str = "", during: tuple[float, float]
    ) -> list[Operation]:
        """Return the operations that may have taken effect in a span of time."""
        return [
            each
            for each in self.operations
            if each.action in actions
            and (not topic or each.topic in ("", topic))
            and (not group or each.group in ("", group))
            and each.begin_s <= during[1]
            and each.end_s >= during[0]
        ]

    def purges(self, group: str, sent: Sent, by_s: float = math.inf) -> list[Operation]:
        """Return the purges that may have removed a message for a consumer group by some time."""
        if self.scenario.group(group).kind != "lite":
            return []
        found = self.find("purge", topic=sent.topic, during=(sent.begin_s, by_s))
        return [each for each in found if each.key == sent.key]

    def cancels(self, group: str, sent: Sent, by_s: float = math.inf) -> list[Operation]:
        """Return the cancellations that may have ended a job. That of all needs a waiting job."""
        return [
            each
            for each in self.find("cancel", group=group, during=(sent.begin_s, by_s))
            if each.key == sent.id or (not each.key and self._may_wait(group, sent, each.end_s))
        ]

    def may_be_overruled(self, at_s: float) -> bool:
        """Return whether a moment may belong to the generation of an overruled forced switch."""
        is_overruled = any(getattr(step, "is_overruled", False) for step in self.scenario.steps)
        return is_overruled and bool(self.find("force-switch", during=(at_s, at_s)))

    def _may_wait(self, group: str, sent: Sent, by_s: float) -> bool:
        deliveries = self.deliveries[group, sent.id]
        by_s = min(by_s, self.now())  # a cancellation that has failed in part has no end
        ended = any(min(it.end_s, it.exit_s) <= by_s < it.processed_s for it in deliveries)
        return ended or bool(self.scenario.group(group).breaks or self.voided[group, sent.id])

    def elapsed_max(self, begin_s: float, end_s: float) -> float:
        """Return the most time that can have passed between two moments."""
        skips = self.find("skip-time", during=(begin_s, end_s))
        return end_s - begin_s + sum(skip.seconds for skip in skips)

    def elapsed_min(self, begin_s: float, end_s: float) -> float:
        """Return the least time that has passed between two moments."""
        skips = self.find("skip-time", during=(begin_s, end_s))
        within = [skip for skip in skips if begin_s <= skip.begin_s and skip.end_s <= end_s]
        return end_s - begin_s + sum(skip.seconds for skip in within)

    @property
    def has_steady_clocks(self) -> bool:
        """Whether the replicas' wall clocks agree."""
        return self.scenario.faults.isdisjoint({"clock-jump", "wrong-days"})

    def settings(self, topic: str, name: str) -> list[Setting]:
        """Return the history of one argument of a topic's policy."""
        return self._settings.setdefault(
            (topic, name), [Setting(value=self.default(topic, name), begin_s=-math.inf)]
        )

    def restore_defaults(self, topic: str) -> None:
        """Record that a topic's policy may be the default from now on."""
        for (owner, name), history in self._settings.items():
            if owner == topic:
                history.append(Setting(value=self.default(topic, name), begin_s=self.now()))

    def end(self, settings: Iterable[Setting]) -> None:
        """Record that other values have replaced these."""
        for setting in settings:
            if not setting.may_recur:
                setting.end_s = min(setting.end_s, self.now())

    def default(self, topic: str, name: str) -> float:
        """Return the value that an argument of a topic's policy has unless it is set."""
        defaults = {
            "retention_s": self.scenario.cluster.retention_s,
            "keep_until_consumed": TASKS_ONLY if self.scenario.topic(topic).has_tasks else False,
            "dead_letter_expired": False,
            "dedup_window_s": DAY_S,
        }
        return defaults.get(name, math.inf)

    def values(self, topic: str, name: str, begin_s: float, end_s: float) -> Iterator[float]:
        """Yield the values that may have been in effect in a span of time."""
        for setting in self.settings(topic, name):
            if setting.begin_s <= end_s and setting.end_s >= begin_s:
                yield setting.value
