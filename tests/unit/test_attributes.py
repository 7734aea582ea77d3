"""Tests of the table of topic and consumer group attributes."""

import math

import pytest

from broker.replicated.feature_levels import Level
from dledger.access.policies import Action
from dledger.attributes import ATTRIBUTES, TOPIC_OPTIONS, TopicOptions, changes_for, value_of
from dledger.client.admin.topic_retention import _PROBES
from dledger.errors import InvalidParameterError


def test_each_option_has_a_typed_argument_a_flag_and_a_label():
    assert TopicOptions.__annotations__.keys() == TOPIC_OPTIONS.keys()
    assert all(each.option and each.label for each in TOPIC_OPTIONS.values())


@pytest.mark.parametrize("attribute", ATTRIBUTES.values(), ids=list(ATTRIBUTES))
def test_levels_and_permissions_exist(attribute):
    assert Level(attribute.level) is Level.BASE or attribute.level in _PROBES
    assert attribute.actions and set(attribute.actions) <= set(Action)


def test_arguments_become_stored_texts():
    assert changes_for(
        {
            "retention_s": math.inf,
            "keep_until_consumed": False,
            "backlog_messages_max": 0,
            "backlog_bytes_max": None,
            "ttl_s": 0.0005,
            "lite_expiration_s": 120,
        }
    ) == {
        "retention.ms": "-1",
        "keep.until.consumed": "false",
        "backlog.messages.max": None,
        "message.ttl.ms": "1",
        "lite.topic.expiration": "2",
    }
    assert changes_for({"retention_s": 0}) == {"retention.ms": None, "reserve.time": None}


@pytest.mark.parametrize(
    "arguments",
    [
        {"ttl_s": -1},
        {"ttl_s": math.inf},
        {"retention_s": math.nan},
        {"backlog_messages_max": -1},
        {"backlog_messages_max": 1.5},
        {"keep_until_consumed": "yes"},
        {"lite_expiration_s": 90},
        {"lite_expiration_s": 31 * 86_400},
    ],
    ids=str,
)
def test_an_invalid_argument_is_refused(arguments):
    with pytest.raises(InvalidParameterError, match=r"expected|must be"):
        changes_for(arguments)


def test_an_unknown_argument_is_a_type_error():
    with pytest.raises(TypeError, match="'retention'"):
        changes_for({"retention": None})


@pytest.mark.parametrize(
    ("text", "value"), [("0", 0), (" 80 ", 80), ("101", 100), ("most", 100), ("", 100)]
)
def test_an_invalid_stored_text_counts_as_the_default(text, value):
    assert value_of({"priority.factor": text}, "priority.factor", 100) == value
