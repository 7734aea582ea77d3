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


def test_one_call_waits_again_after_a_rest():
    busy = BusyTopics(10)
    busy.record_failure(FULL + OTHER, 0, 10)
    assert patience_s(busy, FULL, 69) == 0
    assert (patience_s(busy, FULL, 70), patience_s(busy, OTHER, 70)) == (math.inf, 0)
    found = [patience_s(busy, FULL, now_s, is_leased=True) for now_s in (129, 130, 135, 136)]
    assert found == [0, 1, 0, 1]


def test_the_delay_of_a_leased_input_grows_with_the_time_that_its_topic_is_busy():
    busy = BusyTopics(10)
    busy.record_failure(FULL, 0, 10)
    busy.record_failure(FULL, 70, 80)
    assert [busy.redelivery_delay_s({"full"}, now_s) for now_s in (110, 9999)] == [50, 300]
    assert busy.redelivery_delay_s({"other"}, 110) == 0


def test_the_delay_of_an_input_grows_while_its_output_topic_has_no_route():
    busy = BusyTopics(10)
    busy.record_route("down", 0, is_missing=True)
    busy.record_route("down", 50, is_missing=True)
    assert busy.redelivery_delay_s({"down"}, 100) == 50
    busy.record_route("down", 101, is_missing=False)
    assert busy.redelivery_delay_s({"down"}, 102) == 0
