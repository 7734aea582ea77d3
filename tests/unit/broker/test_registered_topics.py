"""Tests for the set of topics that a broker registers with the nameservers."""

from broker.cluster.registration import registered_topics
from dledger.model import TopicConfig


def test_stored_topics_win_over_the_system_topics_of_the_same_name():
    system = [TopicConfig(name="s", read_queue_count=1), TopicConfig(name="x")]
    stored = {"s": TopicConfig(name="s", read_queue_count=9), "t": TopicConfig(name="t")}
    found = registered_topics(system, stored)
    assert set(found) == {"s", "t", "x"}
    assert found["s"].read_queue_count == 9
