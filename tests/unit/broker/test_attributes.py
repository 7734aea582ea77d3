"""Tests for changes to the attributes of topics and consumer groups."""

import pytest

from broker.topics.attributes import alter, change_attributes
from dledger.errors import (
    InvalidParameterError,
)


def test_attributes_are_added_changed_and_removed():
    assert change_attributes({"a": "1", "b": "2"}, "+c=3,-a, +b=4 ") == {"b": "4", "c": "3"}
    assert change_attributes({"a": "1"}, "") == {"a": "1"}


@pytest.mark.parametrize("text", ["a=1", "+a", "+a=", "-a=1", "+=1", "+a b=1", "+" + "x" * 300])
def test_malformed_attributes_are_rejected(text):
    with pytest.raises(InvalidParameterError):
        change_attributes({}, text)


def test_attributes_without_effect_are_rejected_by_name():
    with pytest.raises(InvalidParameterError, match="COMPACTION has no effect"):
        change_attributes({}, "+cleanup.policy=COMPACTION")
    assert change_attributes({"cleanup.policy": "COMPACTION"}, "+cleanup.policy=DELETE") == {
        "cleanup.policy": "DELETE"
    }


def test_the_sign_prefix_is_not_part_of_the_attribute_name():
    assert alter({"a": "1", "+b": "2", "c": "3"}, {"+b": "4", "-a": "", "d": "5"}) == {
        "b": "4",
        "c": "3",
        "d": "5",
    }
