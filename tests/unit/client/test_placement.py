"""Tests for queue selection by message properties, and for its warnings."""

import pytest

from dledger import Message
from dledger.client.ignored_options import IgnoredOptions
from dledger.client.producer.accumulator import Priority
from dledger.client.producer.placement import placement, stored_shard_key
from dledger.message import Property

LEVEL, KEY = Property.PRIORITY, Property.SHARDING_KEY


@pytest.mark.parametrize(
    ("batch", "queue", "shard_key", "expected", "warns"),
    [
        ([{"a": "b"}], 3, None, (3, None), False),
        ([{LEVEL: "2"}, {LEVEL: "2"}], None, None, (Priority(2), None), False),
        ([{LEVEL: "2", KEY: "k"}], None, None, (Priority(2), None), True),
        ([{KEY: "k"}, {KEY: "k"}], None, None, (None, "k"), False),
        ([{KEY: "copied"}], None, "k", (None, "k"), False),
        ([{LEVEL: "2"}], None, "k", (None, "k"), True),
        ([{LEVEL: "2"}], 1, None, (1, None), True),
        ([{LEVEL: "1"}, {LEVEL: "3"}], None, None, (Priority(3), None), True),
        ([{LEVEL: "1"}, {}], None, None, (Priority(1), None), True),
        ([{LEVEL: "high"}], None, None, (None, None), True),
        ([{KEY: "k"}, {KEY: "l"}], None, None, (None, None), True),
    ],
)
def test_placement(caplog, batch, queue, shard_key, expected, warns):
    messages = [Message("t", b"", properties=properties) for properties in batch]
    ignored = IgnoredOptions("p")
    for _ in range(2):
        assert placement(messages, queue, shard_key, ignored) == expected
    assert len(caplog.messages) == warns


@pytest.mark.parametrize("key", ["", "a\x01b", "a\x02", "\ud800", "k" * 256], ids=ascii)
def test_a_shard_key_that_is_no_valid_property_is_not_stored(caplog, key):
    assert stored_shard_key(key, IgnoredOptions("p")) == ""
    assert "option=shard_key" in caplog.text
