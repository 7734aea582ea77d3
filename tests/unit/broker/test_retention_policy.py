"""Tests of retention policies: attributes, defaults, expiry and the recognition of tasks."""

import pytest

from broker.messages.expiry import ExpiryFilter, has_ttl
from broker.messages.retention_policy import RetentionPolicy, policy_of
from broker.topics.attributes import change_attributes, check_values
from cli.topic_options import parse_options, typed_value
from dledger.attribute_types import FOREVER_MS
from dledger.attributes import TOPIC_OPTIONS, Owner, changes_for
from dledger.errors import InvalidParameterError, MessageRejectedError
from dledger.message import encode_properties, encode_stored
from dledger.model import TopicConfig
from dledger.retention import DEAD_LETTERS_MAX, POLICY_ATTRIBUTES
from store.state.keys import UNIT

HOUR = 3_600_000


def check(before, after, level):
    check_values(before, after, Owner.TOPIC, level)


def policy(*changes, name="t"):
    attributes = {}
    for text in changes:
        attributes = change_attributes(attributes, text)
    return policy_of(TopicConfig(name=name, attributes=attributes))


@pytest.mark.parametrize(
    ("changes", "retention_ms"),
    [
        ((), None),
        (("+reserve.time=168",), 168 * HOUR),
        (("+reserve.time=-1",), None),
        (("+reserve.time=0",), None),
        (("+retention.ms=5000",), 5000),
        (("+retention.ms=-1",), FOREVER_MS),
        (("+retention.ms=5000", "+reserve.time=2"), 2 * HOUR),
        (("+reserve.time=2", "+retention.ms=5000"), 5000),
        (("+retention.ms=a week",), None),  # stored by an older version
    ],
)
def test_the_retention_is_the_one_set_last(changes, retention_ms):
    assert policy(*changes).retention_ms == retention_ms


def test_retries_and_dead_letters_are_kept_unless_the_topic_says_otherwise():
    assert policy() == RetentionPolicy()
    assert policy(name="%RETRY%g").keep_until_consumed
    letters = policy("+retention.ms=1", name="%DLQ%g")
    assert (letters.keep_until_consumed, letters.backlog_messages_max) == (True, DEAD_LETTERS_MAX)
    assert not policy("+keep.until.consumed=false", name="%DLQ%g").keep_until_consumed


@pytest.mark.parametrize("name", POLICY_ATTRIBUTES)
def test_a_new_value_must_be_valid_and_needs_the_feature_level(name):
    valid = {name: "true" if name.endswith(("consumed", "letter")) else "5"}
    check({}, valid, 3)
    check({name: "old text"}, {name: "old text", "other": "1"}, 2)
    with pytest.raises(InvalidParameterError, match="upgrade all its replicas"):
        check({}, valid, 2)
    for text in ("-2", "1.5", "soon"):
        with pytest.raises(InvalidParameterError, match=f"{name}={text} must be"):
            check({}, {name: text}, 3)


def test_options_are_shown_as_they_are_typed():
    given = {
        "retention_s": "30d",
        "backlog_messages_max": "7",
        "backlog_bytes_max": "10GB",
        "ttl_s": "90s",
    }
    assert parse_options(given) == {
        "retention_s": 30 * 86_400,
        "backlog_messages_max": 7,
        "backlog_bytes_max": 10**10,
        "ttl_s": 90,
    }
    stored = changes_for(parse_options(given))
    assert stored == {
        "retention.ms": str(720 * HOUR),
        "backlog.messages.max": "7",
        "backlog.bytes.max": str(10**10),
        "message.ttl.ms": "90000",
    }
    topic = TopicConfig(name="t", attributes=stored)
    assert {name: typed_value(topic, TOPIC_OPTIONS[name]) for name in given} == given


@pytest.mark.parametrize(
    ("option", "text"),
    [
        ("retention_s", "30"),
        ("retention_s", "0d"),
        ("ttl_s", "-1s"),
        ("backlog_bytes_max", "1G"),
        ("backlog_bytes_max", "0.5B"),
        ("backlog_messages_max", "0"),
        ("message_bytes_max", "5MiB"),
        ("lite_expiration_s", "90s"),
        ("lite_expiration_s", "0s"),
        ("lite_expiration_s", "31d"),
    ],
)
def test_an_ambiguous_option_is_refused(option, text):
    with pytest.raises(InvalidParameterError, match="expected"):
        parse_options({option: text})


@pytest.mark.parametrize(
    ("own", "default", "age_ms", "passes"),
    [
        (None, None, 10**9, True),
        (None, 100, 99, True),
        (None, 100, 100, False),
        ("500", 100, 499, True),
        ("50", 100, 50, False),
        ("never", None, 10**9, True),
    ],
)
def test_a_message_s_own_ttl_replaces_the_default(own, default, age_ms, passes):
    stored = encode_stored(
        topic=b"t",
        born_host=bytes(8),
        store_host=bytes(8),
        body=b"x",
        properties=encode_properties({"DL_TTL_MS": own} if own else {}),
        store_timestamp_ms=1000,
        **dict.fromkeys(("queue_id", "flag", "queue_offset", "physical_offset", "sys_flag"), 0),
        **dict.fromkeys(("born_timestamp_ms", "reconsume_times", "prepared_transaction_offset"), 0),
    )
    expiry = ExpiryFilter(
        lambda _at, _size: memoryview(stored),
        lambda _stored: age_ms,
        default_ttl_ms=default,
        dead_letters=False,
    )
    assert expiry.passes(7, len(stored)) == passes
    assert expiry.expired == ([] if passes else [(7, len(stored))])


@pytest.mark.parametrize("text", ["0", "-5", "1.5", "1e3", "9" * 19])
def test_an_invalid_ttl_is_refused(text):
    with pytest.raises(MessageRejectedError, match="DL_TTL_MS"):
        has_ttl(encode_properties({"DL_TTL_MS": text}))
    assert not has_ttl(encode_properties({"MY_DL_TTL_MS": text}))


def test_a_scan_for_dead_letters_ends_with_the_message_that_could_fill_it():
    units = b"".join(UNIT.pack(0, size, 0) for size in (400, 400, 400, 400))
    for dead_letters, count in ((True, 3), (False, 4)):
        expiry = ExpiryFilter(
            None, None, default_ttl_ms=1, dead_letters=dead_letters, bytes_max=1000
        )
        assert expiry.next_units(units) == units[: count * UNIT.size]
