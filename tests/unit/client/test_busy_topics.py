"""Tests of how long a call of ack-and-send waits for a topic that has refused outputs."""

import math

from dledger import MessageQueue
from dledger.client.consumer.busy_topics import BusyTopics

FULL, OTHER = ([MessageQueue(topic, "broker-a", 0)] for topic in ("full", "other"))


def patience_s(busy, queues, now_s, *, is_leased=False):
    return busy.take_patience_s(queues, now_s, is_leased=is_leased, is_repeated=False)


def test_only_a_long_wait_marks_its_own_topics_until_they_accept_an_output():
    busy = BusyTopics(10)
    busy.record_failure(FULL, 0, 0.5)
    assert patience_s(busy, FULL, 1) == math.inf
    busy.record_failure(FULL, 1, 3)
    assert (patience_s(busy, FULL, 4), patience_s(busy, OTHER, 4)) == (0, math.inf)
    busy.record_success(FULL)
    assert patience_s(busy, FULL, 5) == math.inf


def test_one_call_a_minute_waits_again_unless_it_has_a_lease():
    busy = BusyTopics(10)
    busy.record_failure(FULL + OTHER, 0, 10)
    assert patience_s(busy, FULL, 69) == patience_s(busy, FULL, 70, is_leased=True) == 0
    assert (patience_s(busy, FULL, 70), patience_s(busy, OTHER, 70)) == (math.inf, 0)
