"""Tests of which deliveries count as one input of ack-and-send."""

from itertools import count

from msgspec.structs import replace

from broker.messages.dead_letters import send_back
from dledger.client.consumer.ack_and_send import input_id
from dledger.message import Property, decode_stored, encode_properties, encode_stored, pack_host
from dledger.message.dead_letter_ids import (
    drop_dead_letter_id,
    restore_dead_letter_topic,
    with_dead_letter_id,
)
from dledger.model import GroupConfig

_offsets = count(step=1000)


def stored(topic, properties):
    host = pack_host("127.0.0.1", 1)
    numbers = "queue_id flag queue_offset sys_flag born_timestamp_ms store_timestamp_ms"
    record = encode_stored(
        topic=topic.encode(),
        physical_offset=next(_offsets),
        born_host=host,
        store_host=host,
        reconsume_times=0,
        prepared_transaction_offset=0,
        body=b"",
        properties=encode_properties(properties),
        **dict.fromkeys(numbers.split(), 0),
    )
    return decode_stored(record)


def failed(message, group, *, level):
    back = send_back(
        message, GroupConfig(name=group), delay_level=level, reconsume_max=None, reason="", now_ms=0
    )
    return stored(back.topic, back.properties)


def as_delivered(retry, subscribed):
    message = replace(
        retry, topic=retry.properties[Property.RETRY_TOPIC], properties=dict(retry.properties)
    )
    restore_dead_letter_topic(message, [subscribed])
    return message


def test_a_message_and_each_of_its_dead_letters_are_inputs_that_their_retries_share():
    payment = stored("payments", {Property.UNIQUE_KEY: "K"})
    letters = [failed(payment, group, level=-1) for group in ("a", "b")]
    letters.append(failed(failed(letters[0], "a", level=1), "a", level=-1))  # it fails in a again
    letters.append(failed(letters[0], "reader", level=-1))
    inputs = [payment, *letters]
    assert len(set(map(input_id, inputs))) == len(inputs)
    for message in inputs:
        retry = failed(message, "other", level=1)
        for copy in (retry, failed(retry, "other", level=1)):
            assert input_id(as_delivered(copy, message.topic)) == input_id(message)
            assert input_id(as_delivered(copy, "payments")) == input_id(payment)


def test_copies_of_a_dead_letter_of_a_dead_letter_keep_both_identities():
    first = failed(stored("payments", {Property.UNIQUE_KEY: "K"}), "a", level=-1)
    second = failed(first, "reader", level=-1)
    moved = stored(second.topic, with_dead_letter_id(second))
    assert input_id(moved) == input_id(second) != input_id(first)
    retried = failed(second, "reader", level=1)  # by an operator
    assert input_id(as_delivered(retried, first.topic)) == input_id(first)
    for letter in (second, moved):
        drop_dead_letter_id(letter.properties, letter.topic)  # as a replay does
        replayed = stored("%RETRY%reader", letter.properties)
        assert input_id(as_delivered(replayed, first.topic)) == input_id(first)


def test_messages_that_a_client_makes_from_a_retry_are_inputs_of_their_own():
    retry = failed(stored("orders", {Property.UNIQUE_KEY: "K"}), "splitter", level=1)
    for topic in ("orders", "payments"):
        parts = [replace(stored(topic, retry.properties), source_topic=topic) for _ in range(2)]
        assert len(set(map(input_id, [*parts, as_delivered(retry, "orders")]))) == 3
        for part in parts:
            again = as_delivered(failed(part, "bank", level=1), topic)
            again.source_topic = "%RETRY%bank"
            assert (again.topic, input_id(again)) == (topic, input_id(part))
