"""gRPC message framing and the parsing of call metadata."""

from __future__ import annotations

import gzip
import math
import struct

import pytest

from dledger.grpc.calls import GrpcError, GrpcStatus
from dledger.grpc.message_framing import MessageDecoder, encode_message, encode_status_text
from dledger.grpc.server_connection import describe_wrong_protocol, parse_metadata, parse_timeout
from jepsen_tests.grpc_client import decode_status_text
from tests.support.grpc_peers import request_fields


@pytest.mark.parametrize("size", [1, 3, 4, 5, 6, 7, 100])
def test_messages_decode_however_the_data_is_split(size):
    messages = [b"", b"one", b"two" * 50, b"", b"x"]
    data = b"".join(map(encode_message, messages))
    decoder = MessageDecoder(200)
    pieces = [data[at : at + size] for at in range(0, len(data), size)]
    assert [message for piece in pieces for message in decoder.receive(piece)] == messages
    assert decoder.is_at_boundary
    assert decoder.held_bytes == 0


def test_oversized_message_is_rejected_by_its_prefix():
    decoder = MessageDecoder(10)
    assert decoder.receive(encode_message(b"1234567890")) == [b"1234567890"]
    with pytest.raises(GrpcError, match="11 bytes exceeds the limit of 10") as caught:
        decoder.receive(encode_message(b"12345678901")[:5])
    assert caught.value.status == GrpcStatus.RESOURCE_EXHAUSTED


def test_compressed_message_is_decoded_with_the_calls_encoding():
    packed = gzip.compress(b"many words " * 50)
    message = struct.pack(">BL", 1, len(packed)) + packed
    for cut in (0, 3, 20, len(message)):
        decoder = MessageDecoder(1000, "gzip")
        found = decoder.receive(message[:cut]) + decoder.receive(message[cut:])
        assert found == [b"many words " * 50]
    for encoding, limit, status in (
        ("identity", 1000, GrpcStatus.UNIMPLEMENTED),
        ("br", 1000, GrpcStatus.UNIMPLEMENTED),
        ("gzip", 500, GrpcStatus.RESOURCE_EXHAUSTED),
    ):
        with pytest.raises(GrpcError) as refused:
            MessageDecoder(limit, encoding).receive(message)
        assert refused.value.status == status
    with pytest.raises(GrpcError, match="invalid gzip data"):
        MessageDecoder(10, "gzip").receive(b"\x01\x00\x00\x00\x01a")


@pytest.mark.parametrize("text", ["", "plain", "100 % größer\n", "%41"])
def test_status_text_round_trips(text):
    encoded = encode_status_text(text)
    assert encoded.isascii()
    assert encoded.isprintable()
    assert decode_status_text(encoded) == text


@pytest.mark.parametrize(
    ("text", "seconds"),
    [(None, math.inf), ("3S", 3), ("2M", 120), ("1H", 3600), ("2999870u", 2.99987), ("5m", 0.005)],
)
def test_timeouts(text, seconds):
    assert parse_timeout(text) == pytest.approx(seconds)


@pytest.mark.parametrize("text", ["", "3", "S", "3s", "-1S", "123456789S", "1.5S", "²S"])
def test_malformed_timeouts(text):
    with pytest.raises(ValueError, match="grpc-timeout"):
        parse_timeout(text)


def test_repeated_header_fields_are_joined():
    fields = [*request_fields(), ("a", "1"), ("b", "2"), ("a", "3")]
    assert parse_metadata(fields)["a"] == "1,3"
    with pytest.raises(ValueError, match="exceed the limit"):
        parse_metadata([*fields, *[("a", "x" * 4000)] * 20])


@pytest.mark.parametrize(
    "fields",
    [
        pytest.param([], id="none"),
        pytest.param(request_fields()[1:], id="no method"),
        pytest.param([("a", "b"), *request_fields()], id="pseudo-header behind others"),
        pytest.param([*request_fields(), (":path", "/")], id="two paths"),
        pytest.param([(":status", "200"), *request_fields()], id="of an answer"),
        pytest.param([*request_fields(), ("A", "b")], id="capital letter"),
        pytest.param([*request_fields(), ("", "b")], id="no name"),
        pytest.param([*request_fields(), ("connection", "close")], id="of HTTP/1"),
    ],
)
def test_malformed_requests(fields):
    with pytest.raises(ValueError, match="field"):
        parse_metadata(fields)


@pytest.mark.parametrize(
    ("data", "said"),
    [
        (b"\x00\x00\x01\x00\x00\x00\x00\xf0{", "the remoting port is 10911"),
        (b"\x16\x03\x01\x02\x00", "TLS"),
        (b"GET / HTTP/1.1\r\n", "HTTP/1"),
        (b"PROXY TCP4", "begins with b'PROXY TCP4'"),
    ],
)
def test_other_protocols_are_identified(data, said):
    assert said in describe_wrong_protocol(data, 10911)
