"""Messages and consumer events extracted from a history, for rules D1-D10."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

from jepsen_tests.checkers.verdict import Violation
from jepsen_tests.history import (
    Append,
    Assign,
    BatchAppend,
    CheckBack,
    Commit,
    Dead,
    Deliver,
    Done,
    Fault,
    Group,
    Half,
    Meta,
    Recall,
    Resolve,
    Revoke,
    Send,
    Status,
    Value,
    topic_of,
)

NEVER = (1 << 63) - 1


@dataclass(slots=True)
class Message:
    """One send attempt, as seen by the producer."""

    number: int
    value: Value
    topic: str
    queue: str  # "" if the send result has no queue
    inv: int
    ret: int
    status: Status
    tag: str = ""
    shard: str = ""
    key: str = ""
    delay_ms: int = 0
    half: bool = False


class Delivery(NamedTuple):
    """One delivery; sorts by time, then by record number."""

    t: int
    number: int
    consumer: str
    queue: str
    offset: int
    value: Value
    attempt: int


class Completion(NamedTuple):
    """The application's result of processing a delivery."""

    t: int
    number: int
    consumer: str
    queue: str
    offset: int
    value: Value
    result: str


class Ownership(NamedTuple):
    """The assignment (`begins` is True) or revocation of a queue."""

    t: int
    number: int
    consumer: str
    queue: str
    begins: bool
    token: int | None


class OffsetCommit(NamedTuple):
    """An acknowledged or indeterminate offset commit of a group on one queue."""

    inv: int
    number: int
    ret: int
    consumer: str
    offset: int
    status: Status
    token: int | None


@dataclass(slots=True)
class GroupEvents:
    """All events of one consumer group, or of one consumer of a broadcast group."""

    name: str
    info: Group
    deliveries: list[Delivery] = field(default_factory=list)
    completions: list[Completion] = field(default_factory=list)
    ownership: list[Ownership] = field(default_factory=list)
    commits: dict[str, list[OffsetCommit]] = field(default_factory=lambda: defaultdict(list))
    dead: dict[Value, int] = field(default_factory=dict)  # value -> record number

    def sort(self) -> None:
        """Sort all events by time."""
        self.deliveries.sort()
        self.completions.sort()
        self.ownership.sort()
        for commits in self.commits.values():
            commits.sort()


@dataclass(slots=True)
class Findings:
    """Collected violations, limited per combination of rule, kind and subject."""

    found: list[Violation] = field(default_factory=list)
    per_kind_max: int = 3
    more: dict[tuple[str, str, str], int] = field(default_factory=dict)

    def add(self, rule: str, kind: str, subject: str, text: str, *witnesses: int) -> None:
        """Add a violation, or only count it if the limit is reached."""
        key = (rule, kind, subject)
        self.more[key] = self.more.get(key, 0) + 1
        if self.more[key] <= self.per_kind_max:
            known = tuple(number for number in witnesses if number >= 0)
            self.found.append(Violation(rule, kind, subject, text, known))


class ConsumerHistory:
    """Input of the `consumers`, `ownership` and `transactions` checkers."""

    def __init__(self) -> None:
        self.meta = Meta()
        self.messages: dict[Value, Message] = {}
        self.groups: dict[str, GroupEvents] = {}
        self.resolves: dict[Value, list[tuple[int, Resolve]]] = defaultdict(list)
        self.recalls: dict[Value, list[tuple[int, Recall]]] = defaultdict(list)
        self.check_backs: list[tuple[int, CheckBack]] = []
        self.faults: list[Fault] = []
        self.log_values: dict[str, list[Value | None]] = {}  # queue -> values by offset
        self.log_lows: dict[str, int] = {}  # queue -> min offset after retention
        self.first_offsets: dict[tuple[str, str], int] = {}  # (group, queue) -> initial offset
        self._broadcast: dict[str, Group] = {}

    # --- messages ---

    def add_message(self, number: int, op: Append | BatchAppend | Send | Half) -> None:
        """Add the messages of one producer operation."""
        values = op.values if isinstance(op, BatchAppend) else [op.value]
        queue = op.queue if isinstance(op, Append | BatchAppend) else ""
        topic = op.topic if isinstance(op, Send | Half) else topic_of(op.queue)
        for value in values:
            self.messages[value] = Message(
                number=number,
                value=value,
                topic=topic,
                queue=queue,
                inv=op.inv,
                ret=op.ret,
                status=op.status,
                tag=op.tag,
                shard="" if isinstance(op, Half) else op.shard,
                key=op.key if isinstance(op, Append | Send) else "",
                delay_ms=op.delay_ms if isinstance(op, Send) else 0,
                half=isinstance(op, Half),
            )

    # --- groups ---

    def add_group(self, op: Group) -> None:
        """Add or replace a group's subscription and guarantees."""
        if op.broadcast:
            self._broadcast[op.group] = op
            for consumer in op.consumers:
                self._events(f"{op.group}/{consumer}", op).info = op
        else:
            self._events(op.group, op).info = op

    def _events(self, name: str, info: Group) -> GroupEvents:
        found = self.groups.get(name)
        if found is None:
            found = self.groups[name] = GroupEvents(name, info)
        return found

    def events_of(self, group: str, consumer: str) -> GroupEvents:
        """Return the events of a group; an undeclared group has no subscription."""
        if group in self._broadcast:
            return self._events(f"{group}/{consumer}", self._broadcast[group])
        found = self.groups.get(group)
        return found if found is not None else self._events(group, Group(group=group, topics=[]))

    def add_delivery(self, number: int, op: Deliver) -> None:
        """Add a delivery."""
        delivery = Delivery(op.t, number, op.consumer, op.queue, op.offset, op.value, op.attempt)
        self.events_of(op.group, op.consumer).deliveries.append(delivery)

    def add_completion(self, number: int, op: Done) -> None:
        """Add the result of processing a delivery."""
        completion = Completion(op.t, number, op.consumer, op.queue, op.offset, op.value, op.result)
        self.events_of(op.group, op.consumer).completions.append(completion)

    def add_ownership(self, number: int, op: Assign | Revoke) -> None:
        """Add the assignment or revocation of a queue."""
        begins = isinstance(op, Assign)
        token = op.token if isinstance(op, Assign) else None
        owner = Ownership(op.t, number, op.consumer, op.queue, begins, token)
        events = self.events_of(op.group, op.consumer)
        events.ownership.append(owner)
        if isinstance(op, Assign) and op.offset is not None:
            self.first_offsets.setdefault((events.name, op.queue), op.offset)

    def add_dead(self, number: int, op: Dead) -> None:
        """Add a message found in a dead-letter queue."""
        self.events_of(op.group, "").dead.setdefault(op.value, number)

    def add_commit(self, number: int, op: Commit) -> None:
        """Add an offset commit, unless it failed."""
        if op.status == "fail":
            return
        commit = OffsetCommit(op.inv, number, op.ret, op.consumer, op.offset, op.status, op.token)
        self.events_of(op.group, op.consumer).commits[op.queue].append(commit)

    def add_resolve(self, number: int, op: Resolve) -> None:
        """Add the commit or rollback of a transaction."""
        self.resolves[op.value].append((number, op))

    def add_recall(self, number: int, op: Recall) -> None:
        """Add the recall of a delayed message, unless it failed."""
        if op.status != "fail":
            self.recalls[op.value].append((number, op))

    # --- queries ---

    def wants(self, info: Group, message: Message) -> bool:
        """Return whether a message matches a group's subscription."""
        return message.topic in info.topics and (not info.tags or message.tag in info.tags)

    def committed_half(self, value: Value) -> bool | None:
        """Return whether a half message was committed, or None if that is indeterminate."""
        outcomes = self.resolves.get(value, ())
        if any(op.status == "ok" and op.decision == "commit" for _, op in outcomes):
            return True
        if any(op.status == "ok" and op.decision == "rollback" for _, op in outcomes):
            return False
        return None if any(op.status == "info" for _, op in outcomes) else False

    def fault_between(self, begin: int, end: int, target: str = "") -> bool:
        """Return whether a fault (on `target`, if given) overlaps the interval."""
        return any(
            fault.inv <= end
            and (fault.ret is None or fault.ret >= begin)
            and (not target or target in fault.targets)
            for fault in self.faults
        )
