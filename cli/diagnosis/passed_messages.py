"""Explanations for a message that its consumer group has passed. No I/O.

That an offset is beyond a message does not show that a consumer had it. The offset's history must
show that the group's own consumers moved it, with a filter that matches the message.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from broker.messages.expiry import earlier_age_ms
from cli.diagnosis.causes import At, Cause, Reason, State, because, unknown
from dledger.codes import GROUP_TOPIC_PREFIXES, TTL_PROPERTY
from dledger.errors import DLedgerError
from dledger.message import trim
from dledger.message.send_rules import parse_ttl_ms
from dledger.offset_history import EventKind, OffsetEvent, passages

if TYPE_CHECKING:
    from dledger.message import ReceivedMessage

ACKNOWLEDGED: Final = because(
    Cause.ACKNOWLEDGED, State.DONE, "acknowledged by a consumer of the group"
)


def explain_passed(message: ReceivedMessage, history: Sequence[OffsetEvent], now_ms: int) -> Reason:
    """Explain how a consumer group got past a message that has no retry or dead letter."""
    found: list[Reason] = []
    discard: OffsetEvent | None = None
    for event in passages(history, message.queue_offset):
        reason = _of_event(message, event, now_ms)
        if discard is not None and reason.cause is Cause.ACKNOWLEDGED:
            # The history does not record whether the reset undid the discard.
            text = "{how} at {at}, but a later reset may have brought it back"
            reason = unknown(text, how=discard.detail, at=At(discard.at_ms))
        elif event.kind == EventKind.DISCARDED:
            discard = event
        found.append(reason)
    if not found:
        return unknown("the group's offset is past it, but there is no record of how it got there")
    # After a reset to an earlier offset, an acknowledgement in any passage counts.
    for cause in (Cause.ACKNOWLEDGED, Cause.UNKNOWN):
        for reason in found:
            if reason.cause is cause:
                return reason
    if found[-1].cause is Cause.FILTERED and _had_another_filter(message, history):
        # An offset does not record what was finished beyond it.
        text = "unknown: the group's earlier filter may have matched it; afterwards it was "
        return replace(found[-1].after(text), state=State.UNKNOWN, cause=Cause.UNKNOWN)
    return found[-1]


def _had_another_filter(message: ReceivedMessage, history: Sequence[OffsetEvent]) -> bool:
    """Return whether the group's filter changed after a message was stored."""
    periods = [event for event in history if event.is_period]
    return any(event.at_ms >= message.store_timestamp_ms for event in periods[1:])


def explain_finished(
    message: ReceivedMessage, expression: str, *, is_sql: bool, ttl_ms: int, now_ms: int
) -> Reason:
    """Explain a message that consumers with a filter, in a topic with a TTL, have gone past."""
    try:
        is_wanted = matches(message, expression, is_sql=is_sql)
    except DLedgerError:
        return unknown("the group's filter {filter} is invalid here", filter=expression)
    if not is_wanted:
        text = "filtered out: its tag is {tag}, and the group subscribed to {filter}"
        if is_sql:
            text = "filtered out: its properties do not satisfy the group's SQL filter {filter}"
        elif not message.tags:
            text = "filtered out: it has no tag, and the group subscribed to {filter}"
        return because(Cause.FILTERED, State.PASSED, text, filter=expression, tag=message.tags)
    if expired_ms := expiry_ms(message, ttl_ms, now_ms):
        text = "its time to live ended at {expiry}; it either expired or was acknowledged"
        return unknown(text, expiry=At(expired_ms))
    return ACKNOWLEDGED


def expiry_ms(message: ReceivedMessage, ttl_ms: int, now_ms: int) -> int:
    """Return when a message's time to live has ended, or 0. `ttl_ms` is its topic's, or 0."""
    own = message.properties.get(TTL_PROPERTY, "").encode(errors="replace")
    ttl_ms = parse_ttl_ms(own) or ttl_ms
    expired_ms = message.store_timestamp_ms - earlier_age_ms(message) + ttl_ms
    return expired_ms if ttl_ms and expired_ms <= now_ms and not is_copy(message) else 0


def matches(message: ReceivedMessage, expression: str, *, is_sql: bool) -> bool:
    """Return whether a message passes a tag or SQL filter.

    Raises:
        SubscriptionParseError: The SQL filter is invalid.
    """
    if is_sql:
        from broker.filters.sql import compile_sql  # a large import that few commands need

        return compile_sql(expression).matches(message.properties)
    tags = {trim(part) for part in expression.split("||")} - {""}
    return not tags or "*" in tags or trim(message.tags) in tags


def is_copy(message: ReceivedMessage) -> bool:
    """Return whether a message is a retry or a dead letter."""
    return message.topic.startswith(GROUP_TOPIC_PREFIXES)


def _of_event(message: ReceivedMessage, event: OffsetEvent, now_ms: int) -> Reason:
    at, was_delivered = At(event.at_ms), message.queue_offset < event.delivered
    match event.kind:
        case EventKind.STARTED:
            text = (
                f"never delivered: the group started after it, at offset {event.end:,}, at {{at}}"
            )
            return because(Cause.BEFORE_START, State.PASSED, text, at=at)
        case EventKind.SKIPPED:
            text = "skipped by an operator at {at}, before the broker had an acknowledgement"
            return because(Cause.SKIPPED, State.PASSED, text, at=at)
        case EventKind.DISCARDED if event.acked:
            text = "some jobs around it were {how} at {at}, and it may be one of them"
            return unknown(text, how=event.detail, at=at)
        case EventKind.DISCARDED:
            text = "{how} at {at}, before the broker had an acknowledgement"
            return because(Cause.SKIPPED, State.PASSED, text, how=event.detail, at=at)
        case EventKind.RESET:
            text = f"skipped: the offset was reset from {event.start:,} to {event.end:,} at {{at}}"
            if was_delivered:
                text += "; a consumer had fetched it and may have processed it"
            return because(Cause.RESET, State.PASSED, text, at=at)
        case EventKind.CONSUMED if was_delivered:
            return unknown("the group's filter changed at {at}, around its delivery", at=at)
        case EventKind.CONSUMED:
            return explain_finished(
                message, event.detail, is_sql=event.is_sql, ttl_ms=event.ttl_ms, now_ms=now_ms
            )
        case _:
            text = "the group's offset is past it, but {why}"
            return unknown(text, why=event.detail or "this version cannot read the record")
