"""Tests for the token buckets that enforce message and byte quotas."""

import pytest

from broker.runtime.quotas import PullQuotaExceededError, QuotaExceededError, Quotas
from dledger.attributes import ATTRIBUTES, QUOTA_BYTES, QUOTA_MESSAGES
from dledger.errors import InvalidParameterError, MessageRejectedError
from dledger.model import GroupConfig, TopicConfig


def send(quotas, *cost):
    quotas.check_send(*cost)
    quotas.charge_send(*cost)


def test_without_quota_everything_passes():
    quotas = Quotas()
    for _ in range(1000):
        send(quotas, TopicConfig(name="t"), 10_000, 10**9, 0.0)


def test_a_bucket_allows_one_second_of_quota_and_refills():
    quotas = Quotas()
    topic = TopicConfig(name="t", attributes={QUOTA_MESSAGES: "10"})
    for _ in range(10):
        send(quotas, topic, 1, 100, 5.0)
    with pytest.raises(QuotaExceededError, match=r"topic t: quota.messages_per_second = 10 is"):
        send(quotas, topic, 1, 100, 5.0)
    with pytest.raises(QuotaExceededError):
        send(quotas, topic, 1, 100, 5.05)
    send(quotas, topic, 1, 100, 5.1)
    with pytest.raises(QuotaExceededError):
        send(quotas, topic, 1, 100, 5.1)
    assert quotas.refused == 3


def test_a_send_larger_than_the_quota_passes_and_delays_later_sends():
    quotas = Quotas()
    topic = TopicConfig(name="t", attributes={QUOTA_BYTES: "1000"})
    send(quotas, topic, 1, 5000, 0.0)
    with pytest.raises(QuotaExceededError, match="bytes_per_second"):
        send(quotas, topic, 1, 1, 3.9)
    send(quotas, topic, 1, 1, 4.1)


@pytest.mark.parametrize("attributes", [{QUOTA_MESSAGES: "20"}, {QUOTA_BYTES: "2000"}])
def test_a_batch_of_more_than_two_seconds_is_rejected_with_a_size_that_passes(attributes):
    quotas = Quotas()
    topic = TopicConfig(name="t", attributes=attributes)
    with pytest.raises(
        MessageRejectedError, match=r"a batch of 41 .* send batches of 10$"
    ) as caught:
        send(quotas, topic, 41, 4100, 0.0)
    assert (caught.value.refusal, caught.value.advised_count) == ("batch-over-quota", 10)
    send(quotas, topic, 40, 4000, 0.0)


def test_a_single_message_passes_while_a_batch_waits():
    quotas = Quotas()
    topic = TopicConfig(name="t", attributes={QUOTA_MESSAGES: "20"})
    send(quotas, topic, 20, 1, 0.0)
    with pytest.raises(QuotaExceededError):
        send(quotas, topic, 10, 1, 0.25)
    send(quotas, topic, 1, 1, 0.25)
    send(quotas, topic, 10, 1, 0.55)


def test_a_read_is_trimmed_to_the_quota_that_is_left():
    quotas = Quotas()
    group = GroupConfig(name="g", attributes={QUOTA_MESSAGES: "5", QUOTA_BYTES: "1000"})
    assert quotas.trim_pull(group, 256, 10**6, 0.0) == (5, 1000)
    quotas.pulled(group, 3, 2000, 0.0)
    assert quotas.trim_pull(group, 256, 10**6, 0.0) == (2, 1)
    assert quotas.trim_pull(None, 256, 10**6, 0.0) == (256, 10**6)


def test_a_rejected_send_uses_no_quota():
    quotas = Quotas()
    topic = TopicConfig(name="t", attributes={QUOTA_MESSAGES: "1", QUOTA_BYTES: "1000"})
    send(quotas, topic, 1, 500, 0.0)
    for _ in range(100):
        with pytest.raises(QuotaExceededError):
            send(quotas, topic, 1, 500, 0.5)
    send(quotas, topic, 1, 500, 1.1)


def test_a_changed_quota_takes_effect_immediately():
    quotas = Quotas()
    send(quotas, TopicConfig(name="t", attributes={QUOTA_MESSAGES: "1"}), 2, 1, 0.0)
    send(quotas, TopicConfig(name="t", attributes={QUOTA_MESSAGES: "100"}), 50, 1, 0.0)


def test_a_pull_is_checked_before_and_charged_afterwards():
    quotas = Quotas()
    group = GroupConfig(name="g", attributes={QUOTA_MESSAGES: "5"})
    quotas.check_pull(group, 0.0)
    quotas.pulled(group, 32, 1000, 0.0)
    with pytest.raises(PullQuotaExceededError, match="group g"):
        quotas.check_pull(group, 1.0)
    quotas.check_pull(group, 6.0)
    quotas.check_pull(None, 0.0)


@pytest.mark.parametrize("text", ["0", "-1", "x", "", "nan", "inf", "1e13"])
def test_a_quota_is_a_positive_number(text):
    with pytest.raises(InvalidParameterError, match=r"quota\.bytes_per_second"):
        ATTRIBUTES[QUOTA_BYTES].parse(text)
