"""The decisions between the attempts to send one batch. No I/O.

A broker deduplicates a retry only if it has the same messages and goes to the same queue. After an
attempt with an unknown outcome, the batch is therefore *bound*: it is neither split nor moved until
it is acknowledged or its last message times out.

A bound batch of delayed messages is split if it is refused, because the refusal may concern only
one message, or only the batching. Its parts stay bound and keep their sequence numbers. The broker
refuses them if it has stored the whole, and refuses the whole once it has stored a part.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import Final, NamedTuple

from dledger.client.config import ProducerConfig
from dledger.client.producer.accumulator import Pending, total_messages
from dledger.client.retry import IMMEDIATE_RETRIES_MAX, Step, classify_error, with_reason
from dledger.codes import Refusal
from dledger.errors import BrokerResponseError, DLedgerError, RequestTimeoutError, SendFailedError
from dledger.runtime.logs import limited_logger

logger = limited_logger(__name__)

HINTS_MAX: Final = 2  # consecutive hints at a leader to follow before probing all replicas
STALE_ROUTE_ATTEMPTS_MAX: Final = 8  # with backoff, over a second for the nameservers to catch up
_ATTEMPT_MIN_S: Final = 0.2
# Refusals of a delayed batch that some of its messages might not get if they were sent alone.
_OF_THE_BATCH: Final = frozenset(
    {
        Refusal.DELAY_IN_BATCH,
        Refusal.TIMERS_FULL,
        Refusal.BACKLOG_FULL,
        Refusal.BACKLOG_NEARLY_FULL,
        Refusal.BOUND_QUEUE_FULL,
    }
)

# Chooses further refusals, by their reason and the batch's message count, that are not retried.
type IsFinal = Callable[[Refusal | None, int], bool]


class NoTimeLeftError(RequestTimeoutError):
    """A batch reached its deadline before its first attempt in the current queue."""


class Action(Enum):
    """What happens to a batch after a failed attempt."""

    RETRY = "send it again to the same queue"
    MOVE = "select its queue again"
    SHRINK = "form batches of the size that the broker advises"
    SPLIT = "send it in halves, so that only the refused ones fail"
    UNBATCH = "send each of its messages in a request of its own"
    DEFER = "send it again later, and let other flows pass it"
    SET_ASIDE = "send it again later, and let all others pass it"
    FAIL = "fail its messages"


class Remedy(Enum):
    """What the producer does about the cause of a failed attempt."""

    SEEK_LEADER = "search for the broker group's leader"
    AVOID_GROUP = "avoid the broker group for a while"
    REFRESH_ROUTE = "fetch the topic's route"


class Decision(NamedTuple):
    """The steps after a failed attempt: first the remedy, then the pause, then the action."""

    action: Action
    remedy: Remedy | None = None
    pauses: bool = False


class BatchRetries:
    """The retry state of one batch in one queue. The caller supplies the time.

    Args:
        error: The error to report if no attempt is made.
        may_leave: Whether another broker group is available.
        deferred_refusals: The refusals that defer the batch, unless it is bound.
        is_bound: Whether the batch is a part of a bound batch.

    Attributes:
        error: The error to report if the batch fails now.
        failures: The number of failed attempts.
        is_bound: Whether the batch may be stored already, and a retry would be deduplicated.
        may_leave: Whether another broker group may take the batch while it is not bound.
    """

    def __init__(
        self,
        batch: list[Pending],
        config: ProducerConfig,
        error: DLedgerError,
        *,
        may_leave: bool,
        is_final: IsFinal | None = None,
        deferred_refusals: frozenset[Refusal] = frozenset(),
        is_bound: bool = False,
    ) -> None:
        self.error = error
        self.failures = 0
        self.is_bound = is_bound
        self._batch = batch
        self._config = config
        self.may_leave = may_leave and batch[0].may_change_group
        self._is_final = is_final
        self._deferred_refusals = deferred_refusals
        self._hints = 0
        # An attempt without enough time would turn a definite failure into an unknown outcome.
        self._attempt_min_s = min(_ATTEMPT_MIN_S, config.send_timeout_s / 4)

    @property
    def deadline(self) -> float:
        """The end of the attempts: the deadline of the first message or, if bound, of the last."""
        batch = self._batch
        return max(item.deadline for item in batch) if self.is_bound else batch[0].deadline

    @property
    def last_start(self) -> float:
        """The time from which no attempt starts."""
        return self.deadline - self._attempt_min_s

    @property
    def doubts_leader(self) -> bool:
        """Whether replicas have pointed at each other so often that all should be probed."""
        return self._hints >= HINTS_MAX

    def by_expiry(self, now: float) -> tuple[list[Pending], list[Pending]]:
        """Return the items without time for another attempt, and the other items."""
        expired: list[Pending] = []
        others: list[Pending] = []
        for item in self._batch:
            (expired if now >= item.deadline - self._attempt_min_s else others).append(item)
        return expired, others

    def record_no_leader(self, error: DLedgerError) -> None:
        """Record a failed search for the leader. The error of an attempt says more, so it stays."""
        if not self.failures:
            self.error = error

    def decide(
        self, error: DLedgerError, *, address: str, leader: str | None, deduplicates: bool
    ) -> Decision:
        """Record a failed attempt, and return what follows.

        Args:
            error: The attempt's error.
            address: The replica that was tried.
            leader: The leader that the client knows after the attempt, if any.
            deduplicates: Whether the broker group recognizes a retry.
        """
        batch, kind = self._batch, classify_error(error)
        may_be_passed = error.refusal is Refusal.ID_UNAVAILABLE and self._is_unordered
        # The parts of a split batch may time out unsent, and must not report another's refusal.
        may_concern_others = (kind.step is Step.GIVE_UP or may_be_passed) and self._may_split
        if isinstance(error, BrokerResponseError) and leader == address and not may_concern_others:
            for item in batch:
                item.reason = str(error)
        if error.advised_count and len(batch) > 1 and not self.is_bound:
            return Decision(Action.SHRINK)
        # A disk that is full of delayed messages refuses single ones too.
        refuses_all = error.refusal is Refusal.TIMERS_FULL and kind.step is Step.FIND_LEADER
        is_of_batch = error.refusal in _OF_THE_BATCH and not refuses_all
        if is_of_batch and len(batch) > 1 and batch[0].is_delayed:
            return Decision(Action.SPLIT if self.is_bound else Action.UNBATCH)
        self.error = error
        self.failures += 1
        if not may_concern_others:
            for item in batch:
                item.error = error
        count_attempt(batch, definite=kind.definite)
        self.is_bound = self.is_bound or (deduplicates and not kind.definite)
        self._hints = self._hints + 1 if kind.step is Step.FIND_LEADER and leader != address else 0
        if not kind.definite and not self._config.retry_unknown:
            return Decision(Action.FAIL)
        if kind.definite and self._has_stale_route(error):
            return Decision(Action.MOVE, Remedy.REFRESH_ROUTE, pauses=True)
        is_final = self._is_final and self._is_final(error.refusal, total_messages(batch))
        if (is_final and kind.definite) or kind.step is Step.GIVE_UP:
            action = Action.SPLIT if self._may_split else Action.FAIL
            is_disk_full = kind.step is Step.FIND_LEADER
            return self._unless_movable(action) if is_disk_full else Decision(action)
        if error.refusal in self._deferred_refusals and not self.is_bound:
            action = Action.SPLIT if len({item.flow for item in batch}) > 1 else Action.DEFER
            return self._unless_movable(action)
        if may_be_passed:
            return Decision(Action.SPLIT if len(batch) > 1 else Action.SET_ASIDE)
        return self._retry(kind.step, address, leader)

    def _unless_movable(self, action: Action) -> Decision:
        """Decide on an action. Another broker group, which may have room, gets an attempt first."""
        if self.is_bound or not self.may_leave:
            return Decision(action)
        return Decision(Action.MOVE if self._batch[0].attempts == 1 else action, Remedy.AVOID_GROUP)

    @property
    def _is_unordered(self) -> bool:
        """Whether the messages may go to any of several queues, so that they have no order."""
        return self.may_leave and not self.is_bound and not self._batch[0].pinned

    @property
    def _may_split(self) -> bool:
        return len(self._batch) > 1 and (not self.is_bound or self._batch[0].is_delayed)

    def _has_stale_route(self, error: DLedgerError) -> bool:
        """Return whether the topic may have shrunk, or been created again with fewer queues."""
        may_move = not self.is_bound and self._batch[0].attempts < STALE_ROUTE_ATTEMPTS_MAX
        return may_move and error.refusal is Refusal.NO_SUCH_QUEUE

    def _retry(self, step: Step, address: str, leader: str | None) -> Decision:
        elsewhere = Action.MOVE if self.may_leave and not self.is_bound else Action.RETRY
        if step is Step.WAIT:
            return Decision(Action.RETRY, pauses=True)
        if step is Step.ELSEWHERE:
            if max(item.refusals for item in self._batch) >= self._config.refusals_max:
                return Decision(Action.FAIL)
            for item in self._batch:
                item.refusals += 1
            return Decision(elsewhere, Remedy.REFRESH_ROUTE, pauses=True)
        if leader == address:  # it accepts no writes, for example because its disk is full
            return Decision(elsewhere, Remedy.AVOID_GROUP, pauses=True)
        pauses = self._batch[0].attempts > IMMEDIATE_RETRIES_MAX
        if leader is None:
            return Decision(elsewhere, Remedy.SEEK_LEADER, pauses)
        return Decision(Action.RETRY, pauses=pauses)


def count_attempt(batch: list[Pending], *, definite: bool) -> None:
    """Count a failed attempt in each item. The counts stay when it moves to another queue."""
    for item in batch:
        item.attempts += 1
        if not definite:
            item.unknown += 1


def fail(item: Pending, error: DLedgerError) -> None:
    """Pass the error of a message's last attempt to its caller, or log it if nobody waits."""
    if item.future.cancelled():
        logger.warning("send failed after its caller stopped waiting: error=%s", error)
    elif not item.future.done():
        item.future.set_exception(final_error(item, error))


def final_error(item: Pending, error: DLedgerError) -> DLedgerError:
    """Return the exception for a message whose last attempt failed with `error`."""
    if isinstance(error, NoTimeLeftError):
        error = item.error or error
    if item.attempts == 0 and error.definite:
        return error
    refused = classify_error(error).step in (Step.GIVE_UP, Step.ELSEWHERE)
    if refused and isinstance(error, BrokerResponseError) and item.unknown == 0:
        copy = type(error)(error.code, error.remark, address=error.address)
        return copy.because(error.refusal, error.advised_count)
    failed = SendFailedError(
        str(with_reason(error, item.reason)),
        attempts=item.attempts,
        outcome_unknown_attempts=item.unknown,
    )
    failed.__cause__ = error
    return failed
