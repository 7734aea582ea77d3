"""Refusal of sends to topics whose backlog is at its limit or cannot be kept. Leader only.

A topic's *backlog* is its messages in this broker group that some consumer group has not
acknowledged (`unacknowledged`). Measuring it reads the groups' progress, so a send normally adds to
the last measurement, and measures again only if that sum is over the limit. A background task keeps
the measurements fresh.

Delayed and transactional messages are checked when they are sent, and count once they are in the
topic. Retries and dead letters are never refused, because consumers need them to make progress.
Tasks from an exchange are not refused either: the router waits until the queue has room.

A consumer frees its input only after it has sent its outputs, so any limit on them can keep a full
topic from draining. Outputs for the input's own topic, and all sends of a running Celery or Taskiq
task, are therefore *exempt*: they count toward the backlog, but its limit never refuses them.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from broker.context import BrokerContext
from broker.messages.envelopes import find_reached_queue
from broker.messages.lite_rules import subscribers_advice
from broker.messages.retention_policy import RetentionPolicy, policy_of
from broker.replicated.topic_groups import has_group_table
from broker.send.encoding import Origin
from broker.send.unacknowledged import Survey
from broker.task_health import FATAL_ERRORS
from broker.topics.consumption import Consumption
from broker.topics.owed_rows import owed_row_bytes
from dledger.attributes import BACKLOG_BYTES_MAX, BACKLOG_MESSAGES_MAX
from dledger.codes import GROUP_TOPIC_PREFIXES, Refusal
from dledger.errors import DiskFullError, DLedgerError, FlowControlError
from dledger.model import TopicConfig

logger = logging.getLogger(__name__)

TASK: Final = "backlog-limits"
REFRESH_S: Final = 1.0
MEASURE_AGAIN_S: Final = 0.005  # at least; 20 times the cost of a measurement if that is more
SURVEY_PAUSE_S: Final = 0.02  # between steps; a send needs several loop iterations
REFRESH_AFTER_REFUSAL_S: Final = 60.0  # so that further errors name the slowest consumer group
LOG_INTERVAL_S: Final = 10.0
_FIRST_STEPS: Final = 4  # at once for the first measurement, for which sends may have to wait
_COST_SHARE: Final = 20
_LITE_MESSAGES_PER_MEASUREMENT: Final = 256  # each may be a new lite topic, which owes much more
_NO_ROOM: Final = "the disk is nearly full, and unconsumed messages must stay"


class BacklogFullError(FlowControlError):
    """A topic's backlog is at its limit. Nothing was stored; retry when consumers catch up."""


@dataclass(slots=True)
class Backlog:
    """The estimated backlog of a topic with a limit.

    Attributes:
        count, size_bytes: The last measurement, plus the sends that were committed since.
        sending_count, sending_bytes: The sends in flight.
        fresh_until_s: The monotonic time before which measuring again is not worth its cost.
        resolved_at: The log index at which all unknown outcomes are known, or None if that index
            has yet to be read.
        survey: The measurement in progress, which takes several steps in a large topic.
        is_known: False until the first measurement is complete. The figures are upper bounds.
        refused: The count and size of the last refused send, until a send is accepted.
    """

    count: int = 0
    size_bytes: int = 0
    sending_count: int = 0
    sending_bytes: int = 0
    fresh_until_s: float = 0.0
    resolved_at: int | None = 0
    survey: Survey | None = None
    is_known: bool = True
    refused: tuple[int, int] | None = None

    def begin_send(self, count: int, size_bytes: int) -> None:
        """Record that the appender has accepted a send."""
        self.sending_count += count
        self.sending_bytes += size_bytes

    def end_send(self, count: int, size_bytes: int, *, is_stored: bool | None) -> None:
        """Record the outcome of a send. An unknown outcome (None) counts as stored."""
        self.begin_send(-count, -size_bytes)
        if is_stored is None:
            self.resolved_at = None
        if is_stored is not False:
            self.count += count
            self.size_bytes += size_bytes

    def room(self, policy: RetentionPolicy) -> tuple[int, int]:
        """Return how many messages and bytes are left below the limits; at most 0 if none."""
        return (
            (policy.backlog_messages_max or sys.maxsize) - self.count - self.sending_count,
            (policy.backlog_bytes_max or sys.maxsize) - self.size_bytes - self.sending_bytes,
        )

    def exceeded(self, policy: RetentionPolicy, count: int, size_bytes: int) -> str | None:
        """Describe the limit that a send would exceed, if any. An empty backlog takes any send."""
        for name, limit, held, added in (
            (
                BACKLOG_MESSAGES_MAX,
                policy.backlog_messages_max,
                self.count + self.sending_count,
                count,
            ),
            (
                BACKLOG_BYTES_MAX,
                policy.backlog_bytes_max,
                self.size_bytes + self.sending_bytes,
                size_bytes,
            ),
        ):
            if limit is not None and held and held + added > limit:
                if not self.is_known:
                    return "the leader has yet to measure its backlog"
                return f"its backlog of {held} plus {added} would exceed {name} = {limit}"
        return None


class BacklogLimits:
    """Admission control for topics that limit their backlog or keep it until it is consumed."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context
        self._consumption: Consumption | None = None
        self._backlogs: dict[int, Backlog] = {}  # by topic ID
        self._refresh_until_s = 0.0
        self._unmeasured_counts = Counter[str]()  # of the messages for each parent of lite topics
        self._slowest: dict[str, str | None] = {}  # groups by topic, until the next refresh
        self._is_refreshing = False
        self._quiet_until_s = 0.0

    def check(
        self,
        topic: TopicConfig,
        origin: Origin,
        count: int,
        size_bytes: int,
        stored: Iterable[bytes],
    ) -> Backlog | None:
        """Check that a topic can take a send. Return its backlog if that is limited.

        The caller must report the send to that backlog. `stored` yields its messages, and is read
        only for an exchange.

        Raises:
            DiskFullError: The topic is kept until consumed, and the disk is short of space.
            BacklogFullError: The send would exceed a limit.
        """
        policy = policy_of(topic)
        if topic.name.startswith(GROUP_TOPIC_PREFIXES):
            return None
        gate, is_output = self._context.gate, origin.is_output
        is_measured = topic.is_lite and self._count_lite_send(topic, count)
        needs_room = policy.keep_until_consumed and origin is not Origin.OLDEST_OUTPUT
        if needs_room and not gate.accepts_kept_topic(topic.name, is_output=is_output):
            if is_measured:
                self._measure_owed_rows(topic, 0)  # a refused send owes nothing
            cause = _NO_ROOM + gate.largest_kept_clause(topic.name)
            if not has_group_table(self._context.store):
                cause += ", as must consumed ones until all replicas are upgraded"
            elif topic.name in gate.held_topics:
                cause += ", as must consumed ones until every other broker group responds"
            raise DiskFullError(self._refusal(topic, cause)).because(Refusal.BACKLOG_FULL)
        if gate.kept_and_owed.is_full:
            # Routing empties an exchange's topic, so its own backlog says nothing.
            full = find_reached_queue(
                self._context.store,
                topic,
                stored,
                lambda queue: not gate.accepts_kept_topic(queue.name, is_output=is_output),
            )
            if full is not None:
                cause = _NO_ROOM + gate.largest_kept_clause(topic.name)
                raise DiskFullError(self._refusal(full, cause)).because(Refusal.BOUND_QUEUE_FULL)
        if not policy.has_backlog_limit:
            return None
        backlog = self.backlog_for(topic, count, size_bytes)
        if origin.is_exempt:
            return backlog
        if reason := backlog.exceeded(policy, count, size_bytes):
            backlog.refused = count, size_bytes
            has_room = backlog.is_known and min(backlog.room(policy)) > 0
            refusal = Refusal.BACKLOG_NEARLY_FULL if has_room else Refusal.BACKLOG_FULL
            raise BacklogFullError(self._refusal(topic, reason)).because(refusal)
        backlog.refused = None
        return backlog

    def last_refused(self, topic: TopicConfig) -> tuple[int, int] | None:
        """Return the count and size of a topic's last send, if its limit refused that."""
        backlog = self._backlogs.get(topic.topic_id)
        return None if backlog is None else backlog.refused

    def _count_lite_send(self, parent: TopicConfig, count: int) -> bool:
        """Count a send to a parent. Return whether its owed rows were measured, with this send."""
        self._unmeasured_counts[parent.name] += count
        if self._unmeasured_counts[parent.name] < _LITE_MESSAGES_PER_MEASUREMENT:
            return False
        del self._unmeasured_counts[parent.name]
        self._measure_owed_rows(parent, count)
        return True

    def _measure_owed_rows(self, parent: TopicConfig, added_count: int) -> None:
        gate, size_bytes = self._context.gate, owed_row_bytes(self._context, parent, added_count)
        gate.observe_owed_rows({**gate.owed_row_bytes, parent.name: size_bytes})

    def backlog_for(self, topic: TopicConfig, count: int, size_bytes: int) -> Backlog:
        """Return a limited topic's backlog, measured again if a send would exceed the estimate."""
        backlog = self._backlogs.get(topic.topic_id)
        if backlog is None:
            backlog = self._backlogs[topic.topic_id] = self._upper_bound(topic)
            self._start_refreshing()
            self._measure(topic, backlog, _FIRST_STEPS)
        is_exceeded = backlog.exceeded(policy_of(topic), count, size_bytes)
        if is_exceeded and self._context.clock.monotonic() >= backlog.fresh_until_s:
            self._measure(topic, backlog)
        return backlog

    def _start_refreshing(self) -> None:
        if not self._is_refreshing:
            self._is_refreshing = True
            self._context.tasks.spawn(self._keep_fresh(), TASK)

    async def _keep_fresh(self) -> None:
        """Refresh the measurements for as long as this replica leads and has any."""
        context, term = self._context, self._context.raft.term
        while (
            context.raft.is_serving
            and context.raft.term == term
            and (self._backlogs or context.clock.monotonic() < self._refresh_until_s)
        ):
            with context.tasks.health.attempt(TASK):
                await self._refresh()
            await asyncio.sleep(REFRESH_S)
        context.tasks.health.record_success(TASK)
        self._backlogs, self._slowest = {}, {}
        self._consumption, self._is_refreshing = None, False

    async def _refresh(self) -> None:
        context = self._context
        for name in [each for each in self._unmeasured_counts if not context.store.topic(each)]:
            del self._unmeasured_counts[name]
        self._consumption, self._slowest = await Consumption.load(context), {}
        for topic_id, backlog in list(self._backlogs.items()):
            is_exact = False
            while not is_exact:
                topic = context.store.topic_by_id(topic_id)
                if topic is None or not policy_of(topic).has_backlog_limit:
                    del self._backlogs[topic_id]
                    break
                try:
                    is_exact = self._measure(topic, backlog)
                except FATAL_ERRORS:
                    raise
                except DLedgerError as error:
                    context.tasks.health.record_failure(TASK, f"topic {topic.name}: {error}")
                    break
                await asyncio.sleep(SURVEY_PAUSE_S if backlog.survey and backlog.is_known else 0)

    def _measure(self, topic: TopicConfig, backlog: Backlog, steps: int = 1) -> bool:
        """Measure a backlog with bounded work. Return False if it needs further calls."""
        context, store = self._context, self._context.store
        context.raft.apply_deferred()  # committed sends no longer count as in flight
        if backlog.resolved_at is None:
            backlog.resolved_at = context.log.last_index
        if store.applied_index < backlog.resolved_at:
            return True  # the state lacks sends that may yet be committed, so keep the estimate
        began_s = context.clock.monotonic()
        has_size = policy_of(topic).backlog_bytes_max is not None
        survey = backlog.survey or self._survey(topic, has_size=has_size)
        backlog.survey = None  # an error discards it
        if is_exact := survey.advance(steps):
            backlog.count, backlog.size_bytes = survey.totals()
            backlog.is_known, self._slowest[topic.name] = True, survey.slowest_group
        else:
            backlog.survey = survey
        ended_s = context.clock.monotonic()
        backlog.fresh_until_s = ended_s + max(MEASURE_AGAIN_S, _COST_SHARE * (ended_s - began_s))
        return is_exact

    def _upper_bound(self, topic: TopicConfig) -> Backlog:
        context = self._context
        context.raft.apply_deferred()
        queue_ids = range(topic.queue_count)
        bounds = (context.store.queue_bounds(topic.topic_id, queue_id) for queue_id in queue_ids)
        count = sum(high - low for low, high in bounds)
        return Backlog(count, context.log.size_bytes if count else 0, is_known=False)

    def _survey(self, topic: TopicConfig, *, has_size: bool = False) -> Survey:
        store = self._context.store
        groups = (self._consumption or Consumption(store, {})).groups_of(topic.name)
        return Survey(store, topic, groups, has_size=has_size)

    def _slowest_group(self, topic: TopicConfig) -> str | None:
        """Return the slowest consumer group, judged by the first queues if there are many."""
        if topic.name not in self._slowest:
            survey = self._survey(topic)
            survey.advance()
            self._slowest[topic.name] = survey.slowest_group
        return self._slowest[topic.name]

    def _refusal(self, topic: TopicConfig, reason: str) -> str:
        """Count and log a refused send, and return the text of its error."""
        text = f"[BACKLOG] topic {topic.name} refuses sends: {reason}"
        if self._consumption is None:
            self._start_refreshing()
        else:
            group = self._slowest_group(topic)
            text += f"; its slowest consumer group is {group}" if group else "; it has no consumer"
        text += subscribers_advice(topic)
        now_s = self._context.clock.monotonic()
        if now_s >= self._quiet_until_s:
            self._quiet_until_s = now_s + LOG_INTERVAL_S
            logger.warning("send refused: topic=%s reason=%s", topic.name, text)
        self._refresh_until_s = now_s + REFRESH_AFTER_REFUSAL_S
        counts = self._context.counters.backlog_refusals
        counts[topic.name] = counts.get(topic.name, 0) + 1
        return text
