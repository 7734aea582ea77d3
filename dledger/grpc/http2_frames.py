"""HTTP/2 frame encoding and constants (RFC 9113, section 4)."""

from __future__ import annotations

import struct
from enum import IntEnum
from typing import Final

from dledger.errors import RemoteProtocolError

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
# The size that every endpoint must accept. Larger frames would gain nothing.
FRAME_BYTES_MAX: Final = 16_384
WINDOW_DEFAULT: Final = 65_535
WINDOW_MAX: Final = 2**31 - 1

# Before each frame's payload, 9 bytes, big endian:
#
#    0        1       3      4       5          9
#    +--------+-------+------+-------+----------+
#    | length, 3 bytes| type | flags | stream   |
#    +--------+-------+------+-------+----------+
HEAD: Final = struct.Struct(">BHBBL")
HEAD_BYTES: Final = HEAD.size


class FrameType(IntEnum):
    """Frame types (RFC 9113, section 6)."""

    DATA = 0
    HEADERS = 1
    PRIORITY = 2
    RST_STREAM = 3
    SETTINGS = 4
    PUSH_PROMISE = 5
    PING = 6
    GOAWAY = 7
    WINDOW_UPDATE = 8
    CONTINUATION = 9


# Frame flags. ACK applies to SETTINGS and PING.
ACK: Final = 0x1
END_STREAM: Final = 0x1
END_HEADERS: Final = 0x4
PADDED: Final = 0x8
PRIORITY: Final = 0x20
PRIORITY_BYTES: Final = 5  # priority fields that precede the header block if PRIORITY is set


class Setting(IntEnum):
    """Identifiers in a SETTINGS frame."""

    HEADER_TABLE_SIZE = 1
    ENABLE_PUSH = 2
    MAX_CONCURRENT_STREAMS = 3
    INITIAL_WINDOW_SIZE = 4
    MAX_FRAME_SIZE = 5
    MAX_HEADER_LIST_SIZE = 6


class ErrorCode(IntEnum):
    """Error codes of RST_STREAM and GOAWAY."""

    NO_ERROR = 0
    PROTOCOL_ERROR = 1
    INTERNAL_ERROR = 2
    FLOW_CONTROL_ERROR = 3
    SETTINGS_TIMEOUT = 4
    STREAM_CLOSED = 5
    FRAME_SIZE_ERROR = 6
    REFUSED_STREAM = 7
    CANCEL = 8
    COMPRESSION_ERROR = 9
    CONNECT_ERROR = 10
    ENHANCE_YOUR_CALM = 11
    INADEQUATE_SECURITY = 12
    HTTP_1_1_REQUIRED = 13


class Http2Error(RemoteProtocolError):
    """A connection error: the peer violated the protocol or a limit."""

    def __init__(self, code: ErrorCode, text: str) -> None:
        super().__init__(text)
        self.code = code


def encode_frame(kind: int, flags: int, stream_id: int, payload: bytes = b"") -> bytes:
    """Encode a frame."""
    size = len(payload)
    return HEAD.pack(size >> 16, size & 0xFFFF, kind, flags, stream_id) + payload


def encode_settings(settings: dict[Setting, int]) -> bytes:
    """Encode a SETTINGS frame."""
    payload = b"".join(struct.pack(">HL", name, value) for name, value in settings.items())
    return encode_frame(FrameType.SETTINGS, 0, 0, payload)


def encode_window_update(stream_id: int, size_bytes: int) -> bytes:
    """Encode a WINDOW_UPDATE frame. Stream 0 stands for the connection."""
    return encode_frame(FrameType.WINDOW_UPDATE, 0, stream_id, size_bytes.to_bytes(4, "big"))


def encode_reset(stream_id: int, code: ErrorCode) -> bytes:
    """Encode a RST_STREAM frame."""
    return encode_frame(FrameType.RST_STREAM, 0, stream_id, code.to_bytes(4, "big"))


def encode_goaway(last_id: int, code: ErrorCode, text: str = "") -> bytes:
    """Encode a GOAWAY frame.

    Args:
        last_id: Highest stream id accepted. Later streams were not processed.
        code: Reason for closing.
        text: Debug data, truncated to 1,024 bytes.
    """
    payload = struct.pack(">LL", last_id, code) + text.encode()[:1024]
    return encode_frame(FrameType.GOAWAY, 0, 0, payload)


def without_padding(payload: bytes) -> bytes:
    """Strip the padding from the payload of a `PADDED` frame.

    Raises:
        Http2Error: The padding is longer than the payload.
    """
    if not payload or payload[0] >= len(payload):
        raise Http2Error(
            ErrorCode.PROTOCOL_ERROR, ("the padding of a frame is longer than its payload")
        )
    return payload[1 : len(payload) - payload[0]]
