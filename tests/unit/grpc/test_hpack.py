"""HPACK coding: the examples of RFC 7541, the dynamic table and malformed blocks."""

from __future__ import annotations

import pytest

from dledger.grpc.hpack import HeaderDecoder, encode_field
from dledger.grpc.http2_frames import ErrorCode, Http2Error
from dledger.grpc.huffman import decode_huffman

HTTP, GET = (":scheme", "http"), (":method", "GET")
HOST = (":authority", "www.example.com")
DATE, LATER = "Mon, 21 Oct 2013 20:13:21 GMT", "Mon, 21 Oct 2013 20:13:22 GMT"
PLACE = ("location", "https://www.example.com")
COOKIE = "foo=ASDJKHQKBZXOQWEOPIUAXQWEOIU; max-age=3600; version=1"

# Appendices C.3 to C.6: blocks that follow each other on one connection.
REQUESTS = [
    [GET, HTTP, (":path", "/"), HOST],
    [GET, HTTP, (":path", "/"), HOST, ("cache-control", "no-cache")],
    [GET, (":scheme", "https"), (":path", "/index.html"), HOST, ("custom-key", "custom-value")],
]
RESPONSES = [
    [(":status", "302"), ("cache-control", "private"), ("date", DATE), PLACE],
    [(":status", "307"), ("cache-control", "private"), ("date", DATE), PLACE],
    [
        (":status", "200"),
        ("cache-control", "private"),
        ("date", LATER),
        PLACE,
        ("content-encoding", "gzip"),
        ("set-cookie", COOKIE),
    ],
]
SMALL_TABLE = "3fe101"  # 256 bytes, to force evictions
LAST = (
    "88c16196d07abe941054d444a8200595040b8166e084a62d1bffc05a839bd9ab77ad94e7821dd7f2e6c7b335dfdf"
    "cd5b3960d5af27087f3672c1ab270fb5291f9587316065c003ed4ee5b1063d5007"
)
EXAMPLES = {
    "plain requests": (
        REQUESTS,
        "828684410f7777772e6578616d706c652e636f6d",
        "828684be58086e6f2d6361636865",
        "828785bf400a637573746f6d2d6b65790c637573746f6d2d76616c7565",
    ),
    "Huffman requests": (
        REQUESTS,
        "828684418cf1e3c2e5f23a6ba0ab90f4ff",
        "828684be5886a8eb10649cbf",
        "828785bf408825a849e95ba97d7f8925a849e95bb8e8b4bf",
    ),
    "Huffman responses": (
        RESPONSES,
        SMALL_TABLE
        + "488264025885aec3771a4b6196d07abe941054d444a8200595040b8166e082a62d1bff"
        + "6e919d29ad171863c78f0b97c8e9ae82ae43d3",
        "4883640effc1c0bf",
        LAST,
    ),
}


@pytest.mark.parametrize("example", EXAMPLES)
def test_rfc_7541_examples(example):
    expected, *blocks = EXAMPLES[example]
    decoder = HeaderDecoder()
    assert [decoder.decode(bytes.fromhex(block)) for block in blocks] == expected


def test_encoded_fields_are_not_added_to_the_dynamic_table():
    decoder = HeaderDecoder()
    fields = [("a", "b"), ("grpc-message", "x" * 300), ("long" * 60, ""), ("y", "é")]
    assert decoder.decode(b"".join(encode_field(*field) for field in fields)) == fields
    with pytest.raises(Http2Error):
        decoder.decode(b"\xbe")


@pytest.mark.parametrize(
    "block",
    [
        pytest.param(b"\x80\x01a\x01b", id="field 0"),
        pytest.param(b"\xbe", id="beyond the table"),
        pytest.param(b"\x40", id="no name"),
        pytest.param(b"\x40\x05ab", id="torn name"),
        pytest.param(b"\x00\x01a", id="no value"),
        pytest.param(b"\xff\xff\xff\xff\xff\xff\xff\xff\x7f", id="endless number"),
        pytest.param(b"\x3f\xe2\x1f", id="table of 4097 bytes"),
        pytest.param(b"\x82\x20", id="table changed behind a field"),
        pytest.param(b"\x00\x81\xff\x00", id="padding without a symbol"),
        pytest.param(b"\x00\x84\xff\xff\xff\xff\x00", id="end symbol"),
    ],
)
def test_malformed_block_is_a_compression_error(block):
    with pytest.raises(Http2Error) as caught:
        HeaderDecoder().decode(block)
    assert caught.value.code == ErrorCode.COMPRESSION_ERROR


def test_dynamic_table_evicts_the_oldest_entries():
    decoder = HeaderDecoder()
    entry = encode_field("n", "v" * 1000).replace(b"\x00", b"\x40", 1)
    for _ in range(10):
        decoder.decode(entry)
    assert len(decoder.decode(b"\xbe\xbf\xc0")) == 3  # 3 x 1033 bytes
    with pytest.raises(Http2Error):
        decoder.decode(b"\xc1")
    decoder.decode(encode_field("n", "v" * 5000).replace(b"\x00", b"\x40", 1))
    with pytest.raises(Http2Error):  # the oversized entry emptied the table
        decoder.decode(b"\xbe")


def test_huffman_text_with_padding():
    assert decode_huffman(bytes.fromhex("f1e3c2e5f23a6ba0ab90f4ff")) == "www.example.com"
    assert decode_huffman(b"") == ""
    with pytest.raises(ValueError, match="in the middle of a symbol"):
        decode_huffman(bytes.fromhex("f1e3c2e5f23a6ba0ab90f4ffff"))
