"""Tests for the decisions between the attempts to send a batch."""

from unittest.mock import Mock

import pytest

from dledger.client.config import ProducerConfig
from dledger.client.producer.accumulator import Pending
from dledger.client.producer.batch_retries import (
    HINTS_MAX,
    STALE_ROUTE_ATTEMPTS_MAX,
    Action,
    BatchRetries,
    Decision,
    NoTimeLeftError,
    Remedy,
    final_error,
)
from dledger.client.retry import IMMEDIATE_RETRIES_MAX
from dledger.codes import Refusal, ResponseCode
from dledger.errors import BrokerResponseError, ConnectFailedError, RequestTimeoutError

TIMEOUT = RequestTimeoutError("no response")
INVALID = BrokerResponseError(ResponseCode.MESSAGE_ILLEGAL, "")
BUSY = BrokerResponseError(ResponseCode.SYSTEM_BUSY, "")
UNAVAILABLE = BrokerResponseError(ResponseCode.SERVICE_NOT_AVAILABLE, "")
NO_TOPIC = BrokerResponseError(ResponseCode.TOPIC_NOT_EXIST, "")
NO_QUEUE = BrokerResponseError(ResponseCode.INVALID_PARAMETER, "").because(Refusal.NO_SUCH_QUEUE)
QUOTA = BrokerResponseError(ResponseCode.MESSAGE_ILLEGAL, "").because(Refusal.BATCH_OVER_QUOTA, 5)


def items(count=2, **fields):
    return [Pending(Mock(), "", b"", b"", deadline=10.0 + n, **fields) for n in range(count)]


def retries_of(batch=None, *, may_leave=True, is_final=None, **settings):
    config = ProducerConfig(**settings)
    return BatchRetries(batch or items(), config, TIMEOUT, may_leave=may_leave, is_final=is_final)


def fail(retries, error, leader="a", *, deduplicates=True):
    return retries.decide(error, address="a", leader=leader, deduplicates=deduplicates)


@pytest.mark.parametrize(
    ("error", "leader", "expected"),
    [
        (BUSY, "a", Decision(Action.RETRY, pauses=True)),
        (INVALID, "a", Decision(Action.SPLIT)),
        (QUOTA, "a", Decision(Action.SHRINK)),
        (NO_TOPIC, "a", Decision(Action.MOVE, Remedy.REFRESH_ROUTE, pauses=True)),
        (NO_QUEUE, "a", Decision(Action.MOVE, Remedy.REFRESH_ROUTE, pauses=True)),
        (UNAVAILABLE, "a", Decision(Action.MOVE, Remedy.AVOID_GROUP, pauses=True)),
        (UNAVAILABLE, "b", Decision(Action.RETRY)),
        (UNAVAILABLE, None, Decision(Action.MOVE, Remedy.SEEK_LEADER)),
        (TIMEOUT, None, Decision(Action.RETRY, Remedy.SEEK_LEADER)),
    ],
)
def test_the_decision_after_a_first_failure(error, leader, expected):
    assert fail(retries_of(), error, leader) == expected


@pytest.mark.parametrize("leader", ["a", "b", None])
@pytest.mark.parametrize("error", [BUSY, INVALID, QUOTA, NO_TOPIC, NO_QUEUE, UNAVAILABLE, TIMEOUT])
def test_a_batch_that_may_be_stored_is_neither_split_nor_moved(error, leader):
    retries = retries_of()
    fail(retries, TIMEOUT)
    assert fail(retries, error, leader).action in (Action.RETRY, Action.FAIL)


def test_an_unknown_outcome_binds_a_batch_only_if_a_retry_is_deduplicated():
    assert fail(retries_of(), TIMEOUT, None, deduplicates=False).action is Action.MOVE
    assert fail(retries_of(retry_unknown=False), TIMEOUT).action is Action.FAIL


def test_a_batch_stays_if_it_is_pinned_or_has_no_other_broker_group():
    for retries in (retries_of(may_leave=False), retries_of(items(pinned=True))):
        assert fail(retries, UNAVAILABLE, None).action is Action.RETRY
        assert fail(retries, NO_QUEUE).action is Action.MOVE


@pytest.mark.parametrize("error", [INVALID, QUOTA])
def test_a_single_item_that_is_refused_fails_with_the_reason(error):
    [item] = batch = items(1)
    assert fail(retries_of(batch), error).action is Action.FAIL
    raised = final_error(item, error)
    assert (raised.refusal, raised.advised_count) == (error.refusal, error.advised_count)


def test_advice_to_shrink_counts_as_no_attempt():
    batch = items()
    fail(retries_of(batch), QUOTA)
    assert [item.attempts for item in batch] == [0, 0]


def test_refusals_and_stale_routes_are_limited_across_queues():
    batch = items(1)
    actions = [fail(retries_of(batch, refusals_max=2), NO_TOPIC).action for _ in range(3)]
    assert actions == [Action.MOVE, Action.MOVE, Action.FAIL]
    batch = items(1)
    actions = [fail(retries_of(batch), NO_QUEUE).action for _ in range(STALE_ROUTE_ATTEMPTS_MAX)]
    assert actions == [Action.MOVE] * (STALE_ROUTE_ATTEMPTS_MAX - 1) + [Action.FAIL]


def test_the_caller_can_make_a_refusal_final():
    is_final = Mock(return_value=True)
    full = BrokerResponseError(ResponseCode.SYSTEM_BUSY, "").because(Refusal.BACKLOG_FULL)
    assert fail(retries_of(is_final=is_final), full).action is Action.SPLIT
    is_final.assert_called_once_with(Refusal.BACKLOG_FULL, 2)


def test_the_first_hints_at_a_leader_are_followed_at_once_and_without_doubt():
    retries = retries_of()
    for count in range(1, 6):
        assert fail(retries, UNAVAILABLE, "b").pauses == (count > IMMEDIATE_RETRIES_MAX)
        assert retries.doubts_leader == (count >= HINTS_MAX)
    fail(retries, BUSY)
    assert not retries.doubts_leader


def test_a_bound_batch_is_retried_until_its_last_message_expires():
    batch = items()
    retries = retries_of(batch)
    assert (retries.deadline, retries.last_start) == (10.0, 9.8)
    assert retries.by_expiry(9.7) == ([], batch)
    assert retries.by_expiry(retries.last_start) == (batch[:1], batch[1:])
    fail(retries, TIMEOUT)
    assert retries.deadline == 11.0
    assert retries.by_expiry(retries.last_start) == (batch, [])


def test_a_failed_search_for_the_leader_does_not_hide_the_error_of_an_attempt():
    retries, no_leader = retries_of(), ConnectFailedError("no leader")
    retries.record_no_leader(no_leader)
    assert retries.error is no_leader
    fail(retries, BUSY)
    retries.record_no_leader(no_leader)
    assert retries.error is BUSY


DISK_FULL = BrokerResponseError(ResponseCode.SERVICE_NOT_AVAILABLE, "disk full")


def test_a_message_that_moved_just_before_its_deadline_fails_with_its_last_error():
    [item] = batch = items(1)
    assert fail(retries_of(batch), DISK_FULL).action is Action.MOVE
    raised = final_error(item, NoTimeLeftError("timed out"))
    assert raised.__cause__ is DISK_FULL
    assert raised.definite
    assert str(raised).endswith(f"it was not stored: {DISK_FULL}")


@pytest.mark.parametrize("last", [NoTimeLeftError("timed out"), TIMEOUT])
def test_a_part_of_a_split_batch_does_not_fail_with_the_refusal_of_the_whole(last):
    batch = items()
    too_large = BrokerResponseError(ResponseCode.MESSAGE_ILLEGAL, "too large")
    assert fail(retries_of(batch), too_large).action is Action.SPLIT
    raised = final_error(batch[1], last)
    assert raised.__cause__ is last
    assert "too large" not in str(raised)


@pytest.mark.parametrize("last", [TIMEOUT, ConnectFailedError("down"), UNAVAILABLE])
def test_a_later_failure_decides_the_outcome_but_keeps_the_reason_of_the_leader(last):
    [item] = batch = items(1)
    fail(retries_of(batch), DISK_FULL)
    fail(retries_of(batch), last, leader=None)
    raised = final_error(item, last)
    assert "disk full" in str(raised)
    assert "disk full" not in str(last)
    assert raised.definite == (last is not TIMEOUT)


@pytest.mark.parametrize("code", [ResponseCode.SERVICE_NOT_AVAILABLE, ResponseCode.SYSTEM_BUSY])
def test_a_batch_leaves_a_full_broker_group_once_before_it_is_deferred(code):
    refusal, batch = Refusal.BOUND_QUEUE_FULL, items()
    full = BrokerResponseError(code, "").because(refusal)
    for action in (Action.MOVE, Action.DEFER):
        retries = BatchRetries(
            batch, ProducerConfig(), TIMEOUT, may_leave=True, deferred_refusals=frozenset({refusal})
        )
        assert fail(retries, full) == Decision(action, Remedy.AVOID_GROUP)


def test_a_delayed_batch_leaves_a_full_disk_whole():
    full = BrokerResponseError(ResponseCode.SERVICE_NOT_AVAILABLE, "").because(Refusal.TIMERS_FULL)
    assert fail(retries_of(items(is_delayed=True)), full).action is Action.MOVE


def test_a_timeout_is_not_a_final_refusal():
    assert fail(retries_of(is_final=lambda *_: True), TIMEOUT) == fail(retries_of(), TIMEOUT)
