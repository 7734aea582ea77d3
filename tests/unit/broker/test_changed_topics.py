"""Tests for the bounded, versioned history of topic changes."""

from broker.cluster.registration import ChangedTopics


def test_since_returns_the_topics_changed_after_a_version():
    changes = ChangedTopics()
    assert changes.since(0) == []
    changes.record(["b"])
    changes.record(["a", "c"])
    changes.record(["b"])
    assert [changes.since(version) for version in range(4)] == [["a", "b", "c"]] * 2 + [["b"], []]


def test_since_returns_none_if_the_history_is_incomplete():
    changes = ChangedTopics(changes_max=2)
    for name in "abc":
        changes.record([name])
    assert changes.since(0) is None
    assert changes.since(1) == ["b", "c"]
    changes.record_all()
    assert changes.since(3) is None
    assert changes.since(4) == []
