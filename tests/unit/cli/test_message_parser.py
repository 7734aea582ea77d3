"""Tests of the parsing of `dledger produce` input lines into messages."""

import json

import pytest

from cli.streams.message_parser import MessageParser
from dledger.errors import MessageRejectedError
from dledger.message import ReceivedMessage
from dledger.message.json_format import json_line

JSON = MessageParser(topic="new", is_json=True)


def test_json_output_of_consume_round_trips():
    came = ReceivedMessage(
        topic="old",
        body="grüße\r\n\x00".encode(),
        properties={
            "TAGS": "a",
            "KEYS": "k1 k2",
            "UNIQ_KEY": "AB",
            "TIMER_DELAY_MS": "5",
            "own": "=",
            "__SHARDINGKEY": "k",
        },
        queue_id=3,
    )
    sent = JSON.read(json_line(came)).message
    assert (sent.topic, sent.body, sent.tags, sent.keys) == ("new", came.body, "a", ["k1", "k2"])
    assert sent.properties == {"own": "=", "__SHARDINGKEY": "k"}
    came = ReceivedMessage(topic="old", body=b"\xff\x00")
    assert JSON.read(json_line(came)).message.body == came.body


@pytest.mark.parametrize("name", ["CORRELATION_ID", "TRACE_CONTEXT", "BUYER_ID"])
def test_a_copy_keeps_the_system_properties_that_its_producer_chose(name):
    came = ReceivedMessage(topic="old", body=b"", properties={name: "7", "MIN_OFFSET": "0"})
    assert JSON.read(json_line(came)).message.properties == {name: "7"}


def test_json_fields_are_merged_with_command_options():
    line = json.dumps(
        {"body": "x", "shard_key": "s", "delay": 1.5, "keys": ["a"], "properties": {"p": "1"}}
    )
    form = MessageParser(
        topic="t", is_json=True, tag="T", keys=["b"], properties={"p": "0", "q": "2"}
    )
    found = form.read(line.encode())
    assert (found.shard_key, found.delay) == ("s", 1.5)
    message = found.message
    assert (message.tags, message.keys, message.properties) == (
        "T",
        ["a", "b"],
        {"p": "1", "q": "2"},
    )


def test_a_plain_line_becomes_the_body():
    form = MessageParser(topic="t", tag="T", keys=["k"], properties={"p": "1"}, delay=3)
    found = form.read(b'{"body": 1}')
    assert (found.message.body, found.message.keys, found.delay) == (b'{"body": 1}', ["k"], 3)


@pytest.mark.parametrize(
    ("line", "why"),
    [
        (b"x", "not JSON"),
        (b"\xff", "not JSON"),
        (b"[" * 100_000, "not JSON"),
        (b"5", "not a JSON object"),
        (b"{}", "body or body_base64"),
        (b'{"body": "x", "body_base64": "eA=="}', "body or body_base64"),
        (b'{"body": 5}', "wrong type"),
        (b'{"body": "x", "tag": "a"}', "unknown fields"),
        (b'{"body": "x", "keys": "a"}', "wrong type"),
        (b'{"body": "x", "keys": [1]}', "strings"),
        (b'{"body": "x", "properties": {"a": 1}}', "strings"),
        (b'{"body": "x", "delay": true}', "wrong type"),
        (b'{"body_base64": "?"}', "cannot be read"),
        (b'{"body": "\\ud800"}', "cannot be read"),
    ],
)
def test_invalid_json_lines_are_rejected(line, why):
    with pytest.raises(MessageRejectedError, match=why):
        JSON.read(line)
