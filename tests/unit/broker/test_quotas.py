"""Tests for the token buckets that enforce message and byte quotas."""

from contextlib import suppress

import pytest

from broker.capacity.quotas import PullQuotaExceededError, QuotaExceededError, Quotas
from dledger.attributes import ATTRIBUTES, QUOTA_BYTES, QUOTA_MESSAGES
from dledger.errors import InvalidParameterError, MessageRejectedError
from dledger.model import GroupConfig, TopicConfig
from dledger.teams import Quota, Team, TeamDirectory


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


def test_the_topics_and_groups_of_a_team_share_its_rates():
    team = Team("shop", ("shop-",), {Quota.SEND_MESSAGES: 10, Quota.DELIVERY_MESSAGES: 5})
    quotas = Quotas(TeamDirectory([team]))
    send(quotas, TopicConfig(name="shop-a"), 10, 1, 0.0)
    with pytest.raises(QuotaExceededError, match="team shop: send_messages_per_second = 10"):
        send(quotas, TopicConfig(name="shop-b"), 1, 1, 0.0)
    quotas.check_send(TopicConfig(name="shop-b"), 100, 1, 0.0, is_owed=True)
    send(quotas, TopicConfig(name="shopping"), 100, 1, 0.0)
    assert not quotas.is_throttling(team, Quota.DELIVERY_MESSAGES, 0.0)
    quotas.pulled(GroupConfig(name="shop-a"), 5, 1, 0.0)
    with pytest.raises(PullQuotaExceededError, match="team shop"):
        quotas.check_pull(GroupConfig(name="shop-b"), 0.0)
    assert "team shop" in quotas.pull_limit(GroupConfig(name="shop-b"), 1.0)
    assert quotas.pull_limit(GroupConfig(name="shop-b"), 10.0) is None
    assert quotas.refused == 2


@pytest.mark.parametrize("rate", ["10", "9"])
def test_changing_a_topic_does_not_refill_its_bucket(rate):
    quotas = Quotas()
    send(quotas, TopicConfig(name="t", attributes={QUOTA_MESSAGES: "10"}), 10, 1, 0.0)
    with pytest.raises(QuotaExceededError):
        send(quotas, TopicConfig(name="t", attributes={QUOTA_MESSAGES: rate}), 1, 1, 0.0)


def test_a_replay_stops_the_sends_of_its_team_only_briefly():
    quotas = Quotas(TeamDirectory([Team("shop", ("shop",), {"send_messages_per_second": 1})]))
    quotas.charge_send(TopicConfig(name="%RETRY%shop"), 1000, 1, 0.0, is_owed=True)
    quotas.check_send(TopicConfig(name="shop"), 1, 1, 3.0)


def test_a_group_that_retries_slowly_gets_a_part_of_its_teams_rate():
    quotas = Quotas(TeamDirectory([Team("shop", ("shop-",), {Quota.DELIVERY_MESSAGES: 20})]))
    delivered = {"shop-fast": 0, "shop-slow": 0}
    for tick in range(2000):
        for name in delivered if tick % 100 == 0 else ["shop-fast"]:
            group, now_s = GroupConfig(name=name), tick / 100
            with suppress(PullQuotaExceededError):
                quotas.check_pull(group, now_s)
                count, _ = quotas.trim_pull(group, 4, 1, now_s)
                quotas.pulled(group, count, 1, now_s)
                delivered[name] += count
    assert delivered["shop-slow"] == 80
    assert 400 <= sum(delivered.values()) <= 420


def test_small_reads_do_not_wait_behind_a_group_that_drains_a_backlog():
    quotas = Quotas(TeamDirectory([Team("shop", ("shop-",), {Quota.DELIVERY_MESSAGES: 1000})]))
    delivered = {"shop-small": 0, "shop-bulk": 0}
    for tick in range(500):
        for name, wanted in (("shop-small", 1), ("shop-bulk", 256)):
            group, now_s = GroupConfig(name=name), tick / 50
            with suppress(PullQuotaExceededError):
                quotas.check_pull(group, now_s)
                count, _ = quotas.trim_pull(group, wanted, 1, now_s)
                quotas.pulled(group, count, 1, now_s)
                delivered[name] += count
    assert delivered["shop-small"] == 500
    assert 10_000 <= sum(delivered.values()) <= 11_000


def test_a_group_that_takes_the_last_token_lets_the_others_go_first():
    quotas = Quotas(TeamDirectory([Team("shop", ("shop-",), {Quota.DELIVERY_MESSAGES: 1000})]))
    quotas.pulled(GroupConfig(name="shop-first"), 999, 1, 0.0)
    quotas.pulled(last := GroupConfig(name="shop-last"), 1, 1, 0.0)
    with pytest.raises(PullQuotaExceededError):
        quotas.check_pull(last, 0.1)
