"""The explanation of a consumer group, for `dledger consumer why` and the console."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from cli.diagnosis.causes import Cause, Reason, State, because, of_hold, plural, unknown
from cli.diagnosis.pending_messages import BROADCASTING
from cli.diagnosis.reasons import Loss, Reasons, losses_in
from dledger.findings import Kind
from dledger.member_events import MemberHistory, fullest
from dledger.offset_history import EventKind

if TYPE_CHECKING:
    from dledger.client.admin.backlogs import GroupStanding
    from dledger.client.admin.client import AsyncAdmin
    from dledger.findings import Advice
    from dledger.remoting.bodies.backlogs import Backlog, QueueBacklog, TimerInfo

_ORDER: Final = {state: rank for rank, state in enumerate(State)}
_HIDDEN: Final = unknown("the group also consumes topics that you may not see")


@dataclass(frozen=True, kw_only=True)
class QueueRow:
    """A consumer group's progress in one queue.

    Attributes:
        why: The reason that the next message has not been consumed.
        head: The offset of that message.
    """

    broker_name: str
    queue: QueueBacklog
    why: Reason
    owner: str
    head: int

    @property
    def place(self) -> tuple[str, str, int]:
        """The topic, broker group and queue id."""
        return self.queue.topic, self.broker_name, self.queue.queue_id


@dataclass(frozen=True, kw_only=True)
class GroupReport:
    """What is known about a consumer group's progress.

    Attributes:
        status: The evidence.
        lagging: The queues in which the group is known to lag, the most urgent first.
        others: Its other queues.
        notes: What concerns the whole group and no row says, including what is unknown.
        retries: The failed messages that wait for their next attempt.
        missing: The reason for each broker group that did not respond.
        lag: The sum over all queues, or None if a part is unknown.
    """

    status: GroupStanding
    now_ms: int
    is_broadcasting: bool
    lagging: list[QueueRow]
    others: list[QueueRow]
    notes: list[Reason]
    retries: list[tuple[TimerInfo, Reason]]
    losses: list[Loss]
    missing: dict[str, str]
    lag: int | None

    @property
    def advice(self) -> list[Advice]:
        """The distinct remedies, the most urgent first."""
        reasons = [*(row.why for row in self.lagging), *self.notes]
        return list(dict.fromkeys(filter(None, (reason.advice for reason in reasons))))

    @property
    def history(self) -> MemberHistory | None:
        """The recent joins and leaves, or None if the brokers are too old to record them."""
        return fullest(each.member_history for each in self.status.backlogs.found.values())


async def explain_group(admin: AsyncAdmin, name: str) -> GroupReport:
    """Ask the brokers and the consumers about a consumer group, and explain their answers."""
    report = report_of(await admin.waiting().standing(name))
    topics = {row.queue.topic for row in (*report.lagging, *report.others)}
    lists = (await admin.waiting().halves()).found.values()
    if count := sum(half.topic in topics for each in lists for half in each.halves):
        text = "at least " * (not all(each.is_whole for each in lists)) + plural(count, "message")
        text = f"open transactions withhold {text} from the group's topics"
        note = because(Cause.UNCOMMITTED, State.WAITING, text)
        return replace(report, notes=[*report.notes, note])
    return report


async def outside_the_lag(admin: AsyncAdmin, name: str) -> list[Reason]:
    """Explain what a consumer group's lag and numbers of jobs leave out."""
    backlogs = (await admin.waiting().backlog(name)).found.values()
    deleted = [loss.reason for loss in losses_in(backlogs) if loss.kind == EventKind.DELETED]
    hidden = [_HIDDEN] * any(backlog.has_hidden_topics for backlog in backlogs)
    return [*deleted, *_expiry(backlogs), *hidden]


def report_of(status: GroupStanding) -> GroupReport:
    """Explain a consumer group's status. No I/O."""
    reasons, backlogs = Reasons(status), status.backlogs.found.values()
    rows = _queue_rows(status, reasons)
    places = {(queue.topic, name, queue.queue_id) for name, queue in reasons.lagging_queues()}
    lagging = [row for row in rows if row.place in places]
    gaps = [BROADCASTING] * reasons.is_broadcasting + [
        unknown("broker group {name} did not respond, so its queues are missing", name=name)
        for name in sorted(status.backlogs.missing)
    ]
    if not all(backlog.is_whole for backlog in backlogs):
        gaps.append(unknown("the group has too many queues; only the first are listed"))
    gaps += [_HIDDEN] * any(backlog.has_hidden_topics for backlog in backlogs)
    holds = {hold.kind: hold for backlog in backlogs for hold in backlog.holds if hold.is_stuck}
    explained = {row.why.kind for row in lagging}
    notes = [of_hold(hold) for kind, hold in holds.items() if kind not in explained]
    timers = [timer for each in status.retries.found.values() for timer in each.timers]
    return GroupReport(
        status=status,
        now_ms=reasons.now_ms,
        is_broadcasting=reasons.is_broadcasting,
        lagging=lagging,
        others=[row for row in rows if row.place not in places],
        notes=[*notes, *_withheld(backlogs), *_expiry(backlogs), *gaps],
        retries=[(timer, reasons.of_retry(timer)) for timer in timers],
        losses=[] if reasons.is_broadcasting else losses_in(backlogs),
        missing={**status.retries.missing, **status.backlogs.missing},
        lag=None if gaps or Kind.NO_GROUP in holds else sum(row.queue.lag for row in lagging),
    )


def _withheld(backlogs: Collection[Backlog]) -> Iterator[Reason]:
    """Explain the messages that have left the group's queues, or have yet to enter them."""
    if count := sum(backlog.dead_letters for backlog in backlogs):
        text = f"the group has {plural(count, 'dead letter')} to replay or delete"
        yield because(Cause.DEAD_LETTER, State.STUCK, text)
    if count := sum(backlog.delayed for backlog in backlogs):
        text = f"the group's topics have yet to get {plural(count, 'delayed message')}"
        yield Reason(State.MOVING, text, cause=Cause.DELAYED)


def _expiry(backlogs: Collection[Backlog]) -> Iterator[Reason]:
    """Explain the expired messages, which only a leader's memory counts."""
    count = sum(backlog.expired for backlog in backlogs)
    if count or any(backlog.can_expire for backlog in backlogs):
        text = f"{plural(count, 'message')} expired before delivery under the current leaders"
        yield Reason(State.PASSED, f"{text}; earlier expiries are unknown")


def _queue_rows(status: GroupStanding, reasons: Reasons) -> list[QueueRow]:
    """Return a consumer group's queues, the most urgent first."""
    rows = [
        QueueRow(
            broker_name=broker_name,
            queue=queue,
            why=reasons.of_queue(broker_name, queue),
            owner=reasons.owner(broker_name, queue),
            head=reasons.head(broker_name, queue),
        )
        for broker_name, backlog in status.backlogs.found.items()
        for queue in backlog.queues
    ]
    return sorted(rows, key=lambda row: (_ORDER[row.why.state], row.queue.next_ms, row.place))
