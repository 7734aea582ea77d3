"""The parts of the remoting protocol that only other clients and tools use."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
from msgspec import Struct, field

from dledger.codes import FRAME_BYTES_MAX, LANGUAGE, PROTOCOL_VERSION
from dledger.errors import RemoteProtocolError
from dledger.remoting.bodies.admin import BrokerStatistics, DirectResult
from dledger.remoting.bodies.codec import decode_json
from dledger.remoting.bodies.pop import Assignments
from dledger.remoting.bodies.routes import BrokerData, _MemberGroupWire
from dledger.remoting.commands import (
    _BINARY_HEAD,
    _I16,
    _I32,
    _RESPONSE,
    HEADER_BINARY,
    LANGUAGES,
    Ext,
    Frame,
    FrameDecoder,
    _json_header,
    encode_ext,
    encode_frame,
)
from dledger.remoting.headers import Int32


def decode_frames(data: bytes, frame_bytes_max: int = FRAME_BYTES_MAX) -> Iterable[Frame]:
    """Yield the frames of a buffer that contains only complete frames.

    Raises:
        RemoteProtocolError: A frame is malformed, or there are trailing bytes.
    """
    decoder = FrameDecoder(frame_bytes_max)
    decoder.receive_data(data)
    while (frame := decoder.next_frame()) is not None:
        yield frame
    if decoder.buffered_bytes:
        raise RemoteProtocolError(f"{decoder.buffered_bytes} bytes after the last whole frame")


def encode_response(
    code: int, opaque: int, ext: Ext = None, remark: str | None = None, body: bytes = b""
) -> bytes:
    """Return the frame of a response.

    Raises:
        LocalProtocolError: The frame would be too large, or a field cannot be encoded.
    """
    return encode_frame(_json_header(code, opaque, _RESPONSE, encode_ext(ext), remark), body)


def encode_binary(
    code: int,
    opaque: int,
    ext: Ext = None,
    body: bytes = b"",
    *,
    flag: int = 0,
    remark: str = "",
    language: str = LANGUAGE,
    version: int = PROTOCOL_VERSION,
) -> bytes:
    """Encode a frame with a binary header. Some clients send these; dledger does not."""
    pieces = [
        _BINARY_HEAD.pack(
            ((code & 0xFFFF) ^ 0x8000) - 0x8000, LANGUAGES.index(language), version, opaque, flag
        )
    ]
    text = remark.encode()
    pieces += (_I32.pack(len(text)), text)
    fields = msgspec.json.decode(encode_ext(ext) or b"{}", type=dict[str, str])
    table = b"".join(
        b"".join((_I16.pack(len(key)), key, _I32.pack(len(item)), item))
        for key, item in ((key.encode(), item.encode()) for key, item in fields.items())
    )
    pieces += (_I32.pack(len(table)), table)
    return encode_frame(b"".join(pieces), body, header_type=HEADER_BINARY)


def decode_broker_statistics(data: bytes) -> BrokerStatistics:
    """Decode the response body of VIEW_BROKER_STATS_DATA."""
    return decode_json(data, BrokerStatistics)


def decode_direct_result(data: bytes) -> DirectResult:
    """Decode a client's response to CONSUME_MESSAGE_DIRECTLY."""
    return decode_json(data, DirectResult)


def decode_assignments(data: bytes) -> Assignments:
    """Decode the response body of QUERY_ASSIGNMENT."""
    return decode_json(data, Assignments)


def decode_broker_member_group(data: bytes) -> BrokerData | None:
    """Decode the GET_BROKER_MEMBER_GROUP response. Return None for an unknown broker group."""
    return decode_json(data, _MemberGroupWire).group


class GetAllTopicConfigHeader(Struct, kw_only=True):
    """GET_ALL_TOPIC_CONFIG. The fields request pagination, which a broker may ignore."""

    topic_sequence: Int32 = field(name="topicSeq", default=0)
    topic_count_max: Int32 = field(name="maxTopicNum", default=0)
    data_version: str = field(name="dataVersion", default="")
