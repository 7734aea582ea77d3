"""Tests for the matching of routing keys against the patterns of topic exchanges."""

import pytest

from dledger.message.binding_rules import BindingRule


@pytest.mark.parametrize(
    ("pattern", "matching", "others"),
    [
        ("#", ["", "a", "a..b"], []),
        ("*", ["a"], ["", "a.b"]),
        ("a.*.b", ["a.x.b", "a..b"], ["a.b", "a.x.y.b"]),
        ("a.#.b.#", ["a.b", "a.b.b", "a.x.b.y.z"], ["a", "b", "a.x"]),
        ("a*", ["a*"], ["a", "ab"]),
        ("#." * 60 + "z", ["z"], ["a." * 120 + "y"]),
    ],
)
def test_topic_patterns(pattern, matching, others):
    rule = BindingRule("topic", pattern)
    assert [key for key in matching + others if rule.matches("x", key)] == matching
