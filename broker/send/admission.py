"""Admission: the rules that a send must pass in its topic. Serving leader only.

Every send passes `SendAdmission.admit` just before it is appended: plain, delayed, transactional
and deduplicated ones, and the outputs of ack-and-send. A send to an exchange is also checked
against the queues that it reaches, because its copies can only be delayed, not refused. A fast path
takes a message only if its topic has no rules (`has_rules`).

`broker.append.write_gate` has the checks of the broker group as a whole, such as for a full disk.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from broker.append.fence import FencedError, RetiredError
from broker.append.kept_share import DELAYED, TRANSACTIONS
from broker.context import BrokerContext
from broker.delays.limits import check_timer_share
from broker.messages.envelopes import find_reached_queue
from broker.messages.retention_policy import policy_of
from broker.replicated.transaction_table import HALF_TOPIC
from broker.send.backlog_limits import Backlog, BacklogLimits
from broker.send.encoding import EncodedSend, Origin
from broker.send.lite_admission import admit_lite
from broker.send.message_ttl import TtlTopics
from broker.send.team_admission import (
    TeamCharge,
    admit_for_teams,
    has_send_rate,
    is_owed,
    needs_admission,
)
from broker.send.trace_share import trace_refusal
from broker.system_topics import FORBIDDEN_SEND_TOPICS
from broker.topics.automatic_attributes import check_unchanged
from dledger.attributes import MESSAGE_BYTES_MAX, SEND_LIMITS, value_of
from dledger.codes import (
    EXCHANGE_SUFFIX,
    GROUP_TOPIC_PREFIXES,
    RETRY_PREFIX,
    Permission,
)
from dledger.errors import DLedgerError, MessageRejectedError, PermissionDeniedError
from dledger.message import iter_batch
from dledger.message.trace import TRACE_TOPIC
from dledger.model import TopicConfig
from dledger.resources import Resource

_WRITE: Final = int(Permission.WRITE)


def topic_refusal(
    name: str, topic: TopicConfig | None, context: BrokerContext
) -> DLedgerError | None:
    """Return the error that refuses every send to a topic, or None if the topic accepts sends.

    `topic` is None if the topic does not exist yet; then only the name is checked.
    """
    if name in FORBIDDEN_SEND_TOPICS:
        return PermissionDeniedError(f"sending to topic {name} is forbidden")
    if topic is not None and not topic.permission & _WRITE:
        return PermissionDeniedError(
            f"the broker[{context.config.broker_name}] sending message to topic {name} is forbidden"
        )
    if context.fence.is_fenced and not name.startswith(GROUP_TOPIC_PREFIXES):
        return FencedError(context.config.broker_name)
    if context.fence.stored.is_retired:
        return RetiredError(context.config.broker_name)
    return None


def has_rules(topic: TopicConfig, context: BrokerContext) -> bool:
    """Return whether even a plain message for a topic needs the general handler."""
    name = topic.name
    is_special = name.startswith(GROUP_TOPIC_PREFIXES) or name.endswith(EXCHANGE_SUFFIX)
    if (
        is_special
        or name == TRACE_TOPIC
        or topic_refusal(name, topic, context)
        or needs_admission(context, name)
    ):
        return True
    return bool(topic.attributes) and (
        topic.has_priorities
        or topic.is_lite
        or policy_of(topic).keep_until_consumed
        or not SEND_LIMITS.isdisjoint(topic.attributes)
    )


class _Cost(NamedTuple):
    """A request's share of one topic's quota and backlog."""

    topic: TopicConfig
    message_count: int
    body_bytes: int
    backlog: Backlog | None
    backlog_count: int
    backlog_bytes: int
    is_owed: bool


class Charge:
    """The costs of an admitted request. Call `begin` once the appender has accepted it."""

    __slots__ = ("_context", "_costs", "_sends", "_teams")

    def __init__(
        self,
        context: BrokerContext,
        sends: Sequence[EncodedSend],
        costs: list[_Cost],
        teams: TeamCharge | None,
    ) -> None:
        self._context = context
        self._sends = sends
        self._costs = costs
        self._teams = teams

    def begin(self) -> None:
        """Charge the quotas, and count the messages as in flight."""
        self._count_timers(1)
        context = self._context
        if self._teams is not None:
            self._teams.begin()
        for cost in self._costs:
            now_s = context.clock.monotonic()
            context.quotas.charge_send(
                cost.topic, cost.message_count, cost.body_bytes, now_s, is_owed=cost.is_owed
            )
            if cost.backlog is not None:
                cost.backlog.begin_send(cost.backlog_count, cost.backlog_bytes)

    def end(self, error: DLedgerError | None) -> None:
        """Record the outcome of the append, after `begin`."""
        self._count_timers(-1)
        if self._teams is not None:
            self._teams.end()
        is_stored = True if error is None else False if error.definite else None
        for cost in self._costs:
            if cost.backlog is not None:
                cost.backlog.end_send(cost.backlog_count, cost.backlog_bytes, is_stored=is_stored)

    def _count_timers(self, sign: int) -> None:
        for send in self._sends:
            if send.due_ms:
                add, name = self._context.usage.add_in_flight, send.topic.name
                add(Resource.DELAYED_MESSAGES, name, sign * send.count)
                add(Resource.DELAYED_BYTES, name, sign * send.encoded.size_bytes)


class SendAdmission:
    """The rules of all topics, and the state that they need."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context
        self._ttl_topics = TtlTopics(context)
        self.backlogs = BacklogLimits(context)

    def admit(
        self, sends: Sequence[EncodedSend], *, is_trial: bool = False, has_ids: bool = False
    ) -> Charge:
        """Check the sends of one request, which the caller appends in this loop iteration.

        Args:
            sends: The sends. The strictest origin among those for a topic applies to their total.
            is_trial: The caller will append nothing.
            has_ids: Each message comes with a new deduplication id.

        Raises:
            DLedgerError: The request is refused. Nothing was charged.
        """
        by_topic: dict[int, list[EncodedSend]] = {}
        for send in sends:
            self._check_messages(send)
            if send.topic.attributes or has_send_rate(self._context.teams.owner(send.topic.name)):
                by_topic.setdefault(send.topic.topic_id, []).append(send)
        teams = admit_for_teams(self._context, sends, has_ids=has_ids)
        charge = Charge(
            self._context, sends, [self._check_totals(each) for each in by_topic.values()], teams
        )
        for send in sends:
            if send.encoded.has_ttl and not is_trial:
                self._ttl_topics.mark(send.topic)
        return charge

    def _check_messages(self, send: EncodedSend) -> None:
        """Apply the rules that depend on the kind and content of the messages."""
        context, topic, header = self._context, send.topic, send.header
        if refusal := topic_refusal(topic.name, topic, context):
            raise refusal
        is_limited = send.origin is not Origin.PENDING_OUTPUT
        batch = send.body if header.batch else b""
        admit_lite(context, topic, header.properties, batch, is_limited=is_limited)
        if not is_limited:
            return
        if topic.name == TRACE_TOPIC and (refusal := trace_refusal(context)):
            raise refusal
        self._check_size(send)
        if send.due_ms:
            self._check_delayed(send)
        elif send.target.name == HALF_TOPIC:
            context.gate.check_kept_data(TRANSACTIONS, topic.name)

    def _check_delayed(self, send: EncodedSend) -> None:
        usage, name, is_output = self._context.usage, send.topic.name, send.origin.is_output
        if name in self._context.deleting_queues or self._context.store.topic(name) is None:
            check_unchanged(self._context, name, send.topic)  # or it is confirmed, but dropped
        is_retry = name.startswith(RETRY_PREFIX)  # a consumer needs its retry to continue
        check_timer_share(
            usage, name, send.count, send.encoded.size_bytes, is_output=is_output or is_retry
        )
        if not is_retry:
            self._context.gate.check_kept_data(DELAYED, name, is_output=is_output)

    def _check_size(self, send: EncodedSend) -> None:
        """Refuse a body that is too large for its topic, or for a queue that it is routed to."""
        topic = send.topic
        may_have_limit = topic.attributes or topic.name.endswith(EXCHANGE_SUFFIX)
        if not may_have_limit or topic.name.startswith(GROUP_TOPIC_PREFIXES):
            return

        def is_too_small(each: TopicConfig) -> bool:
            limit = value_of(each.attributes, MESSAGE_BYTES_MAX)
            return limit is not None and len(send.body) > limit and _largest_body(send) > limit

        store, stored = self._context.store, send.encoded.stored()
        refusing = (
            topic if is_too_small(topic) else find_reached_queue(store, topic, stored, is_too_small)
        )
        if refusing is not None:
            raise MessageRejectedError(
                f"message body of {_largest_body(send)} bytes exceeds {MESSAGE_BYTES_MAX} = "
                f"{refusing.attributes[MESSAGE_BYTES_MAX]} of topic {refusing.name}"
            )

    def _check_totals(self, sends: list[EncodedSend]) -> _Cost:
        """Apply the rules that depend on the amount that a request sends to one topic."""
        topic, origin = sends[0].topic, min(send.origin for send in sends)
        count = body_bytes = needed_count = needed_bytes = backlog_count = backlog_bytes = 0
        for send in sends:
            size_bytes = send.encoded.size_bytes
            count += send.count
            body_bytes += len(send.body)
            # Delayed messages do not add up in the backlog, so each needs room only for itself.
            needed_count += 1 if send.due_ms else send.count
            needed_bytes += max(map(len, send.encoded.stored())) if send.due_ms else size_bytes
            if send.target is send.topic:  # other messages count once they are in the topic
                backlog_count += send.count
                backlog_bytes += size_bytes
        stored = (message for send in sends for message in send.encoded.stored())
        backlog = self.backlogs.check(topic, origin, needed_count, needed_bytes, stored)
        quotas, now_s = self._context.quotas, self._context.clock.monotonic()
        are_owed = all(map(is_owed, sends))
        quotas.check_send(topic, count, body_bytes, now_s, is_owed=are_owed)
        return _Cost(topic, count, body_bytes, backlog, backlog_count, backlog_bytes, are_owed)


def _largest_body(send: EncodedSend) -> int:
    if not send.header.batch:
        return len(send.body)
    return max(len(body) for _, body, _ in iter_batch(send.body))
